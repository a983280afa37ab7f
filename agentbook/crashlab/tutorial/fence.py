"""The grader of "Build a fence": five exercises on replay and fencing, which notebook 13 describes.

It is a small model checker. It tries every interleaving of two workers that run the student's function, with crashes
between their calls, and shows the shortest schedule that goes wrong. It is not a sandbox: the function runs in this
process.
"""

from __future__ import annotations

import ast
import inspect
import io
import json
import re
from collections.abc import Callable
from contextlib import redirect_stdout
from dataclasses import dataclass
from functools import cache, partial
from html import escape
from pathlib import Path
from typing import Any

from agentbook.base.errors import ConfigError
from agentbook.base.notices import printable
from agentbook.base.text_decoding import NOT_UTF8, python_source
from agentbook.crashlab.tutorial.fence_diagram import as_svg, as_text
from agentbook.crashlab.tutorial.fence_rules import LEVELS, Flaw, ScheduledMove, first_world, successors
from agentbook.crashlab.tutorial.fence_workers import UNKNOWN, Rejected, Watchdog, next_move
from agentbook.views.html import drawing, figure, guarded

__all__ = ["UNKNOWN", "Grade", "Rejected", "check", "grade"]

MAX_STATES = 100_000
_DEFINITIONS = (
    ast.Import,
    ast.ImportFrom,
    ast.FunctionDef,
    ast.AsyncFunctionDef,
    ast.ClassDef,
    ast.Assign,
    ast.AnnAssign,
)
# The Download button of docs/_fence/page.js writes this line above the code of each editor.
_EDITOR_HEADING = re.compile(r"^# ---- Level (\d) ----\n", re.MULTILINE)


@dataclass(frozen=True, repr=False)
class Grade:
    """The result of one level. It is true if the level is passed, and displays itself as a sequence diagram.

    Attributes:
        level: The level's number.
        flaw: The `kind` and `message` of what went wrong, or None.
        steps: The shortest schedule that shows the flaw.
        schedules: The number of schedules that a passing solution has survived.
    """

    level: int
    flaw: Flaw | None
    steps: tuple[ScheduledMove, ...] = ()
    schedules: int = 0

    def __bool__(self) -> bool:
        return self.flaw is None

    def _summary(self) -> tuple[str, str]:
        level = LEVELS[self.level]
        name = f"Level {self.level} ({level.title})"
        if self.flaw is None:
            return f"{name} PASSED all {self.schedules:,} schedules.", f"In the literature: {level.known_as}."
        detail = "The shortest schedule:" if self.steps else ""
        return f"{name} FAILED: {printable(self.flaw.message)}.", detail

    def __repr__(self) -> str:
        lines = list(self._summary())
        if self.steps:
            lines.append(as_text(self.steps))
        return "\n".join(lines).rstrip()

    def svg(self) -> str:
        """Return the shortest failing schedule as an SVG document."""
        return as_svg(self.steps)

    def _repr_html_(self) -> str:
        verdict, detail = map(escape, self._summary())
        summary = guarded(f"<p><b>{verdict}</b><br>{detail}</p>")
        if not self.steps:
            return summary
        return summary + figure("Schedule", drawing(self.svg(), "Schedule", as_text(self.steps)), "graph")


def check(level: int, work: Callable[..., object], *, crashes: int = 2) -> Grade:
    """Run `work` under every schedule, and return the shortest one that goes wrong.

    A flaw that loses or doubles money is preferred to a false answer. `work` runs thousands of times, so whatever it
    prints is discarded.

    Args:
        level: 1 to 5.
        work: A plain function of ``log`` and ``bank``, and in level 4 also of ``model``.
        crashes: The highest number of crashes in one schedule.

    Raises:
        ConfigError: The level does not exist.

    Example:
        >>> check(2, lambda log, bank: bank.pay("ada", 100)).flaw
        Flaw(kind='doubled', message='ada is paid twice')
    """
    if level not in LEVELS:
        raise ConfigError(f"Invalid level {level!r}: expected 1 to {len(LEVELS)}.")
    if not inspect.isfunction(work) or inspect.iscoroutinefunction(work) or inspect.isgeneratorfunction(work):
        return Grade(level, Flaw("error", "your solution must be a plain `def`, without `async` or `yield`"))
    with redirect_stdout(io.StringIO()):
        return _search(level, work, crashes)


def _search(number: int, work: Callable[..., object], crashes: int) -> Grade:
    """Search breadth first, so that the first flaw has a shortest schedule. Equal worlds are explored once."""
    level = LEVELS[number]
    replay = cache(partial(next_move, work, level.features))
    worlds = [first_world(level)]
    index_of = {worlds[0]: 0}
    paths: list[tuple[ScheduledMove, ...]] = [()]
    edges: list[list[int]] = []
    false_answer: Grade | None = None
    for index, world in enumerate(worlds):  # the list grows during the loop
        edges.append([])
        for step, after, flaw in successors(level, world, replay, crashes):
            if flaw and flaw.kind != "answer":
                return Grade(number, flaw, (*paths[index], step))
            if flaw and false_answer is None:
                false_answer = Grade(number, flaw, (*paths[index], step))
            target = index_of.setdefault(after, len(worlds))
            edges[index].append(target)
            if target == len(worlds):
                worlds.append(after)
                paths.append((*paths[index], step))
        if len(worlds) > MAX_STATES:
            break
    if false_answer is not None:
        return false_answer
    if len(worlds) > MAX_STATES:
        return Grade(number, Flaw("error", "your code has too many schedules to check. Make fewer calls"))

    @cache
    def schedules_from(index: int) -> int:
        return sum(map(schedules_from, edges[index])) or 1

    return Grade(number, None, schedules=schedules_from(0))


def grade(path: str | Path) -> list[Grade]:
    """Check the functions ``level1`` to ``level5`` of a student's notebook or Python file.

    Only the imports, definitions and assignments are executed. ``UNKNOWN`` and ``Rejected`` need no import. In a
    notebook, a cell with an error does not affect the other cells. In a file that was downloaded from the browser
    exercise, each level is checked on its own, as on that page, and its lines are counted from its heading.

    Raises:
        OSError: The file cannot be read.
        ConfigError: The file has an encoding that Python cannot read, or is a damaged notebook.

    Example:
        >>> sum(map(bool, grade("solutions.py")))
        5
    """
    path = Path(path)
    return [check_code(level, _sources_of(level, path))[0] for level in LEVELS]


def _sources_of(level: int, path: Path) -> dict[str, str]:
    """Return the pieces of code that a level depends on, by the name that an error message gives them."""
    if path.suffix.lower() == ".ipynb":
        try:
            cells = enumerate(json.loads(path.read_bytes())["cells"], 1)
        except UnicodeDecodeError:
            raise ConfigError(f"{path} {NOT_UTF8}.") from None
        except json.JSONDecodeError as error:
            raise ConfigError(f"{path} is not a notebook: its JSON is invalid in line {error.lineno}.") from None
        return {f"cell {number}": "".join(cell["source"]) for number, cell in cells if cell["cell_type"] == "code"}
    text = python_source(path)
    _, *parts = _EDITOR_HEADING.split(text)
    editors = dict(zip(parts[::2], parts[1::2], strict=True))
    if editors:
        return {"your code": editors.get(str(level), "")}
    return {path.name: text}


def check_code(level: int, sources: dict[str, str]) -> tuple[Grade, Callable[..., object] | None]:
    """Execute the definitions in `sources`, and return the grade and the function of one level.

    Both `grade` and the browser exercise call this function, so that they give the same code the same grade.
    """
    name = f"level{level}"
    namespace: dict[str, Any] = {"__name__": "__main__", "UNKNOWN": UNKNOWN, "Rejected": Rejected}
    causes: list[str] = []
    for place, source in sources.items():
        problem = _define(source, namespace)
        if problem and name in source:
            causes.append(f"{place} {problem}")
    if name in namespace:
        return check(level, namespace[name]), namespace[name]
    cause = causes[0] if causes else f"{name} is not defined"
    return Grade(level, Flaw("error", cause)), None


def _define(source: str, namespace: dict[str, Any]) -> str | None:
    """Execute the definitions in `source`, and describe the error if that fails."""
    try:
        definitions = [node for node in ast.parse(source).body if isinstance(node, _DEFINITIONS)]
        code = compile(ast.Module(list(definitions), []), "<solution>", "exec", dont_inherit=True)
    except SyntaxError as invalid:
        return f"has a syntax error in line {invalid.lineno}: {invalid.msg}"
    end = Watchdog(namespace).run(partial(exec, code, namespace))
    return end.arguments[0] if end.name == "error" else None
