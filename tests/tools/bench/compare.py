"""`make bench-peers`: agentbook beside other durable-execution libraries, as a Markdown table.

python -m tools.bench.compare [--quick] [--runs N] [--report] [--only ROW,…] [WORKLOAD …]
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median

from tools.bench import agents
from tools.bench.__main__ import machine, number
from tools.bench.libraries import servers
from tools.bench.processes import Peer, Row, nats

Start = Callable[[], Peer]
"""Starts a process of one library, on the store of the current measurement."""

Figures = dict[str, float]

REPORT = Path(__file__).with_name("README.md")

_WARM_UP = {"n": 100, "turns": 20, "runs": 20}


ROWS = {
    "agentbook": Row("safe", partial(nats, "disk")),
    "restate": Row("libraries.restate", servers.restate),
    "dbos": Row("libraries.dbos"),
    "dbos-sync": Row("libraries.dbos_sync"),
    "langgraph-graph": Row("libraries.langgraph_graph"),
    "temporal": Row("libraries.temporal", servers.temporal),
    "agentbook-unsafe": Row("unsafe", partial(nats, "disk")),
    "floor": Row("floor", partial(nats, "disk")),
    "agentbook-process": Row("safe", partial(nats, "process")),
    "langgraph": Row("libraries.langgraph"),
}


def _seconds(start: Start, job: str, trials: int, **arguments: int) -> float:
    """Return the median wall time of a job, after a smaller one as a warm-up."""
    with start() as peer:
        peer.do(job, run="warm-up", **{name: min(size, _WARM_UP[name]) for name, size in arguments.items()})
        return median(peer.do(job, run=f"{job}-{trial}", **arguments)["wall"] for trial in range(trials))


def w1(start: Start, home: Path, n: int) -> Figures:
    return {"w1 step (µs)": _seconds(start, "steps", 3, n=n) / n * 1e6}


def w2(start: Start, home: Path, n: int) -> Figures:
    return {"w2 hand-written turns a second": n / _seconds(start, "agent", 5, turns=n)}


def w3(start: Start, home: Path, n: int) -> Figures:
    job = {"run": "killed", "n": n + n // 5, "at": n}
    with start() as peer:
        peer.do("die", **job)
    with start() as peer:
        answer = peer.do("resume", **job)
    return {"w3 resume (ms)": answer["ms"], "w3 finished steps repeated": answer["again"]}


def w4(start: Start, home: Path, n: int) -> Figures:
    return {"w4 steps a second": n * 10 / _seconds(start, "fan_out", 1, runs=n, n=10)}


def w5(start: Start, home: Path, n: int) -> Figures:
    seconds = []
    for trial in range(n + 1):
        with start() as peer:
            seconds.append(peer.do("cold", run=f"cold-{trial}")["second"] - peer.spawned)
    # The first process also creates the tables or streams.
    return {"w5 cold start (s)": median(seconds[1:])}


def w6(start: Start, home: Path, n: int) -> Figures:
    with start() as peer:
        peer.do("steps", run="warm-up", n=120)
    before = _bytes(home)
    with start() as peer:
        growth = peer.do("steps", run="long", n=n)["growth"]
    return {"w6 late over early": growth, "w6 bytes a step": (_bytes(home) - before) / n}


def _bytes(home: Path) -> int:
    return sum(file.stat().st_size for file in home.rglob("*") if file.is_file() and file.name != "server.log")


WORKLOADS = {workload.__name__: workload for workload in (w1, w2, w3, w4, w5, w6)}
FULL = {"w1": 500, "w2": 20, "w3": 1000, "w4": 200, "w5": 3, "w6": 2000}
QUICK = {"w1": 60, "w2": 3, "w3": 60, "w4": 5, "w5": 1, "w6": 120}


def measure(row: Row, workload: str, n: int) -> Figures:
    """Run one workload on a new store with a new server."""
    with tempfile.TemporaryDirectory(prefix="bench.") as folder, row.server(home := Path(folder)) as address:
        return WORKLOADS[workload](partial(Peer, row.peer, home, address), home, n)


def table(figures: Mapping[str, Mapping[str, Sequence[float]]]) -> str:
    """Format the runs of each row and column as minimum · median · maximum."""
    columns = list(dict.fromkeys(column for row in figures.values() for column in row))
    lines = [["", *columns], ["---"] * (len(columns) + 1)]
    lines += [[name, *(_spread(row.get(column, ())) for column in columns)] for name, row in figures.items()]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _spread(values: Sequence[float]) -> str:
    if not values:
        return "–"
    middle = f"**{number(median(values))}**"
    return middle if min(values) == max(values) else f"{number(min(values))} · {middle} · {number(max(values))}"


def fsync_microseconds() -> float:
    """Return the median cost of a synchronized write, on which every figure depends."""
    times = []
    with tempfile.TemporaryFile(buffering=0) as file:
        for _ in range(200):
            file.write(bytes(4096))
            before = time.perf_counter()
            os.fsync(file.fileno())
            times.append(time.perf_counter() - before)
    return median(times) * 1e6


def conditions() -> str:
    """Describe the date, the machine and the libraries' pinned versions."""
    requirements = Path(servers.__file__).with_name("requirements.txt").read_text()
    pins = [line.replace("==", " ") for line in requirements.splitlines() if "==" in line]
    fsync = number(fsync_microseconds())
    return f"Measured on {time.strftime('%Y-%m-%d')}: {machine()} · fsync {fsync} µs.\nLibraries: {', '.join(pins)}."


def compare_agents(options: argparse.Namespace, heading: str) -> bool:
    """Print the table of agents, and return whether every measurement succeeded."""
    sizes = agents.QUICK if options.quick else agents.FULL
    names = [name for name in agents.ROWS if name in options.rows]
    results, idle = agents.measure(names, sizes)
    report = agents.report(results, sizes, idle)
    print(f"\n{report}", flush=True)
    if options.report:
        updated = agents.replace_results(REPORT.read_text(), f"{heading}\n\n{report}")
        REPORT.write_text(updated)
    return all(len(row) == len(sizes) for row in results.values())


def compare_steps(options: argparse.Namespace, workloads: Sequence[str]) -> bool:
    """Print the table of the numbered workloads, and return whether every measurement succeeded."""
    sizes = QUICK if options.quick else FULL
    names = [name for name in ROWS if name in options.rows]
    figures = {name: defaultdict(list) for name in names}
    succeeded = True
    # The libraries alternate, so that they are compared close in time.
    for workload, run, name in product(workloads, range(1, options.runs + 1), names):
        if (name, workload) == ("floor", "w3"):
            continue  # the floor has no replay
        try:
            found = measure(ROWS[name], workload, sizes[workload])
        except Exception as error:  # noqa: BLE001 - one library's failure must not hide the other figures
            print(f"run {run}, {name}: {workload} failed: {error!r}", file=sys.stderr)
            succeeded = False
            continue
        for column, figure in found.items():
            figures[name][column].append(figure)
            print(f"run {run}, {name}: {column}: {number(figure)}", file=sys.stderr)
    print(f"\n{table(figures)}")
    return succeeded


def parse_options() -> argparse.Namespace:
    rows = list(agents.ROWS | ROWS)
    workloads = ["agents", *WORKLOADS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("workloads", nargs="*", default=workloads, metavar="WORKLOAD", help=", ".join(workloads))
    parser.add_argument("--only", metavar="ROW,…", help=", ".join(rows))
    parser.add_argument("--runs", type=int, default=3, help="how often w1 to w6 are measured (default: 3)")
    parser.add_argument("--report", action="store_true", help="write the table of agents into the benchmark report")
    parser.add_argument("--quick", action="store_true", help="small sizes, only to check that everything works")
    options = parser.parse_args()
    options.rows = options.only.split(",") if options.only else rows
    unknown = {*options.rows} - {*rows} | {*options.workloads} - {*workloads}
    if unknown:
        parser.error(f"unknown row or workload: {', '.join(sorted(unknown))}")
    is_partial = options.quick or options.only or "agents" not in options.workloads
    if options.report and is_partial:
        parser.error("--report needs the workload `agents`, without --quick or --only")
    return options


def main() -> int:
    options = parse_options()
    heading = conditions()
    print(heading, flush=True)
    succeeded = True
    if "agents" in options.workloads:
        succeeded &= compare_agents(options, heading)
    numbered = [name for name in options.workloads if name in WORKLOADS]
    if numbered:
        succeeded &= compare_steps(options, numbered)
    return 0 if succeeded else 1


if __name__ == "__main__":
    sys.exit(main())
