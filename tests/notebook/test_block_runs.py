"""Durable code in a cell: the kernel is killed between or during steps, and the cell is run again."""

from __future__ import annotations

import pytest

CELL = """
def pay_once(what):
    note("tool", "pay", what)
    return "paid"

async def cell(*, gate):
    async with book.run("order") as run:
        seen = await run.step("look", hold.function, "look", replay="safe")
        paid = await run.step("pay", pay_once, "order")
        held = await run.step("hold", wait_for, gate)
        return [seen, paid, held]

async def wait_for(gate):
    note("tool", "wait", gate)
    while not (gates / gate).exists():
        await asyncio.sleep(0.01)
    return gate
"""


@pytest.fixture(scope="module", autouse=True)
def _define_functions(kernel):
    assert kernel.execute(CELL).errors == []


def set_up(kernel, setup_cell):
    kernel.execute(setup_cell)
    cell = kernel.execute(CELL)
    assert not cell.errors, cell.errors[0]


def test_cell_resumes_after_kernel_is_killed_in_a_step_and_between_steps(kernel, ledger, setup_cell):
    set_up(kernel, setup_cell)
    kernel.open_gate("look")
    kernel.begin("await cell(gate='gate')")
    kernel.until(lambda: ledger.count("wait") == 1)
    assert (ledger.count("hold"), ledger.count("pay")) == (1, 1)
    kernel.stop()

    kernel.start()
    set_up(kernel, setup_cell)
    halted = kernel.execute("await cell(gate='gate')")
    assert "ResumeHalt" in halted.errors[0]
    assert "order.main.@hold" in halted.errors[0], "it names the step to resolve"
    assert "agentbook/" not in halted.errors[0], "no frame of ours"
    assert "run.resolve(" in halted.errors[0] or ".resolve(" in halted.errors[0]
    assert (ledger.count("hold"), ledger.count("pay"), ledger.count("wait")) == (1, 1, 1)
    timeline = kernel.value("book.get('order').timeline")
    for word in ("↺ from the journal", "took over"):
        assert word in timeline

    kernel.open_gate("gate")
    answered = kernel.execute(
        "book.get('order').resolve('order.main.@hold', did_not_happen=True)\nawait cell(gate='gate')"
    )
    assert not answered.errors, answered.errors[0]
    assert answered.result["text/plain"] == "['held', 'paid', 'gate']"
    assert (ledger.count("hold"), ledger.count("pay"), ledger.count("wait")) == (1, 1, 2)
    assert kernel.value("bool(book.get('order').check())") == "True"

    before = ledger.starts()
    kernel.stop()
    kernel.start()
    set_up(kernel, setup_cell)
    added = "async with book.run('order') as run:\n    more = await run.step('more', pay_once, 'more')\n"
    cell = kernel.execute("seen = await cell(gate='gate')\n" + added + "[*seen, more]")
    assert cell.result["text/plain"] == "['held', 'paid', 'gate', 'paid']"
    assert (ledger.starts() - before).total() == 1, "only the step that was added ran"
    assert "↺ from the journal" in kernel.value("book.get('order').timeline")


WAYS = {
    "plain": "await run.step('wait', wait_for, gate)",
    "in-a-task": "(await asyncio.gather(run.step('wait', wait_for, gate)))[0]",
    "under-a-time-out": "await asyncio.wait_for(run.step('wait', wait_for, gate), 600)",
}


@pytest.mark.parametrize("way", WAYS)
def test_interrupt_frees_the_cell_and_the_step_continues(kernel, ledger, way):
    begin = f"gate = {way!r}\nasync with book.run(gate) as run:\n    print({WAYS[way]})"
    cell = kernel.begin(begin)
    kernel.until(lambda: any(entry.key == way for entry in ledger.entries()))
    kernel.interrupt()
    try:
        cell.wait()
    finally:
        kernel.open_gate(way)
    assert cell.errors[0].startswith("This cell stopped waiting")
    assert "continue and are recorded" in cell.errors[0]
    assert kernel.execute(begin).text == f"{way}\n"
    assert [entry.key for entry in ledger.entries()].count(way) == 1


CAUGHT = WAYS | {
    "once": "await book.once(gate + '-event', wait_for, gate)",
    "nested": "async with book.run(gate + '-inner') as inner: await inner.step('wait', wait_for, gate)",
}


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
@pytest.mark.parametrize("way", CAUGHT)
def test_a_cell_that_catches_the_interrupt_starts_no_fallback(kernel, ledger, setup_cell, way):
    set_up(kernel, setup_cell)
    gate = f"caught-{way}"
    kernel.open_gate(f"{gate}-fallback")
    code = (
        f"gate = {gate!r}\nasync with book.run(gate) as run:\n    try:\n        {CAUGHT[way]}\n"
        "    except:\n        await run.step('fallback', wait_for, gate + '-fallback')"
    )
    cell = kernel.begin(code)
    kernel.until(lambda: any(entry.key == gate for entry in ledger.entries()))
    kernel.interrupt()
    try:
        cell.wait()
    finally:
        kernel.open_gate(gate)
    assert kernel.execute(code).errors == []
    assert [entry.key for entry in ledger.entries() if entry.key.startswith(gate)] == [gate]


@pytest.mark.parametrize("beside", ["await run.sleep('long', 600)", "group.create_task(fails())"])
def test_the_stop_button_frees_a_task_group_that_waits_for_an_unsafe_step(kernel, ledger, beside):
    gate = f"group-{len(beside)}"
    cell = kernel.begin(
        f"async def fails():\n    await wait_for('{gate}-fails')\n"
        f"    note('tool', 'wait', '{gate}-failed')\n    1 / 0\n"
        f"async with book.run('{gate}') as run, asyncio.TaskGroup() as group:\n"
        f"    group.create_task(run.step('wait', wait_for, '{gate}'))\n    {beside}"
    )
    kernel.until(lambda: any(entry.key == gate for entry in ledger.entries()))
    if "fails" in beside:
        kernel.open_gate(f"{gate}-fails")
        kernel.until(lambda: any(entry.key == f"{gate}-failed" for entry in ledger.entries()))
    kernel.interrupt()
    try:
        cell.wait()
    finally:
        kernel.open_gate(gate)


def test_interrupt_waits_for_an_unsafe_pydantic_ai_tool(kernel, ledger):
    kernel.execute(
        "import agentbook, pydantic_ai\nshop = pydantic_ai.Agent('test', name='shop')\n"
        f"@shop.tool_plain\nasync def ship():\n    return await wait_for('shipped')\n{CELL}",
    )
    ask = "print((await shop.run('go', capabilities=[agentbook.Durable('shop')])).output)"
    cell = kernel.begin(ask)
    kernel.until(lambda: any(entry.key == "shipped" for entry in ledger.entries()))
    kernel.interrupt()
    kernel.until(
        lambda: cell.errors or "Unsafe calls are not interrupted" in str([each.content for each in cell.outputs])
    )
    assert not cell.errors
    kernel.open_gate("shipped")
    assert cell.wait().errors
    assert kernel.execute(ask).text == '{"ship":"shipped"}\n'
    assert [entry.key for entry in ledger.entries()].count("shipped") == 1


def test_the_stop_button_is_not_lost_if_it_is_pressed_just_before_a_step(kernel):
    cell = kernel.begin(
        "import signal\nasync with book.run('early') as run:\n"
        "    signal.raise_signal(signal.SIGINT)\n    await run.step('wait', wait_for, 'early')"
    )
    try:
        cell.wait()
    finally:
        kernel.open_gate("early")
    assert cell.errors[0].startswith("This cell stopped waiting")


@pytest.mark.parametrize("waits", ["run.sleep('first', 600)", "asyncio.sleep(600)"])
def test_timeout_is_not_mistaken_for_an_earlier_interrupt(kernel, waits):
    cell = kernel.execute(
        f"import signal\nasync with book.run('twice-{len(waits)}') as run:\n"
        f"    try:\n        signal.raise_signal(signal.SIGINT)\n        await {waits}\n"
        "    except (KeyboardInterrupt, asyncio.CancelledError):\n        print('pressed')\n"
        "    try:\n        async with asyncio.timeout(0.2):\n            await run.sleep('second', 600)\n"
        "    except TimeoutError:\n        print('timed out')"
    )
    assert (cell.errors, cell.text) == ([], "pressed\ntimed out\n")


def test_a_task_that_outlives_a_stopped_cell_still_waits_for_its_unsafe_step_when_it_is_cancelled(kernel, ledger):
    cell = kernel.begin(
        "async def behind():\n    async with book.run('behind') as run:\n"
        "        return await run.step('wait', wait_for, 'behind')\n"
        "task = asyncio.create_task(behind())\nawait asyncio.sleep(600)"
    )
    kernel.until(lambda: any(entry.key == "behind" for entry in ledger.entries()))
    kernel.interrupt()
    cell.wait()
    ended = kernel.execute("task.cancel()\n(gates / 'behind').touch()\nprint(await task)")
    assert (ended.errors, ended.text) == ([], "behind\n")


def test_waiting_cell_prints_no_progress_notices(kernel):
    kernel.execute("from agentbook.book.waiting.waiting_reasons import watch")
    # In a script, this continues for as long as the caller waits.
    assert kernel.value("book.core.service.submit(watch(book, 'order', set())).result(DEADLINE) is None") == "True"
