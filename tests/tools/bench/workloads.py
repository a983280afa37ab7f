"""The workloads: each gives its figures by name, ours beside the floor's."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from statistics import mean, median

from tools.bench import own_agent, waits
from tools.bench.front_end import card_latencies, cell_latencies, lags, timeline_latencies
from tools.bench.processes import Bench, Peer
from tools.bench.state import state_figures
from tools.bench.tries import cell_seconds, try_seconds
from tools.bench.volume import batch_seconds, calls_seconds, rerun_seconds

ROOT = Path(__file__).parents[3]

BASELINE = os.environ.get("AGENTBOOK_BENCH_BASELINE") or "30d1fcb"
"""The revision that w13 compares with. The default is older than `book.map`."""


@dataclass(frozen=True)
class Figures:
    """What was measured of one peer.

    Attributes:
        ratio: its median over that of something else; None where there is nothing like it.
        of: what that is.
    """

    unit: str
    values: Sequence[float]
    ratio: float | None = None
    of: str = "floor"


def in_turn(bench: Bench, names: Sequence[str], rounds: int, job: str, **arguments: object) -> dict[str, list[dict]]:
    """The answers of each peer to the same job; they alternate, and a first round warms up."""
    answers: dict[str, list[dict]] = {name: [] for name in names}
    for turn in range(rounds + 1):
        for name in names:
            answer = bench.peer(name).do(job, run=f"{job}-{turn}", **arguments)
            if turn:
                answers[name].append(answer)
    return answers


def over_floor(
    label: str, unit: str, answers: Mapping[str, list[dict]], value: Callable[[dict], float]
) -> dict[str, Figures]:
    """The figures of each peer, with its ratio to the floor's."""
    values = {name: [value(answer) for answer in told] for name, told in answers.items()}
    floor = median(values["floor"])
    return {f"{label}_{name}": Figures(unit, found, median(found) / floor) for name, found in values.items()}


def w1(folder: Path, n: int, rounds: int, durabilities: Sequence[str] = ("process", "disk")) -> dict[str, Figures]:
    """Overhead of a step: wall time, and the time that its process computed, which other work disturbs less."""
    found: dict[str, Figures] = {}
    for durability in durabilities:
        with Bench(folder / durability, durability) as bench:
            answers = in_turn(bench, ("floor", "unsafe", "safe"), rounds, "steps", n=n)
        for label, unit, key in (("w1", "µs a step", "wall"), ("w1_cpu", "µs of CPU a step", "cpu")):
            told = over_floor(label, unit, answers, lambda answer, key=key: answer[key] / n * 1e6)
            found |= {f"{name}_{durability}": figures for name, figures in told.items()}
    return found


def w2(folder: Path, turns: int, rounds: int) -> dict[str, Figures]:
    """Turns of a model and a tool, with a history that grows."""
    with Bench(folder / "store", "process") as bench:
        answers = in_turn(bench, ("floor", "unsafe"), rounds, "agent", turns=turns)
    return over_floor("w2", "ms a turn", answers, lambda answer: answer["wall"] / turns * 1e3)


def w3(folder: Path, n: int, rounds: int) -> dict[str, Figures]:
    """Resume of a run whose process died as a step began: connected to the first step that had not run."""
    answers = []
    with Bench(folder / "store", "process") as bench:
        for turn in range(rounds):
            job = {"run": f"dies-{turn}", "n": n + 5, "at": n}
            with bench.new("unsafe") as peer:
                peer.do("die", **job)
            with bench.new("unsafe") as peer:
                answers.append(peer.do("resume", **job))
    again = [answer["again"] for answer in answers]
    return {
        "w3": Figures("ms to the first new step", [answer["ms"] for answer in answers]),
        "w3_again": Figures("steps that ran again", again),
    }


def w4(folder: Path, runs: int, n: int, rounds: int) -> dict[str, Figures]:
    """Many short runs at once, in one process."""
    with Bench(folder / "store", "process") as bench:
        answers = in_turn(bench, ("floor", "unsafe"), rounds, "fan_out", runs=runs, n=n)
    return over_floor("w4", "µs a step", answers, lambda answer: answer["wall"] / runs / n * 1e6)


def w5(folder: Path, rounds: int) -> dict[str, Figures]:
    """A new process on a store that exists: seconds until its first step is durable, and its memory."""
    answers: dict[str, list[dict]] = {"floor": [], "unsafe": []}
    with Bench(folder / "store", "process") as bench:
        for turn in range(rounds + 1):
            for name, told in answers.items():
                with bench.new(name) as peer:
                    answer = peer.do("cold", run=f"cold-{turn}")
                    if turn:
                        told.append(answer | {"s": answer["second"] - peer.spawned})
    return over_floor("w5", "s to a durable step", answers, lambda answer: answer["s"]) | over_floor(
        "w5_rss", "MiB", answers, lambda answer: answer["rss_mib"]
    )


def w5_new(folder: Path, rounds: int) -> dict[str, Figures]:
    """The first book of a new folder, in a new process: from `agentbook.open()`, with its server started before."""
    answers = []
    for turn in range(rounds):
        with Peer("ours", folder / str(turn)) as peer:
            answers.append(peer.do("first", run="first"))
    return {
        "w5_new_step": Figures("s from open to a step", [answer["s"] for answer in answers]),
        "w5_new_server": Figures("s to start the server", [answer["server"] for answer in answers]),
    }


def w6(folder: Path, n: int, rounds: int) -> dict[str, Figures]:
    """Growth: the last steps of a long run over its first ones, and the bytes that it takes."""
    grown: dict[str, list[float]] = {}
    stored: dict[str, list[dict]] = {}
    for name in ("floor", "unsafe"):
        with Bench(folder / name, "process") as bench:
            peer = bench.peer(name)
            peer.do("steps", run="warm", n=120)
            for turn in range(rounds):
                before = _bytes(folder / name)
                grown.setdefault(name, []).append(peer.do("steps", run=f"long-{turn}", n=n)["growth"])
                stored.setdefault(name, []).append({"bytes": (_bytes(folder / name) - before) / n})
    late = {f"w6_{name}": Figures("late over early step", values) for name, values in grown.items()}
    return late | over_floor("w6_disk", "bytes a step", stored, lambda answer: answer["bytes"])


def w7(folder: Path, records: int, rounds: int) -> dict[str, Figures]:
    """A run that records 200 times a second, live: from a record's own time until the message that shows it is here."""
    told = [lags(folder / str(turn), records, rate=200) for turn in range(rounds)]
    units = {"median": "ms to a view, half", "p99": "ms to a view, 99 of 100"}
    figures = {f"w7_{name}": Figures(unit, [each[f"view_{name}"] for each in told]) for name, unit in units.items()}
    return figures | {"w7_heard": Figures("ms to a subscriber, 99", [each["floor_p99"] for each in told])}


def timeline(folder: Path, calls: int, records: int, rounds: int) -> dict[str, Figures]:
    """Opening the timeline of a run with so many calls, and moving the slider near the end of so many records."""
    measured = [timeline_latencies(folder / str(turn), calls, records) for turn in range(rounds)]
    return {f"timeline_{name}": Figures("ms", [each[name] for each in measured]) for name in measured[0]}


def w8(folder: Path, turns: Sequence[int], trials: int) -> dict[str, Figures]:
    """Opening journals of so many turns, of equal state and in turn, by a process that does not know them."""
    with Bench(folder / "store", "process") as bench:
        peer = bench.peer("ours")
        for count in turns:
            peer.do("opens", run=f"r{count}", more=count)
        told = [{count: peer.do("opens", run=f"r{count}")["ms"] for count in turns} for _ in range(trials)]
    took = {count: [each[count] for each in told] for count in turns}
    first = median(took[turns[0]])
    return {
        f"w8_turn_{count}": Figures("ms to a claim", values, median(values) / first, f"turn {turns[0]}")
        for count, values in took.items()
    }


def w9(folder: Path, runs: int, trials: int, seconds: float) -> dict[str, Figures]:
    """A book with many runs that wait: what they hold, what they compute, and how a run fares beside them."""
    with Bench(folder / "store", "process") as bench:
        peer = bench.peer("ours")
        alone = [peer.do("beside", run=f"alone-{turn}") for turn in range(trials + 1)][1:]
        pids = {"book": peer.pid, "server": bench.server.pid}
        before = {name: _memory(pid) for name, pid in pids.items()}
        peer.do("crowd", run="waits", n=runs)
        held = {name: (_memory(pid) - before[name]) / runs for name, pid in pids.items()}
        idle = {name: _computed(pid) for name, pid in pids.items()}
        time.sleep(seconds)
        idle = {name: (_computed(pid) - idle[name]) / seconds * 100 for name, pid in pids.items()}
        beside = [peer.do("beside", run=f"beside-{turn}") for turn in range(trials)]
    with Bench(folder / "code", "process") as bench:
        peer = bench.peer("ours")
        peer.do("crowd", run="first", n=trials + 1, code=True)
        empty = _memory(peer.pid)
        peer.do("crowd", run="asks", n=runs, code=True)
        held["code"] = (_memory(peer.pid) - empty) / runs
    found = {f"w9_{name}_kib": Figures("KiB a waiting run", [each]) for name, each in held.items()}
    found |= {f"w9_{name}_idle": Figures("% of a core, idle", [idle[name]]) for name in pids}
    for name, unit in (("start", "ms to start a run"), ("wake", "ms to wake a run")):
        values = [each[name] * 1e3 for each in beside]
        found[f"w9_{name}"] = Figures(unit, values, median(values) / median(e[name] * 1e3 for e in alone), "alone")
    return found


def w10(folder: Path, records: int, rounds: int) -> dict[str, Figures]:
    """The audit and the graph of a long journal."""
    with Bench(folder / "store", "process") as bench:
        bench.peer("ours").do("steps", run="long", n=records // 2)
        told = [bench.peer("ours").do("look", run="long") for _ in range(rounds)]
    return {f"w10_{name}": Figures(f"s to {name}", [each[name] for each in told]) for name in ("check", "graph")}


def w11(folder: Path, rounds: int) -> dict[str, Figures]:
    """Imports, in a process each: the package, and a book."""
    found: dict[str, list[float]] = {"agentbook": [], "agentbook.book.book": []}
    for _ in range(rounds + 1):
        for module, took in found.items():
            code = f"import time; t = time.process_time(); import {module}; print(time.process_time() - t)"
            said = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
            took.append(float(said) * 1e3)
    return {f"w11_{module}": Figures("ms of CPU to import", took[1:]) for module, took in found.items()}


def w12(folder: Path, turns: int, rounds: int, size: int = 2048) -> dict[str, Figures]:
    """A long conversation of an `Agent`: the CPU time of its last turns over that of turn 35, and the bytes stored."""
    early: list[float] = []
    late: list[float] = []
    stored: list[float] = []
    files: list[float] = []
    with Bench(folder / "store", "process") as bench:
        peer = bench.peer("ours")
        peer.do("conversation", run="warm", turns=5, size=size)
        for turn in range(rounds):
            before, files_before = peer.do("stored")["bytes"], _bytes(folder)
            took = peer.do("conversation", run=f"talk-{turn}", turns=turns, size=size)["turns"]
            # Means, so that the occasional memo and garbage collection count.
            early.append(mean(took[20:50]) * 1e3)
            late.append(mean(took[-30:]) * 1e3)
            stored.append((peer.do("stored")["bytes"] - before) / (turns * size))
            files.append((_bytes(folder) - files_before) / (turns * size))
    return {
        "w12_turn_35": Figures("ms of CPU a turn", early),
        f"w12_turn_{turns}": Figures("ms of CPU a turn", late, median(late) / median(early), "turn 35"),
        "w12_stored": Figures("bytes a byte of results", stored),
        "w12_files": Figures("bytes a byte of results", files),
    }


def w13(folder: Path, runs: int, rounds: int, baseline: str = BASELINE) -> dict[str, Figures]:
    """`book.map` beside `asyncio.gather` over `book.astart` at an older revision, each in a new process and store."""
    sources = {"gather": _checked_out(baseline, folder / "baseline"), "map": ROOT}
    answers: dict[str, list[dict]] = {name: [] for name in sources}
    for turn in range(rounds):
        for name, source in sources.items():
            answers[name].append(_batch(folder / f"{name}-{turn}", source, name, runs))
    found: dict[str, Figures] = {}
    for label, unit, key in (("w13", "runs a second", "wall"), ("w13_cpu", "runs a CPU second", "cpu")):
        old, new = ([runs / answer[key] for answer in answers[name]] for name in sources)
        found[f"{label}_gather"] = Figures(unit, old)
        found[f"{label}_map"] = Figures(unit, new, median(new) / median(old), "gather")
    for name in sources:
        found[f"w13_{name}_kib"] = Figures("KiB of peak a row", [answer["kib"] / runs for answer in answers[name]])
    return found


def _checked_out(revision: str, folder: Path) -> Path:
    folder.mkdir(parents=True)
    archive = subprocess.run(["git", "archive", revision, "agentbook"], cwd=ROOT, stdout=subprocess.PIPE, check=True)
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    return folder


def _batch(folder: Path, source: Path, way: str, runs: int) -> dict[str, float]:
    with Bench(folder, "process") as bench:
        command = [sys.executable, "-P", Path(__file__).with_name("batch.py"), way, str(runs), bench.server.target.url]
        command.append(str(bench.server.pid))
        env = {**os.environ, "PYTHONPATH": str(source)}
        answer = json.loads(subprocess.run(command, cwd=folder, env=env, stdout=subprocess.PIPE, check=True).stdout)
    assert Path(answer["package"]).is_relative_to(source), answer
    return answer


def w14(folder: Path, rounds: int) -> dict[str, Figures]:
    """How long a notebook's user waits for a timer, the stop button and `close`, beside an empty cell."""
    answers = [cell_latencies(folder / str(turn)) for turn in range(rounds)]
    empty = median(answer["empty"] for answer in answers)
    found: dict[str, Figures] = {}
    for name in answers[0]:
        values = [answer[name] for answer in answers]
        found[f"w14_{name}"] = Figures("ms to the cell's end", values, median(values) / empty, "empty")
    return found


def first_card(folder: Path, rounds: int) -> dict[str, Figures]:
    """The wait for a new kernel's first card over that for its second, and the time of the cells before them."""
    kernels = [card_latencies(folder / str(turn)) for turn in range(rounds)]
    took = {name: [kernel[name] for kernel in kernels] for name in kernels[0]}
    second = median(took["second"])
    found = {f"first_card_{name}": Figures("ms to the cell's end", took[name]) for name in ("extension", "agent")}
    for name in ("shown", "live"):
        found[f"first_card_{name}"] = Figures("ms to the card", took[name], median(took[name]) / second, "the second")
    return found


def cli_help(folder: Path, rounds: int) -> dict[str, Figures]:
    """The time of ``agentbook --help`` over that of a process that only imports Typer. A first round warms up."""
    programs = {"help": ["-m", "agentbook", "--help"], "typer": ["-c", "import typer"]}
    took: dict[str, list[float]] = {name: [] for name in programs}
    for turn, name in product(range(rounds + 1), programs):
        started = time.monotonic()
        subprocess.run([sys.executable, *programs[name]], capture_output=True, check=True)
        if turn:
            took[name].append((time.monotonic() - started) * 1e3)
    ratio = median(took["help"]) / median(took["typer"])
    return {"cli_help": Figures("ms to the exit", took["help"], ratio, "import typer")}


def fork(folder: Path, calls: int, rounds: int) -> dict[str, Figures]:
    """A fork of an agent's run at a late call: the time until its first new model request."""
    with Bench(folder / "store", "process") as bench:
        answers = in_turn(bench, ("ours",), rounds, "fork", calls=calls)["ours"]
    return {f"fork_at_{calls}": Figures("s to a new request", [answer["s"] for answer in answers])}


def tries(folder: Path, turns: Sequence[int], rounds: int) -> dict[str, Figures]:
    """The time of a check and of a try, over that of their original, whose model and tools return at once."""
    found: dict[str, Figures] = {}
    for count, seconds in try_seconds(folder, turns, rounds).items():
        for name, suffix in (("check", "_check"), ("try", "")):
            ratio = median(seconds[name]) / median(seconds["original"])
            found[f"tries_{count}_turns{suffix}"] = Figures("s to the answer", seconds[name], ratio, "try 1")
    return found


def state(folder: Path, rows: int, rounds: int) -> dict[str, Figures]:
    """A table in a run's state, beside writing it as Parquet, and a small Python call beside a plain tool."""
    measured = state_figures(folder, rows, rounds)
    parquet = median(measured["parquet"])
    found = {"state_parquet": Figures("s to write the table", measured["parquet"])}
    units = {"start": "s to start", "first": "s a first call", "python": "s a call", "own": "s a call"}
    for name, unit in units.items():
        found[f"state_{name}"] = Figures(unit, measured[name], median(measured[name]) / parquet, "Parquet")
    stored = measured["column"]
    found["state_column"] = Figures("bytes stored", stored, median(stored) / (8 * rows), "the column")
    added = [(small - plain) * 1000 for small, plain in zip(measured["small"], measured["plain"], strict=True)]
    return found | {"state_small": Figures("ms over a plain tool", added)}


def calls(folder: Path, runs: int, rounds: int) -> dict[str, Figures]:
    """The rate of `book.calls()`, over that of two loops over the runs."""
    seconds = calls_seconds(folder, runs, rounds)
    rates = {name: [runs / answer["cpu"] for answer in answers] for name, answers in seconds.items()}
    ours = rates.pop("book")
    found: dict[str, Figures] = {}
    for name, looped in rates.items():
        found[f"calls_over_{name}"] = Figures("runs a CPU second", ours, median(ours) / median(looped), "loop")
    return found


def batch(folder: Path, small: int, large: int, rounds: int) -> dict[str, Figures]:
    """The rate of a large batch over that of a small one, each in a new book, with and without its card."""
    found: dict[str, Figures] = {}
    for name, card in (("card", True), ("quiet", False)):
        answers: dict[int, list[dict]] = {small: [], large: []}
        for turn, rows in product(range(rounds), answers):
            answers[rows].append(batch_seconds(folder / f"{name}-{rows}-{turn}", rows, card=card))
        for key, unit in (("wall", "runs a second"), ("cpu", "runs a CPU second")):
            baseline = median(small / answer[key] for answer in answers[small])
            rates = [large / answer[key] for answer in answers[large]]
            found[f"batch_{name}_{key}"] = Figures(unit, rates, median(rates) / baseline, f"{small} rows")
    return found


def map_again(folder: Path, rows: int, rounds: int) -> dict[str, Figures]:
    """The second call of an unchanged batch, which reads again, over its first."""
    found: dict[str, Figures] = {}
    for kind in ("agent", "pydantic_ai"):
        pairs = [rerun_seconds(folder / f"{kind}-{turn}", rows, kind) for turn in range(rounds)]
        for key, unit in (("wall", "ms a row"), ("cpu", "CPU ms a row")):
            ratio = median(again[key] / first[key] for first, again in pairs)
            values = [1000 * again[key] / rows for _, again in pairs]
            found[f"map_again_{kind}_{key}"] = Figures(unit, values, ratio, "its first call")
    return found


def _memory(pid: int) -> float:
    """Resident KiB of a process."""
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / 1024


def _computed(pid: int) -> float:
    """Seconds that a process has computed."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _over(unit: str, values: Sequence[float], others: Sequence[float], of: str) -> Figures:
    return Figures(unit, values, median(values) / median(others), of)


def follow_up(folder: Path, early: int, late: int, around: int) -> dict[str, Figures]:
    """A late ``%%followup`` cell over an early one, in CPU time and in bytes to the browser."""
    costs = waits.follow_up_costs(folder, (early, late), around)
    seconds = {number: [cost.seconds for cost in found] for number, found in costs.items()}
    sent = {number: [cost.sent / 1e3 for cost in found] for number, found in costs.items()}
    return {
        f"follow_up_{late}": _over("CPU s", seconds[late], seconds[early], f"follow-up {early}"),
        f"follow_up_{late}_sent": _over("kB to the browser", sent[late], sent[early], f"follow-up {early}"),
    }


def run_all(folder: Path, short: int, long: int, rounds: int) -> dict[str, Figures]:
    """An unchanged Run All of many ``%%followup`` cells, over that of a few."""
    few = waits.run_all_seconds(folder / "short", short, rounds)
    many = waits.run_all_seconds(folder / "long", long, rounds)
    return {f"run_all_{long}": _over("CPU s", many, few, f"{short} cells")}


def pydantic_ai(folder: Path, follow_ups: int) -> dict[str, Figures]:
    """A conversation with the user's Pydantic AI agent, beside the same agent without agentbook."""
    costs = own_agent.costs(folder, follow_ups)
    late = costs["follow-up"][-5:]
    stored = costs["follow-up stored"]
    early_stored = stored[1:6]
    return {
        "pydantic_ai_first": _over("CPU s", costs["first"], costs["plain first"], "plain"),
        "pydantic_ai_follow_up": _over("CPU s", late, costs["plain follow-up"][-5:], "plain"),
        "pydantic_ai_stored": _over("kB", stored[-5:], early_stored, "an early follow-up"),
        "pydantic_ai_picture": _over("kB", costs["after picture stored"], early_stored, "no picture"),
        "pydantic_ai_again": _over("CPU s", costs["again"], late, "sending it"),
        "pydantic_ai_run_all": _over("CPU s", costs["run all"], costs["plain run all"], "plain"),
        "pydantic_ai_edit": _over("CPU s", costs["edit"], [sum(costs["follow-up"])], "sending them all"),
    }


def table(folder: Path, megabytes: float, rounds: int) -> dict[str, Figures]:
    """The first turn over a large table, beside its way through Parquet, and a follow-up that does not use it."""
    seconds = waits.table_seconds(folder, megabytes, rounds)
    return {
        "table_first_turn": _over("CPU s", seconds["first"], seconds["parquet"], "Parquet"),
        "table_follow_up": _over("CPU s", seconds["large"], seconds["small"], "a small table"),
    }


def export(folder: Path, short: int, long: int, rounds: int) -> dict[str, Figures]:
    """The HTML export of a long run, over that of a short one."""
    seconds = waits.export_seconds(folder, (short, long), rounds)
    return {f"export_{long}": _over("CPU s", seconds[long], seconds[short], f"{short} calls")}


def load_ext(folder: Path, rounds: int) -> dict[str, Figures]:
    """``%load_ext agentbook``, over importing anywidget, pydantic and nats."""
    seconds = waits.extension_seconds(folder, rounds)
    return {"load_ext": _over("CPU s", seconds["extension"], seconds["libraries"], "three libraries")}


def edits(folder: Path, megabytes: float, tries: int) -> dict[str, Figures]:
    """The size of the store after many tries of a cell that filters a table, over its size after the first."""
    first, *_, last = [size / 1e6 for size in waits.edits_bytes(folder, megabytes, tries - 1)]
    return {f"edits_{tries}_tries": _over("MB on disk", [last], [first], "try 1")}


def cell(folder: Path, turns: int, rounds: int) -> dict[str, Figures]:
    """A run that can have tries, as that of a ``%%turn`` cell can, over a run with an id of its own."""
    seconds = cell_seconds(folder, turns, rounds)
    return {f"cell_{turns}_turns": _over("CPU s", seconds["cell"], seconds["run_id"], "run_id=")}


def _bytes(folder: Path) -> int:
    time.sleep(0.1)  # the server writes its indexes a moment later
    return sum(file.stat().st_size for file in folder.rglob("*.blk"))


WORKLOADS = {
    each.__name__: each
    for each in (
        w1,
        w2,
        w3,
        w4,
        w5,
        w5_new,
        w6,
        w7,
        w8,
        w9,
        w10,
        w11,
        w12,
        w13,
        w14,
        first_card,
        cli_help,
        fork,
        tries,
        state,
        timeline,
        calls,
        batch,
        map_again,
        follow_up,
        run_all,
        pydantic_ai,
        table,
        export,
        load_ext,
        edits,
        cell,
    )
}

QUICK: dict[str, dict] = {
    "w1": {"n": 500, "rounds": 5},
    "w2": {"turns": 20, "rounds": 5},
    "w3": {"n": 1000, "rounds": 1},
    "w4": {"runs": 50, "n": 10, "rounds": 3},
    "w5": {"rounds": 2},
    "w5_new": {"rounds": 2},
    "w6": {"n": 500, "rounds": 1},
    "w7": {"records": 800, "rounds": 1},
    "w8": {"turns": (10, 100, 1000), "trials": 30},
    "w9": {"runs": 200, "trials": 7, "seconds": 2},
    "w10": {"records": 2000, "rounds": 2},
    "w11": {"rounds": 3},
    "w12": {"turns": 150, "rounds": 1},
    "w14": {"rounds": 1},
    "first_card": {"rounds": 1},
    "cli_help": {"rounds": 5},
    "map_again": {"rows": 100, "rounds": 1},
    "calls": {"runs": 1000, "rounds": 1},
    "fork": {"calls": 200, "rounds": 1},
    "tries": {"turns": (3, 46), "rounds": 3},
    "state": {"rows": 100_000, "rounds": 1},
    "timeline": {"calls": 2000, "records": 1000, "rounds": 1},
    "follow_up": {"early": 5, "late": 30, "around": 1},
    "run_all": {"short": 5, "long": 20, "rounds": 1},
    "pydantic_ai": {"follow_ups": 10},
    "table": {"megabytes": 10, "rounds": 1},
    "export": {"short": 50, "long": 200, "rounds": 1},
    "load_ext": {"rounds": 1},
    "edits": {"megabytes": 5, "tries": 10},
    "cell": {"turns": 20, "rounds": 9},
}

FULL: dict[str, dict] = {
    "w1": {"n": 500, "rounds": 9},
    "w2": {"turns": 20, "rounds": 9},
    "w3": {"n": 1000, "rounds": 5},
    "w4": {"runs": 200, "n": 10, "rounds": 5},
    "w5": {"rounds": 5},
    "w5_new": {"rounds": 5},
    "w6": {"n": 2000, "rounds": 3},
    "w7": {"records": 4000, "rounds": 3},
    "w8": {"turns": (10, 100, 1000, 10_000), "trials": 60},
    "w9": {"runs": 2000, "trials": 15, "seconds": 10},
    "w10": {"records": 10_000, "rounds": 5},
    "w11": {"rounds": 7},
    "w12": {"turns": 500, "rounds": 3},
    "w13": {"runs": 2000, "rounds": 3},
    "w14": {"rounds": 5},
    "first_card": {"rounds": 5},
    "cli_help": {"rounds": 21},
    "map_again": {"rows": 500, "rounds": 3},
    "calls": {"runs": 5000, "rounds": 3},
    "batch": {"small": 200, "large": 2000, "rounds": 3},
    "fork": {"calls": 200, "rounds": 5},
    "tries": {"turns": (3, 46), "rounds": 15},
    "state": {"rows": 1_000_000, "rounds": 5},
    "timeline": {"calls": 10_000, "records": 1000, "rounds": 3},
    "follow_up": {"early": 5, "late": 100, "around": 2},
    "run_all": {"short": 10, "long": 40, "rounds": 3},
    "pydantic_ai": {"follow_ups": 20},
    "table": {"megabytes": 100, "rounds": 3},
    "export": {"short": 50, "long": 200, "rounds": 3},
    "load_ext": {"rounds": 5},
    "edits": {"megabytes": 50, "tries": 20},
    "cell": {"turns": 20, "rounds": 41},
}
