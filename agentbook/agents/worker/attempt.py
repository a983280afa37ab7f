"""Call a handler, and guarantee that its turn ends with a record or a signal.

This module decides what an exception in user code means. A declared `Failure` fails the run, a retry policy starts
another attempt, and anything else halts the run until the code is fixed. After the last attempt of a policy, a workflow
or a handler fails, and an agent halts.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import cast

from agentbook.agents.worker.restart_advice import how_to_restart
from agentbook.agents.worker.time_limits import in_time
from agentbook.agents.worker.turn import Turn
from agentbook.base.errors import (
    AgentbookError,
    Failure,
    JournalError,
    JournalFull,
    JournalUnavailable,
    ModelError,
    NotRecorded,
    NotStarted,
    Paused,
    RunEnded,
    Signal,
    UsageError,
)
from agentbook.base.halt_messages import (
    DETAIL,
    EXPIRED_DEADLINE,
    WithoutMessages,
    handle_code,
    how_to_declare,
    how_to_drop_messages,
)
from agentbook.base.optional_libraries import loaded_class
from agentbook.base.provider_errors import is_outage, is_permanent, is_refusal, retry_after_of
from agentbook.durable.calls.approval_decision import DroppedCall
from agentbook.durable.calls.holds import halt_for_other_run
from agentbook.durable.calls.replay.code_tasks import is_cancelled
from agentbook.durable.calls.replay.escaped_errors import Escape
from agentbook.durable.journal.error_locations import is_raised_in_cell, place_in_user_code
from agentbook.durable.journal.error_outcomes import with_transport_cause
from agentbook.durable.journal.fold import NamedStep
from agentbook.durable.journal.records import ErrorInfo
from agentbook.durable.journal.tool_results import as_written, error_info, errors_in
from agentbook.durable.journal.unknown_outcomes import halted_by_error, shown_name, start_of, unpaused_halt
from agentbook.durable.journal.wrapped_errors import redactor_for
from agentbook.models.api_keys import without_keys
from agentbook.models.model import is_forced

log = logging.getLogger(__name__)

_FIRST_MESSAGE_REFUSED = "If the first message is the cause, edit its cell or start a new run. Otherwise fix the error."


async def attempt(turn: Turn, handler: Callable[[Turn], Awaitable[None]]) -> None:
    """Call a handler for one attempt of a turn. An exception from the handler fails the attempt or halts the run.

    Raises:
        Signal: The turn has paused, was ended from outside, or belongs to another holder.
        JournalError: The journal cannot be written. The task is redelivered later.
    """
    with turn.redactor.activated():
        await in_time(turn, partial(_attempt, turn, handler))


async def _attempt(turn: Turn, handler: Callable[[Turn], Awaitable[None]]) -> None:
    try:
        await _call(turn, handler)
    except (JournalUnavailable, JournalFull):
        raise
    except JournalError as error:
        # A code change or an operator can resolve this, so no attempt is used up.
        if turn.claim.id is None:
            raise
        if not await _is_late(turn, error):
            mismatch = error.mismatch if isinstance(error, DroppedCall) else None
            await turn.halt(error, _explain_journal_error(turn, error), mismatch=mismatch)
    except RunEnded as error:
        # The run that ended may be this one, or another that the handler uses.
        await turn.heartbeat()
        await end_raised(turn, error)
    except asyncio.CancelledError as error:
        if is_cancelled():
            raise
        await end_raised(turn, error)
    except Signal as signal:
        halt = halt_for_other_run(signal, turn.run)
        if halt is None:
            raise
        if not await _is_late(turn, signal):
            await turn.halt(signal, halt.cause, error_info(signal))
    except BaseException as error:  # noqa: BLE001 - whatever user code raises is recorded
        # SystemExit and KeyboardInterrupt too: they would end the loop that every other run uses.
        await end_raised(turn, error)
    else:
        if not await turn.events.conclude():
            await _end(turn, UsageError("The handler returned without calling complete(), fail() or continue_()."))


async def _call(turn: Turn, handler: Callable[[Turn], Awaitable[None]]) -> None:
    try:
        await turn.run_code(handler)
    except BaseException as error:
        if turn.code.suspended and isinstance(error, Paused):
            raise  # nothing is in flight, and the code will resume from here
        try:
            if turn.workflow is not None and not is_cancelled() and _needs_outcomes(turn, error):
                # Cancelling an unsafe step would leave an unknown outcome for an operator to resolve.
                await turn.workflow.drain()
        finally:
            await turn.cancel_steps()
        raise


async def end_raised(turn: Turn, error: BaseException) -> None:
    if not await _is_late(turn, error):
        await _end(turn, error)


async def _end(turn: Turn, error: BaseException) -> None:
    run = turn.task.snapshot
    may_go_on = run.step.retry is None or turn.attempt < run.step.retry.max_attempts
    workflow = None if run.what == "agent" else turn.workflow
    advice = ""
    if workflow is not None and not (_is_declared(error) or _undoes(turn)):
        is_doubtful = bool(workflow.doubtful_steps(error))  # the run then outlasts its retry policy
        escape = await workflow.note_escaped(error) if may_go_on or is_doubtful else Escape()
        advice = escape.advice
        # The next execution asks a step's reconciler.
        if escape.unknown and not (advice or (may_go_on and all(start_of(step).reconciles for step in escape.unknown))):
            raise await _halt_at(turn, error, escape.unknown)
    if not (advice or _halts_run(turn, error)):
        retriable = _is_retriable(error)
        pause = _requested_pause(error) if retriable else None
        await turn.fail(error, retriable=retriable, retry_after=pause)
        return
    log.info("Run %s is halted because its code raised an exception", turn.run, exc_info=error)
    info = error_info(error)
    where = place_in_user_code(info)
    cause = f"{info.type}: {info.message}".removesuffix(": ")
    explained = with_transport_cause(cause, error)
    if explained != cause:
        cause = redactor_for(error).text(without_keys(explained, {}))
    if where:
        cause += f"{DETAIL}raised at {where}"
    if isinstance(error, NotRecorded) and is_forced():  # it has its own advice, and no test resumes a run
        await turn.halt(error, cause, info)
        return
    doubtful = next(iter(turn.workflow.doubtful_steps(error)), None) if turn.workflow else None
    in_doubt = start_of(doubtful).name if doubtful else None
    if advice:
        await turn.halt(error, f"{cause}\n{advice}", info, in_doubt=in_doubt)
        return
    problem = f"{cause}\n{await _how_to_fix(turn, error, info, doubtful)}"
    cause = f"{problem}\nThen {how_to_restart(turn.root)}."
    if in_doubt and run.what == "agent" and turn.root.run == turn.run:
        retry = f"{handle_code(turn.run)}.retry({in_doubt!r})"
        cause = f"{problem}\nTo run it again, if it did not happen: {retry}"
        cause += f"\nTo tell the model about the error instead, {how_to_restart(turn.root)}."
    without = await _without_messages(turn)
    if without:
        cause += how_to_drop_messages(turn.run, without)
    await turn.halt(error, cause, info, problem=problem, without=without, in_doubt=in_doubt)


async def _halt_at(turn: Turn, error: BaseException, steps: Sequence[NamedStep]) -> Paused:
    """Halt the run until the user has resolved the steps whose doubtful errors have left the code."""
    log.info("Run %s is halted because a step raised an exception", turn.run, exc_info=error)
    await turn.cancel_steps()
    journal = await turn.journal()
    return await journal.block([unpaused_halt(halted_by_error(step), brief=True) for step in steps])


def _explain_journal_error(turn: Turn, error: JournalError) -> str:
    cause = f"{type(error).__name__}: {as_written(error)}"
    if error.reason in ("replay_mismatch", "journal_truncated"):  # these have another way on, and name it
        return cause
    return f"{cause}\nOnce that is fixed, {how_to_restart(turn.root)}."


async def _how_to_fix(turn: Turn, error: BaseException, info: ErrorInfo, doubtful: NamedStep | None) -> str:
    if any(EXPIRED_DEADLINE in getattr(inner, "__notes__", ()) for inner in (*errors_in(error), error.__cause__)):
        return EXPIRED_DEADLINE
    if any(map(is_refusal, errors_in(error))) and await _is_at_first_message(turn):
        return _FIRST_MESSAGE_REFUSED
    if all(map(is_outage, errors_in(error))):
        return "Wait until the provider accepts requests again. Completed calls are not repeated."
    if isinstance(error, loaded_class("pydantic_ai.exceptions", "ModelConnectionError")):
        return "Check that the model's server is running and reachable. Completed calls are not repeated."
    if isinstance(error, loaded_class("pydantic_ai.exceptions", "OutputRetriesExceeded")):
        return "The model gave no valid answer. A resume asks again. You can first change the model or raise `retries`."
    # An agent keeps the functions that it was created with, so rerunning the fixed cell alone has no effect.
    is_agent_in_cell = turn.task.snapshot.what == "agent" and is_raised_in_cell(info)
    again = " (also rerun the cell that creates the agent)" if is_agent_in_cell else ""
    if doubtful is not None:
        return (
            f"Fix the error{again}. {shown_name(start_of(doubtful))} may have taken effect before it, so it does not "
            f"run again by itself; {how_to_declare(info.type)}."
        )
    return f"Fix the error{again}. Completed calls are not repeated."


async def _is_at_first_message(turn: Turn) -> bool:
    """Return True if an agent has not yet reacted to its first message, which cannot be withdrawn."""
    if turn.task.snapshot.what != "agent" or turn.root.run != turn.run or turn.claim.id is None:
        return False
    journal = await turn.journal()
    iteration = journal.writer.place.iteration
    return iteration == 0 and not journal.writer.fold.has_reacted(iteration)


async def _without_messages(turn: Turn) -> WithoutMessages | None:
    if turn.state.may_drop_message and turn.root.run == turn.run:
        return "stop"
    if turn.claim.id is None:
        return None
    journal = await turn.journal()
    return journal.writer.fold.unread_inputs()  # all of them, because nothing shows which one caused the error


def _halts_run(turn: Turn, error: BaseException) -> bool:
    """Return True if the error halts the run, so that fixed code can resume the same attempt.

    In a saga every error fails the run instead, because users rely on the compensations running.
    """
    if isinstance(error, Signal | JournalError) or _is_declared(error) or _undoes(turn):
        return False
    run = turn.task.snapshot
    if run.step.retry is None:
        return True
    if turn.attempt < run.step.retry.max_attempts:
        return not _is_retriable(error)
    # A failed conversation accepts no further message, so an outage that outlasts the attempts must not end it.
    return run.what == "agent"


def _undoes(turn: Turn) -> bool:
    """Return True if a failure of this turn triggers compensation: inside a saga, or during a rollback."""
    run = turn.task.snapshot
    is_marked = run.step.saga if turn.workflow is None else turn.workflow.within_saga
    return is_marked or run.saga or turn.task.undoing is not None


def _needs_outcomes(turn: Turn, error: BaseException) -> bool:
    """Return True if a later resume, retry or rollback needs the results of the steps in flight at this error."""
    if halt_for_other_run(error, turn.run) is not None:
        return True
    return not isinstance(error, Signal | JournalError) and (_undoes(turn) or not _is_declared(error))


def _is_retriable(error: BaseException) -> bool:
    """Return True if another attempt may help. agentbook's own errors are deterministic."""
    if all(map(is_permanent, errors_in(error))):  # a group may have the errors of a model and of its fallbacks
        return False
    return isinstance(error, ModelError | NotStarted) or not isinstance(error, AgentbookError)


def _requested_pause(error: BaseException) -> float | None:
    """Return the longest Retry-After in an error. A group may have one of a model and of each of its fallbacks."""
    pauses = map(retry_after_of, errors_in(error))
    return max((pause for pause in pauses if pause is not None), default=None)


def _is_declared(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_declared, cast("BaseExceptionGroup[BaseException]", error).exceptions))  # pyright: ignore[reportUnnecessaryCast]
    return isinstance(error, Failure)


async def _is_late(turn: Turn, error: BaseException) -> bool:
    """Return True if the turn ended before its code raised. The recorded ending is kept, and the error is logged."""
    late = await turn.events.conclude()
    if late:
        log.warning(
            "Run %s: ignored an exception that the handler raised after its turn had ended: %r", turn.run, error
        )
    return late
