"""The command that starts a fork of a run or of an exported file. `reuse/forks.py` decides its calls."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, cast

from pydantic import JsonValue

from agentbook import views
from agentbook.agents.authoring import Handler, Runnable
from agentbook.agents.worker.who_executes_a_run import Started
from agentbook.base import codec
from agentbook.base.errors import JournalError, UsageError
from agentbook.base.ids import check_run_id, new_run_id, root_of
from agentbook.base.state.values import unpack
from agentbook.base.wrappers import refuse_override
from agentbook.blocks.claims import acquire, first_snapshot_of_block
from agentbook.book.commands.operations import Result
from agentbook.book.initial_state import InitialState
from agentbook.book.reading.export import LoadedRun, loaded, read_tree
from agentbook.book.runtime.core import Core
from agentbook.book.runtime.definitions import variables_named
from agentbook.book.starting import Starter, check_startable
from agentbook.book.tries import note_fork
from agentbook.cell_identity.origin import here, whose
from agentbook.durable.calls.named.step_functions import in_thread
from agentbook.durable.calls.provenance import provenance_of
from agentbook.durable.journal import state_store, trust
from agentbook.durable.journal.payloads import store_value
from agentbook.durable.journal.records import Redactions
from agentbook.durable.journal.redaction_notices import redactions_of
from agentbook.durable.runs import idempotent_start, storage
from agentbook.durable.runs.snapshots import Fork, Origin, RunSnapshot, StepSnapshot
from agentbook.durable.runs.timers import now_of
from agentbook.history.calls import Call
from agentbook.history.run_history import History
from agentbook.history.story import call_tree
from agentbook.reuse import originals
from agentbook.reuse.forks import NO_VALUE, ForkChange, fork_id, fork_of_nothing
from agentbook.reuse.originals import Original


async def fork(
    core: Core, run: str | LoadedRun, change: ForkChange, *, elsewhere: bool = False
) -> Result[tuple[str, bool]]:
    """Start a fork of a run id or a `LoadedRun`. The value is the fork's id, and False if the fork already existed.

    Args:
        elsewhere: if this process lacks the code, leave the fork to a worker that has the original's code.
    """

    def start() -> tuple[str, bool]:
        core.check_open()
        original = loaded(core.call(read_tree, run)) if isinstance(run, str) else run
        return _NewFork(core, original, change, is_file=original is run).start(elsewhere=elsewhere)

    run_id, is_new = cast("tuple[str, bool]", await in_thread(start, [], {}))
    snapshot = (await storage.require(core.connection, run_id)).snapshot
    verb = "is" if is_new else "was already"
    text = f"run {snapshot.run} {verb} a fork of {snapshot.labels['fork']}"
    if snapshot.is_block:
        text += ": run its cell with this id"
    return Result((run_id, is_new), text)


class _NewFork:
    """One fork, from the requested change to its run. `start` blocks."""

    def __init__(self, core: Core, original: LoadedRun, change: ForkChange, *, is_file: bool) -> None:
        self._core = core
        self._is_file = is_file
        self._starter = Starter(core)
        self._original = original
        self._was = original.snapshot
        self._change = change

    def start(self, *, elsewhere: bool) -> tuple[str, bool]:
        was, change = self._was, self._change
        _check_forkable(was, change)
        origin = _origin_of_try(was)
        run_id = _id_of_fork(was, change, origin)
        what = None
        if not was.is_block:
            refuse_override("start a fork")  # first, because an override makes the agent look edited
            what = self._code(elsewhere)
        fork, frozen, redacted = self._frozen()
        labels = {"fork": was.run}
        budget = change.budget or was.budget
        if what is None:
            first = self._first_without_code(run_id).model_copy(update={"budget": budget})
            first = first.model_copy(update={"labels": first.labels | labels, "origin": origin or first.origin})
            first = _with_redactions(first, redacted)
            return run_id, self._core.service.call(self._create, first, fork, frozen, None)
        run_input = codec.Encoded(was.input) if change.input is NO_VALUE else change.input
        modes: dict[str, Any] = {"conversation": was.conversation, "saga": was.saga, "budget": budget}
        check_startable(what, **modes)
        initial = InitialState.of(what) if was.initial_state is None else None
        with self._starter.new_snapshot(what, run_input, run_id, labels, None, {**modes, "fork": fork}) as snapshot:
            first = _with_redactions(snapshot.model_copy(update={"origin": origin}), redacted)
            started = self._core.definitions.as_started(what)
            return run_id, self._core.service.call(self._create, first, fork, frozen, started, initial)

    def _frozen(self) -> tuple[Fork, Original, Redactions]:
        """Return the settings of a fork, its list of the original's calls, and what was redacted in them."""
        original, change = self._original, self._change
        histories = {run.id: History(run.filled()) for run in (original, *original.below.values())}
        calls = views.call_list.CallList(original.id, call_tree(histories[original.id], histories.get))
        point = None if change.at is None else calls.find(change.at)
        source = {"of": original.id, "from_file": self._is_file}
        fork = fork_of_nothing(self._core.redactor, change.live, change.pretend).model_copy(update=source)
        value: list[JsonValue] = []  # empty unless the user replaces the outcome, which may be None
        changes = [codec.encode(change.pretend, "pretend"), str(change.instructions or "")]
        if point is not None:
            originals.check_point(point)
            if change.value is not NO_VALUE:
                of_agent = point.run != original.id or original.snapshot.what == "agent"
                stored = originals.stored_value(point, change.value, of_agent=of_agent)
                changes.append(stored)
                value.append(self._core.redactor.value(stored))
            where = {"at": point.position, "place": originals.place_of_call(point), "change": codec.digest(value)}
            fork = fork.model_copy(update=where)
        fork = fork.model_copy(update={"instructions": self._instructions(point)})
        frozen = originals.original_of(list(histories.values()), point, value)
        if self._is_file and not change.trusted:
            _check_needs_no_trust(original, frozen)
        redacted = redactions_of(self._core.redactor, "the fork's change", changes)
        return fork, frozen, redacted

    def _instructions(self, point: Call | None) -> dict[str, str]:
        """Return a fork's edited instructions. It keeps those of its original, unless it has other code."""
        was, change = self._was, self._change
        edited: dict[str, str] = {}
        if was.fork and change.code is None:
            edited.update(was.fork.instructions)
        if change.instructions is not None:
            journal = originals.journal_of(point.run if point else was.run)
            edited[journal] = self._core.redactor.text(str(change.instructions))
        return edited

    def _code(self, elsewhere: bool) -> Runnable | None:
        """Return the code that was passed, or else this process's definition of the original's code."""
        was, change = self._was, self._change
        if change.code is not None:
            code = change.code
            if isinstance(code, str):
                code = self._core.service.call(self._core.definitions.by_name, code)
            what = check_startable(code)
            if isinstance(what, Handler) and was.what != "handler":
                raise UsageError(f"Cannot fork run {was.run} with handler {what.name}, which may have no journal.")
            return what
        registered = self._core.worker.known.registered.get(was.type)
        defined = set(variables_named(was.type).values())
        if not defined and registered:
            defined.add(registered)
        known = [what for what in (*defined, *self._core.definitions.started) if what.name == was.type]
        same = [what for what in known if what.code == was.digest and not provenance_of(what).changes(was.made_by)]
        if len(defined) == 1 and was.fork is None:
            return defined.pop()  # it may have been edited since
        if same:
            return same[0]
        if elsewhere:
            return None
        raise UsageError(
            f"Cannot tell which `{was.type}` should execute the fork of run {was.run}. Pass it: fork(…, code=…)."
        )

    def _first_without_code(self, run_id: str) -> RunSnapshot:
        """Return the first snapshot of a fork that waits for its cell, or for a worker with the original's code."""
        was, change = self._was, self._change
        now = now_of(self._core.connection)
        if was.is_block:
            return first_snapshot_of_block(
                run_id, book=self._core.id, created=now, origin=here(), agent=was.labels.get("agent")
            )
        run_input = was.input
        redacted: Redactions = {}
        if change.input is not NO_VALUE:
            encoded = codec.encode(change.input, "input")
            run_input = self._core.redactor.value(encoded)
            redacted = redactions_of(self._core.redactor, "the input", encoded)
        step = StepSnapshot(
            retry=was.step.retry,
            timeout=was.step.timeout,
            loop=was.step.loop,
            self_timed=was.step.self_timed,
        )
        return RunSnapshot(
            run=run_id,
            what=was.what,
            type=was.type,
            code=was.pin or was.code,
            made_by=was.made_by,
            input=run_input,
            redacted=redacted,
            created=now,
            step=step,
            conversation=was.conversation,
            saga=was.saga,
            version=was.version,
        )

    async def _create(
        self,
        first: RunSnapshot,
        fork: Fork,
        frozen: Original,
        started: Started | None,
        initial: InitialState | None = None,
    ) -> bool:
        """Create the fork and return True, or attach to it. An existing fork keeps the calls that it has."""
        existing = await storage.load(self._core.connection, first.run)
        if existing is None:
            await self._keep_state(first.run, frozen)
            data = frozen.model_dump_json(exclude_defaults=True).encode()
            blob = await store_value(self._core.connection, first.run, data, f"the calls of run {fork.of}")
            fork = fork.model_copy(update={"calls": {"$blob": blob}})
        first = first.model_copy(update={"fork": fork, "initial_state": self._was.initial_state})
        await note_fork(self._core.connection, self._was, first.run)
        if not first.is_block:
            return await self._starter.create(first, started, initial=initial)
        if existing is None:
            await acquire(self._core.connection, first)
        else:
            idempotent_start.attachable(existing.snapshot, first)
        return existing is None

    async def _keep_state(self, run: str, frozen: Original) -> None:
        """Make the fork an owner of the variables and files that it may copy, so that they outlive the original."""
        connection = self._core.connection
        initial_state = self._was.initial_state
        values = frozen.stored_values()
        read = self._read_from_file if self._is_file else None
        await state_store.keep_initial(connection, run, initial_state, read)
        await state_store.keep(connection, run, values, read)
        if self._change.trusted:
            await trust.mark_values(connection, await state_store.initial_values(connection, initial_state))
            for call in frozen.calls:
                await trust.mark_values(connection, call.changed or {})

    async def _read_from_file(self, digest: str) -> bytes:
        return self._original.state_object(digest)


def _check_needs_no_trust(file: LoadedRun, frozen: Original) -> None:
    """Raise `UsageError` unless a fork can load a file's values without running code that the file has chosen.

    A fork decodes its values as any run does, and the Python tool imports the classes that they name. So each value is
    first decoded as untrusted data here, and must come back whole.
    """
    for what, decode in _values_to_copy(file, frozen):
        try:
            with codec.untrusted() as reading:
                decode()
        except JournalError as error:
            raise _needs_trust(file, f"{what} cannot be checked. {error}") from error
        if reading.withheld:
            raise _needs_trust(file, f"restoring {what} would run code of the class {reading.withheld[0]!r}.")


def _values_to_copy(file: LoadedRun, frozen: Original) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yield a description and a decoder for each value. Raise `UsageError` for a pickle or a module."""
    listing = file.snapshot.initial_state
    initial = state_store.values_of(file.state_object(listing)) if listing else {}
    for changes in (initial, *(call.changed or {} for call in frozen.calls)):
        for name, value in changes.items():
            if value is None:
                continue
            if trust.is_code(name, value):  # also without the Python tool, which a fork of this fork may add
                raise _needs_trust(file, f"its state has pickles or modules, such as {name!r}, which can run any code.")
            yield f"the variable {name!r}", partial(unpack, name, value, file.state_objects([value]))
    yield "its input", partial(codec.decode, file.snapshot.input)
    for index, call in enumerate(frozen.calls):
        if index != frozen.point:  # its outcome is cleared, or is the user's
            yield f"the outcome of {call.source!r}", partial(codec.decode, [call.value, call.raised])


def _needs_trust(file: LoadedRun, reason: str) -> UsageError:
    return UsageError(
        f"Cannot fork the file of run {file.id}: {reason} If you trust the file's author, pass trusted=True."
    )


def _with_redactions(first: RunSnapshot, redacted: Redactions) -> RunSnapshot:
    return first.model_copy(update={"redacted": first.redacted | redacted})


def _id_of_fork(was: RunSnapshot, change: ForkChange, origin: Origin | None) -> str:
    if change.run_id is not None:
        return check_run_id(change.run_id)
    if origin is None:
        return new_run_id()
    return fork_id(was.run, new_run_id())


def _origin_of_try(was: RunSnapshot) -> Origin | None:
    """Return the origin of a fork of a ``%%turn`` run, which finishes like that run. Return None for any other run.

    The fork is a try of the same cell, unless another notebook starts it.
    """
    if was.origin is None or was.origin.turn is None:
        return None
    now = here()
    if now is None or whose(was.origin, now) == "own":
        return was.origin
    return now.model_copy(update={"finishes": was.finishes})


def _check_forkable(was: RunSnapshot, change: ForkChange) -> None:
    idempotent_start.refuse_purged(was)
    if was.run != root_of(was.run):
        raise UsageError(f"Cannot fork sub-agent {was.run}. Fork run {root_of(was.run)} at one of its calls.")
    if was.by_name or was.step.unjournaled:
        reason = "a remote worker executes its calls" if was.by_name else "its handler has no journal"
        raise UsageError(f"Cannot fork run {was.run}: {reason}, so a fork could not stop their effects.")
    if change.value is not NO_VALUE and change.at is None:
        raise UsageError("A value replaces the outcome of one call. Name that call with at=…")
    changes_definition = change.code is not None or change.input is not NO_VALUE or change.budget
    if was.is_block and changes_definition:
        raise UsageError(
            f"A block of your own code executes run {was.run}, so its fork takes no code, input or budget. Edit the "
            "block, and run it with the fork's id: book.run(fork.id) or Durable(fork.id)."
        )
