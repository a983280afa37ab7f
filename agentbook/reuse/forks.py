"""`ForkInterceptor`: decides every call of a fork that the fork's own journal lacks (docs/how-to/fork-a-run.md).

A fork is an ordinary run from the top, and no record is copied. A call gets the outcome of the original's matching
call, unless it is an edited read, or a pretended value. **Otherwise only a model request, a read-only call or a call
named in `live` runs, and everything else waits for an approval.** ``safe`` is not enough: it means idempotent, not free
of effects.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from contextvars import Context, ContextVar
from dataclasses import dataclass
from typing import Any

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.errors import ConfigError, UsageError
from agentbook.base.ids import listed_names, root_of, text_token
from agentbook.base.notices import notify
from agentbook.durable.calls.gate import AskApproval, Decision, Diverged, Halt, NewCall, NewStep, refuse_new_call
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.calls.rereads import Checking
from agentbook.durable.calls.scopes import RunScope
from agentbook.durable.journal.approval_requests import key_of_approval
from agentbook.durable.journal.call_sources import read_source
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.records import ApprovalReason
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.runs.budgets import Budget
from agentbook.durable.runs.snapshots import Fork, RunSnapshot
from agentbook.history.calls import Call
from agentbook.reuse import originals
from agentbook.reuse.call_code import TurnCode
from agentbook.reuse.copying import DIVERGED, WAITS, Copier
from agentbook.reuse.originals import Original, OriginalCall, journal_of
from agentbook.reuse.try_ledger import Progress

log = logging.getLogger(__name__)

_FOR_REAL = ApprovalReason(kind="fork")
_BY_PLACE = (
    "In fork {run}, edited requests before the point get the replies that were recorded in their places. If their "
    "order or their subjects have changed, fork without at=."
)


NO_VALUE: Any = object()
"""The default of an argument for which None is a valid value."""


@dataclass(frozen=True, slots=True)
class ForkChange:
    """How a fork differs from its original. The fields are the arguments of `Run.fork`, and two for the card.

    Attributes:
        instructions: replaces the instructions of the `Agent` that makes the call `at`.
        trusted: see `Book.fork`.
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
    trusted: bool = False


@dataclass(slots=True, eq=False)
class ForkScope(RunScope):
    """Encloses the code of a fork."""

    fork: Fork


def running_fork() -> tuple[str, Fork] | None:
    """Return the id and settings of the fork whose code is executing, in any book."""
    scope = RunScope.innermost()
    if not isinstance(scope, ForkScope):
        return None
    return scope.run, scope.fork


detached_run: ContextVar[str] = ContextVar("detached_run", default="")
"""The run of a `detached_context`. It is no `Scope`, because the rules for a run's own tasks do not apply there."""


def detached_context() -> Context:
    """Return a context for code that runs outside its run's tasks. Runs that it starts in a fork are still forks."""
    context = Context()
    scope = RunScope.innermost()
    if scope is not None:
        context.run(detached_run.set, scope.run)
    running = running_fork()
    if running is not None:
        context.run(ForkScope(*running).enter)
    checking = Checking.innermost()
    if checking is not None:
        context.run(checking.enter)
    return context


def fork_prefix(run: str) -> str:
    """Return the start of every `fork_id` of a run, and of its forks."""
    return f"{run.partition('-fork-')[0][:46]}-fork-"


def fork_id(original: str, request: str) -> str:
    """Return the id of the fork that answers a request, so that repeating the request starts no other."""
    return fork_prefix(original) + text_token(f"{original} {request}")[:8]


def instructions_in(fork: Fork | None, run: str, declared: str) -> str:
    """Return the instructions for the agent of a run: the `declared` ones, unless a fork has replaced them."""
    return declared if fork is None else fork.instructions.get(journal_of(run), declared)


def pretended_values(redactor: Redactor, pretend: Any) -> dict[str, JsonValue]:
    """Serialize the argument ``pretend=``. Raises `ConfigError` unless it has results by name."""
    if pretend and not hasattr(pretend, "keys"):
        raise ConfigError(f"Invalid pretend={pretend!r:.80}: expected results by name, as in {{'refund': 'Done.'}}.")
    names = listed_names("pretend", list(pretend or ()))
    return {name: redactor.value(codec.encode(pretend[name], "pretend")) for name in names}


def pretended_in(run: RunSnapshot) -> dict[str, JsonValue]:
    """Return the `pretended_values` of a fork, a case of an evaluation or a cell's try."""
    declared = run.fork or run.as_try
    return declared.pretend if declared else {}


def fork_of_nothing(redactor: Redactor, live: Any = (), pretend: Any = None) -> Fork:
    """Return the settings of a run that has no original, and whose effects are held as those of any fork."""
    names = set(listed_names("live", live, accepts_one=True))
    values = pretended_values(redactor, pretend)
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


def ending_note(run: str, fork: Fork, calls: Iterable[Call]) -> str | None:
    """Return a warning about a finished fork that has not tried what its user asked for."""
    if fork.place is not None:
        has_value = fork.change != codec.digest([])
        for call in calls:
            needs_value = has_value and call.kind != "input"
            if call.source_kind == "edited" or (fork.place == originals.place_of_call(call) and not needs_value):
                return None
        return f"Fork {run} ended without reaching call {fork.at} of run {fork.of}, so that call was not changed."
    made = [call for call in calls if call.kind in ("model", "tool", "step") and originals.is_answerable(call)]
    if fork.of is None or not all(call.source for call in made):
        return None
    return (
        f"Fork {run} made no new call: run {fork.of} answered all of them. An edited tool or step runs again only if "
        "it is read-only. Name any other call with at=…"
    )


class ForkDiverged(Diverged):
    """A fork makes a new call before its point."""


class ForkInterceptor(Copier):
    """The interceptor of one journal of a fork."""

    def __init__(self, fork: Fork, original: Original, writer: Writer, progress: Progress, code: TurnCode) -> None:
        super().__init__(original, writer, fork.pretend)
        self._fork = fork
        self._writer = writer
        self._progress = progress
        self._code = code
        self._permitted: set[str] = set()
        self._has_noted_edit = False

    def __call__(self, call: NewCall) -> Decision | None:
        if isinstance(call, NewStep) and call.role is not None and call.role.is_bookkeeping:
            return None
        if call.kind == "question" and key_of_approval(call.key):
            return None  # an edited file could offer an ordinary question's answer in its place
        # What happens inside a tool or a step belongs to that call, which is running for real.
        if not call.within:
            copied = self.copy(call, may_match=not self._follows_own_effect(call))
            if copied is DIVERGED:
                return refuse_new_call(call) if self.stop else Halt(ForkDiverged(self._diverged(call)))
            if copied is not None:
                return copied
        stopped = None if self.stop is None else refuse_new_call(call)
        if stopped is not None or call.kind in WAITS:
            return stopped
        pretended = self.pretended(call)
        if pretended is not None:
            self._progress.invented.note(self._writer.place, [call.name])
        if pretended is not None or call.kind == "agent":  # the calls of a sub-agent pass its own interceptor
            return pretended
        is_read = call.read_only or (call.kind == "model" and call.replay == "safe")
        invented = None if is_read else self._question_about_invented(call)
        if invented is not None:
            return AskApproval((_FOR_REAL, *invented.reasons))
        if call.approved or call.name in self._fork.live or call.within in self._permitted:
            self._permitted.add(call.key)
            self._progress.has_new_effect |= not is_read
            return None
        if isinstance(call, NewStep) and call.role is not None and call.role.kind == "internal":
            return AskApproval((_FOR_REAL, ApprovalReason(kind="library_operation")))
        return None if is_read else AskApproval((_FOR_REAL,))

    def note_supplied(self, name: str) -> None:
        self._progress.invented.note(self._writer.place, [name])

    def _question_about_invented(self, call: NewCall) -> AskApproval | None:
        """Hold an effect after a pretended call. A run without an original is unattended, so there `live` decides."""
        if call.approved or self._fork.of is None:
            return None
        invented = self._progress.invented
        if call.within not in self._permitted:
            return invented.question(self._writer.place, call)
        return invented.question_inside(self._writer.place) if call.replay == "unsafe" else None

    def _note_reply_by_place(self) -> None:
        if not self._has_noted_edit:
            self._has_noted_edit = True
            notify(log, _BY_PLACE.format(run=root_of(self._run)), warning=True)

    def _is_outdated(self, call: NewCall, equal: OriginalCall) -> bool:
        """Return True for a read whose code or data was edited. A value that the user has supplied stays."""
        if not call.read_only or equal.made_by is None or read_source(equal.source).kind == "edited":
            return False
        code = call.made_by if isinstance(call, NewStep) and call.kind == "step" else self._code.of_tool(call.name)
        return code is not None and bool(code.changed_parts(equal.made_by, with_containers=True))

    def _follows_own_effect(self, call: NewCall) -> bool:
        """Return True for a read that the original cannot answer, because the fork has changed the world since."""
        if not self._progress.has_new_effect or call.kind not in ("tool", "step"):
            return False
        return call.read_only or (call.replay == "safe" and call.name in self._fork.live)

    def _diverged(self, call: NewCall) -> str:
        return (
            f"The fork calls {call.name} before its point, call {self._fork.at}.\n"
            f"Run {self._fork.of} made no such call there: the code has changed, or depends on the time or on a race.\n"
            f"Fork it again with your changes, but with an earlier at= or none: book.fork({self._fork.of!r})"
        )


def fork_of(journal: TurnJournal) -> ForkInterceptor | None:
    """Return the interceptor of a fork's journal, or None in any other run."""
    for interceptor in journal.services.holds:
        if isinstance(interceptor, ForkInterceptor):
            return interceptor
    return None


def has_had_effect(fork: Fork, calls: Sequence[Call]) -> bool:
    """Return whether a fork has executed a call that it would have held, had the user not allowed it."""
    approved = {key_of_approval(call.key) for call in calls if call.kind == "question"}
    executed = (call for call in calls if call.kind in ("tool", "step") and not (call.source or call.child))
    executed = (call for call in executed if not call.is_rejected)
    return any(call.replay == "unsafe" or call.name in fork.live or call.key in approved for call in executed)
