"""Create a run, or attach to the run that has its id. An id that was used for other work, or purged, is refused."""

from __future__ import annotations

import json

from pydantic import JsonValue

from agentbook.base.codec import digest, same
from agentbook.base.errors import OperationRejected, RunEnded
from agentbook.base.failpoints import failpoint
from agentbook.base.ids import check_any_run_id, check_name
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.journal.redaction_notices import announce
from agentbook.durable.runs import storage
from agentbook.durable.runs.dispatching import ensure
from agentbook.durable.runs.snapshots import BLOCK_TYPE, RunSnapshot
from agentbook.durable.runs.storage import Versioned
from agentbook.durable.runs.transitions import with_clocks_started
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.streams import JOURNAL


async def start(
    connection: Connection, snapshot: RunSnapshot, redactor: Redactor | None = None, *, is_fresh_id: bool = False
) -> tuple[Versioned, bool]:
    """Create and dispatch a run, or attach to the existing run with the same id.

    Args:
        redactor: the redactor applied to the input. It may know more secrets than the one that started the run.
        is_fresh_id: the caller has just generated the id, so no earlier run can have left a journal under it.

    Returns:
        The current snapshot, and True if this call created the run.

    Raises:
        ConfigError: the id or name is not valid in a subject. Nothing was written.
        OperationRejected: (``run_conflict``) the id belongs to a run with a different agent, input or driver, or to an
            orphaned journal.
        RunEnded: the run with this id was purged.
    """
    check_any_run_id(snapshot.run)
    check_name(snapshot.what, snapshot.type)
    while True:
        leftover = None
        if not is_fresh_id:
            leftover = await _leftover_journal(connection, snapshot)
        if leftover is None:
            # This create-only write reserves the id, so exactly one of several concurrent callers creates the run.
            created = await storage.create(connection, with_clocks_started(snapshot))
            if created is not None:
                announce(snapshot.run, {}, snapshot.redacted)
                failpoint("after_save")
                await ensure(connection, created)
                return created, True
        existing = await storage.load(connection, snapshot.run)
        if existing is not None:
            stored = await storage.with_input(connection, existing.snapshot)
            if redactor is not None:
                stored = stored.model_copy(update={"input": redactor.value(stored.input)})
            attachable(stored, snapshot)
            # The process that created the run may have crashed before the effects.
            await ensure(connection, existing)
            return existing, False
        if leftover is not None:
            raise leftover


def attachable(run: RunSnapshot, requested: RunSnapshot) -> None:
    """Raise `OperationRejected` if an existing run differs from the requested one, or `RunEnded` if it was purged."""
    refuse_purged(run)
    is_named_by_cell = requested.origin is not None and requested.origin.turn == "unnamed" and requested.fork is None
    if is_named_by_cell and run.origin != requested.origin:
        raise OperationRejected(
            f"Another kernel has just started this cell as run {run.run}, so nothing was sent. To see that run, use "
            f"%chat {run.run}. To continue with this kernel's text and code, run the cell again.",
            "run_conflict",
        )
    if run.finishes:  # a program that starts the same run treats it as an ordinary one
        requested = requested.model_copy(update={"conversation": True})
    if same(run.input, requested.input):
        requested = requested.model_copy(update={"input": run.input})
    if _identity(run) != _identity(requested):
        pairs = zip(_IDENTITY, _identity(run), _identity(requested), strict=True)
        differences = " and ".join(name for name, old, new in pairs if old != new)
        if run.is_block or requested.is_block:
            differences = "way of being started"
        raise OperationRejected(
            f"Run id {run.run} is taken by a run with a different {differences}:\n  existing: {_describe(run)}\n  "
            f"requested: {_describe(requested)}\nTo continue that run, start it in the same way with the same agent "
            "and input. Use another run id only for new work: it repeats every call, including payments.",
            "run_conflict",
        )


def refuse_purged(run: RunSnapshot) -> None:
    if run.status == "purged":
        raise RunEnded(
            f"Run {run.run} was purged, and its id cannot be used again. To repeat its work, use another id."
        )


_MODES = ("conversation", "saga", "fork", "step")
_IDENTITY = ("kind", "name", "driver", "parent", "input", *(f"{mode} setting" for mode in _MODES))


def _identity(run: RunSnapshot) -> tuple[object, ...]:
    fork = None
    if run.fork is not None:
        fork = run.fork.model_dump(exclude={"calls", "from_file"})  # a running original makes further calls
    return run.what, run.type, run.driver, run.parent, digest(run.input), run.conversation, run.saga, fork, run.stepping


def _describe(run: RunSnapshot) -> str:
    source = ""
    if run.parent:
        source = f", a child of {run.parent}"
    elif run.origin:
        source = f", from {run.origin.name}"
    if run.is_block:
        if run.shown_type == BLOCK_TYPE:
            return f"a block of book.run({run.run!r}){source}"
        return f"agent {run.shown_type}, called with Durable({run.run!r}){source}"
    mode_values = _identity(run)[-len(_MODES) :]
    modes = "".join(f", with {mode}" for mode, value in zip(_MODES, mode_values, strict=True) if value)
    if run.fork is not None:
        settings = run.fork.model_dump(exclude={"calls", "from_file", "place"}, exclude_defaults=True)
        modes = modes.replace("fork", f"fork {_abbreviate(settings)}")
    return f"{run.what} {run.type} driven by a {run.driver}{source}{modes}, input {_abbreviate(run.input)}"


_SHORT = 80


def _abbreviate(value: JsonValue) -> str:
    text = json.dumps(value, ensure_ascii=False)
    if len(text) <= _SHORT:
        return text
    # Add a digest, because two long inputs may differ only in the truncated part.
    return f"{text[:_SHORT]}… ({digest(value)[:12]})"


async def refuse_leftover_journal(connection: Connection, snapshot: RunSnapshot) -> None:
    """Raise `OperationRejected` if the id has a journal but no run. A new run would replay the old run's results."""
    leftover = await _leftover_journal(connection, snapshot)
    # Load the run after the journal, because another process may have started this run in between.
    if leftover is not None and await storage.load(connection, snapshot.run) is None:
        raise leftover


async def _leftover_journal(connection: Connection, snapshot: RunSnapshot) -> OperationRejected | None:
    tail = await connection.last(JOURNAL, connection.names.journal(snapshot.run, snapshot.step_name), rare=True)
    if tail is None:
        return None
    return OperationRejected(
        f"Run id {snapshot.run} has a journal (record {tail.seq}) but no run: the snapshot was deleted or purged. Use "
        "another run id, or purge this one. Either repeats the effects that the journal has recorded.",
        "run_conflict",
    )
