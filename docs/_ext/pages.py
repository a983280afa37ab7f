"""Sphinx hooks for the written pages: notebook outputs, the search, links to the API, and ``llms.txt``."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx

import agentbook

WIDGET = "application/vnd.jupyter.widget-view+json"
NOT_SEARCHED = ("docs/internals/", "tests/")


def prepare_notebook(app: Sphinx, docname: str, source: list[str]) -> None:
    """Remove live widgets, which need a kernel, and fold the outputs that are folded in JupyterLab.

    The saved card that follows each widget remains.
    """
    if docname.startswith("notebooks/"):
        notebook = json.loads(source[0])
        notebook["metadata"]["language_info"] = {"name": "python", "pygments_lexer": "ipython3"}
        for cell in notebook["cells"]:
            if "outputs" in cell:
                cell["outputs"] = [output for output in cell["outputs"] if WIDGET not in output.get("data", {})]
            if cell["metadata"].get("jupyter", {}).get("outputs_hidden"):
                cell["metadata"].setdefault("tags", []).append("hide-output")
        source[0] = json.dumps(notebook)


def index_keywords(app: Sphinx, doctree: nodes.document) -> None:
    """Make a page the first search result for each of the comma-separated ``keywords`` in its front matter."""
    if keywords := app.env.metadata[app.env.docname].get("keywords"):
        entries = [("single", keyword.strip(), "", "main", None) for keyword in keywords.split(",")]
        doctree.append(addnodes.index(entries=entries))


def exclude_from_search(app: Sphinx, doctree: nodes.document) -> None:
    """Keep the internals and the test reports out of the search, where they would crowd out the guides."""
    if app.env.docname.startswith(NOT_SEARCHED):
        app.env.metadata[app.env.docname]["no-search"] = ""


def link_public_classes(app: Sphinx, doctree: nodes.document) -> None:
    """Link inline code that names a public class, such as ``RetryPolicy``, to the API reference."""
    if app.env.docname.startswith("docs/") and app.env.doc2path(app.env.docname).suffix == ".md":
        for literal in list(doctree.findall(nodes.literal)):
            name = literal.astext()
            if name[:1].isupper() and name in agentbook.__all__ and isinstance(literal.parent, nodes.paragraph):
                link = addnodes.pending_xref(refdomain="py", reftype="obj", reftarget=f"agentbook.{name}")
                literal.replace_self(link)
                link.append(literal)


def descendants(app: Sphinx, docname: str) -> Iterator[str]:
    for child in app.env.toctree_includes.get(docname, ()):
        yield child
        yield from descendants(app, child)


def write_llms_txt(app: Sphinx, error: Exception | None) -> None:
    """Write an index of all pages for language models, and the text of the user documentation as one file."""
    if error is not None:
        return
    env = app.env

    def summary(docname: str) -> str:
        paragraph = env.get_doctree(docname).next_node(nodes.paragraph)
        return " ".join(paragraph.astext().split()).split(". ")[0].rstrip(".:") + "."

    index = ["# agentbook", "", f"> {summary(app.config.root_doc)}", "", "All guides in one file: llms-full.txt"]
    full: list[str] = []
    for section in env.toctree_includes[app.config.root_doc]:
        index += ["", f"## {env.titles[section].astext()}", ""]
        for docname in descendants(app, section):
            path = env.doc2path(docname)
            # The source of a generated page is a single directive, so link to its HTML.
            address = f"_sources/{docname}.md" if path.suffix == ".md" else f"{docname}.html"
            index.append(f"- [{env.titles[docname].astext()}]({address}): {summary(docname)}")
            if path.suffix == ".md" and docname.startswith("docs/") and section != "docs/contributing/index":
                full.append(path.read_text("utf-8"))
    Path(app.outdir, "llms.txt").write_text("\n".join(index) + "\n", "utf-8")
    Path(app.outdir, "llms-full.txt").write_text("\n".join(full), "utf-8")


def setup(app: Sphinx) -> dict[str, bool]:
    app.connect("source-read", prepare_notebook)
    app.connect("doctree-read", index_keywords, priority=600)  # after the front matter is collected
    app.connect("doctree-read", exclude_from_search)
    app.connect("doctree-read", link_public_classes)
    app.connect("build-finished", write_llms_txt)
    return {"parallel_read_safe": True}
