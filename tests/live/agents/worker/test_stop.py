"""A stop ends an answer and a pause holds it back, with our `Agent` and with a Pydantic AI agent."""

import asyncio
import json
import threading
from datetime import timedelta

import pydantic_ai
import pytest
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from support.deadlines import DEADLINE, NEVER
from support.processes import wait_until

from agentbook import (
    Agent,
    ConfigError,
    OperationRejected,
    RunHalted,
    RunStopped,
    RunWaiting,
    ScriptedModel,
    Settings,
    ToolCall,
    ValueNotJournalable,
    load,
    sub_agent,
    tool,
    workflow,
)
from agentbook.base.errors import AnswerStopped
from agentbook.durable.runs import control
from agentbook.testing import assert_replays

NOTE = ("user", AnswerStopped.note)


class Desk:
    """An agent whose model calls the tools that the user names, and never finishes the reply to "ramble"."""

    def __init__(self, kind, **payment):
        self.busy, self.may_finish = threading.Semaphore(0), threading.Event()
        self.read, self.started = [], []

        async def pay() -> str:
            """Pay."""
            self.started.append("pay")
            self.busy.release()
            while not self.may_finish.is_set():  # noqa: ASYNC110 - set from another thread
                await asyncio.sleep(0.01)
            return "paid"

        async def search() -> str:
            """Search."""
            self.started.append("search")
            self.busy.release()
            await asyncio.Future()

        async def wire() -> str:
            """Wire money."""
            self.started.append("wire")
            return "wired"

        if kind == "ours":
            tools = [
                tool(replay="unsafe", **payment)(pay),
                tool(replay="safe")(search),
                tool(replay="unsafe", approve=True)(wire),
            ]
            self.agent = Agent("desk", model=self.ours, tools=tools)
        else:
            tools = [
                pydantic_ai.Tool(pay, metadata={"agentbook": payment}),
                pydantic_ai.Tool(search, metadata={"agentbook": {"replay": "safe"}}),
                pydantic_ai.Tool(wire, requires_approval=True),
            ]
            self.agent = pydantic_ai.Agent(FunctionModel(stream_function=self.theirs), name="desk", tools=tools)

    async def reply(self, conversation):
        self.read = conversation
        role, last = conversation[-1]
        if last == "ramble":
            yield "Once upon"
            self.busy.release()
            await asyncio.Future()
        yield last.split()[1:] if role == "user" and last.startswith("call") else "OK"

    async def ours(self, request):
        def text(message):
            if message.role == "tool":
                return "Outcome unknown" if message.interrupted else message.output or message.error.message
            return message.content if message.role == "user" else message.text

        async for piece in self.reply([(each.role, text(each)) for each in request.messages if text(each)]):
            yield piece if isinstance(piece, str) else [ToolCall(name, {}) for name in piece]

    async def theirs(self, messages, _):
        roles = {"user-prompt": "user", "text": "assistant", "tool-return": "tool"}
        parts = [part for message in messages for part in message.parts if part.part_kind in roles]
        async for piece in self.reply([(roles[part.part_kind], part.content) for part in parts]):
            yield (
                piece
                if isinstance(piece, str)
                else {n: DeltaToolCall(name, json.dumps({})) for n, name in enumerate(piece)}
            )

    def start(self, book, text, busy=1):
        run = book.start(self.agent, text, conversation=True)
        for _ in range(busy):
            assert self.busy.acquire(timeout=DEADLINE)
        return run

    def results_read_after(self, run):
        with pytest.raises(RunStopped):
            run.wait(DEADLINE)
        run.follow_up("next")
        assert run.wait(DEADLINE) == "OK"
        assert self.read[-2:] == [NOTE, ("user", "next")]
        assert_replays(run, self.agent)
        return [text for role, text in self.read if role == "tool"]


@pytest.fixture(params=["ours", "theirs"])
def kind(request):
    return request.param


@pytest.fixture
def short_grace_period(monkeypatch):
    """For a payment that never finishes, so the grace period cannot end too early."""
    monkeypatch.setattr(Settings, "grace_period", 0.05)


def test_a_stopped_reply_keeps_its_text_and_a_later_message_is_answered(book, kind):
    desk = Desk(kind)
    run = desk.start(book, "hello", busy=0)
    assert (run.wait(), run.stop()) == ("OK", False)
    run.follow_up("ramble")
    assert desk.busy.acquire(timeout=DEADLINE)
    assert run.stop()
    run.steer("next")
    assert run.wait() == "OK"
    assert desk.read[2:] == [("user", "ramble"), ("assistant", "Once upon"), NOTE, ("user", "next")]
    assert [record.text for record in run.journal() if record.kind == "stopped"] == ["Once upon"]
    requests = {call.position: call.origin for call in run.calls() if call.kind == "model"}
    assert requests == {"1.0": "ran", "2.0": "stopped", "3.0": "ran"}
    assert run.calls()["2.0"].request.messages[-1].content == "ramble"
    total = run.costs().total
    assert total.requests + total.interrupted == 3
    assert [process.number for process in run.timeline.history.processes] == [1]
    said = [entry.text for entry in run.chat.entries if entry.kind == "agent"]
    assert (said, run.chat.frame.lead, run.chat.frame.stop) == (["OK", "Once upon", "OK"], "", False)


@pytest.mark.parametrize("stopped", ["ramble", "call search"])
def test_a_fork_stops_where_its_original_was_stopped(book, kind, stopped):
    desk = Desk(kind)
    run = desk.start(book, stopped)
    run.stop()
    desk.results_read_after(run)
    read, started, desk.read = desk.read, list(desk.started), []
    fork = run.fork(at=-1, code=desk.agent)
    assert (fork.wait(), desk.read, desk.started) == ("OK", read, started)
    assert fork.check()


def test_an_unsafe_call_finishes_and_a_safe_one_is_interrupted(book, kind, monkeypatch):
    monkeypatch.setattr(Settings, "grace_period", NEVER)
    desk = Desk(kind)
    run = desk.start(book, "call pay search", busy=2)
    assert run.chat.frame.stop
    run.stop()
    assert (run.chat.frame.state.split()[0], run.info.status_text) == ("stopping", "stopping")
    assert [entry.note for entry in run.chat.entries if entry.who == "pay"] == ["⋯ stopping"]
    desk.may_finish.set()
    paid, searched = desk.results_read_after(run)
    assert (paid, "stopped" in searched, sorted(desk.started)) == ("paid", True, ["pay", "search"])
    assert run.info.warning is None
    assert [run.calls()[position].origin for position in ("1.1", "1.2")] == ["ran", "stopped"]


@pytest.mark.rule("stopped-is-a-state")
def test_a_stopped_answer_reads_stopped_everywhere_until_the_next_one(book, kind, tmp_path):
    run = Desk(kind).start(book, "ramble")
    run.stop()
    with pytest.raises(RunStopped, match=r"follow_up"):
        run.wait()

    run.export(tmp_path / "run.jsonl")
    for chat in (run.chat, load(tmp_path / "run.jsonl").chat):
        assert (chat.frame.state, chat.frame.tone, chat.frame.cancel) == ("stopped", "quiet", False)
    assert run.chat.box.mode == "follow_up"
    assert [info.id for info in book.runs("stopped")] == [run.id]
    assert book.runs("your turn") == []

    run.follow_up("next")
    assert (run.wait(), run.info.status_text, book.runs("stopped")) == ("OK", "your turn", [])


def test_a_withdrawn_message_leaves_the_answer_stopped(new_book, kind):
    desk, first = Desk(kind), new_book()
    run = desk.start(first, "ramble")
    run.stop()
    with pytest.raises(RunStopped):
        run.wait()
    first.close()
    idle = new_book().get(run.id)  # this book lacks the agent
    message = idle.follow_up("next")
    wait_until(lambda: idle.status != "waiting")
    assert idle.withdraw(message.request_id)

    with pytest.raises(RunStopped):
        new_book().start(desk.agent, "ramble", run_id=run.id, conversation=True).wait()


def test_the_call_of_a_sub_agent_reads_stopping_too(book, monkeypatch):
    monkeypatch.setattr(Settings, "grace_period", NEVER)
    desk = Desk("ours")
    model = ScriptedModel([ToolCall("ask", {"input": "call pay"})])
    desk.agent = Agent("boss", model=model, tools=[sub_agent("ask", "Ask.", desk.agent)])
    run = desk.start(book, "Go.")
    run.stop()
    notes = [entry.note for entry in run.chat.entries if entry.who == "pay"]
    desk.may_finish.set()
    assert notes == ["⋯ stopping"]


def test_a_workflow_that_waits_for_a_stopped_answer_halts_until_there_is_one(book):
    desk = Desk("ours")
    talk = desk.start(book, "ramble")
    talk.stop()

    @workflow()
    async def reader(run, _):
        return await talk

    run = book.start(reader)
    with pytest.raises(RunHalted, match="was stopped"):
        run.wait()
    talk.follow_up("next")
    run.resume()
    assert run.wait() == "OK"


def test_a_fork_can_answer_a_stopped_request(book, kind):
    desk = Desk(kind)
    run = desk.start(book, "ramble")
    run.stop()
    with pytest.raises(RunStopped):
        run.wait()
    assert run.fork(at="1.0", value="The end.", code=desk.agent).wait() == "The end."


def test_the_stopped_request_of_a_sub_agent_is_listed(book, kind):
    desk = Desk(kind)
    model = ScriptedModel([ToolCall("ask", {"input": "ramble"})])
    desk.agent = Agent("boss", model=model, tools=[sub_agent("ask", "Ask.", desk.agent)])
    run = desk.start(book, "Go.")
    run.stop()
    with pytest.raises(RunStopped):
        run.wait()
    assert run.calls()["1.1/1.0"].origins == {1: "stopped"}


@pytest.mark.usefixtures("short_grace_period")
def test_an_unsafe_call_that_does_not_finish_is_reported_and_not_repeated(book, kind):
    desk = Desk(kind)
    run = desk.start(book, "call pay")
    run.stop()
    with pytest.raises(RunStopped):
        run.wait()
    assert "pay" in run.info.warning
    assert [text[:15] for text in desk.results_read_after(run)] == ["Outcome unknown"]
    run.follow_up("call pay")
    with pytest.raises(RunWaiting):
        run.wait(until="pause")
    assert ([each.kind for each in run.pending()], desk.started) == (["approval"], ["pay"])


@pytest.mark.usefixtures("short_grace_period")
def test_a_stop_does_not_pass_a_call_that_must_be_resolved(book, kind):
    desk = Desk(kind, on_unknown="halt")
    run = desk.start(book, "call pay")
    run.stop()
    with pytest.raises(RunHalted):
        run.wait()
    with pytest.raises(RunHalted):
        run.stop()
    run.resolve(run.pending(DEADLINE)[0].subject, value="paid by hand")
    assert desk.results_read_after(run) == ["paid by hand"]


def test_an_open_approval_is_denied(book, kind):
    desk = Desk(kind)
    run = desk.start(book, "call wire", busy=0)
    assert run.pending(DEADLINE)
    run.stop()
    (told,) = desk.results_read_after(run)
    assert ("stopped the answer instead of approving it" in told, desk.started) == (True, [])


@pytest.mark.usefixtures("short_grace_period")
def test_a_stop_reaches_a_sub_agent_and_reports_its_unknown_call(book, kind):
    desk = Desk(kind)
    helper = sub_agent("delegate", "Ask.", desk.agent)
    model = ScriptedModel([ToolCall("delegate", {"input": "call pay"}), "OK"])
    run = book.start(Agent("boss", model=model, tools=[helper]), "go", conversation=True)
    assert desk.busy.acquire(timeout=DEADLINE)
    run.stop()
    with pytest.raises(RunStopped):
        run.wait()
    assert "pay" in run.info.warning
    run.follow_up("next")
    assert (run.wait(), desk.started) == ("OK", ["pay"])
    assert book.get(next(call.child for call in run.calls() if call.child)).status == "failed"
    assert (run.fork(at=-1, value="Edited.").wait(), desk.started) == ("Edited.", ["pay"])


def test_a_stop_that_no_worker_has_seen_takes_effect_in_the_next_process(new_book, kind):
    desk, first = Desk(kind), new_book()
    run_id = desk.start(first, "ramble").id
    first.close()
    second = new_book()
    assert second.get(run_id).stop()
    assert desk.results_read_after(second.start(desk.agent, "ramble", run_id=run_id, conversation=True)) == []
    assert desk.read[0] == ("user", "ramble")


def test_a_stop_ends_an_answer_that_is_halted_at_a_limit(book):
    look = tool(replay="safe", name="look", description="Look.")(lambda: "nothing")
    agent = Agent("looker", model=ScriptedModel([ToolCall("look", {}), "OK"]), tools=[look], max_iterations=1)
    run = book.start(agent, "go", conversation=True)
    with pytest.raises(RunHalted):
        run.wait()
    run.stop()
    with pytest.raises(RunStopped):
        run.wait()
    run.follow_up("next")
    assert run.wait() == "OK"


@pytest.mark.parametrize("options", [{}, {"conversation": True, "saga": True}])
def test_only_a_conversation_can_be_stopped(book, options):
    run = book.start(Desk("ours").agent, "ramble", **options)
    with pytest.raises(OperationRejected) as refusal:
        run.stop()
    assert refusal.value.reason == "not_stoppable"
    run.cancel()


def pause(run):
    """Pause a run as the interrupt of its cell does, and wait until its holder has released it."""
    assert run.book.core.call(control.pause, run.id)
    assert_paused(run)


def assert_paused(run):
    with pytest.raises(RunWaiting, match="is paused"):
        run.wait()


def test_a_paused_reply_keeps_its_text_until_it_is_requested_again(book, kind):
    desk = Desk(kind)
    run = desk.start(book, "ramble")
    pause(run)
    assert [entry.text for entry in run.chat.entries if entry.kind == "agent"] == ["Once upon"]
    assert ([ask.kind for ask in run.chat.asks], run.calls()["1.0"].origin) == (["paused"], "interrupted")
    assert [entry.reason for entry in book.resume_all().skipped] == ["paused"]
    assert run.resume() == "dispatched"
    assert desk.busy.acquire(timeout=DEADLINE)
    assert [entry.text for entry in run.chat.entries if entry.kind == "agent"] == []
    run.cancel()


@pytest.mark.parametrize("is_hasty", [False, True])
def test_another_process_pauses_a_run_after_its_unsafe_call(new_book, kind, monkeypatch, turn_closing, is_hasty):
    monkeypatch.setattr(Settings, "grace_period", NEVER)
    desk = Desk(kind)
    run = desk.start(new_book(), "call pay")
    other = new_book().core
    other.call(control.pause, run.id)
    assert turn_closing.wait(DEADLINE)
    if is_hasty:
        run.resume()
        desk.may_finish.set()
    else:
        desk.may_finish.set()
        assert_paused(run)
        assert (run.calls()["1.1"].status, desk.read) == ("completed", [("user", "call pay")])
        run.resume()
    assert (run.wait(), desk.started) == ("OK", ["pay"])
    assert_replays(run, desk.agent)


@pytest.mark.parametrize("work", ["ramble", "call search"])
def test_pauses_of_a_sub_agent_do_not_count_as_crashes(new_book, kind, work):
    desk = Desk(kind)
    model = ScriptedModel([ToolCall("ask", {"input": work})])
    desk.agent = Agent("boss", model=model, tools=[sub_agent("ask", "Ask.", desk.agent)])
    run = desk.start(new_book(restart_limit=1), "Go.")
    for _ in range(3):
        pause(run)
        run.resume()
        wait_until(lambda: desk.busy.acquire(blocking=False) or run.status == "halted")
        assert run.status == "running"
    run.cancel()


def test_a_denial_does_not_end_a_pause_and_an_approval_does(book, kind):
    desk = Desk(kind)
    run = desk.start(book, "call wire wire", busy=0)
    first, second = run.pending(DEADLINE)
    pause(run)
    run.deny(first.subject)
    assert_paused(run)
    assert [item.subject for item in run.pending()] == [second.subject]
    run.approve(second.subject)
    assert (run.wait(), desk.started) == ("OK", ["wire"])

    run.follow_up("call wire")
    (third,) = run.pending(DEADLINE)
    pause(run)
    run.approve(second.subject)  # as a cell above may do in Run All
    assert run.info.status_text == "paused"
    run.deny(third.subject)
    assert "Your denial is stored" in run.chat.asks[0].detail
    run.resume()
    assert (run.wait(), desk.started) == ("OK", ["wire"])


@pytest.mark.parametrize("presses_stop", [True, False])
def test_a_stop_or_a_new_message_ends_a_paused_answer_and_withdraws_its_follow_ups(book, kind, presses_stop):
    desk = Desk(kind)
    run = desk.start(book, "ramble")
    run.follow_up("call wire", request_id="queued")
    pause(run)
    run.follow_up("call wire", request_id="queued")
    with pytest.raises(ConfigError):
        run.follow_up("No.", request_id="")
    with pytest.raises(ValueNotJournalable):
        run.follow_up(threading.Lock())
    assert (run.info.status_text, run.inputs()[0].state) == ("paused", "queued")
    if presses_stop:
        assert run.stop()
    run.follow_up("No.")
    assert run.wait() == "OK"
    assert (run.inputs()[0].state, desk.read[-2:]) == ("withdrawn", [NOTE, ("user", "No.")])


def test_a_run_that_was_paused_without_a_holder_starts_nothing_in_the_next_process(new_book):
    desk, first = Desk("ours"), new_book()
    run_id = desk.start(first, "ramble").id
    first.close()
    second = new_book()
    second.core.call(control.pause, run_id)
    desk.read = []
    run = second.start(desk.agent, "ramble", run_id=run_id, conversation=True)
    assert_paused(run)
    assert desk.read == []
    run.cancel()


def test_a_pause_does_not_count_towards_max_duration(new_book, clock):
    desk = Desk("ours")
    desk.agent = Agent("desk", model=desk.ours, tools=desk.agent.tools, max_duration=60)
    run = desk.start(new_book(clock=clock), "call wire", busy=0)
    (approval,) = run.pending(DEADLINE)
    pause(run)
    clock.advance(timedelta(hours=1))
    run.approve(approval.subject)
    assert run.wait() == "OK"
