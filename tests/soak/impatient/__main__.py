"""`make soak NAME=impatient SEED=… ACTIONS=…`: play consecutive seeds, each with a new notebook and a new book."""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
import time
import traceback
from pathlib import Path

from playwright.sync_api import Browser
from playwright.sync_api import Error as BrowserError
from soak.impatient.user import play
from support.jupyter_lab import Lab, chromium

ACTIONS_PER_SEED = 50


def main() -> int:
    parser = argparse.ArgumentParser(prog="make soak NAME=impatient", description=__doc__)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(1_000_000), help="the first one")
    parser.add_argument("--actions", type=int, default=500, help="of all seeds together")
    options = parser.parse_args()
    failures = 0
    with chromium() as browser:
        for seed, done in enumerate(range(0, options.actions, ACTIONS_PER_SEED), options.seed):
            actions = min(ACTIONS_PER_SEED, options.actions - done)
            started = time.monotonic()
            has_passed = _passes(browser, seed, actions)
            failures += not has_passed
            outcome = "passed" if has_passed else "FAILED"
            seconds = time.monotonic() - started
            print(f"{outcome} in {seconds:.0f} s: make soak NAME=impatient SEED={seed} ACTIONS={actions}", flush=True)
    return 1 if failures else 0


def _passes(browser: Browser, seed: int, actions: int) -> bool:
    with tempfile.TemporaryDirectory(prefix="impatient.") as folder:
        lab = Lab(Path(folder))
        try:
            play(browser, lab.start(), seed, actions)
        except (AssertionError, BrowserError):
            traceback.print_exc(limit=-1, file=sys.stdout)
            return False
        finally:
            lab.stop()
    return True


if __name__ == "__main__":
    sys.exit(main())
