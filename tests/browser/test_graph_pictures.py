"""Graphs as Mermaid and Graphviz really draw them in a cell of 900 px, and the Graph tab."""

from __future__ import annotations

import random
import shutil
from functools import partial

import pytest
from PIL import Image
from playwright.sync_api import expect
from support import graph_runs
from support.deadlines import BROWSER_DEADLINE_MS
from support.jupyter_lab import ROOT
from support.prerequisites import require_node

from agentbook.views import widget_sources
from agentbook.views.graph.run_graph import of_batch
from agentbook.views.html import stylesheet
from agentbook.views.timeline.run_timeline import build

RUNS = {
    "1-turn": partial(graph_runs.turns, count=1),
    "10-turns": partial(graph_runs.turns, count=10),
    "200-turns": partial(graph_runs.turns, count=200),
    "fan-of-50-steps": graph_runs.fan_of_steps,
    "fan-of-50-names": graph_runs.fan_of_tools,
    "pipelines": graph_runs.pipelines,
    "rollback": graph_runs.rollback,
    "sub-agents": graph_runs.nested_sub_agents,
}

HOSTILE = r"""a[0]
查询
x"y|z
</div><img src=x onerror=alert(1)>
<script>alert(1)</script>
end
direction LR
style a:#f00;
classDef a:b<
back\
<<b>html</b>>
1. list
- item
# head
**b** __init__ `x`
#quot; &lt; &#60; &nbsp; &x;
%%{init}%%
"]; click n0 "javascript:x
" URL="javascript:x
A --> B <!--
\N\G\l
$$x^2$$
DO $$ a_b_c & # $$$;
fa:fa-car
C:\new
ﬂ°°60¶ß
www.example.com
[a](http://b.c)""".splitlines()

_MOUNT = """(message) => {
  window.opened = [];
  cell.replaceChildren();
  const footer = new Footer({});
  window.tab = new GraphTab({ slider: new Slider(), footer, openCall: (position) => opened.push(position) }, cell);
  cell.append(footer.root);
  tab.show();
  tab.receive(message);
}"""
_MERMAID = """async (text) => {
  cell.replaceChildren();
  cell.innerHTML = (await mermaid.render("picture", text)).svg;
}"""
_MEASURE = """() => {
  const svg = cell.querySelector("svg");
  const labels = [...svg.querySelectorAll("text, .nodeLabel, .edgeLabel p")];
  const smallest = Math.min(...labels.map((label) => parseFloat(getComputedStyle(label).fontSize)));
  return [smallest * svg.getScreenCTM().a, svg.parentElement.scrollWidth - svg.parentElement.clientWidth];
}"""


@pytest.fixture(scope="module")
def page(browser):
    require_node()
    page = browser.new_page(viewport={"width": 900, "height": 900}, permissions=["clipboard-read", "clipboard-write"])
    page.set_default_timeout(BROWSER_DEADLINE_MS)
    style = ":root{color-scheme:light dark}body{margin:0}" + stylesheet("graph")
    body = f'<!doctype html><style>{style}</style><div id="cell" class="agentbook-run">'
    page.route("**/*", lambda route: route.fulfill(body=body, content_type="text/html; charset=utf-8"))
    page.goto("http://localhost/")
    page.add_script_tag(path=ROOT / "widgets/node_modules/mermaid/dist/mermaid.min.js")
    page.add_script_tag(path=ROOT / "widgets/node_modules/axe-core/axe.min.js")
    for module, name in (("graph.js", "GraphTab"), ("slider.js", "Slider"), ("footer.js", "Footer")):
        page.add_script_tag(content=f"{{ {widget_sources.module(module)}; window.{name} = {name}; }}")
    yield page
    page.close()


def pictures(page, graph):
    """Show the graph as each program draws it, and yield the program's name."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", "")
        page.evaluate(_MOUNT, graph.to_message())
    yield "pygraphviz"
    if shutil.which("dot"):
        page.evaluate(_MOUNT, graph.to_message())
        yield "dot"
    page.evaluate(_MERMAID, graph.to_mermaid())
    yield "mermaid"


def assert_readable(page, graph, shoot, name):
    for program in pictures(page, graph):
        font_size, overflow = page.evaluate(_MEASURE)
        shoot(page.locator("#cell"), f"graph-{name}-{program}")
        assert page.locator("g.node").count() == len(graph.nodes), program
        assert font_size >= 11, program
        assert overflow == 0, program


@pytest.mark.parametrize("name", RUNS)
@pytest.mark.sampled
def test_both_forms_of_a_run_are_readable_without_scrolling_sideways(page, new_book, shoot, name):
    run = RUNS[name](new_book())
    assert_readable(page, run.graph(folded=False), shoot, f"{name}-calls")
    assert_readable(page, run.graph(folded=True), shoot, f"{name}-folded")


@pytest.mark.parametrize("tools", [5, 15, 50])
def test_a_batch_that_calls_tools_in_any_order_is_readable(page, shoot, tools):
    chance = random.Random(1)
    stories = [graph_runs.calling(chance.choices(graph_runs.NAMES[:tools], k=6)) for _ in range(30)]
    assert_readable(page, of_batch(build(story.records) for story in stories), shoot, f"batch-{tools}")


def test_hostile_names_are_shown_as_they_are(page):
    names = [*HOSTILE, "line\nbreak", "\ud800\x1b[2J", "x" * 300, ""]
    # Mermaid decodes the entities in a label of several lines, and then reads the label again.
    wrapped = [f"{name} {'x' * 12} {name} {'y' * 30}" for name in HOSTILE]
    for graph in (graph for each in (names, wrapped) for graph in graph_runs.forms(graph_runs.calling(each))):
        expected = ["".join("".join(node.lines).split()) for node in graph.nodes]
        for program in pictures(page, graph):
            texts = page.locator("g.node").all_text_contents()
            shown = ["".join(text.replace("\N{WORD JOINER}", "").split()) for text in texts]
            assert sorted(shown) == sorted(expected), program
            assert page.locator("#cell :is(a, img, image, script, i, em, strong, math)").count() == 0, program
        page.evaluate("(html) => cell.innerHTML = html", graph.to_html())
        assert page.locator("#cell *").count() == 2
        page.locator("#cell img").evaluate("(image) => image.decode()")


@pytest.mark.parametrize("theme", ["light", "dark"])
def test_the_tab_opens_calls_switches_form_and_exports(page, shoot, theme):
    calls, folded = graph_runs.forms(graph_runs.steered_and_recovered())
    page.emulate_media(color_scheme=theme)
    page.evaluate(_MOUNT, calls.to_message(folded))
    page.get_by_role("button", name="2.1 refund").first.click()
    page.keyboard.press("ArrowDown")
    calls.direction = "LR"
    shoot(page.locator("#cell"), f"graph-tab-{theme}")
    page.evaluate("(message) => tab.receive(message)", calls.to_message(folded))  # a new drawing keeps the focus
    page.keyboard.press("Enter")
    assert page.evaluate("opened") == ["2.1", "2.2"]
    assert page.evaluate("async () => (await axe.run(cell)).violations") == []

    page.get_by_role("button", name="Folded").click()
    page.get_by_role("button", name="Menu").click()
    for button, text in (("Copy Mermaid", folded.to_mermaid()), ("Copy DOT", folded.to_dot())):
        page.evaluate("(message) => tab.receive(message)", calls.to_message(folded))  # and the chosen form
        page.get_by_role("button", name=button).click()
        expect(page.locator(".ab-foot").get_by_role("status")).to_have_text("Copied.")
        assert page.evaluate("navigator.clipboard.readText()") == text
    with page.expect_download() as saved:
        page.get_by_role("button", name="Save SVG").click()
    assert saved.value.path().read_bytes().decode() == folded.to_svg()
    with page.expect_download() as saved:
        page.get_by_role("button", name="Save PNG").click()
    with Image.open(saved.value.path()) as picture:
        assert (179, 32, 26) in {color for _, color in picture.convert("RGB").getcolors(1 << 24)}  # the fence


def test_a_live_tab_keeps_its_form_and_follows_the_newest_node_until_the_user_scrolls(page):
    def message(calls):
        default, other = graph_runs.forms(graph_runs.calling(["search"] * calls))
        return {**default.to_message(other), "records": calls, "caption": ""}

    page.evaluate(_MOUNT, message(2))
    page.evaluate("tab.drawing.style.maxHeight = '300px'")
    page.evaluate("(message) => tab.receive(message)", message(45))
    expect(page.get_by_role("button", name="45.1 search")).to_be_in_viewport()
    page.evaluate("tab.drawing.scrollTop = 100")
    page.evaluate("(message) => tab.receive(message)", message(46))
    assert page.evaluate("tab.drawing.scrollTop") == 100
