"""Calls with an unknown outcome, and their resolution by the user (internals/journal.md, Resolution)."""

import asyncio
import dataclasses
import threading
from datetime import UTC, datetime, timedelta

import pytest
from support.deadlines import DEADLINE
from support.journal_steps import Step, outcome, through_proxy
from support.reasons import raises_reason
from support.tool_calls import prepared_call
from typer.testing import CliRunner

from agentbook import Agent, RetryPolicy, ScriptedModel, ToolCall, handler, tool
from agentbook.agents.authoring import Tool
from agentbook.base.errors import (
    Committed,
    ConfigError,
    Fenced,
    OperationRejected,
    OutcomeUnknown,
    ResumeHalt,
    RunEnded,
    RunHalted,
    RunNotFound,
    UsageError,
    ValueNotJournalable,
)
from agentbook.cli.app import app
from agentbook.durable.journal.reader import FoldCache, read_fold
from agentbook.durable.journal.records import Claim, ErrorInfo, Pause, Resolution, ToolIntent, ToolResult
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.journal.resolutions import StatedOutcome, resolve


class Charges:
    """A halting tool that follows a script. `started` lists the key of each start."""

    def __init__(self, *ends):
        self.ends = list(ends)
        self.started = []

    async def run(self, call):
        self.started.append(call.subject)
        end = self.ends.pop(0) if self.ends else "charged"
        if isinstance(end, BaseException):
            raise end
        return end

    def call(self, journal, cents=100):
        return journal.tool(ToolCall("charge", {"cents": cents}), "unsafe", self.run, on_unknown="halt")

    def execution(self, cents=100):
        return prepared_call(ToolCall("charge", {"cents": cents}), "unsafe", self.run, on_unknown="halt")

    def as_tool(self):
        async def charge(cents: int, *, call: ToolCall) -> str:
            return await self.run(call)

        return tool(replay="unsafe", on_unknown="halt")(charge)


DIES = asyncio.CancelledError


@pytest.fixture
async def step(connection):
    step = Step(connection)
    yield step
    await step.audit()


def test_on_unknown_rejects_invalid_values():
    with pytest.raises(ConfigError, match=r"tell_model.*halt"):
        tool(replay="unsafe", name="charge", on_unknown="stop")(lambda: None)


def test_tool_keeps_its_declaration_when_serialized():
    def charge() -> None: ...

    declared = tool(replay="unsafe", on_unknown="halt")(charge)
    make, arguments = declared.__reduce__()
    again = make(*arguments)
    assert isinstance(again, Tool)
    assert again.on_unknown == "halt"


@pytest.mark.anyio
async def test_halting_tool_with_an_unknown_outcome_writes_a_pause_and_raises(step):
    charges = Charges(DIES())
    await outcome(charges.call(await step.open()))
    journal = await step.open(delivery=2)
    with pytest.raises(ResumeHalt) as caught:
        await charges.call(journal)
    records = await step.records()
    intent = next(record for record in records if isinstance(record, ToolIntent))
    pause = records[-1]
    assert isinstance(pause, Pause)
    assert (pause.reason, pause.subjects, pause.head) == ("halt", [intent.key], records[0].seq)
    halt = caught.value
    assert (halt.run, halt.subject, halt.name) == (step.run, intent.key, "charge")
    assert (halt.input, halt.attempted_at, halt.partial) == ({"cents": 100}, intent.at, ())
    assert "died" in halt.cause
    assert len(charges.started) == 1


@pytest.mark.anyio
async def test_a_halt_is_sticky_and_nothing_follows_it(step):
    charges = Charges(DIES())
    await outcome(charges.call(await step.open()))
    journal = await step.open(delivery=2)
    halt = await outcome(charges.call(journal))
    before = await step.records()
    for use in (charges.call(journal), journal.commit("complete", state=None), journal.pause("requested")):
        assert await outcome(use) is halt
    assert await step.records() == before


@pytest.mark.anyio
async def test_outcome_unknown_halts_with_its_message_and_partial_output(step):
    async def unsure(call):
        await call.emit("sent")
        raise OutcomeUnknown("the bank did not\nanswer")

    journal = await step.open()
    halt = await outcome(journal.tool(ToolCall("charge"), "unsafe", unsure, on_unknown="halt"))
    assert isinstance(halt, ResumeHalt)
    assert (halt.cause, halt.partial) == ("the bank did not answer", ("sent",))
    assert await step.kinds() == ["claim", "tool.intent", "tool.partial", "pause"]


@pytest.mark.anyio
async def test_siblings_finish_first_and_one_pause_names_every_halted_call(step):
    charges = Charges(OutcomeUnknown("first"), OutcomeUnknown("second"))
    unknown = asyncio.Event()

    async def slow(call):
        await unknown.wait()
        return "found"

    async def also(call):
        try:
            return await charges.run(call)
        finally:
            if len(charges.started) == 2:
                unknown.set()

    executions = [
        prepared_call(ToolCall("charge", {"cents": 1}), "unsafe", also, on_unknown="halt"),
        prepared_call(ToolCall("search"), "safe", slow),
        prepared_call(ToolCall("charge", {"cents": 2}), "unsafe", also, on_unknown="halt"),
    ]
    halt = await outcome((await step.open()).tools(executions))
    assert isinstance(halt, ResumeHalt)
    records = await step.records()
    assert [record.kind for record in records[-2:]] == ["tool.result", "pause"]
    assert records[-1].subjects == [f"{step.run}.agent.0.0", f"{step.run}.agent.0.2"]
    assert halt.subject == f"{step.run}.agent.0.0"
    assert records[-1].cause.splitlines() == [
        f"charge may or may not have happened ({step.run}.agent.0.0): first",
        f"charge may or may not have happened ({step.run}.agent.0.2): second",
    ]


@pytest.mark.anyio
async def test_a_new_attempt_halts_at_its_claim_and_closes_the_rest(step):
    charges = Charges(DIES())

    async def dies(call):
        raise asyncio.CancelledError

    journal = await step.open()
    await outcome(journal.tools([charges.execution(), prepared_call(ToolCall("mail"), "unsafe", dies)]))
    halt = await outcome(step.open(attempt=2, dispatch=2, halting=frozenset({"charge"})))
    assert isinstance(halt, ResumeHalt)
    assert halt.subject == f"{step.run}.agent.0.0"
    claim, result, pause = (await step.records())[-3:]
    assert isinstance(claim, Claim)
    assert isinstance(result, ToolResult)
    assert result.position == 1
    assert (pause.reason, pause.subjects, pause.attempt) == ("halt", [halt.subject], 2)
    assert pause.seq == halt.seq


def scripted(*more):
    return ScriptedModel([ToolCall("charge", {"cents": 100}), *more])


def test_halted_run_tells_the_user_how_to_resolve_it(book):
    charges = Charges(OutcomeUnknown("the bank did not answer"))
    run = book.start(Agent("clerk", model=scripted("done"), tools=[charges.as_tool()]), "go", run_id="r")
    with pytest.raises(RunHalted) as caught:
        run.wait()
    assert run.status == "halted"
    assert run.info.cause == "charge may or may not have happened (r.agent.0.1): the bank did not answer"
    assert caught.value.cause == run.info.cause
    assert "book.get('r').resolve('1.1'" in str(caught.value)
    halt = caught.value.halt
    assert (halt.run, halt.subject, halt.name, halt.input) == ("r", "r.agent.0.1", "charge", {"cents": 100})
    assert halt.cause == "the bank did not answer"
    assert len(charges.started) == 1


@pytest.mark.anyio
async def test_awaiting_a_halted_run_raises_the_halt(book):
    agent = Agent("clerk", model=scripted("done"), tools=[Charges(OutcomeUnknown("?")).as_tool()])
    run = await asyncio.to_thread(book.start, agent, "go")
    with pytest.raises(RunHalted) as caught:
        await run
    assert caught.value.halt.name == "charge"


def test_halted_run_has_no_task_and_halts_again_on_resume(book):
    charges = Charges(OutcomeUnknown("?"))
    run = book.start(Agent("clerk", model=scripted("done"), tools=[charges.as_tool()]), "go", run_id="r")
    for pauses in (1, 2):
        with pytest.raises(RunHalted):
            run.wait()
        while sum(record.kind == "pause" for record in run.journal()) < pauses:
            threading.Event().wait(0.01)
        run.resume()
    assert len(charges.started) == 1
    assert {record.attempt for record in run.journal()} == {1}
    assert not any(isinstance(record, Resolution) for record in run.journal())


async def halted(step, *ends, attempt=1, dispatch=1):
    """Create a run that halts in its first call. Later holders record their starts in the returned charges."""
    charges = Charges(*(ends or [OutcomeUnknown("?")]))
    assert isinstance(await outcome(charges.call(await step.open(attempt=attempt, dispatch=dispatch))), ResumeHalt)
    return charges


def subject_of(step, number=0):
    return f"{step.run}.agent.0.{number}"


def say(step, answer, subject=None, connection=None, **more):
    place = (step.run, "agent")
    return resolve(
        connection or step.connection,
        place,
        subject or subject_of(step),
        answer,
        deadline=DEADLINE,
        redactor=Redactor(),
        **more,
    )


HAPPENED = StatedOutcome("happened", "ann", value="receipt 7", evidence="the ledger")
FAILED = StatedOutcome("failed", "ann", error=ErrorInfo(type="Declined", message="no funds"))
NOT = StatedOutcome("did_not_happen", "ann")


@pytest.mark.anyio
async def test_resolution_has_its_own_claim_and_the_turn_and_attempt_of_the_pause(step):
    await halted(step, attempt=2, dispatch=5)
    record = await say(step, HAPPENED)
    records = await step.records()
    assert records[-1] == record
    pause, intent = records[-2], records[1]
    assert (record.of, record.outcome, record.value, record.by) == (intent.seq, "happened", "receipt 7", "ann")
    assert record.evidence == "the ledger"
    assert (record.iteration, record.attempt, record.n) == (pause.iteration, pause.attempt, 0)
    assert record.claim not in {earlier.claim for earlier in records[:-1]}


@pytest.mark.rule("resolutions-are-recorded")
@pytest.mark.anyio
@pytest.mark.parametrize("answer", [HAPPENED, FAILED])
async def test_resolution_becomes_the_result_without_running_the_call(step, answer):
    charges = await halted(step)
    await say(step, answer)
    result = await charges.call(await step.open(dispatch=2))
    assert result.source == "resolved"
    assert (result.output, result.error) == (answer.value, answer.error)
    assert (await charges.call(await step.open(dispatch=2, delivery=2))).source == "replayed"
    assert len(charges.started) == 1


@pytest.mark.anyio
async def test_call_that_did_not_happen_reruns_with_a_new_intent_and_the_same_key(step):
    charges = await halted(step)
    await say(step, NOT)
    result = await charges.call(await step.open(dispatch=2))
    assert result.value() == "charged"
    assert charges.started == [subject_of(step)] * 2
    first, second = [record for record in await step.records() if isinstance(record, ToolIntent)]
    assert first.key == second.key


@pytest.mark.anyio
@pytest.mark.parametrize(("answer", "starts"), [(HAPPENED, 1), (FAILED, 1), (NOT, 2)])
async def test_new_attempt_uses_the_resolution_after_halting_at_its_claim(step, answer, starts):
    charges = Charges(DIES())
    await outcome(charges.call(await step.open()))
    assert isinstance(await outcome(step.open(attempt=2, dispatch=2, halting={"charge"})), ResumeHalt)
    await say(step, answer)
    journal = await step.open(attempt=2, dispatch=3, halting={"charge"})
    # The model requests another call first, so the resolved call must be matched by content, not position.
    await journal.tool(ToolCall("search"), "safe", Charges().run)
    result = await charges.call(journal)
    assert len(charges.started) == starts
    assert set(charges.started) == {subject_of(step)}
    if answer is not NOT:
        assert (result.source, result.output, result.error) == ("reused", answer.value, answer.error)


@pytest.mark.anyio
async def test_halted_dispatch_does_not_continue_after_the_resolution(step):
    charges = await halted(step)
    await say(step, HAPPENED)
    assert isinstance(await outcome(step.open(delivery=2)), Committed)
    assert (await charges.call(await step.open(dispatch=2))).source == "resolved"


@pytest.mark.anyio
async def test_resolution_requires_the_halt_at_the_tail(step):
    charges = Charges(DIES())
    await outcome(charges.call(await step.open()))
    with raises_reason(OperationRejected, "halt_in_flight", match="kernel 1"):
        await say(step, HAPPENED)
    assert isinstance(await outcome(charges.call(await step.open(dispatch=2))), ResumeHalt)
    await step.open(dispatch=3, worker="kernel 3")
    with raises_reason(OperationRejected, "halt_in_flight", match="kernel 3"):
        await say(step, HAPPENED)
    assert "resolution" not in await step.kinds()


@pytest.mark.anyio
async def test_resolving_a_call_that_is_not_halted_is_rejected(step):
    journal = await step.open()
    with raises_reason(OperationRejected, "not_halted", match=r"no halted call"):
        await say(step, HAPPENED)
    charges = Charges("charged", OutcomeUnknown("?"))
    await charges.call(journal, 1)
    assert isinstance(await outcome(charges.call(journal, 2)), ResumeHalt)
    with raises_reason(OperationRejected, "not_halted", match=r"has a result.*Halted calls: .*\.agent\.0\.1"):
        await say(step, HAPPENED)
    with raises_reason(OperationRejected, "not_halted", match=r"no halted call"):
        await say(step, HAPPENED, subject_of(step, 7))
    assert isinstance(await say(step, HAPPENED, subject_of(step, 1)), Resolution)


@pytest.mark.anyio
async def test_a_call_of_a_parked_run_is_resolved_without_resuming_the_run(step):
    charges = Charges(DIES())
    journal = await step.open()
    await outcome(charges.call(journal))
    with raises_reason(OperationRejected, "halt_in_flight"):
        await say(step, HAPPENED)
    await journal.pause("parked", cause="other code")
    assert await say(step, HAPPENED) is None
    assert (await step.kinds())[-1] == "resolution"


@pytest.mark.rule("resolutions-are-recorded")
@pytest.mark.anyio
async def test_first_resolution_wins_and_repeating_it_is_allowed(step):
    charges = await halted(step)
    first = await say(step, HAPPENED)
    again = dataclasses.replace(HAPPENED, by="bob", evidence=None)
    # Its event may have been lost: the same record comes back to be published again.
    assert await say(step, again) == first
    for other in (FAILED, NOT, dataclasses.replace(HAPPENED, value="receipt 8")):
        with raises_reason(OperationRejected, "already_resolved", match=r'by ann .* happened: "receipt 7"'):
            await say(step, other)
    assert [kind for kind in await step.kinds() if kind == "resolution"] == ["resolution"]

    journal = await step.open(dispatch=2)
    assert await say(step, again) is None
    await charges.call(journal)
    assert await say(step, again) is None
    with raises_reason(OperationRejected, "already_resolved"):
        await say(step, NOT)
    await journal.commit("complete", state=None)
    assert await say(step, again) is None
    with raises_reason(OperationRejected, "already_resolved"):
        await say(step, NOT)


@pytest.mark.anyio
async def test_only_the_last_of_several_resolutions_resumes_the_run(step):
    charges = Charges(OutcomeUnknown("?"), OutcomeUnknown("?"))
    executions = [charges.execution(1), charges.execution(2)]
    await outcome((await step.open()).tools(executions))
    assert await say(step, FAILED, subject_of(step, 1)) is None
    assert await say(step, FAILED, subject_of(step, 1)) is None
    last = await say(step, HAPPENED)
    assert await say(step, FAILED, subject_of(step, 1)) == last
    results = await (await step.open(dispatch=2)).tools(executions)
    assert [result.source for result in results] == ["resolved", "resolved"]
    assert [result.output for result in results] == ["receipt 7", None]


@pytest.mark.anyio
async def test_one_of_twenty_concurrent_resolutions_wins(step):
    await halted(step)
    answers = [StatedOutcome("happened", f"p{n}", value=n) for n in range(20)]
    said = await asyncio.gather(*(outcome(say(step, answer)) for answer in answers))
    stands = [record for record in said if isinstance(record, Resolution)]
    assert len(stands) == 1
    others = [error for error in said if isinstance(error, OperationRejected) and error.reason == "already_resolved"]
    assert len(others) == 19
    assert all(f"resolved by {stands[0].by} " in str(error) for error in others)


@pytest.mark.anyio
@pytest.mark.parametrize("cut", [True, False])
async def test_resolution_with_a_lost_ack_is_recognized(step, server, settings, cut):
    await halted(step)
    async with through_proxy(server, settings) as (proxy, lossy):
        proxy.lose_next_ack(cut=cut)
        assert isinstance(await say(step, HAPPENED, connection=lossy), Resolution)
        assert proxy.lost == 1
    assert (await step.kinds()).count("resolution") == 1


@pytest.mark.rule("resolutions-are-recorded")
@pytest.mark.anyio
@pytest.mark.parametrize("stamped", [0, -5, 3600, "soon", ""])
async def test_min_age_rejects_a_recent_call_or_one_of_unknown_age(step, stamped, monkeypatch):
    at = stamped
    if not isinstance(stamped, str):
        at = (datetime.now(UTC) + timedelta(seconds=stamped)).isoformat()
    monkeypatch.setattr("agentbook.durable.journal.fenced_writer.timestamp", lambda _: at)
    await halted(step)
    young = r"(is unknown|started (-\d+|[1-5]?\d)\.\d s ago), and min_age is 60 s"
    with raises_reason(OperationRejected, "halt_too_young", match=young):
        await say(step, HAPPENED, min_age=60)
    assert "resolution" not in await step.kinds()
    if stamped in (3600, "soon"):
        with raises_reason(OperationRejected, "halt_too_young"):
            await say(step, HAPPENED, min_age=0)
    if stamped == -5:
        assert isinstance(await say(step, HAPPENED, min_age=4), Resolution)


@pytest.mark.anyio
async def test_resolution_fences_a_writer_that_had_read_the_halt(step):
    await halted(step)
    late = step.writer("b" * 32)
    late.fold = await read_fold(step.connection, step.run, "agent", None, FoldCache())
    await say(step, HAPPENED)
    with pytest.raises(Fenced, match="a resolution by ann"):
        await late.append(Claim(worker="w", dispatch=9, delivery=1, code="c", prev=None, head=late.fold.head))


def charging_run(book, charges, run_id="r"):
    return book.start(Agent("clerk", model=scripted("done"), tools=[charges.as_tool()]), "go", run_id=run_id)


def reply_of(run):
    """Return the first tool result that the model received."""
    state = next(record.state for record in run.journal() if record.kind == "commit")
    return next(message for message in state["messages"] if message["role"] == "tool")


@pytest.mark.parametrize(
    ("said", "told", "starts"),
    [
        ({"value": {"receipt": 7}}, {"output": {"receipt": 7}}, 1),
        ({"value": None}, {"output": None}, 1),
        (
            {"error": "no funds"},
            {"error": {"type": "Failed", "message": "no funds", "traceback": None, "body": None}},
            1,
        ),
        (
            {"error": ValueError("no")},
            {"error": {"type": "ValueError", "message": "no", "traceback": None, "body": None}},
            1,
        ),
        ({"did_not_happen": True}, {"output": "charged"}, 2),
    ],
)
def test_run_resumes_with_the_resolved_outcome(book, said, told, starts):
    charges = Charges(OutcomeUnknown("?"))
    run = charging_run(book, charges)
    with pytest.raises(RunHalted) as caught:
        run.wait()
    run.resolve(caught.value.halt.subject, **said, evidence="asked", by="ann")
    assert run.wait() == "done"
    assert charges.started == ["r.agent.0.1"] * starts
    reply = reply_of(run)
    assert {name: reply[name] for name in told} == told
    assert {record.attempt for record in run.journal()} == {1}
    (resolution,) = [record for record in run.journal() if record.kind == "resolution"]
    assert (resolution.by, resolution.evidence) == ("ann", "asked")


def test_resolve_requires_exactly_one_outcome(book):
    run = charging_run(book, Charges(OutcomeUnknown("?")))
    with pytest.raises(RunHalted):
        run.wait()
    for said in ({}, {"value": 1, "error": "x"}, {"value": None, "did_not_happen": True}):
        with pytest.raises(UsageError, match="exactly one"):
            run.resolve("r.agent.0.1", **said)
    with pytest.raises(ValueNotJournalable, match="value"):
        run.resolve("r.agent.0.1", value=object())
    for wrong in ("r", "x.agent.0.1", "r.other.0.1", ""):
        with raises_reason(OperationRejected, "not_halted", match="Pass a position"):
            run.resolve(wrong, value=1)
    assert "resolution" not in [record.kind for record in run.journal()]


def test_purged_or_missing_run_rejects_a_resolution(book):
    run = charging_run(book, Charges(OutcomeUnknown("?")))
    with pytest.raises(RunHalted):
        run.wait()
    run.cancel()
    book.purge(run.id)
    with pytest.raises(RunEnded):
        run.resolve("r.agent.0.1", value=1)
    with pytest.raises(RunNotFound):
        type(run)(book, "nobody").resolve("nobody.agent.0.1", value=1)


def test_two_halts_of_one_attempt_within_seconds_are_both_processed(book):
    charges = Charges(OutcomeUnknown("one"), OutcomeUnknown("two"), OutcomeUnknown("three"))
    run = charging_run(book, charges)
    for words in ("one", "two", "three"):
        with pytest.raises(RunHalted, match=words) as caught:
            run.wait()
        run.resolve(caught.value.halt.subject, did_not_happen=True)
    assert run.wait() == "done"
    assert charges.started == ["r.agent.0.1"] * 4
    records = run.journal()
    assert [record.kind for record in records].count("pause") == 3
    assert {record.attempt for record in records} == {1}


def test_repeating_a_resolution_republishes_its_lost_event(book):
    run = charging_run(book, Charges(OutcomeUnknown("?")))
    with pytest.raises(RunHalted):
        run.wait()
    answer = StatedOutcome("happened", "ann", value="receipt 7")
    place, redactor = ("r", "agent"), Redactor()
    book.core.call(resolve, place, "r.agent.0.1", answer, deadline=DEADLINE, redactor=redactor)
    assert run.status == "halted"
    run.resolve("r.agent.0.1", value="receipt 7")
    assert run.wait() == "done"
    assert reply_of(run)["output"] == "receipt 7"


def test_retrying_a_halted_run_is_refused_until_the_call_is_resolved(book):
    charges = Charges(OutcomeUnknown("?"))
    run = charging_run(book, charges)
    with pytest.raises(RunHalted):
        run.wait()
    with pytest.raises(RunHalted, match="cannot retry") as caught:
        run.retry()
    assert caught.value.halt.subject == "r.agent.0.1"
    run.resolve("r.agent.0.1", value="receipt 7")
    assert run.wait() == "done"
    assert len(charges.started) == 1
    assert reply_of(run)["output"] == "receipt 7"


def test_large_resolved_value_reaches_the_model(book):
    run = charging_run(book, Charges(OutcomeUnknown("?")))
    with pytest.raises(RunHalted):
        run.wait()
    run.resolve("r.agent.0.1", value="x" * 600_000)
    assert run.wait() == "done"
    run.resolve("r.agent.0.1", value="x" * 600_000)
    with raises_reason(OperationRejected, "already_resolved"):
        run.resolve("r.agent.0.1", value="y" * 600_000)


def test_resolve_command_accepts_plain_text_as_a_value(book, monkeypatch):
    run = charging_run(book, Charges(OutcomeUnknown("?")))
    with pytest.raises(RunHalted):
        run.wait()
    monkeypatch.setenv("AGENTBOOK_NAMESPACE", book.settings.namespace)
    monkeypatch.setenv("AGENTBOOK_DURABILITY", "process")
    command = ["resolve", "r", "r.agent.0.1", "--dir", str(book.settings.dir), "--value", "receipt 7"]
    assert CliRunner().invoke(app, command).stdout == "run r: r.agent.0.1 is resolved: it returned 'receipt 7'\n"
    assert run.wait() == "done"
    assert reply_of(run)["output"] == "receipt 7"


def test_resolve_command_records_the_outcome(book, monkeypatch):
    run = charging_run(book, Charges(OutcomeUnknown("?")))
    with pytest.raises(RunHalted):
        run.wait()
    monkeypatch.setenv("AGENTBOOK_NAMESPACE", book.settings.namespace)
    monkeypatch.setenv("AGENTBOOK_DURABILITY", "process")
    command = ["resolve", "r", "r.agent.0.1", "--dir", str(book.settings.dir)]
    said = CliRunner().invoke(app, [*command, "--value", '{"receipt": 7}', "--by", "ann", "--evidence", "asked"])
    assert (said.exit_code, said.stdout) == (0, "run r: r.agent.0.1 is resolved: it returned {'receipt': 7}\n")
    assert run.wait() == "done"
    assert reply_of(run)["output"] == {"receipt": 7}


def test_unknown_call_of_a_handler_also_halts_a_new_attempt(book):
    charges = Charges()

    async def hang(call):
        charges.started.append(call.key)
        limits[0].reschedule(0)
        await asyncio.Event().wait()

    limits = []

    @handler("till", retry=RetryPolicy(max_attempts=2, delay=0.01))
    async def till(ctx):
        journal = await ctx.journal()
        async with asyncio.timeout(None) as limit:
            limits.append(limit)
            await journal.tool(ToolCall("charge"), "unsafe", hang, on_unknown="halt")
        await ctx.complete("went on")

    run = book.start(till, None)
    with pytest.raises(RunHalted) as halted:
        run.wait()
    assert (halted.value.halt.name, run.journal()[-1].attempt) == ("charge", 2)
    assert len(charges.started) == 1
