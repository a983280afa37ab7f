"""Run a finished invocation's read-only tools again, outside the journal (internals/any-library.md, Reading again)."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from pydantic import JsonValue

from agentbook.adapters import as_steps
from agentbook.adapters.calls import AdapterCall, AdapterResult, digest, returning
from agentbook.adapters.session.steps import SessionSteps, Work
from agentbook.adapters.session.tools import SessionTools
from agentbook.agents.worker.event_loops import within_run
from agentbook.base import codec
from agentbook.base.errors import NotStarted
from agentbook.base.ids import OPENING
from agentbook.base.optional_libraries import ipython_shell
from agentbook.book.runtime.front_end import KernelCell, front_end_of_caller
from agentbook.book.waiting.enclosing_runs import enclosing_run
from agentbook.cell_identity.marimo_cells import marimo_mode
from agentbook.cell_identity.origin import is_unattended, why_no_check
from agentbook.durable.calls.rereads import OWN_EFFECT, DifferentRead, doubts_about
from agentbook.durable.journal.tool_results import error_info
from agentbook.durable.runs import storage
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.models.model import is_recording, is_replaying
from agentbook.reuse import reviews
from agentbook.reuse.forks import fork_of


def in_interactive_cell() -> bool:
    """Return True if the caller is a cell that a user has run while editing, and is not part of another run."""
    if within_run() is not None or enclosing_run() is not None or why_no_check():
        return False
    if is_unattended() and is_recording():
        return False  # a replay of the recording does not read again, and must give the same outputs
    front_end = front_end_of_caller()
    if isinstance(front_end, KernelCell):
        return front_end.is_running
    return marimo_mode() == "edit" or (ipython_shell() is not None and front_end.can_prompt)


class RepeatedRead(NamedTuple):
    """A read that has run again. `recorded` and `fresh` are digests, and `work` repeats the fresh outcome."""

    tool: str
    arguments: str
    seq: int
    recorded: str
    fresh: str
    difference: DifferentRead | None
    work: Work[AdapterResult]


class Rereads:
    """Compares reads with their recorded outcomes, and asks about those that differ and are not used.

    Attributes:
        is_interactive: the caller is an interactive cell, so reads without ``cache=True`` run again.
        is_forced: the caller has passed ``reread=True``, so all reads run again.
        keeps: the caller has passed ``keep=True``, so no read runs again.
    """

    def __init__(self, steps: SessionSteps, tools: SessionTools) -> None:
        self.is_interactive = False
        self.is_forced = False
        self.keeps = False
        self._options = reviews.HowToDecide("pass keep=True", "pass reread=True once")
        self._steps = steps
        self._tools = tools
        self._effects: list[int] = []
        self._kept: list[RepeatedRead] = []
        self._unsettled: RunSnapshot | None = None

    @property
    def is_wanted(self) -> bool:
        is_copied = is_replaying() or fork_of(self._steps.run.journal) is not None
        return (self.is_interactive or self.is_forced) and not (is_copied or self.keeps)

    async def begin(self) -> RunSnapshot:
        """Apply the user's decision about the run's recorded answer, and return the run. Call it on the run's loop."""
        connection = self._steps.run.journal.writer.connection
        run = (await storage.require(connection, self._steps.run.id)).snapshot
        if self.keeps:
            await reviews.keep_open(connection, run, OPENING)
        self.is_forced |= self.is_wanted and reviews.wants_update(run, OPENING)
        self._unsettled = run if self.is_wanted else None
        return run

    async def begin_final(self) -> None:
        """Like `begin`, for a run that has completed, and so cannot take new results."""
        if self.is_wanted or self.keeps:
            self._options = reviews.HowToDecide("pass keep=True", "fork the run with fork(at=…), and use the fork's id")
            await self._steps.on_run_loop(self.begin)

    async def run(self, call: AdapterCall, work: Work[AdapterResult]) -> RepeatedRead | None:
        """Run a recorded read again without recording it. Return None for a call that keeps its outcome unchecked."""
        name = self._steps.names.peek_call(call)
        step = self._steps.run.facts.steps.get(name)
        if step is None:
            return None
        if not call.policy.read_only:
            self._effects.append(step.first_record.seq)
            return None
        if call.policy.state or (call.policy.cache and not self.is_forced):
            return None
        by_content = False
        if step.value is not None:
            before = as_steps.loaded_result(codec.decode(step.value.value))
            by_content = before.content is not None
            recorded = _digest(step.value.value, by_content=by_content)
            has_failed = before.error is not None
            was = _shown(before)
        elif step.error is not None:
            recorded = codec.digest([step.error.error.type, step.error.error.message])
            has_failed = True
            was = f"{step.error.error.type}: {step.error.error.message}"
        else:
            return None

        try:
            stored = await self._tools.call_unrecorded(name, call, work)
            fresh = _digest(self._steps.redactor.value(codec.encode(stored)), by_content=by_content)
            result = as_steps.loaded_result(stored)
            fails = result.error is not None
            now = self._steps.redactor.value(_shown(result))
            repeat = returning(result)
        except NotStarted:
            raise
        except Exception as error:  # noqa: BLE001 - user code. It is reported, or raised by `repeat`
            info = error_info(error)
            fresh = codec.digest([info.type, self._steps.redactor.text(info.message)])
            fails = True
            now = f"{info.type}: {self._steps.redactor.text(info.message)}"
            repeat = partial(_raise, error)
        arguments = digest(call.input)
        difference = None
        if fresh != recorded:
            finding = "fails" if fails and not has_failed else "changed"
            difference = DifferentRead(call.name, finding, f"{arguments} {recorded}", fresh, was, now)
        return RepeatedRead(call.name, arguments, step.first_record.seq, recorded, fresh, difference, repeat)

    def keep(self, read: RepeatedRead) -> None:
        """Note that the loop receives the recorded outcome of a read."""
        self._kept.append(read)

    @property
    def is_settled(self) -> bool:
        return self._unsettled is None

    async def settle(self) -> None:
        """Ask about the kept reads that differ now. Call it before the loop answers, or records anything new.

        Raises:
            AnswerInDoubt: The user has not kept the answer in spite of them.
        """
        run = self._unsettled
        if run is None:
            return
        different = [read.difference for read in self._kept if read.difference and not self._is_explained(read)]
        doubts = doubts_about(different, OWN_EFFECT if self._effects else "")
        connection = self._steps.run.journal.writer.connection
        asked = await self._steps.on_run_loop(reviews.ask, connection, run, OPENING, doubts)
        if asked:
            raise reviews.refusal(f"The answer of run {run.run}", [run.run], asked, self._options)
        self._unsettled = None

    def _is_explained(self, read: RepeatedRead) -> bool:
        """Return True if an equal call has recorded the fresh result on the other side of an effect."""
        for other in self._kept:
            is_equal = (other.tool, other.arguments, other.recorded) == (read.tool, read.arguments, read.fresh)
            first, last = sorted([read.seq, other.seq])
            if is_equal and any(first < effect < last for effect in self._effects):
                return True
        return False


def _shown(result: AdapterResult) -> JsonValue:
    if result.error is not None:
        return f"{result.error.type}: {result.error.message}"
    return codec.plain(codec.encode(result.output))


def _digest(stored: JsonValue, *, by_content: bool) -> str:
    """Identify a stored result by its content or by its output. An older version has stored no content."""
    if not isinstance(stored, dict):
        return codec.digest(stored)
    ignored = "output" if by_content else "content"
    return codec.digest({name: value for name, value in stored.items() if name != ignored})


async def _raise(error: Exception) -> AdapterResult:
    raise error
