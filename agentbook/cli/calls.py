"""``agentbook journal calls``: list the calls of one run, or export those of all runs."""

from __future__ import annotations

import csv
import json
import re
import sys
from collections.abc import Iterable, Sequence
from datetime import datetime
from itertools import chain
from typing import Annotated

import typer
from pydantic_core import to_json

from agentbook.base.errors import UsageError
from agentbook.base.notices import printable
from agentbook.book import Book, Run
from agentbook.book.commands.typed_answers import TypedText
from agentbook.book.dataset.call_table import CallFilter, CallTable
from agentbook.cli.output import BAD_NEWS, AsJson, as_json, say, say_lines
from agentbook.durable.journal.records import timestamp
from agentbook.history.calls import Call
from agentbook.views import state
from agentbook.views.call_rows import Row
from agentbook.views.untrusted_text import visible

# A spreadsheet that splits at semicolons or tabs ignores our quotes, so a cell may also start inside a value.
# The last four signs are the full-width forms of the first four.
_FORMULA = re.compile(r"(\A|[;\t\n])(?=(?:[^\S\t\n]|\")*[=+\-@\uff1d\uff0b\uff0d\uff20])")


def calls(
    book: Book,
    run: Annotated[str | None, typer.Argument(help="A run's id. Omit it to export all runs.")] = None,
    call: Annotated[str | None, typer.Argument(help="A call's position, key or name.")] = None,
    *,
    tool: Annotated[str | None, typer.Option(help="Only calls of this tool or step.")] = None,
    status: Annotated[str | None, typer.Option(help="Only calls with this status, such as failed.")] = None,
    agent: Annotated[str | None, typer.Option(help="Only calls of this agent or workflow, and its sub-agents.")] = None,
    batch: Annotated[str | None, typer.Option(help="Only calls of this batch or evaluation.")] = None,
    since: Annotated[str | None, typer.Option(help="Only calls from this time on: 7d, or 2026-03-01.")] = None,
    until: Annotated[str | None, typer.Option(help="Only calls before this time.")] = None,
    values: Annotated[bool, typer.Option("--values", help="Also export each call's input and output.")] = False,
    json: AsJson = False,
) -> None:
    """List a run's calls, or show one in full. Without RUN, print the calls of all runs as CSV."""
    filters = {"tool": tool, "status": status, "agent": agent, "batch": batch, "since": since, "until": until}
    if run is None:
        wanted = CallFilter.of(book.core.connection.clock.now(), **filters)
        _export(CallTable(book.core, wanted, values=values, progress=not sys.stdout.isatty()), json)
        return
    if values or any(filters.values()):
        raise UsageError("The filters and --values apply to the calls of all runs. Omit them, or omit RUN.")
    _print_run(book.get(run), call, json)


def _export(table: CallTable, is_json: bool) -> None:
    rows = chain.from_iterable(rows for _, rows in table.rows_by_run())
    if is_json:
        _print_json(table.columns, rows)
    else:
        _print_csv(table.columns, rows)
    if table.unreadable:
        raise typer.Exit(BAD_NEWS)


def _print_json(columns: Sequence[str], rows: Iterable[Row]) -> None:
    """Print an array row by row. It is ASCII, so that no text can control a terminal."""
    separator = "\n"
    sys.stdout.write("[")
    for row in rows:
        fields = dict(zip(columns, row, strict=True))
        sys.stdout.write(separator + json.dumps(fields, default=timestamp))
        separator = ",\n"
    sys.stdout.write("\n]\n")


def _print_csv(columns: Sequence[str], rows: Iterable[Row]) -> None:
    writer = csv.writer(sys.stdout, lineterminator="\n")
    writer.writerow(columns)
    for row in rows:
        writer.writerow(map(csv_cell, row))


def csv_cell(value: object) -> object:
    """Return a value that neither a spreadsheet nor a terminal executes. An apostrophe precedes each formula."""
    if value is None or isinstance(value, int | float):
        return value
    if isinstance(value, datetime):
        return timestamp(value)
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    return _FORMULA.sub(r"\1'", printable(text))


def _print_run(run: Run, call: str | None, is_json: bool) -> None:
    found = run.calls()
    if call is not None:
        _print_call(found.find(TypedText(call).call), is_json)
    elif is_json:
        as_json([_call_fields(listed) for listed in found])
    else:
        say_lines(repr(found))


def _print_call(call: Call, is_json: bool) -> None:
    if is_json:
        as_json({**_call_fields(call), "request": call.request})
        return
    say(f"call {visible(call.position)}: {call.kind} {visible(call.name)}, {call.status}, {call.origin}", "bold")
    if call.kind == "model":
        say_lines(call.request or "The code that called the model did not report its request.")
    fields = _call_fields(call)
    for name in ("input", "output", "error"):
        if fields[name] is not None:
            say(f"{name}:\n{to_json(fields[name], indent=2).decode()}")
    phrases = state.phrases_of(call)
    if phrases:
        say(f"state: {state.line_text(phrases)}")


def _call_fields(call: Call) -> dict[str, object]:
    names = ("position", "run", "kind", "name", "key", "replay", "origin", "status")
    names += ("input", "output", "usage", "at", "ms")
    fields: dict[str, object] = {name: getattr(call, name) for name in names}
    fields["error"] = call.error.model_dump() if call.error else None
    if call.changed:
        fields["changed"] = call.changed
    return fields
