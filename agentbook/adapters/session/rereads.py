"""Run a finished invocation's read-only tools again, outside the journal (internals/any-library.md, Reading again).

A replay that cannot restore all that has happened has a *gap*, about which it asks (internals/adapters.md, Gaps).
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import NamedTuple

from pydantic import JsonValue

from agentbook.adapters import as_steps
from agentbook.adapters.calls import AdapterCall, AdapterResult, digest, returning
from agentbook.adapters.context_changes import ContextChanges
from agentbook.adapters.session.steps import SessionSteps, Work
from agentbook.adapters.session.tools import SessionTools
from agentbook.agents.worker.event_loops import within_run
from agentbook.base import codec
from agentbook.base.codec.schemas import FOR_STAFF
from agentbook.base.errors import AnswerInDoubt, NotStarted
from agentbook.base.ids import OPENING
from agentbook.base.optional_libraries import ipython_shell
from agentbook.book.runtime.front_end import KernelCell, front_end_of_caller
from agentbook.book.waiting.enclosing_runs import enclosing_run
from agentbook.cell_identity.marimo_cells import marimo_mode
from agentbook.cell_identity.origin import is_unattended, why_no_check
from agentbook.durable.calls.rereads import (
    OWN_EFFECT,
    AnswerDoubt,
    Checking,
    DifferentRead,
    doubts_about,
    in_words,
    token_of,
)
from agentbook.durable.journal.tool_results import error_info
from agentbook.durable.runs import storage
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.models.model import is_recording, is_replaying
from agentbook.reuse import reviews
from agentbook.reuse.forks import fork_of

_LONGEST_ERROR = 300

_CONTINUE: dict[str, JsonValue] = {**FOR_STAFF, "enum": ["continue"]}
"""The schema of the question about a gap. An answer is final, so a refusal would leave no way to continue later."""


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
        self._is_final = False
        self._gaps: list[AnswerDoubt] = []
        self._asking = asyncio.Lock()

    @property
    def is_wanted(self) -> bool:
        is_copied = is_replaying() or fork_of(self._steps.run.journal) is not None
        return (self.is_interactive or self.is_forced) and not (is_copied or self.keeps)

    async def begin(self) -> RunSnapshot:
        """Apply the user's decision about the run's recorded answer, and return the run. Call it on the run's loop."""
        connection = self._steps.run.journal.writer.connection
        run = await self._snapshot()
        if self.keeps:
            await reviews.keep_open(connection, run, OPENING)
        self.is_forced |= self.is_wanted and reviews.wants_update(run, OPENING)
        self._unsettled = run if self.is_wanted else None
        return run

    async def begin_final(self) -> None:
        """Like `begin`, for a run that has completed, and so cannot take new results."""
        self._is_final = True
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
        if self._unsettled is not None:
            await self._ask(self._unsettled)

    async def settle_failure(self, error: BaseException) -> None:
        """Like `settle`, for a completed run whose replay has raised an error, and may not have reached its reads."""
        info = error_info(error)
        message = self._steps.redactor.text(info.message).partition("\n")[0][:_LONGEST_ERROR].replace("`", "'")
        text = f"Its code now raises {info.type} ({message.rstrip('.')}), so its reads cannot be checked."
        run = await self._steps.on_run_loop(self._snapshot)
        await self._ask(run, AnswerDoubt(text=text, token=token_of(["raises", info.type])))

    async def _ask(self, run: RunSnapshot, *others: AnswerDoubt) -> None:
        different = [read.difference for read in self._kept if read.difference and not self._is_explained(read)]
        doubts = [*doubts_about(different, OWN_EFFECT if self._effects else ""), *others]
        doubts = [doubt.model_copy(update={"is_final": self._is_final}) for doubt in doubts]
        connection = self._steps.run.journal.writer.connection
        asked = await self._steps.on_run_loop(reviews.ask, connection, run, OPENING, doubts)
        if asked:
            raise reviews.refusal(f"The answer of run {run.run}", [run.run], asked, self._options)
        self._unsettled = None

    async def _snapshot(self) -> RunSnapshot:
        connection = self._steps.run.journal.writer.connection
        return (await storage.require(connection, self._steps.run.id)).snapshot

    @staticmethod
    def is_needed_for_changes(call: AdapterCall, result: AdapterResult) -> bool:
        """Return True for a replayed read whose changes to its context were not stored, and that may run again."""
        may_run = call.policy.read_only and not (call.policy.cache or call.policy.state)
        return may_run and ContextChanges.are_lost(result.payload or {})

    async def run_for_changes(self, name: str, call: AdapterCall, work: Work[AdapterResult]) -> None:
        """Run a replayed read again, for the changes to its context that were not stored. `name` is its step."""
        try:
            await self._tools.call_unrecorded(name, call, work)
        except NotStarted:
            raise
        except Exception as error:  # noqa: BLE001 - user code
            self.note_gap(
                f"Tool {call.name} has made a change that cannot be stored. It was run again to repeat that change, "
                f"but has raised {type(error).__name__}."
            )

    def note_gap(self, text: str | None, detail: str = "") -> None:
        """Note what this execution lacks, if anything. A stored decision holds only for the same `detail`."""
        if text is None:
            return
        gap = AnswerDoubt(text=text, token=token_of([text, detail]))
        if gap not in self._gaps:
            self._gaps.append(gap)

    async def settle_gaps(self, *, owns_run: bool) -> None:
        """Return once the user has accepted the gaps. Call it before the loop answers, or starts a new call.

        Raises:
            AnswerInDoubt: The caller holds the run. Any other run waits for the answer to a question.
        """
        if not self._gaps:
            return
        async with self._asking:
            while self._gaps:
                gaps = list(self._gaps)
                checking = Checking.innermost()
                if checking is not None:
                    checking.doubts += gaps
                elif owns_run:
                    await self._steps.on_run_loop(self._require_keep, gaps)
                else:
                    await self._ask_to_continue(in_words(gaps))
                del self._gaps[: len(gaps)]

    async def _require_keep(self, gaps: list[AnswerDoubt]) -> None:
        # No open question is stored, because the next execution may have the right values, and would have to close it.
        run = await self._snapshot()
        asked = [gap for gap in gaps if gap.token not in reviews.kept_tokens(run, OPENING)]
        if not asked:
            return
        if not self.keeps:
            choice = "To continue in spite of that, pass keep=True once. No effect is repeated."
            raise AnswerInDoubt(f"The answer of run {run.run} may be wrong. {in_words(asked)}\n{choice}", [run.run])
        await reviews.decide(self._steps.run.journal.writer.connection, run.run, OPENING, asked, "keep_answer")

    async def _ask_to_continue(self, about: str) -> None:
        run = self._steps.run
        # Without the gaps' details, which may differ in the execution that receives the answer.
        name = f"gap-{token_of([about])}"
        id_ = run.step_key(name)
        if id_ not in run.facts.questions:
            was_accepted = any(other.endswith(name) for other in run.facts.answers)  # for an earlier message
            is_stopped = run.facts.stopped is not None and run.facts.stopped.iteration == run.place.iteration
            is_dry_run = run.journal.writer.before_call is not None
            if was_accepted or is_stopped or is_dry_run or run.checks.ended:
                return
        await self._steps.ask(id_, f'Answer "continue" to accept this: {about}', _CONTINUE)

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
