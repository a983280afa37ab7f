"""The workload `agents` of `make bench-peers`: the agent that each library's users write, and its report."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench.__main__ import number
from bench.libraries import servers
from bench.processes import Peer, Row, nats

OURS = "agentbook"
AGENTS = {
    OURS: Row("agent", partial(nats, "disk")),
    "langchain": Row("libraries.langchain_agent"),
    "langchain-sync": Row("libraries.langchain_agent_sync"),
    "restate": Row("libraries.restate_agent", servers.restate),
    "dbos": Row("libraries.dbos_agent"),
    "temporal": Row("libraries.temporal_agent", servers.temporal),
}
HANDLERS = {
    "agentbook-handler": Row("safe", partial(nats, "disk")),
    "restate-handler": Row("libraries.restate", servers.restate),
}
ROWS = AGENTS | HANDLERS

_SIGNIFICANT = 1.2
_REPEAT_SHARE = 0.1
"""A size is repeated until it has used this share of the time limit."""
_WARM_UP_LIMIT = 120

_START = "<!-- agents: written by `make bench-peers ARGS='agents --report'` -->\n"
_END = "<!-- end of agents -->\n"


class Size(NamedTuple):
    turns: int
    runs: int

    def __str__(self) -> str:
        if self.runs == 1:
            return f"{self.turns} turns"
        return f"{self.runs} × {self.turns} turns"


FULL = [Size(2, 1), Size(20, 1), Size(200, 1), Size(2, 100), Size(20, 100), Size(200, 100)]
QUICK = [Size(2, 1), Size(3, 2)]


@dataclass(frozen=True)
class Result:
    """The times of one library at one size.

    Attributes:
        stopped_at: The share of the calls that had started at the time limit, or None if the runs finished.
    """

    seconds: Sequence[float]
    stopped_at: float | None = None

    @property
    def pace(self) -> float:
        """The share of the work that is done in a second, which ranks finished and stopped measurements alike."""
        share = 1 if self.stopped_at is None else self.stopped_at
        return share / median(self.seconds)

    def __str__(self) -> str:
        if self.stopped_at is not None:
            return f"stopped at {self.stopped_at:.1%}"
        times = [seconds * 1e3 for seconds in self.seconds]
        middle = f"**{number(median(times))}**"
        if len(times) == 1:
            return f"{middle} (once)"
        return f"{middle} ({number(min(times))} to {number(max(times))}, n={len(times)})"


Results = Mapping[str, Mapping[Size, Result]]
"""By row and size. A measurement that failed is missing."""


def measure(name: str, sizes: Sequence[Size], limit: float) -> dict[Size, Result]:
    """Measure one row. After a stop or a failure it gets a new store, so that no unfinished run is resumed."""
    results = {}
    remaining = list(sizes)
    while remaining:
        try:
            with _warm_peer(name) as peer:
                for size in tuple(remaining):
                    results[size] = _repeat(peer, name, size, limit)
                    remaining.remove(size)
                    print(f"{name}, {size}: {results[size]}", file=sys.stderr)
                    if results[size].stopped_at is not None:
                        break
        except (RuntimeError, OSError) as error:
            failed = remaining.pop(0)
            print(f"{name}, {failed}: failed: {error!r}", file=sys.stderr)
    return results


@contextmanager
def _warm_peer(name: str) -> Iterator[Peer]:
    row = ROWS[name]
    with tempfile.TemporaryDirectory(prefix="bench.") as folder:
        home = Path(folder)
        with row.server(home) as address, Peer(row.peer, home, address) as peer:
            peer.do("agents", run="warm-up", turns=3, runs=2, limit=_WARM_UP_LIMIT, by_hand=name in HANDLERS)
            yield peer


def _repeat(peer: Peer, name: str, size: Size, limit: float) -> Result:
    seconds: list[float] = []
    while sum(seconds) < limit * _REPEAT_SHARE:
        run = f"r{size.turns}-{size.runs}-{len(seconds)}"
        answer = peer.do("agents", run=run, turns=size.turns, runs=size.runs, limit=limit, by_hand=name in HANDLERS)
        if "stopped_at" in answer:
            return Result([limit], answer["stopped_at"])
        seconds.append(answer["wall"])
    return Result(seconds)


def report(results: Results, sizes: Sequence[Size], limit: float) -> str:
    """Format the results as Markdown: a legend, the table, and where `Agent` is not ahead."""
    lines = [
        "Milliseconds until all runs have answered: the **median**, with the range and the number of measurements.",
        f'A measurement was stopped after {limit:g} s. "Stopped at" is the share of its calls that had then started.',
        "",
        f"| | {' | '.join(map(str, sizes))} |",
        "|---" * (len(sizes) + 1) + "|",
    ]
    for name, row in results.items():
        cells = [str(row.get(size, "failed")) for size in sizes]
        lines.append(f"| {name} | {' | '.join(cells)} |")
    if OURS in results:
        losses = list(_losses(results)) or ["- None of these measurements."]
        lines += ["", f"**Where `Agent` loses**, or is within {_SIGNIFICANT - 1:.0%} of another row:", "", *losses]
    return "\n".join(lines)


def _losses(results: Results) -> Iterator[str]:
    for size, ours in results[OURS].items():
        others = {name: row[size] for name, row in results.items() if name != OURS and size in row}
        close_or_ahead = [name for name, theirs in others.items() if theirs.pace * _SIGNIFICANT >= ours.pace]
        verdicts = [f"{name} {_verdict(ours, others[name])}" for name in close_or_ahead]
        if verdicts:
            yield f"- {size}: {'; '.join(verdicts)}."


def _verdict(ours: Result, theirs: Result) -> str:
    if theirs.pace <= ours.pace * _SIGNIFICANT:
        return "is about as fast"
    if ours.stopped_at is not None:
        return "gets further"  # Late turns cost more than early ones, so a ratio would be a guess.
    return f"is {theirs.pace / ours.pace:.1f} times as fast"


def replace_results(document: str, results: str) -> str:
    """Return the benchmark report with `results` between its two markers."""
    before, rest = document.split(_START)
    _, after = rest.split(_END)
    return f"{before}{_START}\n{results}\n\n{_END}{after}"
