"""The progress of a batch: a card in a notebook, and a bar on a terminal.

The card is plain HTML that is replaced as the batch advances. It needs no widget, so it works in every front end and
stays in the saved notebook. It has no buttons, because the kernel is busy with the cell and could not answer them.
"""

from __future__ import annotations

import contextvars
import math
import reprlib
import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from html import escape

from agentbook.experiments.batch import Batch, BatchRow
from agentbook.notices import redacted
from agentbook.views import tables
from agentbook.views.untrusted_text import gist, sentence, visible
from agentbook.views.words import joined

_REFRESH_SECONDS = 0.5
_CAUSES = 3

_TONES = {"earlier": "ab-neutral", "completed": "ab-new", "waiting": "ab-waits"}
"""The CSS class of each part of the bar. All other statuses are ``ab-stopped``."""


@contextmanager
def card(batch: Batch) -> Generator[None]:
    """Display the batch in the current cell, and keep it up to date during the block."""
    display = sys.modules["IPython.display"].display
    started = time.monotonic()
    handle = display(bundle(batch, 0), raw=True, display_id=True)
    try:
        with _repeating(lambda: handle.update(bundle(batch, time.monotonic() - started), raw=True)):
            yield
    finally:
        handle.update(bundle(batch, None), raw=True)


@contextmanager
def bar(batch: Batch) -> Generator[None]:
    """Show a progress bar during the block, if standard error is a terminal."""
    if sys.stderr is None or not sys.stderr.isatty():  # pyright: ignore[reportUnnecessaryComparison] - None under pythonw
        yield
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn

    name, state = (TextColumn(f"{{task.{field}}}", markup=False) for field in ("description", "fields[state]"))
    console, started = Console(stderr=True), time.monotonic()
    # Redirecting standard output would send a tool's prints to the terminal, even if the user has piped them.
    with Progress(name, BarColumn(20), state, console=console, redirect_stdout=sys.stdout.isatty()) as progress:
        task = progress.add_task(_label(batch), total=len(batch.rows), state="")

        def update(seconds: float | None) -> None:
            state = joined(_headline(batch, seconds), _counts(batch, seconds))
            progress.update(task, completed=batch.counts.total(), state=state)

        try:
            with _repeating(lambda: update(time.monotonic() - started)):
                yield
        finally:
            update(None)
    for line in _causes(batch):
        console.print(line, markup=False, highlight=False, emoji=False, soft_wrap=True)


@contextmanager
def _repeating(refresh: Callable[[], object]) -> Generator[None]:
    done = threading.Event()

    def repeat() -> None:
        while not done.wait(_REFRESH_SECONDS):
            refresh()

    # With the caller's context, by which a kernel attributes output to a cell.
    thread = threading.Thread(target=contextvars.copy_context().run, args=(repeat,), name="agentbook-progress")
    thread.daemon = True
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def bundle(batch: Batch, seconds: float | None) -> dict[str, str]:
    """Render the card as HTML and text. `seconds` is the time since the call began, or None once it has ended."""
    headline, counts, causes = _headline(batch, seconds), _counts(batch, seconds), _causes(batch)
    parts = "".join(
        f'<i class="{_TONES.get(status, "ab-stopped")}" style="width:{number / len(batch.rows):.2%}"></i>'
        for status, number in _in_order(batch)
    )
    progress = f'aria-valuenow="{batch.counts.total()}" aria-valuemax="{len(batch.rows)}" aria-label="rows"'
    body = f'<div class="ab-meter" role="progressbar" {progress}>{parts}</div>'
    body += f'<div class="ab-dim">{escape(counts)}</div>'
    body += "".join(f'<div class="ab-cause">{escape(line)}</div>' for line in causes)
    if seconds is not None:  # afterwards, the caller has the whole table
        body += tables.table(("input", "output", "tokens", "seconds"), list(map(_cells, reversed(batch.recent.copy()))))
    interrupted = "interrupted" if seconds is None and batch.counts.total() < len(batch.rows) else ""
    text = "\n".join([joined(_label(batch), headline, counts, interrupted), *causes])
    return {"text/html": tables.framed(_label(batch), headline, body, interrupted), "text/plain": text}


def _label(batch: Batch) -> str:
    return visible(redacted(batch.name))


def _headline(batch: Batch, seconds: float | None) -> str:
    done, total = batch.counts.total(), len(batch.rows)
    pieces = [f"{done:,} of {total:,}"]
    if batch.cost:
        pieces.append(f"cost {batch.cost:,.{2 if batch.cost >= 0.1 else 4}f}")
    if seconds and batch.executed >= batch.limit and done < total:
        left = math.ceil(seconds / batch.executed * (total - done))
        pieces.append(f"about {left} s left" if left < 90 else f"about {round(left / 60):,} min left")
    return " · ".join(pieces)


def _in_order(batch: Batch) -> list[tuple[str, int]]:
    counts = dict(batch.counts)
    return [(status, counts[status]) for status in dict.fromkeys([*_TONES, *sorted(counts)]) if status in counts]


def _counts(batch: Batch, seconds: float | None) -> str:
    names = {"earlier": "from before", "completed": "new"}
    pieces = [f"{number:,} {names.get(status, status)}" for status, number in _in_order(batch)]
    pieces += [f"{batch.running:,} running"] if batch.running and seconds is not None else []
    return " · ".join([*pieces, f"{batch.judged:,} judged"] if batch.judged else pieces)


def _causes(batch: Batch) -> list[str]:
    """Return one line for each of the most frequent reasons for which rows have not completed."""
    causes = sorted(batch.causes.copy().items(), key=lambda cause: -cause[1][0])
    lines = [
        f"{number:,} {status}: {gist(error or status, 200)} ({'run' if number == 1 else 'for example, run'} {run})"
        for (status, error), (number, run) in causes[:_CAUSES]
    ]
    if others := sum(number for _, (number, _) in causes[_CAUSES:]):
        lines.append(f"{others:,} more for other reasons")
    return lines


def _cells(row: BatchRow) -> list[str]:
    values = (value if isinstance(value, str) else _brief.repr(value) for value in (row.input, row.output))
    shown = [sentence(redacted(text), 80) for text in values]
    return [*shown, "" if row.tokens is None else f"{row.tokens:,}", f"{row.seconds or 0:.1f}"]


_brief = reprlib.Repr()
_brief.maxstring = _brief.maxother = sys.maxsize  # a secret that is cut in half could not be redacted
