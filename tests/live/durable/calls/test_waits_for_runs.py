"""Every way to wait for another run or a batch is recorded, so that a replay takes the same branch."""

import asyncio

import pytest
from support.processes import wait_until

from agentbook import AgentbookWarning, RunHalted, workflow

pytestmark = [pytest.mark.anyio]

payments = []
declined = set()


@pytest.fixture(autouse=True)
def _bank():
    payments.clear()
    declined.add("card 2")


def pay(what):
    if what in declined:
        raise ValueError("declined")
    payments.append(what)


@workflow()
async def charge(run, order):
    await run.step("card", pay, f"card {order}")


@workflow()
async def review(run, _):
    return await run.ask("agreed", "Agreed?")


async def is_paid(book, how):
    if how in ("map", "amap"):
        options = {"name": "orders", "progress": False}
        table = book.map(charge, [2], **options) if how == "map" else await book.amap(charge, [2], **options)
        return table["status"][0] == "completed"
    child = await book.astart(charge, 2, run_id="orders")
    try:
        child.wait() if how == "wait" else await asyncio.to_thread(child.wait)
    except RunHalted:
        return False
    return True


@pytest.mark.rule("errors-are-ordinary-exceptions")
@pytest.mark.parametrize("how", ["wait", "thread", "map", "amap"])
async def test_a_rerun_does_not_resume_a_run_after_its_fallback(book, how):
    async def cell():
        async with book.run("cell") as run:
            if not await is_paid(book, how):
                await run.step("invoice", pay, "invoice 2")

    await cell()
    declined.clear()
    with pytest.warns(AgentbookWarning, match=r"retry\('wait for run orders'\)"):
        await cell()
    assert payments == ["invoice 2"]
    book.get("cell").retry("wait for run orders")
    await cell()
    assert payments == ["invoice 2", "card 2"]


@pytest.mark.parametrize("how", ["amap", "map", "wait"])
async def test_a_rerun_resumes_a_run_that_had_no_fallback(book, how):
    for expected in (False, True, True):
        async with book.run("cell"):
            assert await is_paid(book, how) == expected
        declined.clear()
    assert payments == ["card 2"]


@pytest.mark.parametrize("how", ["amap", "thread"])
def test_a_replay_of_a_workflow_gets_the_same_outcome(new_book, how):
    book = new_book(replay_waits=True)

    @workflow()
    async def shop(run, _):
        if not await is_paid(book, how):
            await run.step("invoice", pay, "invoice 2")
        await run.ask("done", "Done?")

    run = book.start(shop)
    wait_until(lambda: run.status in ("waiting", "halted"))
    declined.clear()
    run.answer("done", True)
    run.wait()
    assert payments == ["invoice 2"]


async def test_a_cell_continues_after_a_wait_has_timed_out(book):
    async with book.run("cell") as run:
        await asyncio.gather(*(run.step("read", str, n, replay="safe") for n in range(2)))
        child = book.start(review, run_id="child")  # like `wait`, this blocks the loop of the block's tasks
        with pytest.raises(TimeoutError, match="has not ended"):
            child.wait(0.01)
        await run.step("remind", pay, "reminder")
        child.answer("agreed", "yes", early=True)
        assert child.wait() == "yes"


def test_a_workflow_ends_while_one_of_its_tasks_still_waits_for_a_run(book):
    @workflow()
    async def shop(run, _):
        children = [await book.astart(charge, 1, run_id="fast"), await book.astart(review, run_id="slow")]
        done, _ = await asyncio.wait(map(asyncio.ensure_future, children), return_when=asyncio.FIRST_COMPLETED)
        return len(done)

    assert book.start(shop).wait() == 1
