"""Handlers that tests run, and what tests look at while they run."""

from agentbook import handler
from agentbook.book.run import snapshot_of
from agentbook.jetstream.client.streams import TASKS, TIMERS


def snapshot(run):
    return snapshot_of(run)


def timers(book):
    return book.core.service.call(book.core.connection.count, TIMERS, book.core.connection.names.subject("timer", ">"))


def tasks(book):
    """Count the tasks that are not acknowledged, which the server may deliver again."""
    return book.core.service.call(book.core.connection.count, TASKS, book.core.connection.names.subject("task", ">"))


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
