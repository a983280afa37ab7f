"""Programs made up at random, whose processes are really killed at one place after the other until all have ended."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress

from support.agents.ledger import Ledger
from support.agents.made_up import half, made_up
from support.made_up_programs import a_program
from support.tiers import EXHAUSTIVE

from agentbook import AgentbookError, crashlab
from agentbook import open as open_book
from agentbook.base.errors import OperationRejected
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.crashlab import Fault
from agentbook.testing import audit

RUNS, KILLS = (150, 20) if EXHAUSTIVE else (40, 8)
PLACES = {
    "after_append": 99, "after_step_attempt": 30, "inside_step": 30, "after_step_value": 30, "after_timer": 9,
    "after_pause": 30, "after_timer_fired": 9, "after_claim": 30,
}  # fmt: skip
"""Where a process dies, and at the how-many-eth time at the latest."""


def expected(program):
    """What a program comes to where nothing ever dies: what it returns, and which steps do something: each once."""
    effects = {}

    async def do(name, safe, fails, *_):
        nonlocal effects
        if fails:
            raise ValueError(f"{name} failed")
        effects |= {} if safe else {name: 1}
        return f"{name} done"

    said = [asyncio.run(half(each, do)) for each in program[1:]]
    return [said[0], None, True, said[1]], effects


def test_programs_whose_processes_are_killed_everywhere_end_as_if_nothing_had_happened(settings, tmp_path, monkeypatch):
    monkeypatch.setenv("LEDGER", str(tmp_path / "ledger"))
    seed = random.SystemRandom().randrange(1_000_000)
    print(f"seed {seed}")
    rng = random.Random(seed)
    settings = settings.replace(restart_limit=1000, concurrency=RUNS)
    kinds = ("failures", "races"), ("failures", "races", "waits")
    programs = {f"r{number}": a_program(rng, *kinds[number % 2]) for number in range(RUNS)}
    with open_book(settings=settings) as book:
        for run, program in programs.items():
            book.core.service.call(book._starter.create, first_snapshot(made_up, run, program, book=book.core.id))

        struck = 0

        def goes_on():
            return any(book.runs(each, limit=1) for each in ("running", "waiting", "halted"))

        while goes_on():
            struck += 1
            place = rng.choice(list(PLACES))
            fault = Fault(place, nth=rng.randint(1, PLACES[place])) if struck <= KILLS else None
            with crashlab.holder(
                "support.agents.made_up:made_up", engine=False, settings=settings, fault=fault
            ) as child:
                while child.wait_changed(0.2) == "running" and goes_on():
                    for each in book.pending():
                        if each.mismatch is not None and each.mismatch.equal:
                            # A program that retries a block calls its finished steps again.
                            with suppress(OperationRejected):  # it has this answer already
                                book.get(each.run).override("renamed", each.mismatch.recorded, each.mismatch.attempted)
                        elif each.mismatch is not None:
                            # Only programs that wait give up unsafe steps, and only that may halt a run.
                            assert (each.mismatch.abandoned, int(each.run[1:]) % 2) == (True, 1), programs[each.run]
                            with suppress(OperationRejected):  # it has this ruling already
                                book.get(each.run).override("added", each.mismatch.attempted)
                        elif each.subject != "gift" and "None" not in (each.prompt or ""):
                            with suppress(AgentbookError):  # it has this answer already, or has given up
                                book.get(each.run).answer(each.subject, True)
        print(f"{struck} processes")
        done = Ledger(tmp_path / "ledger").starts()
        for number, (run, program) in enumerate(programs.items()):
            said = book.get(run).wait()
            did = {name: count for (name, of), count in done.items() if of == run}
            if number % 2:  # what comes first is another thing each time
                assert all(count == 1 for count in did.values()), f"{run}: {program}"
            else:
                assert (said, did) == expected(program), f"{run}: {program}"
    audit(settings)
