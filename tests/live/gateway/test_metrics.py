"""Metrics, for Prometheus and OpenTelemetry (docs/operations/monitoring.md)."""

import json
import os
import queue
import re
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families
from support.deadlines import DEADLINE
from support.gateways import environment_of, serving
from support.model_steps import model_step
from support.processes import wait_until
from typer.testing import CliRunner

import agentbook
from agentbook import Agent, ModelReply, ScriptedModel, tool, workflow
from agentbook.base.errors import JournalUnavailable, OutcomeUnknown
from agentbook.book.monitoring.metrics import METRICS, MetricsReader
from agentbook.cli.app import app
from agentbook.gateway.server import Server

USAGE = {"input_tokens": 10, "output_tokens": 3, "cost": 0.25}


@workflow("asks")
async def asks(run, _):
    return await run.ask("colour", "Which colour?", str)


@tool(replay="unsafe", on_unknown="halt")
def charge() -> str:
    """Charge a card."""
    raise OutcomeUnknown("the bank does not answer")


def paying(wanted):
    request = {"id": "c", "name": wanted.name, "input": {}}
    replies = [ModelReply(tool_calls=[request], usage=USAGE), ModelReply(text="done", usage=USAGE)]
    return Agent("pays", model=ScriptedModel(replies), tools=[wanted])


def scraped(gateway):
    """The samples by their name and label values, such as `runs halted`."""
    response = gateway.http.get("/metrics")
    assert response.status_code == 200, response.text
    samples = (sample for family in text_string_to_metric_families(response.text) for sample in family.samples)
    return {" ".join([each.name.removeprefix("agentbook_"), *each.labels.values()]): each.value for each in samples}


def nonzero(gateway):
    return {name: 1 if "seconds" in name else value for name, value in scraped(gateway).items() if value}


def assert_reaches(gateway, expected):
    """A run's handle can report a change before the engine has saved the snapshot."""
    with suppress(AssertionError):
        wait_until(lambda: nonzero(gateway) == expected)
    assert nonzero(gateway) == expected


def status(book):
    done = CliRunner().invoke(app, ["server", "status", "--json"], env=environment_of(book))
    return done.exit_code, {name: count for name, count in json.loads(done.stdout)["runs"].items() if count}


def test_metrics_and_status_follow_the_runs_and_a_replay_costs_nothing(book):
    with serving(book) as gateway, serving(book) as other:
        assert (nonzero(gateway), scraped(gateway)["runs halted"]) == ({}, 0)
        asking, halted = book.start(asks), book.start(paying(charge), "hi")
        assert_reaches(
            gateway,
            {
                "runs waiting": 1,
                "waits question": 1,
                "oldest_wait_seconds question": 1,
                "runs halted": 1,
                "halts halt": 1,
                "oldest_wait_seconds halt": 1,
                "tokens_total scripted input": 10,
                "tokens_total scripted output": 3,
                "cost_total scripted": 0.25,
            },
        )
        assert status(book) == (1, {"waiting": 1, "halted": 1})

        halted.resolve(halted.pending()[0].subject, value="paid")
        spent = {"tokens_total scripted input": 20, "tokens_total scripted output": 6, "cost_total scripted": 0.5}
        still_asking = {"runs waiting": 1, "waits question": 1, "oldest_wait_seconds question": 1}
        assert_reaches(gateway, {"runs completed": 1, **still_asking, **spent})
        assert status(book) == (0, {"waiting": 1, "completed": 1})
        asking.answer("colour", "red")
        assert_reaches(gateway, {"runs completed": 2, **spent})
        book.purge(halted.id)
        assert nonzero(gateway) == nonzero(other) == {"runs completed": 1, **spent}


def test_a_task_ages_only_without_a_holder_and_its_takeover_is_counted(new_book):
    started, finish = threading.Event(), threading.Event()

    @tool(replay="safe")
    def slow() -> None:
        """Take a while."""
        started.set()
        finish.wait(DEADLINE)

    first, agent = new_book(), paying(slow)
    first.start(agent, "hi", run_id="r")
    assert started.wait(DEADLINE)
    with serving(second := new_book()) as gateway:
        wait_until(lambda: scraped(gateway)["oldest_task_seconds"] == 0)
        first.close()
        finish.set()
        wait_until(lambda: scraped(gateway)["oldest_task_seconds"] > 0)
        second.start(agent, "hi", run_id="r").wait()
        wait_until(lambda: scraped(gateway)["oldest_task_seconds"] == 0)
        found = scraped(gateway)
    assert (found["takeovers_total"], found["tokens_total scripted input"]) == (1, 20)


def test_model_labels_are_bounded_and_neither_a_fork_nor_a_sleep_counts(book):
    async def ask(_):
        return {"usage": {"cost": 1}}

    @workflow("compares")
    async def compares(run, _):
        for number in range(53):
            request = model_step(ask, f"model-{number}")
            await run.step(f"ask-{number}", request, number, replay="safe")
        await run.sleep("long", 600)

    run = book.start(compares)
    wait_until(lambda: run.status == "waiting")
    run.fork()
    costs = {f"cost_total model-{number}": 1 for number in range(50)}
    with serving(book) as gateway:
        assert_reaches(gateway, {"runs waiting": 2, "cost_total other": 3, **costs})


def test_the_prometheus_format_has_every_metric_of_the_documents(book):
    """`make soak NAME=interop` also has the output checked."""
    book.start(Agent("a", model=ScriptedModel([ModelReply(text="done", usage=USAGE)])), "hi").wait()
    with serving(book) as gateway:
        text = gateway.http.get("/metrics").text
        limited = [gateway.issue("ada", "read", run="r"), gateway.issue("bob", "work", agents=("a",)), None]
        assert [gateway.client(token).get("/metrics").status_code for token in limited] == [403, 403, 401]
    served = set(re.findall(r"^agentbook_\w+", text, re.MULTILINE))
    docs = Path(__file__).parents[3] / "docs" / "operations"
    assert served == set(re.findall(r"agentbook_\w+", (docs / "monitoring.md").read_text("utf-8")))
    assert served >= set(re.findall(r"agentbook_\w+", (docs / "alerts.yml").read_text("utf-8")))
    if promtool := os.environ.get("PROMTOOL"):
        subprocess.run([promtool, "check", "metrics"], input=text, text=True, check=True)


def test_a_reading_without_the_store_fails(book):
    reader = MetricsReader(book.core.connection)
    book.core.service.call(reader.read)
    book.core.service.call(book.core.connection.close)
    with pytest.raises(JournalUnavailable):
        book.core.service.call(reader.read)


EXPORTING = """
import agentbook
from opentelemetry import metrics
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader

metrics.set_meter_provider(MeterProvider([reader := InMemoryMetricReader()]))
for _ in range(2):
    with agentbook.open():
        data = reader.get_metrics_data()
print(data.to_json())
"""


def test_opentelemetry_receives_the_same_metrics_also_from_a_reopened_book(book):
    book.start(Agent("a", model=ScriptedModel([ModelReply(text="done", usage=USAGE)])), "hi").wait()
    environment = environment_of(book) | {"AGENTBOOK_METRICS": "1"}
    printed = subprocess.run([sys.executable, "-c", EXPORTING], env=environment, capture_output=True, check=True).stdout
    [scope] = json.loads(printed)["resource_metrics"][0]["scope_metrics"]
    points = {metric["name"]: metric["data"]["data_points"] for metric in scope["metrics"]}
    assert points.keys() == {metric.name for metric in METRICS}
    [cost] = points["agentbook.cost"]
    assert (cost["attributes"], cost["value"]) == ({"model": "scripted"}, 0.25)


def test_the_access_log_names_the_caller_and_never_a_token(book):
    lines = queue.Queue()
    with serving(book, Server(agentbook.gateway.app(book), access_log=lines.put).config.app) as gateway:
        token = gateway.issue("ada", "read")
        gateway.client(token).get(f"/runs/{token}%0A?token={token}")
        line = lines.get(timeout=DEADLINE)
    entry = json.loads(line)
    assert (entry["caller"], entry["method"], entry["path"], entry["status"]) == ("ada", "GET", "/runs/ab_…\n", 422)
    assert token not in line
