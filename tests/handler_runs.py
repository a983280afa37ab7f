"""Handlers that tests run, and what tests look at while they run."""

import contextvars

from agentbook import handler
from agentbook.jetstream.streams import TASKS, TIMERS


def snapshot(run):
    return run._snapshot()


def timers(book):
    return book.service.call(book.connection.count, TIMERS, book.connection.names.subject("timer", ">"))


def tasks(book):
    """Count the tasks that are not acknowledged, which the server may deliver again."""
    return book.service.call(book.connection.count, TASKS, book.connection.names.subject("task", ">"))


def expire(limit):
    """Make a running workflow's `asyncio.timeout` due, from any thread.

    `limit.reschedule` would set another timer, which a replay of the workflow does not set.
    """
    timer = limit._timeout_handler
    code_timers = timer.on_cancel.__self__
    timer._loop.call_soon_threadsafe(code_timers.expire_next, timer.owner, context=contextvars.Context())


def counting(journaled, until=3, **options):
    """A handler that counts its turns up, with or without a journal."""

    @handler("count", **options)
    async def count(ctx):
        if journaled:
            await ctx.journal()
        turns = (await ctx.load_checkpoint() or 0) + 1
        ctx.checkpoint(turns)
        await (ctx.complete(turns) if turns == until else ctx.continue_())

    return count
