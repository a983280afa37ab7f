"""`book.map`: a table of runs that continues where it stopped, and never mixes two agents."""

import asyncio
import dataclasses
import gc
import os
import re
import subprocess
import sys
import threading
import time
from contextlib import suppress

import pandas as pd
import pydantic_ai
import pytest
from pydantic_ai.models.test import TestModel
from support.deadlines import DEADLINE
from support.processes import environment, wait_until

from agentbook import (
    Agent,
    AgentbookWarning,
    ConfigError,
    Failure,
    OperationRejected,
    ScriptedModel,
    ToolCall,
    ValueNotJournalable,
    sub_agent,
    tool,
    workflow,
)
from agentbook.models import ModelReply

pytestmark = [pytest.mark.anyio]

PROMPT = "Be brief."

executed = []


@pytest.fixture(autouse=True)
def _nothing_executed():
    executed.clear()


@workflow()
async def echo(run, value):
    await run.step("note", executed.append, value, replay="unsafe")
    return value


@workflow()
async def prompted(run, value):
    return f"{PROMPT} {value}"


def priced(text):
    return ModelReply(text=text, usage={"input_tokens": 10, "output_tokens": 2, "cost": 0.25})


def test_a_numpy_scalar_is_the_same_input_as_its_python_value(book):
    clerk, numbers = Agent("clerk", model=ScriptedModel(["Filed."])), pd.Series([7]).to_numpy()
    first, second = (book.map(clerk, inputs, name="numbers") for inputs in ([7], list(numbers)))
    assert list(first["run"]) == list(second["run"])


def test_the_result_has_the_index_of_the_inputs_and_the_usage_of_sub_agents(book):
    clerk = Agent("clerk", model=ScriptedModel([priced("Filed.")]))
    model = ScriptedModel([ToolCall("file", {"input": "this"}), priced("Done.")])
    boss = Agent("boss", model=model, tools=[sub_agent("file", "File it.", clerk)])
    letters = pd.Series(["a", "b"], index=pd.Index([7, 7], name="customer"))
    results = book.map(boss, letters, name="letters, v1.0")
    assert results.index.identical(letters.index)
    assert list(results) == ["input", "output", "status", "error", "tokens", "cost", "seconds", "run"]
    assert results[["input", "output", "status", "tokens", "cost"]].to_numpy().tolist() == [
        [letter, "Done.", "completed", 24, 0.5] for letter in "ab"
    ]
    assert {info.id for info in book.runs(label="batch=letters, v1.0")} == set(results["run"])


def test_equal_and_unhashable_inputs_get_a_run_each_and_none_is_repeated_in_another_order(book):
    inputs = [{"a": [1], "b": 2}, [1], {"a": [1], "b": 2}, None, 1, True]
    first = book.map(echo, inputs, name="odd")
    assert (first["output"].tolist(), len(executed)) == (inputs, 6)
    executed.clear()
    again = book.map(echo, ["new", *reversed(inputs[1:]), {"b": 2, "a": [1]}], name="odd")
    assert executed == ["new"]
    assert set(first["run"]) < set(again["run"])


def test_a_batch_raises_the_threshold_of_the_garbage_collector_only_while_it_runs(book):
    @workflow()
    async def threshold(run, _):
        return gc.get_threshold()[0]

    original = gc.get_threshold()
    gc.set_threshold(700, 9, 8)
    try:
        (during,) = book.map(threshold, [1], name="thresholds")["output"]
        assert (during, gc.get_threshold()) == (20_000, (700, 9, 8))
    finally:
        gc.set_threshold(*original)


def test_more_repetitions_run_only_the_new_ones(book):
    book.map(echo, {"x": "a", "y": "b"}, name="twice")
    results = book.map(echo, {"x": "a", "y": "b"}, name="twice", times=2)
    assert list(zip(results.index, results["repetition"], strict=True)) == [("x", 1), ("x", 2), ("y", 1), ("y", 2)]
    assert sorted(executed) == ["a", "a", "b", "b"]


def test_storing_the_outputs_in_the_input_table_does_not_repeat_its_rows(book):
    orders = pd.DataFrame({"order": [1, 2], "note": ["late", None]})
    orders["output"] = book.map(echo, orders, name="orders")["output"]
    assert orders["output"][0] == {"order": 1, "note": "late"}
    with pytest.raises(OperationRejected, match="now: note, order, output"):
        book.map(echo, orders, name="orders")
    book.map(echo, orders[["note", "order"]], name="orders")
    assert len(executed) == 2


def _bill(number, **defaults):
    fields = [("number", int), *((name, str, default) for name, default in defaults.items())]
    cls = globals()["Bill"] = dataclasses.make_dataclass("Bill", fields, namespace={"__module__": __name__})
    cls.__module__ = __name__
    return cls(number)


@pytest.mark.rule("changed-code-halts")
@pytest.mark.parametrize("change", ["a key of one row", "a field of the class"])
def test_inputs_of_another_structure_do_not_repeat_their_rows(book, change):
    is_dict = change == "a key of one row"
    book.map(echo, [{"order": 1}, {"order": 2}] if is_dict else [_bill(1)], name="orders")
    executed.clear()
    changed = [{"order": 1, "paid": True}, {"order": 2}] if is_dict else [_bill(1, note="")]
    with pytest.raises(OperationRejected) as refusal:
        book.map(echo, changed, name="orders", keep_old=True, append=True)
    assert (refusal.value.reason, executed) == ("run_conflict", [])


def test_a_batch_takes_its_rows_in_portions_and_added_rows_of_any_structure(book):
    book.map(echo, [{"order": 1}], name="orders")
    book.map(echo, [{"order": 2}], name="orders", append=True)
    book.map(echo, [{"order": 1}, {"order": 2}, {"order": 3, "note": "late"}], name="orders")
    book.map(echo, [{"order": 2}], name="orders")
    assert [row["order"] for row in executed] == [1, 2, 3]


@pytest.mark.rule("changed-code-halts")
@pytest.mark.parametrize("edited", [{"to": "Ada"}, {"to": "ada", "note": None}], ids=["spelling", "nested key"])
def test_an_edited_row_that_made_an_unsafe_call_is_not_repeated(book, edited):
    book.map(echo, [{"bill": {"to": "ada"}}, {"bill": 2}], name="orders")
    with suppress(OperationRejected):
        book.map(echo, [{"bill": edited}, {"bill": 2}], name="orders")
    assert len(executed) == 2


@pytest.mark.parametrize("status", ["waiting", "halted"])
def test_an_edited_row_does_not_start_while_the_old_one_may_continue(book, status):
    @workflow()
    async def confirmed(run, _):
        await (run.ask("stock", "In stock?", bool) if status == "waiting" else run.step("bug", int, "x", replay="safe"))

    (old,) = book.map(confirmed, ["Adda"], name="orders")["run"]
    with pytest.raises(OperationRejected):
        book.map(confirmed, ["Ada"], name="orders")
    book.get(old).cancel()
    wait_until(lambda: book.get(old).status == "cancelled")
    assert book.map(confirmed, ["Ada"], name="orders")["status"][0] == status


def test_an_edited_row_that_made_no_unsafe_call_runs(book):
    book.map(prompted, ["teh cat"], name="texts")
    assert book.map(prompted, ["the cat"], name="texts")["output"][0].endswith("the cat")


def test_an_empty_input_gives_an_empty_table_and_an_invalid_one_starts_nothing(book):
    assert book.map(echo, [], name="none").shape == (0, 8)
    with pytest.raises(ValueNotJournalable, match=r"inputs\[1\]"):
        book.map(echo, [1, threading.Lock()], name="lock")
    for invalid in ({"inputs": "text"}, {"limit": 0}, {"times": 1.5}, {"per_minute": 0}, {"name": ""}):
        with pytest.raises(ConfigError):
            book.map(echo, **{"inputs": [1], "name": "invalid", **invalid})
    assert book.runs() == []


def test_rows_that_stop_do_not_stop_the_others_and_continue_in_the_next_call(book):
    broken = [True]

    @workflow()
    async def varied(run, kind):
        if kind == "halts" and broken:
            raise ValueError("no such order")
        if kind == "fails":
            raise Failure("fraud")
        if kind == "asks":
            return await run.ask("size", "Which size?", str)
        await run.sleep("pause", 3600 if kind == "sleeps" else 0.05)
        return "done"

    kinds = {kind: kind for kind in ("halts", "fails", "asks", "sleeps", "naps")}
    results = book.map(varied, kinds, name="varied", limit=1)
    assert results["status"].tolist() == ["halted", "failed", "waiting", "waiting", "completed"]
    assert "no such order" in results["error"]["halts"]
    assert "Which size?" in results["error"]["asks"]
    broken.clear()
    book.get(results["run"]["asks"]).answer("size", "L")
    book.purge(results["run"]["naps"])
    results = book.map(varied, kinds, name="varied")
    assert results["status"].tolist() == ["completed", "failed", "completed", "waiting", "purged"]
    assert results["output"]["asks"] == "L"
    assert pd.isna(results["seconds"]["naps"]), "the time until the purge is not its duration"


def test_a_failed_row_starts_again_with_its_keys_unless_it_made_an_unsafe_call(book):
    @workflow()
    async def flaky(run, replay):
        await run.step("call", executed.append, run.key("call"), replay=replay)
        if len(executed) < 4:
            raise Failure("rate limit")

    tables = [book.map(flaky, ["unsafe", "safe"], name="n" * 32, limit=1) for _ in range(4)]
    assert [table["status"].tolist() for table in tables] == [["failed", "failed"]] * 2 + [["failed", "completed"]] * 2
    assert executed[1:] == [executed[1]] * 3


def test_a_batch_stops_after_five_equal_errors_and_fixed_code_continues_it(book):
    @workflow()
    async def parse(run, number):
        return {}[number]

    with pytest.warns(AgentbookWarning, match="skipped 2 of 7 rows.*KeyError"):
        results = book.map(parse, range(7), name="parse", limit=1)
    assert results["status"].tolist() == ["halted"] * 5 + ["skipped"] * 2

    @workflow()
    async def parse(run, number):
        return number

    for _ in range(2):
        assert book.map(parse, range(7), name="parse")["output"].tolist() == list(range(7))


def test_quick_failures_do_not_stop_a_batch_whose_first_row_succeeds_later(book):
    @workflow()
    async def parse(run, number):
        if number:
            raise Failure("empty")
        await run.step("slow", wait_until, lambda: len(book.runs(status="failed")) >= 5, replay="safe")

    assert book.map(parse, range(8), name="parse", limit=2)["status"].tolist() == ["completed"] + ["failed"] * 7


def test_changed_code_is_refused_if_a_halted_row_has_made_an_unsafe_call(book, monkeypatch):
    @workflow()
    async def pays(run, _):
        await run.step("pay", int, replay="unsafe")
        raise ValueError(PROMPT)

    book.map(pays, [1], name="pays")
    monkeypatch.setitem(globals(), "PROMPT", "Be kind.")
    with pytest.raises(OperationRejected, match="keep_old"):
        book.map(pays, [1], name="pays")


def test_the_limits_on_concurrency_and_rate_hold(book):
    together, in_flight, peaks = asyncio.Barrier(3), set(), []

    @workflow()
    async def meets(run, number):
        in_flight.add(number)
        await together.wait()
        peaks.append(len(in_flight))
        in_flight.remove(number)

    book.map(meets, range(9), name="meets", limit=3)
    assert max(peaks) == 3
    began = time.monotonic()
    book.map(echo, range(3), name="paced", per_minute=120)
    assert time.monotonic() - began >= 1


def _look(description="Look it up."):
    return tool(replay="safe", name="look", description=description)(lambda: "found")


def _ours(instructions="Be brief.", reply="Yes.", description="Look it up."):
    return Agent("clerk", model=ScriptedModel([reply]), instructions=instructions, tools=[_look(description)])


def _theirs(instructions="Be brief.", temperature=0):
    settings = {"temperature": temperature}
    return pydantic_ai.Agent(TestModel(), name="clerk", instructions=instructions, model_settings=settings)


@pytest.mark.parametrize(
    ("make", "change", "changed"),
    [
        (_ours, {"instructions": "Be kind."}, "instructions"),
        (_ours, {"reply": "No."}, "model"),
        (_ours, {"description": "Find it."}, "tool look"),
        (_theirs, {"instructions": "Be kind."}, "instructions"),
        (_theirs, {"temperature": 1}, "settings"),
    ],
)
def test_a_changed_agent_gets_a_try_unless_the_old_rows_are_kept(book, make, change, changed):
    old = book.map(make(), ["a"], name="v1")
    assert book.map(make(), ["a"], name="v1").equals(old)
    kept = book.map(make(**change), ["b", "a"], name="v1", keep_old=True)
    assert kept["changed"].fillna("").tolist() == ["", changed]
    assert kept["run"][1] == old["run"][0]
    new = book.map(make(**change), ["b", "a"], name="v1")
    assert new["run"].tolist() == [kept["run"][0], f"{old['run'][0]}--try2"]
    assert new["status"].tolist() == ["completed", "completed"]


def test_a_prompt_in_a_global_is_part_of_the_agent(book, monkeypatch):
    book.map(prompted, ["a"], name="v1")
    monkeypatch.setitem(globals(), "PROMPT", "Be kind.")
    with pytest.raises(OperationRejected, match=re.escape("(changed: variable PROMPT)")):
        book.map(prompted, ["a"], name="v1")


async def test_cancelling_amap_starts_no_further_row_and_lets_the_one_in_flight_finish(book):
    entered, proceed = threading.Event(), threading.Event()

    def work(number):
        executed.append(number)
        entered.set()
        proceed.wait(DEADLINE)

    @workflow()
    async def slow(run, number):
        await run.step("work", work, number, replay="unsafe")

    mapping = asyncio.create_task(book.amap(slow, range(3), name="slow", limit=1))
    await asyncio.to_thread(entered.wait, DEADLINE)
    mapping.cancel()
    await asyncio.wait([mapping])
    proceed.set()
    await book.get(book.runs()[0].id)
    assert len(book.runs()) == 1
    assert (await book.amap(slow, range(3), name="slow", limit=1))["status"].tolist() == ["completed"] * 3
    assert executed == [0, 1, 2]


KILLED = """
import os, signal, sys, agentbook

def pay(row):
    print("paid", row["order"], flush=True)

def check(row):
    if row["order"] < 2:
        raise ValueError("no stock")
    if row["order"] == 7 and sys.argv[1] == "kill":
        os.kill(os.getpid(), signal.SIGKILL)

@agentbook.workflow()
async def billing(run, row):
    await run.step("pay", pay, row, replay="unsafe")
    await run.step("check", check, row, replay="safe")

rows = [{"order": order, "tags": {"late", "large", "new"}} for order in range(10)]
with agentbook.open() as book:
    book.map(billing, rows, name="[bold]billing", limit=1)
"""


@pytest.mark.posix
def test_a_killed_script_continues_and_shows_a_bar_on_a_terminal(settings):
    command, env = [sys.executable, "-c", KILLED], environment(settings) | {"TERM": "xterm", "COLUMNS": "120"}
    killed = subprocess.run([*command, "kill"], env=env, capture_output=True, text=True, check=False)
    assert (killed.returncode, killed.stderr) == (-9, "")
    screen, terminal = os.openpty()
    with subprocess.Popen([*command, "live"], env=env, stdout=subprocess.PIPE, stderr=terminal, text=True) as again:
        shown = ""
        while "no stock" not in shown:
            shown += os.read(screen, 65536).decode(errors="replace")
        assert (killed.stdout + again.stdout.read()).splitlines() == [f"paid {order}" for order in range(10)]
    os.close(screen)
    os.close(terminal)
    assert "[bold]billing" in shown
    assert "10 rows · 5 from before · 8 finished · 2 halted" in shown
    assert "2 halted: ValueError" in shown, "one line for each cause"


@pytest.mark.parametrize("replay", ["safe", "unsafe"])
def test_a_purged_row_has_no_columns_to_compare(book, replay):
    @workflow()
    async def pays(run, _):
        await run.step("pay", int, replay=replay)

    book.purge(book.map(pays, [{"order": 1}], name="orders")["run"][0])
    try:
        outcome = book.map(pays, [{"order": 2}], name="orders")["status"][0]
    except OperationRejected as error:
        outcome = str(error)
    assert ("completed" if replay == "safe" else "made unsafe calls") in outcome
