"""What a fork's calls get, what it survives, and how it is shown (docs/how-to/fork-a-run.md)."""

from __future__ import annotations

import asyncio
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import forked_shop as shop
from support.deadlines import DEADLINE
from support.forked_shop import note
from support.library_loops import Setup, openai_loop
from support.processes import wait_until
from support.providers.script import Answer
from support.tiers import EXHAUSTIVE

import agentbook
from agentbook import Agent, Budget, ModelReply, ScriptedModel, ToolCall, crashlab, handler, tool, workflow
from agentbook.agents.authoring.agents import RemoteAgent
from agentbook.base.errors import ConfigError, OperationRejected, RunCancelledError, RunHalted, SagaAborted, UsageError
from agentbook.base.notices import AgentbookWarning
from agentbook.book.forks import forking
from agentbook.book.waiting import waiting_reasons
from agentbook.reuse.forks import ForkChange

ANSWER = "refunded 900, mailed"
CHEAPER = {"at": "find_order", "value": {"status": "late", "cents": 5}}
PRETEND = {"refund": "refunded 5", "mail": "sent"}


def finished(book, ledger, code=shop.billing, **options):
    run = book.start(code, "order 42", run_id="original", **options)
    run.wait(DEADLINE)
    ledger()
    return run


def answer_all(run, *values):
    for value in values:
        wait_until(lambda: run.pending(0))  # it sleeps first
        run.answer(run.pending(0)[0].subject, value)


def test_a_fork_survives_another_fork_an_export_and_the_purge_of_its_original(book, ledger, tmp_path):
    fork = finished(book, ledger).fork("cheaper", **CHEAPER, pretend={"mail": "sent"})
    (held,) = fork.pending(DEADLINE)
    book.purge("original")
    fork.approve(held.subject)
    assert (fork.wait(), ledger()["refund"]) == ("refunded 5, mailed", 1)

    again = book.fork(fork.export(tmp_path / "fork.jsonl"), at="refund")
    assert again.pending(DEADLINE)[0].kind == "approval", "the approval of its original does not count"
    assert again.calls()[1].source == "cheaper#1.1"
    assert ledger() == {}
    assert agentbook.load(again.export(tmp_path / "again.jsonl")).check()


def test_the_same_id_attaches_only_to_the_same_fork(book, ledger):
    run = finished(book, ledger)
    assert [run.fork("try", **CHEAPER).is_new for _ in range(2)] == [True, False]
    conflicts = [
        lambda: run.fork("try", at="find_order", value={"status": "fine"}),
        lambda: run.fork("try", **CHEAPER, live=["refund"]),
        lambda: run.fork("original"),
        lambda: book.start(shop.billing, "order 42", run_id="try"),
    ]
    for conflict in conflicts:
        with pytest.raises(OperationRejected) as raised:
            conflict()
        assert raised.value.reason == "run_conflict"
        existing, requested = (line.partition(": ")[2] for line in str(raised.value).splitlines()[1:3])
        assert existing != requested


def test_waiting_for_a_fork_warns_of_a_held_call(book, ledger, caplog, monkeypatch):
    monkeypatch.setattr(waiting_reasons, "_PAUSE", 0.01)
    fork = finished(book, ledger).fork(**CHEAPER, pretend={"refnud": "refunded 5", "mail": "sent"})
    with ThreadPoolExecutor() as pool:
        result = pool.submit(fork.wait, DEADLINE)
        try:
            wait_until(lambda: any("May refund(" in message for message in caplog.messages))
        finally:
            fork.approve(fork.pending(DEADLINE)[0].subject, value="refunded 5")
    assert result.result() == "refunded 5, mailed"


def test_invalid_changes_are_refused_with_their_value(book, ledger):
    run = finished(book, ledger)
    for change in ({"live": [note]}, {"live": note}, {"pretend": ["refund"]}, {"pretend": {note: 1}}):
        with pytest.raises(ConfigError, match=next(iter(change))):
            run.fork(**change)
    for reply in ({"cents": 5}, 5):
        with pytest.raises(UsageError, match="5"):
            run.fork(at=0, value=reply)


_POINTS = {
    "agent": ["after_intent", "after_model", "inside_tool", "after_result", "after_commit"],
    "workflow": ["after_step_attempt", "inside_step", "after_step_value", "after_intent"],
    "pydantic-ai": ["after_step_attempt", "inside_step", "after_step_value"],
}
_KILLS = [(host, point, nth) for host, points in _POINTS.items() for point in points for nth in (1, 2, 3)]


@pytest.mark.parametrize(
    ("host", "failpoint", "nth"),
    _KILLS if EXHAUSTIVE else [("agent", "after_intent", 3), ("workflow", "after_step_attempt", 1)],
)
def test_a_killed_fork_resumes_without_an_effect_or_an_unknown_outcome(host, failpoint, nth, new_book, ledger):
    place = {"agent": "billing", "workflow": "settling_in_full", "pydantic-ai": "support"}[host]
    code = getattr(shop, place)
    with new_book() as first:
        finished(first, ledger, code)
    book = new_book()
    book.core.service.call(
        forking.fork, book.core, "original", ForkChange("fork", **CHEAPER, pretend=PRETEND), elsewhere=True
    )
    fault = crashlab.Fault(failpoint, nth=nth)
    with crashlab.holder(code, settings=book.settings, fault=fault) as child:
        while child.wait_changed(0.05) == "running" and book.get("fork").status != "completed":
            pass
        assert EXHAUSTIVE or child.state == "killed"
    book.register(code)
    book.get("fork").resume()
    assert book.get("fork").wait() == "refunded 5, mailed"
    calls, happened = book.get("fork").calls(), ledger()
    assert {call.status for call in calls} == {"completed"}
    assert happened.keys() <= {"model", "clerk-model"}
    assert sum(happened.values()) <= 1 + sum(call.kind == "model" and not call.source for call in calls)


def test_a_fork_does_not_resume_with_its_originals_agent(new_book, ledger):
    with new_book() as first:
        fork = finished(first, ledger).fork("half", at=4, code=shop.billing_with("Refund half."))
        (held,) = fork.pending(DEADLINE)
    book = new_book()
    book.register(shop.billing)
    book.get("half").deny(held.subject)
    book.get("half").resume()
    with pytest.raises(RunHalted):
        book.get("half").wait()
    book.get("half").resume()
    assert ledger() == {"model": 1}


def test_cancelling_the_fork_of_a_saga_compensates_only_what_the_fork_executed(book, ledger):
    fork = finished(book, ledger, saga=True).fork(at="mail")
    assert fork.pending(DEADLINE)
    fork.cancel()
    with pytest.raises((RunCancelledError, SagaAborted)):
        fork.wait()
    assert ledger() == {}

    answer_all(trip := book.start(shop.trip), True, True)
    assert trip.wait() == "quick"
    ledger()
    with pytest.raises(SagaAborted):
        trip.fork(at="go", value=False).wait()
    assert ledger() == {}, "the race keeps its winner, and the flight is not compensated"
    fork = trip.fork(at="hotel", live=["hotel"])
    assert (fork.wait(), ledger()) == ("quick", {"hotel": 1})
    assert [call.source is not None for call in fork.calls() if call.kind in ("sleep", "question")] == [True] * 3


def test_a_race_of_plain_tasks_keeps_its_winner(book, ledger):
    @workflow()
    async def racing(run, _):
        decided = asyncio.Event()

        async def hear(who):
            if who == "slow":
                await decided.wait()
            return await shop.offer(who, 0)

        async def bid(who):
            await run.step(f"ask {who}", shop.offer, who, 0)
            return await run.step(f"hear {who}", hear, who)

        tasks = [asyncio.create_task(bid("slow")), asyncio.create_task(bid("quick"))]
        (winner,), _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        decided.set()
        await asyncio.wait(tasks)
        return await run.step("order", str, winner.result())

    fork = finished(book, ledger, racing).fork(at="order", live=["order"])
    assert (fork.wait(), ledger()) == ("quick", {})


@pytest.mark.rule("a-fork-has-no-unapproved-effect")
def test_a_fork_that_leaves_its_original_before_its_point_halts(book, ledger):
    names = iter("ab")

    @workflow()
    async def drifting(run, _):
        await run.step(next(names), note, "first", read_only=True)
        await run.step("last", note, "last")

    fork = finished(book, ledger, drifting).fork(at="last", live=["last"])
    with pytest.raises(RunHalted, match="before its point"):
        fork.wait()
    assert ledger() == {}


def test_a_fork_warns_if_it_has_tried_nothing(book, ledger):
    run = finished(book, ledger, shop.settling_in_full)

    @workflow("settling")
    async def shorter(run, _):
        return None

    for change, warning in [
        ({}, "made no new call"),
        ({"at": "refund", "code": shorter}, "without reaching call refund"),
        ({"at": "refund", "value": "refunded 900", "code": shop.settling(2)}, "other arguments"),
    ]:
        with pytest.warns(AgentbookWarning, match=warning):
            run.fork(**change).wait()
    assert ledger() == {}


def test_what_cannot_be_forked_is_refused(book, ledger):
    @tool(replay="safe", approve=True)
    async def outer(*, call: ToolCall) -> str:
        return await call.step("inner", str, 1)

    @handler("bare")
    async def bare(ctx):
        await ctx.complete()

    run = book.start(Agent("nested", model=ScriptedModel([ToolCall("outer"), "Done."]), tools=[outer]))
    run.approve(run.pending(DEADLINE)[0].subject)
    run.wait()
    (unjournaled := book.start(bare)).wait()
    refused = [
        *(lambda call=call: run.fork(at=call) for call in run.calls() if call.kind in ("step", "question")),
        lambda: run.fork(value=1),
        lambda: run.fork(code=bare),
        lambda: run.fork(code=RemoteAgent("remote")),
        unjournaled.fork,
        book.start(RemoteAgent("remote"), "hi").fork,
    ]
    assert len(refused) == 7
    for fork in refused:
        with pytest.raises(UsageError):
            fork()
    assert len(book.runs()) == 3


def test_a_read_does_not_show_an_effect_that_the_fork_has_not_had(book, ledger):
    states = iter(["open", "refunded"])

    def state() -> str:
        return next(states)

    @workflow()
    async def checking(run, pays):
        before = await run.step("state", state, replay="safe")
        if pays:
            await run.step("refund", note, "refund")
        return [before, await run.step("state", state, replay="safe")]

    run = finished(book, ledger, checking)
    with pytest.warns(AgentbookWarning, match="no new call"):
        assert run.fork(input=False).wait() == ["open", "open"]
    assert run.fork(at=0, value="lost").wait() == ["lost", "lost"]


def test_a_timed_out_question_times_out_at_once_and_an_error_is_raised_again(book, ledger):
    def fail() -> None:
        raise KeyError("gone")

    @workflow()
    async def impatient(run, seconds):
        seen = []
        for call in (lambda: run.ask("there", "Hello?", timeout=seconds), lambda: run.step("fail", fail)):
            try:
                await call()
            except (TimeoutError, KeyError) as error:
                seen.append(type(error).__name__)
        return await run.step("report", list, seen, read_only=True)

    (run := book.start(impatient, 0.05)).wait()
    assert run.fork(at="report", input=3600).wait() == ["TimeoutError", "KeyError"]


@pytest.mark.rule("a-fork-has-no-unapproved-effect")
def test_an_approval_does_not_cover_a_step_that_has_captured_another_value(new_book, ledger):
    amounts = itertools.count()

    @workflow()
    async def drifting(run, _):
        amount = next(amounts)
        await run.step("pay", lambda: note(f"paid-{amount}"))

    book = new_book(replay_waits=True)
    fork = finished(book, ledger, drifting).fork()
    fork.approve((first := fork.pending(DEADLINE)[0]).subject)
    assert [item.subject != first.subject for item in fork.pending(DEADLINE)] == [True]
    assert ledger() == {}


def test_a_conversation_is_repeated_up_to_an_edited_message_at_no_cost(book):
    async def echo(request):
        said = [message.content for message in request.messages if message.role == "user"]
        return ModelReply(text=" ".join(said), usage={"input_tokens": 10})

    run = book.start(agent := Agent("echo", model=echo), "a", conversation=True)
    for text in "bc":
        run.wait()
        run.follow_up(text)
    assert run.wait() == "a b c"
    fork = run.fork(at=-2, value="edited", code=agent, budget=Budget(max_model_calls=1))
    assert fork.wait() == "a b edited"
    assert (fork.costs().total.requests, fork.costs().total.replayed, fork.costs().total.input) == (1, 2, 10)


def test_a_tool_of_pydantic_ai_that_needs_an_approval_is_asked_about_once_and_only_if_it_runs(book, ledger):
    pytest.importorskip("pydantic_ai")
    run = book.start(agent := shop.pydantic_billing("Refund.", requires_approval=True), "order 42")
    run.approve(run.pending(DEADLINE)[0].subject)
    assert run.wait() == ANSWER
    ledger()
    assert run.fork(at=-1, code=agent).wait() == ANSWER
    fork = run.fork(at="refund", code=agent)
    fork.approve(fork.pending(DEADLINE)[0].subject)
    assert (fork.wait(), ledger()["refund"]) == (ANSWER, 1)
    assert sum(call.kind == "question" for call in fork.calls()) == 1


@pytest.mark.rule("proofs-cannot-be-forged")
def test_views_and_proofs_say_what_was_not_executed(book, ledger):
    run = finished(book, ledger)
    (fork := run.fork(**CHEAPER, pretend=PRETEND)).wait()
    rows = {row.label.partition("(")[0]: row for row in fork.timeline.rows()}
    notes = [[note.text for note in rows[name].notes] for name in ("find_order", "reserve", "refund")]
    assert notes == [["edited"], [], ["pretended"]]
    assert rows["reserve"].cells[1].text == "↳ from the original"
    assert fork.timeline.totals.startswith("fork of original at call 1.1")
    assert "from original#2.1" in repr(fork.calls())

    proofs = [agentbook.verify(fork.prove(call).data, book.key()) for call in ("reserve", "refund", "mail", 2, None)]
    assert [proof.statement.status for proof in proofs] == [*["not_executed"] * 3, "completed", "completed"]
    assert {(proof.statement.experiment, proof.statement.fork_of) for proof in proofs} == {(True, "original")}
    assert all("an experiment" in repr(proof).splitlines()[0] for proof in proofs)
    assert not run.prove("refund").statement.experiment


def test_a_steer_waits_for_the_point_of_a_fork_because_earlier_replies_cannot_react_to_it(book):
    may_continue = threading.Event()

    @tool(replay="safe")
    def look(number: int) -> int:
        return number

    async def model(request):
        return ToolCall("look", {"number": request.replies}) if request.replies < 3 else request.messages[-1].role

    def held(messages):
        assert may_continue.wait(DEADLINE)
        return messages

    run = book.start(Agent("looker", model=model, tools=[look]), "Go.")
    assert run.wait() == "tool"
    fork = run.fork(at=-1, code=Agent("looker", model=model, tools=[look], history=held))
    fork.steer("Be brief.")
    may_continue.set()
    assert fork.wait() == "user"
    assert fork.check()


def test_a_fork_reports_only_the_compensations_that_ran(book):
    undone = []

    @workflow()
    async def trip(run, _):
        async with run.saga() as saga:
            await saga.do("flight", str, "flight", undo=undone.append)
            await saga.do("hotel", str, "hotel", undo=undone.append)
            raise ValueError("no visa")

    with pytest.raises(SagaAborted):
        (original := book.start(trip)).wait()
    undone.clear()
    with pytest.raises(SagaAborted) as aborted:
        (fork := original.fork(at="hotel", live=["hotel"])).wait()
    assert list(aborted.value.compensated) == undone == ["hotel"]
    assert "skipped: the call was not executed" in str(fork.timeline.to_json())


@pytest.mark.rule("a-reply-belongs-to-its-request")
@pytest.mark.parametrize("edit", ["", " today"])
@pytest.mark.parametrize("kind", ["step", "agent"])
def test_parallel_calls_of_one_name_keep_their_own_outcomes_in_another_order(book, kind, edit):
    executed = []
    both = asyncio.Barrier(2)

    async def read(patient):
        executed.append(patient)
        await both.wait()
        return patient

    async def model(request):
        return await read(request.messages[-1].content)

    def ask(run, patient):
        if kind == "agent":
            return run.agent("read", Agent("nurse", model=model), patient)
        return run.step("read", read, patient, read_only=True)

    @workflow()
    async def ward(run, patients):
        findings = await asyncio.gather(*(ask(run, patient) for patient in patients))
        return await run.step("report", list, findings, read_only=True)

    original = book.start(ward, ["Ada", "Bob"])
    original.wait(DEADLINE)
    patients = [f"Bob{edit}", f"Ada{edit}"]
    with pytest.warns(AgentbookWarning, match="other arguments"):
        assert original.fork(at="report", input=patients).wait(DEADLINE) == patients
    assert len(executed) == (4 if edit else 2)


def test_an_edited_request_that_overlapped_no_other_gets_the_reply_in_its_place_with_a_notice(book, provider, caplog):
    def ask_each(questions):
        return [openai_loop(question, Setup([], provider.url)) for question in questions]

    provider.say(Answer("Noted."))
    original = book.start(agentbook.FunctionAgent(ask_each), ["Ada", "Bob", "Sum up."])
    original.wait(DEADLINE)
    original.fork(at="3.0", input=["Ada?", "Bob?", "Sum up."]).wait(DEADLINE)
    assert (len(provider.asked), caplog.text.count("fork without at=")) == (4, 1)

    with pytest.raises(RunHalted, match="before its point"):  # the reply for Ada has gone to Cy
        original.fork(at="3.0", input=["Cy", "Ada", "Sum up."]).wait(DEADLINE)
