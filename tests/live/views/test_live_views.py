"""The views of a run that share one follower."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress

from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import Agent, Image, SagaAborted, ScriptedModel, ToolCall, handler, sub_agent, tool, workflow
from agentbook.book.reading.live_facts import facts_now
from agentbook.book.run import as_loaded
from agentbook.live_views.followers import LiveChat, LiveRun, LiveTimeline


@handler("ends")
async def ends(ctx):
    await ctx.journal()
    await ctx.complete("done")


def status(message):
    return message.get("head", {}).get("status")


def test_a_view_that_is_opened_as_its_run_ends_shows_it(book):
    async def show_both(live):
        """The second view comes when the first one has just shown the end, and whoever follows the run stops."""
        timeline, chat = LiveTimeline(live), LiveChat(live)
        ended = asyncio.Event()
        # By its head: the last turn is shown as completed before the engine has ended the run.
        timeline.listen(1, lambda told: ended.set() if "completed" in map(status, told) else None)
        await ended.wait()
        for _ in range(len(live.run)):
            await asyncio.sleep(0)
        async with asyncio.timeout(DEADLINE):
            await chat.ready()
        return chat.chat

    for turns in range(1, 25):
        run = book.start(ends, run_id="r" * turns)
        shown = book.core.service.call(show_both, LiveRun(book, run.id))
        assert shown.head.status == "completed"


def test_every_chat_shows_the_content_of_large_messages(book):
    photo = Image(url="data:image/png;base64,iVBORw0KGgoA" + "A" * 400_000)
    model = ScriptedModel(["A cat. " * 50_000, "Three."])
    run = book.start(Agent("vet", model=model), ["What is it?", photo], conversation=True)
    run.wait()
    run.follow_up({"photo": photo, "question": "How old?"})
    run.wait()
    live = LiveChat(LiveRun(book, run.id))
    book.core.service.call(live.ready)
    for chat in (run.chat, as_loaded(run).chat, live.chat):
        said = [entry.text[:43] for entry in chat.entries]
        assert said == [
            "What is it? (image)",
            "A cat. " * 6 + "A",
            "photo: (image)\nquestion: How old?",
            "Three.",
        ]


def test_the_live_timeline_follows_the_calls_of_a_sub_agent(book):
    gate = threading.Event()

    @tool(replay="safe")
    def hold() -> bool:
        """Wait for the test."""
        return gate.wait(DEADLINE)

    async def origins():
        await view.ready()
        return {row.position: row.cells[1].text for row in view.timeline.rows()}

    clerk = sub_agent(
        "ask", "Ask the clerk.", Agent("clerk", model=ScriptedModel([ToolCall("hold"), "ok"]), tools=[hold])
    )
    boss = Agent("boss", model=ScriptedModel([ToolCall("ask", {"input": "Hold."}), "done"]), tools=[clerk])
    view = LiveTimeline(LiveRun(book, book.start(boss, "Go.").id))
    wait_until(lambda: book.core.service.call(origins).get("1.1/1.1") == "⋯ started")
    gate.set()
    wait_until(lambda: view.timeline.head.status == "completed")
    assert book.core.service.call(origins)["1.1/1.1"] == "● ran"


def test_every_chat_shows_the_compensations_of_a_sub_agent_while_its_workflow_continues(book):
    fail, finish = threading.Event(), threading.Event()

    @tool(replay="unsafe", compensate=lambda result: None)
    def room() -> str:
        """Book a room."""
        return "booked"

    def pay() -> None:
        fail.wait(DEADLINE)
        raise ValueError("Declined.")

    hotels = Agent("hotels", model=ScriptedModel([ToolCall("room"), "Done."]), tools=[room])

    @workflow()
    async def trip(run, city):
        with suppress(SagaAborted):
            async with run.saga() as saga:
                await run.agent("stay", hotels, city)
                await saga.do("pay", pay)
        await run.step("report", finish.wait, DEADLINE)

    def told(chat):
        return [(row.parent, row.position or row.text) for row in chat.entries]

    run = book.start(trip, "Oslo")
    live = LiveChat(LiveRun(book, run.id))
    book.core.service.call(live.ready)
    wait_until(lambda: (None, "pay") in told(live.chat))
    assert ("call-1", "stay/1.1") in told(live.chat)
    fail.set()
    wait_until(lambda: (None, "compensation of stay/1.1 room") in told(live.chat))
    finish.set()
    run.wait()
    wait_until(lambda: live.chat.head.status == "completed")
    assert told(live.chat) == told(run.chat) == told(as_loaded(run).chat)


def test_call_to_an_unknown_tool_is_shown_as_neither_safe_nor_unsafe(book):
    run = book.start(Agent("typist", model=ScriptedModel([ToolCall("serach"), "Sorry."])), "Search.")
    run.wait()
    row = run.timeline.rows()[1]
    assert (row.label, row.cells[1].text, row.unsafe) == ("serach()", "✕ failed", False)


def test_a_failed_liveness_probe_does_not_apply_once_the_journal_has_grown(book, new_book):
    claimed = threading.Semaphore(0)

    @handler("holds")
    async def holds(ctx):
        await ctx.journal()
        claimed.release()
        await asyncio.Event().wait()

    def take_over():
        (worker := new_book()).start(holds, run_id="r")
        assert claimed.acquire(timeout=DEADLINE)
        return worker

    class Overtaken(LiveTimeline):
        """A view during whose refresh, after the probe, a worker claims the run."""

        successor = None

        async def reload(self, run):
            if self.successor is None and self.timeline.head.headline.startswith("interrupted"):
                self.successor = await asyncio.to_thread(take_over)
                await asyncio.to_thread(wait_until, lambda: len(self.live.records) > len(records))

        def rebuild(self, timeline):
            headlines.extend([timeline.head.headline] if self.successor else [])
            return super().rebuild(timeline)

    take_over().close()
    records, headlines = book.get("r").journal(), []
    probes = [
        book.core.service.call(facts_now, book.core, book.core.snapshot_of("r"), read)
        for read in (records, records[:-1])
    ]
    assert [facts.no_holder for facts in probes] == [True, False]

    book.core.service.call(Overtaken(LiveRun(book, "r")).ready)
    wait_until(lambda: headlines)
    assert headlines[0].startswith("running")


def test_record_that_the_history_cannot_read_is_shown_as_an_error(book):
    run = book.start(Agent("a", model=ScriptedModel(["Done."])), "?")
    run.wait()

    class Damaged(LiveRun):
        def add_to(self, history, record):
            is_reply = record.kind == "model"
            super().add_to(history, record.model_copy(update={"iteration": None}) if is_reply else record)

    view = LiveChat(Damaged(book, run.id))
    book.core.service.call(view.ready)
    assert "a record could not be read" in view.chat.frame.state
    assert view.chat.frame.tone == "bad"
