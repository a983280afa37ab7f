"""The structure that the graph reads from the journals of real runs."""

from __future__ import annotations

import asyncio
import re

from support import graph_runs


def lines(run):
    return str(run.graph()).splitlines()[1:]


def test_safe_parallel_steps_are_timed_and_fan_out_and_a_failed_one_keeps_its_node(new_book):
    run = graph_runs.fan_of_steps(new_book())
    assert sorted(lines(run)[1:3]) == [
        "fetch-* ×49 → report",
        "fetch-7 · ✕ failed · ZeroDivisionError: division by zero → report",
    ]
    assert all(call.ms > 0 for call in run.calls())


def test_equal_tasks_are_one_chain_and_a_saga_ends_in_its_own_task(new_book):
    run = graph_runs.pipelines(new_book())
    assert sorted(lines(run)) == [
        "finished",
        "pay-* ×7 · unsafe → stay-* ×7",
        "pay-3 · ✕ failed · ValueError: declined · unsafe → rollback of stay-3",
        "rollback of stay-3 · ValueError: declined → ↩ compensate room-3",
        "room-* ×7 · unsafe → pay-* ×7",
        "room-3 · unsafe → pay-3",
        "stay-* ×7 → finished",
        "↩ compensate room-3 → finished",
    ]
    assert "in each task" in run.graph().legend


def test_gathers_in_two_cells_follow_each_other(new_book):
    book = new_book()

    async def cell(*names):
        both_started = asyncio.Barrier(2)  # an instant step may end before its sibling starts

        async def meet():
            await both_started.wait()

        async with book.run("cells") as run:
            await asyncio.gather(*(run.step(name, meet, replay="safe") for name in names))

    asyncio.run(cell("a", "b"))
    asyncio.run(cell("c", "d"))
    assert sorted(lines(book.get("cells"))[:2]) == ["a → join", "b → join"]


def test_every_view_of_a_rollback_names_what_it_has_left(new_book):
    run = graph_runs.rollback(new_book())
    for view in (run.chat, run.timeline, run.graph(), run.graph(folded=True)):
        assert re.search("not compensated: deposit( ·|$)", str(view), re.MULTILINE)


def test_a_fork_marks_where_it_leaves_the_original(new_book):
    run = new_book().start(graph_runs.agent_calling("clerk", ["search"]), "Go.", run_id="first")
    run.wait()
    fork = run.fork(at=run.calls()[-1])
    fork.wait()
    assert lines(fork)[1:3] == [
        "1.1 search() · ↳ from the original → 2.0 model",
        "2.0 model · the fork leaves first here → finished",
    ]


def test_a_saga_without_a_name_is_not_called_saga_twice(new_book):
    labels = [row.label for row in graph_runs.rollback(new_book()).timeline.rows()]
    assert "saga" in labels
    assert any(label.startswith("rollback after") for label in labels)
