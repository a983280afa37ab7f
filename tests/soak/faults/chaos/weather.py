"""What a storm is like, and what came of it."""

from __future__ import annotations

import json
import time
from collections import Counter
from dataclasses import asdict, dataclass, field

from soak.faults.chaos.blows import BLOWS, OF_A_CLUSTER, ORDERLY, Kind


@dataclass(frozen=True, slots=True)
class Weather:
    """How long and how hard.

    Attributes:
        runs: how many runs; 0 for as many as fit into the time.
        seconds: for how long runs are begun.
        parallel: how many are under way at once.
        blows: the kinds of blows. Those of a cluster are left out on one server.
        bad_days: the kinds of bad days that come between the blows; the server is a folder's embedded one then.
        longest: seconds of the longest bad day. The default is over every deadline, and the server's memory of ids.
        pace: runs begun in a minute, roughly; 0 for no limit. Blows follow records, so they slow down with it.
    """

    seed: int
    runs: int = 0
    seconds: float = 60.0
    parallel: int = 12
    cluster: bool = False
    blows: tuple[Kind, ...] = BLOWS
    bad_days: tuple[str, ...] = ()
    longest: float = 135.0
    pace: float = 0.0

    @property
    def possible_blows(self) -> tuple[Kind, ...]:
        return tuple(kind for kind in self.blows if self.cluster or kind not in OF_A_CLUSTER)

    @property
    def is_orderly(self) -> bool:
        """True if nothing crashes. No run is cancelled then, and the operator may only resume all runs, once."""
        return not self.bad_days and set(self.blows) <= set(ORDERLY)

    @property
    def ack_wait(self) -> float:
        """Seconds after which a silent holder loses its task. In an orderly storm, a busy machine must not do that."""
        return 30.0 if self.is_orderly else 2.0


@dataclass(slots=True)
class Times:
    """What the adversary and the people know of each other, by the steady clock.

    Attributes:
        blow, bad_day: when the last one was over; while it lasts, when it must be. A bad day is a blow too.
        oldest_run: when the oldest run under way was begun; None if there is none.
        next_batch: when runs are begun next, at a pace.
    """

    blow: float = field(default_factory=time.monotonic)
    bad_day: float = 0.0
    oldest_run: float | None = None
    next_batch: float = 0.0


@dataclass(slots=True)
class Report:
    """What came of it; `violations` must be empty.

    Attributes:
        outlasted: how often an outage of the provider has used up a conversation's attempts.
        resumed: for each lasting partition, the seconds until every worker had completed a new run.
    """

    weather: Weather
    ended: Counter[str] = field(default_factory=Counter)
    dealt: Counter[str] = field(default_factory=Counter)
    takeovers: int = 0
    effects: int = 0
    people: int = 0
    outlasted: int = 0
    resumed: list[float] = field(default_factory=list)
    took: float = 0.0
    violations: list[str] = field(default_factory=list)

    def violated(self, what: str) -> None:
        self.violations.append(what)
        self.say(f"VIOLATION: {what}")

    def say(self, what: str) -> None:
        so_far = f"{self.ended.total()} runs, {len(self.violations)} violations"
        print(f"{time.strftime('%T')} [{so_far}] {what}", flush=True)

    def line(self) -> str:
        counted = ("ended", "dealt", "takeovers", "effects", "people", "outlasted", "resumed", "took", "violations")
        told = {name: getattr(self, name) for name in counted}
        return json.dumps({**asdict(self.weather), "ended_runs": self.ended.total(), **told})
