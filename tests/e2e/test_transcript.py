"""The transcript follows its end, unless the user scrolls up."""

from __future__ import annotations

import pytest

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
