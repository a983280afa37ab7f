"""The command ``worker``: it works on the runs of a module's or notebook's agents, until it is stopped.

The first SIGTERM or Ctrl-C lets the turns in hand finish, the second gives them back at once. A worker that cannot pull
tasks for a while gives up, with exit code 1; but not because the server is away, nor with results in its hands.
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
from agentbook.cli.output import BAD_NEWS, Folder, Url, declare_parameters, fail, say, settings_for, url_for
from agentbook.cli.processes import TICK_SECONDS, Stage, Stops, supervise, work_alone
from agentbook.errors import ConfigError, JournalUnavailable
from agentbook.worker.registry import startables_in


@dataclass(frozen=True)
class _Options:
    """The arguments and options of `worker`, which each of its processes receives."""

    source: Annotated[
        str,
        typer.Argument(
            metavar="MODULE_OR_NOTEBOOK",
            help="A module, a .py file, or a notebook, of which the cells tagged `agentbook` are run.",
            show_default=False,
        ),
    ]
    types: Annotated[str | None, typer.Option(help="Only these types, with commas.")] = None
    processes: Annotated[
        int | None,
        typer.Option(min=1, help="Processes to work in; of several, one that dies is replaced.", show_default="cores"),
    ] = None
    concurrency: Annotated[int | None, typer.Option(min=1, help="Tasks to work on at once, in each process.")] = None
    folder: Folder = None
    url: Url = None
    engine: Annotated[bool, typer.Option(help="Move runs too; some process must.")] = True
    drain: Annotated[float, typer.Option(min=0, help="Seconds that a stop waits for the rounds in hand.")] = 20.0
    broken: Annotated[float, typer.Option(min=1, help="Seconds without pulling after which to give up.")] = 60.0
    quiet: Annotated[bool, typer.Option("--quiet", help="Say only what goes wrong.")] = False


def worker(**given: Any) -> None:
    """Work on the runs of a module's or notebook's agents, handlers and workflows, until it is stopped.

    SIGTERM or Ctrl-C (on Windows also Ctrl-Break) stops it: it takes no more tasks, lets the turns in hand finish, and
    gives the others back. A second one gives all back at once. Exit 1 if its tasks cannot be pulled for a while.
    """
    options = _Options(**given)
    work = partial(_work, options)
    if (count := options.processes or system.usable_cores()) > 1:
        raise typer.Exit(supervise(work, count))
    work_alone(work)


declare_parameters(worker, inspect.signature(_Options, eval_str=True).parameters.values())


def _work(options: _Options, asked: Stops, reached: Callable[[Stage], None]) -> None:
    source, types, engine = options.source, options.types, options.engine
    found, lacking = defined_in(source)
    wanted = [each.strip() for each in types.split(",") if each.strip()] if types is not None else sorted(found)
    unknown = [each for each in wanted if each not in found]
    if unknown or not wanted:
        missing = f"{source} has no type {', '.join(unknown) or 'of no name'}; it has: {', '.join(sorted(found))}"
        raise ConfigError("\n".join([missing, *lacking]))
    settings = settings_for(options.folder)
    if options.concurrency is not None:
        settings = replace(settings, concurrency=options.concurrency)

    def tell(text: str) -> None:
        if not options.quiet:
            say(text)

    reached("connecting")
    with asked, open_book(url_for(options.folder, options.url), settings=settings, engine=engine) as book:
        book.register(*(found[each] for each in wanted))
        reached("working")
        tell(
            f"worker {os.getpid()} serves {', '.join(book.worker.types)} on {book.target.url} · "
            f"engine {'on' if engine else 'off'} · concurrency {settings.concurrency} · stop it with Ctrl-C"
        )
        for each in lacking if types is None else ():
            tell(f"not served: {each}")
        given_up = watch(book, asked, options.broken, tell)
        if given_up is not None:
            fail(given_up)
            reached("given up")
            raise typer.Exit(BAD_NEWS)
        finish_turns(book, asked, options.drain, tell)
        close(book, asked)
    tell(f"worker {os.getpid()} stopped")


def defined_in(source: str) -> tuple[dict[str, Runnable], list[str]]:
    """Return what a source has to work on, and why others of its agents cannot be. Raises ConfigError for nothing."""
    namespace = load_source(source)
    found = startables_in(namespace)
    lacking = [
        f"agent {variable} {each.lacks}. A worker needs that at the top level of {source}."
        for variable, each in declared_in(namespace).items()
        if isinstance(each, WrappedAgent) and each.lacks and each.name not in found
    ]
    if not found:
        why = "\n".join(lacking) or "no Agent, no @handler and no @workflow at its top level."
        raise ConfigError(f"{source} defines nothing to work on: {why}")
    return found, lacking


def watch(book: Book, asked: Stops, broken: float, tell: Callable[[str], None]) -> str | None:
    """Wait until the process is asked to stop. Return what keeps it from working, if that lasts."""
    said = ""
    while not asked.times:
        time.sleep(TICK_SECONDS)
        if (trouble := book.connection.trouble) != said:
            said = trouble
            tell(trouble or "connected again")
        away = any(isinstance(error, JournalUnavailable) for error in book.worker.errors.values())
        if book.worker.broken_for > broken and not away and not book.unrecorded:
            errors = "; ".join(f"{kind}: {error}" for kind, error in book.worker.errors.items())
            return f"this worker could not pull tasks for {broken:g} s. {errors}"
    return None


def finish_turns(book: Book, asked: Stops, seconds: float, tell: Callable[[str], None]) -> None:
    """Let the turns in hand finish, unless the process is asked to stop again."""
    holding = book.worker.holding
    if asked.times > 1 or seconds <= 0:
        return
    if holding:
        turns = "1 round" if len(holding) == 1 else f"{len(holding)} rounds"
        tell(f"stopping: {turns} in hand may finish within {seconds:g} s; stop again to give back now")
    drained = book.service.submit(book.worker.drain(seconds))
    end = time.monotonic() + seconds + 1
    while not drained.done() and time.monotonic() < end and asked.times < 2:
        time.sleep(TICK_SECONDS)
    if drained.done() and (left := book.worker.holding):
        tell(f"given back: {', '.join(left)}")


def close(book: Book, asked: Stops) -> None:
    """Close the book, and wait until its results are stored, unless the process is asked to stop again."""
    book.worker.grace = 0  # `finish_turns` was the grace period
    book.close()
    if book in lingering and asked.times < 2:
        say("waiting until the server has stored the results in hand; stop again to give them up")
    while book in lingering and asked.times < 2:
        time.sleep(TICK_SECONDS)
    if lingering.pop(book, None) and (runs := book.unrecorded):
        fail(f"results of {', '.join(runs)} are not stored: `agentbook pending` may ask you how those calls ended")
        raise typer.Exit(BAD_NEWS)
