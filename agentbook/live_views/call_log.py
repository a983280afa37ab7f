"""Shows in a terminal what the calls of a run stream: what a model does, its reasoning, and a call's prints.

The text is only appended, because a prompt for an answer may appear at any time.
"""

from __future__ import annotations

import threading
from collections.abc import Generator, Sequence
from contextlib import contextmanager

from rich.console import Console
from rich.text import Text

from agentbook.book import Run
from agentbook.live_views.presenters import RunViews
from agentbook.views.chat.drafts import InFlight
from agentbook.views.words import IN_GRACE_PERIOD

_POLL_SECONDS = 0.1
_MARGIN = "    │ "
_OVERLAP = 200


@contextmanager
def showing_calls(run: Run, console: Console) -> Generator[None]:
    """Show the calls in flight while the block waits for the run, if `console` is a terminal."""
    if not console.is_terminal:
        yield
        return
    service = run.book.core.service

    async def follow() -> RunViews:
        views = RunViews(run.book, run.id, with_tries=False)
        views.live.show(views.chat)
        return views

    async def close() -> None:
        views.close()

    def write() -> None:
        while not ended.wait(_POLL_SECONDS):
            log.update(views.chat.in_flight, views.chat.chat.head.word)
        log.update(())

    views = service.call(follow)
    log = _CallLog(console)
    ended = threading.Event()
    # Not on the service loop: a terminal that is paused must not stop the heartbeats.
    writer = threading.Thread(target=write, name="agentbook-watch", daemon=True)
    writer.start()
    try:
        yield
    finally:
        ended.set()
        writer.join()
        service.call(close)


class _CallLog:
    """Writes a heading whenever another call has news, and the news below it."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._written: dict[str, tuple[str, str]] = {}  # the heading and the text, by position
        self._heading = ""
        self._is_in_line = False

    def update(self, calls: Sequence[InFlight], word: str = "running") -> None:
        """Write what is new about the calls in flight. `word` is that of their run."""
        written: dict[str, tuple[str, str]] = {}
        for call in calls:
            doing = word if word in IN_GRACE_PERIOD else call.doing or "running"
            parts = [call.position, call.name or call.name_in_row, doing]
            heading = " ".join(filter(None, dict.fromkeys(parts)))
            # A progress bar may still redraw the last line.
            text = call.reasoning or call.printed[: call.printed.rfind("\n") + 1]
            old_heading, old_text = self._written.get(call.position, ("", ""))
            new = _news(old_text, text)
            if new or heading != old_heading:
                self._write(heading, new)
            written[call.position] = heading, text
        self._written = written
        if not written:
            self._end_line()

    def _write(self, heading: str, text: str) -> None:
        if heading != self._heading:
            self._end_line()
            self._console.print(Text(heading))
            self._heading = heading
        for line in text.splitlines(keepends=True):
            margin = "" if self._is_in_line else _MARGIN
            self._console.print(Text(margin + line, style="dim"), end="")
            self._is_in_line = not line.endswith("\n")

    def _end_line(self) -> None:
        if self._is_in_line:
            self._console.print()
        self._is_in_line = False


def _news(before: str, now: str) -> str:
    """Return what was added to a text, which may have lost its start."""
    if now.startswith(before):
        return now[len(before) :]
    return now.rpartition(before[-_OVERLAP:])[2]
