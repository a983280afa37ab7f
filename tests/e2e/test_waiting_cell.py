"""A cell that waits for an approval in JupyterLab, and what a reader sees of it without the live card."""

from playwright.sync_api import expect
from support.jupyter_lab import NotebookPage, choose

AGENTS = '''
%load_ext agentbook
from agentbook import Agent, ScriptedModel, ToolCall, tool
book = %agentbook up

@tool(replay="unsafe", approve=True)
def refund(order: int) -> str:
    """Pay money back."""
    return "paid"

billing = Agent("billing", model=ScriptedModel([ToolCall("refund", {"order": 42}), "Refunded."]), tools=[refund])
'''

BLOCKING = "run = book.start(billing, 'Refund.')\ndisplay(run)\nprint('bet' + 'ween')\nrun.wait();"


def approve(page, cell):
    choose(page.chat(cell).get_by_role("button", name="Approve", exact=True))
    expect(page.chat(cell).locator(".ab-state")).to_contain_text("finished")


def test_a_waiting_cell_gets_its_approval_and_is_saved_with_one_card(lab, open_notebook, shoot):
    lab.write("waiting.ipynb", [AGENTS, "%%turn billing --wait\nRefund.", BLOCKING])
    page = open_notebook("waiting.ipynb")
    page.run_all()
    approve(page, "%%turn")
    # No click reaches a kernel that blocks, except through the input channel.
    expect(page.cell("run = ").locator(".jp-Stdin")).to_be_visible()
    shoot(page.page, "waiting-prompt")
    approve(page, "run = ")
    page.await_all()
    expect(page.page.locator(".agentbook-chat:visible")).to_have_count(2)
    shoot(page.page, "waiting-live")

    page.save()
    page.shut_down()
    page.page.reload()
    for cell in ("%%turn", "run = "):
        expect(page.saved_chat(cell)).to_contain_text("Refunded.")
    expect(page.page.locator(".agentbook-chat:visible")).to_have_count(2)
    expect(page.page.get_by_text("between")).to_be_visible()
    expect(page.page.get_by_text("Loading widget").locator("visible=true")).to_have_count(0)
    shoot(page.page, "waiting-saved")


def test_a_card_says_that_its_script_did_not_load(lab, browser, shoot):
    lab.write("no-script.ipynb", [AGENTS, "%%turn billing\nRefund."])
    with browser.new_context() as context:
        context.route("**/lab/extensions/anywidget/**", lambda route: route.abort())
        page = NotebookPage(context.new_page(), lab, "no-script.ipynb")
        page.run_all()
        expect(page.page.get_by_text("script did not load")).to_be_visible()
        expect(page.saved_chat("%%turn")).to_be_visible()
        shoot(page.page, "waiting-no-script")
