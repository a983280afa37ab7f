"""The result of `crashlab.explore`, and how it is displayed while it grows and afterwards."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from html import escape

from agentbook.base import system
from agentbook.base.notices import printable
from agentbook.base.optional_libraries import ipython_display
from agentbook.book import LoadedRun
from agentbook.crashlab.faults import Fault, failpoints, place
from agentbook.durable.runs.status_words import status_word
from agentbook.views import tables
from agentbook.views.timeline.run_timeline import Timeline
from agentbook.views.words import plural

_COLUMNS = ("fault", "point", "run", "executed", "invariant")
_FAULTS = {"crash": "killed", "stall": "stalled"}


class CallsByName(Counter[str]):
    """Calls by name. `misses` collects the names that were looked up and not found, which may be misspelled."""

    misses: frozenset[str] = frozenset()

    def __missing__(self, key: str) -> int:
        self.misses |= {key}
        return 0


@dataclass(frozen=True, slots=True, repr=False)
class Trial:
    """One run of an exploration, with one fault. The `check` of `explore` receives it.

    Attributes:
        fault: The fault, or None for the run without a fault.
        reached: False if this run did not get to the fault's point, because it took another path than the first run.
        executed: How often the function or stand-in of each tool and step was called, by name. This is counted outside
            the journal, so it includes calls whose result was lost.
        status: The run's final status, such as ``completed``, ``failed``, ``halted``, or ``waiting`` for an answer.
        run: The run, with its `output()` and `calls()`.
        timeline: The run's timeline.
        problem: Why the trial is a counterexample, or an empty string.
    """

    fault: Fault | None
    reached: bool
    executed: CallsByName
    status: str
    run: LoadedRun
    timeline: Timeline
    problem: str = ""

    def __repr__(self) -> str:
        where = f"{_FAULTS[self.fault.kind]} at {place(self.fault)}" if self.fault else "without a fault"
        return printable(f"{where}: {self.problem or status_word(self.status)}")


@dataclass(repr=False)
class Exploration:
    """The result of `explore`. It is truthy if the invariant held in every trial, and prints as a table.

    Attributes:
        name: The name of the agent or workflow.
        trials: The run without a fault, and then one trial for each fault, in the order of the run.
    """

    name: str
    trials: list[Trial] = field(default_factory=list[Trial])

    @property
    def counterexamples(self) -> list[Trial]:
        """The trials that have a `Trial.problem`."""
        return [trial for trial in self.trials if trial.problem]

    def __bool__(self) -> bool:
        return not self.counterexamples

    def __repr__(self) -> str:
        """One line, because pytest truncates the values in a failed assertion."""
        if self.counterexamples:
            return f"<{self.name}: {self._headline()}; {self.counterexamples[0]}>"
        return f"<{self.name}: {self._headline()}>"

    def __str__(self) -> str:
        parts = [f"{self.name} · {self._headline()}", tables.text(_COLUMNS, self._rows())]
        if self.counterexamples:
            first = self.counterexamples[0]
            parts += [_explanation(first), str(first.timeline)]
        return printable("\n\n".join(parts))

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        table = tables.table(_COLUMNS, self._rows())
        if self.counterexamples:
            first = self.counterexamples[0]
            cause = f'<div class="ab-cause" style="margin-bottom:8px">{escape(_explanation(first))}</div>'
            shown = tables.framed(self.name, "", cause + table, self._headline()) + first.timeline.to_html()
        else:
            shown = tables.framed(self.name, self._headline(), table, "")
        return {"text/html": shown, "text/plain": str(self)}

    def _headline(self) -> str:
        if self.trials and self.trials[0].problem:
            return "fails even without a crash"
        tried = sum(trial.reached for trial in self.trials[1:])
        missed = len(self.trials) - 1 - tried
        notes = f", {missed} not reached" if missed > 0 else ""
        if self.trials and self.trials[0].status != "completed":  # the invariant may hold only because little ran
            notes += f" (even without a fault, the run ends as {self.trials[0].status})"
        verdict = "the invariant holds after" if self else f"fails after {len(self.counterexamples)} of"
        return f"{verdict} {plural(tried, 'fault')}{notes}"

    def _rows(self) -> list[tuple[str, ...]]:
        return [_row(trial) for trial in self.trials]


def _row(trial: Trial) -> tuple[str, ...]:
    fault = "none"
    point = ""
    if trial.fault:
        fault = _FAULTS[trial.fault.kind]
        point = place(trial.fault)
    if not trial.reached:
        point += " (not reached)"
    executed = ", ".join(f"{name} ×{count}" for name, count in trial.executed.items())
    verdict = "✗ fails" if trial.problem else "holds"
    return fault, point, status_word(trial.status), executed, verdict


def _explanation(trial: Trial) -> str:
    if trial.fault is None:
        return f"No fault was injected, because the plain run already fails: {trial.problem}"
    how = "was killed" if trial.fault.kind == "crash" else "stalled until another worker had taken over,"
    meaning = failpoints()[trial.fault.failpoint]
    return f"First counterexample: the worker {how} at {place(trial.fault)} ({meaning}). Afterwards, {trial.problem}"


@contextmanager
def progress(result: Exploration, notice: str) -> Generator[Callable[[int], object]]:
    """Show `notice`, and a bar in a notebook or on a terminal. Yield a function that updates it, given the total."""
    if system.is_kernel():

        def bundle(total: int) -> dict[str, str]:
            done = len(result.trials)
            tone = "ab-stopped" if result.counterexamples else "ab-new"
            part = f'<i class="{tone}" style="width:{done / total:.0%}"></i>'
            values = f'aria-valuenow="{done}" aria-valuemax="{total}" aria-label="runs"'
            bar = f'<div class="ab-meter" role="progressbar" {values}>{part}</div>'
            shown = tables.framed(result.name, f"{done} of {total} runs", f"{bar}<div>{escape(notice)}</div>")
            return {"text/html": shown, "text/plain": f"{notice}\n{done} of {total} runs"}

        handle = ipython_display(bundle(1), raw=True, display_id=True)
        yield lambda total: handle.update(bundle(total), raw=True)
        return
    from rich.console import Console
    from rich.progress import MofNCompleteColumn, Progress

    console = Console(stderr=True)
    console.print(notice, markup=False, highlight=False, soft_wrap=True)
    columns = *Progress.get_default_columns(), MofNCompleteColumn()
    with Progress(*columns, console=console, disable=not console.is_terminal, redirect_stdout=False) as shown:
        task = shown.add_task(result.name, total=None)
        yield lambda total: shown.update(task, total=total, completed=len(result.trials))
