"""The crash laboratory in JupyterLab, with the example clerk and with an agent of the notebook."""

from __future__ import annotations

import re

from playwright.sync_api import expect

AGENTS = """
%load_ext agentbook
import asyncio, os
from agentbook import Agent, ScriptedModel, ToolCall, tool
book = %agentbook up --durability process

@tool(replay="unsafe")
def email():
    return "sent"

@tool(replay="safe")
async def plot():
    while not os.path.exists("plotted"):
        await asyncio.sleep(0.05)

model = ScriptedModel([[ToolCall("email", {}), ToolCall("plot", {})], "Done."])
analyst = Agent("analyst", model=model, tools=[email, plot], max_concurrency=1)

@tool(replay="unsafe", compensate=lambda: None)
def flight():
    return "booked"

@tool(replay="unsafe")
def pay():
    raise ValueError("Card declined.")

travel = Agent("travel", model=ScriptedModel([ToolCall("flight", {}), ToolCall("pay", {})]), tools=[flight, pay])
"""


def test_processes_are_killed_frozen_and_fenced_while_effects_are_counted(lab, open_cells, shoot):
    page = open_cells("%crash")
    page.run_all()
    page.await_all()
    cell = page.cell("%crash")
    laboratory = cell.locator(".ab-crashlab")
    effects = laboratory.locator(".ab-effects")

    def press(name):
        laboratory.get_by_role("button", name=name, exact=True).click()

    def look(name):
        assert page.violations(laboratory) == []
        shoot(laboratory, f"laboratory-{name}")

    press("Run")
    expect(laboratory).to_contain_text("Write a message for analyst")
    look("empty")
    laboratory.get_by_label("First message").fill("Send the report")
    press("Run")
    expect(effects).to_contain_text("email ×1, plot ×1")
    press("Kill the process")
    press("Take over in another process")
    expect(effects).to_contain_text("email ×1, plot ×2")
    look("running")
    press("Freeze it")
    press("Wake the frozen process")
    (lab.notebooks / "plotted").touch()
    expect(laboratory.locator(".ab-top")).to_contain_text("finished")

    laboratory.get_by_text("Failpoints and goals").click()
    laboratory.get_by_label("Agent", exact=True).select_option("travel")
    expect(laboratory.get_by_label("as a saga")).to_be_checked()
    laboratory.get_by_label("Failpoint", exact=True).select_option("inside_undo")
    press("Run and crash")
    press("Take over in another process")
    expect(effects).to_contain_text("flight ×1, pay ×1, flight.undo ×2")
    expect(laboratory).to_contain_text("so it must be idempotent")
    look("saga")

    laboratory.get_by_label("Agent", exact=True).select_option("example-clerk")
    laboratory.get_by_label("refund is declared").select_option("safe")
    laboratory.get_by_label("I predict").select_option("1")
    laboratory.get_by_label("The process is").select_option("stall")
    press("Run and freeze")
    press("Take over in another process")
    expect(effects).to_have_text("Bank: 2 refunds, $120")
    press("Wake the frozen process")
    # Whether its heartbeat or its next record meets the fence first is up to the machine.
    expect(laboratory).to_contain_text(re.compile("refund was rejected by the fence|it found itself fenced"))
    expect(laboratory).to_contain_text("✗ You predicted 1.")
    expect(laboratory).to_contain_text("Goal 2 of 3")
    expect(cell.locator(".agentbook-saved")).to_contain_text("Bank: 2 refunds")
    page.theme("Dark")
    look("dark")
    laboratory.evaluate("card => card.style.width = '400px'")
    look("narrow")
