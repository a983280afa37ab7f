"""`RunList` and `WaitingList`, which `book.runs()` and `book.pending()` return, and their static views."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Iterator
from dataclasses import asdict, replace
from numbers import Integral
from typing import TYPE_CHECKING, Any

from agentbook import views
from agentbook.base.errors import AgentbookError, UsageError
from agentbook.base.optional_libraries import require_pandas
from agentbook.book.reading.figures import figures_of
from agentbook.book.reading.live_display import LiveDisplay, live_widget
from agentbook.book.reading.outcome import RunInfo, info_now, summary, values_of
from agentbook.book.reading.progress import reading_progress, reporting
from agentbook.book.run import timelines_of
from agentbook.durable.runs.filters import RunFilter
from agentbook.durable.runs.pending_items import Waiting
from agentbook.durable.runs.run_index import Report, RunIndex, no_report
from agentbook.durable.runs.snapshots import RunSnapshot, batch_of
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.streams import stored_bytes
from agentbook.views.untrusted_text import gist, visible
from agentbook.views.words import instant, plural, still_waits

if TYPE_CHECKING:
    import pandas as pd

    from agentbook import Book
    from agentbook.views.dashboard import Dashboard, RunLine
    from agentbook.views.graph.formats import Direction, Graph
    from agentbook.views.run_facts import RunFigures


_LINES = 25

DEFAULT_LIMIT = 50
"""The number of runs in a table, unless the user passes a limit."""

_RUNS_AT_ONCE = 100

_RUN_COLUMNS = ("id", "agent", "status", "input", "answer", "turns", "tokens", "cost", "seconds", "created", "cause")
_COLUMNS = ("KIND", "RUN", "SUBJECT", "SINCE", "QUESTION OR CAUSE", "COMMAND")


def _print_plain(table: RunList | WaitingList, printer: Any, _: bool) -> None:
    """Replace IPython's pretty printer, which would show a subclass of `list` as a plain list."""
    printer.text(table._repr_mimebundle_()["text/plain"])  # pyright: ignore[reportPrivateUsage] - IPython's name for it


class RunList(list[RunInfo]):
    """A list of runs, newest first. It displays as a table with the turns, tokens and warnings of each run's card.

    Attributes:
        truncated: True if older runs match too, but exceed the limit.
    """

    _repr_pretty_ = _print_plain

    def __init__(
        self,
        runs: Iterable[RunInfo] = (),
        book: Book | None = None,
        truncated: bool = False,
        filtered: bool = False,
        limit: int | None = None,
    ) -> None:
        super().__init__(runs)
        self.truncated = truncated
        self._filtered = filtered
        self._shown = limit or DEFAULT_LIMIT
        self._figures: dict[str, RunFigures] = {}  # IPython renders a list twice, as HTML and as text
        self._book = book

    def __reduce__(self) -> tuple[object, ...]:
        return RunList, (list(self), None, self.truncated, self._filtered, self._shown)  # a book cannot be copied

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        lines = tuple(map(_line, self))
        counts = dict(Counter(line.counted_as for line in lines))
        empty = views.dashboard.NO_MATCH if self._filtered else views.dashboard.NO_RUNS
        query = views.dashboard.RunQuery(empty=empty)
        table = views.dashboard.Dashboard(lines[: self._shown], counts=counts, query=query, note=self._omitted())
        return _with_figures(table, self._book, self._figures)

    def _omitted(self) -> str:
        if self.truncated:
            return f"This list has only the newest {plural(len(self), 'run')}. For all, leave out the limit."
        if len(self) > self._shown:
            return f"The table shows the newest {self._shown:,} of {len(self):,} runs. To see more, pass a limit."
        return ""

    def to_frame(self) -> pd.DataFrame:
        """Return a DataFrame with one row for each run, indexed by `id`.

        The columns are `agent`, `status`, `input`, `answer`, `turns`, `tokens`, `cost`, `seconds`, `created` and
        `cause`. The input and the answer are plain data. Tokens and cost include sub-agents, and are missing if no
        model reported them. A workflow has no turns. `seconds` is the time from the start to the end of a run,
        including waits.

        Raises:
            MissingExtra: pandas is not installed.
            UsageError: The book is closed.

        Example:
            >>> tokens_by_agent = book.runs().to_frame().groupby("agent")["tokens"].sum()
        """
        require_pandas("runs.to_frame()")
        import pandas as pd

        book = self._open_book()
        runs = [info.id for info in self]
        figures = read_figures(book, runs)
        values = _read_each(book, "Reading answers", values_of, runs)
        rows: list[dict[str, object]] = []
        for info in self:
            counted = figures[info.id]._asdict() if info.id in figures else {"turns": None}
            rows.append({**asdict(info), "input": None, "answer": None, **counted, **values[info.id]})
        table = pd.DataFrame(rows, columns=[*_RUN_COLUMNS, "ended"], dtype=object)
        created = pd.to_datetime(table["created"], utc=True)
        ended = pd.to_datetime(table.pop("ended"), utc=True)
        table = table.assign(created=created, seconds=(ended - created).dt.total_seconds())
        return table.astype({"turns": "Int64", "tokens": "Int64", "cost": "float64"}).set_index("id")

    def graph(self, *, direction: Direction = "TB") -> Graph:
        """Return the folded graph of these runs, which counts how often each path was taken. This reads their journals.

        Args:
            direction: ``TB`` (top to bottom), ``LR``, ``BT`` or ``RL``.

        Example:
            >>> paths = book.runs(since="7d", limit=200).graph()
        """
        with reading_progress() as report:
            runs = reporting(report, "Reading calls", [info.id for info in self])
            return views.run_graph.of_batch(timelines_of(self._open_book(), runs), direction)

    def _open_book(self) -> Book:
        if self._book is None:
            raise UsageError("This list of runs is a copy, and has no book. Call book.runs() again.")
        self._book.core.check_open()
        return self._book


class WaitingList(LiveDisplay, list[Waiting]):
    """The questions, approvals and halts that need the user, oldest first. In a notebook, each has its buttons."""

    _repr_pretty_ = _print_plain

    def __init__(self, items: Iterable[Waiting] = (), book: Book | None = None) -> None:
        super().__init__(items)
        self._book = book

    def __reduce__(self) -> tuple[object, ...]:
        return WaitingList, (list(self),)  # a book cannot be copied

    def _live_widget(self) -> object:
        if self._book is None or self._book.core.service.closing:
            return None
        return live_widget((self._book, self))

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        headline = f"{len(self):,} pending" if self else views.dashboard.NOTHING_PENDING
        rows = [_cells(item) for item in self]
        text = f"{headline}\n{views.tables.text(_COLUMNS, rows)}" if rows else headline
        columns = [column.lower() for column in _COLUMNS]
        # The arguments of a long approval do not fit in a table cell.
        long = [item for item in self if item.kind == "approval" and "\n" in item.text]
        text += "".join(f"\n\n{item}" for item in long)
        below = "".join(_approval_html(item) for item in long)
        shown = views.tables.framed("pending", headline, views.tables.table(columns, rows) + below)
        return {"text/html": shown, "text/plain": text}


def _approval_html(item: Waiting) -> str:
    html = views.asks.approval(item)
    html += views.asks.warning(item.warning)
    return views.asks.with_position(html, f"{item.run} {item.label}")


async def listed(connection: Connection, wanted: RunFilter, limit: int | None, report: Report = no_report) -> RunList:
    if limit is None:
        limit = sys.maxsize
    if not isinstance(limit, Integral) or limit < 1:
        raise UsageError(f"Invalid limit {limit!r}: expected a whole number of at least 1.")
    index = await RunIndex.read(connection, report)
    if wanted.words:
        candidates = await _infos(connection, await index.newest(wanted, sys.maxsize), report)
        matching = [info for info in candidates if info.status_text in wanted.words]
        return RunList(matching[:limit], truncated=len(matching) > limit)
    found = await index.newest(wanted, limit + 1)
    return RunList(await _infos(connection, found[:limit], report), truncated=len(found) > limit)


async def _infos(connection: Connection, runs: list[RunSnapshot], report: Report = no_report) -> list[RunInfo]:
    infos: list[RunInfo] = []
    for batch in _in_batches(report, "Listing", runs):
        infos += await asyncio.gather(*(info_now(connection, run) for run in batch))
    return infos


def read_figures(book: Book, runs: list[str]) -> dict[str, RunFigures]:
    """Read the figures of runs from their journals, by id. An unreadable run has none."""
    return _read_each(book, "Counting tokens", figures_of, runs)


def _read_each[T](
    book: Book,
    activity: str,
    read: Callable[[Connection, list[str]], Coroutine[Any, Any, dict[str, T]]],
    runs: list[str],
) -> dict[str, T]:
    found: dict[str, T] = {}
    with reading_progress() as report:
        for batch in _in_batches(report, activity, runs):
            found |= book.core.call(read, batch)
    return found


def _in_batches[T](report: Report, activity: str, runs: list[T]) -> Iterator[list[T]]:
    """Yield the runs in batches, and report the progress between two batches."""
    for start in range(0, len(runs), _RUNS_AT_ONCE):
        if start:
            report(activity, start, len(runs))
        yield runs[start : start + _RUNS_AT_ONCE]


def static_view(book: Book) -> dict[str, str]:
    """Render the newest runs of an open book, for a front end without widgets."""
    return _with_figures(book.core.call(_static_dashboard), book, {})


async def _static_dashboard(connection: Connection) -> Dashboard:
    from agentbook.book.reading.dashboard_runs import read_once  # lazy: it imports the views

    runs, others = await read_once(connection, _LINES)
    lines = [_line(info) for info in await _infos(connection, runs)]
    return replace(views.dashboard.dashboard(lines + others, _LINES), stored=await stored_bytes(connection))


def _with_figures(table: Dashboard, book: Book | None, figures: dict[str, RunFigures]) -> dict[str, str]:
    """Render a table of runs, and add those that it reads to `figures`. A closed or unavailable book shows none."""
    if book is not None:
        runs = [line.run for line in table.lines if not line.size and line.run not in figures]
        with contextlib.suppress(AgentbookError):
            book.core.check_open()
            figures |= read_figures(book, runs)
            table = replace(table, lines=tuple(line.with_figures(figures.get(line.run)) for line in table.lines))
    return table._repr_mimebundle_()  # pyright: ignore[reportPrivateUsage] - IPython's name for it


def _line(info: RunInfo) -> RunLine:
    explanation = info.cause or info.waiting_for
    detail = gist(explanation, 160) if explanation else ""
    title = visible(info.title) if info.title != info.id else None
    return views.dashboard.RunLine(
        run=info.id,
        agent=visible(info.agent or info.type),
        status=info.status,
        created=info.created,
        title=title,
        detail=detail,
        check=info.warning or "",
        status_text=info.status_text,
        batch=batch_of(dict(info.labels)),
        fork=views.dashboard.fork_note(info.fork_of),
    )


def _cells(item: Waiting) -> tuple[str, ...]:
    about = summary(item, 160) if item.prompt or item.cause else ""
    about = " ".join(filter(None, (about.partition("\n")[0], still_waits(item.until))))
    return item.kind, item.run, visible(item.label), instant(item.since), about, item.code
