"""A process dies in the middle of a turn and another goes on: what a person sees who knows nothing of it."""

from __future__ import annotations

import re

from playwright.sync_api import expect

CELLS = [
    "%load_ext agentbook\nfrom agentbook.notebook.example_agent import clerk\n"
    "book = %agentbook up --durability process",
    "%crash",
    "%crash after_intent:refund",
    "%%turn example-clerk --run order-42 --wait\nrefund my order",
    "%resume order-42 --wait",
]


def test_a_killed_and_a_stalled_holder_are_told_from_the_one_that_goes_on(lab, open_notebook, shoot):
    lab.write("crashlab.ipynb", CELLS)
    page = open_notebook("crashlab.ipynb")
    page.run_all()
    page.await_all()

    # The laboratory: one process stands still, another takes over, and the fence refuses what the first one writes.
    cell = page.cells.nth(1)
    laboratory = cell.locator(".ab-crashlab")
    laboratory.get_by_text("Goal 1 of 3").wait_for()
    shoot(laboratory, "08-laboratory-first")
    laboratory.get_by_label("refund is declared").select_option("safe")
    laboratory.get_by_label("I predict").select_option("1")
    laboratory.get_by_label("stall (SIGSTOP)").check()
    laboratory.get_by_role("button", name="Run and stall").click()
    laboratory.locator(".ab-is-stalled").wait_for()
    laboratory.get_by_role("button", name="Take over in another process").click()
    laboratory.locator(".ab-process.ab-is-done").wait_for()
    laboratory.get_by_role("button", name="Wake the first process").click()
    # Whether its heartbeat or its next record meets the fence first is up to the machine.
    refused = re.compile("the result of refund was rejected by the fence|it found itself fenced")
    laboratory.get_by_text(refused).wait_for()
    laboratory.get_by_text("⊘ woke up").wait_for()
    expect(laboratory.locator(".ab-verdict")).to_contain_text("2 refunds. ✗ You predicted 1.")
    expect(laboratory.locator(".ab-goal")).to_contain_text("Goal 2 of 3")
    shoot(laboratory, "08-laboratory-light")

    # %crash and %resume: what was not repeated and why stands there in a sentence.
    timeline = page.cells.nth(4).locator(".agentbook-run:not(.agentbook-saved *):not(.agentbook-chat)")
    expect(timeline.locator(".ab-story")).to_have_text(
        "Not repeated: the model call (already in the journal); "
        "refund (unsafe to repeat, outcome unknown: check whether it went through)."
    )
    expect(timeline.locator(".ab-state.ab-tone-you")).to_have_text("● finished · check whether refund went through")
    expect(timeline.locator(".ab-fence")).to_contain_text("can no longer write to this run")
    shoot(timeline, "08-resumed-light")
    page.theme("Dark")
    shoot(timeline, "08-resumed-dark")
    shoot(laboratory, "08-laboratory-dark")

    # Where no kernel runs, both are still there.
    expect(page.cells.nth(1).locator(".agentbook-saved")).to_contain_text("woke up:")
    page.save()
    saved = (lab.notebooks / "crashlab.ipynb").read_text()
    assert "Not repeated: the model call" in saved
    assert len(saved) < 200_000
