"""Replay a recorded run with the current code, for `agentbook.testing.assert_replays` and for `reused_runs.py`.

Each turn gets a dry run (`reuse/dry_run.py`), as if its worker had died just before the turn's last record.
Code that still matches makes no new call, and ends the turn in the same way.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import AsyncIterator, Collection, Iterable, Iterator
from contextlib import suppress
from datetime import datetime
from typing import Literal, NamedTuple, cast

from pydantic import JsonValue

from agentbook.agents.authoring import Agent, BaseAgent, Runnable, SubAgent
from agentbook.agents.worker.interceptors import ReuseInterceptors
from agentbook.base import codec
from agentbook.base.clock import SettableClock
from agentbook.base.differences import first_difference
from agentbook.base.errors import ConfigError, NotRecorded, ReplayMismatch, ValueNotJournalable
from agentbook.base.settings import Settings
from agentbook.book import LoadedRun
from agentbook.durable.calls.gate import NewCall, NewStep
from agentbook.durable.calls.reuse_ports import CodePort
from agentbook.durable.journal.approval_requests import prompt_of
from agentbook.durable.journal.block_steps import is_bookkeeping
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.fold import Fold
from agentbook.durable.journal.payloads import filled
from agentbook.durable.journal.reader import read_journal
from agentbook.durable.journal.records import Claim, Commit, Pause, Question, Record, Timer
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.runs.snapshots import RunSnapshot, StepSnapshot, StopRequest
from agentbook.history.run_history import History
from agentbook.jetstream.client.refusals import Stored
from agentbook.jetstream.client.streams import Names
from agentbook.models.model import ask, requesting_for
from agentbook.recordings.recorded_model import RecordedModel
from agentbook.reuse.dry_run import DryRun
from agentbook.reuse.earlier_runs import EarlierRuns
from agentbook.reuse.scratch_book import FIRST_WRITE, ScratchBook
from agentbook.views.untrusted_text import clipped

_Woken = Literal["timer", "input"] | None

_SHOWN = 300
_SHOWN_ARGUMENTS = 4000
_BOOKKEEPING = ("claim", "observed", "step.skipped", "key.revoked", "replaced")
"""The kinds of records that a replay of unchanged code may add."""

_NOTHING_MORE = "nothing more before the end of the turn"


class _Drift(NamedTuple):
    """A difference from the recording.

    Attributes:
        call: the position of the call that differs, if that is known.
        has_committed: True if the turn has ended, and only its outcome differs.
    """

    text: str
    call: str = ""
    has_committed: bool = False


class _RecordedTurn(NamedTuple):
    """A turn: the journal's state before the turn's last record, that record if there is one, and the time."""

    fold: Fold
    end: Commit | Pause | None
    at: str
    woken: _Woken

    @property
    def commit(self) -> Commit | None:
        """The turn's commit, or None if the run has failed, halted or is still in this turn."""
        if isinstance(self.end, Commit) and self.end.advancing:
            return self.end
        return None


class _WatchedCalls(EarlierRuns):
    """Notes the calls for which the journal has no outcome. No recording answers them.

    Attributes:
        bookkeeping: the keys of an adapter's own steps, which have no effects. `new` has all other calls.
    """

    def __init__(self) -> None:
        super().__init__(is_dry=True)
        self.new: list[NewCall] = []
        self.bookkeeping: set[str] = set()

    def interceptors(self, run: RunSnapshot, writer: Writer, code: CodePort | None) -> ReuseInterceptors:
        found = super().interceptors(run, writer, code)
        return found._replace(first=(self._note, *found.first), last=lambda: None)

    def _note(self, call: NewCall) -> None:
        role = call.role if isinstance(call, NewStep) else None
        if role is not None and role.is_bookkeeping and call.replay == "safe":
            self.bookkeeping.add(call.key)
        else:
            self.new.append(call)


class _TurnReplay(DryRun):
    """A dry run that continues to the code's own first new call, and knows its arguments."""

    def __init__(self, book: ScratchBook, redactor: Redactor, run: RunSnapshot, code: Runnable) -> None:
        super().__init__(book, redactor, run, code)
        self.earlier = self.calls = _WatchedCalls()

    async def _hold(self, name: str, key: str) -> None:
        if key not in self.calls.bookkeeping:
            await super()._hold(name, key)


async def differences(run: LoadedRun, code: Runnable, allowed_hosts: Collection[str], *, strict: bool) -> list[str]:
    """Replay a run and its sub-agents on a `UserLoop`, and describe the first difference in each turn.

    With `strict`, model requests and checkpoints must also match. Equal differences are merged.
    """
    places: dict[str, list[str]] = {}
    async for place, drift in _Comparison(run, None, allowed_hosts, strict=strict).drifts(run, code):
        places.setdefault(drift.text, []).append(place)
    lines: list[str] = []
    for text, (first, *more) in places.items():
        others = f" (and in {len(more)} more turns)" if more else ""
        lines.append(f"{first}{others}:{text}")
    return lines


async def early_end(
    run: LoadedRun, code: Runnable, redactor: Redactor, allowed_hosts: Collection[str], *, since: int
) -> str:
    """Replay the turns that end after the sequence `since`. Describe the first that stops early, or return ""."""
    drifts = _Comparison(run, redactor, allowed_hosts, strict=False).drifts(run, code, since)
    early = [f"{place}:{drift.text}" async for place, drift in drifts if not drift.has_committed]
    return early[0] if early else ""


class _Comparison:
    """The dry runs of one recorded run and its sub-agents."""

    def __init__(
        self, root: LoadedRun, redactor: Redactor | None, allowed_hosts: Collection[str], *, strict: bool
    ) -> None:
        self._allowed_hosts = allowed_hosts
        self._strict = strict
        self._settings = Settings(max_calls=sys.maxsize).with_environment()
        self._names = Names(self._settings.namespace)
        # Secrets are redacted in the recording, so the current values are redacted before they are compared.
        self._redactor = redactor or Redactor(self._settings.secrets)
        self._model: RecordedModel | None = None
        if strict:
            with suppress(ConfigError):  # without a recorded reply, there is no request to compare
                self._model = RecordedModel(root)
        self._messages: dict[str, list[Stored]] = {}
        for run in (root, *root.below.values()):
            subject = self._names.journal(run.id, run.snapshot.step_name)
            self._messages[subject] = [Stored(record.seq, subject, record.encode()) for record in run.filled()]
            self._messages |= self._as_message(run.snapshot)

    async def drifts(self, run: LoadedRun, code: Runnable, since: int = 0) -> AsyncIterator[tuple[str, _Drift]]:
        """Yield each difference in a run with its place, and then those in its sub-agents."""
        if code.name != run.snapshot.type:
            raise ConfigError(f"Cannot replay run {run.id} with {code.name}: it is a run of {run.snapshot.type!r}.")
        agents: dict[str, object] = {}
        for turn in _turns(run.filled()):
            if turn.fold.upto < since:
                continue
            dry_run, drift = await self._replay(run, turn, code)
            agents |= dry_run.log.agents[run.id]
            if drift is not None:
                place = f"call {drift.call}" if drift.call else f"turn {turn.fold.iteration + 1}"
                yield f"run {run.id}, {place}", drift
        for child, agent in _sub_agents(run, code, agents):
            async for found in self.drifts(child, agent, since):
                yield found

    async def _replay(self, run: LoadedRun, turn: _RecordedTurn, code: Runnable) -> tuple[DryRun, _Drift | None]:
        snapshot = _snapshot_during(run.snapshot, turn)
        book = self._book_during(snapshot, turn)
        dry_run = _TurnReplay(book, self._redactor, snapshot, code)
        dry_run.cache.keep(run.id, snapshot.step_name, copy.deepcopy(turn.fold))
        # A finished turn may still end as recorded: the held call can be the loser of a race.
        async with dry_run.replayed(lambda: turn.commit is None):
            written = await _first_new_record(book, snapshot)
            drift = await self._changed_request(dry_run) or self._changed_course(run, turn, dry_run, written)
        if drift is not None and book.misses:
            drift = _changed_field("the model's request", book.misses[0])
        elif drift is not None and not drift.has_committed:
            new = [*dry_run.calls.new, *_call_in(written)]
            drift = drift._replace(text=drift.text + self._about_arguments(run, new))
        return dry_run, drift

    def _about_arguments(self, run: LoadedRun, new: Iterable[NewCall]) -> str:
        """Return a line that compares the first new call with the recorded ones of its name, or ""."""
        recorded = [call for call in History(run.filled()).calls if call.kind in ("tool", "step", "agent")]
        for call in new:
            namesakes = [other for other in recorded if other.name == call.name]
            if not namesakes:
                continue
            try:
                arguments = codec.plain(self._redactor.value(codec.encode(call.input)))
            except ValueNotJournalable:
                return ""
            if call.kind == "step":
                shown = clipped(_json(arguments), _SHOWN_ARGUMENTS)
                return f"\n  The journal has only a digest of the arguments of {call.name!r}. They are now: {shown}"
            inputs = [{"input": other.input} for other in namesakes]
            if call.kind == "agent" and isinstance(call, NewStep):
                children = filter(None, (run.below.get(other.child or "") for other in namesakes))
                inputs = [{"input": codec.plain(child.snapshot.input)} for child in children]
                _, arguments = cast("dict[str, list[JsonValue]]", arguments)["args"]  # the agent's name comes first
            difference = first_difference(inputs, {"input": arguments})
            if difference is not None:
                return f"\n  The nearest call of {call.name!r} differs (recorded → now): {difference}"
        return ""

    def _book_during(self, snapshot: RunSnapshot, turn: _RecordedTurn) -> ScratchBook:
        messages = self._messages | self._as_message(snapshot)
        subject = self._names.journal(snapshot.run, snapshot.step_name)
        messages[subject] = [stored for stored in messages[subject] if stored.seq <= turn.fold.upto]
        clock = SettableClock(datetime.fromisoformat(turn.at))  # the recorded deadlines may have passed since
        return ScratchBook(self._settings, clock, messages, self._allowed_hosts)

    def _as_message(self, snapshot: RunSnapshot) -> dict[str, list[Stored]]:
        subject = self._names.run(snapshot.run)
        return {subject: [Stored(FIRST_WRITE - 1, subject, snapshot.encode())]}

    async def _changed_request(self, dry_run: DryRun) -> _Drift | None:
        request = dry_run.log.requests.get(dry_run.run.run)
        if self._model is None or request is None:
            return None
        try:
            with requesting_for(dry_run.run.run, self._redactor):
                await ask(self._model, request, lambda _: None)
        except NotRecorded as error:
            return _changed_field("the model's request", error.changed or str(error))
        return None

    def _changed_course(
        self, run: LoadedRun, turn: _RecordedTurn, dry_run: DryRun, written: Record | None
    ) -> _Drift | None:
        """Compare how the replayed turn ended with how the recorded turn ended."""
        failure = _failure(written)
        if failure:
            kind = failure.partition(":")[0]
            if turn.commit is None and kind in f"{_failure(turn.end)} {run.info.cause}":
                return None  # the run failed in the same way
            return _describe_failure(dry_run.error, written)
        if written is None and not dry_run.held:
            return _Drift(" the replay did not finish in time. If the code is slow, raise AGENTBOOK_CATCH_UP_TIMEOUT.")
        if turn.commit is None:
            return None  # the recording ends here
        if isinstance(written, Commit):
            drift = self._changed_commit(turn.fold, turn.commit, written)
            return drift and drift._replace(has_committed=True)
        if written is None or dry_run.held:
            return _between(_NOTHING_MORE, f"the new call {dry_run.held[0]!r}")
        return _between(_NOTHING_MORE, _describe(written))

    def _changed_commit(self, fold: Fold, recorded: Commit, written: Commit) -> _Drift | None:
        if recorded.action != written.action:
            return _between(_describe(recorded), _describe(written))
        before, after = map(codec.with_current_names, (recorded.output, written.output))
        if not codec.equal(before, after):
            return _changed_value("output", before, after)
        if self._strict:
            before, after = _state_after(fold, recorded), _state_after(fold, written)
            if codec.canonical(before) != codec.canonical(after):
                return _changed_value("state", before, after)
        return None


def _call_in(record: Record | None) -> Iterator[NewCall]:
    """Yield the call that an approval is about. An adapter asks before the gate sees that call."""
    if isinstance(record, Question) and record.tool:
        yield NewCall("tool", record.tool, "unsafe", codec.Encoded(record.input))


def _changed_value(name: str, recorded: JsonValue, written: JsonValue) -> _Drift:
    """Show the first field that differs, in the plain values if they do, or else in their serialized types."""
    difference = first_difference([{name: codec.plain(recorded)}], {name: codec.plain(written)})
    difference = difference or first_difference([{name: recorded}], {name: written})
    as_text = first_difference([{name: _json(recorded)}], {name: _json(written)})  # for Python, 1 equals 1.0 and True
    return _changed_field(f"the {name}", str(difference or as_text))


def _changed_field(what: str, difference: str) -> _Drift:
    return _Drift(f" {what} has changed (recorded → now):\n  {difference}")


def _state_after(fold: Fold, commit: Commit) -> JsonValue:
    state = codec.with_current_names(fold.state_after(commit))
    match state:
        case {"history": {"own_list": _, **rest}}:  # a library's messages have random ids. The next requests count
            return {**state, "history": rest}
        case _:
            return state


def _turns(records: list[Record]) -> Iterator[_RecordedTurn]:
    """Yield the committed turns, and then an unfinished one. A turn's fold is valid until the next is yielded."""
    fold = Fold()
    woken = None
    for record in records:
        if isinstance(record, Claim) and fold.closed_by is not None:
            woken = _woken(fold.closed_by, record, woken)
        if isinstance(record, Commit) and record.action in ("continue", "complete"):
            yield _RecordedTurn(fold, record, record.at, woken)
        fold.add(record)
    newest = max(fold.attempts, default=0)
    if fold.purged or not newest or not (fold.attempts[newest].calls or fold.facts.steps):
        return
    before_end = Fold()
    for record in records:
        if fold.closed_by is None or record.seq < fold.closed_by.seq:
            before_end.add(record)
    yield _RecordedTurn(before_end, fold.closed_by, records[-1].at, woken)


def _woken(end: Commit | Pause, claim: Claim, before: _Woken) -> _Woken:
    """Return `ctx.woken` for a claim. No record states what ended a wait, but a timer never fires early."""
    if end.wait is None:
        return before if claim.iteration == end.iteration else None
    is_due = end.wait.until is not None and end.wait.until <= claim.at
    is_only_timer = not (end.wait.modes or end.wait.questions)
    return "timer" if is_due or is_only_timer else "input"


def _snapshot_during(run: RunSnapshot, turn: _RecordedTurn) -> RunSnapshot:
    """Return the run's snapshot as it was during a turn, without time limits."""
    claim = turn.fold.holder
    assert claim is not None, "a journal starts with a claim"
    stopped = turn.fold.facts.stopped
    stop = None
    if stopped is not None and stopped.iteration == claim.iteration:
        stop = StopRequest(dispatch=claim.dispatch, inputs=[])
    step = StepSnapshot(
        iteration=claim.iteration,
        attempt=claim.attempt,
        dispatch=claim.dispatch,
        head=turn.fold.head,
        woken=turn.woken,
        retry=run.step.retry,
        loop=run.step.loop,
        stop=stop,
    )
    # An export holds neither the queued message that made a run continue after its answer, nor any earlier run's calls.
    continued = turn.commit is not None and turn.commit.reason == "answered"
    fork = run.fork
    if fork is not None:
        fork = fork.model_copy(update={"calls": None})
    running = {"status": "running", "final": None, "suspended": None, "step": step, "as_try": None}
    return run.model_copy(update={**running, "conversation": run.conversation or continued, "fork": fork})


def _sub_agents(run: LoadedRun, code: Runnable, by_step: dict[str, object]) -> Iterator[tuple[LoadedRun, BaseAgent]]:
    """Yield each recorded sub-agent that the code still calls, with its current definition."""
    calls = {call.child: call for call in History(run.journal()).calls if call.child}
    for child, call in calls.items():
        agent = by_step.get(call.step or "")
        if isinstance(code, Agent) and call.step is None:
            tool = code.toolbox.get(call.name)
            if isinstance(tool, SubAgent):
                agent = tool.agent
        if child in run.below and isinstance(agent, BaseAgent):
            yield run.below[child], agent


async def _first_new_record(book: ScratchBook, run: RunSnapshot) -> Record | None:
    for record in await read_journal(book.connection, run.run, run.step_name, start=FIRST_WRITE):
        if record.kind not in _BOOKKEEPING and not is_bookkeeping(record):
            return await filled(book.connection, record)
    return None


def _failure(record: Record | None) -> str:
    """Return the error with which a record ends a turn, or "". A limit or an unknown outcome is no error."""
    match record:
        case Pause(reason="parked", over=None, cause=str(cause)):
            return cause.partition("\n")[0]
        case Commit(action="fail", error=error) if error is not None:
            return f"{error.type}: {error.message}"
        case _:
            return ""


def _describe_failure(error: Exception | None, written: Record | None) -> _Drift:
    if isinstance(error, ReplayMismatch):
        return _between(error.recorded, error.attempted)._replace(call=error.position)
    return _between("the turn continued", _failure(written))


def _between(recorded: str, attempted: str) -> _Drift:
    return _Drift(f"\n  recorded:  {recorded}\n  attempted: {attempted}")


def _describe(record: Record) -> str:
    match record:
        case Commit(action="complete"):
            return f"the end of the run, with {_shown(record.output)}"
        case Commit(action="continue"):
            return "another turn"
        case Commit():
            return f"an end by {record.action}"
        case Question():
            return f"the question {clipped(prompt_of(record), _SHOWN)!r}"
        case Timer():
            return f"the timer {record.name!r}"
        case _:
            return f"a record of kind {record.kind}"


def _shown(value: JsonValue) -> str:
    return clipped(_json(value), _SHOWN)


def _json(value: JsonValue) -> str:
    return codec.canonical(value).decode("utf-8", "backslashreplace")
