"""Timeouts of a run's code that expire when the test chooses, such as in the middle of a payment.

The code sets a timeout of `LIMIT` seconds in any way that asyncio offers. A step's function awaits `outlast_timeout`.
"""

import asyncio
from contextvars import Context

from agentbook.durable.calls.named import questions_and_sleeps
from agentbook.durable.calls.replay.code_execution import calling_code
from agentbook.durable.calls.replay.code_tasks import enclosing_blocks
from agentbook.durable.calls.replay.replay_order import yield_to_loop
from support.compose_runs import until
from support.deadlines import DEADLINE, NEVER

LIMIT = NEVER / 2
"""Seconds of a timer that only this module fires. The duration distinguishes it from other timers."""

_TICKS = 100
"""More loop iterations than a cancellation needs to pass through nested tasks."""


def calling_executions():
    return {execution for execution, _ in calling_code()}


def expire_timeouts(executions):
    """Make the timers of `LIMIT` seconds due, and return them. Each counts as cancelled once it has fired."""
    expired = []
    for execution in executions:
        for timer in filter(_is_limit, _timers_of(execution)):
            timer._loop.call_soon_threadsafe(_expire, execution, timer, context=Context())
            expired.append(timer)
    return expired


async def outlast_timeout():
    """Fire the timeout around this step, and return once the code has reacted."""
    while not (timers := expire_timeouts(calling_executions())):  # noqa: ASYNC110 - a cell sets it in another thread
        await asyncio.sleep(0.001)
    await until(lambda: all(timer.cancelled() for timer in timers))
    await _let_code_react()


async def outlast_cancellation():
    """Return once the task that has called this step is cancelled, and the code has reacted."""
    (caller,) = {task.asyncio_task for _, task in calling_code() if task}
    await until(caller.cancelling)
    await _let_code_react()


def repeat_recorded_timeouts(patch):
    """Let the rerun of a cell wait for a recorded timeout however late it is. One of `LIMIT` seconds fires at once."""
    replay_timeout = questions_and_sleeps.QuestionsAndSleeps.replay_timeout

    async def expiring(waits, name, **options):
        if waits._recorded_wait(name) is not None:
            expire_timeouts(calling_executions())
        await replay_timeout(waits, name, **options)

    patch(questions_and_sleeps, "_GRACE", NEVER)
    patch(questions_and_sleeps.QuestionsAndSleeps, "replay_timeout", expiring)


def _timers_of(execution):
    if (loop := execution.order.block_loop) is None:
        return list(execution.timers._armed)
    return [timer for timer in list(loop._scheduled) if execution in timer._context.copy().run(enclosing_blocks)]


def _is_limit(timer):
    remaining = timer.when() - timer._loop.time()
    return not timer.cancelled() and abs(remaining - LIMIT) < DEADLINE


def _expire(execution, timer):
    if timer.cancelled():
        return
    if execution.order.block_loop is None:
        timer.due = execution.timers._clock.now()
        execution.timers.rearm()
    else:
        timer._run()
        timer.cancel()


async def _let_code_react():
    for execution in calling_executions():
        if (loop := execution.order.block_loop) is not None:
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(yield_to_loop(_TICKS), loop))
    await yield_to_loop(_TICKS)
    await asyncio.sleep(0.1)  # gives a forbidden fallback the chance to start while the step is in flight
