"""The workload `agents` of `make bench-peers`: the agent that each library's users write, and its report."""

from __future__ import annotations

import random
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import psutil
from tools.bench import stand_in
from tools.bench.__main__ import number
from tools.bench.libraries import servers
from tools.bench.processes import Peer, Row, nats

AGENTS = {
    "agentbook": Row("agent", partial(nats, "disk")),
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
OPENAI = {
    "agentbook-openai": Row("openai", partial(nats, "disk")),
    "langchain-openai-streaming": Row("libraries.langchain_openai_streaming"),
    "langchain-openai": Row("libraries.langchain_openai_agent"),
}
ROWS = AGENTS | HANDLERS | OPENAI

_TABLES = {"scripted model": [*AGENTS, *HANDLERS], "OpenAI's client": [*OPENAI]}
"""The rows of each table. The first is `Agent`, with which the others are compared."""

_SIGNIFICANT = 1.2
_PAUSE_SECONDS = 0.12
"""Keeps a row's late work out of the next measurement. nats-server saves a consumer up to 0.1 s after an answer."""
_IDLE_SECONDS = 2

_START = "<!-- agents: written by `make bench-peers ARGS='agents --report'` -->\n"
_END = "<!-- end of agents -->\n"


class Size(NamedTuple):
    """A column: `runs` of `turns` each start at once, and every row is measured in each of the `rounds`."""

    turns: int
    runs: int
    rounds: int

    def __str__(self) -> str:
        if self.runs == 1:
            return f"{self.turns} turns"
        return f"{self.runs} × {self.turns} turns"


FULL = [Size(2, 1, rounds=25), Size(20, 1, rounds=7), Size(60, 1, rounds=3), Size(2, 30, rounds=3)]
QUICK = [Size(2, 1, rounds=1), Size(3, 2, rounds=1)]
_WARM_UP = Size(3, 2, rounds=1)

Results = dict[str, dict[Size, list[float]]]
"""The seconds of each round, by row and size. A size that a row did not complete is missing."""


def measure(names: Sequence[str], sizes: Sequence[Size]) -> tuple[Results, float]:
    """Start all rows, and measure them in turn. Also return the share of a core that they then use while idle."""
    results: Results = {name: {} for name in names}
    with stand_in.serving() as environment, ExitStack() as running:
        peers = {}
        for name in names:
            try:
                peers[name] = running.enter_context(_warm_peer(name, environment))
            except (RuntimeError, OSError) as error:
                print(f"{name} failed to start: {error!r}", file=sys.stderr)
        for size in sizes:
            for name, seconds in _rounds(peers, size).items():
                results[name][size] = seconds
                print(f"{name}, {size}: {_times(seconds)}", file=sys.stderr)
        return results, _idle_share()


@contextmanager
def _warm_peer(name: str, environment: Mapping[str, str]) -> Iterator[Peer]:
    row = ROWS[name]
    with tempfile.TemporaryDirectory(prefix="bench.") as folder:
        home = Path(folder)
        with row.server(home) as address, Peer(row.peer, home, address, environment) as peer:
            _seconds(peer, name, _WARM_UP, "warm-up")
            yield peer


def _rounds(peers: dict[str, Peer], size: Size) -> dict[str, list[float]]:
    """Measure every row once in each round. A row that fails is removed from `peers`."""
    seconds = {name: [] for name in peers}
    for index in range(size.rounds):
        # Each round has another order, so that no row always follows the same one.
        for name in random.sample(list(peers), len(peers)):
            time.sleep(_PAUSE_SECONDS)
            try:
                seconds[name].append(_seconds(peers[name], name, size, f"r{size.turns}-{size.runs}-{index}"))
            except (RuntimeError, OSError) as error:
                print(f"{name}, {size}: failed: {error!r}", file=sys.stderr)
                del peers[name], seconds[name]
    return seconds


def _seconds(peer: Peer, name: str, size: Size, run: str) -> float:
    kind = {"by_hand": name in HANDLERS, "scripted": name not in OPENAI}
    return peer.do("agents", run=run, turns=size.turns, runs=size.runs, **kind)["wall"]


def _idle_share() -> float:
    time.sleep(_PAUSE_SECONDS)
    before = _cpu_seconds()
    time.sleep(_IDLE_SECONDS)
    used = sum(seconds - before.get(pid, 0) for pid, seconds in _cpu_seconds().items())
    return used / _IDLE_SECONDS


def _cpu_seconds() -> dict[int, float]:
    seconds = {}
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            seconds[process.pid] = times.user + times.system
    return seconds


def report(results: Results, sizes: Sequence[Size], idle: float) -> str:
    """Format the results as Markdown: a legend, the tables, and where `Agent` is not ahead."""
    lines = [
        "Milliseconds until all runs have answered: the **median** of n rounds, and the range.",
        "The ratio after them is the first row's median over this row's, so `Agent` is faster where it is below 1.",
        f"While idle, the processes and servers of all rows together used {idle:.0%} of one core.",
    ]
    columns = " | ".join(f"{size}, n={size.rounds}" for size in sizes)
    for title, names in _TABLES.items():
        rows = {name: results[name] for name in names if name in results}
        if not rows:
            continue
        ratios = _ratios(rows, names[0])
        lines += ["", f"| {title} | {columns} |", "|---" * (len(sizes) + 1) + "|"]
        for name, row in rows.items():
            cells = [_cell(row.get(size), ratios.get(size, {}).get(name)) for size in sizes]
            lines.append(f"| {name} | {' | '.join(cells)} |")
        losses = list(_losses(ratios))
        if losses:
            lines += ["", f"**Where `Agent` loses**, or is within {_SIGNIFICANT - 1:.0%} of another row:", "", *losses]
    return "\n".join(lines)


def _ratios(rows: Results, ours: str) -> dict[Size, dict[str, float]]:
    """Return the time of the row `ours` over that of each other row."""
    ratios = {}
    for size, seconds in rows.get(ours, {}).items():
        others = {name: row[size] for name, row in rows.items() if name != ours and size in row}
        ratios[size] = {name: median(seconds) / median(theirs) for name, theirs in others.items()}
    return ratios


def _cell(seconds: Sequence[float] | None, ratio: float | None) -> str:
    if seconds is None:
        return "failed"
    return _times(seconds) if ratio is None else f"{_times(seconds)} · {ratio:.2f}"


def _times(seconds: Sequence[float]) -> str:
    low, middle, high = (number(pick(seconds) * 1e3) for pick in (min, median, max))
    return f"**{middle}** ({low} to {high})"


def _losses(ratios: Mapping[Size, Mapping[str, float]]) -> Iterator[str]:
    for size, others in ratios.items():
        verdicts = [f"{name} {_verdict(ratio)}" for name, ratio in others.items() if ratio * _SIGNIFICANT >= 1]
        if verdicts:
            yield f"- {size}: {'; '.join(verdicts)}."


def _verdict(ratio: float) -> str:
    return "is about as fast" if ratio <= _SIGNIFICANT else f"is {ratio:.1f} times as fast"


def replace_results(document: str, results: str) -> str:
    """Return the benchmark report with `results` between its two markers."""
    before, rest = document.split(_START)
    _, after = rest.split(_END)
    return f"{before}{_START}\n{results}\n\n{_END}{after}"
