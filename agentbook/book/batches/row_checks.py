"""Checks the finished rows of an agent's batch, and asks once about all that are in doubt (internals/tries.md)."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import nullcontext

from agentbook.agents.authoring import BaseAgent, SubAgent
from agentbook.base.concurrency import for_each
from agentbook.base.edited_parts import ChangedRead, TryReason
from agentbook.base.ids import OPENING
from agentbook.base.notices import first_few, loading_display
from agentbook.book.batches.batch import Batch
from agentbook.book.batches.input_rows import with_none
from agentbook.book.checking import CheckResult, check, review
from agentbook.book.runtime.core import Core
from agentbook.book.tries import CurrentCode
from agentbook.durable.calls.rereads import AnswerDoubt, Checked, doubts_about
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.runs import storage
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection
from agentbook.reuse import reviews

_MOST_SENTENCES = 5
_WRITERS = 32

_TICK_SECONDS = 1.0
"""How long after its first check a row is checked again if every row differs, so that a time in seconds has changed."""

_MANY_ROWS = 20
"""If a read changes in this many rows, and in all of them, for the second time in a row, the batch asks."""

_VARIES = "It has changed twice in a row, so these rows might be paid for on every call."
_OPTIONS = reviews.HowToDecide("pass keep_old=True", "pass reread=True once")


class _RowChecks:
    """The checks of one call of a batch. `verdicts` has the latest of each row, by run id."""

    def __init__(self, core: Core, batch: Batch, code: CurrentCode, *, reads: bool) -> None:
        self._core = core
        self._batch = batch
        self._code = code
        self._reads = reads
        # A row that has started with NaN keeps its answer, although a model would now read null there.
        self._with_nan = {row.run for row in batch.rows if with_none(row.input) is not row.input}
        self.verdicts: dict[str, CheckResult] = {}

    async def _check(self, run: RunSnapshot, *, requests: bool = True) -> CheckResult:
        loading_display.set(nullcontext)  # the batch shows its own progress
        pace = self._batch.pace.wait
        requests = requests and run.run not in self._with_nan
        return await check(
            self._core, run, self._code, OPENING, reads=self._reads, requests=requests, before_reads=pace
        )

    async def _check_again(self, run: RunSnapshot, *, requests: bool = True) -> CheckResult:
        return await asyncio.create_task(self._check(run, requests=requests))  # with a context of its own

    async def check_each(self, runs: Sequence[RunSnapshot], *, requests: bool = True) -> None:
        tally = self._batch.tally

        async def check_row(run: RunSnapshot) -> None:
            self.verdicts[run.run] = await self._check(run, requests=requests)
            tally.unchecked -= 1

        tally.unchecked = len(runs)
        await for_each(runs, self._batch.limit, check_row)

    async def spare_varying_rows(self, runs: Sequence[RunSnapshot]) -> bool:
        """Keep rows from getting a try on every call, because a read or a request differs even from itself.

        Of the rows that differ in the same tools, or in their requests, one is checked a second time. Return True if
        requests vary.
        """
        if len(runs) > 1 and all(self.verdicts[run.run].changes for run in runs):
            await asyncio.sleep(_TICK_SECONDS)
        varying: list[RunSnapshot] = []
        for alike in self._by_difference(runs, of_reads=False):
            if (await self._check_again(alike[0])).difference != self.verdicts[alike[0].run].difference:
                varying += alike
        await self.check_each(varying, requests=False)
        for alike in self._by_difference(runs, of_reads=True):
            again = await self._check_again(alike[0], requests=alike[0] not in varying)
            if _outcomes(again) != _outcomes(self.verdicts[alike[0].run]) or self._changes_again(alike, len(runs)):
                for run in alike:
                    first = self.verdicts[run.run]
                    checked = Checked(doubts=doubts_about(first.different, _VARIES))
                    self.verdicts[run.run] = CheckResult(fresh=first.fresh, checked=checked)
        return bool(varying)

    def _by_difference(self, runs: Sequence[RunSnapshot], *, of_reads: bool) -> list[list[RunSnapshot]]:
        groups: dict[frozenset[str], list[RunSnapshot]] = {}
        for run in runs:
            verdict = self.verdicts[run.run]
            if verdict.changes and (verdict.different if of_reads else verdict.difference):
                groups.setdefault(frozenset(read.tool for read in verdict.different), []).append(run)
        return list(groups.values())

    def _changes_again(self, alike: Sequence[RunSnapshot], total: int) -> bool:
        """Return True for what a slower clock does, such as one in minutes."""
        reasons = (reason for run in alike for reason in self.verdicts[run.run].changes)
        varying = Counter(reason.tool for reason in reasons if isinstance(reason, ChangedRead) and reason.varies)
        return total >= _MANY_ROWS and total in varying.values()


def _outcomes(verdict: CheckResult) -> list[list[str]]:
    return sorted(read.identity for read in verdict.different)


async def check_rows(
    core: Core,
    batch: Batch,
    code: CurrentCode,
    runs: Collection[RunSnapshot],
    changes: Mapping[str, Sequence[TryReason]],
) -> dict[str, CheckResult]:
    """Check the finished rows for which `changes` has no edit, and return the verdicts by run id.

    A batch that keeps its old rows does not read again. It compares only requests and answers, and those of the other
    rows only if the oldest or the newest differs.
    """
    tally = batch.tally
    reads = not (batch.options.keep_old or code.why_no_check)
    finished = sorted((run for run in runs if run.status == "completed"), key=lambda run: run.created)
    unedited = [run for run in finished if not changes[run.run]]
    if batch.options.keep_old:
        await for_each(finished, _WRITERS, lambda run: reviews.keep_open(core.connection, run, OPENING))
    elif unedited and not reads and _may_read(code.agent):
        tally.reuse.append(f"Finished rows keep their recorded reads, because {code.why_no_check}.")

    checks = _RowChecks(core, batch, code, reads=reads)
    # After `keep_old` or an interrupt, the oldest and the newest row come from different code.
    checked = unedited if reads else unedited[:1] + unedited[1:][-1:]
    await checks.check_each(checked)
    if await checks.spare_varying_rows(checked):
        warn(
            "Finished rows are reused although their requests differ, because they differ in each execution, for "
            "example by a timestamp."
        )
    verdicts = checks.verdicts
    if not reads:
        if any(verdict.changes for verdict in verdicts.values()):
            await checks.check_each(unedited[1:-1])
        if not batch.options.keep_old:  # a question stays open until it is answered
            tally.doubts = {run.run: doubts for run in unedited if (doubts := reviews.open_doubts(run, [OPENING]))}
        return verdicts

    async def review_row(run: RunSnapshot) -> None:
        verdicts[run.run] = await review(core, run, OPENING, verdicts[run.run])

    await for_each(checked, _WRITERS, review_row)
    tally.doubts = {run.run: verdicts[run.run].asked for run in checked if verdicts[run.run].asked}
    _report(batch, [verdict.checked for verdict in verdicts.values() if verdict.checked and not verdict.asked])
    return verdicts


def refuse_doubts(batch: Batch) -> None:
    """Raise `AnswerInDoubt` if `check_rows` has found rows about which the user must decide."""
    tally = batch.tally
    if tally.doubts:
        positions = [str(position) for position, row in enumerate(batch.all_rows) if row.run in tally.doubts]
        rows = f"{len(tally.doubts):,} of {len(batch.rows):,} rows of batch {batch.name!r}"
        subject = f"In {rows} (at {first_few(positions, _MOST_SENTENCES)}), the answer"
        raise reviews.refusal(subject, list(tally.doubts), tally.all_doubts, _OPTIONS)


async def decide_for_rows(connection: Connection, batch: Batch, button: str) -> None:
    """Store a click, as `reviews.decide` does, for exactly the rows and results that the batch's card shows."""
    tally = batch.tally
    shown = tally.doubts
    left: dict[str, Sequence[AnswerDoubt]] = {}

    async def decide(run: str) -> None:
        await reviews.decide(connection, run, OPENING, shown[run], button)
        doubts = reviews.open_doubts((await storage.require(connection, run)).snapshot, [OPENING])
        if doubts:
            left[run] = doubts

    await for_each(list(shown), _WRITERS, decide)
    tally.doubts = left
    if shown and not left:
        tally.reuse.append("You have kept these answers. Run the cell again to get them.")


def _may_read(agent: BaseAgent) -> bool:
    if not agent.tools:
        return bool(agent.tool_code) or "function" in agent.made_of  # a `FunctionAgent` does not list its tools
    return any(tool.policy.read_only or tool.runs_code or isinstance(tool, SubAgent) for tool in agent.tools)


def _report(batch: Batch, findings: Sequence[Checked]) -> None:
    """Report the checks of reused rows: issue their warnings, and list the reads that were not executed again."""
    warnings = list(dict.fromkeys(text for checked in findings for text in checked.warnings()))
    if warnings:
        warn(f"Finished rows are reused. {' '.join(warnings[:_MOST_SENTENCES])}")
    kept = sum(bool(checked.doubts) for checked in findings)
    if kept:
        batch.tally.reuse.append(f"You have kept the answers of {kept:,} of these rows, although their results differ.")
    skipped = (item for checked in findings for item in checked.not_run.items())
    not_run = sorted({tool for tool, why in skipped if why not in ("safe", "effect")})
    if not_run:
        batch.tally.reuse.append(f"Not run again: {', '.join(not_run)}. To update their results, pass reread=True.")
