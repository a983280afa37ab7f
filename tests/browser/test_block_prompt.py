"""A synchronous `journaled` block that waits for approvals in JupyterLab."""

from pathlib import Path

from playwright.sync_api import expect
from support.jupyter_lab import choose

AGENTS = f"""
import sys
sys.path.append({str(Path(__file__).parents[1])!r})
%load_ext agentbook
from agentbook import journaled
from support.refund_desk import ask, refunded
"""


def test_the_prompt_and_the_card_both_decide_and_the_next_cell_can_run(open_cells):
    page = open_cells("with journaled('prompted'): ask('Refund 1 and 2.')", "print('paid', refunded)")
    page.run_cell("import sys")
    page.run_cell("with journaled")
    box = page.page.locator(".jp-Stdin:visible")
    box.locator("input").fill("n")
    box.locator("input").press("Enter")
    expect(box.filter(has_text="order=2")).to_be_visible()

    card = page.chat("with journaled")
    choose(card.locator(".ab-ask:has(dd > :text-is('2'))").get_by_role("button", name="Approve", exact=True))
    expect(card.locator(".ab-state")).to_contain_text("finished")
    expect(box).to_have_count(0)
    page.run_cell("print('paid'")
    expect(page.cell("print('paid'")).to_contain_text("paid [2]")
