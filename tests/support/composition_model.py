"""What composed programs and agents must come to, in plain Python: no journal, no server, nothing of agentbook.

Written from internals/calls.md alone. It knows what is remembered (values, doubts, undos), not how. A scenario is
drawn by `a_program` or `an_agent`; `Programs` and `Agents` say what each session of it ends in, what really happened
and in which order, what is undone, and what a model is shown.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field

OUTCOMES = ("ok", "ok", "ok", "fails", "not started", "unknown")
ANSWERS = ("happened", "failed", "did not happen")


@dataclass(frozen=True)
class Act:
    """One named step.

    Attributes:
        starts: what comes of each start; the last one is what comes of all later ones.
        undo: the same of its undo; None without one.
    """

    name: str
    replay: str = "unsafe"
    starts: tuple[str, ...] = ("ok",)
    undo: tuple[str, ...] | None = None

    def outcome(self, start: int) -> str:
        return self.starts[min(start, len(self.starts)) - 1]


@dataclass(frozen=True)
class Parallel:
    """Steps at once."""

    acts: tuple[Act, ...]


@dataclass(frozen=True)
class Race:
    """Steps of which only the first one ever ends; the others are safe and stand still."""

    name: str
    winner: Act
    losers: tuple[str, ...]


@dataclass(frozen=True)
class SagaBlock:
    """Steps that are undone together; `raises`: the block's own code fails at its end."""

    name: str
    acts: tuple[Act, ...]
    raises: bool


@dataclass(frozen=True)
class Crash:
    """A death: ``before`` a function, ``inside`` it once its effect is there, or ``after`` its value is kept."""

    where: str
    name: str


@dataclass(frozen=True)
class Program:
    """A scenario: what is run, the deaths of its sessions, and what a person says of each step that halts."""

    ops: tuple[object, ...]
    crashes: tuple[Crash | None, ...]
    answers: dict[str, str]


class Dead(BaseException):
    """The session is dead."""


class Halt(BaseException):
    """A person must say how a step ended."""


class Failure(Exception):
    """Steps failed, by name."""


class Aborted(Exception):
    """A saga was undone: what was, what was not, and whether an undo stopped it."""


@dataclass
class Programs:
    """What is remembered of one program, over its sessions.

    Attributes:
        effects: the names of the functions that started, in order.
        undos: what was undone, with the value it was undone with, in order.
    """

    program: Program
    effects: list[str] = field(default_factory=list)
    undos: list[tuple[str, str]] = field(default_factory=list)
    values: dict[str, str] = field(default_factory=dict)
    doubts: set[str] = field(default_factory=set)
    said_failed: set[str] = field(default_factory=set)
    counts: dict[str, int] = field(default_factory=dict)
    undo_counts: dict[str, int] = field(default_factory=dict)
    failed_sagas: set[str] = field(default_factory=set)
    undone: dict[str, list[str]] = field(default_factory=dict)
    crash: Crash | None = None

    def session(self, number: int) -> tuple:
        """How a session ends."""
        self.crash = self.program.crashes[number] if number < len(self.program.crashes) else None
        try:
            return ("done", [self._op(op) for op in self.program.ops])
        except Dead:
            return ("dead",)
        except Halt as halt:
            return ("halted", *halt.args)
        except Failure as failure:
            return ("failed", *sorted(failure.args))
        except Aborted as aborted:
            return ("aborted", *aborted.args)

    def answer(self, name: str) -> str:
        """A person says how a step ended."""
        said = self.program.answers[name]
        self.doubts.discard(name)
        if said == "happened":
            self.values[name] = f"{name} said"
        elif said == "failed":
            self.said_failed.add(name)
        return said

    def _op(self, op: object) -> object:
        match op:
            case Act():
                return self._act(op)
            case Parallel():
                return self._parallel(op)
            case Race():
                return self._act(op.winner)
            case SagaBlock():
                return self._saga(op)
        raise AssertionError(op)

    def _dies(self, where: str, act: Act) -> None:
        if self.crash == Crash(where, act.name):
            raise Dead

    def _act(self, act: Act) -> str:
        name = act.name
        if name in self.values:
            return self.values[name]
        if name in self.said_failed:
            raise Failure(name)
        if name in self.doubts:
            raise Halt(name)
        if act.replay == "unsafe":
            self.doubts.add(name)
            self._dies("before", act)
        self.effects.append(name)
        self.counts[name] = start = self.counts.get(name, 0) + 1
        self._dies("inside", act)
        outcome = act.outcome(start)
        if outcome == "unknown" and act.replay == "unsafe":
            raise Halt(name)
        self.doubts.discard(name)
        if outcome != "ok":
            raise Failure(name)
        self.values[name] = f"{name} {start}"
        self._dies("after", act)
        return self.values[name]

    def _parallel(self, op: Parallel) -> list[str]:
        began, values, halts, failures = len(self.effects), [], [], []
        for act in op.acts:
            try:
                values.append(self._act(act))
            except Halt as halt:
                halts += halt.args
            except Failure as failure:
                failures += failure.args
        self.effects[began:] = sorted(self.effects[began:])
        if halts:
            raise Halt(halts[0])  # one after the other
        if failures:
            raise Failure(*failures)
        return values

    def _saga(self, op: SagaBlock) -> list[str]:
        if op.name not in self.failed_sagas:
            try:
                values = [self._act(act) for act in op.acts]
                if not op.raises:
                    return values
            except Failure:
                pass
            self.failed_sagas.add(op.name)
        undone, kept = self.undone.setdefault(op.name, []), []
        for act in reversed(op.acts):
            if act.name not in self.values or act.name in undone:
                continue
            if act.undo is None:
                if act.replay == "unsafe":
                    kept.append(act.name)
                continue
            self.undos.append((act.name, self.values[act.name]))
            self.undo_counts[act.name] = count = self.undo_counts.get(act.name, 0) + 1
            if act.undo[min(count, len(act.undo)) - 1] != "ok":
                raise Aborted(list(undone), True)
            undone.append(act.name)
        raise Aborted(list(undone), False, kept)


def a_program(rng: random.Random) -> Program:
    """Draw a program, its deaths, and a person's answers."""
    names = (f"s{number}" for number in range(100))
    alone: list[Act] = []

    def act(*, undo: bool = False, may_fail: float = 0.5) -> Act:
        starts = ("ok",)
        if rng.random() < may_fail:
            starts = (*(rng.choice(OUTCOMES) for _ in range(rng.randint(1, 2))), "ok")
        undos = None
        if undo and rng.random() < 0.75:
            undos = ("fails", "ok") if rng.random() < 0.2 else ("ok",)
        return Act(next(names), rng.choice(("safe", "unsafe", "unsafe")), starts, undos)

    ops: list[object] = []
    for _ in range(rng.randint(2, 5)):
        match rng.choice(("act", "act", "parallel", "race", "saga", "saga")):
            case "act":
                ops.append(act())
                alone.append(ops[-1])
            case "parallel":
                ops.append(Parallel(tuple(act() for _ in range(rng.randint(1, 3)))))
            case "race":
                number = len(ops)
                losers = tuple(next(names) for _ in range(rng.randint(0, 2)))
                ops.append(Race(f"race{number}", Act(next(names), rng.choice(("safe", "unsafe"))), losers))
            case "saga":
                acts = tuple(act(undo=True, may_fail=0.3) for _ in range(rng.randint(1, 4)))
                ops.append(SagaBlock(f"saga{len(ops)}", acts, rng.random() < 0.3))
                alone += acts
    crashes = tuple(
        Crash(rng.choice(("before", "inside", "after")), rng.choice(alone).name)
        if alone and rng.random() < 0.6
        else None
        for _ in range(3)
    )
    answers = {f"s{number}": rng.choice(ANSWERS) for number in range(100)}
    return Program(tuple(ops), crashes, answers)


@dataclass(frozen=True)
class Call:
    """One call of an agent's model.

    Attributes:
        tool: ``look`` (safe), ``pay`` (unsafe), ``book`` (unsafe, with an undo), ``risky`` (unsafe, halts when nobody
            knows), or ``hand``, a sub-agent.
        id: unique in the scenario; the tool's only argument.
        starts: as of an act.
        child: what a sub-agent does.
    """

    tool: str
    id: str
    starts: tuple[str, ...] = ("ok",)
    child: Agency | None = None

    def outcome(self, start: int) -> str:
        return self.starts[min(start, len(self.starts)) - 1]


@dataclass(frozen=True)
class Agency:
    """An agent: one call a turn, then its answer."""

    name: str
    calls: tuple[Call, ...]


@dataclass(frozen=True)
class Mission:
    """A scenario: an agent, whether its run is a saga, and what a person says of each call that halts."""

    agent: Agency
    saga: bool
    answers: dict[str, str]


class Rolled(Exception):
    """A call of a saga failed."""


@dataclass
class Agents:
    """What is remembered of one mission.

    Attributes:
        effects: the ids of the calls that started, in order.
        undos: the ids of the calls that were undone, in order.
        shown: the last request of each agent, by its name: what became of each of its calls, as its model reads it.
        halts: the ids of the calls of which a person was asked, in order.
    """

    mission: Mission
    effects: list[str] = field(default_factory=list)
    undos: list[str] = field(default_factory=list)
    shown: dict[str, list[str]] = field(default_factory=dict)
    halts: list[str] = field(default_factory=list)
    made: list[Call] = field(default_factory=list)

    def run(self) -> tuple:
        """How the run ends."""
        try:
            return ("completed", self._agent(self.mission.agent))
        except Rolled:
            kept = []
            for call in reversed(self.made):
                if call.tool == "book":
                    self.undos.append(call.id)
                elif call.tool in ("pay", "risky"):
                    kept.append(call.id)
            return ("aborted", list(self.undos), sorted(kept))

    def _agent(self, agent: Agency) -> str:
        told = self.shown[agent.name] = []
        for call in agent.calls:
            told.append(self._call(call))
        return f"{agent.name} done"

    def _call(self, call: Call) -> str:
        if call.child is not None:
            return f"output {self._agent(call.child)}"
        start = 1
        self.effects.append(call.id)
        outcome = call.outcome(start)
        unsafe = call.tool != "look"
        while outcome == "unknown" and unsafe:
            if not self.mission.saga and call.tool != "risky":
                return "interrupted"
            self.halts.append(call.id)
            said = self.mission.answers[call.id]
            if said == "happened":
                self.made.append(call)
                return f"output {call.id} said"
            if said == "failed":
                if self.mission.saga:
                    raise Rolled
                return "error"
            start += 1
            self.effects.append(call.id)
            outcome = call.outcome(start)
        if outcome == "ok":
            self.made.append(call)
            return f"output {call.id} {start}"
        if self.mission.saga and unsafe:
            raise Rolled
        return "error"


def an_agent(rng: random.Random) -> Mission:
    """Draw an agent, its sub-agents, and a person's answers."""
    count = 0

    def agency(name: str, depth: int) -> Agency:
        nonlocal count
        calls = []
        for _ in range(rng.randint(1, 4 - depth)):
            count += 1
            kind = rng.choice(("look", "pay", "book", "book", "risky", *(("hand", "hand") if depth < 2 else ())))
            if kind == "hand":
                calls.append(Call("hand", f"c{count}", child=agency(f"{name}-{count}", depth + 1)))
                continue
            trouble = () if rng.random() < 0.6 else (rng.choice(("fails", "unknown", "unknown")),)
            calls.append(Call(kind, f"c{count}", (*trouble, "ok")))
        return Agency(name, tuple(calls))

    agent = agency("boss", 0)
    return Mission(agent, rng.random() < 0.5, {f"c{number}": rng.choice(ANSWERS) for number in range(100)})
