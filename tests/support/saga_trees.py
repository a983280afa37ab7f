"""Seeded sagas with sub-agents, whose processes are killed or stalled, and a ledger that knows nothing of the journal.

They run in the simulated world of `program_hosts`. A fault freezes a process before one of its records or effects, and
the next process takes over. A killed process stays frozen. A stalled one wakes later, and finds itself fenced.
"""

import asyncio
import math
import random
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import count
from typing import NamedTuple

from agentbook import Agent, ModelReply, RetryPolicy, SagaAborted, ToolCall, sub_agent, tool, workflow
from agentbook.agents.worker.event_loops import Loops
from agentbook.book.reading.export import LoadedRun, read_tree
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.durable.journal.records import ErrorInfo
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.journal.resolutions import StatedOutcome
from agentbook.durable.runs import answers, idempotent_start
from agentbook.durable.runs.liveness import FencedNotice
from agentbook.durable.runs.timers import now_of
from agentbook.jetstream.client.refusals import WrongLastSequence
from agentbook.reuse.earlier_runs import EarlierRuns
from agentbook.views.run_facts import RefusedWrite
from support.perturbed_programs import current
from support.program_hosts import RUN, Process, World


class Declined(Exception):
    """The effect has failed."""


@dataclass
class Node:
    """An ``effect``, ``agent``, ``saga``, ``row``, ``parallel`` or ``sleep``. An agent has one part for each reply.

    Attributes:
        refusals: how often an effect outside of any saga fails before it succeeds. The workflow is retried each time.
        asks: True for an effect that, as a tool, needs an approval.
        is_serial: True for an agent that runs one tool at a time, and for a parallel part of a workflow whose last lane
            runs in the caller's own task, so that the other is a background task.
        limit: the most lanes of a parallel part that run at one time.
    """

    kind: str
    name: str
    parts: list = field(default_factory=list)
    is_safe: bool = False
    fails: bool = False
    refusals: int = 0
    takes: int = 0
    asks: bool = False
    is_serial: bool = False
    limit: int = 100

    def __str__(self):
        if self.kind == "effect":
            return (
                self.name
                + " safe" * self.is_safe
                + " fails" * self.fails
                + " refused" * self.refusals
                + " asks" * self.asks
            )
        return f"{self.kind} {self.name}({', '.join(map(str, self.parts))})"

    def effects(self):
        if self.kind == "effect":
            return [self]
        return [effect for part in self.parts for effect in part.effects()]

    def names(self):
        return {self.name}.union(*(part.names() for part in self.parts))

    def may_overlap(self, one, other):
        """Return whether two entries of the ledger are in different lanes of a parallel part."""
        names = {one.split()[-1], other.split()[-1]}
        for part in self.parts:
            if names <= part.names():
                return part.may_overlap(one, other)
        if self.kind != "parallel":
            return False
        # A sub-agent that fails rolls itself back within its lane. All other compensations follow the lanes.
        agents = (part for part in self.parts if part.kind == "agent")
        rolls_back = any(effect.fails for agent in agents for effect in agent.effects())
        return rolls_back or "undo" not in one + other


def saga_tree(seed):
    """Return a workflow with sagas, or an agent that is started as one."""
    rng = random.Random(seed)
    numbers = count(1)

    def node(kind, parts=(), **fields):
        return Node(kind, f"{kind[0]}{next(numbers)}", list(parts), **fields)

    def call(depth):
        if depth and rng.random() < 0.4:
            return agent(depth - 1)
        return node("effect", is_safe=rng.random() < 0.3, takes=rng.randrange(4), asks=rng.random() < 0.1)

    def stage(depth):
        return node("parallel", [call(depth), call(depth)]) if rng.random() < 0.25 else call(depth)

    def agent(depth):
        return node("agent", [stage(depth) for _ in range(rng.randint(1, 2))], is_serial=rng.random() < 0.3)

    def tasks():
        lanes = [node("row", [stage(0) for _ in range(rng.randint(1, 3))]) for _ in range(2)]
        return node("parallel", lanes, is_serial=rng.random() < 0.5)

    def saga(kind):
        made = node(kind, [stage(2) for _ in range(rng.randint(2, 3))])
        if kind == "saga" and rng.random() < 0.2:
            made.parts.insert(1, node("sleep"))
        if rng.random() < 0.75:
            failing = rng.choice(made.effects()[-2:])
            failing.fails = True
            failing.is_safe = False
        return made

    if rng.random() < 0.35:
        return saga("agent")
    parts = [saga("saga"), *(rng.choice((stage(1), saga("saga"), tasks(), tasks())) for _ in range(rng.randrange(2)))]
    rng.shuffle(parts)
    retries = random.Random(f"{seed} retries")
    for _ in range(retries.choice((0, 0, 1, 2))):
        refused = node("effect", is_safe=retries.random() < 0.5, refusals=retries.randint(1, 2), takes=1)
        parts.insert(retries.randint(0, len(parts)), refused)
    return node("row", [*parts, *_pipelines(seed, node)])


def _pipelines(seed, node):
    """Return, for every third seed, consecutive groups of staggered tasks that each make several steps."""
    rng = random.Random(f"{seed} pipelines")

    def step():
        return node("effect", is_safe=rng.random() < 0.5, takes=rng.randint(1, 4))

    def task():
        stages = range(rng.randint(2, 3))
        return node("row", [node("parallel", [step(), step()]) if rng.random() < 0.15 else step() for _ in stages])

    def group():
        return node("parallel", [task() for _ in range(rng.randint(2, 4))], limit=rng.randint(2, 4))

    return [group() for _ in range(rng.randint(1, 2))] if seed % 3 == 2 else []


class Done(NamedTuple):
    """An entry of the ledger. `what` is the name of an effect, or ``undo NAME``.

    Its function was running between the simulated seconds `began` and `ended`.
    """

    what: str
    process: int
    is_late: bool
    began: float
    ended: float


@dataclass
class Execution:
    """A function's start and end, on a counter that all processes share. `what` may also be ``request2 AGENT``.

    Attributes:
        has_intent: True if it leaves a record however it ends.
        is_undisturbed: True if it ran to its end in a process without a fault.
        has_failed: True if it has raised an error.
    """

    what: str
    process: int
    start: int
    has_intent: bool
    end: float = math.inf
    is_undisturbed: bool = False
    has_failed: bool = False


@contextmanager
def _logged(what, *, has_intent=False):
    process = current.get()
    world = process.world
    execution = Execution(what, process.number, next(world.ticks), has_intent)
    world.log.append(execution)
    try:
        yield execution
        execution.is_undisturbed = not process.faults
    finally:
        execution.end = next(world.ticks)


async def _do(effect, *, is_tool):
    has_intent = not effect.is_safe or (is_tool and current.get().number == 1)  # a tool that runs again writes none
    with _logged(effect.name, has_intent=has_intent) as execution:
        await asyncio.sleep(effect.takes / 2)
        await current.get().note(effect.name, effect.takes / 2)
        await asyncio.sleep(effect.takes / 2)
    failures = sum(earlier.has_failed for earlier in current.get().world.log if earlier.what == effect.name)
    if effect.fails or failures < effect.refusals:
        execution.has_failed = True
        raise Declined(effect.name)
    return effect.name


async def _undo(result):
    with _logged(f"undo {result}"):
        await current.get().note(f"undo {result}", 1)
        await asyncio.sleep(1)


def _tool(node):
    if node.kind == "agent":
        return sub_agent(node.name, "Delegate.", _agent(node))
    options = {"replay": "safe"} if node.is_safe else {"replay": "unsafe", "compensate": _undo}

    @tool(name=node.name, approve=node.asks, **options)
    async def act() -> str:
        """Have an effect."""
        return await _do(node, is_tool=True)

    return act


def _agent(node):
    replies = [part.parts if part.kind == "parallel" else [part] for part in node.parts]

    async def model(request):
        with _logged(f"request{request.replies + 1} {node.name}"):
            await asyncio.sleep(1)
        usage = {"input_tokens": 10 * len(request.messages), "output_tokens": 3}
        if request.replies == len(replies):
            return ModelReply(text="Done.", usage=usage)
        calls = [ToolCall(each.name, {"input": "Go."} if each.parts else {}) for each in replies[request.replies]]
        return ModelReply(tool_calls=calls, usage=usage)

    tools = [_tool(each) for reply in replies for each in reply]
    return Agent(node.name, model=model, tools=tools, max_concurrency=1 if node.is_serial else None)


async def _perform(node, run, saga=None):
    async def act():
        return await _do(node, is_tool=False)

    match node.kind:
        case "effect" if saga and not node.is_safe:
            await saga.do(node.name, act, undo=_undo)
        case "effect":
            await run.step(node.name, act, replay="safe" if node.is_safe else "unsafe")
        case "agent":
            await run.agent(node.name, _agent(node), "Go.")
        case "sleep":
            await run.sleep(node.name, 5)
        case "parallel" if node.is_serial:
            background = asyncio.create_task(_perform(node.parts[0], run, saga))
            await _perform(node.parts[1], run, saga)
            await background
        case "parallel":
            slots = asyncio.Semaphore(node.limit)
            lanes = (_perform_in_slot(slots, part, run, saga) for part in node.parts)
            for end in await asyncio.gather(*lanes, return_exceptions=True):
                if isinstance(end, BaseException):
                    raise end
        case "row":
            for part in node.parts:
                await _perform(part, run, saga)
        case "saga":
            try:
                async with run.saga(node.name) as opened:
                    await _perform(replace(node, kind="row"), run, opened)
            except SagaAborted:
                pass


async def _perform_in_slot(slots, node, run, saga):
    async with slots:
        await _perform(node, run, saga)


class Fault(NamedTuple):
    """Freezes a process at its `nth` record or effect. A stalled one `wakes` so many seconds after the takeover."""

    nth: int
    wakes: float | None = None


class FreezingWorld(World):
    """A world that frozen processes cannot reach.

    Attributes:
        ledger: the effects and compensations, in the order in which they happened.
        log: the `Execution` of each effect, compensation and model request.
        refused: the notices of fenced holders.
        fenced_at: the simulated second at which each process, by number, first met its fence.
        seen: the run after each fault, at each halt and at its end, each with the ledger until then.
    """

    def __init__(self):
        super().__init__()
        self.ledger, self.refused, self.seen = [], [], []
        self.fenced_at = {}
        self.log = []
        self.ticks = count()

    async def publish(self, subject, data, **options):
        is_record = subject.startswith("journal.")
        await current.get().pass_gate(counts=is_record)
        try:
            return await super().publish(subject, data, **options)
        except WrongLastSequence:
            if is_record:
                current.get().meet_fence()
            raise

    publish_decided = publish

    async def send(self, subject="", data=b"", **_):
        if subject == self.names.refused(RUN):
            notice = FencedNotice.model_validate_json(data)
            self.refused.append(RefusedWrite.of(notice))
            current.get().meet_fence()

    async def request(self, *_):
        """Answer a liveness probe like a server without a holder."""

    async def look(self):
        self.seen.append((await watched(self, self.refused), list(self.ledger)))


class _Watched(LoadedRun):
    """A run as a book shows it that has heard the notices of its fenced holders."""

    refused = ()

    def _facts(self, records):
        return replace(super()._facts(records), refused=self.refused)


async def watched(world, refused=()):
    """Return the run of a simulated world."""
    root, *others = await read_tree(world, RUN)
    below = {}
    below |= {whole.snapshot.run: LoadedRun(whole, below) for whole in others}
    run = _Watched(root, below)
    run.refused = tuple(refused)
    return run


class InSagaTree(Process):
    """A process that runs a saga tree until the first of its `faults`, and then starts its successor.

    Attributes:
        gates: the number of records and effects that it has reached.
    """

    def __init__(self, world, program, faults, number=1):
        super().__init__(world, program, None)
        self.faults, self.number, self.gates = faults, number, 0
        self._is_at_work = False
        self._frozen, self._woken = asyncio.Event(), asyncio.Event()

    def may_crash(self):
        """Keep no copies of the world: this host has its own faults."""

    def declare(self):
        if self.program.kind == "agent":
            return _agent(self.program)

        @workflow("program", retry=RetryPolicy(max_attempts=10, delay=1))
        async def flow(run, _):
            await _perform(self.program, run)

        return flow

    async def pass_gate(self, *, counts=True):
        if counts and self._is_at_work:
            self.gates += 1
            if self.faults and self.gates == self.faults[0].nth:
                self._frozen.set()
        if self._frozen.is_set():
            await self._woken.wait()

    async def note(self, what, margin):
        await self.pass_gate()
        now = asyncio.get_running_loop().time()
        self.world.ledger.append(Done(what, self.number, self._woken.is_set(), now - margin, now + margin))

    def meet_fence(self):
        if self._frozen.is_set():  # reads have no gate, so a task may meet the fence before its process wakes
            self.world.fenced_at.setdefault(self.number, asyncio.get_running_loop().time())

    def truth(self, halt):
        effect = next(effect for effect in self.program.effects() if effect.name == halt.name)
        if effect.refusals or halt.name not in {done.what for done in self.world.ledger}:
            return StatedOutcome("did_not_happen", "user", None)
        if effect.fails:
            return StatedOutcome("failed", "user", None, ErrorInfo(type="Declined", message=halt.name))
        return StatedOutcome("happened", "user", halt.name)

    async def run(self):
        world = self.world
        if self.number == 1:
            is_saga = self.program.kind == "agent"
            first = first_snapshot(self.declare(), RUN, "Go.", book="", created=now_of(world), saga=is_saga)
            await idempotent_start.start(world, first)
        serving = asyncio.create_task(super().run())
        await asyncio.wait([serving, asyncio.create_task(self._frozen.wait())], return_when=asyncio.FIRST_COMPLETED)
        await asyncio.sleep(20)
        await world.look()
        if serving.done():
            return serving.result()
        succeeding = asyncio.create_task(self._successor())
        if self.faults[0].wakes is not None:
            await asyncio.sleep(self.faults[0].wakes)
            self._woken.set()
            if succeeding.done():
                await asyncio.sleep(20)
                await world.look()
        return await succeeding

    async def _successor(self):
        successor = InSagaTree(self.world, self.program, self.faults[1:], self.number + 1)
        successor.loops = Loops(
            self.world, self.world, self.loops.user_loop, f"book{successor.number}", Redactor(), EarlierRuns
        )
        current.set(successor)
        return await successor.run()

    async def _deliver(self, dispatch):
        self._is_at_work = True
        await super()._deliver(dispatch)
        self._is_at_work = False
        if self._frozen.is_set():
            await asyncio.Event().wait()  # its successor does the rest

    async def _approve(self, question):
        """Approve every call, even if it might repeat an unknown outcome: no effect of these programs repeats."""
        await answers.answer(self.world, RUN, question, True, by="user", reason=None, redactor=Redactor())

    async def _attend(self, run):
        await self.world.look()
        return await super()._attend(run)


def lived_through(program, faults=()):
    """Run a saga tree. Return how it ended, its world, and the number of places for a fault in its first process."""
    world = FreezingWorld()
    process = InSagaTree(world, program, faults)
    end, _ = process.execute()
    return end, world, process.gates
