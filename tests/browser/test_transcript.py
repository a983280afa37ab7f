"""The transcript follows its end, unless the user scrolls up. A region that scrolls shows its edges."""

from __future__ import annotations

from io import BytesIO

import pytest
from PIL import Image

from agentbook.views.html import figure
from agentbook.views.widget_sources import module

SETUP = """
const log = new Transcript(() => {});
log.root.style = "height: 100px; overflow: auto; overflow-anchor: none";
document.body.append(log.root);
const row = () => make("div", { style: "height: 60px" });
log.list.append(row(), row(), row(), row());
const drawn = async () => {
  for (let count = 0; count < 3; count += 1) await new Promise(requestAnimationFrame);
};
Object.assign(window, { log, row, drawn });
"""

# A draft becomes an entry in two messages. Anything that measures the page between them lets the browser scroll up.
REPLACE = "log.list.lastChild.remove(); log.root.scrollTop; log.list.append(row())"


@pytest.mark.parametrize(
    ("change", "follows"), [(REPLACE, True), ("log.root.scrollTop = 0", False)], ids=["row", "user"]
)
def test_only_the_user_scrolls_away_from_the_end(browser, change, follows):
    page = browser.new_page()
    page.add_script_tag(content=module("chat_entries.js") + SETUP, type="module")
    page.wait_for_function("window.log?.root.scrollTop > 0")

    page.evaluate(f"async () => {{ await drawn(); {change}; await drawn(); }}")

    assert page.evaluate("[log.follows, log.isAtEnd()]") == [follows, follows]
    page.close()


@pytest.mark.parametrize(
    ("size", "scrolled", "edges"),
    [(100, 200, ""), (300, 0, "bottom right"), (300, 100, "top bottom left right"), (300, 200, "top left")],
)
def test_a_region_shades_each_edge_that_hides_content_even_above_a_white_chart(browser, size, scrolled, edges):
    chart = '<div style="position:relative;width:300px;height:300px;background:#fff"></div>'
    frame = f'<div class="ab-frame" tabindex="0" style="width:100px;height:100px;scrollbar-width:none">{chart}</div>'
    with browser.new_page() as page:
        page.set_content(figure("Chart", frame, "chat"))
        page.add_style_tag(content=module("shell.css"))
        region = page.locator(".ab-frame")
        region.evaluate("(node, to) => node.scrollTo(to, to)", scrolled)
        region.screenshot()
        region.locator("div").evaluate("({ style }, size) => (style.width = style.height = size)", f"{size}px")
        picture = Image.open(BytesIO(region.screenshot())).convert("L")
    points = {"top": (50, 0), "bottom": (50, 99), "left": (0, 50), "right": (99, 50)}
    assert [edge for edge, point in points.items() if picture.getpixel(point) < 220] == edges.split()
