"""Five published examples of Pydantic AI, one line changed, killed and run again.

Run with `make soak NAME=pydantic-ai-examples`.

Each runs as it was published, against a server that stands in for the provider. Then its durable copy is killed in each
request. It must print the same and send the same requests, but none again that was answered: also once it has ended.
"""

from __future__ import annotations

import json
import sys
import tempfile
from contextlib import closing
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path

from agents.program import SLOW_TO_LOAD, program
from providers.script import Answer, Call
from providers.server import ModelServer
from support.processes import environment

import agentbook
from agentbook.crashlab import fork_server
from agentbook.jetstream.server import embedded


@dataclass
class Example:
    """A published file, and how it is tried.

    Attributes:
        after: the text after which `Durable` is given, with the arguments `durable`.
        answers: what the model says, in order.
        prints: a part of its output.
        later: how many of the last requests are of calls that stay as they are.
        client: code that uses the file, if it is a web service.
    """

    file: str
    after: str
    answers: list[Answer]
    prints: str
    durable: str = "'example'"
    later: int = 0
    typed: str = ""
    client: str = ""


def calls(tool: str, **arguments: object) -> Answer:
    return Answer(calls=(Call(tool, arguments),))


FLIGHT = {"flight_number": "X1", "price": 250, "origin": "SFO", "destination": "ANC", "date": "2025-01-10"}
APPROVES = """
import json
from starlette.testclient import TestClient

def post(run, **more):
    body = dict(threadId="t", runId=run, state={}, tools=[], context=[], forwardedProps={}, messages=said, **more)
    events = [json.loads(line[5:]) for line in client.post("/", json=body).text.splitlines() if line]
    print(events[-1]["type"], "".join(each.get("delta") or each.get("content") or "" for each in events))
    return events[-1]

with TestClient(app) as client:
    said = [{"id": "1", "role": "user", "content": "Delete a.txt."}]
    (asked,) = post("asks")["outcome"]["interrupts"]
    function = {"name": "delete_file", "arguments": '{"path": "a.txt"}'}
    said.append({"id": "2", "role": "assistant", "toolCalls": [{"id": asked["toolCallId"], "function": function}]})
    post("approved", resume=[{"interruptId": asked["id"], "status": "resolved", "payload": {"approved": True}}])
"""
EXAMPLES = [
    Example("pydantic_model.py", "US of A.'", [calls("final_result", city="Chicago", country="USA")], "Chicago"),
    Example(
        "bank_support.py", "balance?'",
        [calls("customer_balance"), *[calls("final_result", support_advice="Rich.", block_card=False, risk=1)] * 2],
        "Rich.", later=1,
    ),
    Example(
        "flight_booking.py", "deps=deps",
        [
            calls("extract_flights"), calls("final_result", response=[FLIGHT]),
            calls("final_result_FlightDetails", **FLIGHT | {"origin": "BOS"}),  # which its validator refuses
            calls("final_result_FlightDetails", **FLIGHT), calls("final_result_SeatPreference", row=1, seat="A"),
        ],
        "Purchasing", durable="'example', replay='safe'", later=1, typed="buy\n1A\n",
    ),
    Example(
        "ag_ui/api/tool_approval.py", "agent=agent", [calls("delete_file", path="a.txt"), Answer("It is gone.")],
        "deleted a.txt", durable="(await request.json())['runId']", client=APPROVES,
    ),
    Example("stream_whales.py", "Whale.'", [calls("final_result", response=[{"name": "Orca", "length": 8}])], "Orca"),
]  # fmt: skip


def compare(example: Example, source: str, server: ModelServer, folder: Path) -> str:
    """Run an example as it is, then durable and killed. Return what was seen."""
    settings = agentbook.Settings(dir=folder / "store")
    variables = {**environment(settings), **server.environment, "LOGFIRE_CONSOLE": "false"}
    script, output = folder / "example.py", folder / "output"
    requests: dict[str, int] = {}

    def run(kill_in: int | None = None) -> list[int]:
        sent = []

        def answer(_: list[str]) -> Answer:
            body = server.asked[-1].body
            request = json.dumps([body.get(part) for part in ("instructions", "input", "tools")], sort_keys=True)
            sent.append(number := requests.setdefault(request, len(requests)))
            assert number < len(example.answers), f"the published example does not send {request}"
            if number == kill_in:
                child.kill()
            return example.answers[number]

        server.say(*[answer] * len(example.answers))
        with program(script, environment=variables, output=output, typed=example.typed) as child:
            assert child.wait(120) == (0 if kill_in is None else -9)
        return sent

    script.write_text(source + example.client, "utf-8")
    everything, printed = run(), output.read_text("utf-8")
    assert example.prints in printed, printed
    assert source.count(example.after) == 1
    line = f"{example.after}, capabilities=[__import__('agentbook').Durable({example.durable})]"
    script.write_text(source.replace(example.after, line) + example.client, "utf-8")
    durable = len(everything) - example.later
    try:
        for number in range(durable):
            assert (sent := run(kill_in=number)) == everything[max(0, number - 1) : number + 1], sent
        for first in (durable - 1, durable):
            assert (sent := run()) == everything[first:], sent
            assert (now := output.read_text("utf-8")) == printed, f"{printed}\nand now:\n{now}"
    finally:
        embedded.down(settings, force=True)
    return f"{example.file}: kills: {durable}; the same requests, the same output"


if __name__ == "__main__":
    installed, words = files("pydantic_ai_examples"), sys.argv[1:]
    fork_server.preload(*SLOW_TO_LOAD)
    for each in (each for each in EXAMPLES if all(word in each.file for word in words)):
        with tempfile.TemporaryDirectory() as made, closing(ModelServer()) as provider:
            text = (installed / each.file).read_text("utf-8")
            print(compare(each, text, provider, Path(made)), flush=True)
