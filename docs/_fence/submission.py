"""Runs in Pyodide: passes the code of one editor to the grader, and returns what the page shows."""

from __future__ import annotations

import io
from collections.abc import Callable
from contextlib import redirect_stdout

from agentbook.crashlab.tutorial.fence import Grade, check_code
from agentbook.crashlab.tutorial.fence_diagram import as_table
from agentbook.crashlab.tutorial.fence_rules import LEVELS
from agentbook.crashlab.tutorial.fence_workers import Move, next_move

MAX_PRINTED = 5000


def submit(level: int, source: str) -> dict[str, object]:
    """Grade `source`. In the result, ``html`` is the grader's own markup, and ``printed`` is untrusted text."""
    with redirect_stdout(io.StringIO()) as output:
        grade, work = check_code(level, {"your code": source})
        if work is not None:
            replay_prints(grade, work)
    printed = output.getvalue()
    if len(printed) > MAX_PRINTED:
        printed = printed[:MAX_PRINTED] + "\n(truncated)"
    html = grade._repr_html_()
    if grade.steps:
        html += as_table(grade.steps)
    return {"passed": bool(grade), "html": html, "printed": printed}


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
