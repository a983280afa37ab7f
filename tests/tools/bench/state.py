"""The workload `state`: what a large table in a run's state costs, beside writing that table once as Parquet."""

from __future__ import annotations

import secrets
import time
from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

import numpy as np
import pandas as pd

import agentbook
from agentbook import Agent, ToolCall, tool
from agentbook.jetstream.client.streams import PAYLOADS

_REPEATS = 5


def _table(rows: int, seed: int) -> pd.DataFrame:
    """Return a table of about 100 bytes a row. Each seed has other columns, which the book has not stored yet."""
    random = np.random.default_rng(seed)
    columns = {f"amount_{n}": random.normal(100, 20, rows).round(2) for n in range(5)}
    columns["amount_0"][::50] = np.nan
    orders = random.integers(0, 10**9, rows)
    return pd.DataFrame(
        {
            **columns,
            "order": orders,
            "items": random.integers(1, 20, rows),
            "at": pd.to_datetime(random.integers(1.6e9, 1.7e9, rows), unit="s"),
            "region": pd.Categorical.from_codes(random.integers(0, 4, rows), ["north", "south", "east", "west"]),
            "note": [f"Order {order} was sent by post" for order in orders],
        }
    )


@tool(read_only=True)
def plain(code: str) -> int:
    """Return a number."""
    return 1


@tool(state_only=True)
def own(code: str, *, call: ToolCall) -> int:
    """Count the table's rows."""
    return len(call.state["df"])


def _run(book, calls: Sequence[tuple[str, str]], **values: object) -> tuple[float, list[float]]:
    """Return the seconds of the start, and of each call: from one request to the model until the next."""
    asked: list[float] = []

    async def model(request):
        asked.append(time.perf_counter())
        if request.replies == len(calls):
            return "Done."
        name, code = calls[request.replies]
        return ToolCall(name, {"code": code})

    agent = Agent("analyst", model=model, tools=[plain, own, agentbook.python_tool(approve=False, **values)])
    started = time.perf_counter()
    run = book.start(agent, "Analyze.")
    start = time.perf_counter() - started
    run.wait()
    assert {call.status for call in run.calls()} == {"completed"}
    return start, [after - before for before, after in pairwise(asked)]


def _stored_bytes(book) -> int:
    return book.core.service.call(lambda: book.core.connection.info(PAYLOADS))["state"]["bytes"]


def state_figures(folder: Path, rows: int, rounds: int) -> dict[str, list[float]]:
    """Return seconds and bytes by what they measure. A first round warms up."""
    found: dict[str, list[float]] = defaultdict(list)
    with agentbook.open(dir=folder / "book") as book:
        for _ in range(3):  # each new object is searched for the known API keys
            book.redact(f"sk-{secrets.token_urlsafe(36)}")
        for number in range(rounds + 1):
            if number == 1:
                found.clear()
            df = _table(rows, number)
            started = time.perf_counter()
            df.to_parquet(folder / "table.parquet")
            found["parquet"].append(time.perf_counter() - started)

            start, (first, *seconds) = _run(book, [("python", "len(df)")] * 4 + [("own", "")] * 2, df=df)
            found["start"].append(start)
            found["first"].append(first)
            found["python"] += seconds[:3]
            found["own"] += seconds[3:]

            before = _stored_bytes(book)
            _run(book, [("python", "df['total'] = df.amount_1 * df['items']")], df=df)
            found["column"].append(_stored_bytes(book) - before)

            pairs = [call for n in range(_REPEATS + 1) for call in (("python", f"x = {n}"), ("plain", ""))]
            _, seconds = _run(book, pairs, x=-1)
            found["small"] += seconds[2::2]
            found["plain"] += seconds[3::2]
    return found
