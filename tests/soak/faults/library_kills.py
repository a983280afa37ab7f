"""The loops of `library_loops.py`, killed at random, with and without streaming and effect keys.

Run with `make soak NAME=endurance`.
"""

from __future__ import annotations

from soak.faults import pydantic_ai_kills
from support.agents.program import program
from support.library_loops import KILLED_LOOPS, SLOW_IMPORTS
from support.processes import ROOT, environment

WAYS = [f"{name}{options}" for options in ("", "+stream+once", "+stream", "+once") for name in KILLED_LOOPS]


class Trial(pydantic_ai_kills.Trial):
    def process(self):
        variables = {**environment(self.book.settings), **self.server.environment, "LEDGER": str(self.ledger)}
        payer = ROOT / "tests" / "support/agents" / "library_payer.py"
        return program(payer, self.way, self.id, environment=variables, output=self.output)


if __name__ == "__main__":
    pydantic_ai_kills.main(__doc__, Trial, WAYS, (*SLOW_IMPORTS, "deepagents", "google.adk.runners"))
