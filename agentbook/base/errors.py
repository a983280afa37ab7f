"""The exceptions of agentbook.

Errors derive from `AgentbookError`. Signals are control flow inside a worker, not failures. They derive from
`BaseException`, so that ``except Exception`` in a tool or handler cannot swallow a fence. Code that catches a signal
must raise it again.

The package exports the unmarked classes. The classes marked with ``·`` are internal: catch the parent class instead.

::

    AgentbookError
    ├── ConfigError                     an invalid setting, id or declaration
    │   └── MissingExtra ·
    ├── UsageError                      a call in the wrong place or state
    │   ├── AnswerInDoubt               a finished answer may be out of date, and you must decide
    │   └── NotFound
    │       └── RunNotFound
    ├── OperationRejected               the run's state forbids the operation; see `reason`
    │   ├── RunEnded ·
    │   └── HeldElsewhere ·
    ├── ServerError                     the NATS server cannot be used; see `reason`
    ├── JournalError                    the journal cannot be read, replayed or written; see `reason`
    │   ├── ReplayMismatch              the code is not deterministic, or has changed
    │   │   └── StepMismatch
    │   ├── JournalTruncated ·
    │   ├── JournalUnavailable ·
    │   ├── JournalFull ·
    │   └── FormatVersion ·
    ├── ValueNotJournalable             a value cannot be serialized
    │   └── PayloadTooLarge ·
    ├── RunHalted                       a run needs an operator or a code fix
    │   └── LimitReached
    ├── RunWaiting
    │   └── RunPaused ·
    ├── RunStopped
    ├── RunCancelledError
    ├── InputsQueued
    ├── OutcomeUnknown                  raised by a tool or step: the effect may have happened
    ├── NotStarted                      raised by a tool or step: the effect did not happen
    ├── ModelError                      a model request failed
    ├── InvalidProof                    a proof is unreadable or does not hold; see `reason`
    ├── InvalidInput ·
    ├── NotRecorded ·
    ├── AnswerStopped ·
    └── Failure                         raised by your code to fail the run permanently
        ├── ToolError
        │   └── AlreadyDone
        ├── RunFailed
        ├── SagaAborted
        └── InvalidOutput ·

    Signal (BaseException)
    ├── Settled ·                       the task message needs no more work
    │   ├── Fenced
    │   ├── Stale ·
    │   ├── Committed ·
    │   ├── RestartLimit ·
    │   └── CancelSignal ·
    ├── RollingBack ·
    └── Paused ·                        the run is suspended inside a turn
        ├── ResumeHalt
        ├── QuestionPending
        ├── Sleeping
        └── HaltSignal ·
"""

from __future__ import annotations

from collections.abc import Sequence

from agentbook.base.halt_messages import (
    NEW_ID_REPEATS,
    Known,
    describe_unknown,
    halt_message,
    handle_code,
    how_to_raise_limit,
    how_to_resolve,
)
from agentbook.base.notices import how_to_answer, one_message

TYPE_CHECKING = False  # importing `typing` would take most of the time of ``import agentbook``
if TYPE_CHECKING:
    from typing import Literal

    JournalReason = Literal[
        "journal_error",
        "replay_mismatch",
        "call_limit",
        "concurrent_use",
        "journal_truncated",
        "journal_unavailable",
        "journal_full",
        "format_version",
    ]
    RejectionReason = Literal[
        "ended",
        "run_conflict",
        "held_elsewhere",
        "moved_on",
        "inputs_full",
        "wrong_answer",
        "already_answered",
        "answer_too_late",
        "not_halted",
        "not_stoppable",
        "halt_in_flight",
        "halt_too_young",
        "has_returned",
        "already_resolved",
        "shared_key",
    ]
    ProofReason = Literal["unreadable", "wrong_key", "bad_signature", "not_included", "wrong_arguments"]
    ServerReason = Literal[
        "server_error", "server_not_found", "server_too_old", "jetstream_disabled", "store_unavailable"
    ]

__all__ = [
    "AgentbookError",
    "AlreadyDone",
    "AnswerInDoubt",
    "ConfigError",
    "Failure",
    "Fenced",
    "InputsQueued",
    "InvalidProof",
    "JournalError",
    "LimitReached",
    "ModelError",
    "NotFound",
    "NotStarted",
    "OperationRejected",
    "OutcomeUnknown",
    "QuestionPending",
    "ReplayMismatch",
    "ResumeHalt",
    "RunCancelledError",
    "RunFailed",
    "RunHalted",
    "RunNotFound",
    "RunStopped",
    "RunWaiting",
    "SagaAborted",
    "ServerError",
    "Signal",
    "Sleeping",
    "StepMismatch",
    "ToolError",
    "UsageError",
    "ValueNotJournalable",
]


def _render_traceback(error: BaseException) -> list[str]:
    """Return the lines that IPython shows for an exception that has this function as `_render_traceback_`."""
    from agentbook.base import tracebacks  # deferred to keep ``import agentbook`` fast

    return tracebacks.rendered(error)


def _reduce(self: BaseException) -> tuple[object, ...]:
    """Pickle an exception without calling its ``__init__``, whose parameters differ from its ``args``."""
    from functools import partial

    return partial(type(self).__new__, type(self)), self.args, vars(self)


NEW_BOOK_FORGETS = "a new book forgets the old one's effect keys, so a once= payment can be made again"
"""The warning that belongs to any advice that leads from a book to a new one."""


class AgentbookError(Exception):
    """Base class of all errors that agentbook raises."""

    _render_traceback_ = _render_traceback
    __reduce__ = _reduce

    def __str__(self) -> str:
        # A message from user code is recorded and read by models, so it is not escaped or indented.
        from_user = type(self) in (Failure, NotStarted, OutcomeUnknown) or not self.__module__.startswith("agentbook.")
        return super().__str__() if from_user else one_message(super().__str__())


class ConfigError(AgentbookError):
    """A setting, id or declaration is invalid, or an optional dependency is missing. Nothing was written."""


class MissingExtra(ConfigError):
    """An optional dependency is not installed. `extra` names the package extra that provides it."""

    def __init__(self, what: str, extra: str) -> None:
        super().__init__(f"{what} needs agentbook's extra {extra!r}. {_installation_advice(extra)}")
        self.extra = extra


def _installation_advice(extra: str) -> str:
    """Say how to install the packages of an extra.

    The command names those packages, and not agentbook, which may have come from a clone or a wheel. An index may
    have no package of that name, or a stranger's.
    """
    from importlib import metadata  # lazy: it is slow to import

    try:
        requirements = metadata.requires("agentbook") or []
    except metadata.PackageNotFoundError:
        return "Install agentbook with that extra."
    packages: list[str] = []
    for requirement in requirements:
        package, _, marker = requirement.partition("; ")
        # This leaves out pygraphviz, whose marker also lists platforms. A graph that needs it has its own advice.
        if marker in (f"extra == '{extra}'", f'extra == "{extra}"'):
            packages.append(f'"{package}"')
    return f"Run: pip install {' '.join(packages)}"


class UsageError(AgentbookError):
    """A valid call was made in the wrong place or state. The message says what to do instead."""


class AnswerInDoubt(UsageError):
    """Finished work has run again, and only you can tell whether its recorded answer still holds.

    The message says what differs, and how to keep or update the answer. No effect was repeated.

    Attributes:
        runs: the ids of the runs whose answers are in doubt.
    """

    def __init__(self, message: str, runs: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.runs = list(runs)


class NotFound(UsageError):
    """An agent, run, step, input or question does not exist."""


class RunNotFound(NotFound):
    """The book has no run with this id."""


class OperationRejected(AgentbookError):
    """The current state of a run does not allow the operation. Nothing was written.

    Attributes:
        reason: A code for programs. The HTTP API returns the same value as ``code``.

            - ``ended``: the run has ended, or was purged.
            - ``run_conflict``: the run id belongs to a run with a different agent or input.
            - ``held_elsewhere``: another live process holds the run.
            - ``moved_on``: the run has changed since the caller read its `Run.revision`.
            - ``inputs_full``: the run has `Settings.max_queued_inputs` unread inputs.
            - ``wrong_answer``: the answer does not match the question's schema.
            - ``already_answered``, ``already_resolved``: a different decision is recorded, and remains valid.
            - ``answer_too_late``: the question has timed out.
            - ``not_halted``: the run or call is not halted.
            - ``not_stoppable``: the run is not a conversation whose answer can be stopped.
            - ``halt_in_flight``: a worker is executing the run, or a process is still executing the call.
            - ``halt_too_young``: the call is younger than ``min_age`` and may still be running.
            - ``has_returned``: the call has returned, so it can only be resolved with a value.
            - ``shared_key``: the caller's token is for one run, and the call's effect key concerns another run too.
    """

    def __init__(self, message: str, reason: RejectionReason) -> None:
        super().__init__(message)
        self.reason: RejectionReason = reason


class RunEnded(OperationRejected):
    """The run has ended, so nothing can be added to it."""

    def __init__(self, message: str) -> None:
        super().__init__(message, "ended")


class HeldElsewhere(OperationRejected):
    """Another live process holds the run. `holder` describes that process, for example ``kernel 4188``."""

    def __init__(self, run: str, holder: str) -> None:
        super().__init__(
            f"Run {run} is held by {holder}. Watch it with book.attach({run!r}), "
            "or pass takeover=True to fence that process and take the run over.",
            "held_elsewhere",
        )
        self.run = run
        self.holder = holder


class ServerError(AgentbookError):
    """The NATS server cannot be started, reached or used.

    Attributes:
        reason: ``server_not_found`` (no server answers, or no server binary is installed), ``server_too_old``,
            ``jetstream_disabled``, ``store_unavailable`` (the server's store cannot be used), or ``server_error``
            for any other cause.
    """

    def __init__(self, message: str, reason: ServerReason = "server_error") -> None:
        super().__init__(message)
        self.reason: ServerReason = reason


class JournalError(AgentbookError):
    """The journal of a run cannot be read, replayed or written.

    Attributes:
        reason: A code for programs.

            - ``journal_unavailable``: the server did not answer within `Settings.append_deadline`. Try again.
            - ``journal_full``: the server's storage is full.
            - ``journal_truncated``: records of the run are missing, so it cannot be resumed safely.
            - ``format_version``: the data was written in a format that this version cannot read.
            - ``replay_mismatch``: see `ReplayMismatch`.
            - ``call_limit``: a turn made more than `Settings.max_calls` calls.
            - ``concurrent_use``: two tasks used one `Journal` at the same time.
            - ``journal_error``: any other cause.
    """

    reason: JournalReason = "journal_error"

    def __init__(self, message: str, reason: JournalReason | None = None) -> None:
        super().__init__(message)
        self.reason = reason or self.reason


class ReplayMismatch(JournalError):
    """During replay, the code made a different call from the one that is recorded at the same position.

    Either the code is not deterministic, or it has changed since the run started. The run halts.

    Attributes:
        position: The position of the call, such as ``2.1``.
        recorded: A description of the recorded call.
        attempted: A description of the call that the code made.
    """

    reason = "replay_mismatch"

    def __init__(self, position: str, recorded: str, attempted: str, run: str) -> None:
        super().__init__(
            f"Non-deterministic replay at position {position}:\n"
            f"  recorded:  {recorded}\n"
            f"  attempted: {attempted}\n"
            "  The code has changed since the turn started, or it depends on the time, a random number or a global.\n"
            f"  Restore the old code and call {handle_code(run)}.resume(), or restart the turn with .retry()."
        )
        self.position = position
        self.recorded = recorded
        self.attempted = attempted


class StepMismatch(ReplayMismatch):
    """An unsafe call was not started, because it might repeat or replace a recorded call.

    Say what changed with `Run.override`, or restore the original code.

    Attributes:
        recorded: The name of the recorded step.
        attempted: The name of the call that was not started. Empty if the code ended without the recorded step.
        abandoned: True if a timeout, a cancellation or a halt hid the recorded step's result.
        equal: True if the code has called the recorded step again, with equal arguments.
        arguments: The redacted arguments of the refused step, one ``name=value`` per line.
        run: The run id, once the error has left a ``book.run`` block. Otherwise empty.
    """

    def __init__(
        self,
        message: str,
        recorded: str,
        attempted: str,
        *,
        abandoned: bool = False,
        equal: bool = False,
        arguments: str = "",
    ) -> None:
        JournalError.__init__(self, message)  # `ReplayMismatch` would build the message of a positional call
        self.position = recorded
        self.recorded = recorded
        self.attempted = attempted
        self.abandoned = abandoned
        self.equal = equal
        self.arguments = arguments
        self.run = ""


class JournalTruncated(JournalError):
    """Records of the run are missing, so it cannot be resumed safely."""

    reason = "journal_truncated"


class JournalUnavailable(JournalError):
    """The server did not confirm or reject a write before the deadline."""

    reason = "journal_unavailable"


class JournalFull(JournalError):
    """The journal's stream is full."""

    reason = "journal_full"


class FormatVersion(JournalError):
    """A book, file, record or snapshot has a format that this version cannot read."""

    reason = "format_version"


class ValueNotJournalable(AgentbookError):
    """A value is too large to store, or cannot be serialized and restored with the same type.

    Attributes:
        path: The offending part of the value, for example ``result.items[3].when``.
        reason: A description of the problem.
    """

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"{path} cannot be journaled: {reason}")
        self.path = path
        self.reason = reason


class PayloadTooLarge(ValueNotJournalable):
    """A serialized value has `size` bytes, which is more than `limit`."""

    def __init__(
        self,
        path: str,
        size: int,
        limit: int,
        advice: str = "raise the server's max_payload",
        *,
        by: str = "the server",
    ) -> None:
        super().__init__(
            path,
            f"it is {size:,} bytes, but {by} accepts {limit:,}. "
            f"Return less data, store the value elsewhere and return a reference, or {advice}.",
        )
        self.size = size
        self.limit = limit


class InvalidProof(AgentbookError):
    """`verify` has rejected a proof. Nothing in that proof can be trusted.

    Attributes:
        reason: A code for programs.

            - ``unreadable``: the file is missing, truncated, too large or not a proof.
            - ``wrong_key``: none of the given keys has signed it.
            - ``bad_signature``: the signed checkpoint was changed.
            - ``not_included``: the statement or its audit path was changed.
            - ``wrong_arguments``: the proof is authentic, but its step had other arguments.
    """

    def __init__(self, message: str, reason: ProofReason) -> None:
        super().__init__(message)
        self.reason: ProofReason = reason


class RunHalted(AgentbookError):
    """A run is halted: it needs an operator's decision or a code fix before it can resume.

    Attributes:
        run: The run id.
        cause: A description of what halted the run.
        halt: The call to pass to `Run.resolve`, if the run halted on an unknown outcome. Otherwise None.
    """

    def __init__(self, run: str, cause: str, halt: ResumeHalt | None = None, *, summary: str = "") -> None:
        text = summary or cause
        if halt is not None:
            advice = how_to_resolve(run, halt.subject, halt.key, halt.known)
            text += f"\n{advice} See also `agentbook pending`."
        super().__init__(halt_message(run, text))
        self.run = run
        self.cause = cause
        self.halt = halt


class LimitReached(RunHalted):
    """A run halted at a limit on its turns, time or budget.

    Call `Run.resume` with a higher limit to continue the run, or `Run.fail` to end it.

    Attributes:
        reason: The limit, as a parameter of `Run.resume`: ``max_iterations``, ``timeout``, ``max_duration``,
            ``max_tokens``, ``max_cost`` or ``max_model_calls``.
        limit: The value of the limit. Times are in seconds, costs in US dollars.
        reached: The amount used, including sub-agents. None if the model does not report its usage.
        owner: The id of the run that has the limit: this run or one of its sub-agents.
    """

    def __init__(self, run: str, cause: str, reason: str, limit: float, reached: float | None, owner: str) -> None:
        super().__init__(run, cause, summary=f"{cause}\n{how_to_raise_limit(run, reason, limit, reached)}")
        self.reason = reason
        self.limit = limit
        self.reached = reached
        self.owner = owner


class RunWaiting(AgentbookError):
    """A run is waiting for an answer, an input or a timer. Raised by ``run.wait(until="pause")``.

    For a run that is paused because its cell was interrupted, a plain ``run.wait()`` raises it too.

    Attributes:
        run: The run id.
        waiting_for: A description of the wait, for example ``for an answer``.
        questions: The ids of the open questions, to pass to `Run.answer`, and of the open approvals, for `Run.approve`.
    """

    def __init__(self, run: str, waiting_for: str, questions: Sequence[str] = (), advice: str = "") -> None:
        message = f"Run {run} is waiting {waiting_for}".rstrip()
        if advice:
            message += f". {advice}"
        super().__init__(message)
        self.run = run
        self.waiting_for = waiting_for
        self.questions = tuple(questions)


class RunPaused(RunWaiting):
    """A run waits for the user to continue it, because its cell was interrupted. Every `Run.wait` raises this."""

    def __init__(self, run: str) -> None:
        super().__init__(run, "for you to continue it")
        advice = f"To continue, run that cell again, or call {handle_code(run)}.resume()."
        self.args = (f"Run {run} is paused, because its cell was interrupted. {advice}",)


class RunStopped(AgentbookError):
    """A conversation has no answer, because it was stopped. Raised by `Run.wait` until a message continues it.

    Attributes:
        run: The run id.
    """

    def __init__(self, run: str, advice: str = "") -> None:
        send = f'{handle_code(run)}.follow_up("Continue."), or `%followup --run {run} Continue.` in a notebook'
        advice = advice or f"To continue, send a message: {send}."
        super().__init__(f"The answer of run {run} was stopped. {advice}")
        self.run = run


class RunCancelledError(AgentbookError):
    """A run was cancelled. Raised by `Run.wait` once the run has ended.

    Attributes:
        run: The run id.
        reason: The reason that was passed to `Run.cancel`, or None.
        uncompensated: The calls of the run's sagas whose effects remain.
    """

    def __init__(self, run: str, reason: str | None = None, uncompensated: Sequence[str] = ()) -> None:
        message = f"Run {run} was cancelled"
        if reason:
            message += f": {reason}"
        if uncompensated:
            message += f"; not compensated: {', '.join(uncompensated)}"
        super().__init__(message)
        self.run = run
        self.reason = reason
        self.uncompensated = tuple(uncompensated)


class InputsQueued(AgentbookError):
    """A handler asked to wait for an input while inputs are queued. Read them with `TaskContext.place_inputs` first."""


class OutcomeUnknown(AgentbookError):
    """Raise this in a tool or step if its effect may or may not have happened, for example after a timeout.

    The caller of a step with ``on_unknown="raise"`` receives this error instead of a halt.

    Attributes:
        returned: True if agentbook has raised the error, because the call's result cannot be stored.
    """

    returned = False


def result_not_stored(problem: str) -> OutcomeUnknown:
    """Return the error of a call that has returned. It is no subclass, because replay reads the recorded class name."""
    error = OutcomeUnknown(f"it returned, but {problem}")
    error.returned = True
    return error


class NotStarted(AgentbookError):
    """Raise this in a tool or step if its effect certainly did not happen. A retry policy retries such a step."""


class ModelError(AgentbookError):
    """A model request failed, or its response was truncated. No response is recorded.

    The run halts when all retries and fallback models have failed. Resuming the run sends the request again.
    A custom model can raise this error, too.

    Attributes:
        retriable: True if the same request may succeed later. Such a request is retried; see `ProviderModel`.
        retry_after: The delay that the provider asked for, in seconds, or None.
        status: The HTTP status code, or None.
    """

    def __init__(
        self, message: str, *, retriable: bool = False, retry_after: float | None = None, status: int | None = None
    ) -> None:
        super().__init__(message)
        self.retriable = retriable
        self.retry_after = retry_after
        self.status = status


class InvalidInput(AgentbookError, ValueError):
    """The arguments of a call do not match the tool's parameters. The tool was not started."""


class NotRecorded(AgentbookError):
    """A recording has no response for a request. `changed` is the difference, or empty if the recording has ended."""

    def __init__(self, message: str, changed: str = "") -> None:
        super().__init__(message)
        self.changed = changed


class Failure(AgentbookError):
    """Raise this, or a subclass, to fail a run permanently. The run ends and is not retried.

    Any other exception from a model, workflow or handler is treated as a bug: the run halts, and can be resumed once
    the code is fixed. An exception from a tool, of any class, is the result of that call and does not end the run.

    Example:
        >>> class CardDeclined(Failure): ...
    """


class AnswerStopped(AgentbookError):
    """The user has stopped the answer, so the loop of another library's agent may not send another request."""

    note = "The user stopped this answer. Do not continue it unless the user asks you to."
    """The message that ends the stopped answer in the conversation."""

    def __init__(
        self, message: str = "The answer was stopped, but the agent did not handle that. Resume the run, or cancel it."
    ) -> None:
        super().__init__(message)


class ToolError(Failure):
    """The recorded form of an exception from a tool or step. Replay raises the same error again.

    Attributes:
        type: The class name of the original exception.
        message: The message of the original exception.
    """

    def __init__(self, type: str, message: str) -> None:  # noqa: A002 - the name of the record's field
        super().__init__(f"{type}: {message}")
        self.type = type
        self.message = message


class AlreadyDone(ToolError):
    """A call was not executed, because its effect key was used with other arguments, or by a run that was purged."""

    def __init__(self, message: str) -> None:
        super().__init__("AlreadyDone", message)


class RunFailed(Failure):
    """A run has failed permanently. Raised by `Run.wait`.

    Attributes:
        run: The run id.
        error_type: The class name of the exception that failed the run.
        error_message: The message of that exception.
        reason: The limit at which the run was ended, for example ``timeout``, or None.
        location: The innermost frame of user code in the traceback, for example
            ``billing.py:12, in answer: return rates[currency]``, or None.
    """

    def __init__(
        self,
        run: str,
        error_type: str,
        error_message: str,
        reason: str | None = None,
        location: str | None = None,
        *,
        agent: str | None = None,
    ) -> None:
        subject = f"Run {run}" if agent is None else f"Agent {agent}"
        message = f"{subject} failed: {error_type}: {error_message}"
        if location:
            message += f" · raised at {location}"
        is_child = "~" in run  # its parent chooses its id, and the parent's model may read this message
        if not is_child:
            message += (
                f" (see run.timeline, or `agentbook show {run}`. If no step was compensated, try again with "
                f"{handle_code(run)}.fork(at=…, code=…). {NEW_ID_REPEATS})"
            )
        super().__init__(message)
        self.run = run
        self.error_type = error_type
        self.error_message = error_message
        self.reason = reason
        self.location = location


class SagaAborted(Failure):
    """A saga failed and was rolled back. ``__cause__`` is the error that failed it.

    A call is listed by the name of its step or tool, such as ``hotel``. If several calls have the same tool, their
    positions come first, as in ``2.1 hotel`` or ``stay/2.1 hotel``.

    Attributes:
        run: The run id.
        saga: The name of the saga, or None if the whole run of an agent is the saga.
        compensated: The calls that were compensated, in the order of compensation.
        uncompensated: The calls whose effects remain, because they have no compensation.
        unknown: The calls whose outcome is unknown.
        rollback_error: The exception from a compensation, or the `ResumeHalt`, that interrupted the rollback. Run the
            same code again to continue. None if the rollback is complete.
    """

    def __init__(
        self,
        run: str,
        saga: str | None = None,
        cause: str = "",
        *,
        compensated: Sequence[str] = (),
        uncompensated: Sequence[str] = (),
        unknown: Sequence[str] = (),
        rollback_error: BaseException | None = None,
    ) -> None:
        subject = f"Run {run}" if saga is None else f"Saga {saga!r} of run {run}"
        summary = f"{subject} was rolled back"
        if cause:
            summary += f": {cause}"
        parts = [summary]
        groups = {"compensated": compensated, "not compensated": uncompensated, "unknown": unknown}
        parts += [f"{label}: {', '.join(names)}" for label, names in groups.items() if names]
        if rollback_error is not None:
            parts.append(f"the rollback was interrupted, and continues when the code runs again: {rollback_error}")
        super().__init__("; ".join(parts))
        self.run = run
        self.saga = saga
        self.compensated = tuple(compensated)
        self.uncompensated = tuple(uncompensated)
        self.unknown = tuple(unknown)
        self.rollback_error = rollback_error


class InvalidOutput(Failure, ValueError):
    """A model's final answer does not match the agent's ``output`` type."""


class Signal(BaseException):
    """Base class of the worker's control flow. A signal is not a failure: if you catch one, raise it again."""

    _render_traceback_ = _render_traceback
    __reduce__ = _reduce

    def __str__(self) -> str:
        return one_message(super().__str__())


class Settled(Signal):
    """Signals that the worker should stop processing this task message, because no work is left for it."""


class Fenced(Settled):
    """Another worker has claimed the run, so this worker can no longer write to its journal.

    Attributes:
        run: The run id.
        by: The new holder, for example ``kernel 4188``.
        seq: The sequence number of the record that fenced this worker.
        timestamp: The time of that record (RFC 3339).
    """

    def __init__(self, run: str, by: str, seq: int, timestamp: str) -> None:
        super().__init__(f"This worker is fenced: {by} took over run {run} at record {seq} ({timestamp})")
        self.run = run
        self.by = by
        self.seq = seq
        self.timestamp = timestamp


class Stale(Settled):
    """The task message is obsolete: a later turn, attempt or dispatch has started."""


class Committed(Settled):
    """The turn already ended with the commit or pause record at `seq`. The worker only republishes the turn's event."""

    def __init__(self, seq: int) -> None:
        super().__init__(f"The turn is already committed at record {seq}")
        self.seq = seq


class RestartLimit(Settled):
    """Workers claimed the run `limit` times in a row without progress. The commit at `seq` records the failure."""

    def __init__(self, seq: int, limit: int) -> None:
        super().__init__(f"The restart limit is reached: the run was claimed {limit} times in a row without progress")
        self.seq = seq
        self.limit = limit


class CancelSignal(Settled):
    """Stops the code of a cancelled run. The caller of `Run.wait` gets `RunCancelledError` instead."""


class RollingBack(Signal):
    """The run's saga is being rolled back, so no new call may start."""


class Paused(Signal):
    """The run is suspended inside a turn, and has no holder until it resumes.

    Workflows and tools never see these signals: their `await` returns when the run resumes. Code in a ``book.run``
    block sees only `ResumeHalt`.

    Attributes:
        seq: The sequence number of the pause record, or 0 if none is stored yet.
        together: All signals that the pause covers, if there are several.
    """

    seq = 0
    together: tuple[Paused, ...] = ()


class ResumeHalt(Paused):
    """The outcome of an unsafe call is unknown. An operator or a reconciler must record it with `Run.resolve`.

    Attributes:
        run: The id of the run that made the call.
        subject: The id of the call, to pass to `Run.resolve`.
        key: The idempotency key that external services received. Look the call up there by this key.
        name: The name of the tool or step.
        cause: Why the outcome is unknown.
        known: ``returned`` if the call has happened, but its result could not be stored. ``not_executed`` if it only
            shares the unknown outcome of another call with its effect key. Otherwise None.
        input: The arguments of the call.
        attempted_at: The time at which the call started (RFC 3339).
        partial: The chunks that the call had emitted.
        seq: The sequence number of the pause record.
    """

    def __init__(
        self,
        run: str,
        subject: str,
        name: str,
        cause: str = "",
        *,
        input: object = None,  # noqa: A002 - the name of the record's field
        attempted_at: str = "",
        partial: Sequence[object] = (),
        seq: int = 0,
        key: str = "",
        known: Known | None = None,
    ) -> None:
        problem = describe_unknown(name, cause, known)
        advice = how_to_resolve(run, subject, key or subject, known)
        super().__init__(halt_message(run, f"{problem}\n{advice} Then run the code again."))
        self.known: Known | None = known
        self.run = run
        self.subject = subject
        self.key = key or subject
        self.name = name
        self.cause = cause
        self.input = input
        self.attempted_at = attempted_at
        self.partial = tuple(partial)
        self.seq = seq


class QuestionPending(Paused):
    """The run is waiting for a user's answer or approval.

    Attributes:
        run: The run id.
        question: The id of the question, to pass to `Run.answer`.
        prompt: The text of the question.
        seq: The sequence number of the pause record. 0 in a ``book.run`` block, which records no pause.
    """

    def __init__(self, run: str, question: str, prompt: str) -> None:
        super().__init__(f"Run {run} is waiting for an answer to {question!r}: {prompt} {how_to_answer(run, question)}")
        self.run = run
        self.question = question
        self.prompt = prompt


class Sleeping(Paused):
    """The run is waiting for a durable timer.

    Attributes:
        run: The run id.
        name: The name of the sleep.
        until: The time at which the run resumes (RFC 3339).
        seq: The sequence number of the pause record.
    """

    def __init__(self, run: str, name: str, until: str) -> None:
        super().__init__(f"Run {run} is sleeping ({name}) until {until}")
        self.run = run
        self.name = name
        self.until = until


class HaltSignal(Paused):
    """Halts the run until an operator resumes it. The caller of `Run.wait` gets `RunHalted` instead.

    Attributes:
        run: The run id.
        cause: A description of what halted the run.
        over: The `Overrun`, if the run has reached a limit.
        mismatch: The `Mismatch`, if an unsafe call was refused.
        error: The exception, if the run's code has raised one.
    """

    error: Exception | None = None

    def __init__(self, run: str, cause: str, *, over: object = None, mismatch: object = None) -> None:
        super().__init__(f"Run {run} is halted: {cause}")
        self.run = run
        self.cause = cause
        self.over = over
        self.mismatch = mismatch
