"""The interceptors of a turn, and what those of a fork or a try must read before they can decide."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar, cast

from pydantic import JsonValue

from agentbook.base.ids import root_of
from agentbook.durable.calls.gate import AskApproval, Decision, Interceptor, NewCall, NewStep, refuse_new_call
from agentbook.durable.journal import state_store
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.payloads import fetch_value, store_value
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.history.stored_calls import read_histories
from agentbook.jetstream.client.connection import Connection
from agentbook.models.messages import FINAL_ANSWER
from agentbook.models.model import current_answering
from agentbook.reuse.call_code import TurnCode
from agentbook.reuse.forks import ForkInterceptor, has_had_effect
from agentbook.reuse.originals import Original
from agentbook.reuse.tries import TryInterceptor
from agentbook.reuse.try_ledger import Ledger, Progress

Calls = TypeVar("Calls", bound=Original)

_CACHED = 8
_cache: dict[str, Original] = {}


async def load_calls(connection: Connection, run: str, blob: JsonValue, kind: type[Calls]) -> Calls:
    """Read a fork's `Original` or a try's `Ledger`. Each message to the run needs it, so the latest ones are cached."""
    if blob is None:
        return kind()
    name = str(blob)
    calls = _cache.pop(name, None)
    if not isinstance(calls, kind):
        calls = kind.model_validate_json(await fetch_value(connection, root_of(run), blob))
    _remember(name, calls)
    return calls


async def store_ledger(connection: Connection, run: str, data: bytes) -> JsonValue:
    """Store the serialized ledger of a try that is about to start, and return the reference to it."""
    blob = cast("JsonValue", {"$blob": await store_value(connection, run, data, "the calls of the earlier tries")})
    ledger = Ledger.model_validate_json(data)
    await state_store.keep(connection, run, ledger.stored_values())
    _remember(str(blob), ledger)
    return blob


def _remember(name: str, calls: Original) -> None:
    _cache[name] = calls
    for old in list(_cache)[:-_CACHED]:
        _cache.pop(old, None)


class EarlierRuns:
    """What a fork or a try knows of earlier runs, and how much of that it has used.

    The turns that one holder executes in a row share it with their sub-agents, so the journals are read only once.

    Attributes:
        original: set for a fork.
        ledger: set for a try that has earlier ones.
        copier: set in a check. It creates the interceptor that takes the place of a try's.
    """

    __slots__ = ("_loading", "copier", "ledger", "original", "progress")

    def __init__(self) -> None:
        self.original: Original | None = None
        self.ledger: Ledger | None = None
        self.progress: Progress | None = None
        self.copier: Callable[[Writer, TurnCode | None], Interceptor] | None = None
        self._loading: asyncio.Lock | None = None

    async def load(self, connection: Connection, root: RunSnapshot) -> None:
        """Read the earlier runs' calls. Call it before the first claim."""
        blob = root.as_try and root.as_try.ledger
        if self.progress is not None or not (blob or root.fork):
            return
        if root.fork is not None:
            self.original = await load_calls(connection, root.run, root.fork.calls, Original)
        if blob:
            self.ledger = await load_calls(connection, root.run, blob, Ledger)
        self.progress = Progress(self.ledger or Ledger())
        self._loading = asyncio.Lock()

    async def catch_up(self, connection: Connection, root: RunSnapshot, writer: Writer) -> None:
        """Read the calls that the run has made so far. Call it after the claim, when no other holder can add any."""
        if self._loading is None or self.progress is None:
            return
        async with self._loading:
            holder = writer.fold.holder
            is_new = writer.parent is None and holder is not None and holder.head is None
            has_calls = self.ledger is not None or (self.original is not None and self.original.calls)
            if has_calls and not (is_new or self.progress.is_read):
                _, calls = await read_histories(connection, root)
                self.progress.read(calls)
                if root.fork is not None:
                    self.progress.has_new_effect |= has_had_effect(root.fork, calls)
            self.progress.is_read = True


def ask_before_each(call: NewCall) -> Decision | None:
    """Intercept the calls of a run that was started with ``step=True``. A call inside another belongs to that one."""
    if call.within or call.name == FINAL_ANSWER or call.kind not in ("tool", "step"):
        return None
    if isinstance(call, NewStep) and call.role is not None and call.role.kind != "tool":
        return None
    return AskApproval("The run stops before each call.")


class Interceptors:
    """Returns the interceptors that the gate asks about each new call of a turn. See `JournalServices`."""

    __slots__ = ("_all", "copies", "fork", "holds")

    def __init__(
        self, root: RunSnapshot, earlier: EarlierRuns, writer: Writer, code: TurnCode | None, *, is_stopping: bool
    ) -> None:
        self.fork: ForkInterceptor | None = None
        reuse = earlier.copier and earlier.copier(writer, code)
        progress = earlier.progress
        if progress and root.fork and earlier.original is not None:
            self.fork = ForkInterceptor(root.fork, earlier.original, writer, progress)
        if progress and code and earlier.ledger is not None:
            reuse = TryInterceptor(root, earlier.ledger, writer, progress, code)
        self.copies: Interceptor | None = reuse or self.fork
        stepping = ask_before_each if root.stepping else None
        self.holds: tuple[Interceptor, ...] = tuple(filter(None, (self.fork, stepping)))
        self._all = tuple(filter(None, (refuse_new_call if is_stopping else None, reuse, *self.holds)))

    def __call__(self) -> tuple[Interceptor, ...]:
        recording = current_answering().interceptor  # it may be named while the run is executing
        if recording and refuse_new_call not in self._all:
            return *self._all, recording
        return self._all
