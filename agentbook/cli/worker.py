"""The ``worker`` command, which executes runs until it is stopped.

A worker that cannot pull tasks gives up, unless the server is unavailable or results are still unrecorded.
"""

# Typer 0.36 deprecates `help=`, but Colab's version lacks its replacement.
# pyright: reportDeprecated=false

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Annotated

import typer

from agentbook.agents.authoring import Runnable
from agentbook.agents.authoring.agents import WrappedAgent
from agentbook.agents.authoring.runnables import declared_in
from agentbook.agents.worker.registry import startables_in
from agentbook.base import system
from agentbook.base.errors import ConfigError, JournalUnavailable
from agentbook.book import Book
from agentbook.book import open as open_book
from agentbook.book.lifecycle import lingering
from agentbook.book.runtime.code_loading import load_source
from agentbook.book.waiting import breakpoints
from agentbook.cli.output import BAD_NEWS, NOT_DONE, Folder, Url, book_for, fail, log_to_stderr, say
from agentbook.views.words import plural

_HOOK_VARIABLES = ("WEBHOOK_URL", "WEBHOOK_SECRET", "HOOK")
_TICK_SECONDS = 0.05
_SECONDS_TO_EXIT = 3

Source = Annotated[
    str,
    typer.Argument(
        metavar="MODULE_OR_NOTEBOOK",
        help="A module, a .py file, or a notebook whose cells tagged `agentbook` are run.",
        show_default=False,
    ),
]


class Stops:
    """A context manager that counts stop signals in `times`."""

    def __init__(self) -> None:
        self.times = 0

    def __enter__(self) -> Stops:
        self._before = {number: signal.signal(number, self) for number in system.STOP_SIGNALS}
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)

    def __call__(self, *_: object) -> None:
        self.times += 1  # not an Event: a signal may arrive while its lock is held


def worker(
    source: Source,
    *,
    types: Annotated[str | None, typer.Option(help="Serve only these comma-separated types.")] = None,
    concurrency: Annotated[int | None, typer.Option(min=1, help="The maximum number of concurrent tasks.")] = None,
    folder: Folder = None,
    url: Url = None,
    engine: Annotated[bool, typer.Option(help="Also run the engine. At least one process must.")] = True,
    drain: Annotated[float, typer.Option(min=0, help="Seconds to wait for calls in flight on shutdown.")] = 20.0,
    broken: Annotated[float, typer.Option(min=1, help="Exit after this many seconds of failing to pull tasks.")] = 60.0,
    quiet: Annotated[bool, typer.Option("--quiet", help="Print only errors.")] = False,
) -> None:
    """Execute the runs of a module's or notebook's agents, handlers and workflows until stopped.

    A worker is one process. To use more cores, start more workers.

    On SIGTERM or Ctrl-C (on Windows also Ctrl-Break) the worker drains: it takes no new tasks and starts no unsafe
    call, lets the calls in flight finish, and releases its runs to other workers. A second signal releases them at
    once, which interrupts their calls. Exit 1 if tasks cannot be pulled.
    """

    def report(text: str) -> None:
        if not quiet:
            say(text)

    with ExitStack() as on_failed_start, ExitStack() as held:
        on_failed_start.callback(_exit_soon)
        served, lacking = _select(source, types)
        log_to_stderr()
        breakpoints.skip_without_keyboard()
        settings, url = book_for(folder, url, new=True)
        settings = settings.replace(concurrency=concurrency or settings.concurrency)
        stops = held.enter_context(Stops())
        book = held.enter_context(open_book(url, settings=settings, engine=engine))
        book.register(*served)
        add_hooks(book)
        on_failed_start.pop_all()
        engine_state = "on" if engine else "off"
        report(
            f"worker {os.getpid()} serves {', '.join(book.core.worker.types)} on {book.core.target.url} · "
            f"engine {engine_state} · concurrency {settings.concurrency} · stop it with Ctrl-C"
        )
        for reason in lacking:
            report(f"not served: {reason}")
        failure = watch(book, stops, broken, report)
        if failure is not None:
            fail(failure)
            raise typer.Exit(BAD_NEWS)
        finish_turns(book, stops, drain, report)
        close(book, stops)
    report(f"worker {os.getpid()} stopped")


def _exit_soon() -> None:
    """Force an exit after a failed start, even if the user's module has left a thread running."""
    timer = threading.Timer(_SECONDS_TO_EXIT, os._exit, [NOT_DONE])
    timer.daemon = True
    timer.start()


def _select(source: str, types: str | None) -> tuple[list[Runnable], list[str]]:
    """Return the runnables to serve, and the reasons why others that the user may expect are not served."""
    found, lacking = defined_in(source)
    if types is None:
        return [found[name] for name in sorted(found)], lacking
    wanted = [name.strip() for name in types.split(",") if name.strip()]
    unknown = [name for name in wanted if name not in found]
    if unknown or not wanted:
        missing = f"{source} has no type {', '.join(unknown) or 'of no name'}; it has: {', '.join(sorted(found))}"
        raise ConfigError("\n".join([missing, *lacking]))
    return [found[name] for name in wanted], []


def defined_in(source: str) -> tuple[dict[str, Runnable], list[str]]:
    """Return a source's runnables, and the reasons why other agents cannot be served. Raise if there are none."""
    namespace = load_source(source)
    found = startables_in(namespace)
    lacking: list[str] = []
    for variable, agent in declared_in(namespace).items():
        if isinstance(agent, WrappedAgent) and agent.lacks and agent.name not in found:
            lacking.append(f"agent {variable} {agent.lacks}. A worker needs that at the top level of {source}.")
    if not found:
        why = "\n".join(lacking) or "no Agent, no @handler and no @workflow at its top level."
        raise ConfigError(f"{source} defines nothing to run: {why}")
    return found, lacking


def add_hooks(book: Book) -> None:
    """Register the hooks that the environment names. They are not options, because a webhook's URL is a secret."""
    url, secret, place = (os.environ.get(f"AGENTBOOK_{name}", "").strip() for name in _HOOK_VARIABLES)
    if url:
        from agentbook.agents.hooks import Webhook

        book.on_pending("webhook", Webhook(url, secret))
        for value in filter(None, (url, secret)):
            book.redact(value, "webhook")  # a tool may print its environment
    if place:
        source, _, name = place.rpartition(":")
        hook = load_source(source).get(name) if source else None
        if not callable(hook):
            raise ConfigError(f"Invalid AGENTBOOK_HOOK={place!r}: expected MODULE:FUNCTION, such as alerts:notify.")
        book.on_pending(name, hook)


def watch(book: Book, stops: Stops, broken: float, report: Callable[[str], None]) -> str | None:
    """Wait for a stop request. Return an error message if the worker cannot pull tasks for `broken` seconds."""
    reported = ""
    while not stops.times:
        time.sleep(_TICK_SECONDS)
        trouble = book.core.connection.trouble
        if trouble != reported:
            reported = trouble
            report(trouble or "connected again")
        unavailable = any(isinstance(error, JournalUnavailable) for error in book.core.worker.errors.values())
        if book.core.worker.broken_for > broken and not unavailable and not book.core.unrecorded:
            errors = "; ".join(f"{kind}: {error}" for kind, error in book.core.worker.errors.items())
            return f"this worker could not pull tasks for {broken:g} s. {errors}"
    return None


def finish_turns(book: Book, stops: Stops, seconds: float, report: Callable[[str], None]) -> None:
    """Let turns in flight finish, unless a second stop is requested."""
    holding = book.core.worker.holding
    if stops.times > 1 or seconds <= 0:
        return
    if holding:
        turns = plural(len(holding), "turn")
        report(f"stopping: waiting up to {seconds:g} s for {turns} in flight; stop again to release them now")
    drained = book.core.service.submit(book.core.worker.drain(seconds))
    end = time.monotonic() + seconds + 1
    while not drained.done() and time.monotonic() < end and stops.times < 2:
        time.sleep(_TICK_SECONDS)
    if not drained.done():
        return
    left = book.core.worker.holding
    if left:
        report(f"released: {', '.join(left)}")


def close(book: Book, stops: Stops) -> None:
    """Close the book and wait for its results to be recorded, unless a second stop is requested."""
    book.core.worker.grace = 0  # `finish_turns` was the grace period
    book.close()
    if book.core in lingering and stops.times < 2:
        say("waiting for the server to store the remaining results; stop again to discard them")
    while book.core in lingering and stops.times < 2:
        time.sleep(_TICK_SECONDS)
    if not lingering.pop(book.core, None):
        return
    runs = book.core.unrecorded
    if runs:
        fail(
            f"The results of {', '.join(runs)} were not stored. Check `agentbook pending` for calls with unknown "
            "outcomes."
        )
        raise typer.Exit(BAD_NEWS)
