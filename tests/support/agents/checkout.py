"""The agent that the conformance suite kills, in each host. It looks up a price, pays after an approval, and answers.

The run's input is the path of its ledger, where each request and each call adds a line.
"""

import json
from pathlib import Path

from support.agent_hosts import AGENT_HOSTS, HostedTool


def _note(ledger, line):
    with Path(ledger).open("a", encoding="utf-8") as file:
        file.write(f"{line}\n")


async def model(entries):
    ledger, results = entries[0].content, [each for each in entries if each.kind != "user"]
    _note(ledger, f"request {len(results) + 1}")
    if len(results) < 2:
        return [(("look", "pay")[len(results)], {"ledger": ledger})]
    return json.dumps([each.content if each.kind == "user" else each.kind for each in entries[1:]])


async def look(_, given):
    _note(given["ledger"], "look")
    return "9" * 300_000 if "after_spill" in given["ledger"] else "9"  # more than a record holds


async def pay(_, given):
    _note(given["ledger"], "pay")
    return "paid"


TOOLS = [HostedTool("look", look, "safe"), HostedTool("pay", pay, approve=True)]

globals().update({name.replace("-", "_"): host("checkout", model, TOOLS) for name, host in AGENT_HOSTS.items()})
