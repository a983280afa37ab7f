"""The writes that a run's code has made outside any tool, and that running it again would repeat.

A snapshot names each by a *mark*: the host of a request, or a tool whose original an earlier version has let
run. It stores nothing of the request, which may hold a token (internals/any-library.md, Unwrapped writes).
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from agentbook.base.errors import ConfigError
from agentbook.durable.calls.rereads import AnswerDoubt
from agentbook.durable.runs import storage
from agentbook.jetstream.client import streams
from agentbook.jetstream.client.connection import Connection

_HOST = "host "
_TOOL = "tool "
_ALLOWED = "agentbook.allowed-host."

ANY_HOST = "host *"
"""In `Try.unwrapped`, stands for the requests of a try that a version up to 0.3.0 has executed without noting them."""

HOW_TO_WRAP = (
    "Wrap the function that sends it, as in `[send] = journaled_tools([send])`, and name it in read_only= if it only "
    "reads."
)


def host_mark(host: str) -> str:
    return _HOST + host


def tool_mark(tool: str) -> str:
    return _TOOL + tool


def merged(marks: Mapping[str, int], more: Mapping[str, int]) -> dict[str, int]:
    return {mark: max(marks.get(mark, 0), more.get(mark, 0)) for mark in (*marks, *more)}


async def note(connection: Connection, run: str, marks: Mapping[str, int]) -> None:
    """Add marks to a run, each with the turn of its write."""
    await storage.amend(connection, run, lambda it: it.model_copy(update={"unwrapped": merged(it.unwrapped, marks)}))


def check_host(host: str) -> str:
    """Return a host's name as requests have it. Raises `ConfigError` for anything else, such as a URL."""
    if not isinstance(host, str) or not re.fullmatch(r"[\w.-]+|[0-9a-fA-F]*:[0-9a-fA-F.]*:[0-9a-fA-F.:]*", host):  # pyright: ignore[reportUnnecessaryIsInstance] - user code
        raise ConfigError(f'Invalid host {host!r:.80}: expected a name without a scheme or port, as in "example.com".')
    return host.lower()


async def allow_host(connection: Connection, host: str, *, allowed: bool = True) -> None:
    """Declare for the whole book that requests to a host may be sent again, or take that back."""
    entry = {_ALLOWED + check_host(host): "yes" if allowed else "no"}
    if not entry.items() <= (await streams.notes(connection)).items():  # each row of a batch allows the same host
        await streams.note(connection, entry)


async def allowed_hosts(connection: Connection) -> set[str]:
    notes = await streams.notes(connection)
    return {
        name.removeprefix(_ALLOWED) for name, value in notes.items() if name.startswith(_ALLOWED) and value == "yes"
    }


async def not_allowed(connection: Connection, marks: Iterable[str]) -> list[str]:
    """Return the marks, except those of allowed hosts."""
    marks = list(marks)
    allowed = await allowed_hosts(connection) if marks else ()
    return [mark for mark in marks if mark.removeprefix(_HOST) not in allowed]


def how_to_allow(host: str) -> str:
    return (
        f'If requests to that host may be repeated, as traces and token requests may, call book.allow_host("{host}").'
    )


def doubt_about(mark: str) -> AnswerDoubt:
    """Return why an answer cannot be checked."""
    if mark.startswith(_TOOL):
        tool = mark.removeprefix(_TOOL)
        return AnswerDoubt(
            text=f"The code has called `{tool}` without its wrapper, and checking the answer would call it again.",
            advice="Use the copy that journaled_tools has returned, and then update the answer.",
            tool=tool,
        )
    host = mark.removeprefix(_HOST)
    return AnswerDoubt(
        text=f"The code has sent a request to {host} outside any tool, and checking the answer would send it again.",
        advice=f"{HOW_TO_WRAP} {how_to_allow(host)}",
        host=host,
    )
