"""Published examples of Pydantic AI, made durable with a line or two, then killed, edited and run again.

Run with `make soak NAME=examples`.

Each runs as it was published, against a server that stands in for the provider. Then its durable copy is killed in each
request. It must print the same and send the same requests, but none again that was answered: also once it has ended.
Some then run as a cell. After an edit, exactly the requests that contain the edited text must be sent again.
"""

from __future__ import annotations

import json
import sys
import tempfile
from contextlib import closing
from dataclasses import dataclass, field
from importlib.resources import files
from pathlib import Path

from support.agents.program import SLOW_TO_LOAD, program
from support.processes import environment
from support.providers.script import Answer, Call
from support.providers.server import ModelServer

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
        offline: texts to replace in every copy, so that it needs no network and no clock.
        delegates: whether its tools run other agents, and get the line that agentbook advises.
        cell: the arguments of `cell` in `CELL`.
        edit: a part of some agent's instructions, which is edited after the cell has run.
    """

    file: str
    after: str
    answers: list[Answer]
    prints: str
    durable: str = "'example'"
    later: int = 0
    typed: str = ""
    client: str = ""
    offline: dict[str, str] = field(default_factory=dict)
    delegates: bool = False
    cell: str = ""
    edit: str = ""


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
LOCAL_TABLE = """
from types import SimpleNamespace

class Dataset:
    info = SimpleNamespace(description="Reviews.", features=None, splits={"train": None})
    download_and_prepare = as_dataset = lambda self, **_: self

    def to_pandas(self):
        return pd.DataFrame({"text": [f"Review {n}. " * 8 for n in range(9000)], "label": [0, 1, 1] * 3000})

datasets = SimpleNamespace(Dataset=Dataset, SplitInfo=object, load_dataset_builder=lambda path: Dataset())
"""
CELL = """
import agentbook

def cell(agent, deps, show=lambda deps: ""):
    with agentbook.open() as book:
        run = book.start(agentbook.PydanticAgent(agent, deps=deps, stream=False), "Go.", cell="edited")
        print(run.wait(60), show(deps))
"""
ADVISED = '.tool(durable=False, metadata={"agentbook": {"read_only": True}})\n'
REPORT = {name: [] for name in ("diagnosis", "differential", "recommended_tests", "immediate_actions")}
SPECIALIST = [
    calls("consult_specialist", specialty="cardiology", question="Is it the heart?"),
    calls("final_result", **REPORT, estimated_time_minutes=5),
    calls("final_result", final_status="resolved_by_specialist"),
]
SENIOR = [
    calls("consult_senior_doctor", reason_for_escalation="Severe.", initial_complaint="Pain."),
    calls("final_result", plan_summary="Rest.", refer_to_specialist=None, follow_up_days=1),
    calls("final_result", final_status="escalated"),
]
EXAMPLES = [
    Example(
        "data_analyst.py", "deps=deps",
        [
            calls("load_dataset", path="reviews"),
            calls("run_duckdb", dataset="Out[1]", sql="SELECT count(*) AS negative FROM dataset WHERE label = 0"),
            calls("display", name="Out[2]"), Answer("See Out[2]."),
        ],
        "3000", offline={"import datasets\n": LOCAL_TABLE, "result.output)": "result.output, deps.output)"},
        cell="analyst_agent, AnalystAgentDeps(), lambda deps: deps.output", edit="You are a data analyst",
    ),
    Example(
        "medical_agent_delegation.py", "deps=patient", [*SPECIALIST, *SENIOR], "escalated",
        durable="patient.patient_id", delegates=True,
        offline={"datetime.now(tz=UTC).isoformat()": "'now'", "in test_patients:": "in test_patients[:2]:"},
        cell="triage_agent, PatientInfo('P1', 64, [])", edit="You are a cardiology specialist",
    ),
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
        "Purchasing", later=1, typed="buy\n1A\n", delegates=True,
        cell="search_agent, Deps(flights_web_page, 'SFO', 'ANC', datetime.date(2025, 1, 10))", edit="Extract all",
    ),
    Example(
        "ag_ui/api/tool_approval.py", "agent=agent", [calls("delete_file", path="a.txt"), Answer("It is gone.")],
        "deleted a.txt", durable="(await request.json())['runId']", client=APPROVES,
    ),
    Example("stream_whales.py", "Whale.'", [calls("final_result", response=[{"name": "Orca", "length": 8}])], "Orca"),
]  # fmt: skip


def request_in(body: dict) -> str:
    return json.dumps([body.get(part) for part in ("instructions", "input", "tools")], sort_keys=True)


def with_advised_line(example: Example, source: str) -> str:
    return source.replace(".tool\n", ADVISED) if example.delegates else source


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
            request = request_in(body)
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
    script.write_text(with_advised_line(example, source).replace(example.after, line) + example.client, "utf-8")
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


def follow_edit(example: Example, source: str, server: ModelServer, folder: Path) -> str:
    """Run an example's agent as a cell: twice as it is, and then edited. Return what was seen."""
    settings = agentbook.Settings(dir=folder / "cells")
    variables = {**environment(settings), **server.environment, "LOGFIRE_CONSOLE": "false"}
    script, output = folder / "cell.py", folder / "output"
    definitions = with_advised_line(example, source).partition("if __name__ ==")[0]
    edited = f"Be brief. {example.edit}"
    requests: dict[str, int] = {}

    def answer(_: list[str]) -> Answer:
        request = request_in(server.asked[-1].body).replace(edited, example.edit)
        return example.answers[requests.setdefault(request, len(requests))]

    def run(text: str) -> tuple[list[str], str]:
        script.write_text(f"{definitions.replace(example.edit, text)}{CELL}\ncell({example.cell})", "utf-8")
        server.say(*[answer] * len(example.answers))
        with program(script, environment=variables, output=output) as child:
            assert child.wait(120) == 0
        return [request_in(asked.body) for asked in server.asked], output.read_text("utf-8")

    try:
        first, printed = run(example.edit)
        assert run(example.edit) == ([], printed)
        affected = [request.replace(example.edit, edited) for request in first if example.edit in request]
        assert affected
        sent, now = run(edited)
        assert sent == affected, sent
        assert now.endswith(printed), now  # a tool with `durable=False` prints in the check too
    finally:
        embedded.down(settings, force=True)
    return f"{example.file}: after an edit, {len(affected)} of {len(first)} requests were sent again"


if __name__ == "__main__":
    installed, words = files("pydantic_ai_examples"), sys.argv[1:]
    fork_server.preload(*SLOW_TO_LOAD)
    for each in (each for each in EXAMPLES if all(word in each.file for word in words)):
        with tempfile.TemporaryDirectory() as made, closing(ModelServer()) as provider:
            text = (installed / each.file).read_text("utf-8")
            for old, new in each.offline.items():
                assert text.count(old) == 1, old
                text = text.replace(old, new)
            print(compare(each, text, provider, Path(made)), flush=True)
            if each.cell:
                print(follow_edit(each, text, provider, Path(made)), flush=True)
