"""Concurrent steps: `parallel`, `first_completed` and `as_completed` (internals/calls.md, parallel).

Every step that has started finishes and is recorded, even if another one fails or halts. These functions return the
steps' outcomes, and their caller decides when to raise.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple

from agentbook.base.errors import JournalError, Signal
from agentbook.durable.calls.named.durable_step import DurableStep
from agentbook.durable.calls.named.step_functions import StepCall
from agentbook.durable.calls.named.step_tasks import StepOutcome, recorded_outcome
from agentbook.durable.calls.named.steps import Steps
from agentbook.durable.journal.tool_results import errors_in
from agentbook.durable.journal.workflow_records import Metadata, NamedRecords


class Completed(NamedTuple):
    """The `name` and return `value` of a `Task` that has succeeded."""

    name: str
    value: object


class TasksFailed(ExceptionGroup[Exception]):
    """The errors of concurrent tasks, with the results of those that succeeded. ``except*`` preserves both.

    Attributes:
        values: The return values of the tasks that succeeded, by name.

    Example:
        >>> async def screen(run, *checks):
        ...     try:
        ...         return await run.parallel(*checks)
        ...     except TasksFailed as error:
        ...         return {"failed": list(error.failed), "results": error.values}
    """

    values: dict[str, object]
    _names: list[str]

    @classmethod
    def of(cls, message: str, failed: dict[str, Exception], values: dict[str, object]) -> TasksFailed:
        group = cls(message, list(failed.values()))
        group._names = list(failed)
        group.values = values
        return group

    @property
    def failed(self) -> dict[str, Exception]:
        """The exceptions of the tasks that failed, by name."""
        return dict(zip(self._names, self.exceptions, strict=True))

    def derive(self, excs: Sequence[Exception], /) -> TasksFailed:  # pyright: ignore[reportIncompatibleMethodOverride] - it holds only `Exception`s
        """Return the group for a subset of the errors, as ``except*`` requires."""
        names: dict[int, str] = {}
        for name, error in self.failed.items():
            for leaf in errors_in(error):
                names[id(leaf)] = name
        failed: dict[str, Exception] = {}
        for error in excs:
            first_leaf = errors_in(error)[0]
            failed[names[id(first_leaf)]] = error
        return self.of(self.message, failed, self.values)


async def run_all(steps: Steps, calls: Sequence[StepCall], limit: int | None) -> list[StepOutcome]:
    """Run every step to its end, at most `limit` at a time, and return the outcomes in call order."""
    size = max(1, len(calls))
    if limit is not None and limit > 0:
        size = limit
    slots = asyncio.Semaphore(size)

    async def run_one(call: StepCall) -> StepOutcome:
        async with slots:
            return await _outcome(steps, call)

    async with _tasks(run_one(call) for call in calls) as tasks:
        try:
            if tasks:
                _still_running(await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION))
        except asyncio.CancelledError:
            # Unsafe steps finish anyway. If all steps are unsafe and have finished, return them, as for a single step.
            await _cancel(tasks)
            if not all(map(steps.is_shielded, calls)) or any(task.cancelled() for task in tasks):
                raise
        return [task.result() for task in tasks]


async def race(
    steps: Steps, named: NamedRecords, name: str, calls: Sequence[StepCall], metadata: Metadata
) -> list[StepOutcome]:
    """Run steps until one succeeds, record its name as the value of the step `name`, and return the outcomes.

    Safe losers are cancelled. Unsafe losers are awaited, because their effects may have started.
    """
    winner = winner_of(steps, name)
    if winner is not None:
        # Nothing new starts. But the outcome of an unsafe loser that is running, or whose process died, must be known.
        unsafe = [call for call in calls if call.name in steps.in_flight or steps.is_unknown(call)]
        return await run_all(steps, [call for call in unsafe if call.name != winner], None)
    async with _tasks(_outcome(steps, call) for call in calls) as tasks:
        pending = set(tasks)
        while pending:
            pending = _still_running(await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED))
            first = next(iter(_with_value(steps, calls)), None)
            if first is not None:
                record = await named.store_value_once(name, first, metadata=metadata)
                winner = str(record.value)
                break
        for task, call in zip(tasks, calls, strict=True):
            if winner is not None and call.replay == "safe" and not task.done():
                running = steps.in_flight.get(call.name)
                # If other callers also wait for the step, cancel only this race's wait.
                if running is None or running.callers > 1:
                    task.cancel()
                else:
                    running.cancel()
        if tasks:
            await asyncio.wait(tasks)
        outcomes = [task.result() for task in tasks if not task.cancelled()]
        return [outcome for outcome in outcomes if winner is None or outcome.hold is None]  # a held loser never starts


async def in_order(
    steps: Steps,
    named: NamedRecords,
    name: str,
    calls: Sequence[StepCall],
    without_value: list[StepOutcome],
    metadata: Metadata,
) -> AsyncIterator[StepCall]:
    """Run steps, and yield each as it succeeds, in journal order, so that a replay sees the same order.

    The outcomes of the other steps are appended to `without_value`. If there are none, the order is recorded as `name`.
    """
    by_name = {call.name: call for call in calls}
    yielded: list[str] = []
    tasks = [asyncio.create_task(_outcome(steps, call), name=f"task {call.name}") for call in calls]
    try:
        pending = set(tasks)
        while True:
            while ready := [step for step in _with_value(steps, calls) if step not in yielded]:
                yielded.append(ready[0])
                yield by_name[ready[0]]
            if not pending:
                break
            pending = _still_running(await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED))
    except GeneratorExit:
        raise  # the caller has stopped iterating; the steps continue and are recorded
    except BaseException:
        await _cancel(tasks)
        raise
    without_value += [outcome for outcome in (task.result() for task in tasks) if outcome.record is None]
    if not without_value:
        await named.store_value_once(name, list(yielded), metadata=metadata)


def failures(outcomes: Sequence[StepOutcome]) -> list[BaseException]:
    """Return the errors of the failed steps, except halted ones. Raise a `Signal` or `JournalError` immediately."""
    errors = [outcome.error for outcome in outcomes if outcome.error is not None and outcome.halted is None]
    for error in errors:
        if isinstance(error, Signal | JournalError):
            raise error
    return errors


def raise_failures(steps: Steps, calls: Sequence[StepCall], outcomes: Sequence[StepOutcome], prefix: str) -> None:
    """Raise the errors of finished steps, if any, as one group. `prefix` is removed from their names."""
    errors = failures(outcomes)
    if not errors:
        return
    names = {call.name: call.asked.removeprefix(prefix) for call in calls}
    raised = {names[outcome.name]: outcome.error for outcome in outcomes if outcome.error is not None}
    message = f"{len(raised)} of {len(calls)} tasks failed ({', '.join(map(repr, raised))})"
    failed = {name: error for name, error in raised.items() if isinstance(error, Exception)}
    if len(failed) < len(raised):
        raise BaseExceptionGroup(message, errors)  # such as SystemExit, which `except Exception` must not catch
    done = set(_with_value(steps, calls))
    values = {names[call.name]: steps.value(call) for call in calls if call.name in done}
    raise TasksFailed.of(message, failed, values)


async def _outcome(steps: Steps, call: StepCall) -> StepOutcome:
    """Run a step, and return any exception as its outcome, so that its siblings can finish first."""
    try:
        return (await DurableStep(steps, call).run())._replace(name=call.name)
    except (Exception, Signal) as error:  # noqa: BLE001 - raised by `failures` once all have ended
        return StepOutcome(error=error, name=call.name)


def _with_value(steps: Steps, calls: Sequence[StepCall]) -> list[str]:
    records = [
        (call.name, steps.facts.steps[call.name].final_record) for call in calls if call.name in steps.facts.steps
    ]
    ordered = sorted(
        (record.seq, name)
        for name, record in records
        if record is not None and recorded_outcome(record).record is not None
    )
    return [name for _, name in ordered]


def winner_of(steps: Steps, name: str) -> str | None:
    step = steps.facts.steps.get(name)
    return str(step.value.value) if step is not None and step.value is not None else None


def _still_running(
    waited: tuple[set[asyncio.Task[StepOutcome]], set[asyncio.Task[StepOutcome]]],
) -> set[asyncio.Task[StepOutcome]]:
    """Return the pending tasks. If a finished one was cancelled or raised, propagate that at once."""
    done, pending = waited
    for task in done:
        task.result()
    return pending


@asynccontextmanager
async def _tasks(
    work: Iterable[Coroutine[object, object, StepOutcome]],
) -> AsyncGenerator[list[asyncio.Task[StepOutcome]]]:
    tasks = [asyncio.create_task(coroutine) for coroutine in work]
    try:
        yield tasks
    finally:
        await _cancel(tasks)


async def _cancel(tasks: Sequence[asyncio.Task[StepOutcome]]) -> None:
    """Cancel the pending tasks, and wait until the outcomes of their steps are recorded."""
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks)
