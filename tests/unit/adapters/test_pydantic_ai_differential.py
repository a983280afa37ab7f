"""Generated Pydantic AI agents do the same without `Durable`, with it, and with it after a crash at each record.

The one difference is an unsafe call that the crash interrupted. Such a run is compared with a run without `Durable` in
which that call fails with "Outcome unknown".

To repeat one agent: ``SEED=123 pytest tests/unit/adapters/test_pydantic_ai_differential.py``.
"""

import difflib
import json
import os
import random
import re

import pytest
from support.delegation import calling_agent
from support.generated_agents import Design, GeneratedAgent
from support.program_hosts import RUN, InCell, Process, World
from support.tiers import EXHAUSTIVE

from agentbook import Durable
from agentbook.durable.journal.check import check

AGENTS = int(os.environ.get("GENERATED_AGENTS") or (20 if EXHAUSTIVE else 0))
"""The number of agents besides those that have found a difference, which cover every host."""

FOUND_DIFFERENCES = (57, 68, 114, 115, 132, 135, 144, 173) if EXHAUSTIVE else (114, 115, 132, 173)
SEEDS = [int(os.environ["SEED"])] if os.environ.get("SEED") else sorted({*range(AGENTS), *FOUND_DIFFERENCES})


def durable(*id_, **options):
    """Return the capabilities of the outermost agent or of an inner one. No call waits for an approval."""
    return lambda is_outermost: [Durable(*id_ * is_outermost, on_unknown="tell_model", **options)]


class Plain(Process):
    """The reference: the agent without `Durable`."""

    interrupted = ()

    async def run(self):
        self.answer = await GeneratedAgent(self.program, lambda _: [], self.interrupted).answer()
        return "completed"


class WithId(InCell):
    async def run(self):
        self.answer = await GeneratedAgent(self.program, durable(RUN, book=self.book)).answer()
        return "completed"


class InAgent(InCell):
    async def run(self):
        async with calling_agent(self.book, RUN):
            self.answer = await GeneratedAgent(self.program, durable()).answer()
        return "completed"


def execute(host, design, world, **attributes):
    process = host(world, design, random.Random(0))
    vars(process).update(attributes)
    end, process.left = process.execute()
    assert (end, process.halts) == ("completed", [])
    return process


def records_of(world):
    return [record for journal in world.journals() for record in journal]


def interrupted_calls(world):
    """Return the unsafe calls in flight at a crash, as `GeneratedAgent` takes them."""
    records = records_of(world)
    ended = {each.name for each in records if each.kind in ("step.value", "step.error")}
    calls, orders = {}, []
    for each in records:
        if each.kind == "step.attempt" and each.role.kind == "tool":
            order = re.search(r"order\d+|clerk-turn\d+-", json.dumps(each.input).lower())[0]
            orders.append(order)
            if each.name not in ended:
                calls[order, orders.count(order)] = ("unsafe", order) in world.bank.calls
    return tuple(sorted(calls.items()))


def expected_effects(reference, crashed, found):
    """Return the reference's effects, plus the safe work that was done before the crash and not recorded.

    A safe call that raised may also run again, if no recorded reply has followed its error.
    """
    records = records_of(crashed)
    ids = {each.name: each.role.call_id for each in reversed(records) if getattr(each, "role", None)}
    values = [each for each in records if each.kind == "step.value"]
    replies = " ".join(json.dumps(each.value) for each in values if each.role and each.role.kind == "model")
    latest = {id_: name for name, id_ in reversed(ids.items())}  # a tool that asks for an approval has two steps
    returned = {ids[each.name] for each in values if latest.get(ids.get(each.name)) == each.name}
    raised = {ids.get(each.name) for each in records if each.kind == "step.error"}
    effects = dict(reference.left.bank.calls)
    for effect, number in crashed.bank.calls.items():
        kind, name, *_ = effect
        if nested := re.fullmatch(r"nested-clerk-(\d+)-(order\d+)-turn1-", name):  # part of the step of that call
            kind, name = "safe", f"clerk-turn{nested[1]}-{nested[2]}"
        is_lost = kind != "unsafe" and name not in (replies if kind == "request" else returned)
        if is_lost and name in raised:
            is_read = f"clerk-turn{int(re.search(r'turn(.)', name)[1]) + 1}-" in replies
            is_lost = not is_read and found.get(effect) != effects.get(effect)
        if is_lost:
            effects[effect] = effects.get(effect, 0) + number
    return effects


def assert_same(what, expected, found):
    if expected != found:
        lines = (
            json.dumps(each, indent=1, sort_keys=True).replace("\\n", "\n").splitlines() for each in (expected, found)
        )
        difference = difflib.unified_diff(*lines, "without Durable", "with Durable", lineterm="")
        raise AssertionError("\n".join([f"{what} differ:", *list(difference)[:60]]))


def compare(host, design, world, references):
    """Run the agent in a world, fresh or crashed, and compare it with the reference. Return its crash points."""
    interrupted = interrupted_calls(world)
    if interrupted not in references:
        references[interrupted] = execute(Plain, design, World(), interrupted=interrupted)
    reference = references[interrupted]
    stored = records_of(world)
    try:
        process = execute(host, design, World(world.stored, world.bank.after_crash(), world.started, world.deliveries))
        assert_same("Output, messages or usage", reference.answer, process.answer)
        found = process.left.bank.calls
        assert_same("Effects", sorted(expected_effects(reference, world, found).items()), sorted(found.items()))
        for journal in process.left.journals():
            assert (report := check(journal)), report
    except BaseException as error:
        names = [f"{each.kind} {getattr(each, 'name', '')}".strip() for each in stored]
        error.add_note(f"{host.__name__}, resumed after {names}, interrupted: {interrupted}\n{design}")
        raise
    return process.crashes


@pytest.mark.parametrize("seed", SEEDS)
def test_an_agent_does_the_same_with_durable_and_after_a_crash_at_each_record(seed):
    design, host, references = Design(seed), (WithId, InAgent)[seed % 2], {}
    crashes = compare(host, design, World(), references)
    distinct = {(len(records_of(world)), len(world.bank.calls)): world for world in crashes}
    for world in distinct.values():
        compare(host, design, world, references)
