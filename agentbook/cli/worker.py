"""The ``worker`` command, which executes runs until it is stopped.

A worker that cannot pull tasks gives up, unless the server is unavailable or results are still unrecorded.
"""

from __future__ import annotations

import inspect
import os
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Annotated, Any

import typer

from agentbook import system
from agentbook.authoring import Runnable
from agentbook.authoring.agents import WrappedAgent
from agentbook.authoring.runnables import declared_in
from agentbook.book import Book
from agentbook.book import open as open_book
from agentbook.book.book import lingering
from agentbook.book.code_loading import load_source
from agentbook.cli.output import (
    BAD_NEWS,
    Folder,
    Url,
    declare_parameters,
    fail,
    log_to_stderr,
    say,
    settings_for,
    url_for,
)
from agentbook.cli.processes import TICK_SECONDS, Stage, Stops, supervise, work_alone
from agentbook.errors import ConfigError, JournalUnavailable
from agentbook.views.words import plural
from agentbook.worker.registry import startables_in

_HOOK_VARIABLES = ("WEBHOOK_URL", "WEBHOOK_SECRET", "HOOK")


@dataclass(frozen=True)
class _Options:
    """The arguments and options of `worker`, which each of its processes receives."""

    source: Annotated[
        str,
        typer.Argument(
            metavar="MODULE_OR_NOTEBOOK",
            help="A module, a .py file, or a notebook whose cells tagged `agentbook` are run.",
            show_default=False,
        ),
    ]
    types: Annotated[str | None, typer.Option(help="Serve only these comma-separated types.")] = None
    processes: Annotated[
        int | None,
        typer.Option(
            min=1, help="The number of processes. Of several, one that dies is replaced.", show_default="cores"
        ),
    ] = None
    concurrency: Annotated[
        int | None, typer.Option(min=1, help="The maximum number of concurrent tasks per process.")
    ] = None
    folder: Folder = None
    url: Url = None
    engine: Annotated[bool, typer.Option(help="Also run the engine. At least one process must.")] = True
    drain: Annotated[float, typer.Option(min=0, help="Seconds to wait for turns in flight on shutdown.")] = 20.0
    broken: Annotated[float, typer.Option(min=1, help="Exit after failing to pull tasks for this many seconds.")] = 60.0
    quiet: Annotated[bool, typer.Option("--quiet", help="Print only errors.")] = False


def worker(**arguments: Any) -> None:
    """Execute the runs of a module's or notebook's agents, handlers and workflows until stopped.

    On SIGTERM or Ctrl-C (on Windows also Ctrl-Break) the worker drains: it takes no new tasks, lets turns in flight
    finish, and releases the rest. A second signal releases all at once. Exit 1 if tasks cannot be pulled.
    """
    options = _Options(**arguments)
    work = partial(_work, options)
    if (count := options.processes or system.usable_cores()) > 1:
        raise typer.Exit(supervise(work, count))
    work_alone(work)


declare_parameters(worker, inspect.signature(_Options, eval_str=True).parameters.values())


def _work(options: _Options, stops: Stops, reached: Callable[[Stage], None]) -> None:
    source, types, engine = options.source, options.types, options.engine
    found, lacking = defined_in(source)
    log_to_stderr()
    wanted = [name.strip() for name in types.split(",") if name.strip()] if types is not None else sorted(found)
    unknown = [name for name in wanted if name not in found]
    if unknown or not wanted:
        missing = f"{source} has no type {', '.join(unknown) or 'of no name'}; it has: {', '.join(sorted(found))}"
        raise ConfigError("\n".join([missing, *lacking]))
    settings = settings_for(options.folder)
    if options.concurrency is not None:
        settings = replace(settings, concurrency=options.concurrency)

    def report(text: str) -> None:
        if not options.quiet:
            say(text)

    reached("connecting")
    with stops, open_book(url_for(options.folder, options.url), settings=settings, engine=engine) as book:
        book.register(*(found[name] for name in wanted))
        add_hooks(book)
        reached("working")
        report(
            f"worker {os.getpid()} serves {', '.join(book.worker.types)} on {book.target.url} · "
            f"engine {'on' if engine else 'off'} · concurrency {settings.concurrency} · stop it with Ctrl-C"
        )
        for name in lacking if types is None else ():
            report(f"not served: {name}")
        failure = watch(book, stops, options.broken, report)
        if failure is not None:
            fail(failure)
            reached("given up")
            raise typer.Exit(BAD_NEWS)
        finish_turns(book, stops, options.drain, report)
        close(book, stops)
    report(f"worker {os.getpid()} stopped")


def defined_in(source: str) -> tuple[dict[str, Runnable], list[str]]:
    """Return a source's runnables, and the reasons why other agents cannot be served. Raise if there are none."""
    namespace = load_source(source)
    found = startables_in(namespace)
    lacking = [
        f"agent {variable} {agent.lacks}. A worker needs that at the top level of {source}."
        for variable, agent in declared_in(namespace).items()
        if isinstance(agent, WrappedAgent) and agent.lacks and agent.name not in found
    ]
    if not found:
        why = "\n".join(lacking) or "no Agent, no @handler and no @workflow at its top level."
        raise ConfigError(f"{source} defines nothing to run: {why}")
    return found, lacking


def add_hooks(book: Book) -> None:
    """Register the hooks that the environment names. They are not options, because a webhook's URL is a secret."""
    url, secret, place = (os.environ.get(f"AGENTBOOK_{name}", "").strip() for name in _HOOK_VARIABLES)
    if url:
        from agentbook.hooks import Webhook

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
        time.sleep(TICK_SECONDS)
        if (trouble := book.connection.trouble) != reported:
            reported = trouble
            report(trouble or "connected again")
        unavailable = any(isinstance(error, JournalUnavailable) for error in book.worker.errors.values())
        if book.worker.broken_for > broken and not unavailable and not book.unrecorded:
            errors = "; ".join(f"{kind}: {error}" for kind, error in book.worker.errors.items())
            return f"this worker could not pull tasks for {broken:g} s. {errors}"
    return None


def finish_turns(book: Book, stops: Stops, seconds: float, report: Callable[[str], None]) -> None:
    """Let turns in flight finish, unless a second stop is requested."""
    holding = book.worker.holding
    if stops.times > 1 or seconds <= 0:
        return
    if holding:
        turns = plural(len(holding), "turn")
        report(f"stopping: waiting up to {seconds:g} s for {turns} in flight; stop again to release them now")
    drained = book.service.submit(book.worker.drain(seconds))
    end = time.monotonic() + seconds + 1
    while not drained.done() and time.monotonic() < end and stops.times < 2:
        time.sleep(TICK_SECONDS)
    if drained.done() and (left := book.worker.holding):
        report(f"released: {', '.join(left)}")


def close(book: Book, stops: Stops) -> None:
    """Close the book and wait for its results to be recorded, unless a second stop is requested."""
    book.worker.grace = 0  # `finish_turns` was the grace period
    book.close()
    if book in lingering and stops.times < 2:
        say("waiting for the server to store the remaining results; stop again to discard them")
    while book in lingering and stops.times < 2:
        time.sleep(TICK_SECONDS)
    if lingering.pop(book, None) and (runs := book.unrecorded):
        fail(
            f"The results of {', '.join(runs)} were not stored. Check `agentbook pending` for calls with unknown "
            "outcomes."
        )
        raise typer.Exit(BAD_NEWS)


def one_definition(place: str, name: str) -> Runnable:
    """Return the variable that ``SOURCE:VARIABLE`` refers to, or else the definition in ``SOURCE`` with this name."""
    source, _, variable = place.rpartition(":")
    if not variable.isidentifier() or not source:
        source, variable = place, ""
    declared = declared_in(load_source(source))
    found = {what for held_by, what in declared.items() if (held_by == variable if variable else what.name == name)}
    if len(found) != 1:
        raise ConfigError(
            f"Cannot tell which code {place} means. Use {source}:NAME with one of: {', '.join(declared)}."
        )
    return found.pop()
