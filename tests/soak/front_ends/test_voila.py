"""The guide's chat application and the refund example in Voilà, with two visitors."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import expect
from support.contrast import faint_texts
from support.documented_code import blocks, edited
from support.jupyter_lab import choose
from support.page_layout import broken_words, out_of_reach
from support.refund_example import ANSWER, FULL_REFUND, HALF_REFUND, HELD_SETUP, SETUP, TURN, payments

CHAT = [block.code for block in blocks("docs/how-to/front-ends.md", "ipython", section="Voilà")]
APPROVED_SETUP = edited(SETUP, 'replay="unsafe"', 'replay="unsafe", approve=True')
GREETING = "Which order shall I refund?"
# The widgets arrive during the last pause of the manager's search for them, as they may on a busy machine.
LATE_WIDGETS = """{
  const later = window.setTimeout;
  const send = WebSocket.prototype.send;
  const searching = Promise.withResolvers();
  WebSocket.prototype.send = function (data) {
    searching.promise.then(() => send.call(this, data));
  };
  window.setTimeout = (wake, ...rest) => {
    if (!new Error().stack.includes("get_model")) return later(wake, ...rest);
    searching.resolve();
    const wakeIfRestored = () => (jupyterapp.widgetManager.restoredStatus ? wake() : later(wakeIfRestored, 10));
    return later(wakeIfRestored, 2000);
  };
}"""


def serve(workspace, cells, *options):
    workspace.write("app.ipynb", cells)
    address = ["--Voila.ip=127.0.0.1", f"--port={workspace.port}", "--base_url=/user/ada/"]
    workspace.serve(["voila", "app.ipynb", "--no-browser", *address, *options], workspace.notebooks)


class Visitor:
    """A browser profile that has opened the application."""

    def __init__(self, workspace, page, query=""):
        self.page = page
        self.cards = page.locator(".ab-live-card")
        self.card = self.cards.last
        page.goto(f"http://127.0.0.1:{workspace.port}/user/ada/{query}")

    def say(self, text):
        box = self.card.get_by_role("textbox", name="message to the run")
        box.fill(text)
        box.press("Enter")
        expect(box).to_have_value("")

    def press(self, name):
        choose(self.card.get_by_role("button", name=name, exact=True))

    def reads(self, answer):
        expect(self.card.locator(".ab-entries .ab-agent").last).to_contain_text(answer)

    def sees_only_the_card(self):
        return self.page.locator("#rendered_cells").inner_text().strip() == self.card.inner_text().strip()

    def source(self):
        """Return all that the page contains, including its hidden copies of the cards."""
        return self.page.content()


@pytest.mark.parametrize("options", [[], ["--preheat_kernel=True", "--pool_size=1"]], ids=["on demand", "preheated"])
def test_each_visitor_has_a_conversation_and_an_effect_key_pays_once(workspace, new_page, options):
    serve(workspace, CHAT, *options)
    ada = Visitor(workspace, new_page())
    ada.reads(GREETING)
    ada.say("Order 42, says Ada Lovelace.")
    ada.reads("Order 42 is refunded.")

    bob = Visitor(workspace, new_page())
    bob.card.get_by_role("textbox").wait_for()
    assert "Lovelace" not in bob.source()
    bob.reads(GREETING)
    bob.say("Order 7, says Bob Kahn.")
    bob.reads("Order 7 is refunded.")
    ada.say("Order 8 too.")
    ada.reads("Order 8 is refunded.")
    assert "Bob Kahn" not in ada.source()

    ada.page.reload()
    ada.reads(GREETING)
    assert "Lovelace" not in ada.source()
    ada.say("Order 42, please.")
    ada.reads("Order 42 is refunded.")
    assert payments(workspace.notebooks) == ["order 42", "order 7", "order 8"]


def test_a_visitor_gets_the_live_card_after_the_widget_manager_has_given_up(workspace, new_page):
    serve(workspace, CHAT)
    page = new_page()
    page.add_init_script(LATE_WIDGETS)
    ada = Visitor(workspace, page)
    expect(page.get_by_text("Error displaying widget: model not found")).to_be_attached()
    ada.reads(GREETING)
    ada.say("Order 42, please.")
    ada.reads("Order 42 is refunded.")
    assert ada.sees_only_the_card()


def test_a_visitor_whose_card_does_not_load_is_told_to_reload(workspace, new_page):
    serve(workspace, CHAT)
    page = new_page()
    page.add_init_script("WebSocket.prototype.send = () => {};")
    Visitor(workspace, page)
    expect(page.get_by_text("reload the page")).to_be_visible()
    assert "Run the cell" not in page.locator("#rendered_cells").inner_text()


def test_a_steer_reaches_only_its_visitors_run_which_is_readable_in_both_themes(workspace, new_page):
    hold = workspace.notebooks / "hold"
    hold.touch()
    serve(workspace, [HELD_SETUP, edited(TURN, " --wait", "")])
    ada = Visitor(workspace, new_page(), "?theme=light")
    bob = Visitor(workspace, new_page(viewport={"width": 400, "height": 700}), "?theme=dark")
    expect(bob.page.locator("body")).to_have_attribute("data-jp-theme-light", "false")
    for visitor in (ada, bob):
        expect(visitor.card.locator(".ab-call")).to_contain_text("running")

    ada.say("only half")
    expect(ada.card.locator(".ab-said")).to_contain_text("will be read at the next turn")
    hold.unlink()

    for visitor in (ada, bob):
        visitor.reads(ANSWER)
        assert visitor.sees_only_the_card()
        assert faint_texts(visitor.card) + broken_words(visitor.card) + out_of_reach(visitor.card) == []
    assert sorted(payments(workspace.notebooks)) == [HALF_REFUND, FULL_REFUND]


def test_a_named_run_and_its_follow_up_are_each_visitors_own_also_after_an_edit(workspace, new_page):
    # Each kernel signs its answers, because a visitor's variables must not serve another visitor.
    signed = "import os\n" + edited(SETUP, f'"{ANSWER}"', f'f"{ANSWER} Kernel {{os.getpid()}}."')
    cells = [edited(TURN, "--wait", "--run shop --wait"), "%followup --wait When?", 'print(f"Own: {os.getpid()}")']
    serve(workspace, [signed, *cells])
    ada = Visitor(workspace, new_page())
    ada.reads(ANSWER)
    bob = Visitor(workspace, new_page())
    bob.reads(ANSWER)
    assert payments(workspace.notebooks) == [FULL_REFUND] * 2

    for visitor in (ada, bob):
        own_kernel = visitor.page.get_by_text("Own: ").inner_text().split()[-1]
        for count in (2, 3, 4):
            visitor.say("Thank you.")
            expect(visitor.card.locator(".ab-entries .ab-agent", has_text=ANSWER)).to_have_count(count)
            visitor.reads(f"Kernel {own_kernel}.")

    workspace.write("app.ipynb", [edited(signed, "else 60", "else 30"), *cells])
    bob.page.reload()
    expect(bob.cards).to_have_count(2)
    bob.reads(ANSWER)
    assert payments(workspace.notebooks) == [FULL_REFUND, FULL_REFUND, HALF_REFUND]
    assert "Thank you." not in bob.source()


def test_a_visitor_is_offered_only_what_the_kernel_allows(workspace, new_page):
    limited = """
hasty = Agent("hasty", model=scripted, tools=[find_order, refund], max_iterations=1)
book.start(hasty, "Refund order 42.", conversation=True)
"""
    serve(workspace, [APPROVED_SETUP, TURN, limited])
    ada = Visitor(workspace, new_page(viewport={"width": 1000, "height": 1400}))
    expect(ada.cards).to_have_count(2)
    expect(ada.card.locator(".ab-ask")).to_contain_text("max_iterations")
    expect(ada.card.locator(".ab-answers").get_by_role("button")).to_have_text(["More"])
    asking = ada.cards.first
    choose(asking.get_by_role("button", name="More"))
    expect(asking.locator(".ab-answers").get_by_role("button")).to_have_text(["Approve", "Deny…", "More"])
    asking.locator(".ab-model summary").last.click()
    expect(asking.get_by_role("tab", name="Response")).to_be_visible()
    expect(asking.get_by_role("button", name=re.compile("fork|Cancel"))).to_have_count(0)


def test_a_visitor_approves_the_call_of_a_waiting_cell_and_forks_if_the_author_allows_it(workspace, new_page):
    serve(workspace, [f'import os\nos.environ["AGENTBOOK_VISITOR_RIGHT"] = "run"\n{APPROVED_SETUP}', TURN])
    ada = Visitor(workspace, new_page())
    expect(ada.card).to_contain_text("May refund run?")
    assert payments(workspace.notebooks) == []
    ada.press("Approve")
    ada.reads(ANSWER)
    assert ada.sees_only_the_card()

    ada.card.locator(".ab-model summary").last.click()
    ada.card.locator(".ab-panel").get_by_role("button", name="Edit and fork").click()
    ada.card.get_by_role("textbox", name="Instructions").fill("Be brief.")
    ada.press("Fork")
    expect(ada.card).to_contain_text("This is an experiment.")
    ada.reads(ANSWER)
    assert payments(workspace.notebooks) == [FULL_REFUND]
