"""Generated programs crash and resume in a perturbed version: no order is paid twice, and every halt has a reason.

To repeat one program: ``SEED=123 pytest tests/unit/durable/calls/test_perturbed_programs.py -k workflow``.
"""

import difflib
import os
import random
import re
from datetime import timedelta
from types import SimpleNamespace

import pytest
from support.perturbed_programs import ALREADY_DONE, CLOCK, EQUAL_STEP, LATE_VALUE, NEW_TRY, PERTURBED, UNKNOWN_OUTCOME
from support.program_hosts import HOSTS, RUN, World
from support.recovery_checks import disagreements
from support.tiers import times

from agentbook.durable.journal.check import check

pytestmark = pytest.mark.filterwarnings("ignore::agentbook.base.notices.AgentbookWarning")

DEFAULT_PROGRAMS = 200

PROGRAMS = int(os.environ.get("PERTURBED_PROGRAMS") or DEFAULT_PROGRAMS)
"""The number of programs for all hosts together."""

SEEDS = [int(os.environ["SEED"])] if os.environ.get("SEED") else range(-(-PROGRAMS // len(HOSTS)))

JUSTIFIED_BY = {
    "ResumeHalt: attempt": {PERTURBED},  # these steps have on_unknown="raise"
    "ResumeHalt": {UNKNOWN_OUTCOME},
    "approval": {UNKNOWN_OUTCOME, NEW_TRY},
    "(?s)StepMismatch: .* has already done": {ALREADY_DONE},
    "StepMismatch: .* is called a second time": {EQUAL_STEP, PERTURBED},
    "StepMismatch": {PERTURBED, NEW_TRY, LATE_VALUE},
    "ReplayMismatch": {PERTURBED},
    "compensating .* the code no longer calls": {PERTURBED},
    "UsageError: Cannot complete .* saga": {PERTURBED, UNKNOWN_OUTCOME},
    "ConfigError: Saga .* has ended": {PERTURBED},
    "ConfigError: The call was not started: .* first: Saga": {UNKNOWN_OUTCOME},  # its rollback has halted
    "UsageError: Non-deterministic replay": {PERTURBED, NEW_TRY, UNKNOWN_OUTCOME},
    "RunEnded: Run run is completed": {PERTURBED},  # a child run has outlived the cell
    "The model called the tool": {PERTURBED},
    "DroppedCall": {PERTURBED},
}
"""How the reason of each permitted halt starts, and the events of which one must have occurred before."""


class Trial:
    """The executions of one program in one host."""

    def __init__(self, host, seed, features=None):
        self.host, self.seed, self.rng = HOSTS[host], seed, random.Random(f"{host} {seed}")
        self.kinds = self._draw_perturbations()
        features = self.host.features if features is None else features
        self.original, self.perturbed = (self.host.generate(seed, kinds, features) for kinds in ((), self.kinds))

    def _draw_perturbations(self):
        while True:
            kinds = sorted(set(self.rng.sample(self.host.perturbations, self.rng.choice((1, 1, 2, 3)))))
            if self.host.is_covered(kinds):
                return kinds

    def run(self):
        """Run the program without a crash, then resume it from crashes in both versions."""
        crashes, _, _ = self.execute(World(), self.original, [])
        self.resume(crashes, self.original, ["the original"])
        for _ in range(2):
            history = ["the original"]
            later, end, left = self.resume(crashes, self.perturbed, history)
            if end == "halted":
                self.execute(left, self.rng.choice((self.original, self.perturbed)), [*history, "a halt"])
            elif later and self.rng.random() < 0.5:
                self.resume(later, self.rng.choice((self.original, self.perturbed)), history)

    def resume(self, crashes, program, history):
        """Continue from one of the crashes, most often a late one: more has been paid by then."""
        world = crashes.pop(max(self.rng.randrange(len(crashes)) for _ in range(2)))
        history.append(f"a crash after message {len(world.stored)}")
        if program is self.perturbed and CLOCK in self.kinds:
            world.started += timedelta(minutes=self.rng.choice((-5, 24 * 60)))
        return self.execute(world, program, history)

    def execute(self, world, program, history):
        """Run one process and check what it did. Return its crashes, how it ended, and the world that it left."""
        if program is self.perturbed:
            world.bank.events.add(PERTURBED)
        history.append("the perturbed version" if program is self.perturbed else "the original")
        process = self.host(world, program, self.rng)
        crashed_at = len(world.stored)
        end, left = process.execute()
        fault = next(faults(end, process.halts, left), None)
        if fault is None and crashed_at and PERTURBED not in left.bank.events:
            fault = next(disagreements(RUN, left.journals(), crashed_at, process.charges), None)
        assert fault is None, self.describe(fault, history, left)
        return process.crashes, end, left

    def describe(self, fault, history, world):
        lines = difflib.ndiff(self.original.source.splitlines(), self.perturbed.source.splitlines())
        records = [
            f"{record.seq:4} {record.kind} {record.model_dump(include=_SHOWN, exclude_none=True)}"[:200]
            for journal in world.journals()
            for record in journal
        ]
        return "\n".join(
            [
                f"{fault}",
                f"SEED={self.seed}, perturbed by {', '.join(self.kinds)}; ran {', then '.join(history)}",
                "",
                "The program (- original, + perturbed):",
                *(line for line in lines if not line.startswith("?")),
                "",
                "The journal:",
                *records,
            ]
        )


_SHOWN = {"name", "input", "value", "output", "outcome", "reason", "action", "code", "interrupted", "reused", "prompt"}


def faults(end, halts, world):
    """Yield every rule that an execution has broken."""
    bank = world.bank
    if orders := bank.paid_twice():
        yield f"paid twice: {', '.join(orders)}"
    for value in bank.wrong_values:
        yield f"wrong value: {value}"
    if end not in ("completed", "halted", "gave up"):
        yield f"the run {end}"
    for reason in halts:
        causes = next((causes for start, causes in JUSTIFIED_BY.items() if re.match(start, reason)), set())
        if not causes & bank.events:
            yield f"needless halt: {reason}"
    for journal in world.journals():
        if not (report := check(journal)):
            yield f"the audit fails: {report}"


@pytest.mark.rule("changed-code-halts")
@pytest.mark.parametrize("quarter", range(4))
@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.sampled
def test_no_order_is_paid_twice_and_every_halt_has_a_cause(host, quarter):
    is_sampled = HOSTS[host].is_slow and "PERTURBED_PROGRAMS" not in os.environ
    for seed in SEEDS[: times(len(SEEDS))] if is_sampled else SEEDS:
        if seed % 4 == quarter:
            Trial(host, seed).run()


@pytest.mark.parametrize("host", HOSTS)
def test_the_programs_reach_every_feature_of_their_host(host):
    missing = set(HOSTS[host].features)
    for seed in range(DEFAULT_PROGRAMS // len(HOSTS)):
        trial = Trial(host, seed)
        _, _, left = trial.execute(World(), trial.original, [])
        missing -= left.bank.reached
        if not missing:
            break
    assert not missing


@pytest.mark.rule("errors-are-ordinary-exceptions")
def test_a_completed_cell_replays_the_timeout_of_its_wait_for_a_child_run():
    Trial("cell", 9).run()


def test_a_step_of_a_cell_waits_for_a_sibling_that_replays_a_long_timeout():
    Trial("cell", 32).run()


@pytest.mark.rule("at-most-once")
def test_the_unknown_outcome_of_a_child_run_halts_a_task_group_without_an_error():
    Trial("workflow", 29).run()


def test_the_audit_needs_no_approval_for_a_duplicate_of_an_effect_key():
    Trial("agent", 46).run()


def test_a_cell_refuses_the_fallback_for_a_cancelled_step_that_has_not_started_yet():
    Trial("cell", 300, features=()).run()


def test_a_renamed_tool_of_a_pydantic_ai_agent_does_not_repeat_an_unknown_call():
    Trial("pydantic-ai", 111, features=()).run()


def test_a_pydantic_ai_agent_replays_the_denials_of_a_removed_tool():
    Trial("pydantic-ai", 453, features=()).run()


@pytest.mark.rule("no-second-payment")
def test_a_timer_that_comes_due_just_after_a_halt_does_not_delay_the_pause():
    source = """
async def program(run):
    async with asyncio.timeout(1.02):
        await pay(run.step, "pay", order="order1", takes=1, wraps="cause")
"""
    process = HOSTS["workflow"](World(), SimpleNamespace(source=source), random.Random(0))
    end, left = process.execute()
    assert (end, list(faults(end, process.halts, left))) == ("completed", [])


def test_a_run_does_not_halt_again_for_a_step_that_was_resolved_beside_a_refused_call():
    Trial("handler", 457, features=()).run()
