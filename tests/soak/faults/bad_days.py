"""`make soak NAME=outages`: runs that pay go through an outage in which no holder dies.

Every run must end, in the book that was open all the while; each payment is made once, no person is asked, and every
journal keeps its rules. A day mostly sleeps, so the days run side by side, each in a process of its own.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from soak.faults import outages
from soak.faults.outages import OF_THE_DISK, OUTAGES, Site
from support.agents import shop
from support.processes import ROOT, environment

import agentbook
from agentbook.base.settings import Settings
from agentbook.durable.journal.records import Pause


@dataclass(frozen=True)
class Day:
    """One bad day.

    Attributes:
        outage: one of the `OUTAGES`, or ``stopped``: every process stands still.
        woken: the order in which they go on then, `gap` seconds apart.
        scripts: processes that serve the same code; each starts its share of the runs.
        deadline: seconds of the settings `append_deadline` and `ack_wait`.
        patience: seconds without a payment or an end, outside the outage, after which the runs count as stuck.
    """

    outage: str
    seconds: float
    kill_supervisor: bool = False
    woken: tuple[str, ...] = ()
    gap: float = 2.0
    scripts: int = 1
    runs: int = 50
    deadline: float = 30.0
    patience: float = 120.0

    def __str__(self) -> str:
        killed, scripts = "supervisor-killed" * self.kill_supervisor, "two-scripts" * (self.scripts == 2)
        return " ".join(filter(None, (self.outage, f"{self.seconds:g}s", ",".join(self.woken), killed, scripts)))


DAYS = [
    *(Day(outage, seconds) for outage in OUTAGES for seconds in (5, 40, 300)),
    *(Day(outage, seconds, scripts=2) for outage in OUTAGES for seconds in (40, 300)),
    *(Day(outage, 5, kill_supervisor=True) for outage in OF_THE_DISK),
    *(Day(outage, 40, kill_supervisor=True, scripts=2) for outage in OF_THE_DISK),
    *(Day(outage, 300, kill_supervisor=True) for outage in OF_THE_DISK),
    *(Day("stopped", 100, woken=order) for order in itertools.permutations(("script", "server", "supervisor"))),
    # The two scripts are alike, so these are all their orders with the server.
    Day("stopped", 100, woken=("supervisor", "server", "script", "second"), scripts=2),
    Day("stopped", 100, woken=("script", "server", "supervisor", "second"), scripts=2),
    Day("stopped", 100, woken=("script", "second", "server", "supervisor"), scripts=2),
]


@dataclass
class Outcome:
    """What came of a day; `wrong` must be empty.

    Attributes:
        recovery: seconds from the end of the outage to that of the last run.
    """

    done: int = 0
    paid: int = 0
    twice: int = 0
    asked: int = 0
    audited: int = 0
    recovery: int = 0
    wrong: list[str] = field(default_factory=list)


def play(day: Day, folder: Path) -> Outcome:
    """Have another process live through a day. Its logs stay in the folder."""
    command = outages.isolated([sys.executable, "-m", "soak.faults.bad_days", "--day", json.dumps(asdict(day))])
    variables = {**os.environ, "PYTHONPATH": str(ROOT / "tests")}
    with (folder / "day.log").open("w") as log:
        try:
            limit = day.seconds + 6 * day.patience
            ran = subprocess.run(command, cwd=folder, env=variables, stdout=subprocess.PIPE, stderr=log, timeout=limit)
        except subprocess.TimeoutExpired:
            return Outcome(wrong=[f"not over after {limit:g} s"])
    if not ran.stdout:
        return Outcome(wrong=[f"exit code {ran.returncode}: {(folder / 'day.log').read_text()[-600:]}"])
    return Outcome(**json.loads(ran.stdout))


def _noted(what: str) -> list[str]:
    return [line.partition(" ")[2] for line in Path("ledger").read_text().splitlines() if line.startswith(what)]


def _comes(condition, patience: float) -> bool:
    """Wait for as long as the ledger grows: a busy machine is slow, not wrong."""
    Path("ledger").touch()
    while not condition():
        if time.time() > Path("ledger").stat().st_mtime + patience:
            return False
        time.sleep(0.1)
    return True


def _start_scripts(day: Day, site: Site, ends: ExitStack) -> dict[str, int]:
    variables = {"PYTHONPATH": str(ROOT / "tests"), "FLEET_LEDGER": "ledger"}
    variables = {**environment(site.settings), **variables, "AGENTBOOK_APPEND_DEADLINE": str(day.deadline)}
    if day.outage not in (*OF_THE_DISK, "stopped"):
        variables["SHOP_URL"] = site.link.url
    pids = {}
    for place, name in enumerate(("script", "second")[: day.scripts]):
        numbers = [str(number) for number in range(day.runs) if number * day.scripts // day.runs == place]
        command = [sys.executable, "-m", "support.agents.shop", *numbers]
        # Linux shares a busy processor out by sessions.
        script = subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=2, start_new_session=True)
        ends.enter_context(script)
        ends.callback(script.kill)
        pids[name] = script.pid
    return pids


def _live_through(day: Day, site: Site) -> Outcome:
    outcome = Outcome()
    with ExitStack() as scripts:
        pids = _start_scripts(day, site, scripts)
        assert _comes(lambda: len(_noted("paid")) == day.runs, day.patience), f"not begun: {_noted('ended')}"
        pids |= site.pids()
        Path("go").touch()
        held = {f"r{number}/1" for number in range(day.runs) if shop.held_by_the_outage(number)}
        assert _comes(lambda: held <= set(_noted("paid")), day.patience), f"not gone on: {_noted('ended')}"
        print(time.strftime("%F %T"), "the outage begins", pids, file=sys.stderr)
        if day.outage == "stopped":
            with outages.stopped(*(pids[name] for name in day.woken), gap=day.gap):
                Path("struck").touch()
                time.sleep(day.seconds)
        else:
            site.suffer(day.outage, day.seconds, kill_supervisor=day.kill_supervisor, begun=Path("struck").touch)
        print(time.strftime("%F %T"), "the outage is over", file=sys.stderr)
        if sum(line.endswith(" paid") for line in _noted("ended")) == day.runs:
            outcome.wrong.append("the outage held up no run")
        over = time.monotonic()
        _comes(lambda: len(_noted("ended")) == day.runs, day.patience)
        outcome.recovery = round(time.monotonic() - over)
    _count(day, outcome)
    try:
        _audit(day, site, outcome)
    except agentbook.AgentbookError as error:
        outcome.wrong.append(f"no audit: {error!r}")
    return outcome


def _count(day: Day, outcome: Outcome) -> None:
    paid, ended = Counter(_noted("paid")), dict(line.split(" ", 1) for line in _noted("ended"))
    outcome.paid, outcome.twice = len(paid), paid.total() - len(paid)
    outcome.wrong += [f"{payment} was paid {count} times" for payment, count in paid.items() if count > 1]
    outcome.wrong += [f"{payment} was refunded" for payment in _noted("refunded")]
    for number in range(day.runs):
        said = ended.get(f"r{number}", "it never ended")
        payments = sum(f"r{number}/{payment}" in paid for payment in shop.PAYMENTS)
        if (said, payments) == ("paid", len(shop.PAYMENTS)):
            outcome.done += 1
        else:
            outcome.wrong.append(f"r{number} ({shop.kind_of(number)}), after {payments} payments: {said}")


def _audit(day: Day, site: Site, outcome: Outcome) -> None:
    with agentbook.open(settings=site.settings, engine=False) as book:
        asked = {each.run for each in book.pending() if each.kind != "unknown"}
        for run in (book.get(f"r{number}") for number in range(day.runs)):
            if report := run.check():
                outcome.audited += 1
            else:
                outcome.wrong.append(f"{run.id}: {report}")
            records = run.journal()
            if any(isinstance(record, Pause) for record in records):  # nothing else makes these runs wait
                asked.add(run.id)
            with Path("journals").open("ab") as journals:
                journals.writelines(record.encode() + b"\n" for record in records)
        outcome.wrong += [f"a dead letter: {letter}" for letter in book.dead_letters()]
    outcome.asked = len(asked)
    if asked:
        outcome.wrong.append(f"a person was asked about {', '.join(sorted(asked))}")


_COLUMNS = ("done", "paid", "twice", "asked", "audited", "recovery")


def _row(first: object, cells, last: str = "") -> str:
    return f"{first!s:<58}{''.join(f'{cell:>9}' for cell in cells)}  {last}"


def _line(day: Day, outcome: Outcome) -> str:
    return _row(day, (getattr(outcome, name) for name in _COLUMNS), "WRONG" if outcome.wrong else "right")


def _play_and_tell(day: Day, folder: Path) -> Outcome:
    outcome = play(day, folder)
    if outcome.wrong:
        (folder / "wrong").write_text("\n".join(outcome.wrong))
        told = [_line(day, outcome), *outcome.wrong[:3], f"{len(outcome.wrong)} in all; logs and journals: {folder}"]
        print("\n    ".join(told), flush=True)
    else:
        print(_line(day, outcome), flush=True)
        shutil.rmtree(folder)
    return outcome


def main() -> int:
    """A line for each day when it is over, and a table at the end; 1 if anything is wrong."""
    parser = argparse.ArgumentParser(prog="make bad-days", description=__doc__)
    parser.add_argument("words", nargs="*", help="only the days with all these in their names: disk-full 40s")
    parser.add_argument("--stagger", type=float, default=6.0, help="seconds between two beginnings, at least")
    parser.add_argument("--short", action="store_true", help="ten runs; outages and deadlines are a fifth as long")
    parser.add_argument("--day", type=json.loads, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.day:
        outages.switch_loopback_on()
        day = Day(**given.day)
        with Site(Path.cwd(), Settings(ack_wait=day.deadline)) as site:
            print(json.dumps(asdict(_live_through(day, site))), flush=True)
        return 0
    days = [day for day in DAYS if all(f" {word}" in f" {day}" for word in given.words)]
    if not days:
        parser.error("no day has such a name:\n" + "\n".join(map(str, DAYS)))
    if not outages.can_isolate():
        outages.say_disk_skipped()
        days = [day for day in days if day.outage not in OF_THE_DISK]
    if given.short:
        days = [replace(day, seconds=day.seconds / 5, deadline=day.deadline / 5, runs=10, patience=60) for day in days]
    print(_row("", _COLUMNS), flush=True)
    played = {}
    with ThreadPoolExecutor(len(DAYS)) as pool:
        for day in sorted(days, key=lambda day: -day.seconds):
            folder = Path(tempfile.mkdtemp(prefix="bad-day."))
            played[day] = pool.submit(_play_and_tell, day, folder)
            time.sleep(given.stagger)
            # Only once this one sleeps: on a busy machine the beginnings would pile up.
            while not (played[day].done() or (folder / "struck").exists()):
                time.sleep(0.2)
    print("", _row("", _COLUMNS), *(_line(day, played[day].result()) for day in days), sep="\n")
    wrong = sum(bool(each.result().wrong) for each in played.values())
    print(f"{len(days) - wrong} days right, {wrong} wrong")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
