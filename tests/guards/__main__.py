"""`make guards`: takes each guard out of a copy of the package, and runs the test that must miss it.

    python -m guards [TEXT …]     only the guards whose name or file holds one of the texts

It prints guard, test, and the text of the assertion; it ends with 1 if a guard is not missed, or by
anything but an assertion.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

from guards.table import GUARDS, Guard

TESTS = Path(__file__).parents[1]
ROOT = TESTS.parent
SECONDS = 300
AT_ONCE = 4
"""Tests wait more than they compute."""


@dataclass(frozen=True, slots=True)
class Missed:
    """What became of a guard's test without it.

    Attributes:
        by_assertion: the test failed, and by its assertion.
        said: the text of the failure, or what came instead of one.
    """

    by_assertion: bool
    said: str


def without(guard: Guard, folder: Path) -> None:
    """Put a copy of the package into a folder, without the guard."""
    shutil.copytree(ROOT / "agentbook", folder / "agentbook", ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copytree(ROOT / "widgets", folder / "widgets", ignore=shutil.ignore_patterns("node_modules", "tests"))
    module = folder / "agentbook" / guard.file
    text = module.read_text()
    assert text.count(guard.code) == 1, f"{guard.name}: its text stands {text.count(guard.code)} times in {guard.file}"
    module.write_text(text.replace(guard.code, guard.without))


def missed(guard: Guard) -> Missed:
    """Run the guard's test without it."""
    with tempfile.TemporaryDirectory(prefix="guard.") as scratch:
        folder = Path(scratch)
        without(guard, folder)
        report = folder / "report.xml"
        # Without -P, the checkout itself would come before the copy.
        command = [
            sys.executable, "-P", "-m", "pytest", f"{TESTS / guard.test}", "-x", "-q", "-p", "no:cacheprovider",
            f"--rootdir={ROOT}", f"--junitxml={report}",
        ]  # fmt: skip
        paths = os.pathsep.join([str(folder), str(TESTS)])
        environment = {**os.environ, "PYTHONPATH": paths, "PYTHONSAFEPATH": "1", "PYTHONDONTWRITEBYTECODE": "1"}
        try:
            done = subprocess.run(
                command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=SECONDS, check=False
            )
        except subprocess.TimeoutExpired:
            return Missed(False, f"not within {SECONDS} s")
        if not report.exists():
            return Missed(False, f"pytest ended with {done.returncode}: {done.stdout[-300:]}{done.stderr[-300:]}")
        return _read(report)


def _read(report: Path) -> Missed:
    cases = list(ElementTree.parse(report).iter("testcase"))
    for case in cases:
        for kind in ("failure", "error"):
            found = case.find(kind)
            if found is not None:
                said = found.get("message") or ""
                asserted = said.startswith(("AssertionError", "assert ", "Failed: DID NOT ", "ExceptionGroup"))
                return Missed(kind == "failure" and asserted, f"{case.get('name')}: {said}")
    return Missed(False, "it passed" if cases else "no such test")


def main() -> int:
    wanted = sys.argv[1:]
    guards = [guard for guard in GUARDS if not wanted or any(text in f"{guard.name} {guard.file}" for text in wanted)]
    left = 0
    with ThreadPoolExecutor(AT_ONCE) as pool:
        for number, (guard, found) in enumerate(zip(guards, pool.map(missed, guards), strict=True), 1):
            left += not found.by_assertion
            sign = "missed by" if found.by_assertion else "NOT MISSED"
            said = " ".join(found.said.split())
            print(f"[{number}/{len(guards)}] {guard.name} ({guard.file})")
            print(f"    {sign} {guard.test}\n    {said:.300}", flush=True)
    print(f"{len(guards) - left} of {len(guards)} guards are missed by a test's assertion")
    return 1 if left else 0


if __name__ == "__main__":
    sys.exit(main())
