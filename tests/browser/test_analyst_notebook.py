"""The analyst's notebook in JupyterLab, with the edits and the restart that its text asks for."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect
from support.jupyter_lab import choose

AGENT, TURN = "careful = Agent", "%%turn careful"
ANSWER = "Yes, within each species"


def run_all(page):
    page.command("notebook:clear-all-cell-outputs")
    page.run_all()
    page.await_all()


def edit(page, old, new):
    page.edit(AGENT, old, new)
    page.run_cell(AGENT)
    page.run_cell(TURN)


@pytest.mark.nightly
def test_the_analyst_is_edited_twice_restarted_and_shared(lab, window, browser, shoot):
    page = window.open("01_data_analyst.ipynb")
    card = page.chat(TURN)
    run_all(page)
    expect(card).to_contain_text(ANSWER)

    first = page.chat("%%turn analyst")
    first.get_by_role("textbox").fill("Which penguin is the heaviest?")  # not in the recording
    first.get_by_role("textbox").press("Enter")
    expect(first).to_contain_text("Continue without this message")
    shoot(first, "analyst-not-recorded")
    choose(first.get_by_role("button", name="Continue without this message"))
    expect(first.locator(".ab-top")).to_contain_text("finished")

    edit(page, "species", "island")
    expect(card).to_contain_text("It depends on the island")
    expect(card).to_contain_text("try 2 of 2")
    edit(page, "island", "species")
    expect(card).to_contain_text("5 calls were reused")
    page.await_all()

    page.restart()
    run_all(page)
    expect(card).to_contain_text("This is the recorded result")
    expect(page.cell("second.state")).to_contain_text("groups")

    with browser.new_page(offline=True) as shared:
        shared.goto((lab.notebooks / "penguins.html").as_uri())
        expect(shared.locator("body")).to_contain_text(ANSWER, use_inner_text=True)
        expect(shared.locator("img.ab-picture:visible")).to_have_count(1)
        shoot(shared, "analyst-shared")
