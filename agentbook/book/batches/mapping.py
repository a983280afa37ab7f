"""`book.map()` and `book.evaluate()`: one run for each row of a table, a limited number at a time."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Coroutine, Generator, Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from agentbook.agents.authoring import Runnable
from agentbook.agents.authoring.runnables import prepare
from agentbook.agents.worker.event_loops import within_run
from agentbook.agents.worker.forks import fork_of_nothing, refuse_in_fork
from agentbook.agents.worker.who_executes_a_run import Started
from agentbook.base import codec, system
from agentbook.base.errors import MissingExtra
from agentbook.base.ids import first_run_of_row
from agentbook.base.wrappers import ForeignAgent
from agentbook.book.batches.batch import Batch, BatchRow, read_table
from agentbook.book.batches.rows import for_each, read_existing, read_result
from agentbook.book.cells.run_blocks import InCells
from agentbook.book.reading.export import live_views
from agentbook.book.reading.outcome import settled, until
from agentbook.book.runtime.loop_thread import (
    awaited,
    interrupted,
    process_kind,
    refuse_on_our_loops,
    stop_button,
    waited,
)
from agentbook.book.starting import Starting, check_startable, is_read_only
from agentbook.durable.calls.named.other_runs import admit_run, leave_calling_code
from agentbook.durable.journal.approval_requests import call_in
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.runs import control
from agentbook.durable.runs.budgets import Budget
from agentbook.durable.runs.pending import asked_by, waiting_in
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.durable.runs.timers import now_of
from agentbook.durable.runs.wake_conditions import later
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.outages import be_patient

if TYPE_CHECKING:
    import pandas as pd
    from pydantic_evals import Dataset
    from pydantic_evals.reporting import EvaluationReport

    from agentbook.book.batches.evaluation import Report

T = TypeVar("T")

_LONGEST_WAIT = 60.0
"""A row keeps its place while it waits for a timer that is due within this many seconds, such as a retry's."""


class IncompleteRows(Exception):
    """Some rows of a batch have not completed. `rows` has the status and error of each, by its first run id."""

    def __init__(self, rows: dict[str, tuple[str | None, str | None]]) -> None:
        super().__init__(f"{len(rows)} of the batch's rows did not complete")
        self.rows = rows

    def restore(self, batch: Batch) -> None:
        for row in batch.rows:
            if row.run in self.rows:
                row.status, row.error = self.rows[row.run]
                batch.count(row, earlier=True)


class Batches(InCells, Starting):
    """The methods of `Book` that run many inputs."""

    def map(
        self,
        what: Runnable | ForeignAgent,
        inputs: Iterable[object],
        *,
        name: str,
        times: int = 1,
        limit: int = 8,
        per_minute: float | None = None,
        budget: Budget | None = None,
        keep_old: bool = False,
        append: bool = False,
        progress: bool = True,
    ) -> pd.DataFrame:
        """Run an agent or workflow once for each input, and return the results as a DataFrame. The runs are real.

        Each row is a run, identified by `name` and its input. Calling `map` again, for example after a crash or an
        interrupt, reads the rows that have ended, resumes those that are interrupted or halted, and starts the rest.
        A failed row starts again, unless it has made an unsafe call.

        A row that halts or fails does not stop the others. Neither does one that waits for an answer, an input, or a
        timer more than a minute away: it is returned as ``waiting``. But if the first five new rows all halt or fail
        with one type of error, the other new rows are ``skipped``, with a warning.

        Args:
            what: An agent, a workflow, a handler, or another library's agent.
            inputs: A list, a dict, a Series or a DataFrame, whose rows are passed as dicts. Duplicates run, too.
            name: Identifies the batch in this book. Use another name to run the same inputs again.
            times: The number of runs for each input.
            limit: The maximum number of rows in flight.
            per_minute: The maximum number of rows started per minute, evenly spaced. A row may make several requests.
            budget: The limit on each row's model usage.
            keep_old: Accept rows from an earlier version of the agent, and say in the column ``changed`` what differs.
            append: Declare that new rows are new work, although `inputs` omits earlier rows that have made unsafe
                calls or are unfinished.
            progress: Show a card in a notebook, or a bar on a terminal.

        Returns:
            The columns ``input``, ``output``, ``status``, ``error``, ``tokens``, ``cost``, ``seconds`` and ``run`` (the
            run id), with the index of `inputs`. With `times`, each label is repeated, and ``repetition`` counts from 1.

        Raises:
            OperationRejected: (``run_conflict``) The agent or the structure of the inputs has changed since `name` was
                used, or a new row may be an edited one that made unsafe calls. Nothing was started.
            ValueNotJournalable: An input cannot be serialized. Nothing was started.
            ConfigError: An argument is invalid, or pandas is not installed.

        Example:
            >>> def classify(book, agent, tickets):
            ...     return tickets.assign(topic=book.map(agent, tickets["text"], name="topics-v1")["output"])
        """
        refuse_on_our_loops("book.map()")
        batch, index = _table_batch(what, inputs, name, times, limit, per_minute, budget, keep_old, append)
        self.core.service.call(admit_run, name, read_only=is_read_only(what))
        with self._showing(batch, progress):
            _block_on(self.core.service.submit(self._wait_for_rows(batch, budget, blocking=True)), batch)
        return batch.frame(index)

    async def amap(
        self,
        what: Runnable | ForeignAgent,
        inputs: Iterable[object],
        *,
        name: str,
        times: int = 1,
        limit: int = 8,
        per_minute: float | None = None,
        budget: Budget | None = None,
        keep_old: bool = False,
        append: bool = False,
        progress: bool = True,
    ) -> pd.DataFrame:
        """Run a batch without blocking the event loop. See `map`.

        Cancelling this call starts no further rows. The rows in flight continue.
        """
        batch, index = _table_batch(what, inputs, name, times, limit, per_minute, budget, keep_old, append)
        await admit_run(name, read_only=is_read_only(what))
        with self._showing(batch, progress):
            await self._wait_for_rows(batch, budget)
        return batch.frame(index)

    def evaluate(
        self,
        what: Runnable | ForeignAgent,
        dataset: Dataset[Any, Any, Any],
        *,
        name: str,
        live: Iterable[str] = (),
        pretend: Mapping[str, object] | None = None,
        times: int = 1,
        limit: int = 8,
        per_minute: float | None = None,
        budget: Budget | None = None,
        keep_old: bool = False,
        append: bool = False,
        progress: bool = True,
    ) -> EvaluationReport[Any, Any, Any]:
        """Run an agent or workflow on a pydantic-evals dataset without its effects, and return the scored report.

        This is `map` with the rules of a fork: only models, read-only calls and the calls named in `live` run. Any
        other tool or step ends its case as a failure, ``wanted refund(order=42)``, and so does a question. Code outside
        tools and steps is not held.

        Cases and judgements are journaled. Calling `evaluate` again with the same name makes only those that are
        missing, and judges a case again only if its expected output, its metadata or the evaluator has changed.

        Args:
            what: An agent, a workflow, or another library's agent.
            dataset: The cases and evaluators. An evaluator finds the id of a case's run in ``ctx.attributes["run"]``.
            name: Identifies the evaluation in this book. Use another name to run the cases again.
            live: The names of the tools and steps that run for real.
            pretend: The values that tools and steps return instead of running, by name.
            times: As in `map`, like `limit`, `per_minute`, `budget`, `keep_old`, `append` and `progress`.

        Raises:
            OperationRejected: (``run_conflict``) The agent, `live` or `pretend` has changed since `name` was used.
            UsageError: `what` is a handler, whose effects cannot be held.
            ConfigError: An argument is invalid, or the ``evals`` extra is not installed.

        Example:
            >>> from pydantic_evals import Case, Dataset
            >>> dataset = Dataset(name="refunds", cases=[Case(inputs="Refund order 42.")])
            >>> report = book.evaluate(agent, dataset, name="billing-v1", pretend={"refund": "ok"})
            >>> report.cases[0].output
            'Order 42 is refunded.'
        """
        refuse_on_our_loops("book.evaluate()")
        batch = self._case_batch(
            what,
            dataset,
            name,
            live,
            pretend,
            budget,
            times=times,
            limit=limit,
            per_minute=per_minute,
            keep_old=keep_old,
            append=append,
        )
        if batch.fork and batch.fork.live:
            self.core.service.call(admit_run, name, read_only=is_read_only(batch.what))
        with self._showing(batch, progress):
            _block_on(self.core.service.submit(self._wait_for_rows(batch, budget, blocking=True)), batch)
            report = _block_on(self.core.user.submit(self._judge(batch, dataset)), batch)
        return self._with_card(report, batch, progress)

    async def aevaluate(
        self,
        what: Runnable | ForeignAgent,
        dataset: Dataset[Any, Any, Any],
        *,
        name: str,
        live: Iterable[str] = (),
        pretend: Mapping[str, object] | None = None,
        times: int = 1,
        limit: int = 8,
        per_minute: float | None = None,
        budget: Budget | None = None,
        keep_old: bool = False,
        append: bool = False,
        progress: bool = True,
    ) -> EvaluationReport[Any, Any, Any]:
        """Evaluate without blocking the event loop. See `evaluate`.

        Cancelling this call starts no further cases. The cases in flight continue.
        """
        batch = self._case_batch(
            what,
            dataset,
            name,
            live,
            pretend,
            budget,
            times=times,
            limit=limit,
            per_minute=per_minute,
            keep_old=keep_old,
            append=append,
        )
        if batch.fork and batch.fork.live:
            await admit_run(name, read_only=is_read_only(batch.what))
        with self._showing(batch, progress), stop_button(_stopped(batch)):
            await self._wait_for_rows(batch, budget)
            report = await self._judge(batch, dataset)
        return self._with_card(report, batch, progress)

    def _case_batch(
        self,
        what: Runnable | ForeignAgent,
        dataset: Dataset[Any, Any, Any],
        name: str,
        live: Iterable[str],
        pretend: Mapping[str, object] | None,
        budget: Budget | None,
        **options: Any,
    ) -> Batch:
        try:
            from agentbook.book.batches.evaluation import inputs_of, name_rows, warn_of_lost_metrics
        except ImportError as error:
            raise MissingExtra("book.evaluate()", "evals") from error
        fork = fork_of_nothing(self.core.redactor, live, pretend)
        code = check_startable(what, budget=budget)
        parts = {"live": fork.live, "pretend": codec.digest(fork.pretend)}
        batch = Batch(name, code, inputs_of(dataset), fork=fork, parts=parts, **options)
        name_rows(batch, dataset)
        warn_of_lost_metrics(batch)
        return batch

    async def _judge(self, batch: Batch, dataset: Dataset[Any, Any, Any]) -> Report:
        from agentbook.book.batches.evaluation import report_on  # lazy: it needs an extra

        return await report_on(batch, dataset, self.once)

    def _with_card(self, report: Report, batch: Batch, is_shown: bool) -> Report:
        if process_kind() == "kernel":
            shown_in = _cell_execution() if is_shown else None
            report.display = partial(self._display_again, batch, shown_in)
        return report

    def _display_again(self, batch: Batch, shown_in: object) -> None:
        if shown_in != _cell_execution():
            self._display(batch)

    def _display(self, batch: Batch) -> Callable[[], object]:
        """Display a batch's card in the current cell, and return the function that refreshes it."""
        from agentbook.book.batches.progress import display_static  # lazy: it loads the views

        if "batch" in live_views and not self.core.service.closing:
            return live_views["batch"](self, batch)
        return display_static(batch)

    @contextmanager
    def _showing(self, batch: Batch, progress: bool) -> Generator[None]:
        """Check that a batch may start, and show its progress during the block."""
        from agentbook.book.batches.progress import bar, refreshing  # lazy: it loads the views

        self.core.check_open()
        refuse_in_fork("run a batch", "")
        # At Python's default threshold, a batch spends a tenth of its time in collections that find nothing.
        with system.collecting_garbage_rarely(), ExitStack() as displays:
            if progress:
                is_kernel = process_kind() == "kernel"
                displays.enter_context(refreshing(self._display(batch)) if is_kernel else bar(batch))
            try:
                yield
            finally:
                batch.is_over = True

    def _wait_for_rows(
        self, batch: Batch, budget: Budget | None, *, blocking: bool = False
    ) -> Coroutine[Any, Any, None]:
        """Return a coroutine that executes a batch. A calling run records which rows have not completed.

        That record is an error: its replay leaves those rows alone, because the code may have done their work since.
        """
        started = self.core.definitions.as_started(batch.what)
        context = copy_context()  # the rows belong to the caller, not to the step that waits for them
        is_executed = False

        async def execute() -> None:
            nonlocal is_executed
            is_executed = True
            work = self._execute(batch, started, {"budget": budget, "fork": batch.fork})
            await awaited(context.run(self.core.service.submit, work), _stopped(batch))

        async def execute_and_check() -> None:
            await execute()
            incomplete = [row for row in batch.rows if row.status != "completed"]
            rows = {first_run_of_row(row.run): (row.status, row.error) for row in incomplete}
            if rows:
                raise IncompleteRows(rows)

        inputs = codec.digest([row.run for row in batch.rows])
        waiting = self._wait_for_run(batch.name, execute_and_check, inputs=inputs, blocking=blocking)

        async def finish() -> None:
            try:
                await waiting
            except IncompleteRows as incomplete:
                if not is_executed:
                    incomplete.restore(batch)
            if not is_executed:
                await execute()

        return finish()

    async def _execute(self, batch: Batch, started: Started, modes: dict[str, Any]) -> None:
        be_patient()
        leave_calling_code()
        async with self.core.worker.room_for_others(within_run(self.core.id)):
            rows: list[BatchRow] = await read_existing(self, batch)
            if not rows:
                return
            await asyncio.to_thread(prepare, batch.what, self.core.redactor)
            pace = _Pace(batch.per_minute)

            async def execute(row: BatchRow) -> None:
                if batch.fatal_row or (row.is_new and batch.is_failing):
                    return
                await pace.wait()
                with self._first(batch.what, row.input, row.run, batch.labels, None, modes) as first:
                    # Shielded: a cancellation between its two writes would leave a run that no worker executes.
                    is_new = await asyncio.shield(self._start(first, started))
                row.is_started = True
                await read_result(self.core.connection, row, await _until_idle(self.core.connection, row.run, is_new))
                batch.count(row, earlier=False)

            # Failures are often quicker than answers, so a row that was still in flight may lift the stop.
            while rows and not batch.is_failing:
                await for_each(rows, batch.limit, execute)
                rows = [row for row in rows if row.status is None]
            if rows:
                _skip(batch, rows)


def _block_on(work: Future[T], batch: Batch) -> T:
    try:
        return waited(work)
    except KeyboardInterrupt:
        raise interrupted(_stopped(batch)) from None
    finally:
        work.cancel()


def _skip(batch: Batch, rows: Sequence[BatchRow]) -> None:
    failed = batch.fatal_row or next(row for row in batch.rows if row.is_new and row.is_started)
    reason = "a tool is not journaled" if batch.fatal_row else "its first rows all failed with one type of error"
    error = (failed.error or "").partition("\n")[0]
    for row in rows:
        row.status = "skipped"
        row.error = f"The batch stopped, because {reason}."
        batch.count(row, earlier=True)
    warn(
        f"Batch {batch.name!r} skipped {len(rows):,} of {len(batch.rows):,} rows, because {reason}. "
        f"See run {failed.run}: {error:.300}\nFix the cause, and run the batch again. It continues with the rest."
    )


def _table_batch(
    what: Runnable | ForeignAgent,
    inputs: Iterable[object],
    name: str,
    times: int,
    limit: int,
    per_minute: float | None,
    budget: Budget | None,
    keep_old: bool,
    append: bool,
) -> tuple[Batch, pd.Index[Any]]:
    values, index = read_table(inputs)
    code = check_startable(what, budget=budget)
    batch = Batch(name, code, values, times=times, limit=limit, per_minute=per_minute, keep_old=keep_old, append=append)
    return batch, index


def _cell_execution() -> object:
    """Return the id of the kernel's request to execute the current cell."""
    return sys.modules["IPython"].get_ipython().get_parent().get("msg_id", "")


def _stopped(batch: Batch) -> str:
    in_flight = "The rows in flight continue. " if process_kind() == "kernel" else ""
    return f"Stopped batch {batch.name!r}. {in_flight}Run it again to continue: no finished row is repeated."


class _Pace:
    """Spaces the starts of rows evenly. A pause earns no burst, because providers also limit shorter intervals."""

    def __init__(self, per_minute: float | None) -> None:
        self._interval = 60 / per_minute if per_minute else 0.0
        self._next = 0.0
        self._turn = asyncio.Lock()

    async def wait(self) -> None:
        if self._interval:
            now = asyncio.get_running_loop().time
            async with self._turn:
                await asyncio.sleep(self._next - now())
                self._next = now() + self._interval


async def _until_idle(connection: Connection, run: str, is_new: bool) -> RunSnapshot:
    """Wait until a run has ended or halted, or waits for something other than a timer that is due soon."""
    while True:
        snapshot = await settled(connection, run, until_pause=True, is_new=is_new)
        is_new = False
        if snapshot.fork is not None and not snapshot.rolling_back:
            wanted = await _wanted(connection, snapshot)
            if wanted:
                await control.cancel(connection, run, f"wanted {wanted}")
                continue
        if snapshot.shown.status != "waiting" or not snapshot.step.wait:
            return snapshot
        due = snapshot.step.wait.until
        if due is None or due > later(now_of(connection), _LONGEST_WAIT):
            return snapshot
        await until(connection, run, lambda now, seen=snapshot: now != seen)


async def _wanted(connection: Connection, run: RunSnapshot) -> str:
    """Describe the held calls and the questions of a case. They end it, because an evaluation is unattended."""
    if not asked_by(run):
        return ""
    items = [item async for item in waiting_in(connection, run) if item.prompt]
    return " and ".join(call_in(item.prompt) if item.kind == "approval" else f"to ask: {item.prompt}" for item in items)
