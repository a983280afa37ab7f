"""Which blows a fleet and its servers get: a function of the seed alone, so that a schedule can be repeated."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal, get_args

from soak.faults.outages import OUTAGES

from agentbook.crashlab import Fault

ROLES = ("engine", "engine", "worker", "worker", "worker")
"""The members of a fleet."""

REMOTE = (1, 3, 4)
"""Those that are on another machine than an embedded server, and lose it with the network."""

BAD_DAYS = (*OUTAGES, "supervisor-killed", "all-stopped", "clock-jumps", "folder-copied", "consumer-damaged")

Kind = Literal["kill", "stall", "duplicate", "server", "leader", "partition", "deploy", "provider"]

BLOWS: tuple[Kind, ...] = get_args(Kind)

ORDERLY: tuple[Kind, ...] = ("deploy", "provider")
"""The blows that crash nothing, and so must leave no outcome unknown."""

OF_A_CLUSTER: tuple[Kind, ...] = ("leader", "partition")

_WEIGHTS = {"kill": 6, "stall": 4, "duplicate": 2, "server": 2, "leader": 4, "partition": 2, "deploy": 1, "provider": 1}
"""How often each kind is drawn. A deploy is rare, because it takes as long as ten kills."""
_AT = {
    "engine": ("after_save", "after_timers", "after_wake"),
    "worker": (
        "before_claim", "after_append", "after_append", "after_append", "inside_tool", "inside_step", "inside_undo",
        "after_pause", "after_pause_event", "after_commit", "after_save", "after_event", "after_input_reserved",
    ),
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Blow:
    """One blow.

    Attributes:
        after: how many records are written before it falls.
        who: the place in `ROLES` of the member that is struck.
        share: a number from 0 to 1: for how long, or at which server, stream or event, or with which status.
        fault: what happens to whoever comes in place of a member that was killed, and at which failpoint.
    """

    kind: Kind
    after: int
    who: int
    share: float
    fault: Fault | None


def blows(seed: int, kinds: tuple[Kind, ...]) -> Iterator[Blow]:
    """The schedule of a seed, without an end."""
    rng = random.Random(seed)
    while True:
        [kind] = rng.choices(kinds, [_WEIGHTS[kind] for kind in kinds])
        after, who, share = rng.randint(3, 12), rng.randrange(len(ROLES)), rng.random()
        fault = Fault(rng.choice(_AT[ROLES[who]]), rng.choice(("crash", "stall")), nth=rng.randint(1, 25))
        yield Blow(kind, after, who, share, fault if rng.random() < 0.5 else None)


def bad_days(seed: int, kinds: tuple[str, ...]) -> Iterator[tuple[str, random.Random]]:
    """Every kind in a random order, over and over; each with the dice for its details."""
    rng = random.Random(f"{seed} bad days")
    while kinds:
        for kind in rng.sample(kinds, len(kinds)):
            yield kind, random.Random(rng.random())
