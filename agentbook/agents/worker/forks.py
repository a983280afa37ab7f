"""`ForkInterceptor`: decides every call of a fork that the fork's own journal lacks (docs/how-to/fork-a-run.md).

A fork is an ordinary run from the top, and no record is copied. A call gets the outcome of the original's matching
call, or a pretended value. **Otherwise only a model request, a read-only call or a call named in `live` runs, and
everything else waits for an approval.** ``safe`` is not enough: it means idempotent, not free of effects.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from contextvars import Context
from dataclasses import dataclass
from itertools import islice, takewhile
from typing import Any, cast

from pydantic import JsonValue, TypeAdapter, ValidationError

from agentbook.agents.worker import originals
from agentbook.agents.worker.originals import EDITED, Original, OriginalCall, Signature, journal_of, place_of
from agentbook.agents.worker.turn_task import TurnTask
from agentbook.base import codec
from agentbook.base.codec.exceptions import error_from_stored
from agentbook.base.errors import ConfigError, OutcomeUnknown, ToolError, UsageError
from agentbook.base.ids import call_key, outside_key, root_of, step_key, text_token
from agentbook.durable.calls.approval_edits import note_about
from agentbook.durable.calls.gate import (
    AskApproval,
    Decision,
    ForkDiverged,
    Halt,
    Interceptor,
    NewCall,
    NewStep,
    Use,
    refuse_new_call,
)
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.calls.scopes import Scope
from agentbook.durable.journal.approval_requests import approval_id, changed_arguments
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.journal.fenced_writer import Place, Writer
from agentbook.durable.journal.fold import Fold
from agentbook.durable.journal.payloads import fetch_value
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.runs.budgets import Budget
from agentbook.durable.runs.snapshots import Fork
from agentbook.history.calls import Call
from agentbook.jetstream.client.connection import Connection
from agentbook.models.messages import FINAL_ANSWER
from agentbook.models.model import current_answering

PRETEND = "pretend"
"""The `Call.source` of a call that returned a value from ``pretend=``."""

FOR_REAL = "This run is a fork, but the call would run for real."


_WAITS = ("question", "sleep")
_LIVE_AND_PRETEND = TypeAdapter(tuple[set[str], dict[str, Any]], config={"defer_build": codec.DEFER_BUILD})
_CACHED = 8
_originals: dict[str, Original] = {}


NO_VALUE: Any = object()
"""The default of an argument for which None is a valid value."""


@dataclass(frozen=True, slots=True)
class ForkChange:
    """How a fork differs from its original. The fields are the arguments of `Run.fork`, and two for the card.

    Attributes:
        instructions: replaces the instructions of the `Agent` that makes the call `at`.
        outdated: the names of the tools and models whose recorded outcomes are not used after the point.
    """

    run_id: str | None = None
    at: Any = None
    value: object = NO_VALUE
    code: object = None
    input: object = NO_VALUE
    live: Iterable[str] = ()
    pretend: Mapping[str, object] | None = None
    budget: Budget | None = None
    instructions: str | None = None
    outdated: frozenset[str] = frozenset()


@dataclass(slots=True, eq=False)
class RunScope(Scope):
    """Encloses the code of a run, in a worker or in a `book.run` block. `fork` is None for an ordinary run."""

    run: str
    fork: Fork | None


def running_fork() -> tuple[str, Fork] | None:
    """Return the id and settings of the fork whose code is executing, in any book."""
    scope = RunScope.innermost()
    if scope is None or scope.fork is None:
        return None
    return scope.run, scope.fork


def detached_context() -> Context:
    """Return a context for code that runs outside its run's tasks. Runs that it starts in a fork are still forks."""
    context = Context()
    running = running_fork()
    if running is not None:
        context.run(RunScope(*running).enter)
    return context


def fork_prefix(run: str) -> str:
    """Return the start of every `fork_id` of a run, and of its forks."""
    return f"{run.partition('-fork-')[0][:46]}-fork-"


def fork_id(original: str, request: str) -> str:
    """Return the id of the fork that answers a request, so that repeating the request starts no other."""
    return fork_prefix(original) + text_token(f"{original} {request}")[:8]


def reviewer_note(journal: TurnJournal, key: str) -> str:
    """Return the note about a tool call's edited arguments, also if a fork has copied the call."""
    changes = changed_arguments(journal.writer.fold.facts.answers.get(approval_id(key)))
    if not changes and isinstance(journal.services.fork, ForkInterceptor):
        changes = journal.services.fork.copied_changes(key)
    return note_about(changes)


def instructions_in(fork: Fork | None, run: str, declared: str) -> str:
    """Return the instructions for the agent of a run: the `declared` ones, unless a fork has replaced them."""
    return declared if fork is None else fork.instructions.get(journal_of(run), declared)


def fork_of_nothing(redactor: Redactor, live: Any = (), pretend: Any = None) -> Fork:
    """Return the settings of a run that has no original, and whose effects are held as those of any fork."""
    live_names = [live] if isinstance(live, str) else live
    try:
        names, pretended = _LIVE_AND_PRETEND.validate_python((live_names, pretend or {}))
    except ValidationError:
        raise ConfigError(
            f"Invalid live={live!r:.80} or pretend={pretend!r:.80}: expected the names of tools and steps, as in "
            'live=["search"] and pretend={"refund": "Refunded."}.'
        ) from None
    values = {name: redactor.value(codec.encode(value, "pretend")) for name, value in pretended.items()}
    both = values.keys() & names
    if both:
        raise ConfigError(f"{', '.join(sorted(both))} is named in both live and pretend. Remove it from one of them.")
    return Fork(live=sorted(names), pretend=values)


def started_in_fork(run: str) -> tuple[str, Fork | None]:
    """Return the id and settings of a run that the current code starts. A fork only starts forks of nothing.

    Such a run gets an id of its own, so that it neither attaches to a real run nor takes the id of one.
    """
    running = running_fork()
    if running is None:
        return run, None
    parent, fork = running
    token = text_token(f"{parent} {run}")
    return f"{run[:46]}-fork-{token[:12]}", Fork(live=fork.live, pretend=fork.pretend)


def refuse_in_fork(what: str, run: str = "") -> None:
    """Raise UsageError if a fork's code is about to act on another run, whose calls would be real."""
    running = running_fork()
    if running is not None and running[0] != root_of(run):
        raise UsageError(
            f"Fork {running[0]} cannot {what}, because that would have real effects. Use steps or run.agent(…) of the "
            "fork itself, or book.start(…), which starts another fork."
        )


async def load_original(connection: Connection, run: str, fork: Fork) -> Original:
    """Read a fork's list of calls. Every turn needs it, so the latest lists are cached."""
    if fork.calls is None:
        return Original()
    name = str(fork.calls)
    original = _originals.pop(name, None)
    if original is None:
        original = Original.model_validate_json(await fetch_value(connection, root_of(run), fork.calls))
    _originals[name] = original
    for old in list(_originals)[:-_CACHED]:
        _originals.pop(old, None)
    return original


def ending_note(run: str, fork: Fork, calls: Iterable[Call]) -> str | None:
    """Return a warning about a finished fork that has not tried what its user asked for."""
    if fork.place is not None:
        if any(fork.place == originals.place_of_call(call) or call.source == EDITED for call in calls):
            return None
        return f"Fork {run} ended without reaching call {fork.at} of run {fork.of}, so that call was not changed."
    made = [call for call in calls if call.kind in ("model", "tool", "step") and originals.is_answerable(call)]
    if fork.of is None or not all(call.source for call in made):
        return None
    return (
        f"Fork {run} made no new call: run {fork.of} answered all of them. A change inside a tool or a step's function "
        "does not make a call new. Name the call with at=…"
    )


def ask_before_each(call: NewCall) -> Decision | None:
    """Intercept the calls of a run that was started with ``step=True``. A call inside another belongs to that one."""
    if call.within or call.name == FINAL_ANSWER or call.kind not in ("tool", "step"):
        return None
    if isinstance(call, NewStep) and call.role is not None and call.role.kind != "tool":
        return None
    return AskApproval("The run stops before each call.")


class Interceptors:
    """Returns the interceptors that the gate asks about each new call of a turn.

    Attributes:
        holds: those that hold calls for an approval: the `fork`, and that of ``step=True``.
    """

    __slots__ = ("_is_stopping", "fork", "holds")

    def __init__(self, task: TurnTask, original: Original | None, writer: Writer) -> None:
        run = task.snapshot
        self.fork = None if run.fork is None or original is None else ForkInterceptor(run.fork, original, writer)
        stepping = ask_before_each if run.stepping else None
        self.holds: tuple[Interceptor, ...] = tuple(filter(None, (self.fork, stepping)))
        self._is_stopping = task.stop is not None

    def __call__(self) -> tuple[Interceptor, ...]:
        if self._is_stopping:
            return refuse_new_call, *self.holds
        recording = current_answering().interceptor  # it may be named while the run is executing
        if recording:
            return *self.holds, recording
        return self.holds


class ForkInterceptor:
    """The interceptor of one journal of a fork. After a crash, its records show which answers it has used."""

    def __init__(self, fork: Fork, original: Original, writer: Writer) -> None:
        place = writer.place
        fold = writer.fold
        self._fork = fork
        self._original = original
        self._redactor = writer.redactor
        self._run = place.run
        self._journal = journal_of(place.run)
        self._keys = outside_key(writer.book, f"{root_of(place.run)}.")
        answered = _answered_in_turn(fold, place)
        self._sources = dict(_recorded(fold, place, answered))
        self._used = Counter(self._sources.values())
        self._used.update(islice(fold.sources.values(), len(fold.sources) - len(answered)))
        self._permitted: set[str] = set()
        self.stop = original.stops.get(f"{self._journal}{place.iteration}")
        # The point, or the call whose sub-agent leads to it, until this journal has reached that call.
        self._ahead = next(filter(self._is_own, original.path), None)
        if self._ahead is not None:
            ahead = original.calls[self._ahead]
            if ahead.place in self._sources or ahead.iteration < place.iteration:
                self._ahead = None

    def __call__(self, call: NewCall) -> Decision | None:
        if isinstance(call, NewStep) and call.role is not None and call.role.is_bookkeeping:
            return None
        # What happens inside a tool or a step belongs to that call, which is running for real.
        decision = None if call.within else self._from_original(call)
        if isinstance(decision, Use):
            return decision
        if self.stop is not None:
            decision = refuse_new_call(call)
        if decision is not None:
            return decision
        if call.kind in _WAITS:
            return None
        if call.kind != "model" and self.pretends(call.name):
            return Use(codec.decode(self._fork.pretend[call.name]), source=PRETEND)
        if call.kind == "agent":
            return None  # its own calls pass its own interceptor
        if call.approved or call.name in self._fork.live or call.within in self._permitted:
            self._permitted.add(call.key)
            return None
        if call.read_only or (call.kind == "model" and call.replay == "safe"):
            return None
        return AskApproval(FOR_REAL)

    def inputs(self, where: str, *, diverged: bool) -> list[dict[str, Any]]:
        """Return the messages that the original read at a place: before the point, or until a model is asked again."""
        original = self._original
        last = len(original.calls) if not original.path and not diverged else original.point
        messages: list[dict[str, Any]] = []
        for index in original.by_signature.get(("input", self._journal, where), ()):
            call = original.calls[index]
            if index <= last and call.state != "open":
                message = cast("Any", call.value)
                messages.append({**message, "content": codec.Encoded(message["content"])})
        return messages

    def places_of(self, request: str) -> list[str]:
        """Return the places of the original's requests with this `Role.request`."""
        equal = self._original.by_signature.get(originals.model_signature("", request), ())
        return [self._original.calls[index].place for index in equal]

    def pretends(self, name: str) -> bool:
        return name in self._fork.pretend

    def copied_changes(self, key: str) -> dict[str, JsonValue]:
        """Return the arguments that a reviewer replaced in the original's call, if that has answered call `key`."""
        source = self._sources.get(place_of(self._run, "tool", key))
        return self._original.changes_by_source.get(source or "", {})

    def is_before_point(self, iteration: int) -> bool:
        """Return True if the point is in a later turn of this journal."""
        return self._ahead is not None and iteration < self._original.calls[self._ahead].iteration

    def _from_original(self, call: NewCall) -> Decision | None:
        place = place_of(self._run, call.kind, call.key)
        signature = self._signature(call)
        if place in self._sources:
            self._used[self._sources.pop(place)] -= 1  # the same call, after a wait or a crash

        here = self._original.by_place.get(place)
        if here is not None and self._original.calls[here].signature[:2] != signature[:2]:
            here = None
        index = self._before_point(signature, here)
        found = self._after_point(signature) if index is None else self._original.calls[index]

        is_at_point = index is not None and index == self._ahead
        is_new = found is None and here is None
        is_comparable = signature[2] and call.kind not in _WAITS
        if found is not None and is_at_point:
            self._ahead = None
            if found.signature != signature and signature[0] in ("tool", "step"):
                warn(f"Fork {root_of(self._run)} calls {call.name} at its point with other arguments than before.")
        elif is_new and is_comparable and self._is_early():
            return Halt(ForkDiverged(self._diverged(call)))

        if found is None or found.state == "open":
            return None
        self._sources[place] = found.source
        self._used[found.source] += 1
        return _use(found)

    def _signature(self, call: NewCall) -> Signature:
        if call.kind in _WAITS:
            return originals.wait_signature(self._run, call.kind, call.key, call.input)
        if isinstance(call, NewStep):
            args = call.arguments(self._keys, self._original.keys)
            tool_input = self._redactor.value(cast("JsonValue", call.input)) if call.kind == "tool" else None
            return originals.step_signature(call.asked, args, call.role, tool_input)
        if call.kind == "model":
            return originals.model_signature(call.name, str(call.input))
        return "tool", call.name, codec.digest(self._redactor.value(codec.encode(call.input)))

    def _before_point(self, signature: Signature, here: int | None) -> int | None:
        """Match a call up to the point by its place, whatever its arguments and instructions are now."""
        original = self._original
        if here is None or here > original.point:
            return None
        if original.calls[here].signature == signature or signature[0] != "step":
            return here
        # Concurrent steps of one name are numbered as they start, so they may have changed places.
        for index in original.by_signature.get(signature, ()):
            if index <= original.point and self._is_left(index):
                return index
        return here

    def _after_point(self, signature: Signature) -> OriginalCall | None:
        """Match a call with an equal one. Each answers once and in order, and those of the same journal come first."""
        calls = self._original.calls
        point = self._original.point
        equal = [index for index in self._original.by_signature.get(signature, ()) if calls[index].state != "open"]
        reads: list[int] = []
        if signature[0] in ("tool", "step"):
            used = [index for index in equal if self._used[calls[index].source]]
            reads = [index for index in used if not calls[index].unsafe]
        if reads and calls[reads[-1]].source == EDITED:
            return calls[reads[-1]]  # what the user has said about the world stays true
        left = [index for index in equal if not self._used[calls[index].source]]
        own = next(filter(self._is_own, left), None)
        if own is None:
            return next((calls[index] for index in left if index > point), None)
        if reads and any(calls[index].unsafe and self._is_left(index) for index in range(reads[-1], own)):
            return calls[reads[-1]]  # the later read shows an effect that the fork has not had
        return calls[own]

    def _is_early(self) -> bool:
        """Return True if the fork has neither reached its point nor made all calls that precede it."""
        if self._ahead is None:
            return False
        for index, call in enumerate(self._original.calls[: self._ahead]):
            if call.state != "open" and call.signature[0] != "input" and self._is_left(index):
                return True
        return False

    def _is_left(self, index: int) -> bool:
        return self._is_own(index) and not self._used[self._original.calls[index].source]

    def _is_own(self, index: int) -> bool:
        return self._original.calls[index].place.startswith(self._journal)

    def _diverged(self, call: NewCall) -> str:
        return (
            f"The fork calls {call.name} before its point, call {self._fork.at}.\n"
            f"Run {self._fork.of} made no such call there: the code has changed, or depends on the time or on a race.\n"
            f"Fork it again with your changes, but with an earlier at= or none: book.fork({self._fork.of!r})"
        )


def _use(found: OriginalCall) -> Use:
    error: BaseException | None = None
    if found.state == "unknown":
        error = OutcomeUnknown(found.error.message if found.error else "it timed out")
    elif found.raised is not None:
        error = error_from_stored(found.raised)
    elif found.error is not None:
        error = ToolError(found.error.type, found.error.message)
    value = codec.decode(found.value) if found.source == EDITED else codec.Encoded(found.value)
    return Use(value, error, found.source, found.ended, found.printed, found.shown)


def _answered_in_turn(fold: Fold, place: Place) -> dict[str, str]:
    """Return the last entries of `Fold.sources`, which belong to this turn. No earlier call is made again."""
    turn = call_key(place.run, place.step, place.iteration, 0).removesuffix("0")
    return dict(takewhile(lambda entry: entry[0].startswith(turn), reversed(fold.sources.items())))


def _recorded(fold: Fold, place: Place, answered: Mapping[str, str]) -> Iterable[tuple[str, str]]:
    """Yield the place and source of the named calls, of this attempt's calls, and of the `answered` calls."""
    facts = fold.facts
    run = place.run
    step = place.step
    for position in fold.attempt(place.attempt).calls:
        yield place_of(run, "tool", call_key(run, step, fold.iteration, position)), ""
    for key, source in answered.items():
        yield place_of(run, "tool", key), source
    for name, named in facts.steps.items():
        yield place_of(run, "step", step_key(run, step, name)), named.first_record.source or ""
    for question, answer in facts.answers.items():
        yield place_of(run, "question", question), answer.source or ""
    for name, timer in facts.timers.items():
        yield place_of(run, "sleep", name), timer.source or ""
