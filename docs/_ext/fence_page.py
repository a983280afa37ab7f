"""Builds the page "Build a fence" from the cells of notebook 13 that are tagged ``exercise``.

The site gets its own copies of the editor, of Pyodide and of the grader. The page's scripts are in ``docs/_fence``.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from html import escape
from pathlib import Path
from zipfile import ZIP_DEFLATED, ZipFile

import nbformat
from sphinx.application import Sphinx

ROOT = Path(__file__).parents[2]
NOTEBOOK = ROOT / "notebooks/13_build_a_fence.ipynb"
SOURCES = ROOT / "docs/_fence"
MODULES = SOURCES / "node_modules"
NOTEBOOK_PAGE = "notebooks/13_build_a_fence"
PAGE = "docs/tutorial/build-a-fence"
PLACEHOLDER = "<!-- the exercise of notebook 13 -->"
STARTER = re.compile(r"(?P<code>.*?)\s+check\((?P<level>\d), level(?P=level)\)", re.DOTALL)

PYODIDE_SCRIPTS = ["pyodide.mjs", "pyodide.asm.mjs"]
PYODIDE_DATA = ["pyodide.asm.wasm", "python_stdlib.zip", "pyodide-lock.json"]
PYODIDE_NOTICE = "Pyodide is unmodified, and licensed under MPL-2.0. Its source is at github.com/pyodide/pyodide."
# `crashlab` has no __init__.py here, because that file imports the engine.
GRADER = [
    "agentbook/__init__.py",
    "agentbook/adapters/__init__.py",
    "agentbook/adapters/plain_pydantic_ai.py",
    "agentbook/base/*.py",
    "agentbook/crashlab/tutorial/fence*.py",
    "agentbook/views/*.py",
    "widgets/view_*.css",
]

LEVEL = """\
```{{raw}} html
<div class="fence-level" data-level="{level}" role="group" aria-label="Level {level}">
<div class="fence-editor"><pre>{code}</pre></div>
<noscript><p>Enable JavaScript to edit and check this code.</p></noscript>
<div class="fence-bar" hidden>
<button type="button" class="fence-check">Check</button>
<button type="button" class="fence-reset">Reset</button>
<button type="button" class="fence-download" title="Save all five levels as one file">Download</button>
<span class="fence-loading"></span>
<small id="fence-keys-{level}">Shift+Enter checks. Esc, then Tab leaves the editor.</small>
</div>
<div aria-live="polite">
<p class="fence-unsaved" hidden>This browser does not let the page save your code. Copy it before you leave.</p>
<p class="fence-status"></p>
<div class="fence-grade"></div>
</div>
<pre class="fence-printed" tabindex="0"></pre>
</div>
```"""


def to_markdown(cell: nbformat.NotebookNode) -> str:
    if cell.cell_type == "markdown":
        return cell.source
    starter = STARTER.fullmatch(cell.source)
    if starter is None:
        raise ValueError(f"This exercise of {NOTEBOOK.name} must end with `check(N, levelN)`:\n{cell.source}")
    return LEVEL.format(level=starter["level"], code=escape(starter["code"]))


def insert_exercise(app: Sphinx, docname: str, source: list[str]) -> None:
    if docname == PAGE:
        cells = nbformat.read(NOTEBOOK, as_version=4).cells
        parts = [to_markdown(cell) for cell in cells if "exercise" in cell.metadata.get("tags", ())]
        source[0] = source[0].replace(PLACEHOLDER, "\n\n".join(parts))


def unlist_notebook(app: Sphinx, docname: str, source: list[str]) -> None:
    """Keep the notebook out of the navigation and the search, and link from it to the page, which has the editors."""
    if docname == NOTEBOOK_PAGE:
        app.env.metadata[docname].update(orphan=True, nosearch=True)
        title = "Build a fence in your browser"
        source[0] = source[0].replace(f"*{title}*", f"[{title}](../{PAGE}.md)")


def write_assets(app: Sphinx) -> None:
    npm = shutil.which("npm")
    if npm is None or not MODULES.exists():
        raise SystemExit(
            "The site needs Pyodide and an editor from npm. "
            "Install Node 26 with npm if it is missing (https://nodejs.org), then run `make docs`."
        )
    folder = Path(app.outdir, "_static/fence")
    folder.mkdir(parents=True, exist_ok=True)
    for name in PYODIDE_SCRIPTS + PYODIDE_DATA:
        shutil.copyfile(MODULES / "pyodide" / name, folder / name)
    shutil.copyfile(SOURCES / "worker.js", folder / "worker.js")
    write_grader(folder / "grader.zip")
    write_licenses(folder / "LICENSES.txt")
    # A server that compresses its responses does not tell the page their sizes.
    size = sum((folder / name).stat().st_size for name in [*PYODIDE_DATA, "grader.zip"])
    command = [npm, "run", "--silent", "bundle", "--", f"--outdir={folder}", f"--define:DOWNLOAD_BYTES={size}"]
    subprocess.run(command, cwd=SOURCES, check=True)  # noqa: S603 - no outside input


def write_grader(target: Path) -> None:
    with ZipFile(target, "w", ZIP_DEFLATED, strict_timestamps=False) as archive:
        archive.write(SOURCES / "submission.py", "submission.py")
        for pattern in GRADER:
            for path in sorted(ROOT.glob(pattern)):
                archive.write(path, path.relative_to(ROOT))


def write_licenses(target: Path) -> None:
    notices = [PYODIDE_NOTICE]
    for path in sorted(MODULES.rglob("LICENSE")):
        notices.append(f"{path.parent.relative_to(MODULES).as_posix()}\n\n{path.read_text('utf-8')}")
    target.write_text("\n\n".join(notices), "utf-8")


def link_assets(app: Sphinx, pagename: str, *_: object) -> None:
    if pagename == PAGE:
        # Not a module: a page that is opened as a file could not load one, and so could not say what to do.
        app.add_js_file("fence/page.js", loading_method="defer")
        app.add_css_file("fence/page.css")


def setup(app: Sphinx) -> dict[str, bool]:
    app.connect("builder-inited", write_assets)
    app.connect("source-read", insert_exercise)
    app.connect("source-read", unlist_notebook)
    app.connect("html-page-context", link_assets)
    return {"parallel_read_safe": True}
