"""JupyterLab shows an approval as it is: MathJax leaves it alone, and a word that mixes scripts is marked."""

from __future__ import annotations

from playwright.sync_api import expect
from support.jupyter_lab import choose

AGENTS = r'''
from IPython.display import HTML
from agentbook import Agent, ScriptedModel, ToolCall, python_tool, tool
%load_ext agentbook
book = %agentbook up --durability process


@tool(replay="unsafe", approve=True)
def transfer(memo: str, to: str, cents: int, note: str) -> str:
    """Transfer money."""
    return "Sent."


call = ToolCall("transfer", {"memo": "rent$%", "to": "billing@p\u0430ypal.com", "cents": 990000, "note": "$ Привет"})
run = book.start(Agent("payer", model=ScriptedModel([call, "Done."]), tools=[transfer]), "Pay the rent.", run_id="rent")
while not run.pending():
    pass

CODE = (
    "paid = [cents for cents in (590, 1200, 0) if cents]\n\nfor cents in paid:\n"
    '    print(f"<b>{cents}</b> cents are paid, and this line is long enough to wrap in a narrow card")  # \u202e\n'
)
cells = ScriptedModel([ToolCall("python", {"code": CODE}), ToolCall("python", {"code": "sum(paid)"}), "It is 1790."])
analyst = Agent("analyst", model=cells, tools=[python_tool()])
'''
VIEWS = {
    "card": "book.get('rent')",
    "saved-card": "run.chat",
    "pending": "book.pending()",
    "saved-pending": "display(book.pending()._repr_mimebundle_(), raw=True)",
}


def test_mathjax_leaves_an_approval_alone_and_a_mixed_word_is_marked(open_cells, shoot):
    page = open_cells(*VIEWS.values(), "run.timeline", "HTML('$x$')")
    page.run_all()
    page.await_all()
    page.cell("HTML('$x$')").locator("mjx-container").first.wait_for()
    outputs = {name: page.cells.nth(at).locator(".jp-OutputArea") for at, name in enumerate(VIEWS, 1)}
    for output in outputs.values():
        expect(output.locator("mark:visible")).to_have_text("p\u0430ypal")
        expect(output.locator(".ab-warning:visible")).to_contain_text("Cyrillic among Latin letters")
        assert "990000" in output.inner_text()
    assert page.page.locator(".agentbook-run mjx-container").count() == 0
    # Other front ends typeset the whole page, with its widgets.
    assert page.page.locator(".agentbook-run:not(.mathjax_ignore, .mathjax_ignore *)").count() == 0

    expect(outputs["pending"].get_by_text("Show more")).to_be_hidden()
    page.command("application:toggle-left-area")
    for theme, width in (("Dark", 480), ("Light", 1300)):
        page.theme(theme)
        page.page.set_viewport_size({"width": width, "height": 950})
        assert page.violations(outputs["card"].locator(".ab-ask:visible")) == []
        for name, output in outputs.items():
            shoot(output, f"approval-{name}-{theme.lower()}-{width}")


def test_code_is_shown_in_lines_and_one_click_allows_it_for_the_run(open_cells, shoot):
    page = open_cells("book.start(analyst, 'Add up the orders.')")
    page.run_all()
    card = page.cells.nth(1).locator(".jp-OutputArea")
    lines = card.locator(".ab-ask:visible .ab-code-line")
    expect(lines).to_have_count(5)  # the code ends with a line break
    expect(lines.nth(3)).to_contain_text('print(f"<b>{cents}</b> cents')
    expect(lines.nth(3).locator("mark")).to_have_text("\\u202e")
    page.command("application:toggle-left-area")
    for theme, width in (("Dark", 480), ("Light", 1300)):
        page.theme(theme)
        page.page.set_viewport_size({"width": width, "height": 950})
        assert page.violations(card.locator(".ab-ask:visible")) == []
        shoot(card, f"approval-code-{theme.lower()}-{width}")

    choose(card.get_by_role("button", name="More"))
    card.get_by_role("button", name="Allow for the rest of this run").press("Enter")

    expect(card).to_contain_text("It is 1790.")
    expect(card.locator(".ab-question")).to_have_count(0)
    shoot(card, "approval-code-answered")
    card.get_by_role("tab", name="Timeline").click()
    expect(card).to_contain_text("approved, and allowed for the rest of this run")
