"""``repeat=`` and ``on_unknown=`` across the turns of a handler, in forks, and where they do not apply."""

import pytest
from support.deadlines import DEADLINE

from agentbook import ConfigError, OutcomeUnknown, handler, workflow


class Bank:
    def __init__(self):
        self.requests = []

    def charge(self):
        self.requests.append("charge")
        return len(self.requests)

    def time_out(self):
        self.requests.append("timeout")
        raise TimeoutError


def test_a_repeated_step_is_executed_in_each_turn_of_a_handler(book):
    bank = Bank()

    @handler("monthly")
    async def monthly(ctx):
        run = await ctx.workflow()
        receipt = await run.step("charge", bank.charge, repeat=True)
        if run.iteration < 2:
            return await ctx.continue_()
        return await ctx.complete(receipt)

    assert book.start(monthly).wait() == 3


def test_a_fork_copies_each_repetition_and_holds_a_further_one(book):
    bank = Bank()

    def subscription(months):
        @workflow()
        async def charges(run, _):
            return [await run.step("charge", bank.charge, repeat=True) for _ in range(months)]

        return charges

    original = book.start(subscription(2))
    assert original.wait() == [1, 2]
    fork = original.fork(code=subscription(3))
    (held,) = fork.pending(DEADLINE)
    assert len(bank.requests) == 2
    fork.approve(held.subject)
    assert fork.wait() == [1, 2, 3]


def test_a_fork_raises_an_unknown_outcome_again(book):
    bank = Bank()

    @workflow()
    async def checkout(run, _):
        try:
            return await run.step("pay", bank.time_out, on_unknown="raise")
        except OutcomeUnknown:
            return await run.step("report", str, "unknown", read_only=True)

    original = book.start(checkout)
    assert original.wait() == "unknown"
    assert original.fork(at="report", value="edited").wait(until="pause") == "edited"
    assert original.fork(at="pay", value="paid").wait(until="pause") == "paid"
    assert bank.requests == ["timeout"]


@pytest.mark.anyio
async def test_a_step_of_a_saga_refuses_on_unknown(book):
    bank = Bank()
    async with book.run("trip") as run, run.saga() as saga:
        with pytest.raises(ConfigError, match="on_unknown"):
            await saga.do("pay", bank.charge, on_unknown="raise")
    assert bank.requests == []
