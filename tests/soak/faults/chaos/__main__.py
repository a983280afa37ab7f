"""`make soak NAME=chaos SEED=… RUNS=… MINUTES=… PACE=… BLOWS=… CLUSTER=1`: one line of JSON says what came of it."""

from __future__ import annotations

import argparse
import os
import random
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from soak.faults import outages
from soak.faults.chaos.blows import BAD_DAYS, BLOWS
from soak.faults.chaos.storm import storm
from soak.faults.chaos.weather import Weather
from support import clock_jumps


def main() -> int:
    """``make soak NAME=chaos``: one line of JSON says what came of it; 1 if anything is wrong."""
    parser = argparse.ArgumentParser(prog="make soak NAME=chaos", description=__doc__)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(1_000_000))
    parser.add_argument("--runs", type=int, default=0, help="0: as many as fit into the time")
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--parallel", type=int, default=12)
    parser.add_argument("--pace", type=float, default=0.0, help="runs a minute, roughly; 0: no limit")
    parser.add_argument("--cluster", action="store_true", help="three servers with partitions; no bad days")
    parser.add_argument("--blows", nargs="+", choices=BLOWS, default=BLOWS, help="only these")
    parser.add_argument("--bad-days", nargs="*", choices=BAD_DAYS, default=BAD_DAYS, help="only these, or none")
    parser.add_argument("--longest", type=float, default=Weather(0).longest, help="seconds of the longest bad day")
    parser.add_argument("--keep", action="store_true", help="keep stores, logs and ledger though nothing is wrong")
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.folder is None:
        folder = tempfile.mkdtemp(prefix="storm.")
        code = subprocess.call(outages.isolated([sys.executable, *sys.orig_argv[1:], "--folder", folder]))
        if not (code or given.keep):
            shutil.rmtree(folder)
        return code
    outages.switch_loopback_on()
    print(f"chaos: seed {given.seed}{', three servers' if given.cluster else ''}, in {given.folder}", flush=True)
    weather = Weather(
        given.seed,
        given.runs,
        given.minutes * 60,
        given.parallel,
        given.cluster,
        blows=tuple(given.blows),
        bad_days=() if given.cluster else _possible(given.bad_days),
        longest=given.longest,
        pace=given.pace,
    )
    # The members say much while they are struck: that goes to a file, and only this process's errors are shown.
    sys.stderr = os.fdopen(os.dup(2), "w", buffering=1)
    os.dup2(os.open(given.folder / "fleet.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), 2)
    report = storm(weather, given.folder)
    print(report.line(), flush=True)
    return 1 if report.violations else 0


def _possible(kinds: list[str]) -> tuple[str, ...]:
    if not outages.is_isolated() and set(kinds) & set(outages.OF_THE_DISK):
        outages.say_disk_skipped()
        kinds = [kind for kind in kinds if kind not in outages.OF_THE_DISK]
    if not clock_jumps.WORKS and "clock-jumps" in kinds:
        print("SKIPPED clock-jumps: the clock of one process can be set on x86-64 only")
        kinds = [kind for kind in kinds if kind != "clock-jumps"]
    return tuple(kinds)


if __name__ == "__main__":
    sys.exit(main())
