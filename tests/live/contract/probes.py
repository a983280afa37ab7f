"""Small programs that crash, halt and are started again, each with the effects that the guarantees call for."""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from support.code_timeouts import LIMIT, calling_executions, expire_timeouts, outlast_cancellation, outlast_timeout
from support.compose_runs import until

import agentbook
from agentbook import (
    Agent,
    ModelError,
    OutcomeUnknown,
    RunHalted,
    SagaAborted,
    ScriptedModel,
    Task,
    ToolCall,
    sub_agent,
    tool,
    workflow,
)

RUN = "probe"
CHILD = "child"
WITH_HANDLER = ("workflow", "cell", "handler")
EVERYWHERE = (*WITH_HANDLER, "tool")


@dataclass
class Process:
    """A process that runs the program, `after` an operator's action. `ending` is a pattern for how it ends."""

    ending: str
    after: Callable = lambda book: None


@dataclass
class Probe:
    program: Callable
    effects: list[str]
    processes: tuple[Process, ...]
    hosts: tuple[str, ...]


CRASHES = Process("crashes")
COMPLETES = Process("completes")
PROBES = {}


def stops(naming):
    """Return a process in which a workflow halts, or a cell raises."""
    return Process(f"stops: .*({naming})")


def probe(effects, *processes, hosts=("workflow", "cell")):
    def add(program):
        PROBES[program.__name__] = Probe(program, effects.split(), processes, hosts)
        return program

    return add


def effects():
    return Path("effects").read_text().split()


def do(what):
    with Path("effects").open("a") as file:
        print(what, file=file)
    return what


def is_first(what):
    marker = Path(f"{what}.seen")
    is_new = not marker.exists()
    marker.touch()
    return is_new


def crash_once():
    if is_first("crash"):
        Path("ending").write_text("crashes")
        os._exit(9)


def fail_once(what):
    if is_first(what):
        raise ValueError(f"{what} failed")
    return do(what)


def do_and_crash(what):
    do(what)
    crash_once()


async def late_once(what):
    if is_first("timeout"):
        await outlast_timeout()
    return do(what)


parent_executions = set()


async def outlast_parent(what):
    await until(lambda: expire_timeouts(parent_executions))
    await until(lambda: "alert" in effects())
    return do(what)


@workflow()
async def child(run, behavior):
    work = {"is late": outlast_parent, "halts": fail_once, "crashes": do_and_crash}[behavior]
    return await run.step("work", work, "child")


async def start_child(behavior):
    return await agentbook.current().astart(child, behavior, run_id=CHILD)


def resume_child(book):
    book.start(child, "halts", run_id=CHILD).wait()


def resolve_child(book):
    book.get(CHILD).resolve(f"{CHILD}.main.@work", value=None)
    book.start(child, "crashes", run_id=CHILD).wait()


def resolve_payment(book):
    book.get(RUN).resolve(f"{RUN}.main.@pay", value=None)


def retry(name):
    return lambda book: book.get(RUN).retry(name)


@tool(replay="unsafe")
def note() -> str:
    return do("note")


async def rejected_once_after_a_note(request):
    if not request.replies:
        return ToolCall("note")
    if is_first("model"):
        raise ModelError("The request was rejected.")
    return "Done."


clerk = Agent("clerk", model=rejected_once_after_a_note, tools=[note])
manager = Agent(
    "manager",
    model=ScriptedModel([ToolCall("delegate", {"input": "Go."}), "Done."]),
    tools=[sub_agent("delegate", "Ask the clerk.", clerk)],
)


@probe("alert child end", CRASHES, COMPLETES)
async def late_child_stays_late(run):
    parent_executions.update(calling_executions())
    other = await start_child("is late")
    try:
        async with asyncio.timeout(LIMIT):
            await other
        await run.step("thanks", do, "thanks")
    except TimeoutError:
        await run.step("alert", do, "alert")
    await other
    crash_once()
    await run.step("end", do, "end")


@probe("alert end", CRASHES, COMPLETES)
async def late_read_stays_late(run):
    async def read():
        if is_first("timeout"):
            await outlast_timeout()

    try:
        async with asyncio.timeout(LIMIT):
            await run.step("read", read, replay="safe")
        await run.step("thanks", do, "thanks")
    except TimeoutError:
        await run.step("alert", do, "alert")
    await run.step("read", read, replay="safe")
    crash_once()
    await run.step("end", do, "end")


@probe("alert child end", CRASHES, Process("completes", after=resume_child))
async def halt_of_a_child_is_replayed(run):
    other = await start_child("halts")
    try:
        await other
        await run.step("thanks", do, "thanks")
    except RunHalted:
        await run.step("alert", do, "alert")
    crash_once()
    await run.step("end", do, "end")


@probe("alert halted", CRASHES, COMPLETES)
async def replay_leaves_the_child_halted(run):
    other = await start_child("halts")
    try:
        await other
    except RunHalted:
        await run.step("alert", do, "alert")
    crash_once()
    await run.step("report", lambda: do(agentbook.current().get(CHILD).status))


@probe("child end", stops("child failed"), COMPLETES)
async def uncaught_halt_of_a_child(run):
    other = await start_child("halts")
    await other
    await run.step("end", do, "end")


@probe("child end", CRASHES, stops("resolve"), Process("completes", after=resolve_child))
async def child_crashes_while_it_pays(run):
    try:
        other = await start_child("crashes")
        await other
    except Exception:  # noqa: BLE001 - not even this may start the fallback
        await run.step("fallback", do, "fallback")
    await run.step("end", do, "end")


@probe("note end", stops("rejected"), COMPLETES)
async def agent_resumes(run):
    await run.agent("clerk", clerk, "Go.")
    await run.step("end", do, "end")


@probe("note alert end", CRASHES, COMPLETES, hosts=WITH_HANDLER)
async def agent_error_is_replayed(run):
    try:
        await run.agent("clerk", clerk, "Go.")
    except ModelError:
        await run.step("alert", do, "alert")
    crash_once()
    await run.step("end", do, "end")


@probe("note end", stops("rejected"), COMPLETES)
async def nested_sub_agent_resumes(run):
    await run.agent("manager", manager, "Go.")
    await run.step("end", do, "end")


@probe("note alert end", CRASHES, COMPLETES)
async def nested_sub_agent_error_is_replayed(run):
    try:
        await run.agent("manager", manager, "Go.")
    except ModelError:
        await run.step("alert", do, "alert")
    crash_once()
    await run.step("end", do, "end")


async def copy_beside_a_failure(run):
    async def copy():
        do("start")
        await outlast_cancellation()
        do("copy")

    async def fail():
        await until(effects)
        fail_once("sibling")

    async with asyncio.TaskGroup() as group:
        group.create_task(run.step("copy", copy))
        group.create_task(run.step("fail", fail))


@probe("start copy alert end", CRASHES, COMPLETES, hosts=["workflow"])
async def sibling_fails(run):
    try:
        await copy_beside_a_failure(run)
    except* ValueError:
        await run.step("alert", do, "alert")
    crash_once()
    await run.step("end", do, "end")


@probe("start copy alert end", CRASHES, COMPLETES, hosts=["cell"])
async def keyed_calls_after_a_sibling_fails(run):
    try:
        await copy_beside_a_failure(run)
    except* ValueError:
        await run.step("alert", do, "alert", once="alert")
    crash_once()
    await run.step("end", do, "end", once="end")


@probe("pay alert unkeyed", CRASHES, COMPLETES)
async def keyed_calls_after_a_timeout(run):
    try:
        async with asyncio.timeout(LIMIT):
            await asyncio.gather(run.step("pay", late_once, "pay", once="pay"))
    except TimeoutError:
        await run.step("alert", do, "alert", once="alert")
        crash_once()
        await run.step("again", late_once, "pay", once="pay")
        await run.step("unkeyed", do, "unkeyed")


@probe("alert fetch end", stops("retry"), stops("retry"), Process("completes", after=retry("fetch")))
async def alert_and_raise(run):
    try:
        await run.step("fetch", fail_once, "fetch")
    except ValueError as error:
        await run.step("alert", do, "alert")
        raise RuntimeError from error
    await run.step("end", do, "end")


@probe("withdraw refund", stops("retry"), stops("retry"))
async def refund_and_raise(run):
    await run.step("withdraw", do, "withdraw")
    try:
        await run.step("deposit", fail_once, "deposit")
    except ValueError:
        await run.step("refund", do, "refund")
        raise


@probe("withdraw alert deposit end", stops("retry"), Process("completes", after=retry("deposit")))
async def alert_after_an_effect(run):
    await run.step("withdraw", do, "withdraw")
    try:
        await run.step("deposit", fail_once, "deposit")
    except ValueError:
        await asyncio.gather(run.step("alert", do, "alert"))
        raise
    await run.step("end", do, "end")


@probe("invoice bug", stops("bug failed"), COMPLETES)
async def fallback_then_a_bug(run):
    try:
        await run.step("card", fail_once, "card")
    except ValueError:
        await run.step("invoice", do, "invoice")
        fail_once("bug")


@probe("charge charge charge", CRASHES, COMPLETES, COMPLETES, hosts=EVERYWHERE)
async def repeated(run):
    for month in range(3):
        await run.step("charge", do, "charge", repeat=True)
        if month == 1:
            crash_once()
        await run.sleep("month", 0.01)


@probe("tick tick tick tick", CRASHES, COMPLETES, hosts=EVERYWHERE)
async def repeated_in_tasks(run):
    await asyncio.gather(*(run.step("tick", do, "tick", repeat=True) for _ in range(3)))
    crash_once()
    await run.step("tick", do, "tick", repeat=True)


@probe("tick tick", CRASHES, COMPLETES)
async def repeated_after_a_cancelled_call(run):
    with suppress(TimeoutError):
        async with asyncio.timeout(LIMIT):
            for _ in range(5):
                await run.step("tick", late_once, "tick", repeat=True)
    await run.step("tick", late_once, "tick", repeat=True)
    crash_once()


@probe("all first each all first each", CRASHES, COMPLETES, COMPLETES)
async def repeated_task(run):
    for _ in range(2):
        await run.parallel(Task("all", do, "all", repeat=True))
        await run.first_completed("race", Task("first", do, "first", repeat=True))
        async for _ in run.as_completed("order", Task("each", do, "each", repeat=True)):
            crash_once()


@probe("seat seat free free end", CRASHES, COMPLETES, COMPLETES, hosts=WITH_HANDLER)
async def repeated_in_a_saga(run):
    with suppress(SagaAborted):
        async with run.saga() as saga:
            for _ in range(2):
                await saga.do("seat", do, "seat", undo=lambda: do("free"), repeat=True)
                crash_once()
            await saga.do("pay", fail_once, "pay")
    await run.step("end", do, "end")


@probe("seat seat", CRASHES, COMPLETES, COMPLETES)
async def repeated_in_a_saga_for_each_round(run):
    for _ in range(2):
        async with run.saga() as saga:
            await saga.do("seat", do, "seat", undo=lambda: do("free"), repeat=True)
        crash_once()


@probe("pay ship", COMPLETES, COMPLETES)
async def retry_loop_with_a_key(run):
    for _ in range(3):
        with suppress(ValueError):
            await run.step("pay", do, "pay", once="pay")
            await run.step("ship", fail_once, "ship")
            return
        await run.sleep("backoff", 0.01)


@probe("pay end", CRASHES, COMPLETES, COMPLETES, hosts=EVERYWHERE)
async def unknown_is_raised(run):
    for name in ("pay", "pay", "other"):
        with suppress(OutcomeUnknown):
            await run.step(name, do_and_crash, "pay", once="pay", on_unknown="raise")
            return
    await run.step("end", do, "end")


@probe("pay end", CRASHES, stops("resolve"), Process("completes", after=resolve_payment))
async def unknown_is_not_caught(run):
    await run.step("pay", do_and_crash, "pay", on_unknown="raise")
    await run.step("end", do, "end")


@probe("pay mail alert", CRASHES, COMPLETES, COMPLETES)
async def unknown_is_raised_by_a_task(run):
    try:
        await run.parallel(Task("pay", do_and_crash, "pay", on_unknown="raise"), Task("mail", do, "mail"), limit=1)
    except* OutcomeUnknown:
        await run.step("alert", do, "alert")


@probe("seat pay end", CRASHES, COMPLETES, COMPLETES)
async def unknown_is_caught_in_a_saga(run):
    async with run.saga() as saga:
        await saga.do("seat", do, "seat", undo=lambda: do("free"))
        with suppress(OutcomeUnknown):
            await run.step("pay", do_and_crash, "pay", on_unknown="raise")
    await run.step("end", do, "end")


@probe("seat pay free", CRASHES, stops("not compensated: pay"))
async def unknown_that_leaves_a_saga_is_listed(run):
    async with run.saga() as saga:
        await saga.do("seat", do, "seat", undo=lambda: do("free"))
        await run.step("pay", do_and_crash, "pay", on_unknown="raise")
