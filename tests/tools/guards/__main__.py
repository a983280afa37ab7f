"""`make guards`: remove each guard from a copy of the package, and check that its test fails by an assertion.

With arguments, only the guards whose name or file contains one of them are checked.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

from tools.guards.table import GUARDS, Guard

TESTS = Path(__file__).parents[2]
ROOT = TESTS.parent
ASSERTIONS = ("AssertionError", "assert ", "Failed: DID NOT ", "ExceptionGroup")


class Outcome(NamedTuple):
    """Whether an assertion detected a mutation, and the assertion's message or what happened instead."""

    is_detected: bool
    message: str


def try_without(guard: Guard) -> Outcome:
    source = (ROOT / "agentbook" / guard.file).read_text("utf-8")
    count = source.count(guard.code)
    if count != 1:
        return Outcome(False, f"Its code occurs {count} times in {guard.file}. Update tests/tools/guards/table.py.")
    with tempfile.TemporaryDirectory(prefix="guard.") as scratch:
        folder = Path(scratch)
        shutil.copytree(ROOT / "agentbook", folder / "agentbook")
        shutil.copytree(ROOT / "widgets", folder / "widgets", ignore=shutil.ignore_patterns("node_modules", "tests"))
        (folder / "agentbook" / guard.file).write_text(source.replace(guard.code, guard.without), "utf-8")
        return run_test(guard.test, folder)


def run_test(test: str, folder: Path) -> Outcome:
    """Run `test` against the package in `folder`."""
    report = folder / "report.xml"
    options = ["-xq", "-p", "no:cacheprovider", f"--junitxml={report}"]
    command = [sys.executable, "-m", "pytest", *options, f"tests/{test}"]
    # Without PYTHONSAFEPATH, the checkout would come before the copy.
    environment = {**os.environ, "PYTHONPATH": f"{folder}{os.pathsep}{TESTS}", "PYTHONSAFEPATH": "1"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    if done.returncode == 0:
        return Outcome(False, "The test passed.")
    failure = ElementTree.parse(report).find(".//failure") if report.exists() else None
    if failure is None:
        return Outcome(False, f"pytest exited with {done.returncode}: {(done.stdout + done.stderr)[-250:]}")
    message = failure.get("message", "")
    return Outcome(message.startswith(ASSERTIONS), message)


def main() -> int:
    filters = sys.argv[1:] or [""]
    guards = [guard for guard in GUARDS if any(text in f"{guard.name} {guard.file}" for text in filters)]
    if not guards:
        sys.exit(f"No guard matches {' or '.join(filters)}. See tests/tools/guards/table.py for the names.")
    detected = 0
    with ThreadPoolExecutor(4) as pool:
        outcomes = pool.map(try_without, guards)
        for number, (guard, outcome) in enumerate(zip(guards, outcomes, strict=True), 1):
            detected += outcome.is_detected
            verdict = "detected" if outcome.is_detected else "NOT DETECTED"
            message = " ".join(outcome.message.split())
            print(f"[{number}/{len(guards)}] {guard.name} ({guard.file})")
            print(f"    {verdict} by {guard.test}\n    {message:.300}", flush=True)
    print(f"{detected} of {len(guards)} removed guards were detected by a test's assertion.")
    return 0 if detected == len(guards) else 1


if __name__ == "__main__":
    sys.exit(main())
