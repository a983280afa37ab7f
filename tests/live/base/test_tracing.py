"""Tracing: one trace per run across processes, with spans for executed calls and events for replayed ones."""

import asyncio
import threading
from datetime import timedelta

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import StatusCode
from support.deadlines import DEADLINE
from support.delegation import delegating
from support.processes import wait_until

from agentbook import (
    Agent,
    ModelReply,
    OutcomeUnknown,
    RetryPolicy,
    RunHalted,
    ScriptedModel,
    ToolCall,
    handler,
    tool,
)
from agentbook.adapters.api import AdapterCall, AdapterReply, AdapterResult, AgentSession
from agentbook.base import tracing
from agentbook.durable.runs.events import decode
from agentbook.jetstream.client.streams import HISTORY


@pytest.fixture(scope="module")
def exporter():
    """The exporter of the process-wide provider, which can be set only once."""
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    before = trace._TRACER_PROVIDER
    trace._TRACER_PROVIDER = provider
    yield exporter
    trace._TRACER_PROVIDER = before


@pytest.fixture
def spans(exporter):
    exporter.clear()
    return exporter.get_finished_spans


def traceparent(context):
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"


def named(found, name):
    return [span for span in found if span.name == name]


@tool(replay="safe")
async def look():
    with trace.get_tracer("mine").start_as_current_span("my own"):
        return "seen"


@tool(replay="safe")
def read():
    with trace.get_tracer("mine").start_as_current_span("in a thread"):
        return "read"


def test_steps_with_a_role_have_the_spans_of_an_agents_calls(book, spans):
    async def reply():
        return AdapterReply(usage={"prompt_tokens": 7})

    async def pay():
        return AdapterResult("paid")

    async def own():
        async with AgentSession.open("clerk") as session:
            await session.begin("Pay.")
            await session.model(1, "openai:gpt-5", reply)
            await session.tool(AdapterCall("pay", {}, 1, 1), pay)

    book.start(delegating(own), "Pay.").wait()
    found = {span.name: span.attributes for span in spans()}
    assert {"chat gpt-5", "execute_tool pay"} <= found.keys()
    assert found["chat gpt-5"]["gen_ai.usage.input_tokens"] == 7


def test_spans_of_a_run_form_one_tree(book, spans):
    agent = Agent("clerk", model=ScriptedModel([[ToolCall("look"), ToolCall("read")], "done"]), tools=[look, read])
    with trace.get_tracer("mine").start_as_current_span("request"):
        run = book.start(agent, "hi", run_id="r")
    assert run.wait() == "done"
    wait_until(lambda: len(named(spans(), "invoke_agent clerk")) == 2)
    found = {span.name: span for span in spans()}
    assert len({span.context.trace_id for span in spans()}) == 1

    def parent(name):
        return next(span.name for span in spans() if span.context.span_id == found[name].parent.span_id)

    assert parent("start clerk") == "request"
    assert parent("invoke_agent clerk") == "start clerk"
    assert parent("execute_tool look") == parent("chat scripted") == "invoke_agent clerk"
    assert (parent("my own"), parent("in a thread")) == ("execute_tool look", "execute_tool read")
    assert found["execute_tool look"].attributes["agentbook.key"] == "r.agent.0.1"
    assert found["execute_tool look"].attributes["agentbook.replay"] == "safe"
    assert [span.attributes["agentbook.iteration"] for span in named(spans(), "invoke_agent clerk")] == [0, 1]


def test_every_event_of_a_run_carries_its_trace(book, spans):
    run = book.start(Agent("clerk", model=ScriptedModel(["done"])), "hi", run_id="r")
    run.wait()

    async def history():
        subject = book.core.connection.names.history("r")
        return [stored async for stored in book.core.connection.read(HISTORY, subject)]

    wait_until(lambda: len(book.core.service.call(history)) == 2)
    wait_until(lambda: named(spans(), "invoke_agent clerk"))
    carried = {decode(stored.data).type: stored.headers[tracing.HEADER] for stored in book.core.service.call(history)}
    spans_of = {name: named(spans(), name)[0].context for name in ("start clerk", "invoke_agent clerk")}
    assert carried == {
        "step.completed": traceparent(spans_of["invoke_agent clerk"]),
        "run.completed": traceparent(spans_of["start clerk"]),
    }


def test_replayed_call_is_an_event_not_a_span(book, spans):
    @handler("pausing")
    async def pausing(ctx):
        journal = await ctx.journal()
        await journal.tool(ToolCall("look"), "safe", lambda call: look())
        await (ctx.pause(0.1) if ctx.woken is None else ctx.complete())

    book.start(pausing).wait()
    wait_until(lambda: len(named(spans(), "process pausing")) == 2)
    assert len(named(spans(), "execute_tool look")) == 1
    events = [event for span in named(spans(), "process pausing") for event in span.events]
    assert [(event.name, event.attributes["agentbook.call"]) for event in events] == [("agentbook.replayed", "look")]


def test_turn_span_records_holder_and_outcome(book, spans):
    run = book.start(Agent("clerk", model=ScriptedModel(["done"])), "hi", run_id="r")
    run.wait()
    wait_until(lambda: named(spans(), "invoke_agent clerk"))
    (turn,) = named(spans(), "invoke_agent clerk")
    (claim,) = [record for record in run.journal() if record.kind == "claim"]
    expected = {
        "gen_ai.operation.name": "invoke_agent",
        "gen_ai.agent.name": "clerk",
        "gen_ai.conversation.id": "r",
        "gen_ai.provider.name": "scripted",
        "gen_ai.request.model": "scripted",
        "agentbook.run": "r",
        "agentbook.step": "agent",
        "agentbook.iteration": 0,
        "agentbook.attempt": 1,
        "agentbook.dispatch": 1,
        "agentbook.delivery": 1,
        "agentbook.worker": claim.worker,
        "agentbook.claim": claim.claim,
        "agentbook.outcome": "step.completed",
    }
    assert {name: turn.attributes.get(name) for name in expected} == expected
    assert turn.status.status_code is StatusCode.UNSET


def test_cancelled_turn_is_recorded_without_error_status(book, spans):
    started = threading.Event()

    @handler("endless")
    async def endless(ctx):
        started.set()
        await asyncio.Event().wait()

    run = book.start(endless)
    assert started.wait(DEADLINE)
    run.cancel()
    wait_until(lambda: named(spans(), "process endless"))
    (turn,) = named(spans(), "process endless")
    assert turn.attributes["agentbook.outcome"] == "CancelSignal"
    assert turn.status.status_code is StatusCode.UNSET


def test_untraced_run_does_not_join_the_trace_that_opened_its_book(new_book, clock, exporter):
    exporter.clear()
    with trace.get_tracer("mine").start_as_current_span("opening"):
        book = new_book(clock=clock)
    provider, trace._TRACER_PROVIDER = trace._TRACER_PROVIDER, None
    try:
        run = book.start(waiting, run_id="r")
        wait_until(lambda: run.status == "waiting")
    finally:
        trace._TRACER_PROVIDER = provider
    exporter.clear()
    clock.advance(timedelta(seconds=1))
    run.wait()
    wait_until(lambda: named(exporter.get_finished_spans(), "process waiting"))
    assert [span.parent for span in exporter.get_finished_spans()] == [None]


@handler("waiting")
async def waiting(ctx):
    await (ctx.continue_(delay=1) if ctx.woken is None else ctx.complete())


def test_failure_message_is_redacted(book, spans):
    book.redact("hunter22", "PASSWORD")

    @handler("fails", retry=RetryPolicy(max_attempts=2, delay=0))
    async def fails(ctx):
        journal = await ctx.journal()

        async def broken(call):
            raise ValueError(f"hunter{20 + 2} is wrong")

        await journal.tool(ToolCall("broken"), "safe", broken)
        if ctx.attempt == 1:
            with trace.get_tracer("mine").start_as_current_span("my own"):
                await ctx.fail(RuntimeError(f"hunter{20 + 2} was refused"))
        else:
            await ctx.complete()

    book.start(fails).wait()
    wait_until(lambda: len(named(spans(), "process fails")) == 2)
    (broken, *_) = named(spans(), "execute_tool broken")
    assert broken.status.description == "«redacted: PASSWORD» is wrong"
    first, second = named(spans(), "process fails")
    assert (first.attributes["error.type"], first.attributes["agentbook.outcome"]) == ("RuntimeError", "step.failed")
    assert first.status.description == "«redacted: PASSWORD» was refused"
    assert (second.status.status_code, second.attributes["agentbook.outcome"]) == (StatusCode.UNSET, "step.completed")
    assert "hunter22" not in "".join(span.to_json() for span in spans())


def test_unknown_outcome_is_an_event_of_the_successors_turn(new_book, spans):
    book = new_book(heartbeat=0.05)  # a heartbeat notices the fence
    began = threading.Event()

    @handler("cut")
    async def cut(ctx):
        journal = await ctx.journal()

        async def endless(call):
            began.set()
            await asyncio.Event().wait()

        outcome = await journal.tool(ToolCall("endless"), "unsafe", endless)
        await ctx.complete(outcome.source)

    run = book.start(cut, run_id="r")
    assert began.wait(DEADLINE)
    book.attach("r", force=True)
    assert run.wait() == "interrupted"
    wait_until(lambda: len(named(spans(), "process cut")) == 2)
    turns = {span.attributes["agentbook.outcome"]: span for span in named(spans(), "process cut")}
    assert [event.name for event in turns["step.completed"].events] == ["agentbook.interrupted"]


def test_named_step_that_ran_has_a_span_and_a_replayed_one_an_event(book, spans):
    @handler("stepping")
    async def stepping(ctx):
        plain = await ctx.workflow()
        assert await plain.step("look", look_up) == "seen"
        await (ctx.pause(0.1) if ctx.woken is None else ctx.complete())

    book.start(stepping).wait()
    wait_until(lambda: len(named(spans(), "process stepping")) == 2)
    (step,) = named(spans(), "step look")
    (inner,) = named(spans(), "in the step")
    assert inner.parent.span_id == step.context.span_id
    replayed = [event.name for span in named(spans(), "process stepping") for event in span.events]
    assert replayed == ["agentbook.replayed"]


def look_up():
    with trace.get_tracer("mine").start_as_current_span("in the step"):
        return "seen"


def test_request_span_records_token_usage(book, spans):
    async def thrifty(request):
        return ModelReply(text="done", usage={"input_tokens": 12, "output_tokens": 3})

    book.start(Agent("clerk", model=thrifty), "hi").wait()
    (chat,) = named(spans(), "chat thrifty")
    counts = (chat.attributes["gen_ai.usage.input_tokens"], chat.attributes["gen_ai.usage.output_tokens"])
    assert counts == (12, 3)
    assert chat.attributes["gen_ai.provider.name"] == "thrifty"


def test_turn_halted_by_a_bug_is_an_error_and_a_pause(book, spans):
    calls = iter(("first", "second"))

    @handler("drifting")
    async def drifting(ctx):
        journal = await ctx.journal()
        await journal.tool(ToolCall(next(calls)), "safe", lambda call: look())
        await ctx.pause(0.1)

    run = book.start(drifting)
    with pytest.raises(RunHalted):
        run.wait()
    wait_until(lambda: len(named(spans(), "process drifting")) == 2)
    drifted = named(spans(), "process drifting")[1]
    assert drifted.attributes["error.type"] == "ReplayMismatch"
    assert drifted.attributes["agentbook.outcome"] == "step.paused"


def test_resolving_a_halted_call_continues_the_runs_trace(book, spans):
    @handler("halting")
    async def halting(ctx):
        journal = await ctx.journal()

        async def lost(call):
            raise OutcomeUnknown("the line broke")

        outcome = await journal.tool(ToolCall("lost"), "unsafe", lost, on_unknown="halt")
        await ctx.complete(outcome.output)

    run = book.start(halting, run_id="r")
    with pytest.raises(RunHalted) as halted:
        run.wait()
    assert halted.value.halt is not None
    run.resolve(halted.value.halt.subject, value="it happened", min_age=0)
    assert run.wait() == "it happened"

    async def history():
        subject = book.core.connection.names.history("r")
        return [stored async for stored in book.core.connection.read(HISTORY, subject)]

    wait_until(lambda: len(book.core.service.call(history)) == 4)
    wait_until(lambda: len(named(spans(), "process halting")) == 2)
    carried = [
        (decode(stored.data).type, stored.headers.get(tracing.HEADER)) for stored in book.core.service.call(history)
    ]
    assert [kind for kind, _ in carried] == ["step.paused", "step.resolved", "step.completed", "run.completed"]
    first, second = named(spans(), "process halting")
    (started,) = named(spans(), "start halting")
    expected = [first, started, second, started]
    assert [header for _, header in carried] == [traceparent(span.context) for span in expected]
    assert [event.name for event in second.events] == ["agentbook.resolved"]


def test_named_step_that_fails_is_an_error(book, spans):
    @handler("stumbling")
    async def stumbling(ctx):
        def stumble():
            raise ValueError("a stone")

        with pytest.raises(ValueError, match="a stone"):
            await (await ctx.workflow()).step("walk", stumble, replay="safe")
        await ctx.complete()

    book.start(stumbling).wait()
    (step,) = named(spans(), "step walk")
    assert (step.attributes["error.type"], step.status.description) == ("ValueError", "a stone")
