"""Every view is readable in each front end's themes, live and saved, and follows a change of theme.

A real kernel makes the views, and the widgets' own code renders them once. The page then imitates each front end.
"""

from __future__ import annotations

from io import BytesIO
from typing import NamedTuple

import pytest
from PIL import Image
from support.contrast import faint_texts
from support.deadlines import BROWSER_DEADLINE_MS
from support.kernels import WIDGET, Kernel

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded
from agentbook.views.html import figure

AGENTS = '''
%load_ext agentbook
import agentbook
from agentbook import Agent, ModelReply, ScriptedModel, ToolCall, python_tool, tool
book = %agentbook up

CODE = "for month in range(12):  # all of them\\n    print('rain', month / 0)"
ANSWER = """## November
> It has `160.6` mm, see [the normals](https://example.org).

| Month | Rain |
|--|--:|
| November | {} |
| July | 12 |

```sql
SELECT 'rain', 4 FROM observations -- all years
```"""


@tool(replay="unsafe", approve=True)
def send_email(to: str, body: str) -> str:
    """Send an email."""


@tool(replay="unsafe")
def refund(order: int) -> str:
    """Pay money back."""
    return "paid"


def analyst(rain):
    model = ScriptedModel([ToolCall("python", {"code": CODE}), ToolCall("refund", {"order": 42}), ANSWER.format(rain)])
    return Agent("analyst", model=model, tools=[python_tool(approve=False), refund], instructions=f"Expect {rain} mm.")


letter = ToolCall("send_email", {"to": "team@example.org", "body": "It rains."})
mailer = Agent("mailer", model=ScriptedModel([letter]), tools=[send_email])
billing = Agent("billing", model=ScriptedModel([ToolCall("refund", {"order": 42}), "Done."]), tools=[refund])
first, second = [book.start(analyst(rain), "Which month is the wettest?") for rain in (160.6, 155.7)]
first.wait(), second.wait()
asking = book.start(mailer, "Mail the team.")
asking.steer("Be brief.")
'''
# Each cell, with a text that shows that its widget is complete.
CELLS = {
    "first": "160.6",
    "asking": "Approve",
    "%graph first": "Folded",
    "from agentbook.notebook.widgets import RunCard\nRunCard(second, tab='timeline')": "refund",
    '%crash run billing "Refund it." --pause inside_tool:refund': "Paused for you",
    "_ = book.map(billing, ['Refund it.'], name='refunds')": "Done.",
    "book": "mailer",
    "drawn = %graph first --format mermaid\ndisplay(drawn)": "",
    "display(agentbook.compare(first, second), first.calls(), first.costs(), book.runs(), first.graph(), mailer)": "",
}

LAB_VARIABLES = "--jp-layout-color0:{};--jp-ui-font-color0:{};--jp-border-color2:#e0e0e0"
LAB = """
.output :is(table,code,pre){color:var(--text)}
.output :is(code,pre),.output tbody tr:nth-child(odd){background:var(--jp-layout-color0)}
"""
# Its widget scripts define JupyterLab's variables with the light values, and put widgets on white.
VS_CODE = f"""
:root{{{LAB_VARIABLES.format("white", "black")}}}
.cell-output-ipywidget-background{{background:white!important}}
a,a code{{color:#3794ff}}
code{{color:#d7ba7d;background:#8888}}
blockquote{{background:#888}}
thead{{background:#82828229}}
tr:nth-child(even){{background:#82828214}}
"""


class Host(NamedTuple):
    """A front end in one of its themes."""

    theme: str
    background: str
    text: str
    css: str = ""
    body_class: str = ""
    has_shadow_root: bool = False


HOSTS = {
    "JupyterLab light": Host("light", "#fff", "#000000de", f":root{{{LAB_VARIABLES.format('#fff', '#000')}}}{LAB}"),
    "JupyterLab dark": Host("dark", "#111", "#ffffffde", f":root{{{LAB_VARIABLES.format('#111', '#fff')}}}{LAB}"),
    "VS Code light": Host("light", "#fff", "#3b3b3b", VS_CODE, "vscode-light"),
    "VS Code dark": Host("dark", "#1f1f1f", "#ccc", VS_CODE, "vscode-dark"),
    "VS Code high contrast light": Host(
        "light", "#fff", "#292929", VS_CODE, "vscode-high-contrast vscode-high-contrast-light"
    ),
    "VS Code high contrast": Host("dark", "#000", "#fff", VS_CODE, "vscode-high-contrast"),
    "Solarized light": Host("light", "#fdf6e3", "#657b83", VS_CODE, "vscode-light"),
    "Solarized dark": Host("dark", "#002b36", "#839496", VS_CODE, "vscode-dark"),
    "Colab light": Host("light", "#fff", "#212121"),
    "Colab dark": Host("dark", "#383838", "#d5d5d5"),
    "marimo light": Host("light", "#fff", "#0f172a", has_shadow_root=True),
    "marimo dark": Host("dark", "#181c1a", "#eceeed", body_class="dark", has_shadow_root=True),
    "a bare page": Host("light", "transparent", "initial"),
}

_PAGE = '<!doctype html><style id="host"></style><div id="shadow"></div><main id="views"></main>'
_SHOW_SAVED = """(html) => views.insertAdjacentHTML("beforeend", `<div class="output">${html}</div>`)"""
_SHOW_LIVE = """async ([comm, states]) => {
  const state = states[comm];
  const listeners = ((window.listeners ??= {})[comm] = []);
  const model = {
    get: (name) => state[name],
    on: (event, listener) => event === "msg:custom" && listeners.push(listener),
    off: (_, listener) => listeners.splice(listeners.indexOf(listener), 1),
    widget_manager: { get_model: async (id) => ({ comm: {}, get: (name) => states[id][name] }) },
    send: (message) => (window.outbox ??= []).push([comm, message]),
  };
  const el = Object.assign(document.createElement("div"), { id: comm, className: "cell-output-ipywidget-background" });
  views.append(el);
  const loader = await import(URL.createObjectURL(new Blob([state._esm], { type: "text/javascript" })));
  const widget = loader.default();
  widget.initialize({ model });
  await widget.render({ model, el });
  el.before(document.getElementById(state._anywidget_id)); // the style moves into a shadow root with the views
}"""
_EXCHANGE = """([comm, messages]) => {
  messages.forEach((message) => listeners[comm].forEach((listener) => listener(message)));
  return window.outbox?.splice(0) ?? [];
}"""
_UNFOLD = """() => {
  views.querySelectorAll(".agentbook-saved").forEach((copy) => copy.style.setProperty("display", "block", "important"));
  // The requests of model calls are long and alike.
  views.querySelectorAll("details:not(.ab-model *)").forEach((details) => (details.open = true));
}"""
_ENTER = """(host) => {
  window.content ??= views;
  const colors = `body{--text:${host.text};background:${host.background};color:var(--text)}`;
  document.getElementById("host").textContent = colors + host.css;
  document.body.className = host.body_class;
  const parent = host.has_shadow_root ? (shadow.shadowRoot ?? shadow.attachShadow({ mode: "open" })) : document.body;
  if (content.parentNode !== parent) parent.append(content);
}"""
_REPLACE = """(styles, [old, text]) => {
  for (const style of styles) style.textContent = style.textContent.replaceAll(old, text);
}"""
_BACKGROUNDS = """(nodes) => nodes.map((node) => {
  const canvas = new OffscreenCanvas(1, 1).getContext("2d");
  canvas.fillStyle = getComputedStyle(node).backgroundColor;
  canvas.fillRect(0, 0, 1, 1);
  const [, green, , alpha] = canvas.getImageData(0, 0, 1, 1).data;
  if (alpha < 255) return "transparent";
  return green < 128 ? "dark" : "light";
})"""


@pytest.fixture(scope="module")
def page(browser, tmp_path_factory):
    """A page with the live and the saved view of each cell."""
    page = browser.new_page(viewport={"width": 900, "height": 900}, reduced_motion="reduce")
    page.set_default_timeout(BROWSER_DEADLINE_MS)
    page.route("http://localhost/", lambda route: route.fulfill(body=_PAGE, content_type="text/html; charset=utf-8"))
    page.goto("http://localhost/")
    kernel = Kernel(tmp_path_factory.mktemp("kernel")).start()
    try:
        assert not kernel.execute(AGENTS).errors
        for code, text in CELLS.items():
            show(page, kernel, code, text)
    finally:
        kernel.stop()
        embedded.down(Settings(dir=kernel.folder / "store"), force=True)
    page.evaluate(_UNFOLD)
    yield page
    page.close()


def show(page, kernel, code, text):
    cell = kernel.execute(code)
    assert not cell.errors, cell.errors[0]
    for bundle in (output["data"] for output in cell.displays):
        if WIDGET in bundle:
            show_live(page, kernel, bundle[WIDGET]["model_id"], text)
        else:
            page.evaluate(_SHOW_SAVED, bundle.get("text/html") or bundle["image/svg+xml"])


def show_live(page, kernel, comm, text):
    """Render a widget, and pass messages between it and the kernel until it shows `text`."""

    def heard(kind):
        messages = [each.content for each in list(kernel.heard) if each.kind == kind]
        return [message["data"] for message in messages if message["comm_id"] == comm]

    delivered = []

    def is_complete():
        news = [data["content"] for data in heard("comm_msg") if data["method"] == "custom"][len(delivered) :]
        delivered.extend(news)
        for target, request in page.evaluate(_EXCHANGE, [comm, news]):
            kernel.send(target, request)
        return text in page.locator(f"[id='{comm}']").inner_text()

    opened = [each.content for each in list(kernel.heard) if each.kind == "comm_open"]
    page.evaluate(_SHOW_LIVE, [comm, {each["comm_id"]: each["data"]["state"] for each in opened}])
    kernel.until(is_complete)


def enter(page, host):
    # The system's theme is the opposite one, because it says nothing about the page.
    page.emulate_media(color_scheme="light" if host.theme == "dark" else "dark")
    page.evaluate(_ENTER, host._asdict())


@pytest.mark.sampled
@pytest.mark.rule("readable-colors")
@pytest.mark.parametrize("name", HOSTS)
def test_all_text_is_readable_and_every_view_has_the_theme_of_its_page(page, shoot, name):
    enter(page, HOSTS[name])
    shoot(page.locator("#views"), f"colors-{name}")
    assert faint_texts(page.locator("#views")) == []
    assert set(page.locator(".agentbook-run").evaluate_all(_BACKGROUNDS)) == {HOSTS[name].theme}
    assert set(page.locator(".cell-output-ipywidget-background").evaluate_all(_BACKGROUNDS)) == {"transparent"}


@pytest.mark.rule("readable-colors")
@pytest.mark.parametrize(
    "picture", [".ab-drawing:has(>svg)", ".ab-drawing:has(>img)", ".output>svg"], ids=["live", "saved", "Mermaid"]
)
def test_a_graph_has_the_theme_of_its_page(page, picture):
    for name, paper, ink in (("VS Code dark", 24, range(160, 256)), ("VS Code light", 255, range(90))):
        enter(page, HOSTS[name])
        shot = page.locator(picture).first.screenshot()
        counts = Image.open(BytesIO(shot)).convert("L").histogram()
        assert counts.index(max(counts)) == pytest.approx(paper, abs=2), name
        assert any(counts[shade] for shade in ink), name


def test_a_browser_without_relative_colors_gets_the_whole_light_theme(page):
    enter(page, HOSTS["VS Code dark"])
    syntax = ["rgb(from ", "unknown(from "]
    page.locator("style").evaluate_all(_REPLACE, syntax)
    try:
        assert faint_texts(page.locator("#views")) == []
        assert set(page.locator(".agentbook-run").evaluate_all(_BACKGROUNDS)) == {"light"}
    finally:
        page.locator("style").evaluate_all(_REPLACE, syntax[::-1])


def test_the_dark_layer_covers_a_graph_that_scrolls(browser):
    graph = '<div class="ab-drawing"><svg width="200" height="600" viewBox="0 0 200 600"></svg></div>'
    page = browser.new_page()
    page.set_content(figure("Graph", f'<div class="ab-graph" style="height:200px">{graph}</div>', "graph"))
    assert page.locator(".ab-drawing").evaluate("(node) => getComputedStyle(node, ':after').height") == "600px"
    page.close()
