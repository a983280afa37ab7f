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
from agentbook.base.optional_libraries import ipython_shell
from agentbook.book.runtime.front_end import KernelCell, front_end_of_caller
from agentbook.book.waiting.enclosing_runs import enclosing_run
from agentbook.cell_identity.marimo_cells import marimo_mode
from agentbook.cell_identity.origin import why_no_check
from agentbook.durable.calls.rereads import Finding, why_kept
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.journal.tool_results import error_info
from agentbook.models.model import is_replaying
from agentbook.reuse.forks import fork_of


def in_interactive_cell() -> bool:
    """Return True if the caller is a cell that a user has run while editing, and is not part of another run."""
    if within_run() is not None or enclosing_run() is not None or why_no_check():
        return False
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
    finding: Finding | None
    work: Work[AdapterResult]


class Rereads:
    """Compares reads with their recorded outcomes, and reports those whose recorded outcome is used nevertheless.

    Attributes:
        is_interactive: the caller is an interactive cell, so reads without ``cache=True`` run again.
        is_forced: the caller has passed ``reread=True``, so all reads run again.
    """

    def __init__(self, steps: SessionSteps, tools: SessionTools) -> None:
        self.is_interactive = False
        self.is_forced = False
        self._steps = steps
        self._tools = tools
        self._effects: list[int] = []
        self._kept: list[RepeatedRead] = []

    @property
    def is_wanted(self) -> bool:
        is_copied = is_replaying() or fork_of(self._steps.run.journal) is not None
        return (self.is_interactive or self.is_forced) and not is_copied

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
        elif step.error is not None:
            recorded = codec.digest([step.error.error.type, step.error.error.message])
            has_failed = True
        else:
            return None

        try:
            stored = await self._tools.call_unrecorded(name, call, work)
            fresh = _digest(self._steps.redactor.value(codec.encode(stored)), by_content=by_content)
            result = as_steps.loaded_result(stored)
            fails = result.error is not None
            repeat = returning(result)
        except NotStarted:
            raise
        except Exception as error:  # noqa: BLE001 - user code. It is reported, or raised by `repeat`
            info = error_info(error)
            fresh = codec.digest([info.type, self._steps.redactor.text(info.message)])
            fails = True
            repeat = partial(_raise, error)
        finding = None
        if fresh != recorded:
            finding = "fails" if fails and not has_failed else "changed"
        return RepeatedRead(call.name, digest(call.input), step.first_record.seq, recorded, fresh, finding, repeat)

    def keep(self, read: RepeatedRead) -> None:
        """Note that the loop receives the recorded outcome of a read."""
        self._kept.append(read)

    def report(self, advice: str) -> None:
        """Warn once about each tool whose kept read differs now. `advice` says how to get a new answer."""
        stale: dict[str, Finding] = {
            read.tool: read.finding for read in self._kept if read.finding and not self._is_explained(read)
        }
        for tool, finding in stale.items():
            if finding == "changed" and not self._effects:
                warn(f"`{tool}` now returns something else, but run {self._steps.run.id} has ended. {advice}")
            else:
                warn(f"{why_kept(tool, finding)} {advice}")

    def _is_explained(self, read: RepeatedRead) -> bool:
        """Return True if an equal call has recorded the fresh result on the other side of an effect."""
        for other in self._kept:
            is_equal = (other.tool, other.arguments, other.recorded) == (read.tool, read.arguments, read.fresh)
            first, last = sorted([read.seq, other.seq])
            if is_equal and any(first < effect < last for effect in self._effects):
                return True
        return False


def _digest(stored: JsonValue, *, by_content: bool) -> str:
    """Identify a stored result by its content or by its output. An older version has stored no content."""
    if not isinstance(stored, dict):
        return codec.digest(stored)
    ignored = "output" if by_content else "content"
    return codec.digest({name: value for name, value in stored.items() if name != ignored})


async def _raise(error: Exception) -> AdapterResult:
    raise error
