"""Check effect_keys.pml with spin: each configuration is correct, and removing any guard gives a counterexample."""

import argparse
import re
import subprocess
import sys
import tempfile
from pathlib import Path

MODEL = Path(__file__).with_suffix(".pml")

FEATURES = ("DEDUP", "SAGA", "RELEASE", "PURGE", "LOST_ACK")

CALLS = {
    "takeover": [(0, 1, 0), (0, 1, 0), (1, 2, 0)],
    "siblings": [(0, 1, 1), (0, 2, 1), (1, 1, 0)],
    "two-takeovers": [(0, 1, 0), (0, 1, 0), (1, 2, 0), (1, 2, 0)],
    "three-runs": [(0, 1, 0), (1, 2, 0), (2, 1, 0)],
    "three-runs-takeover": [(0, 1, 0), (0, 1, 0), (1, 2, 0), (2, 1, 0)],
}
"""The arguments of each competing call: its run, its request, and whether it shares its writer with a sibling."""

CONFIGURATIONS = (
    "takeover RELEASE",
    "takeover LOST_ACK",
    "takeover DEDUP LOST_ACK",
    "takeover PURGE",
    "takeover SAGA PURGE",
    "siblings SAGA LOST_ACK",
    "two-takeovers SAGA",
    "three-runs-takeover DEDUP SAGA",
    "three-runs SAGA RELEASE PURGE",
    "three-runs DEDUP SAGA RELEASE PURGE",
)
"""Each is a key of `CALLS`, followed by features."""

NEEDED_IN = {
    "GUARD_TAIL_IS_UNCHANGED": "siblings",
    "GUARD_MISSING_HISTORY_IS_UNKNOWN": "takeover PURGE",
    "GUARD_SETTLE_BEFORE_PURGE": "takeover PURGE",
    "GUARD_WAIT_FOR_OPEN_SAGA": "takeover SAGA",
    "GUARD_ONLY_OWNER_COMPENSATES": "takeover SAGA",
    "GUARD_FREE_AFTER_COMPENSATION": "takeover SAGA",
    "GUARD_RELEASE_ONLY_FINISHED": "takeover RELEASE",
    "GUARD_NEW_GENERATION_AFTER_UNDO": "three-runs DEDUP SAGA",
    "GUARD_NEW_GENERATION_FOR_FALLBACK": "three-runs DEDUP",
    "GUARD_SAME_GENERATION_OTHERWISE": "three-runs DEDUP",
    "GUARD_DOUBT_PINS_GENERATION": "three-runs DEDUP",
    "GUARD_READ_STATE_AFTER_END": "takeover SAGA PURGE",
}
"""The configuration that fails without a guard. For the other guards, it is ``takeover``."""


def source_of(configuration, without):
    calls, *features = configuration.split()
    macros = {feature: int(feature in features) for feature in FEATURES}
    macros["WITHOUT"] = without or 0
    macros["CALLS"] = "; ".join(f"run call{arguments}" for arguments in CALLS[calls])
    lines = [f"#define {name} {value}" for name, value in macros.items()]
    return "\n".join([*lines, f'#include "{MODEL}"', ""])


def check(configuration, without=None):
    """Search a configuration's states and print the verdict. Return True if it is the expected one."""
    with tempfile.TemporaryDirectory(prefix="spin-") as folder:

        def run(*command):
            done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
            if done.returncode:
                sys.exit(f"{command[0]} failed with exit code {done.returncode}:\n{done.stdout}{done.stderr}")
            return done.stdout

        Path(folder, "model.pml").write_text(source_of(configuration, without))
        run("spin", "-a", "model.pml")
        optimization = "-O0" if without else "-O1"  # finding a counterexample is faster than optimizing
        run("gcc", "-w", optimization, "-DSAFETY", "-DCOLLAPSE", "-DMEMLIM=4000", "-o", "pan", "pan.c")
        output = run("./pan", "-n", "-w24")

        # An incomplete search also ends with "errors: 0", but its warning comes first.
        verdict = re.search(r"assertion violated.*|depth too small|Search not completed|errors: \d+", output)[0]
        states = float(re.search(r"(\S+) states, stored", output)[1])
        expected = "assertion violated" if without else "errors: 0"
        passed = verdict.startswith(expected) and "invalid array index" not in verdict
        label = f"without {without}" if without else configuration
        print(f"{'ok' if passed else 'FAILED':6} {label:42} {states:11,.0f} states  {verdict}", flush=True)
        if not passed:
            print(output)
            if Path(folder, "model.pml.trail").exists():
                print(run("spin", "-t", "-p", "model.pml"))
        return passed


def main():
    parser = argparse.ArgumentParser(prog="make soak NAME=model-check", description=__doc__)
    parser.add_argument("--only", choices=("configurations", "guards"))
    only = parser.parse_args().only
    results = []
    if only != "configurations":
        guards = re.findall(r"#define (GUARD_\w+)", MODEL.read_text())
        results += [check(NEEDED_IN.get(guard, "takeover"), without=guard) for guard in guards]
    if only != "guards":
        results += [check(configuration) for configuration in CONFIGURATIONS]
    print(f"{sum(results)} of {len(results)} checks passed")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
