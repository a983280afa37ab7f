"""An unknown outcome reaches the operator until it is resolved, however its run has continued or ended."""

import queue
from contextlib import suppress

import pydantic_ai
import pytest
from pydantic_ai.models.function import FunctionModel
from support.deadlines import DEADLINE

import agentbook
from agentbook import Agent, OperationRejected, OutcomeUnknown, ScriptedModel, ToolCall, crashlab, tool, workflow
from agentbook.book.monitoring.diagnosis import examine_runs
from agentbook.book.monitoring.metrics import HALTS, MetricsReader
from agentbook.book.proofs import keys
from agentbook.durable.runs.run_index import unfinished_runs


@pytest.fixture
def bank():
    """The orders that the bank was asked to refund."""
    return []


def billing(bank, **options):
    @tool(replay="unsafe", **options)
    def refund(order: int) -> str:
        """Pay money back."""
        bank.append(order)
        raise TimeoutError("The bank did not respond.")

    return Agent("billing", model=ScriptedModel([ToolCall("refund", {"order": 7}), "Sorry.", "Bye."]), tools=[refund])


async def continue_after_timeout(run, bank):
    def refund():
        bank.append(7)
        raise TimeoutError("The bank did not respond.")

    with suppress(OutcomeUnknown, TimeoutError):
        await run.step("refund", refund, on_unknown="raise")


async def lose_refund(book, bank, route):
    @workflow("flow")
    async def flow(run, _):
        await (run.agent("ask", billing(bank), "Go.") if route == "sub-agent" else continue_after_timeout(run, bank))

    if route == "block":
        async with book.run("r") as block:
            await continue_after_timeout(block, bank)
            await block.complete(None)
        await book.get("r")
    elif route in ("cancel", "fail"):
        run = book.start(billing(bank, on_unknown="halt"), "Go.", run_id="r")
        assert [item.kind for item in run.pending(DEADLINE)] == ["halt"]
        getattr(run, route)()
    else:
        what = flow if route in ("workflow", "sub-agent") else billing(bank)
        await book.start(what, "Go.", run_id="r", conversation=route == "conversation")
    return book.get("r")


def alarms(book, metrics):
    """Count the unknown outcomes in `pending`, `doctor` and the metrics."""
    call = book.core.service.call
    failures = [check for check in call(examine_runs, book.core.connection) if check.verdict == "fail"]
    return len(book.pending()), len(failures), call(metrics.read)[HALTS]["unknown",]


@pytest.mark.anyio
@pytest.mark.rule("an-unknown-outcome-stays-pending")
@pytest.mark.parametrize("route", ["agent", "conversation", "sub-agent", "workflow", "block", "cancel", "fail"])
async def test_call_is_listed_until_it_is_resolved_and_nothing_runs_again(book, bank, route, tmp_path):
    run = await lose_refund(book, bank, route)
    status, inbox, metrics = run.status, queue.Queue(), MetricsReader(book.core.connection)
    book.on_pending("pager", inbox.put)
    assert alarms(book, metrics) == (1, 1, 1)
    item = inbox.get(timeout=DEADLINE).item
    assert (item.kind, item.run, item.name) == ("unknown", "r", "refund")
    assert run.pending() == [item]

    run.resolve(item.position or item.subject, did_not_happen=True)

    assert alarms(book, metrics) == (0, 0, 0)
    assert (bank, run.status, run.info.warning) == ([7], status, None)
    assert len(book.core.call(unfinished_runs)) == (route == "conversation")
    assert "check whether" not in str(agentbook.load(run.export(tmp_path / "run.jsonl")).timeline)
    with pytest.raises(OperationRejected, match="already resolved"):
        run.resolve(item.subject, value="paid")


@pytest.mark.parametrize("by_key", [False, True])
def test_resolution_of_an_ended_run_settles_its_key_and_keeps_its_seal(new_book, bank, by_key, monkeypatch):
    monkeypatch.setenv(keys.VARIABLE, keys.PrivateKey("shop", bytes(32)).encode())
    book = new_book()
    key = book.key()
    run = book.start(billing(bank, once="refund:{order}"), "Go.")
    run.wait()
    assert run.check(key=key)
    if by_key:
        book.resolve_key("refund:7", value="paid")
    else:
        run.resolve("1.1", value="paid")
    assert not book.pending()
    assert "does not cover 1 later" in run.check(key=key).seal
    assert run.prove("1.1")
    assert run.check(key=key)
    book.start(billing(bank, once="refund:{order}"), "Again.").wait()
    assert bank == [7]


@pytest.mark.rule("an-unknown-outcome-stays-pending")
def test_call_of_a_safe_tool_is_listed_if_its_model_is_told_that_the_outcome_is_unknown(book):
    @tool(replay="safe")
    def sync() -> str:
        """Synchronize."""
        raise OutcomeUnknown("No reply.")

    run = book.start(Agent("clerk", model=ScriptedModel([ToolCall("sync", {}), "Sorry."]), tools=[sync]), "Go.")
    run.wait()
    assert "sync" in run.info.warning
    assert [item.kind for item in book.pending()] == ["unknown"]
    run.resolve("1.1", value="done")
    assert (book.pending(), run.info.warning) == ([], None)


def next_try(book, bank, number, host, **options):
    """Start the next try of a cell, whose agent differs only in its instructions."""
    agent = billing(bank, **options)
    agent = Agent("billing", model=agent.model, tools=agent.toolbox.values(), instructions=f"Version {number}.")
    run = book.start(host(agent), "Go.", cell="refund")
    with suppress(agentbook.RunHalted):
        run.wait()
    return run


def alone(agent):
    return agent


def as_sub_agent(agent):
    model = ScriptedModel([ToolCall("billing", {"input": "Go."}), "Sorry."])
    return Agent("boss", model=model, tools=[agentbook.sub_agent("billing", "Refunds.", agent)])


@pytest.mark.parametrize("host", [alone, as_sub_agent])
@pytest.mark.parametrize("resolved", [0, 2])
def test_resolution_of_a_call_or_its_copy_applies_to_all_tries_and_the_key(book, bank, host, resolved):
    tries = [next_try(book, bank, number, host, once="refund:{order}") for number in range(3)]
    assert [item.run for item in book.pending()] == [tries[0].id]
    (copy,) = tries[2].pending()
    tries[resolved].resolve(copy.position, value="paid")
    assert [run.calls().find("refund").output for run in tries] == ["paid"] * 3
    assert (book.pending(), tries[2].info.warning, book.effects()[0].state, bank) == ([], None, "done", [7])


def test_later_try_knows_that_a_copied_call_did_not_happen(book, bank):
    tries = [next_try(book, bank, number, alone) for number in range(2)]
    tries[1].resolve("1.1", did_not_happen=True)
    next_try(book, bank, 2, alone)
    assert bank == [7, 7]


def test_later_try_of_another_librarys_agent_gets_the_resolved_value(book, bank):
    def reply(messages, _):
        call = pydantic_ai.ToolCallPart("refund", {"order": 7})
        return pydantic_ai.ModelResponse([call if len(messages) == 1 else pydantic_ai.TextPart("Sorry.")])

    def start(version):
        tools = list(billing(bank).toolbox.values())
        agent = pydantic_ai.Agent(FunctionModel(reply), name="billing", tools=tools, instructions=version)
        run = book.start(agentbook.PydanticAgent(agent), "Go.", cell="refund")
        run.wait()
        return run

    start("First.")
    start("Second.").resolve("1.1", value="paid")
    assert (start("Third.").calls().find("refund").output, book.pending(), bank) == ("paid", [], [7])


def test_call_of_a_killed_process_is_listed_from_its_cancellation_to_its_purge(book):
    crashlab.holder(billing([]), start="r", input="Go.", fault="after_intent:refund").wait()
    assert not book.pending(), "a successor may still find the outcome"
    book.get("r").cancel()
    assert [item.kind for item in book.pending()] == ["unknown"]
    book.purge("r")
    assert not book.pending()


@pytest.mark.anyio
async def test_doctor_fails_for_a_halted_step_of_a_block_whose_status_stays_running(book):
    def refund():
        raise TimeoutError

    with pytest.raises(agentbook.ResumeHalt):
        async with book.run("r") as block:
            await block.step("refund", refund)
    assert alarms(book, MetricsReader(book.core.connection)) == (1, 1, 0)


def test_conversation_notifies_once_and_a_fork_not_at_all(book, bank):
    inbox = queue.Queue()
    book.on_pending("pager", inbox.put)
    run = book.start(billing(bank), "Go.", conversation=True)
    run.wait()
    assert inbox.get(timeout=DEADLINE).item.run == run.id
    run.follow_up("Thanks.")
    run.wait()
    run.fork(at="2.0").wait()
    assert [item.run for item in book.pending()] == [run.id]
    later = book.start(billing(bank), "Go.")
    assert inbox.get(timeout=DEADLINE).item.run == later.id
