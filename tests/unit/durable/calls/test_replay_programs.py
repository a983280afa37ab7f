"""Random programs are killed at every record and replayed: no effect is repeated, and every result is the same."""

import asyncio
import gc
import os
import random
import weakref
from collections import Counter
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta

import pytest
from support.made_up_programs import a_program, perform
from support.tiers import times

from agentbook.agents.worker.user_code import UserCode
from agentbook.base.errors import AgentbookError, Paused, Signal
from agentbook.base.settings import Settings
from agentbook.book.runtime.loop_thread import LoopThread
from agentbook.durable.calls.journal_services import JournalServices
from agentbook.durable.calls.named.workflow_context import WorkflowContext
from agentbook.durable.calls.named.workflow_runtime import WorkflowRuntime
from agentbook.durable.calls.positional.claiming import JournalRequest, Limits, open_journal, reopen_journal
from agentbook.durable.calls.reconcilers import did_not_happen, happened
from agentbook.durable.calls.replay.code_tasks import UserLoop
from agentbook.durable.calls.run_services import RunServices
from agentbook.durable.calls.tool_call_types import SubmittedAnswer
from agentbook.durable.journal.check import check
from agentbook.durable.journal.fenced_writer import Place
from agentbook.durable.journal.reader import FoldCache
from agentbook.durable.journal.records import Pause, decode
from agentbook.jetstream.client.refusals import Ack, Stored, WrongLastSequence
from agentbook.jetstream.client.streams import JOURNAL, Names

PROGRAMS = int(os.environ.get("PROGRAMS") or times(15))
"""Per kind of program; `make soak NAME=generated` runs hundreds."""

BEGAN = datetime(2026, 1, 1, tzinfo=UTC)


class LeapingLoop(UserLoop):
    """A book's user loop with virtual time: it skips ahead instead of waiting."""

    def __init__(self):
        super().__init__()
        self.now, select = 0.0, self._selector.select

        def leap(timeout):
            ready = select(timeout and 0)
            self.now += 0 if ready else timeout
            return ready

        self._selector.select = leap

    def time(self):
        return self.now


class World:
    """The state that survives a crash: the journal, which replaces a connection, and the real effects.

    Attributes:
        stored: the records.
        effects: the names of the unsafe steps that took effect, in order.
        truth: the real outcome of each step's latest start.
        answered: when each question is answered, by id; None if it timed out first.
        seen: the results that the current execution has received.
        attempt: the current attempt.
        age: the seconds that have passed, up to `since` on the loop's clock.
        moments: a copy of the world before each write; None if there are no crashes.
        numbered: whether a safe step returns another value each time.
    """

    numbered = False
    settings, names, max_payload, server_instance = Settings(), Names(None), 1 << 20, ""

    def __init__(self):
        self.stored, self.effects, self.truth, self.seen, self.attempt, self.moments = [], [], {}, [], 1, []
        self.asked, self.answered, self.api, self.clock, self.age, self.since = Counter(), {}, self, self, 0.0, None

    def copied(self):
        """Return a copy of this world with no call in flight."""
        copied = World()
        for name in ("stored", "effects", "truth", "seen", "asked", "answered"):
            setattr(copied, name, getattr(self, name).copy())
        copied.moments = None  # a crashed copy does not crash again
        copied.attempt, copied.numbered, copied.age = self.attempt, self.numbered, (self.now() - BEGAN).total_seconds()
        return copied

    def now(self):
        time = asyncio.get_running_loop().time()
        self.since = time if self.since is None else self.since
        return BEGAN + timedelta(seconds=self.age + time - self.since)

    async def tries(self, deadline):
        yield deadline

    async def publish(self, subject, data, *, expect, **_):
        await asyncio.sleep(0)
        if expect != len(self.stored):
            raise WrongLastSequence("another record came first")
        if self.moments is not None:
            self.moments.append(self.copied())
        self.stored.append(Stored(expect + 1, subject, data))
        record = decode(data, expect + 1)
        if record.kind == "step.attempt":
            self.truth.pop(record.asked or record.name, None)
        if record.kind == "question" and not record.prompt.endswith("None"):
            after = timedelta(seconds=int(record.prompt.removeprefix("after ")))
            self.answered.setdefault(record.id, self.now() + after)
        return Ack(expect + 1)

    async def last(self, stream, subject):
        return self.stored[-1] if self.stored else None

    async def read(self, stream, subject, *, start=1, upto=None, size=None):
        for each in self.stored[start - 1 : upto] if stream == JOURNAL else ():
            yield each

    async def does(self, name, safe, fails, takes, *_):
        """The function of every step."""
        await asyncio.sleep(takes)
        self.asked[name] += 1
        if self.asked[name] <= fails:
            self.truth[name] = "failed"
            raise ValueError(f"{name} failed")
        self.truth[name] = "done"
        if not safe:
            self.effects.append(name)
        return f"{name} done{f' for the {self.asked[name]}th time' if safe and self.numbered else ''}"

    async def book_id(self):
        return "0" * 16

    async def tells(self, given, key):
        """Resolve a step with its real outcome. A failed one runs again, because the code never saw its error."""
        name = given["args"][0]
        ended = self.truth.get(name)
        self.asked[name] -= ended == "failed"
        return happened(f"{name} done") if ended == "done" else did_not_happen

    async def answer(self, question):
        """Return the answer to a question, if it has arrived."""
        await asyncio.sleep(0)
        at = self.answered.get(question)
        return SubmittedAnswer("yes") if at is not None and at <= self.now() else None

    async def last_answer(self, question):
        """Return the answer so far, and reject later ones."""
        given = await self.answer(question)
        if given is None:
            self.answered[question] = None
        return given


class Process:
    """A process that executes a program, and hosts its code while the run waits."""

    def __init__(self, world, program):
        self.world, self.program, self.seen, self.early = world, program, [], asyncio.Event()
        self.journal = self.code = self.run = self.result = None

    def asks(self):
        place, dispatch = Place("r", "main", 0, self.world.attempt), len(self.world.stored) + 1
        return JournalRequest(place, dispatch=dispatch, delivery=1, worker="w", code="c")

    async def reopens(self):
        """Claim the journal again for the suspended code. Return False if it must be replayed."""
        return await reopen_journal(self.world, self.journal, self.asks(), self.paused, FoldCache())

    async def go_on(self):
        """Continue the run, in place if possible. Return its result, or the pause if it waits."""
        world, asks = self.world, self.asks()
        world.seen = self.seen
        if self.code is None:
            self.code = UserCode(self.early.set)
            services = JournalServices(host=self.code)
            self.journal = await open_journal(world, asks, Limits(restart_limit=None), services=lambda _: services)
            self.code.start(self._work())
        else:
            self.early.clear()
            assert await self.reopens(), "only people have written"
            self.code.resume()
        try:
            await self.code.until_left(asyncio.Event().wait)
        except Paused:
            self.paused = len(world.stored)
            self.journal.release_memory()
            return decode(world.stored[-1].data, self.paused)
        except ValueError as error:
            await self.run._runtime.drain()
            await self.journal.writer.wait_for_append()  # as a worker's commit does, before another attempt can claim
            return f"failed: {error}"
        except (AgentbookError, Signal) as error:
            return f"halted: {error}"
        return self.result

    async def _work(self):
        world = self.world
        how = {"clock": world, "answers": world.answer, "last_answer": world.last_answer}
        self.run = run = WorkflowContext(WorkflowRuntime(self.journal, RunServices(**how)))

        async def do(name, safe, *more):
            how = {"replay": "safe"} if safe else {"reconcile": world.tells}
            return await run.step(name, world.does, name, safe, *more, **how)

        with run._runtime.code():
            self.result = await perform(self.program, do, self.seen, run)
        await run._runtime.idle()


async def a_try(world, program, stays):
    """Run one attempt of a program, and return its result. `stays` says if the host survives each wait."""
    process, before = Process(world, program), []
    while True:
        paused = await process.go_on()
        assert process.seen[: len(before)] == before, f"{process.seen} after {before}: {program}"
        if not isinstance(paused, Pause):
            return paused
        if paused.wait is None:
            return f"halted: {paused.cause}"
        answers = [world.answered[each] for each in paused.wait.questions or () if world.answered.get(each)]
        due = min([*answers, *([datetime.fromisoformat(paused.wait.until)] if paused.wait.until else [])])
        with suppress(TimeoutError):
            await asyncio.wait_for(process.early.wait(), max(0.0, (due - world.now()).total_seconds()))
        if not stays():
            process.code.leave()
            before, process = process.seen, Process(world, program)


async def play(program, world, stays=lambda: True):
    """Run a program to its end, with one retry. Return its result, and the results of its first execution."""
    end, saw = await a_try(world, program, stays), world.seen
    if world.attempt == 1 and str(end).startswith("failed"):
        world.attempt = 2
        end = await a_try(world, program, stays)
    return end, saw


@pytest.fixture(scope="module")
def loop():
    """The loop that a book runs workflows on."""
    with closing(LoopThread("programs", user_loop := LeapingLoop(), user_loop.suspended_tasks)) as portal:
        portal.loop.set_exception_handler(lambda *_: None)  # for the tasks that a halt leaves behind
        yield portal


@pytest.mark.filterwarnings("ignore:step")
@pytest.mark.parametrize("has", [("failures", "races", "equal"), (), ("failures",), ("races",), ("equal",)])
def test_a_program_killed_at_any_record_repeats_nothing_and_replays_the_same_results(loop, has):
    async def all_kills(seed):
        program, alive = a_program(random.Random(seed), *has), World()
        result, _ = await play(program, alive)
        for world in alive.moments:
            context, before = f"seed {seed}, killed at record {len(world.stored)}: {program}", world.seen
            end, seen = await play(program, world)
            assert seen[: len(before)] == before, context
            assert Counter(world.effects) == Counter(alive.effects), context
            # A new try under a semaphore may halt. Which calls the halt names depends on timing.
            assert len({str(each).partition("StepMismatch: ")[:2] for each in (end, result)}) == 1, context
        return len(alive.moments)

    assert sum(loop.call(all_kills, seed) for seed in range(PROGRAMS)) > 8 * PROGRAMS


async def kill_everywhere(program, rng):
    """Kill a waiting program at each record, and continue it in several ways. Return the number of runs.

    After a crash a timeout may overtake an answer, so the final result may differ. But recorded results are replayed,
    and no effect is repeated.
    """
    alive, kills = World(), 0
    alive.numbered = True
    for late in (None, 0, 10):
        for world in [alive] if late is None else [moment.copied() for moment in alive.moments]:
            before, at = world.seen, f"killed at record {len(world.stored)}, found after {late} s: {program}"
            world.age += late or 0
            async with asyncio.timeout(100_000):
                end, seen = await play(program, world, lambda now=late: now is None or rng.random() < 0.5)
            assert seen[: len(before)] == before, at
            abandoned = "has not received the result of step" in str(end)
            assert abandoned or not str(end).startswith("halted"), f"{end}, {at}"
            assert len(set(world.effects)) == len(world.effects), at
            records = [decode(each.data, each.seq) for each in world.stored]
            assert (report := check(records)), f"{report}, {at}"
            closed = [record.id for record in records if record.kind == "question.closed"]
            assert not any(world.answered.get(each) for each in closed), f"an answer is taken and not read, {at}"
            heard = " ".join(world.seen)
            stopped = abandoned or str(end).startswith("failed")
            assert stopped or all(f"{name} done" in heard for name in world.effects), at
            kills += 1
    return kills


@pytest.mark.rule("timeouts-are-replayed")
@pytest.mark.filterwarnings("ignore:step")
@pytest.mark.parametrize("has", [(), ("failures",), ("races", "equal"), ("failures", "races", "equal")])
def test_a_waiting_program_killed_at_any_record_repeats_nothing_and_replays_the_same_results(loop, has):
    def programs():
        for seed in range(PROGRAMS):
            rng = random.Random(seed)
            yield a_program(rng, "waits", *has), rng

    assert sum(loop.call(kill_everywhere, *each) for each in programs()) > 16 * PROGRAMS


LOOK = ["step", "look", True, 0, 2]
FOUND = {
    "a time-out is over that an answer had overtaken": [
        "row", ["ask", "ok", 1, 2],
        ["group", ["row", ["step", "pay", False, 0, 3], ["nap", "a while", 3]], ["ask", "gift", None, 1]],
    ],
    "a safe step was given up and asked for again": [
        "row", ["either", ["ask", "ok", 0, None], LOOK], LOOK, ["nap", "a while", 3], LOOK,
    ],
    "two tasks wait for one answer, and the first gives up": ["group", ["ask", "ok", 2, 1], ["ask", "ok", 2, None]],
    "the time for a block is over": [
        "row", ["either", ["nap", "long", 3], LOOK], ["nap", "short", 0.01],
        ["limit", "decide", "named", 4, ["nap", "a while", 3], ["step", "pay", False, 0, 4]], ["ask", "ok", 1, 2],
    ],
}  # fmt: skip


@pytest.mark.parametrize("name", FOUND)
def test_regressions_found_by_generated_programs(loop, name):
    for seed in range(times(8)):
        loop.call(kill_everywhere, FOUND[name], random.Random(seed))


@pytest.mark.filterwarnings("ignore:step")
def test_a_timeout_during_a_write_fires_at_the_same_place_in_a_replay(loop, monkeypatch):
    disk, publish = random.Random(), World.publish

    async def slowly(*record, **how):
        await asyncio.sleep(disk.choice((0.002, 0.3, 1.1, 2.5)))
        return await publish(*record, **how)

    monkeypatch.setattr(World, "publish", slowly)
    found = [(67,), (68,), (152,), (188,), (223,), (940, "failures")]  # each of these seeds has found a bug
    for seed, *more in (*found, *((seed, "failures") for seed in range(PROGRAMS))):
        disk.seed(seed)
        loop.call(kill_everywhere, a_program(rng := random.Random(seed), "waits", "races", *more)[2], rng)


@pytest.mark.rule("timeouts-are-replayed")
def test_a_fired_timeout_does_not_change_the_numbering_of_tasks(loop):
    world = World()
    loop.call(play, ["row", ["ask", "ok", None, 0.01], ["group", ["nap", "one", 1], ["nap", "two", 1]]], world)
    records = [decode(each.data, each.seq) for each in world.stored]
    assert [record.branch for record in records if record.kind == "timer"] == [[1], [2]]


def test_a_timer_that_comes_due_while_the_pause_is_being_written_fires_once(loop):
    class SlowDisk(World):
        async def publish(self, *record, **how):
            await asyncio.sleep(0.7)
            return await super().publish(*record, **how)

    world = SlowDisk()
    assert loop.call(play, ["ask", "ok", None, 1], world)[0] == "ok: nobody"
    assert [decode(each.data, each.seq).kind for each in world.stored].count("timer.fired") == 1


@pytest.mark.rule("waiting-code-stays-suspended")
def test_suspended_code_does_not_continue_after_another_process_held_the_run(loop):
    async def two():
        world, program = World(), ["row", ["nap", "one", 1], ["nap", "two", 1]]
        first, second = Process(world, program), Process(world, program)
        await first.go_on()
        await asyncio.sleep(1)
        await second.go_on()
        assert not await first.reopens()

    loop.call(two)


async def leave_code(closed):
    """Start code that waits, and leave it suspended. `closed` is filled if its coroutine is closed."""

    async def waits():
        try:
            await code.suspend(Signal("the run waits"))
        finally:
            closed.append(True)

    code = UserCode(lambda: None)
    code.start(waits())
    with suppress(Signal):
        await code.until_left(asyncio.Event().wait)
    code.leave()


def leave_code_on_a_loop_that_closes(closed):
    user_loop = UserLoop()
    with closing(LoopThread("closes", user_loop, user_loop.suspended_tasks)) as thread:
        thread.call(leave_code, closed)


@pytest.mark.rule("waiting-code-stays-suspended")
def test_suspended_code_is_not_cancelled_when_its_loop_closes():
    leave_code_on_a_loop_that_closes(closed := [])
    assert closed == []


@pytest.mark.rule("waiting-code-stays-suspended")
def test_abandoned_code_is_not_closed_when_it_becomes_unreachable():
    leave_code_on_a_loop_that_closes(closed := [])
    gc.collect()
    assert closed == []


def test_finished_code_is_released(loop):
    async def ends():
        code = UserCode(lambda: None)
        code.start(asyncio.sleep(0))
        await code.until_left(asyncio.Event().wait)
        return weakref.ref(code)

    code = loop.call(ends)
    gc.collect()
    assert code() is None


def steps(*names):
    return ["row", *(["step", name, False, 0, 1] for name in names)]


@pytest.mark.rule("changed-code-halts")
@pytest.mark.parametrize(
    ("now", "goes_on"),
    [("ada ben cleo dan", True), ("dan ada ben cleo", False), ("dan ben cleo", False), ("ben cleo dan", False)],
    ids=["one more at the end", "one more in front", "renamed", "one less in front"],
)
def test_changed_code_continues_only_if_it_matches_every_recorded_call(loop, now, goes_on):
    async def all_kills():
        alive = World()
        await play(steps("ada", "ben", "cleo"), alive)
        for world in alive.moments:
            begun = any(b'"step.attempt"' in each.data for each in world.stored)
            end, _ = await play(steps(*now.split()), world)
            if goes_on or not begun:
                assert (end, world.effects) == ([f"{name} done" for name in now.split()], now.split())
            else:
                assert str(end).startswith("halted"), f"killed at record {len(world.stored)}"
                assert "dan" not in world.effects
                assert len(set(world.effects)) == len(world.effects)

    loop.call(all_kills)
