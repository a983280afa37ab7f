"""How soon a notebook shows what is recorded: a real kernel, heard as its front end hears it, and a bare subscriber."""

from __future__ import annotations

import asyncio
import gc
import json
import threading
import time
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from pathlib import Path
from statistics import median, quantiles

import nats
from support.kernels import WIDGET, Heard, Kernel
from support.nats_servers import NatsServer
from support.providers.script import Answer
from support.providers.server import ModelServer

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded

SETUP = """
%load_ext agentbook
import asyncio, json, threading, time
import agentbook
from agentbook.durable.calls.reconcilers import did_not_happen

book = agentbook.open("{url}")

async def nothing(index):
    return {{"index": index, "text": "x" * 200}}

async def again(*_):
    return did_not_happen

watched = threading.Event()
watched.set()

@agentbook.workflow("ticking")
async def ticking(run, given):
    records, rate = given
    await asyncio.to_thread(watched.wait)
    begun = time.monotonic()
    for index in range(records // 2):
        await asyncio.sleep(begun + 2 * index / rate - time.monotonic())
        await run.step(f"step {{index}}", nothing, index, replay="unsafe", reconcile=again)
"""
"""A workflow that writes two records a step, at a steady rate."""

Shown = tuple[int, float]
"""A record, and when it was there with all before it (`time.monotonic()`)."""


def lags(folder: Path, records: int, rate: int) -> dict[str, float]:
    """Milliseconds from a record's own time until it is there: half of them, and 99 of 100, were sooner."""
    server = NatsServer(folder / "store").start()
    kernel = Kernel(folder / "kernel").start()
    try:
        _execute(kernel, SETUP.format(url=server.target.url))
        with _heard(server.target.url) as heard:
            begin = f"watched.clear()\nbook.start(ticking, [{records}, {rate}], run_id='live')"
            widget = _execute(kernel, f"{begin}\n%timeline live").widget
            kernel.send(widget, {"type": "snapshot", "id": "view.1"})
            kernel.until(_completed(kernel, widget, 1))  # or a short run may end before its view opens
            with _undisturbed():
                _execute(kernel, "watched.set()")
                kernel.until(_completed(kernel, widget, records), records / rate + 60)
            _execute(kernel, "book.get('live').wait()")
        journal = "json.dumps(list(enumerate((record.at for record in book.get('live').journal()), 1)))"
        stored = json.loads(_execute(kernel, journal).result["text/plain"][1:-1])
        told = _summary("view", stored, _shown(kernel, widget))
        return told | _summary("floor", stored, zip((record for record, _ in stored), heard, strict=True))
    finally:
        kernel.stop()
        server.stop()


WAITING = """
@agentbook.workflow()
async def napping(run, _):
    await run.sleep("nap", 0.1)

@agentbook.workflow()
async def busy(run, _):
    await run.step("work", asyncio.sleep, 3600, replay="safe")

run = book.start(busy)
book.start(napping).wait()
"""


def cell_latencies(folder: Path) -> dict[str, float]:
    """Return the milliseconds until a cell ends: an empty one, a durable sleep, after the stop button, and `close`."""
    server = NatsServer(folder / "store").start()
    kernel = Kernel(folder / "kernel").start()
    try:
        _execute(kernel, SETUP.format(url=server.target.url) + WAITING)
        empty = _milliseconds(_execute, kernel, "pass")
        sleep = _milliseconds(_execute, kernel, "book.start(napping).wait()")
        waiting = kernel.begin("print('waiting', flush=True)\nrun.wait()")
        kernel.until(lambda: waiting.outputs)
        assert waiting.is_running_after(0.2)
        kernel.interrupt()
        interrupt = _milliseconds(waiting.wait)
        close = _milliseconds(_execute, kernel, "book.close()")
        return {"empty": empty, "sleep": sleep, "interrupt": interrupt, "close": close}
    finally:
        kernel.stop()
        server.stop()


def timeline_latencies(folder: Path, calls: int, records: int) -> dict[str, float]:
    """Return the milliseconds until the table of a long run arrives, and until the slider of another one follows."""
    server = NatsServer(folder / "store").start()
    kernel = Kernel(folder / "kernel").start()

    def ask(widget: str, **request: object) -> None:
        seen = len(kernel.heard)
        kernel.send(widget, {"id": "view", **request})
        kernel.until(lambda: any(told.get("type") == "table" for told, _ in _told(kernel.heard[seen:], widget)))

    try:
        _execute(kernel, SETUP.format(url=server.target.url))
        for run, length in (("long", 2 * calls), ("short", records)):
            _execute(kernel, f"book.start(ticking, [{length}, 1e9], run_id='{run}').wait()")
        short = _execute(kernel, "%timeline short").widget
        moves = [_milliseconds(partial(ask, short, type="table", record=records - back)) for back in range(20)]
        opening = _milliseconds(lambda: ask(_execute(kernel, "%timeline long").widget, type="snapshot"))
        return {"open": opening, "slider": median(moves)}
    finally:
        kernel.stop()
        server.stop()


def card_latencies(folder: Path) -> dict[str, float]:
    """Return the milliseconds that a new notebook waits for its setup, and for the cards of two ``%%turn`` cells."""
    provider = ModelServer(lambda *_: Answer("Hello."))
    kernel = Kernel(folder, **provider.environment).start()

    def until_cards(text: str) -> tuple[float, float]:
        started = time.monotonic()
        cell = kernel.execute(f"%%turn clerk --wait\n{text}", allow_stdin=True)
        assert cell.answer == "Hello."
        displays = [output for output in cell.outputs if output.kind == "display_data"]
        live = next(output for output in displays if WIDGET in output.content["data"])
        return (displays[0].at - started) * 1e3, (live.at - started) * 1e3

    try:
        extension = _milliseconds(_execute, kernel, "%load_ext agentbook")
        definition = "from agentbook import Agent\nclerk = Agent('clerk', model='openai:gpt-6.1-terra')"
        agent = _milliseconds(_execute, kernel, definition)
        shown, live = until_cards("One")
        _, second = until_cards("Two")
        return {"extension": extension, "agent": agent, "shown": shown, "live": live, "second": second}
    finally:
        kernel.stop()
        embedded.down(Settings(dir=folder / "store"), force=True)
        provider.close()


def _milliseconds(action: Callable[..., object], *arguments: object) -> float:
    started = time.monotonic()
    action(*arguments)
    return (time.monotonic() - started) * 1e3


def _execute(kernel: Kernel, code: str):
    cell = kernel.execute(code)
    assert not cell.errors, cell.errors[0]
    return cell


@contextmanager
def _undisturbed() -> Iterator[None]:
    """Without garbage collection here: what is kept of the messages would hold up the next ones, for up to 80 ms."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def _completed(kernel: Kernel, widget: str, records: int) -> Callable[[], bool]:
    """Tells whether the view was told of the end. It looks at each message once: their reader waits meanwhile."""
    seen = 0

    def completed() -> bool:
        nonlocal seen
        news = kernel.heard[seen:]
        seen += len(news)
        return any(told.get("records", 0) >= records for told, _ in _told(news, widget))

    return completed


def _told(heard: Iterable[Heard], widget: str) -> Iterator[tuple[dict, float]]:
    """What the view was told, and when."""
    for each in heard:
        if each.kind == "comm_msg" and each.content["comm_id"] == widget.partition("/")[0]:
            yield each.content["data"].get("content", {}), each.at


def _shown(kernel: Kernel, widget: str) -> Iterator[Shown]:
    """What the view was shown of the records, from its first delta on."""
    for told, at in _told(kernel.heard, widget):
        if told.get("type") == "table":
            yield told["records"], at


@contextmanager
def _heard(url: str) -> Iterator[list[float]]:
    """When a client that does nothing else heard each record."""
    heard: list[float] = []
    ready, over = threading.Event(), threading.Event()

    async def listen() -> None:
        async def hear(_: object) -> None:
            heard.append(time.monotonic())

        client = await nats.connect(url)
        await client.subscribe("journal.live.*", cb=hear)
        await client.flush()
        ready.set()
        await asyncio.to_thread(over.wait)
        await client.close()

    listening = threading.Thread(target=asyncio.run, args=(listen(),))
    listening.start()
    ready.wait()
    try:
        yield heard
    finally:
        over.set()
        listening.join()


def _summary(name: str, stored: Iterable[tuple[int, str]], shown: Iterable[Shown]) -> dict[str, float]:
    reached: list[int] = []
    when: list[float] = []
    for record, at in shown:
        if not reached or record > reached[-1]:
            reached.append(record)
            when.append(at)
    clocks = time.time() - time.monotonic()
    took = [
        (when[bisect_left(reached, record)] + clocks - datetime.fromisoformat(at).timestamp()) * 1e3
        for record, at in stored
        if reached[0] < record <= reached[-1]
    ]
    parts = quantiles(took, n=100)
    return {f"{name}_median": parts[49], f"{name}_p99": parts[98]}
