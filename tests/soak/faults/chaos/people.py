"""Who uses the fleet meanwhile: begins runs, steers and cancels them, answers for them, and looks closely."""

from __future__ import annotations

import contextlib
import random
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from soak.faults.chaos import service, slips
from soak.faults.chaos.adversary import AWAY
from soak.faults.chaos.weather import Report, Times, Weather
from soak.faults.chaos.workers import variables
from support.agents import stormy
from support.commands import run_agentbook

from agentbook import RunCancelledError, SagaAborted
from agentbook.base.errors import AgentbookError, RunEnded
from agentbook.book import Run, RunInfo, Waiting
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.durable.journal.records import (
    Claim,
    Commit,
    EffectKey,
    Record,
    StepAttempt,
    StepError,
    StepValue,
    ToolIntent,
    ToolResult,
)
from agentbook.durable.runs import storage
from agentbook.durable.runs.pending import waiting_in
from agentbook.jetstream.client.streams import JOURNAL

STUCK = 240.0
"""Seconds without a blow after which a run that has not ended never will. Two lost timers can take 180."""


class Ledger:
    """Every effect outside the journals, by the run that it belongs to."""

    def __init__(self, path: Path, report: Report) -> None:
        path.touch()
        self._path = path
        self._report = report
        self._read = 0
        self._done: defaultdict[str, list[tuple[str, str]]] = defaultdict(list)

    def of(self, run: str) -> list[tuple[str, str]]:
        """What was done and undone for a run and its sub-agents, in order: (``do`` or ``undo``, name)."""
        self.read_on()
        return self._done[run]

    def read_on(self) -> None:
        """Read the new lines; an effect that has happened before is a violation."""
        with self._path.open() as ledger:
            ledger.seek(self._read)
            new = [line for line in ledger if line.endswith("\n")]
        self._read += sum(map(len, new))
        for line in new:
            what, effect = line.split()
            whose, _, name = effect.partition("/")
            done, entry = self._done[whose.partition("~")[0]], (what, name if "~" not in whose else effect)
            if what == "do" and entry in done:
                self._report.violated(f"happened twice: {effect}")
            self._report.effects += what == "do"
            done.append(entry)


@dataclass(slots=True)
class Cast:
    """One run, and what a person does to it.

    Attributes:
        cancels: seconds after its start at which it is cancelled, None for never.
        told: how much of `stormy.TOLD` a reader was told, or of `service.MESSAGES` a chat.
    """

    run: str
    kind: str
    cancels: float | None
    begun: float = 0.0
    told: int = 0
    cancelled: bool = False


def cast_of(weather: Weather, number: int) -> Cast:
    rng = random.Random(f"{weather.seed} {number}")
    left_out = slips.KINDS if weather.is_orderly else ()  # they need an operator even without a blow
    kind = rng.choice(sorted(service.KINDS.keys() - left_out))
    is_cancelled = rng.random() < 0.2 and not weather.is_orderly
    return Cast(f"r{number}", kind, rng.uniform(0.2, 6.0) if is_cancelled else None)


class People:
    """The users and the operator: they start runs, send messages, cancel runs and resolve unknown outcomes.

    Attributes:
        halted: in an orderly storm, the conversations that wait for `resume_all`. They are not in `casts` meanwhile.
    """

    def __init__(
        self, book, url: str | None, provider: service.Provider, folder: Path, report: Report, times: Times
    ) -> None:
        self._weather = report.weather
        self._times = times
        self._book = book
        self._url = url
        self._provider = provider
        self._folder = folder
        self._ledger = Ledger(folder / "ledger", report)
        self._report = report
        self._begun = 0
        self._asked: dict[tuple[str, str, str], float] = {}
        self.casts: dict[str, Cast] = {}
        self._has_resumed = False
        self.halted: dict[str, Cast] = {}
        self.kept: list[str] = []
        self.purged: list[str] = []

    def begin(self) -> None:
        """Begin runs until as many are under way as may be. At a pace they come in batches: a blow shall meet many."""
        if self._weather.pace:
            if time.monotonic() < self._times.next_batch:
                return
            batch = self._weather.parallel - len(self.casts)
            self._times.next_batch = time.monotonic() + 60 * batch / self._weather.pace
        while len(self.casts) < self._weather.parallel and not self.all_begun:
            cast = cast_of(self._weather, self._begun)
            what = service.KINDS[cast.kind]
            snapshot = first_snapshot(
                what, cast.run, cast.run, book=self._book.core.id, conversation=cast.kind == "chat"
            )
            self._patiently(
                lambda snapshot=snapshot: self._book.core.service.call(self._book._starter.create, snapshot)
            )
            self._begun += 1
            cast.begun = time.monotonic()
            self.casts[cast.run] = cast
            self._times.oldest_run = self._times.oldest_run or cast.begun

    @property
    def all_begun(self) -> bool:
        return bool(self._weather.runs) and self._begun >= self._weather.runs

    def look(self) -> None:
        """Look at each run once, and do what is due."""
        self._ledger.read_on()
        halted = []
        for cast in list(self.casts.values()):
            run = Run(self._book, cast.run)
            info = self._patiently(lambda run=run: run.info)
            is_outage = service.OUTAGE in (info.cause or "")
            if is_outage and (info.status == "halted" or info.ended is not None):
                self._report.outlasted += 1
                self._provider.come_back()
            if info.ended is not None:
                del self.casts[cast.run]
                self._report.ended[f"{cast.kind} {info.status}"] += 1
                self._verify(cast, info.status)
                self._put_away(cast.run)
            elif time.monotonic() > max(cast.begun, self._times.blow) + STUCK:
                del self.casts[cast.run]
                self._report.violated(f"{cast} is stuck: {info}")
                self._keep_journal(run)
            elif info.status == "halted" and self._weather.is_orderly:
                self._set_aside(cast, run, info)
            elif cast.cancels is not None and not cast.cancelled and time.monotonic() > cast.begun + cast.cancels:
                cast.cancelled = True
                self._patiently(run.cancel)
            elif info.status == "halted" and is_outage:
                self._patiently(run.resume)
            elif info.status == "halted":
                halted.append(run)
            elif cast.kind in slips.AGENTS and info.status == "waiting":
                self._deny(run)
            elif cast.kind == "chat" and info.status == "waiting":
                self._converse(cast, run)
            elif cast.kind == "reader" and cast.told < len(stormy.TOLD):
                said, id_ = stormy.TOLD[cast.told], f"{cast.run}-{cast.told}"
                with contextlib.suppress(RunEnded):
                    self._patiently(lambda run=run, said=said, id_=id_: run.steer(said, request_id=id_))
                cast.told += 1
        self._times.oldest_run = min((cast.begun for cast in self.casts.values()), default=None)
        for run in halted:
            self._answer(run)

    def _converse(self, cast: Cast, run: Run) -> None:
        """Send the next message once the last one is answered. After the last answer, close the conversation."""
        if len(answers_in(self._patiently(run.journal))) <= cast.told:
            return
        if cast.told == len(service.MESSAGES):
            self._patiently(run.cancel)
            return
        message = service.MESSAGES[cast.told]
        with contextlib.suppress(RunEnded):
            self._patiently(lambda: run.follow_up(message, request_id=message))
        cast.told += 1

    def _deny(self, run: Run) -> None:
        """Deny each call that may repeat an earlier one."""
        for item in self._patiently(lambda: run.pending(0)):
            if item.kind == "approval":
                with contextlib.suppress(RunEnded):
                    self._patiently(lambda item=item: run.deny(item.subject))

    def _set_aside(self, cast: Cast, run: Run, info: RunInfo) -> None:
        """Leave a halted run of an orderly storm alone. Only the provider may halt one, before `resume_all`."""
        del self.casts[cast.run]
        if service.OUTAGE in (info.cause or "") and not self._has_resumed:
            self.halted[cast.run] = cast
            return
        pending = [f"{item.kind} {item.name}: {item.cause}" for item in self._patiently(lambda: run.pending(0))]
        self._report.violated(f"{cast} has halted: {pending}")
        self._keep_journal(run)
        self._patiently(run.cancel)  # so that `resume_all` does not find it

    def resume_all(self) -> None:
        """Run `agentbook resume --all`, after which every halted conversation must come to its end."""
        self._report.say(f"resume --all, for {len(self.halted)} conversations")
        self._has_resumed = True
        command = run_agentbook("resume", "--all", env=variables(self._book.settings, self._url))
        if command.returncode != 0:
            self._report.violated(f"resume --all has failed: {command.stdout}{command.stderr}")
        self._times.blow = time.monotonic()  # the time after which a run is stuck starts again
        self.casts, self.halted = self.halted, {}

    def _answer(self, run: Run) -> None:
        """Say what the ledger says; that nothing happened, only once whoever may still be at it has had the time."""
        for each in self._patiently(lambda: self._book.core.call(halts, run.id)):
            asked = self._asked.setdefault((run.id, each.subject, each.since), time.monotonic())
            certain = time.monotonic() > max(asked, self._times.bad_day) + 2 * self._weather.ack_wait + 4
            name = each.input["name"] if each.name.startswith("send") else each.name.rpartition("/")[2]
            happened = ("do", name) in self._ledger.of(each.run)
            if not (happened or certain):
                continue
            said = {"error": "full"} if happened and name == "full" else {"value": f"{each.run}/{name}"}
            try:
                run.resolve(each.subject, **(said if happened else {"did_not_happen": True}), min_age=0)
                self._report.people += 1
            except AgentbookError as error:
                # It went on meanwhile, or the server is away: what is still halted is found again.
                print(f"not resolved: {each.run} {each.subject}: {error!r}", file=sys.stderr)

    def _verify(self, cast: Cast, status: str) -> None:
        run = self._patiently(lambda: self._book.get(cast.run))
        violations = []
        report = self._patiently(run.check)
        if not report:
            violations.append(f"{cast}: {report}")
        done = self._ledger.of(cast.run)
        effects = [name for what, name in done if what == "do"]
        records = self._patiently(run.journal)
        if cast.kind == "chat" and status == "cancelled":
            answers, expected = answers_in(records), service.answers(cast.run)
            if answers != (expected[: len(answers)] if cast.cancelled else expected):
                violations.append(f"{cast}: answered {answers}")
        elif status == "completed":
            answer = self._patiently(lambda: run.wait(30))
            expected = slips.expected if cast.kind in slips.KINDS else stormy.expected
            if answer != expected(cast.kind, cast.run) or cast.kind == "trip":
                violations.append(f"{cast}: answered {answer!r}")
        elif (cast.kind, status) != ("trip", "aborted") and not (cast.cancelled and status == "cancelled"):
            violations.append(f"{cast}: {status}: {self._why(run)}")
        may_lack = cast.cancelled or (cast.kind in (*stormy.UNRESOLVED, *slips.AGENTS) and not self._weather.is_orderly)
        names = sorted(effect.rpartition("/")[2] for effect in effects)
        if not may_lack and cast.kind in service.EFFECTS and names != sorted(service.EFFECTS[cast.kind]):
            violations.append(f"{cast}: {status}, but what happened is {done}")
        if cast.kind == "trip":
            undone = [name for what, name in done if what == "undo"]
            if not self._weather.is_orderly:
                undone = list(dict.fromkeys(undone))  # a crash may repeat a compensation
            if undone != [name for name in reversed(effects) if name != "full"]:
                violations.append(f"{cast}: {status}, undone is {undone} of {effects}")
        if self._weather.is_orderly:
            violations += [f"{cast}: {item.kind} {item.name}" for item in self._patiently(lambda: run.pending(0))]
            if any(isinstance(record, Commit) and record.reason == "restart_limit" for record in records):
                violations.append(f"{cast}: an attempt has ended at the restart limit")
        if cast.kind == "tally":
            booked = stormy.booked(records)
            if effects != (booked[: len(effects)] if cast.cancelled else booked):
                violations.append(f"{cast}: what happened is {effects}, but its draws come to {booked}")
        holders = Counter((record.step, record.iteration) for record in records if isinstance(record, Claim))
        self._report.takeovers += sum(count - 1 for count in holders.values())
        if not cast.cancelled:
            violations += [f"{cast}: {call}" for call in thrown_away(records)]
        for violation in violations:
            self._report.violated(violation)
        if violations:
            self._keep_journal(run)

    def _keep_journal(self, run: Run) -> None:
        """Before the purge: what became of it is all that there is to learn from."""
        lines = [record.encode() for record in self._patiently(run.journal)]
        (self._folder / f"{run.id}.journal").write_bytes(b"\n".join(lines))

    def _why(self, run) -> str:
        try:
            return repr(run.wait(30))
        except (RunCancelledError, SagaAborted, AgentbookError) as error:
            return repr(error)

    def _put_away(self, run: str) -> None:
        """Purge two of three: that too must hold while the storm goes on, and the store stays small."""
        if self._report.ended.total() % 3 == 0:
            self.kept.append(run)
        else:
            self._patiently(lambda: self._book.purge(run))
            self.purged.append(run)

    def _patiently(self, call: Callable):
        """Again while the server is away: each of these may be said twice."""
        asked = time.monotonic()
        while True:
            try:
                return call()
            except AWAY:
                if time.monotonic() > max(asked, self._times.blow) + STUCK:
                    raise
                time.sleep(0.5)

    def last_look(self) -> None:
        """After the end of every process: nothing came late."""
        self._ledger.read_on()
        for run in map(self._book.get, self.kept):
            if not (report := run.check()) or run.status == "purged":
                self._report.violated(f"{run.id}, at the end: {run.status}, {report}")
        left = self._book.core.call(tombstones)
        for run in self.purged:
            if left.get(run, 0) > 1:
                self._report.violated(f"{run}: {left[run]} records came back after its purge")


def answers_in(records: list[Record]) -> list[object]:
    """Return the answers of a conversation. A Pydantic AI agent commits one turn for each."""
    return [record.output for record in records if isinstance(record, Commit) and record.advancing]


def thrown_away(records: list[Record]) -> Iterator[str]:
    """The unsafe calls that were left in doubt by a process that was neither killed nor taken over.

    The journal tells: the very next claim is that of the same process. So a slow machine causes no alarm.
    """
    holder, under_way = None, {}
    for record in records:
        match record:
            case Claim():
                if record.worker == holder:
                    yield from (f"{holder} lives, and has not said how {name} ended" for name in under_way.values())
                holder, under_way = record.worker, {}
            case ToolIntent(replay="unsafe", child=None):
                under_way[record.position] = record.name
            case StepAttempt(once=EffectKey(entry=int())):
                pass  # a duplicate executes nothing, and is in doubt as long as the owner of its key is
            case StepAttempt(replay="unsafe"):
                under_way[record.name] = record.name
            case ToolResult(interrupted=None):
                under_way.pop(record.position, None)
            case StepValue() | StepError(outcome="failed" | "not_started"):
                under_way.pop(record.name, None)


async def halts(connection, run: str) -> list[Waiting]:
    """The calls of one run of which nobody knows how they ended; `Book.pending` would read all runs there ever were."""
    current = await storage.load(connection, run)
    return [each async for each in waiting_in(connection, current.snapshot) if each.kind == "halt"]


async def tombstones(connection) -> dict[str, int]:
    """How many records the journal of each run without sub-agents has."""
    found = {}
    async for stored in connection.read(JOURNAL, connection.names.subject("journal", ">")):
        run = stored.subject.split(".")[-2]
        found[run] = found.get(run, 0) + 1
    return found
