"""Compare the current code with a recorded run, for `agentbook.testing.assert_replays`.

Each recorded turn is replayed without calling a model or tool, and without writing anything.
"""

from __future__ import annotations

import copy
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from typing import Any, cast

from pydantic import JsonValue

from agentbook import codec
from agentbook.authoring import Agent, BaseAgent, Runnable, SubAgent
from agentbook.book import LoadedRun
from agentbook.clock import SystemClock
from agentbook.durable.claiming import JournalRequest, Limits
from agentbook.durable.execution_context import ExecutionContext
from agentbook.durable.gate import refuse_new_call
from agentbook.durable.turn_journal import TurnJournal
from agentbook.errors import ConfigError, JournalError, NotRecorded, ReplayMismatch, Signal
from agentbook.history.run_history import History
from agentbook.jetstream.connection import Connection
from agentbook.jetstream.streams import Names
from agentbook.journal.fenced_writer import Before, Place, Writer
from agentbook.journal.fold import Fold
from agentbook.journal.reader import FoldCache
from agentbook.journal.records import (
    Claim,
    Commit,
    ModelResponse,
    Pause,
    Purged,
    Record,
    Resolution,
    StepDraft,
    StepRuling,
    StepSkipped,
    Wait,
)
from agentbook.journal.redaction import Redactor
from agentbook.journal.repeated_calls import EarlierCall
from agentbook.models import Model
from agentbook.recordings.recorded_model import RecordedModel
from agentbook.runs.budgets import Budget
from agentbook.runs.inputs import Placement, StoredInput
from agentbook.runs.snapshots import StopRequest
from agentbook.settings import Settings
from agentbook.views.untrusted_text import clipped
from agentbook.worker.registry import Registration, registration_of
from agentbook.worker.turn import Turn, TurnTask
from agentbook.worker.usage_tally import Tally

_SHOWN = 300


class _NoServer:
    """Replaces the connection during a replay, with only the attributes that need no server."""

    settings = Settings()
    names = Names()
    clock = SystemClock()
    effect_salt = b"replay"  # a call with an effect key reaches its intent, which the writer rejects


_NO_SERVER = cast("Connection", _NoServer())


class Replayer(Turn):
    """Replays one recorded turn. `agents` collects the agents passed to `run.agent`, by step name."""

    def __init__(self, run: LoadedRun, place: Place, journal: ReadOnlyJournal) -> None:
        request = JournalRequest(place, dispatch=1, delivery=1, worker="replayer", code="")
        stop, stopped = None, journal.writer.fold.facts.stopped
        if stopped is not None and stopped.iteration == place.iteration:
            stop, journal.interceptors = StopRequest(dispatch=1, inputs=[]), lambda: (refuse_new_call,)
        super().__init__(
            _NO_SERVER,
            TurnTask(request, Limits(), run.snapshot, codec.decode(run.snapshot.input), stop=stop),
            cache=FoldCache(),
            redactor=journal.writer.redactor,
        )
        self._journal, self._state = journal, journal.writer.fold.state
        self.agents: dict[str, object] = {}
        self._durable = ExecutionContext(on_agent=self.agents.__setitem__)
        self._placement = RecordedPlacement(_NO_SERVER, journal.writer)

    def stream(self, text: str) -> None:
        """Discard streamed text, because a replay has no viewers."""

    async def earlier_calls(self) -> list[EarlierCall]:
        return []  # no call starts in a replay

    async def has_inputs(self) -> bool:
        """Return True if the recorded run has a later turn, which a replay treats as queued input."""
        return self.iteration < self.task.snapshot.step.iteration

    async def tally(self, budget: Budget | None) -> Tally:
        journal = await self.journal()
        journal.tally = Tally(self.run, None, journal.writer.fold, journal.writer.fold.below, None)
        return journal.tally

    async def _wait(self, delay: float | timedelta | None, until: object, until_input: object) -> Wait | None:
        return None  # the length of a wait depends on the current time

    async def _end(self, record: Commit | Pause) -> None:
        self.ended = True


async def differences(run: LoadedRun, what: Runnable, *, strict: bool) -> list[str]:
    """Replay a run and its sub-agents, and describe the first difference in each turn. Duplicates are merged.

    With `strict`, model requests and checkpoints must also match.
    """
    model = None
    with suppress(ConfigError):  # without a recorded reply, there is no request to compare
        model = RecordedModel(run) if strict else None
    places: dict[str, list[str]] = {}
    async for drift in _drifts(run, what, model, strict):
        places.setdefault(drift.what, []).append(drift.where)
    return [
        f"{first}{f' (and in {len(more)} more turns)' if more else ''}{what}" for what, (first, *more) in places.items()
    ]


async def _drifts(run: LoadedRun, what: Runnable, model: Model | None, strict: bool) -> AsyncIterator[Drift]:
    compared = _with_model(what, model) if isinstance(what, Agent) and model is not None else what
    registration = registration_of(compared)
    if what.name != run.snapshot.type:
        raise ConfigError(f"Cannot replay run {run.id} with {what.name}: it is a run of {run.snapshot.type!r}.")
    agents: dict[str, object] = {}
    for place, fold, end in _turns(run.filled()):
        writer = ReadOnlyWriter(place, fold, end, strict=strict)
        turn = Replayer(run, place, ReadOnlyJournal(writer, compare=compared is not what))
        if (drift := await _drift_of(turn, registration, (end is None and run.info.cause) or "")) is not None:
            yield drift
        agents |= turn.agents
    for child, call in {call.child: call for call in History(run.journal()).calls}.items():
        tool = what.toolbox.get(call.name) if isinstance(what, Agent) and call.step is None else None
        agent = tool.agent if isinstance(tool, SubAgent) else agents.get(call.step or "")
        if child and child in run.below and isinstance(agent, BaseAgent):
            async for drift in _drifts(run.below[child], agent, model, strict):
                yield drift


async def _drift_of(turn: Replayer, registration: Registration, failure: str) -> Drift | None:
    """Replay one turn. `failure` is the recorded cause if the run failed or halted in it."""
    journal = await turn.journal()
    place = journal.writer.place
    try:
        await registration.handler(turn)
    except Unrecorded:
        return None
    except Drift as drift:
        return drift
    except ReplayMismatch as error:
        return Drift.between(place, error.position, error.recorded, error.attempted)
    except JournalError:
        raise
    except Exception as error:  # noqa: BLE001 - the user's code may raise anything
        if type(error).__name__ in failure:
            return None
        return Drift.between(place, journal.position, "the turn continued", f"{type(error).__name__}: {error}")
    return None


def _turns(records: list[Record]) -> Iterator[tuple[Place, Fold, Commit | None]]:
    fold = Fold()
    for record in records:
        if isinstance(record, Commit) and record.action in ("continue", "complete"):
            yield Place(record.run, record.step, record.iteration, record.attempt), fold, record
        fold.add(record)
    newest = max(fold.attempts, default=0)
    if newest and (fold.attempts[newest].calls or fold.facts.steps) and not fold.purged:
        yield Place(records[-1].run, records[-1].step, fold.iteration, newest), fold, None


def _with_model(agent: Agent, model: Model) -> Agent:
    other = copy.copy(agent)
    object.__setattr__(other, "model", model)
    return other


class Drift(Signal):
    """The code diverged from the recording. This is a signal so that no handler can swallow it."""

    def __init__(self, place: Place, position: int | str, what: str) -> None:
        turn = place.iteration + 1
        if isinstance(position, str):
            where = f"call {position}"
        else:
            # Steps do not advance the index, so 0 need not stand for a call.
            where = f"call {turn}.{position}" if position else f"turn {turn}"
        self.where, self.what = f"run {place.run}, {where}", what
        super().__init__(f"{self.where}{what}")

    @classmethod
    def between(cls, place: Place, position: int | str, recorded: str, attempted: str) -> Drift:
        return cls(place, position, f":\n  recorded:  {recorded}\n  attempted: {attempted}")


class Unrecorded(Signal):
    """The recording ends here, because the run was unfinished or had failed."""


class ReadOnlyWriter(Writer):
    """A writer that stores nothing. It compares the turn's commit with the recorded `end` and rejects other records."""

    def __init__(self, place: Place, fold: Fold, end: Commit | None, *, strict: bool) -> None:
        # Secrets are redacted in the recording, so redact the current values before comparing.
        redactor = Redactor(Settings.from_environment().secrets)
        super().__init__(_NO_SERVER, place, fold.fence, fold, deadline=0.0, redactor=redactor)
        self.position: Callable[[], int] = lambda: 0
        self._end = end
        self._strict = strict

    async def append(self, record: Record | StepDraft, *, what: str = "a record", before: Before = None) -> Record:
        del what, before
        if isinstance(record, StepDraft):
            record = record.read_back(record.data)
        if self._end is None or not isinstance(record, Commit):
            raise self._unrecorded(_describe(record))
        hidden = {"output": self.redactor.value(record.output), "state": self.redactor.value(record.state)}
        recorded, ours = self._end, record.model_copy(update=hidden)
        if recorded.action != ours.action or not codec.equal(recorded.output, ours.output):
            raise self._drift(_describe(recorded), _describe(ours))
        if self._strict and self._state(recorded) != self._state(ours):
            raise self._drift(f"the state {_shown(recorded.state)}", _shown(ours.state))
        return recorded

    def append_soon(self, record: Record) -> None:
        """Drop the record: it concerns only later replays."""

    async def append_claim(
        self,
        claim: Claim | Resolution | StepRuling | StepSkipped | Purged,
        *,
        what: str = "the claim",
        ttl: str | None = None,
    ) -> Record:
        raise self._drift("nothing more", what)

    async def confirm_held(self) -> None:
        """Raise instead of confirming the claim: a replay must not start a call that is not recorded."""
        raise self._unrecorded("a call that is not recorded")

    confirm_tail = confirm_held

    async def decide_pending(self) -> None:
        """Do nothing: this writer stores no records, so no append can have an unknown result."""

    def _unrecorded(self, attempted: str) -> Signal:
        if self._end is None:
            return self.end(Unrecorded("the recording ends here"))
        return self._drift("nothing more before the end of the turn", attempted)

    def _state(self, commit: Commit) -> bytes:
        return codec.canonical(self.fold.state_after(commit))

    def _drift(self, recorded: str, attempted: str) -> Signal:
        return self.end(Drift.between(self.place, self.position(), recorded, attempted))


class ReadOnlyJournal(TurnJournal):
    """The journal of a replayed turn. With `compare`, model requests are checked against a `RecordedModel`."""

    def __init__(self, writer: ReadOnlyWriter, *, compare: bool) -> None:
        super().__init__(writer, max_calls=2**31)
        writer.position = lambda: self.current_position
        self._compare = compare

    async def _wait_for(self, blocked: object) -> None:
        await self.writer.confirm_held()  # always raises: a replayed turn cannot wait

    async def model(self, request: Callable[[], Awaitable[object]], **options: Any) -> object:
        place = self.writer.place
        recorded = self.writer.fold.attempt(place.attempt).calls.get(self.position)
        if self._compare and isinstance(recorded, ModelResponse):
            try:
                await request()
            except NotRecorded as error:
                changed = f": the model's request has changed (- recorded, + now):\n{error.changed or error}"
                raise self.writer.end(Drift(place, self.position, changed)) from None
        return await super().model(request, **options)


class RecordedPlacement(Placement):
    """Gives a replayed turn only the inputs that its journal has recorded, never newly queued ones."""

    async def _finish_recorded(self) -> list[StoredInput]:
        return []


def _describe(record: Record) -> str:
    match record:
        case Commit(action="complete"):
            return f"the end of the run, with {_shown(record.output)}"
        case Commit():
            return "another turn" if record.action == "continue" else f"an end by {record.action}"
        case _:
            (event,) = History().add(record)
            if (event.of, event.kind) == ("tool", "started"):
                return f"tool {event.name}({_shown(event.value)})"
            return f"{event.of} {event.name}" if event.call else f"a record of kind {record.kind}"


def _shown(value: object) -> str:
    return clipped(codec.canonical(cast("JsonValue", value)).decode("utf-8", "backslashreplace"), _SHOWN)
