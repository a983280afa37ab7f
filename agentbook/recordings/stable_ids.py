"""`StableIds`: keeps generated ids and this machine's clock out of a recording, where they would make diffs noisy."""

from __future__ import annotations

import re
import threading
from collections import Counter
from typing import cast

from pydantic_core import from_json, to_json

from agentbook.base import codec
from agentbook.base.ids import root_of
from agentbook.models.messages import stored
from agentbook.models.model import BlockCall
from agentbook.recordings.exchanges import BlockExchange, Exchange, Json
from agentbook.recordings.matcher import masked_keys, renamed, renamed_keys, without_time, without_times

_GENERATED = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}")
_ANY_BOOK = "0" * 16 + "."


class StableIds:
    """Names a run with a generated id after its first request, and after how many runs have started with that one.

    The next execution of a notebook therefore replaces these runs' replies, and CI gets those that were saved last.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._names: dict[str, str] = {}
        self._started = Counter[str]()

    def exchange(self, exchange: Exchange) -> Exchange:
        """Return an exchange with the stable ids, also in its idempotency keys."""
        old = exchange.run
        request = without_times(exchange.request)
        new = self._name(old, [request.preamble, stored(request.messages[:1])])
        stable = renamed(request, old, new, _ANY_BOOK).model_copy(update={"removed_replies": request.removed_replies})
        return Exchange(new, exchange.model, stable, renamed(without_time(exchange.reply), old, new, _ANY_BOOK))

    def block_exchange(self, call: BlockCall, outcome: Json) -> BlockExchange:
        """Like `exchange`, for a request or a tool call of a block."""
        new = self._name(call.run, call.request)
        text = renamed_keys(to_json([call.request, outcome]).decode(), call.run, new, _ANY_BOOK)
        request, outcome = cast("list[Json]", from_json(text))
        return BlockExchange(BlockCall(new, request, call.number), outcome)

    def _name(self, run: str, request: object) -> str:
        root = root_of(run)
        if not _GENERATED.fullmatch(root):
            return run
        with self._lock:
            if root not in self._names:
                start = codec.digest(masked_keys(to_json(request).decode(), run))[:8]
                self._started[start] += 1
                self._names[root] = f"run-{start}-{self._started[start]}"
            return self._names[root] + run.removeprefix(root)
