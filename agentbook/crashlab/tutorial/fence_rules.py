"""The rules of "Build a fence": its levels, what the log and the bank do, and what counts as a flaw.

Everything here is pure. Calls are atomic, and only workers fail.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from agentbook.crashlab.tutorial.fence_workers import REJECTED, UNKNOWN, Move, Opaque, Replies

MAX_CALLS = 16
TOTAL = 100
SHARES = (60, 30)
"""The model's possible answers."""


@dataclass(frozen=True)
class Level:
    """The rules of one level. The notebook states them for the student."""

    title: str
    known_as: str
    owed: dict[str, int | None]  # None if the model decides
    features: tuple[str, ...] = ()  # in addition to read, append and pay
    concurrent: bool = True
    atomic_record: bool = False  # no crash separates a payment from an append that directly follows it
    allows_unknown: bool = False


LEVELS = {
    1: Level("Replay", "log replay", {"ada": 50, "ben": 50}, concurrent=False, atomic_record=True),
    2: Level("Intent", "write-ahead logging, at-most-once", {"ada": 100}, concurrent=False, allows_unknown=True),
    3: Level("Fence", "compare-and-swap, epochs", {"ada": 100}, ("after",), allows_unknown=True),
    4: Level("Key", "idempotency keys", {"ada": None, "ben": None}, ("after", "find", "key", "ask")),
    5: Level("Token", "fencing tokens", {"ada": 100}, ("after", "find", "fence")),
}


class LiveProcess(NamedTuple):
    replies: Replies = ()  # everything that the process knows
    raced: bool = False  # another process has made a call during its life


class Payment(NamedTuple):
    who: Any
    amount: int
    key: object


class World(NamedTuple):
    workers: tuple[LiveProcess | None, LiveProcess | None]
    crashes: int = 0
    redelivered: bool = False
    log: tuple[tuple[object, ...], ...] = ()
    payments: tuple[Payment, ...] = ()
    highest_token: int | None = None
    shares: frozenset[int] = frozenset()  # the model's answers so far
    answer: tuple[object, ...] = ()  # the job's first answer, if there is one


class ScheduledMove(NamedTuple):
    """One step of a schedule. `note` says why the process starts, if this is its first step."""

    worker: int
    move: Move
    reply: Any = None
    note: str = ""


class Flaw(NamedTuple):
    """Why a level is failed: money is `doubled` or `lost`, an `answer` is false, or the code has an `error`."""

    kind: Literal["doubled", "lost", "answer", "error"]
    message: str


def first_world(level: Level) -> World:
    second = LiveProcess() if level.concurrent else None
    return World((LiveProcess(), second))


def successors(
    level: Level, world: World, next_move: Callable[[Replies], Move], crashes: int
) -> Iterator[tuple[ScheduledMove, World, Flaw | None]]:
    """Yield each step that can come next, with the resulting world and the flaw that it reveals."""
    for worker, process in enumerate(world.workers):
        if process is None:
            continue
        other = world.workers[1 - worker]
        move = next_move(process.replies)
        note = ""
        if not process.replies:
            note = "gets the finished job again" if world.redelivered else "starts"
        if move.service:
            raced = other._replace(raced=True) if other and other.replies else other
            for reply, after in _serve(world, move):
                advanced = process._replace(replies=(*process.replies, (move, reply)))
                flaw = _check_payment(level, after) if after.payments != world.payments else None
                if len(advanced.replies) > MAX_CALLS:
                    flaw = Flaw("error", f"your code makes over {MAX_CALLS} calls. Do not wait: the other may be dead")
                yield ScheduledMove(worker, move, reply, note), _with(after, worker, advanced, raced), flaw
        else:
            yield ScheduledMove(worker, move, None, note), *_end_process(level, world, worker, process, move)
        if process.replies and world.crashes < crashes and not world.redelivered:
            if level.atomic_record and (process.replies[-1][0].name, move.name) == ("pay", "append"):
                continue
            # Without concurrency, the other worker takes over, which is easier to read in the diagram.
            restarted = (LiveProcess(), other) if level.concurrent else (None, LiveProcess())
            after = _with(world._replace(crashes=world.crashes + 1), worker, *restarted)
            yield ScheduledMove(worker, Move("", "crash")), after, None


def _with(world: World, worker: int, process: LiveProcess | None, other: LiveProcess | None) -> World:
    if worker == 0:
        return world._replace(workers=(process, other))
    return world._replace(workers=(other, process))


def _receipt(index: int) -> Opaque:
    return Opaque(f"receipt#{index + 1}")


def _serve(world: World, move: Move) -> list[tuple[object, World]]:
    """Return each possible reply to a call, with the world after it."""
    options = dict(move.options)
    if move.name == "read":
        return [(world.log, world)]
    if move.name == "append":
        if options.get("after", len(world.log)) != len(world.log):
            return [(REJECTED, world)]
        record = (*move.arguments, None)[:2]  # the value is optional
        log = (*world.log, record)
        return [(len(log), world._replace(log=log))]
    if move.name == "ask":
        return [(share, world._replace(shares=world.shares | {share})) for share in SHARES]
    if "fence" in options:
        if world.highest_token is not None and options["fence"] < world.highest_token:
            return [(REJECTED, world)]
        world = world._replace(highest_token=options["fence"])
    who = move.arguments[0]
    key = options.get("key")
    if move.name == "find":
        for index, payment in enumerate(world.payments):
            if payment.who == who:
                return [(_receipt(index), world)]
        return [(None, world)]
    for index, payment in enumerate(world.payments):
        if key is not None and payment.key == key:
            return [(_receipt(index), world)]
    payments = (*world.payments, Payment(who, move.arguments[1], key))
    return [(_receipt(len(world.payments)), world._replace(payments=payments))]


def _is_owed(level: Level, world: World, who: str, amount: int) -> bool:
    if who not in level.owed:
        return False
    if level.owed[who]:
        return amount == level.owed[who]
    if who == "ada":
        return amount in world.shares
    return TOTAL - amount in world.shares


def _check_payment(level: Level, world: World) -> Flaw | None:
    who, amount, _ = world.payments[-1]
    total = sum(payment.amount for payment in world.payments)
    if sum(payment.who == who for payment in world.payments) > 1:
        return Flaw("doubled", f"{who} is paid twice")
    if total > TOTAL:
        return Flaw("doubled", f"{total} is paid out, but only {TOTAL} was owed")
    if not _is_owed(level, world, who, amount):
        return Flaw("lost", f"{who} gets {amount}, which is not the amount owed")
    if len(world.payments) == len(level.owed) and total < TOTAL:
        return Flaw("lost", f"only {total} of {TOTAL} is paid out")
    return None


def _end_process(level: Level, world: World, worker: int, process: LiveProcess, end: Move) -> tuple[World, Flaw | None]:
    """Remove a process that has ended. After the last one, the job is delivered once more, and then it is over."""
    other = world.workers[1 - worker]
    flaw = _check_end(level, world, process, end)
    if end.name == "answer" and not world.answer:
        world = world._replace(answer=end.arguments)
    if other is None and not world.redelivered:
        return _with(world._replace(redelivered=True), worker, None, LiveProcess()), flaw
    unpaid = [who for who in level.owed if all(payment.who != who for payment in world.payments)]
    excused = level.allows_unknown and world.crashes  # the price of at-most-once
    if other is None and end.name != "error" and unpaid and not excused:
        flaw = Flaw("lost", f"the job is over, and {unpaid[0]} was never paid")
    return _with(world, worker, None, other), flaw


def _check_end(level: Level, world: World, process: LiveProcess, end: Move) -> Flaw | None:
    if end.name == "error":
        return Flaw("error", f"your code {end.arguments[0]}")
    if end.name == "step down":
        if process.raced:
            return None
        return Flaw("answer", "a worker steps down, although no other worker was active")
    (answer,) = end.arguments
    if answer == UNKNOWN:
        own_records = sum(move.name == "append" and reply is not REJECTED for move, reply in process.replies)
        if not level.allows_unknown:
            return Flaw("answer", "a worker answers UNKNOWN, which this level does not allow")
        if len(world.log) == own_records:
            return Flaw("answer", "a worker answers UNKNOWN, although no other process has written to the log")
    else:
        receipts = {payment.who: _receipt(index) for index, payment in enumerate(world.payments)}
        expected = tuple(receipts.get(who, REJECTED) for who in level.owed)
        if expected not in (answer, (answer,)):
            return Flaw("answer", f"a worker answers {answer!r}, not the receipt of {' and of '.join(level.owed)}")
    if world.answer and world.answer != end.arguments:
        return Flaw("answer", f"the job has two answers: first {world.answer[0]!r}, then {answer!r}")
    return None
