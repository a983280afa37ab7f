"""Each probe has its effects and no others, in real processes that crash and start again."""

import re
from pathlib import Path

import pytest
from live.contract.probes import PROBES, effects
from support.processes import environment

from agentbook.crashlab import fork_server
from agentbook.testing import audit

CASES = [(name, host) for name, probe in PROBES.items() for host in probe.hosts]


def run_process(variables):
    """Run a process to its end, and return how the program ended."""
    ending = Path("ending")
    ending.write_text("no ending was reported")
    process = fork_server.fork(variables, main="live.contract.probe_process")
    try:
        process.wait()
    finally:
        process.kill()
        process.stdin.close()
    return ending.read_text()


@pytest.mark.sampled
@pytest.mark.parametrize(("name", "host"), CASES)
def test_a_probe_has_the_effects_that_the_guarantees_call_for(settings, tmp_path, monkeypatch, name, host):
    probe = PROBES[name]
    monkeypatch.chdir(tmp_path)
    Path("effects").touch()

    for number, process in enumerate(probe.processes):
        ending = run_process({**environment(settings), "PROBE": f"{name} {host} {number}"})
        assert re.match(process.ending, ending, re.DOTALL), f"Process {number}, after {effects()}: {ending}"

    assert effects() == probe.effects
    audit(settings)
