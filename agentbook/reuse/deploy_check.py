"""Predict what new code would do with an open run, for `agentbook check-deploy`.

The run's current turn gets a dry run. Pending approvals are granted in its scratch book, so the replay also covers the
code that follows them.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Literal

from agentbook.agents.authoring import Runnable
from agentbook.agents.worker.who_executes_a_run import KnownCode, has_version
from agentbook.base.errors import (
    AgentbookError,
    JournalError,
    JournalUnavailable,
    OperationRejected,
    Settled,
    UsageError,
)
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.calls.provenance import provenance_of
from agentbook.durable.calls.replay.replay_check import ReplayCheck
from agentbook.durable.calls.scopes import Scope
from agentbook.durable.journal.approval_requests import approval_id
from agentbook.durable.journal.records import Commit, Pause
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.runs import answers, storage
from agentbook.durable.runs.pending import waiting_in
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection
from agentbook.reuse.dry_run import DryRun
from agentbook.reuse.scratch_book import FIRST_WRITE, Overlay

Outlook = Literal["continues", "asks", "pinned", "skipped", "halts", "unchecked"]

_USES_BOOK = "the code uses the book outside of a step, for example with agentbook.current(), and a check opens none"


def refuse_book_in_deploy_check() -> None:
    """Raise UsageError in a check, which could write through a book. Its run is unchecked even if this is caught."""
    check = _Check.innermost()
    if check is not None:
        check.uses_book = True
        raise UsageError(_USES_BOOK)


@dataclass(frozen=True, slots=True)
class Prediction:
    """What a deploy would do with a run. docs/operations/upgrade.md defines the outlooks."""

    run: str
    type: str
    outlook: Outlook
    reason: str = ""


async def predict(connection: Connection, known: KnownCode, redactor: Redactor, run: RunSnapshot) -> Prediction:
    """Replay an open root run against the code that `known` has registered. Call it on a `UserLoop`."""
    outlook, reason = await _outlook(connection, known, redactor, run)
    if run.shown.status == "halted" and outlook not in ("pinned", "skipped"):
        outlook = "skipped"
        reason = f"it is halted already. With this code: {reason or 'its replay succeeds'}"
    return Prediction(run.run, run.type, outlook, redactor.text(reason))


async def _outlook(
    connection: Connection, known: KnownCode, redactor: Redactor, run: RunSnapshot
) -> tuple[Outlook, str]:
    registered = known.registered.get(run.type)
    if registered is None or run.driver != "worker":
        if run.exported is None:
            return "skipped", "its code belongs to a script, a notebook or a remote worker"
        return "unchecked", f"the code has no `{run.type}`. If other workers serve it, leave it out with --types"
    if not has_version(registered, run):
        return "pinned", f"it needs a worker with version {run.version} of `{run.type}`"
    task = known.successor(run) or known.exported_for(run)
    if task is None:
        return "halts", f"it is bound to another definition of `{run.type}`, and halts once no process has that code"
    for _ in range(3):
        try:
            return await _Check(connection, redactor, run, task).outlook()
        except Settled:  # a worker has advanced the run since its snapshot was read
            run = (await storage.require(connection, run.run)).snapshot
        except JournalUnavailable:
            raise
        except JournalError as error:
            return "halts", str(error)
        except AgentbookError as error:
            return "unchecked", str(error)
        if run.ended:
            return "skipped", "it has ended"
    return "unchecked", "it kept advancing during the check"


class _Check(Scope):
    """The dry run of one open run, and what it predicts. It encloses the replayed code."""

    def __init__(self, connection: Connection, redactor: Redactor, run: RunSnapshot, code: Runnable) -> None:
        self.uses_book = False
        self._live = connection
        self._scratch = Overlay(connection)
        self._redactor = redactor
        self._run = run
        self._code = code
        self._dry_run = DryRun(self._scratch, redactor, run, code)

    async def outlook(self) -> tuple[Outlook, str]:
        if not await self._has_turn_to_replay():
            return "continues", ""
        await self._grant_approvals()
        with self:
            async with self._dry_run.replayed(lambda: bool(self._halt()) or not self._doubt()):
                halt = self._halt()
                doubt = self._doubt()
        if self.uses_book:
            return "unchecked", _USES_BOOK
        if halt:
            return "halts", halt
        if doubt and (self._code.code != self._run.digest or provenance_of(self._code).changes(self._run.made_by)):
            return "unchecked", doubt
        reworded = self._reworded()
        if reworded:
            return "asks", f"question {reworded!r} has changed, so it is asked again"
        return "continues", ""

    async def _has_turn_to_replay(self) -> bool:
        run = self._run
        last = await storage.last_record(self._live, run.run, run.step_name)
        is_agent = run.what == "agent"  # other code may act before it opens the journal of a new turn
        if isinstance(last, Commit) and last.advancing:
            return is_agent and last.iteration < run.step.iteration
        return is_agent or last is not None

    async def _grant_approvals(self) -> None:
        answer = partial(answers.answer, self._scratch.connection, by=None, reason=None, redactor=self._redactor)
        async for item in waiting_in(self._live, self._run):
            with suppress(OperationRejected):  # it has just been answered, or has timed out
                if item.kind == "approval":
                    await answer(item.run, approval_id(item.subject), True)
                elif item.kind == "question" and item.schema == {"type": "boolean"}:
                    await answer(item.run, item.subject, True)

    def _halt(self) -> str | None:
        """Return why the code has halted a turn. A limit or an unknown outcome halts the old code too."""
        for journal in reversed(self._dry_run.journals):
            for failure in journal.writer.fold.facts.failed.values():
                if failure.seq >= FIRST_WRITE and not self._run.rolling_back:
                    return f"its saga is rolled back after {failure.cause.type}: {failure.cause.message}"
            match journal.writer.fold.closed_by:
                case Pause(reason="parked", over=None, cause=cause):
                    return cause
                case Commit(action="fail", retriable=True, error=error) if error is not None:
                    return f"the attempt fails with {error.type}: {error.message}"
                case _:
                    pass
        return None

    def _doubt(self) -> str | None:
        """Return why the replay has not shown that the code matches every recorded unsafe call."""
        if not self._dry_run.journals:
            return "the code did not open its journal in time"
        doubts = map(self._doubt_about, self._dry_run.journals)
        return next(filter(None, doubts), None)

    def _doubt_about(self, journal: TurnJournal) -> str | None:
        fold = journal.writer.fold
        held = [call for call in self._dry_run.held if call.journal is journal]
        if journal.execution:
            unmatched = ReplayCheck(journal.execution, journal, "").state().unmatched
            if unmatched:
                where = f"needs the result of the new call {held[0].name!r}" if held else "waits"
                return f"the code {where} before it has replayed step {unmatched!r}"
        unsafe_steps = [name for name, step in fold.facts.steps.items() if step.marker]
        for call in held:
            if any(name.startswith(f"{call.key}/") for name in unsafe_steps):
                return f"tool {call.name!r} has unsafe steps, which only a call of that tool would replay"
        has_sub_agent = any(other.writer.parent is journal.writer for other in self._dry_run.journals)
        if not (held or fold.closed_by or has_sub_agent):
            return f"the replay of run {journal.writer.place.run} did not finish in time"
        return None

    def _reworded(self) -> str | None:
        """Return a question that the replay has asked again, instead of one that is recorded and still unanswered."""
        for journal in self._dry_run.journals:
            facts = journal.writer.fold.facts
            unanswered = facts.questions.keys() - facts.answers.keys()
            for question in facts.questions.values():
                if question.seq >= FIRST_WRITE and question.asked in unanswered:
                    return question.asked
        return None
