"""Runs in Pyodide: passes the code of one editor to the grader, and returns what the page shows."""

from __future__ import annotations

import io
import traceback
from collections.abc import Callable
from contextlib import redirect_stdout
from functools import partial
from typing import Any

from agentbook.crashlab.tutorial.fence import UNKNOWN, Grade, Rejected, check
from agentbook.crashlab.tutorial.fence_rules import LEVELS, Flaw
from agentbook.crashlab.tutorial.fence_workers import Move, Watchdog, next_move

MAX_PRINTED = 5000


def submit(level: int, source: str) -> dict[str, object]:
    """Grade `source`. In the result, ``html`` is the grader's own markup, and ``printed`` is untrusted text."""
    with redirect_stdout(io.StringIO()) as output:
        grade = grade_source(level, source)
    printed = output.getvalue()
    if len(printed) > MAX_PRINTED:
        printed = printed[:MAX_PRINTED] + "\n(truncated)"
    return {"passed": bool(grade), "html": grade._repr_html_(), "printed": printed}


def grade_source(level: int, source: str) -> Grade:
    name = f"level{level}"
    try:
        code = compile(source, name, "exec", dont_inherit=True)
    except SyntaxError as invalid:
        print(*traceback.format_exception_only(invalid), sep="", end="")
        return Grade(level, Flaw("error", f"your code has a syntax error in line {invalid.lineno}"))
    # The names that the notebook imports, so that a cell can be pasted.
    namespace: dict[str, Any] = {"__name__": "__main__", "UNKNOWN": UNKNOWN, "Rejected": Rejected, "check": check}
    end = Watchdog(namespace).run(partial(exec, code, namespace))
    if end.name == "error":
        return Grade(level, Flaw("error", f"your code {end.arguments[0]}"))
    if name not in namespace:
        return Grade(level, Flaw("error", f"your function must be named {name}"))
    grade = check(level, namespace[name])
    replay_prints(grade, namespace[name])
    return grade


def replay_prints(grade: Grade, work: Callable[..., object]) -> None:
    """Run each process of the failing schedule once more, because the grader discards what it prints."""
    processes: list[tuple[str, list[tuple[Move, object]]]] = []
    replies_of: dict[int, list[tuple[Move, object]]] = {}
    for worker, move, reply, note in grade.steps:
        if note:
            replies_of[worker] = []
            processes.append((f"Worker {'AB'[worker]} {note}", replies_of[worker]))
        if move.service:
            replies_of[worker].append((move, reply))
    for title, replies in processes:
        with redirect_stdout(io.StringIO()) as output:
            next_move(work, LEVELS[grade.level].features, tuple(replies))
        if output.getvalue():
            print(f"{title}, and prints:\n{output.getvalue()}")
