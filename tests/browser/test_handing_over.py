"""A notebook goes to a colleague through git, and comes back."""

import pytest
from playwright.sync_api import expect
from support.deadlines import BROWSER_DEADLINE_MS
from support.git import commit, commit_and_clone, git
from support.jupyter_lab import NotebookPage, choose
from support.processes import wait_until

SETUP = """
%load_ext agentbook
%agentbook up --dir store
import asyncio, secrets
from agentbook import Agent, ToolCall, tool

@tool(replay="unsafe")
def pay(invoice: str, note: str) -> str:
    with open("../bank.txt", "a") as bank:
        print(invoice, file=bank)
    return "paid"

async def model(request):
    await asyncio.sleep(0.3)
    last = request.messages[-1]
    return ToolCall("pay", dict(invoice=last.content, note=secrets.token_hex(2))) if last.role == "user" else "Done."

clerk = Agent("clerk", model=model, tools=[pay])
"""
CELLS = [
    SETUP,
    "%%turn clerk --wait\nA-1",
    "%%turn clerk --wait\nA-2",
    "table = book.map(clerk, ['B-1', 'B-2', 'B-3'], name='january')",
]
ASKED = "This notebook has already had 5 calls of pay in another book"


@pytest.mark.rule("other-books-effects-ask")
def test_a_clone_pays_nothing_before_its_answer_and_the_author_is_never_asked(lab, browser, shoot):
    author, colleague = lab.notebooks / "author", lab.notebooks / "colleague"
    author.mkdir()
    lab.write("author/invoices.ipynb", CELLS)

    def paid():
        return sorted((lab.notebooks / "bank.txt").read_text().split())

    def run_all_and_commit(notebook, folder):
        notebook.run_all()
        expect(notebook.cell("book.map").locator(".ab-batch")).to_contain_text("3 finished")
        notebook.await_all()
        expect(notebook.page.locator(".jp-Notebook")).not_to_contain_text("another book")
        notebook.save()
        notebook.close()
        commit(folder / "invoices.ipynb")

    with browser.new_context(viewport={"width": 1100, "height": 2400}, reduced_motion="reduce") as context:
        context.set_default_timeout(BROWSER_DEADLINE_MS)
        page = context.new_page()
        page.goto(lab.url("lab/workspaces/handing-over?reset"))
        page.locator(".jp-Launcher").wait_for()
        run_all_and_commit(NotebookPage(page, lab, "author/invoices.ipynb"), author)
        once = paid()
        assert len(once) == 5
        commit_and_clone(author / "invoices.ipynb", colleague)

        notebook = NotebookPage(page, lab, "colleague/invoices.ipynb")
        notebook.run_all()
        first = notebook.chat("A-1")
        expect(first).to_contain_text(ASKED)
        expect(first.locator(".ab-answers .ab-primary")).to_have_count(0)
        shoot(first, "other-book")
        choose(first.get_by_role("button", name="Deny…"))
        choose(first.get_by_role("button", name="Deny", exact=True))
        expect(notebook.chat("A-2")).to_contain_text(ASKED)
        notebook.save()
        notebook.restart()

        notebook.run_all()
        second = notebook.chat("A-2")
        choose(second.get_by_role("button", name="Approve only this call"))
        batch = notebook.cell("book.map").locator(".ab-batch")
        expect(batch).to_contain_text("3 waiting")
        expect(batch.get_by_text(ASKED)).to_have_count(1)
        notebook.await_all()
        shoot(batch, "other-book-batch")
        assert paid() == sorted([*once, "A-2"])
        choose(batch.get_by_role("button", name="Run its effects here too"))
        expect(batch).to_contain_text("3 finished")
        shoot(batch, "other-book-batch-answered")
        twice = sorted([*once, "A-2", "B-1", "B-2", "B-3"])
        assert paid() == twice

        def is_saved_with_payments():
            notebook.save()
            return ":pay=3'" in (colleague / "invoices.ipynb").read_text()

        wait_until(is_saved_with_payments)
        notebook.close()
        commit(colleague / "invoices.ipynb")
        git(author, "pull", "--ff-only", colleague)
        run_all_and_commit(NotebookPage(page, lab, "author/invoices.ipynb"), author)
        assert paid() == twice
        page.evaluate("jupyterapp.serviceManager.sessions.shutdownAll()")
