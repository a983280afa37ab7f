"""Write-behind for the values of safe steps (journal/README.md, Groups)."""

import asyncio

import pytest
from compose_runs import Runs, outcome
from live.journal_steps import through_proxy

import agentbook
from agentbook.durable.workflow_control import WorkflowControl
from agentbook.errors import Fenced, RunHalted
from agentbook.journal.fenced_writer import GROUP, Writer
from agentbook.journal.records import ungrouped

pytestmark = [pytest.mark.anyio]

NAMES = [f"s{n}" for n in range(4 * GROUP)]


@pytest.fixture
def runs(connection):
    return Runs(connection)


async def row(runs, names):
    with WorkflowControl(runs.run).code():
        return [(await runs.run.step(name, runs.does(name), replay="safe"), runs.run.now()) for name in names]


async def stored(runs):
    return [each.name for each in ungrouped(*await runs.step.audit()) if each.kind == "step.value"]


@pytest.fixture
async def stuck(runs, server, settings):
    """Return the proxy of a holder whose queue is full, because the ack of its first value was lost."""
    async with through_proxy(server, settings) as (proxy, lossy):
        direct, runs.step = runs.step, runs.step.over(lossy)
        await runs.holder("pauses", write_behind=True)
        runs.step = direct
        for name in NAMES[:GROUP]:
            await row(runs, [name])
            await runs.run.flush()
        proxy.lose_next_ack(cut=False)
        await row(runs, NAMES[GROUP : 2 * GROUP])
        await proxy.stored.wait()
        assert await stored(runs) == NAMES[: GROUP + 1]
        yield proxy


@pytest.mark.rule("write-behind-loses-a-bounded-number-of-steps")
async def test_group_with_a_lost_ack_is_stored_once(runs, stuck):
    stuck.disconnect()
    stuck.lose_next_ack(2, cut=True)
    await runs.run.flush()
    assert stuck.lost == 2
    assert await stored(runs) == runs.starts == NAMES[: 2 * GROUP]
    assert (await runs.step.kinds())[-2:] == ["step.value", "step.values"]


@pytest.mark.rule("write-behind-loses-a-bounded-number-of-steps")
@pytest.mark.parametrize("replay", ["safe", "unsafe"])
async def test_holder_fenced_during_a_group_makes_no_calls_beyond_it(runs, stuck, replay):
    await runs.step.open(dispatch=2, worker="kernel 2")
    stuck.disconnect()
    with WorkflowControl(runs.run).code():
        assert isinstance(await outcome(runs.run.step("more", runs.does("more"), replay=replay)), Fenced)
    assert runs.starts == NAMES[: 2 * GROUP]
    assert await stored(runs) == NAMES[: GROUP + 1]


@pytest.mark.rule("write-behind-loses-a-bounded-number-of-steps")
async def test_unsafe_step_waits_for_earlier_values_to_be_stored(runs, stuck):
    async def pay():
        return await stored(runs)

    stuck.disconnect()
    assert await runs.run.step("pay", pay) == NAMES[: 2 * GROUP]


async def test_holder_flushes_its_values_before_releasing_the_run(runs, stuck):
    assert runs.journal.writer.has_unsaved_outcomes
    stuck.disconnect()
    await runs.journal.record_known()
    assert not runs.journal.writer.has_unsaved_outcomes
    assert await stored(runs) == runs.starts


@pytest.mark.rule("write-behind-loses-a-bounded-number-of-steps")
async def test_replay_sees_the_same_values_and_times_without_secrets(runs):
    await runs.holder("pauses", write_behind=True)
    runs.journal.writer.redactor.add("sk-12345678", "KEY")
    does = runs.does
    runs.does = lambda name: does(name, f"{name} sk-12345678 {'x' * 1000}")
    saw = await row(runs, NAMES)
    await runs.run.flush()
    await runs.journal.writer.remember()
    assert "sk-12345678" not in str([saw, await runs.step.audit()])
    await runs.holder("pauses")
    assert await row(runs, NAMES) == saw
    assert runs.starts == NAMES


@pytest.mark.rule("write-behind-loses-a-bounded-number-of-steps")
@pytest.mark.parametrize("why", ["default", "task", "large"])
async def test_ineligible_safe_step_waits_for_its_record(runs, why):
    run = await runs.holder("pauses", write_behind=why != "default")
    over = asyncio.Event()
    with WorkflowControl(run).code():
        beside = [asyncio.create_task(over.wait())] if why == "task" else []
        for name in NAMES[: GROUP + 2]:
            await run.step(name, runs.does(name, "x" * 5000 if why == "large" else None), replay="safe")
            assert not runs.journal.writer.behind
    over.set()
    await asyncio.gather(*beside)


@pytest.mark.rule("a-returned-step-is-stored")
@pytest.mark.parametrize("seconds", [0, 0.02])
@pytest.mark.parametrize("options", [{}, {"write_behind": True}])
def test_write_behind_requires_the_option(book, options, seconds):
    @agentbook.workflow(**options)
    async def flow(run, _):
        behind = []
        for name in ("first", "after a wait"):
            await run.step(name, asyncio.sleep, seconds, replay="safe")
            behind.append(run._journal.writer.behind)
            await run.sleep(name, 0.01)
        return behind

    assert book.start(flow).wait() == [bool(options)] * 2


async def echo(value):
    return value


def slow_groups(monkeypatch, seconds):
    publish = Writer._publish

    async def slowly(writer, pending):
        await asyncio.sleep(seconds if pending.queued else 0)
        return await publish(writer, pending)

    monkeypatch.setattr(Writer, "_publish", slowly)


@pytest.mark.rule("write-behind-loses-a-bounded-number-of-steps")
@pytest.mark.parametrize("how", ["once", "astart", "start in a safe step"])
async def test_book_call_waits_for_earlier_values_to_be_stored(book, monkeypatch, how):
    @agentbook.workflow()
    async def child(run, _):
        pass

    @agentbook.workflow(write_behind=True)
    async def parent(run, _):
        for name in NAMES[: GROUP + 2]:
            key = await run.step(name, echo, name, replay="safe")
        writer = run._journal.writer

        def start():
            book.start(child, run_id=key)
            return writer.behind

        if how == "once":
            return await book.once(key, lambda: writer.behind)
        if how == "astart":
            await book.astart(child, run_id=key)
            return writer.behind
        return await run.step("start", start, replay="safe")

    slow_groups(monkeypatch, 0.15)
    assert await (await book.astart(parent)) is False


@pytest.mark.parametrize("registered", [False, True])
def test_child_run_does_not_count_as_a_task_of_the_workflow(book, registered):
    @agentbook.workflow()
    async def child(run, _):
        pass

    @agentbook.workflow()
    async def parent(run, _):
        await (await book.astart(child))
        await asyncio.create_task(run.step("first task", echo, 1, replay="safe"))

    if registered:
        book.register(child)
    (run := book.start(parent)).wait()
    # As in a replay, in which the child does not run again.
    assert [record.branch for record in run.journal() if getattr(record, "name", "") == "first task"] == [[1]]


async def test_fenced_holder_passes_no_lost_value_to_a_book(runs, stuck, book):
    await runs.step.open(dispatch=2, worker="kernel 2")
    stuck.disconnect()
    assert isinstance(await outcome(book.once(NAMES[2 * GROUP - 1], echo, "paid")), Fenced)


async def test_views_streams_and_exports_show_each_step_of_a_group(book, tmp_path, monkeypatch):
    slow_groups(monkeypatch, 0.005)

    @agentbook.workflow(write_behind=True)
    async def echoes(run, _):
        for name in NAMES:
            await run.step(name, echo, name, replay="safe")

    await (run := await book.astart(echoes, None))
    assert "step.values" in [record.kind for record in run.journal()]
    assert [event.value async for event in run.stream() if event.name in NAMES] == NAMES
    for each in (run, agentbook.load(run.export(tmp_path / "run.jsonl"))):
        assert [row.position for row in each.timeline.rows()] == NAMES
        assert list({entry.id: entry.result for entry in each.chat.entries}.values()) == NAMES
        assert list(each.frame()["value"])[1:-1] == NAMES
        assert each.check()


def test_time_limit_ends_an_endless_series_of_steps(book):
    @agentbook.workflow(timeout=0.3, write_behind=True)
    async def endless(run, _):
        while True:
            await run.step("look", echo, 1, replay="safe")

    run = book.start(endless, None)
    with pytest.raises(RunHalted, match="timeout"):
        run.wait()
    assert run.check()
