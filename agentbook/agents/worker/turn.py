"""`Turn`: one attempt of one turn on a worker: its journal, its inputs, its signals and the ways in which it ends.

`TaskDelivery` creates a `Turn` for each turn of a task. Agents and workflows use it directly. A handler receives a
`TaskContext`, which has only the public part.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from typing import Literal

from pydantic import JsonValue

from agentbook.agents.worker.forks import ForkInterceptor, ask_before_each, load_original
from agentbook.agents.worker.late_results import record_late_result
from agentbook.agents.worker.originals import Original, input_place
from agentbook.agents.worker.run_warnings import report_warnings
from agentbook.agents.worker.usage_tally import Tally, spent_below
from agentbook.agents.worker.user_code import UserCode
from agentbook.base import codec, tracing
from agentbook.base.errors import (
    AgentbookError,
    CancelSignal,
    Committed,
    ConfigError,
    HaltSignal,
    InputsQueued,
    Paused,
    PayloadTooLarge,
    RestartLimit,
    ResumeHalt,
    RollingBack,
    Signal,
    UsageError,
)
from agentbook.base.failpoints import failpoint
from agentbook.durable.calls.gate import Interceptor, refuse_new_call
from agentbook.durable.calls.journal_services import JournalServices
from agentbook.durable.calls.model_concurrency import ModelSlots
from agentbook.durable.calls.named.tool_context import ToolContext
from agentbook.durable.calls.named.workflow_runtime import WorkflowRuntime
from agentbook.durable.calls.positional.approvals import answer_for_stop
from agentbook.durable.calls.positional.claiming import JournalRequest, Limits, open_journal, reopen_journal
from agentbook.durable.calls.positional.turn_journal import SubAgentsPort, TurnJournal
from agentbook.durable.calls.replay.code_tasks import library
from agentbook.durable.calls.run_services import NO_SERVICES, AgentsPort, RunServices
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.reader import FoldCache
from agentbook.durable.journal.records import Commit, ErrorInfo, Pause, Replay, Wait, decode
from agentbook.durable.journal.redaction import LocalRedactor, Redactor
from agentbook.durable.journal.redaction_notices import announce, redactions_of
from agentbook.durable.journal.repeated_calls import EarlierCall, earlier_calls
from agentbook.durable.journal.tool_results import error_info
from agentbook.durable.runs import storage
from agentbook.durable.runs.answers import AnswersFromInputs
from agentbook.durable.runs.budgets import Budget
from agentbook.durable.runs.control import resume_early
from agentbook.durable.runs.events import StepEvent, StepEventType, event_of
from agentbook.durable.runs.inputs import MODES, Placed, Placement, has_any, queued, recorded, submit
from agentbook.durable.runs.liveness import superseded
from agentbook.durable.runs.retries import RetryPolicy
from agentbook.durable.runs.rollback_flag import SagaMark
from agentbook.durable.runs.snapshots import RunSnapshot, StepSnapshot, StopRequest
from agentbook.durable.runs.storage import store
from agentbook.durable.runs.timers import now_of
from agentbook.durable.runs.wake_conditions import instant, modes_of
from agentbook.history.previews import Preview, PreviewSender, UnrecordedReply
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.streams import JOURNAL
from agentbook.models import ModelRequest
from agentbook.models.model import current_answering


class ReplayLog:
    """What the code has passed to recorded calls, by run id. A replay writes none of it to the journal.

    Attributes:
        requests: The request of an `Agent` whose reply was recorded.
        agents: The agent of each `run.agent`, by step name.
    """

    def __init__(self) -> None:
        self.requests: dict[str, ModelRequest] = {}
        self.agents: defaultdict[str, dict[str, object]] = defaultdict(dict)


@dataclass(frozen=True, slots=True)
class TurnTask:
    """The turn that one delivery asks a worker to execute.

    Attributes:
        snapshot: The run's state when the worker took the task.
        input: The run's decoded input.
        woken: What ended the preceding wait, if there was one.
        stop: Set if the turn is replayed only to stop its answer (`stopping.py`). Sub-agents inherit it.
        log: Set in a dry run.
    """

    request: JournalRequest
    limits: Limits
    snapshot: RunSnapshot
    input: object
    woken: Literal["timer", "input"] | None = None
    stop: StopRequest | None = None
    log: ReplayLog | None = None


class Turn:
    """One attempt of one turn. Use it on the user loop.

    `TaskDelivery` creates one for each turn of a task, `SubAgents` one for each turn of a sub-agent, and `claim_cell`
    one for a run that a cell holds. `TaskContext` documents the attributes that handlers see.

    Attributes:
        connection: The user loop's connection.
        cache: The folds of journals that this worker wrote recently.
        ended: True once the turn's last record (a commit or a pause) is stored and its event published.
        outcome: The type of that event; empty until then.
        continue_here: Offered the event first. Returns True if the holder has applied and published it itself.
        halted_by: The signal with which `halt` halted the run, or None.
        code: The user's code.
    """

    __slots__ = (
        "_ending",
        "_held_elsewhere",
        "_journal",
        "_make_sub_agents",
        "_parent_writer",
        "_paused",
        "_placement",
        "_preview",
        "_searching",
        "_services",
        "_signal",
        "_state",
        "_streamed",
        "_tally",
        "_unknown_below",
        "_workflow",
        "answered",
        "attempt",
        "cache",
        "code",
        "connection",
        "continue_here",
        "ended",
        "halted_by",
        "input",
        "iteration",
        "outcome",
        "redactor",
        "run",
        "slots",
        "step",
        "sub_agents",
        "task",
        "traced",
        "woken",
    )

    def __init__(
        self,
        connection: Connection,
        task: TurnTask,
        *,
        cache: FoldCache,
        redactor: Redactor,
        held_elsewhere: Callable[[], Awaitable[bool]] | None = None,
        make_sub_agents: Callable[[Turn], SubAgentsPort] | None = None,
    ) -> None:
        """Create a turn that has not claimed its journal yet.

        Args:
            held_elsewhere: Returns whether a live worker holds the run. Called if another claim precedes this one.
            make_sub_agents: Sets `sub_agents` when a workflow, handler or cell first calls an agent.
        """
        place = task.request.place
        self.run = place.run
        self.step = place.step
        self.iteration = place.iteration
        self.attempt = place.attempt
        self.ended = False
        self.outcome: StepEventType | Literal[""] = ""
        self.continue_here: Callable[[StepEvent], Awaitable[bool]] | None = None
        self.traced = tracing.TurnSpan()
        self.sub_agents: SubAgentsPort | None = None
        self.code = UserCode(self._go_on_early)
        self._parent_writer: Writer | None = None
        self.connection = connection
        self.slots = ModelSlots(connection.settings.model_concurrency)
        self.task = task
        self.cache = cache
        self.redactor = LocalRedactor(redactor.of_book)
        self._held_elsewhere = held_elsewhere
        self._journal: TurnJournal | None = None
        self._preview: PreviewSender | None = self._new_preview()
        self._state = task.snapshot.step.state
        self._signal: Signal | None = None
        self._services = NO_SERVICES
        self._ending = asyncio.Lock()
        self._searching = asyncio.Lock()
        self._paused = 0, ""
        self._streamed = UnrecordedReply()
        self.input = task.input
        self.woken = task.woken
        self.answered = False
        self._unknown_below: Sequence[str] = ()
        self.halted_by: HaltSignal | None = None
        self._placement: Placement | None = None
        self._tally: Tally | None = None
        self._workflow: WorkflowRuntime | None = None
        self._make_sub_agents = make_sub_agents

    @property
    def claim(self) -> str | None:
        return None if self._journal is None else self._journal.writer.claim

    @property
    def journaled(self) -> bool:
        return self._journal is not None or self.task.request.head is not None

    @property
    def unwritten(self) -> str:
        return "" if self._journal is None else self._journal.writer.unwritten

    @property
    def latest_position(self) -> int:
        return 0 if self._journal is None else self._journal.counts.latest

    @property
    def undoing(self) -> ErrorInfo | None:
        snapshot = self.task.snapshot
        final = snapshot.final
        if not snapshot.rolling_back or final is None:
            return None
        return final.error or ErrorInfo(type=final.status.capitalize(), message=final.reason or "no reason was given")

    @property
    def cancelled(self) -> bool:
        return isinstance(self._signal, CancelSignal)

    @library
    async def journal(self) -> TurnJournal:
        """Claim the run's journal, and return it. Later calls return the same journal.

        Raises:
            Stale: A later turn, attempt or dispatch has started.
            Committed, RestartLimit, ResumeHalt: The turn has already ended. Its event was published again.
            JournalTruncated: Records of the run are missing.
        """
        self._raise_signal()
        if self._journal is not None:
            return self._journal
        if not self.journaled and self.task.snapshot.step.turns:
            raise UsageError(
                f"Run {self.run} has earlier turns without a journal, so step {self.step} cannot open one now. "
                "Call ctx.journal() at the start of every turn. A new run repeats this run's unsafe calls, so "
                "check run.calls() before you start one."
            )
        fork = self.task.snapshot.fork
        original = None if fork is None else await load_original(self.connection, self.run, fork)
        journal = await self._open_journal(original)
        journal.writer.host = self.task.request.book
        self._journal = journal
        self._state = journal.writer.fold.state  # user code receives only decoded copies
        if self._signal is not None:
            # The signal arrived while the claim was in flight.
            journal.stop(self._signal)
            raise self._signal
        if self.sub_agents is not None:
            await self.sub_agents.claim_open(journal)
        return self._journal

    @library
    async def claim_and_check_inputs(self) -> bool:
        """Claim the journal as `journal` does. Return False if the turn certainly starts without an input.

        Most runs never get one, and this finds out in the round trip of the claim.
        """
        checking = asyncio.create_task(has_any(self.connection, self.run, self.step))
        try:
            journal = await self.journal()
            is_stored = await checking
        finally:
            checking.cancel()
        is_recorded = bool(self._placement_in(journal).placed)
        return is_stored or is_recorded or journal.services.fork is not None

    async def _open_journal(self, original: Original | None) -> TurnJournal:
        try:
            return await open_journal(
                self.connection,
                self.task.request,
                self.task.limits,
                cache=self.cache,
                redactor=self.redactor,
                held=self._held_elsewhere,
                parent=self._parent_writer,
                services=partial(self._journal_services, original),
            )
        except (Committed, RestartLimit, ResumeHalt) as settled:
            # The turn has already ended, but its holder may have died before publishing the event.
            self.stop(settled)
            await self._publish_again(settled.seq)
            raise

    def rest(self) -> None:
        """Release the memory that suspended code does not need. One process may host thousands of suspended runs."""
        assert self._journal is not None, "it has paused"
        fold = self._journal.writer.fold
        reason = fold.closed_by.reason if isinstance(fold.closed_by, Pause) else ""
        self._paused = fold.upto, reason
        self._journal.release_memory()
        self.task = replace(self.task, snapshot=_NO_RUN)
        self._held_elsewhere = self._preview = self.continue_here = None

    def unlink(self) -> None:
        """Break the reference cycles of a committed turn, so that it is freed without the garbage collector."""
        if self._journal is not None and self._workflow is None and self.code.over:
            self._journal.unlink()
            self.code.on_early = lambda: None
            self._services = NO_SERVICES
            self._held_elsewhere = self.sub_agents = self.continue_here = None

    async def resume(self, task: TurnTask) -> bool:
        """Resume code that is suspended in this process, for the next dispatch of its turn.

        Returns False if a replay is needed, because the code has changed or the journal has unexpected records.
        """
        before = self.task.request
        now = task.request
        journal = self._journal
        async with self._ending:
            upto, reason = self._paused
            if journal is None or not self.code.suspended or reason in ("", "parked"):
                return False
            if task.stop or task.snapshot.rolling_back or self.connection.settings.replay_waits:
                return False
            if now.forced or (now.place, now.code) != (before.place, before.code):
                return False
            try:
                if not await reopen_journal(self.connection, journal, now, upto, self.cache):
                    return False
            except Signal:
                return False  # the replay gets the same signal and handles it
            self.task = task
            self._preview = self._new_preview()
            self._signal = None
            self.ended = False
            self.outcome = ""
            self._paused = (0, "")
        self.code.resume()
        return True

    async def cancel_waiting(self, signal: CancelSignal) -> None:
        """Cancel the suspended code of a cancelled run, so that its `finally` blocks execute."""
        if self._journal is not None and self.code.started:
            self._journal.resume()
            self._journal.writer.ended_by = signal
            self.stop(signal)
            if self.sub_agents is not None:
                await self.sub_agents.close_interrupted_calls()
            await self.code.cancel()
            await report_warnings(self._journal)

    def _new_preview(self) -> PreviewSender:
        return PreviewSender(self.connection, self.connection.names.tokens(self.run, self.step))

    def _journal_services(self, original: Original | None, writer: Writer) -> JournalServices:
        self._services = self._build_services()
        snapshot = self.task.snapshot
        fork = None
        if snapshot.fork is not None and original is not None:
            fork = ForkInterceptor(snapshot.fork, original, writer)
        stepping = ask_before_each if snapshot.stepping else None
        holds = tuple(filter(None, (fork, stepping)))
        # A recording is looked up for each call, because it may be named while the run is executing.
        interceptors = partial(_with_recording if self.task.stop is None else _after_refusal, holds)
        return JournalServices(
            host=self.code,
            answers=self._services.answers,
            inside=self._within_tool,
            slots=self.slots,
            tally=lambda: self._tally,
            interceptors=interceptors,
            fork=fork,
            holds=holds,
            earlier_calls=self.earlier_calls,
            record_late=partial(record_late_result, self.connection, asyncio.get_running_loop()),
        )

    async def earlier_calls(self) -> list[EarlierCall]:
        async with self._searching:  # one search at a time: each fills the cache for the next
            writers = self.writers()
            live = {
                writer.place.run: writer.fold for writer in writers if not (writer.ended_by or writer.fold.closed_by)
            }
            return await earlier_calls(self.connection, writers[0].fold, live)

    def _within_tool(self, key: str, name: str, declared: Replay) -> ToolContext:
        assert self._journal is not None, "a tool runs"
        return ToolContext(self._journal, self._services, key, name, declared)

    def _build_services(self) -> RunServices:
        marked = self.task.snapshot.step.saga
        answers = AnswersFromInputs(self.connection, self.run, self.step)
        find_answer = answers
        if self.task.stop is not None:
            find_answer = partial(answer_for_stop, answers, self.task.stop.by)
        return RunServices(
            settings=self.connection.settings,
            answers=find_answer,
            last_answer=answers.last,
            deliver_early=answers.deliver_early,
            sagas=SagaMark(self.connection, self.run, marked=marked),
            undoing=self.undoing,
            clock=self.connection.clock,
            agents=self._agents,
            on_agent=self._log_agent,
            turn=self,
        )

    def _log_agent(self, step: str, agent: object) -> None:
        if self.task.log is not None:
            self.task.log.agents[self.run][step] = agent

    def _agents(self) -> AgentsPort:
        if self.sub_agents is not None:
            return self.sub_agents
        assert self._make_sub_agents is not None, "only an agent's turn has none, and it has its sub-agents already"
        return self._make_sub_agents(self)

    def stop(self, signal: Signal | None) -> None:
        """Make later calls on this turn, its journal and sub-agents raise `signal`. For None see `TurnJournal.stop`."""
        self._signal = self._signal or signal
        if self._journal is not None:
            self._journal.stop(signal)
        if self.sub_agents is not None:
            self.sub_agents.stop(signal)

    def writers(self) -> list[Writer]:
        below = [] if self.sub_agents is None else self.sub_agents.writers()
        return below if self._journal is None else [self._journal.writer, *below]

    async def close_interrupted_calls(self) -> None:
        if self.sub_agents is not None:
            await self.sub_agents.close_interrupted_calls()
        if self._journal is not None:
            await self._journal.close_interrupted_calls()
            await report_warnings(self._journal)

    async def record_known(self, *, by_stop: bool = False) -> None:
        if self.sub_agents is not None:
            await self.sub_agents.record_known(by_stop=by_stop)
        if self._journal is not None:
            await self._journal.record_known(by_stop=by_stop)

    def _raise_signal(self) -> None:
        if self._signal is not None:
            raise self._signal
        if self.ended:
            raise UsageError("This turn has ended. Return from the handler after complete(), fail() or continue_().")

    async def conclude(self) -> bool:
        """Publish the event for the turn's last record, if needed. Return False if there is no such record yet.

        A timeout in user code may have cancelled the call that was writing the record.
        """
        if not self.ended and self._journal is not None:
            await self._journal.writer.decide_pending()
            last = self._journal.writer.fold.closed_by
            if last is not None:
                await self._end(last)
        return self.ended

    async def publish_pause(self, *, rest: bool = False) -> None:
        """Publish the event for a halt, sleep or question.

        `rest` is True if the code stays suspended in this process.
        """
        async with self._ending:
            pause = self._journal.writer.fold.closed_by if self._journal is not None else None
            if isinstance(pause, Pause):
                await self._end(pause)
            if rest:
                self.rest()

    async def end_with(self, last: Commit | Pause) -> Committed | None:
        """End the turn while its code is running. Return the signal that stops the code, or None if already ended."""
        assert self._journal is not None, "it has claimed"
        record = await self._journal.writer.append_last(last)
        if record is None:
            return None
        ended = Committed(record.seq)
        self.stop(ended)
        for writer in self.writers():
            writer.end(ended)
        await self._end(record)
        return ended

    async def _end(self, record: Commit | Pause) -> None:
        assert self._journal is not None, "a record that ends a turn has a claim"
        await report_warnings(self._journal)
        event = event_of(record)
        if self.continue_here is not None and await self.continue_here(event):
            self.outcome = event.type
        else:
            await self._publish(event, event.encode())
        self.ended = True
        reached = "after_event" if isinstance(record, Commit) else "after_pause_event"
        failpoint(reached, record.iteration)
        if not isinstance(record, Commit) or record.action in ("continue", "fail"):
            # Only an unfinished run's journal is opened again.
            self.cache.keep(self.run, self.step, self._journal.writer.fold)
            await self._journal.writer.remember()

    async def _end_without_journal(self, kind: StepEventType, **fields: object) -> None:
        self._raise_signal()
        event = StepEvent.model_validate(
            {
                "type": kind,
                "run": self.run,
                "step": self.step,
                "iteration": self.iteration,
                "attempt": self.attempt,
                "dispatch": self.task.request.dispatch,
                **fields,
            }
        )
        data = self.redactor.encoded(event.encode())
        limit = self.connection.settings.loop_state_max_bytes
        # Only these events carry a state or output. A failure or pause must be published regardless of size.
        if kind in ("step.continue", "step.completed") and len(data) > limit:
            raise PayloadTooLarge(
                f"the state or output of run {self.run}",
                len(data),
                limit,
                "open the journal with `await ctx.journal()`, which has no such limit",
                by="loop_state_max_bytes",
            )
        redacted = redactions_of(self.redactor, "the run's state or result", [event.state, event.output])
        if redacted:
            announce(self.run, await storage.note_redactions(self.connection, self.run, redacted), redacted)
        await self._publish(event, data)
        self.ended = True

    async def _publish(self, event: StepEvent, data: bytes) -> None:
        await store(
            self.connection,
            self.connection.names.history(self.run),
            data,
            what=f"the event {event.type} of run {self.run}",
            msg_id=event.message_id,
            headers=tracing.headers(tracing.carried()),
        )
        self.outcome = event.type

    async def _publish_again(self, seq: int) -> None:
        stored = await self.connection.at(JOURNAL, seq)
        if not stored:
            return
        record = decode(stored.data, stored.seq)
        if isinstance(record, Commit | Pause):
            event = event_of(record)
            await self._publish(event, event.encode())

    def stream(self, text: str) -> None:
        """Show text to everyone who is watching the run. The text is a preview: it may be lost, and is not replayed.

        Raises:
            UsageError: `text` is not a string.
        """
        self.preview(text, "")

    def preview(self, text: str, name: str) -> None:
        if not isinstance(text, str):  # pyright: ignore[reportUnnecessaryIsInstance] - a handler may be untyped
            raise UsageError(f"ctx.stream() expects a string, not {type(text).__name__}.")
        place = self._preview_place(name)
        if self._preview is not None:
            self._preview.write(place, text, self.redactor.for_caller())
        if self._journal is not None and self.conversation:
            self._streamed.add(self._journal.writer.fold.upto, name, text)

    def _preview_place(self, name: str) -> Preview:
        """Return an empty preview for the step `name`, or for the current call if the name is empty."""
        request = self.task.request
        journal = self._journal
        claimed = after = position = upto = 0
        if journal is not None:
            fold = journal.writer.fold
            position = journal.positions.current
            if fold.holder is not None:
                claimed = fold.holder.seq
            failed = journal.requests.failures()
            after = failed[-1].seq if failed else claimed
            if name:
                upto = fold.upto
                step = fold.facts.steps.get(name)
                if step and step.error:
                    after = step.error.seq
        return Preview(
            run=self.run,
            step=self.step,
            iteration=self.iteration,
            attempt=self.attempt,
            position=position,
            claim=self.claim or "",
            holder=(claimed, request.dispatch, request.delivery),
            after=after,
            at=0,
            text="",
            name=name,
            upto=upto,
        )

    def unrecorded_text(self) -> str:
        """Return the text that a conversation has streamed since the journal's last record."""
        return "" if self._journal is None else self._streamed.since(self._journal.writer.fold.upto)

    async def run_code(self, handler: Callable[[Turn], Awaitable[None]]) -> None:
        if not self.code.started:
            self.code.start(handler(self))
        # A workflow's steps are cancelled, but its own code is abandoned as if the process had died.
        await self.code.until_left(self._ends_code)

    def hold_code(self) -> None:
        """Keep a workflow's code from seeing a cancellation until `_ends_code` has decided to deliver it."""
        if self._workflow is not None:
            self.code.hold()

    async def _ends_code(self) -> bool:
        """Return True to cancel the user's code with this turn, or False to abandon it without running `finally`."""
        if self._workflow is None:
            return True
        if self._journal is None or not self.cancelled:
            return False
        confirmation = asyncio.create_task(self._journal.writer.confirm_tail())
        while not confirmation.done():
            with suppress(asyncio.CancelledError):  # each heartbeat repeats the cancellation that led here
                await asyncio.wait({confirmation})
        try:
            confirmation.result()
        except (AgentbookError, Signal):
            return False
        return True

    def _go_on_early(self) -> asyncio.Task[None]:
        assert self._journal is not None, "it has paused"
        pause = self._paused[0] or self._journal.writer.fold.upto
        return asyncio.create_task(resume_early(self.connection, self.run, pause))

    @library
    async def load_checkpoint(self) -> object:
        """Return the state that the previous turn stored, or None in the first turn."""
        if self.journaled:
            await self.journal()
        else:
            self._raise_signal()
        return codec.decode(self._state)

    def checkpoint(self, state: object) -> None:
        """Set the state for the next turn. It is stored when this turn ends.

        Raises:
            ValueNotJournalable: The state cannot be serialized.
        """
        self._state = codec.encode(state, "state")

    def mark_stopped_answer(self, unknown_below: Sequence[str]) -> None:
        """Count the turn as a final answer, which reports these calls of its sub-agents as unknown."""
        self.answered = True
        self._unknown_below = unknown_below

    def checkpoint_serialized(self, state: JsonValue) -> None:
        self._state = state

    @library
    async def place_inputs(
        self, mode: Literal["steer", "follow_up"], *more: Literal["steer", "follow_up"]
    ) -> list[Placed]:
        """Take the queued inputs of one or both modes, oldest first, and record that this turn has read them.

        Call this at the same points in every turn: before a model call, or after a final answer. A replay returns the
        inputs that were placed here before, so the conversation is deterministic.

        Returns:
            The inputs. Each has `request_id`, `mode`, `content` and `by` (the sender, or None for the run's owner).

        Raises:
            ConfigError: The mode is invalid.
            Fenced: Another worker has claimed the run.
        """
        journal = await self.journal()
        journal.check()
        copied = await self._send_as_before(self.iteration, journal.position)
        # A new message to a fork belongs after the fork's point.
        is_early = isinstance(journal.services.fork, ForkInterceptor) and journal.services.fork.is_before_point(
            self.iteration
        )
        if is_early and not copied and (mode, *more) == ("steer",):
            return []
        placement = self._placement_in(journal)
        records = await placement.place(mode, journal.position, *more, first=copied, others=not is_early)
        return [Placed.of(record) for record in records]

    async def _send_as_before(self, iteration: int, position: int = 0, before: str | None = None) -> list[str]:
        """In a fork, queue the messages that its original read at this place. Their ids make that idempotent.

        Returns those ids.
        """
        if self._journal is None or not isinstance(self._journal.services.fork, ForkInterceptor):
            return []
        fork = self._journal.services.fork
        diverged = self._journal.writer.fold.spent.model_calls > 0
        messages = fork.inputs(input_place(iteration, position, before), diverged=diverged)
        for message in messages:
            await submit(self.connection, self.run, self.step, redactor=self.redactor, **message)
        return [message["request_id"] for message in messages]

    async def opening_inputs(self) -> list[Placed]:
        """Return the inputs that a step-based turn starts with. None are added after a model reply or unsafe step."""
        fold = (await self.journal()).writer.fold
        if not fold.has_reacted(self.iteration):
            await self.place_inputs(*MODES)
        inputs: list[Placed] = []
        for mode in MODES:
            inputs += [Placed.of(record) for record in recorded(fold, self.attempt, mode, 0)]
        return inputs

    async def has_inputs(self) -> bool:
        await self._send_as_before(self.iteration + 1)
        return bool(await queued(self.connection, self.run, self.step, MODES))

    async def place_before(self, name: str, mode: str) -> None:
        journal = await self.journal()
        journal.check()
        await self._send_as_before(self.iteration, before=name)
        await self._placement_in(journal).place_before(name, mode, journal.position)

    async def durable_run(self) -> WorkflowRuntime:
        """Return the named steps, sleeps and questions of this turn's journal. Each call returns the same object."""
        journal = await self.journal()
        if self._workflow is None:
            self._workflow = WorkflowRuntime(journal, self._services)
        return self._workflow

    @library
    async def complete(self, output: object = None) -> None:
        """Complete the run with `output` as its result.

        Raises:
            ValueNotJournalable: The output cannot be serialized.
        """
        value = codec.encode(output, "output")
        await self._idle()
        if self._workflow is not None:
            self._workflow.check_no_open_saga()
        if self.journaled:
            await self._end(await self._commit("complete", output=value))
        else:
            await self._end_without_journal("step.completed", output=value)

    @library
    async def continue_(
        self,
        delay: float | timedelta | None = None,
        until: datetime | None = None,
        until_input: bool | str | Collection[str] = False,
        answer: object = None,
    ) -> None:
        """End this turn and schedule the next one, immediately or after a durable wait that occupies no worker.

        If you give several conditions, the first to occur ends the wait. In the next turn, `woken` says which.

        Args:
            delay: The time to wait, in seconds or as a `timedelta`.
            until: A timezone-aware time to wait for.
            until_input: True to wait for any steer or follow-up, or the mode or modes to wait for.
            answer: The value that `Run.wait` returns for a conversation. None uses the conversation's last text.

        Raises:
            InputsQueued: A matching input is already queued. Place it, or continue without waiting.
            ConfigError: `until` has no time zone, the wait exceeds ten years, or a mode is invalid.
        """
        await self._idle(then="next turn")
        wait = await self._wait(delay, until, until_input)
        if self.journaled:
            await self._end(await self._commit("continue", output=codec.encode(answer, "answer"), wait=wait))
        else:
            reason = "answered" if self.answered else None
            await self._end_without_journal("step.continue", state=self._state, wait=wait, reason=reason)

    @library
    async def pause(
        self,
        delay: float | timedelta | None = None,
        until: datetime | None = None,
        until_input: bool | str | Collection[str] = False,
    ) -> None:
        """Suspend this turn without occupying a worker. After the wait, the same attempt is replayed.

        The arguments and errors are those of `continue_`. If `until` has already passed, the wait ends immediately.

        Raises:
            UsageError: No condition was given.
        """
        await self._idle(ends=False)
        wait = await self._wait(delay, until, until_input)
        if wait is None and until is not None:
            wait = Wait(until=now_of(self.connection))
        if wait is None:
            raise UsageError(
                "ctx.pause() needs something to wait for. Pass a delay in seconds, until= or until_input=."
            )
        if self.journaled:
            journal = await self.journal()
            await self._end(await journal.pause("requested", wait=wait))
        else:
            await self._end_without_journal("step.paused", wait=wait, reason="requested")

    @library
    async def fail(
        self, error: BaseException | str, *, retriable: bool = True, retry_after: float | None = None
    ) -> None:
        """End this attempt with an error.

        Args:
            error: An exception or a message.
            retriable: False fails the run permanently. True lets the handler's `RetryPolicy` start another attempt.
            retry_after: Seconds before the next attempt, instead of the policy's backoff.

        Raises:
            ConfigError: `retry_after` is negative, not finite, or combined with ``retriable=False``.
        """
        if retry_after is not None and (not retriable or not 0 <= retry_after < math.inf):
            raise ConfigError(f"Invalid retry_after={retry_after}: expected 0 or more seconds, and retriable=True.")
        info = error_info(error)
        tracing.failed(self.traced.span, error, self.redactor.report)
        await self.cancel_steps()
        if self.journaled:
            journal = await self.journal()
            commit = await journal.commit("fail", error=info, retriable=retriable, retry_after=retry_after)
            await self._end(commit)
        else:
            await self._end_without_journal("step.failed", error=info, retriable=retriable, retry_after=retry_after)

    @library
    async def heartbeat(self) -> None:
        """Check that the run is still active. Call this periodically in a long handler.

        The worker keeps the task without it. But a cancellation notice can be lost, and this reads the run's state.

        Raises:
            Signal: The run has ended, or a later attempt has started. Let the signal propagate.
        """
        self._raise_signal()
        current = await storage.load(self.connection, self.run)
        if current is None:
            return
        signal = superseded(current.snapshot, self.task.request, journaled=self.journaled)
        if signal is not None:
            self.stop(signal)
            raise signal

    async def halt(self, raised: BaseException, cause: str, error: ErrorInfo | None = None) -> None:
        """Halt the run without using up an attempt. `cause` is the explanation for the user."""
        tracing.failed(self.traced.span, raised, self.redactor.report)
        self.halted_by = HaltSignal(self.run, cause)
        if error is not None and isinstance(raised, Exception):
            self.halted_by.error = raised
        await self.cancel_steps()
        if self.journaled:
            journal = await self.journal()
            await self._end(await journal.pause("parked", cause=cause, error=error))
        else:
            await self._end_without_journal("step.paused", reason="parked", cause=cause, error=error)

    async def note_escaped(self, error: BaseException) -> str:
        """See `WorkflowRuntime.note_escaped`."""
        if self._workflow is None or self.task.snapshot.what == "agent":
            return ""
        return await self._workflow.note_escaped(error)

    async def drain(self) -> None:
        if self._workflow is not None:
            await self._workflow.drain()

    async def cancel_steps(self) -> None:
        if self._workflow is not None:
            await self._workflow.cancel()

    @library
    async def left_inputs(self) -> list[Placed]:
        """Return the inputs that earlier attempts of this turn placed, but this attempt has not received.

        A retry may take a path that skips a `place_inputs` call. Its commit still marks those inputs as read, so call
        this before you end the turn.
        """
        journal = await self.journal()
        journal.check()
        return [Placed.of(record) for record in self._placement_in(journal).undelivered()]

    async def abort(self, error: ErrorInfo | None = None) -> None:
        error = self.undoing or error
        if self.journaled:
            journal = await self.journal()
            await self._end(await journal.commit("abort", error=error))
        else:
            await self._end_without_journal("step.aborted", error=error)

    async def tally(self, budget: Budget | None) -> Tally:
        """Return the usage of the run and its sub-agents. A budget passed at start overrides the agent's `budget`."""
        if self._tally is None:
            journal = await self.journal()
            fold = journal.writer.fold
            own = self.task.snapshot.budget
            limits = budget if own is None else own.over(budget)
            below = await spent_below(self.connection, fold)
            self._tally = Tally(self.run, limits, fold, below, self._tally_above())
        return self._tally

    def _tally_above(self) -> Tally | None:
        return None

    @property
    def root(self) -> RunSnapshot:
        """The snapshot of this run or, in a sub-agent, of its root."""
        return self.task.snapshot

    @property
    def conversation(self) -> bool:
        return self.task.snapshot.conversation

    @property
    def finishes(self) -> bool:
        """True if the run counts as completed after each final answer, although it can be continued."""
        return self.task.snapshot.finishes

    @property
    def saga(self) -> bool:
        return self.task.snapshot.saga

    def step_in_saga(self) -> int | None:
        """Return the sequence of the `run.agent` step above this turn, if a saga's block encloses that step."""
        return None

    @property
    def undoes(self) -> bool:
        """True if a failure of this turn triggers compensation: inside a saga, or during a rollback."""
        marked = self.task.snapshot.step.saga if self._workflow is None else self._workflow.within_saga
        return marked or self.saga or self.undoing is not None

    @property
    def retry(self) -> RetryPolicy | None:
        return self.task.snapshot.step.retry

    def _placement_in(self, journal: TurnJournal) -> Placement:
        only = None if self.task.stop is None else self.task.stop.inputs
        self._placement = self._placement or Placement(self.connection, journal.writer, only)
        return self._placement

    async def _idle(self, *, ends: bool = True, then: str = "") -> None:
        if self.undoing is not None:
            raise RollingBack(f"Run {self.run} is rolling back, so its turn cannot complete, continue or pause.")
        if self._workflow is not None:
            await self._workflow.idle(ends=ends, then=then)

    async def _commit(
        self, action: Literal["complete", "continue"], *, output: JsonValue = None, wait: Wait | None = None
    ) -> Commit:
        journal = await self.journal()
        if self.sub_agents is not None and self.attempt > 1:
            try:
                await self.sub_agents.end_left(journal)
            except Paused as paused:
                raise await journal.block(paused.together or (paused,)) from None
        placed = Placement(self.connection, journal.writer).placed
        changed = None
        if self._tally is not None and self._tally.below != journal.writer.fold.below:
            changed = self._tally.below
        reason = "answered" if self.answered else None
        return await journal.commit(
            action,
            state=self._state,
            output=output,
            wait=wait,
            inputs=placed,
            below=changed,
            reason=reason,
            unknown_below=self._unknown_below,
        )

    async def _wait(
        self, delay: float | timedelta | None, until: datetime | None, until_input: bool | str | Collection[str]
    ) -> Wait | None:
        modes = modes_of(until_input)
        wake_at = instant(self.connection.clock.now(), delay=delay, until=until)
        if modes is not None:
            await self._send_as_before(self.iteration + 1)
        if modes is not None and await queued(self.connection, self.run, self.step, modes):
            raise InputsQueued(
                f"Run {self.run} has queued inputs that would end this wait immediately. Read them with `await "
                "ctx.place_inputs(…)`, or end the turn without waiting."
            )
        if wake_at is None:
            is_due = delay is not None or until is not None
            if is_due or modes is None:
                return None
        return Wait(until=wake_at, modes=modes)


def _after_refusal(interceptors: tuple[Interceptor, ...]) -> tuple[Interceptor, ...]:
    return refuse_new_call, *interceptors


def _with_recording(interceptors: tuple[Interceptor, ...]) -> tuple[Interceptor, ...]:
    recording = current_answering().interceptor
    if recording:
        return *interceptors, recording
    return interceptors


_NO_RUN = RunSnapshot(run="", what="handler", type="", input=None, created="", step=StepSnapshot())
