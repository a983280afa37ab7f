"""`TryLog` records which calls of earlier tries an edited block has replayed. Only `views/latest_try.py` reads that."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from agentbook.ids import TRY_STEP
from agentbook.journal.fold import Facts
from agentbook.models import Sent


class TryLog:
    """Collects the replayed steps of one execution, and records them before each new call and at the end.

    An execution that only continues the run, as after a crash, records nothing.
    """

    def __init__(self, record: Callable[[str, object], Awaitable[object]]) -> None:
        self.prompt = ""
        self._record = record
        self._records = 0
        self._earlier = set[str]()
        self._unused = set[str]()
        self._replayed: list[str] = []
        self._has_call = False
        self._has_record = False
        self._continues = False
        self._writing = asyncio.Lock()

    def start(self, facts: Facts) -> None:
        """Note the steps of the earlier tries. Without this call, nothing is recorded."""
        self._records = sum(name.startswith(TRY_STEP) for name in facts.steps)
        self._earlier = set(facts.steps)
        self._unused = _calls_in(facts)

    def note_call(self, follows_reply: Callable[[], bool]) -> None:
        """Note a request or tool call. If the first one follows a reply, the loop has resumed from its checkpoint."""
        if not self._has_call:
            self._has_call = True
            self._continues = not self._unused or follows_reply()

    async def before_step(self, name: str) -> None:
        if name not in self._earlier:
            await self.flush()
            return
        self._unused.discard(name)
        self._replayed.append(name)

    async def flush(self) -> None:
        if self._continues or not self._has_call or not (self._unused or self._records):
            return
        async with self._writing:
            if self._has_record and not self._replayed:
                return
            value: dict[str, object] = {"replayed": self._replayed}
            if not self._has_record:
                value["prompt"] = self.prompt
            self._replayed = []
            self._has_record = True
            self._records += 1
            await self._record(f"{TRY_STEP}{self._records}", value)


def ends_with_result(sent: Callable[[], object] | None) -> bool:
    """Return whether the last message of a request is the result of a tool call."""
    with suppress(Exception):  # a request that cannot be read is still sent
        described = sent and sent()
        return isinstance(described, Sent) and described.request.messages[-1].role == "tool"
    return False


def _calls_in(facts: Facts) -> set[str]:
    names = set[str]()
    for name, step in facts.steps.items():
        record = step.marker or step.value or step.error
        if record is not None and record.role is not None and record.role.kind in ("model", "tool"):
            names.add(name)
    return names
