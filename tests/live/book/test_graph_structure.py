"""The structure that the graph reads from the journals of real runs."""

from __future__ import annotations

import asyncio

from support import graph_runs


def lines(run):
    return str(run.graph()).splitlines()[1:]


def test_safe_parallel_steps_fan_out_and_a_failed_one_keeps_its_node(new_book):
    assert lines(graph_runs.fan_of_steps(new_book()))[:3] == [
        "list → fetch-7, fetch-* ×49",
        "fetch-7 · failed → report",
        "fetch-* ×49 → report",
    ]


def test_each_gather_is_its_own_fan_out_with_a_lane_for_each_task(new_book):
    found = lines(graph_runs.two_gathers(new_book()))
    assert {"fetch → parse", "parse → join", "weather → join", "mail → finished", "print → finished"} <= set(found)


def test_gathers_in_two_cells_follow_each_other(new_book):
    book = new_book()

    async def cell(*names):
        async with book.run("cells") as run:
            await asyncio.gather(*(run.step(name, str, replay="safe") for name in names))

    asyncio.run(cell("a", "b"))
    asyncio.run(cell("c", "d"))
    assert sorted(lines(book.get("cells"))[:2]) == ["a → join", "b → join"]


def test_compensations_follow_the_failure_in_reverse(new_book):
    assert lines(graph_runs.rollback(new_book()))[2:5] == [
        "car · unsafe · failed → rollback",
        "rollback · ValueError: sold out → compensate hotel",
        "compensate hotel → compensate flight",
    ]


def test_a_fork_marks_where_it_leaves_the_original(new_book):
    run = new_book().start(graph_runs.agent_calling("clerk", ["search"]), "Go.", run_id="first")
    run.wait()
    fork = run.fork(at=run.calls()[-1])
    fork.wait()
    assert lines(fork)[1] == "1.1 search · ↳ from the original → 2.0 model (fork: leaves first)"


def test_a_saga_without_a_name_is_not_called_saga_twice(new_book):
    labels = [row.label for row in graph_runs.rollback(new_book()).timeline.rows()]
    assert "saga" in labels
    assert any(label.startswith("rollback after") for label in labels)
