"""Shows the real output, such as a run's card, below each code block that follows ``<!-- show -->``.

The build executes the page in a kernel, so no picture is stored, and none can be outdated.
``<!-- show: run #timeline -->`` shows the exported file of the expression ``run`` instead, whose slider works.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from html import escape
from pathlib import Path
from tempfile import TemporaryDirectory

from nbclient import NotebookClient
from nbclient.exceptions import CellExecutionError
from nbformat.v4 import new_code_cell, new_notebook
from pages import WIDGET
from sphinx.application import Sphinx
from sphinx.util import logging
from sphinx.util.osutil import relative_uri

from agentbook import Settings
from agentbook.jetstream.server import embedded
from agentbook.views.words import SAVED_BEFORE_END

BLOCK = re.compile(
    r"(?:^<!-- (?P<directive>file|skip|show)(?:: (?P<argument>.*?))? -->\n)?"
    r"^```(?P<language>i?python)\n(?P<code>(?s:.*?))^```\n",
    re.MULTILINE,
)
CELL_SECONDS = 300
# This notice tells the reader to run the cell again, which is wrong on a page whose next block continues the run.
RERUN_NOTICE = f'<div class="ab-news">{SAVED_BEFORE_END}</div>'

log = logging.getLogger(__name__)


@contextmanager
def start_kernel(folder: Path) -> Iterator[NotebookClient]:
    """Start a kernel with an empty book in `folder`. Stop the kernel and the book's server afterwards."""
    # A variable such as AGENTBOOK_URL would send the examples to a real book.
    variables = {name: value for name, value in os.environ.items() if not name.startswith("AGENTBOOK_")}
    variables["AGENTBOOK_DURABILITY"] = "process"
    variables["IPYTHONDIR"] = str(folder / ".ipython")
    client = NotebookClient(new_notebook(), timeout=CELL_SECONDS, extra_arguments=["--log-level=ERROR"])
    if os.name == "posix":  # on a busy machine, another process may take a TCP port before the kernel has bound it
        manager = client.create_kernel_manager()
        manager.transport = "ipc"
        manager.ip = str(folder / ".kernel")
    try:
        with client.setup_kernel(cwd=str(folder), env=variables):
            execute(client, "%load_ext agentbook")
            yield client
    finally:
        embedded.down(Settings(dir=folder / ".agentbook"), force=True)


def execute(client: NotebookClient, code: str) -> str:
    """Execute a cell, and return the HTML of what it displays. Prints are omitted, because the page has them."""
    cell = new_code_cell(code)
    client.nb.cells.append(cell)
    client.execute_cell(cell, len(client.nb.cells) - 1)
    return "".join(to_html(output.data) for output in cell.outputs if "data" in output)


def to_html(bundle: dict[str, str]) -> str:
    if WIDGET in bundle:
        return ""  # it needs a kernel, and its saved copy follows
    if "text/html" in bundle:
        return bundle["text/html"].replace(RERUN_NOTICE, "")
    if "image/png" in bundle:
        return f'<img alt="The plot that the code above draws" src="data:image/png;base64,{bundle["image/png"]}">'
    return f"<pre>{escape(bundle['text/plain'])}</pre>"


def exported_card(app: Sphinx, docname: str, client: NotebookClient, argument: str) -> str:
    """Export a run to the site, and return a frame that shows it. `argument` is an expression and a fragment."""
    run, _, fragment = argument.partition("#")
    address = f"_static/runs/{docname}-{len(client.nb.cells)}.html"
    file = Path(app.outdir, address)
    file.parent.mkdir(parents=True, exist_ok=True)
    execute(client, f"({run}).export({str(file)!r})")
    file.chmod(0o644)  # an export is private, but a web server must read this one
    source = escape(f"{relative_uri(docname, address)}#{fragment}")
    return f'<iframe class="exported-card" title="The card of the run" src="{source}"></iframe>'


def execute_page(app: Sphinx, docname: str, blocks: list[re.Match[str]]) -> dict[re.Match[str], str]:
    """Execute the blocks of a page in order, and return the HTML that each one displays."""
    outputs = {}
    with TemporaryDirectory() as folder, start_kernel(Path(folder)) as client:
        for block in blocks:
            if block["directive"] == "file":
                Path(folder, block["argument"]).write_text(block["code"], "utf-8")
            elif block["directive"] != "skip":
                outputs[block] = execute(client, block["code"])
            if block["directive"] == "show" and block["argument"]:
                outputs[block] = exported_card(app, docname, client, block["argument"])
    return outputs


def insert_outputs(app: Sphinx, docname: str, source: list[str]) -> None:
    blocks = list(BLOCK.finditer(source[0]))
    shown = [block for block in blocks if block["directive"] == "show"]
    if not shown:
        return
    # The tests execute all Python blocks, but only this build executes the cells of such a page.
    while blocks[-1] not in shown and blocks[-1]["language"] == "python":
        blocks.pop()
    try:
        outputs = execute_page(app, docname, blocks)
    except CellExecutionError as error:
        log.warning("%s", error, location=docname)
        return
    for block in reversed(shown):
        if not outputs[block]:
            log.warning("This block displays nothing. End it with a value:\n%s", block["code"], location=docname)
        raw = f'\n~~~~~~{{raw}} html\n<div class="shown-output">{outputs[block]}</div>\n~~~~~~\n'
        source[0] = source[0][: block.end()] + raw + source[0][block.end() :]


def setup(app: Sphinx) -> dict[str, bool]:
    app.add_js_file("exported_cards.js")
    app.connect("source-read", insert_outputs)
    return {"parallel_read_safe": True}
