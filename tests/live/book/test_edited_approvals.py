"""Approvals that change a call's arguments or supply its result, and ``step=True``."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from datetime import date

import pydantic_ai
import pytest
from pydantic import BaseModel
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.toolsets import DynamicToolset, FunctionToolset
from support.deadlines import DEADLINE
from support.processes import wait_until

import agentbook
from agentbook import Agent, ScriptedModel, ToolCall, sub_agent, tool, workflow
from agentbook.base.errors import OperationRejected, OutcomeUnknown, RunCancelledError, SagaAborted, UsageError

ASKED = {"order": 42, "cents": 900}
APPROVED = {"order": 42, "cents": 590}
NOTE = 'A reviewer changed these arguments before the call: {"cents": 590}'


def held(run):
    wait_until(lambda: run.pending(0))
    return run.pending(0)[0]


def rejection(run, **amendment) -> str:
    with pytest.raises(OperationRejected) as raised:
        run.approve(held(run).subject, **amendment)
    return raised.value.reason


def billing(*tools, calls=1):
    return Agent("billing", model=ScriptedModel([*[ToolCall("refund", ASKED)] * calls, "done"]), tools=tools)


def test_a_tool_its_reconciler_its_halt_and_its_proof_see_the_approved_arguments(book):
    seen = []

    def look_up(arguments, key):
        seen.append(arguments)
        return agentbook.unknown

    @tool(replay="unsafe", approve=True, reconcile=look_up, on_unknown="halt")
    def refund(order: int, cents: int) -> str:
        seen.append({"order": order, "cents": cents})
        raise OutcomeUnknown("the line went dead")

    book.core.redactor.add("sk-12345678", "KEY")
    run = book.start(billing(refund))
    waiting = held(run)
    assert (waiting.input, waiting.parameters) == (ASKED, refund.schema)
    for invalid in ({"cents": "many"}, {"euros": 5}, {"cents": "sk-12345678"}):
        assert rejection(run, arguments=invalid) == "wrong_answer"
    with pytest.raises(OperationRejected, match="it is an approval"):
        run.answer(f"approve:{waiting.subject}", True)
    with pytest.raises(UsageError):
        run.approve(waiting.subject, arguments={"cents": 1}, value="both")

    run.approve(waiting.subject, arguments={"cents": 590})
    wait_until(lambda: [item.kind for item in run.pending(0)] == ["halt"])
    assert (seen, held(run).input) == ([APPROVED, APPROVED], APPROVED)
    run.resolve(waiting.subject, value="refunded")  # the turn is replayed with the model's arguments
    assert run.wait() == "done"
    assert (len(seen), run.calls().find("refund").input, run.prove("refund").statement.input) == (2, APPROVED, APPROVED)
    assert run.check()


@pytest.mark.parametrize("outcome", ["Done.", None, {"ok": True}, ValueError("declined"), TimeoutError()], ids=repr)
@pytest.mark.parametrize("host", ["agent", "pydantic-ai"])
@pytest.mark.sampled
def test_the_model_reads_the_changed_arguments_and_so_does_that_of_a_fork(book, host, outcome):
    def refund(order: int, cents: int) -> object:
        if isinstance(outcome, ValueError):
            raise pydantic_ai.ModelRetry(str(outcome))
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def own_model(request):
        return repr(request.messages[-1]) if request.messages[1:] else ToolCall("refund", ASKED)

    def their_model(messages, _):
        return ModelResponse([TextPart(repr(messages[-1])) if messages[1:] else ToolCallPart("refund", ASKED)])

    agent = Agent("billing", model=own_model, tools=[tool(replay="unsafe", approve=True)(refund)])
    if host == "pydantic-ai":
        tools = [pydantic_ai.Tool(refund, requires_approval=True)]
        agent = pydantic_ai.Agent(FunctionModel(their_model), name="billing", tools=tools)
    run = book.start(agent, "go")
    run.approve(held(run).subject, arguments={"cents": 590})
    assert NOTE in run.wait()
    assert NOTE not in repr(run.calls().find("refund").output)
    *_, last_request = (call for call in run.calls() if call.kind == "model")
    assert NOTE in run.fork(at=last_request.position).wait()


class Refund(BaseModel):
    cents: int = 900


def correcting_agent(refund, *calls):
    model = ScriptedModel([*(ToolCall("refund", arguments) for arguments in calls), "done"])
    return Agent("billing", model=model, tools=[tool(replay="unsafe", approve=True)(refund)])


def correcting_pydantic_agent(refund, *calls):
    def model(messages, _):
        parts = [*(ToolCallPart("refund", arguments) for arguments in calls), TextPart("done")]
        return ModelResponse([parts[len(messages) // 2]])

    toolset = FunctionToolset([pydantic_ai.Tool(refund, requires_approval=True)])
    return pydantic_ai.Agent(FunctionModel(model), name="billing", toolsets=[DynamicToolset(lambda _: toolset, id="x")])


@pytest.mark.rule("an-approval-shows-what-the-tool-gets")
@pytest.mark.parametrize("step", [False, True])
@pytest.mark.parametrize("agent", [correcting_agent, correcting_pydantic_agent])
def test_neither_a_model_nor_a_reviewer_can_pass_a_field_that_the_tool_would_ignore(book, agent, step):
    paid = []

    def refund(request: Refund, note: str = "") -> str:
        paid.append(request.cents)
        return "refunded"

    run = book.start(agent(refund, {"request": {"amount": 500}}, {"request": {"cents": 500}}), "go", step=step)

    assert held(run).input == {"request": {"cents": 500}}
    with pytest.raises(OperationRejected, match=r"request\.amount: unknown field \(valid fields: cents\)"):
        run.approve(held(run).subject, arguments={"request": {"amount": 400}})
    run.approve(held(run).subject)
    assert (run.wait(), paid) == ("done", [500])


def test_a_call_that_has_started_with_a_field_which_is_now_refused_continues(new_book):
    def clerk(annotation):
        async def refund(request, call: ToolCall) -> str:
            return await call.ask("Why?", str)

        refund.__annotations__["request"] = annotation
        model = ScriptedModel([ToolCall("refund", {"request": {"amount": 5}}), lambda it: it.messages[-1].output])
        return Agent("billing", model=model, tools=[tool(replay="safe")(refund)])

    with new_book() as earlier:
        held(earlier.start(clerk(dict), "go", run_id="refund"))
    run = new_book().start(clerk(Refund), "go", run_id="refund")
    run.answer(held(run).subject, "broken")

    assert run.wait() == "broken"


def test_a_saga_compensates_the_approved_arguments_and_no_supplied_result(book):
    paid, repaid = [], []

    @tool(replay="unsafe", approve=True, compensate=lambda cents: repaid.append(cents))
    def refund(order: int, cents: int) -> str:
        paid.append(cents)
        return "refunded"

    run = book.start(billing(refund, calls=3), saga=True)
    run.approve(held(run).subject, arguments={"cents": 590})
    run.approve(held(run).subject, value=None)
    held(run)
    run.cancel()
    with pytest.raises((RunCancelledError, SagaAborted)):
        run.wait()
    supplied = [call for call in run.calls() if call.kind == "tool"][1]
    assert (paid, repaid, supplied.source) == ([590], [590], "supplied")
    assert run.prove(supplied.position).statement.status == "not_executed"
    assert run.check()


def test_a_stepping_workflow_stops_before_each_step_and_each_tool_of_its_agents(book, tmp_path):
    done = []

    def ship(order: int, client: object, *, on: date) -> str:
        done.append((order, on))
        return "shipped"

    @tool(read_only=True)
    def refund(order: int, cents: int) -> str:
        done.append(cents)
        return "refunded"

    boss = Agent(
        "boss",
        model=ScriptedModel([ToolCall("billing", {"input": "go"}), "over"]),
        tools=[sub_agent("billing", "Refunds.", billing(refund))],
    )

    @workflow()
    async def order(run, _):
        shipped = await run.step("ship", ship, 42, None, on=date(2030, 1, 1))
        async with run.saga() as saga:
            again = await saga.do("again", ship, 43, None, on=date(2030, 1, 1), undo=lambda: None)
        return [shipped, again, await run.agent("boss", boss, "go")]

    run = book.start(order, run_id="stepped", step=True)
    assert rejection(run, arguments={"on": 5}) == "wrong_answer"
    run.approve("ship", arguments={"on": date(2031, 2, 3)})
    assert rejection(run, arguments={"order": 1}) == "wrong_answer", "its compensation would not know"
    run.approve("again", value="skipped")
    run.approve(held(run).subject, arguments={"cents": 590})
    assert (run.wait(), done) == (["shipped", "skipped", "over"], [(42, date(2031, 2, 3)), 590])
    ran = run.calls().find("ship").start.record
    assert run.prove("ship").statement.input_sha256 == ran.approved != ran.args
    assert run.check()
    with pytest.raises(OperationRejected):
        book.start(order, run_id="stepped")

    fork = run.fork(at="ship")
    fork.approve(held(fork).subject, arguments={"order": 7})
    assert (fork.wait(), done[2]) == (run.wait(), (7, date(2030, 1, 1)))


@pytest.mark.parametrize("step", [False, True])
def test_a_pydantic_ai_tool_takes_approved_arguments_that_its_validator_accepts(book, step):
    paid, read = [], []

    def model(messages, _):
        read[:] = [part.content for message in messages for part in message.parts if part.part_kind == "tool-return"]
        return ModelResponse([TextPart("done") if len(read) == 3 else ToolCallPart("refund", json.dumps(ASKED))])

    def at_most_1000(ctx, order, cents):
        if cents > 1000:
            raise pydantic_ai.ModelRetry("too much")

    agent = pydantic_ai.Agent(FunctionModel(model), name="billing")

    @agent.tool_plain(requires_approval=not step, args_validator=at_most_1000)
    def refund(order: int, cents: int) -> str:
        paid.append(cents)
        return f"refunded {cents}"

    run = book.start(agent, "go", step=step)
    assert rejection(run, arguments={"cents": "many"}) == "wrong_answer"
    for amendment in ({"arguments": {"cents": 590}}, {"value": "pretended"}, {"arguments": {"cents": 5000}}):
        run.approve(held(run).subject, **amendment)
    assert (run.wait(), paid, read[:2]) == ("done", [590], [f"{NOTE}\nrefunded 590", "pretended"])
    first, second, third = (call for call in run.calls() if call.kind == "tool")
    assert (first.input, second.source, third.status) == (APPROVED, "supplied", "failed")
    assert run.check()


@pytest.mark.filterwarnings("ignore:Tool ship was called before any model request")
def test_a_plain_function_of_another_library_takes_approved_arguments(book):
    def ship(order: int, on: date, note=None) -> str:
        return f"{order} on {on:%d.%m.}"

    (wrapped,) = agentbook.journaled_tools([ship], approve=["ship"])

    def work():
        with agentbook.journaled("block", book=book):
            return wrapped(42, date(2030, 1, 1)), wrapped(43, date(2030, 1, 1), note="no schema")

    with ThreadPoolExecutor() as pool:
        answer = pool.submit(work)
        wait_until(book.pending)
        run = book.get("block")
        run.approve(held(run).subject, arguments={"on": "2031-02-03"})
        try:
            assert rejection(run, arguments={"order": 1}) == "wrong_answer"
        finally:
            run.approve(held(run).subject, value="pretended")
        assert answer.result(DEADLINE) == ("42 on 03.02.", "pretended")
