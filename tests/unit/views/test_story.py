"""`run.calls()`, the chat, the timeline and the graph tell one story (internals/notebook.md, The story of a run)."""

from __future__ import annotations

import re
from itertools import count

import pytest
from support.views_stories import Story

from agentbook.durable.journal.records import (
    Answer,
    ErrorInfo,
    Question,
    Resolution,
    SagaCompensated,
    SagaFailed,
    StepAttempt,
    StepError,
    StepValue,
    ToolIntent,
    ToolResult,
)
from agentbook.durable.journal.unknown_outcomes import LATE_RESULT
from agentbook.history.run_history import History
from agentbook.history.story import call_tree
from agentbook.views.chat import transcript
from agentbook.views.chat.call_panel import Panel
from agentbook.views.chat.display import snapshot
from agentbook.views.graph.run_graph import of_run
from agentbook.views.run_facts import RunFacts
from agentbook.views.timeline.run_timeline import Timeline, TimelineBuilder, build

DECLINED = ErrorInfo(type="Declined", message="")


class Tree:
    """The journals of a run and its sub-agents, which share one stream."""

    def __init__(self) -> None:
        self.runs: dict[str, Story] = {}
        self._seqs = count(1)

    def __getitem__(self, run: str) -> Story:
        """Return a journal, ready to append the next record of the stream."""
        story = self.runs.setdefault(run, Story(run))
        story.next = next(self._seqs)
        return story

    def timeline(self, run: str = "r") -> Timeline:
        return build(self.runs[run].records).adopt(self.timeline)

    def rows(self) -> list[str]:
        return ["  " * row.depth + (row.position or row.label) for row in self.timeline().rows()]

    def chat(self):
        return transcript.build(self.runs["r"].records, child=self.timeline)


def step(name: str, **fields: object) -> StepAttempt:
    return StepAttempt.model_validate({"name": name, "replay": "unsafe", "args": "", **fields})


def trip() -> Tree:
    """A saga whose worker is lost inside a sub-agent, and whose last step fails."""
    tree = Tree()
    tree["r"].claim("kernel 1", "a")
    flight = tree["r"].add(step("flight", saga="saga"))
    tree["r"].add(StepValue(name="flight", value=1))
    stay = tree["r"].add(step("stay", replay="safe", child="c", within=["saga"]))
    tree["c"].claim("kernel 1", "b")
    tree["c"].model(0)
    find = tree["c"].intent(1, "find")
    tree["r"].claim("kernel 2", "c")
    tree["c"].claim("kernel 2", "d")
    tree["c"].result(find)
    room = tree["c"].intent(2, "room", "unsafe")
    tree["c"].result(room)
    tree["c"].commit("complete", output="Booked.")
    tree["r"].add(StepValue(name="stay", value="Booked."))
    tree["r"].add(step("card", saga="saga"))
    tree["r"].add(StepError(name="card", error=DECLINED, outcome="failed"))
    tree["r"].add(SagaFailed(cause=DECLINED, saga="saga"))
    tree["c"].turn(1).claim("kernel 2", "e")
    tree["c"].add(SagaFailed(cause=DECLINED))
    tree["c"].add(SagaCompensated(of=room.seq))
    tree["c"].commit("abort")
    tree["r"].add(SagaCompensated(of=stay.seq))
    tree["r"].add(SagaCompensated(of=flight.seq))
    tree["r"].commit("abort")
    return tree


@pytest.mark.rule("one-story")
def test_all_views_tell_a_takeover_in_a_sub_agent_and_a_rollback_once_and_in_order():
    tree = trip()
    assert tree.rows() == [
        "saga",
        "  flight",
        "  stay",
        "    stay/1.0",
        "    stay/1.1",
        "    fence at record 5",
        "    stay/1.1",
        "    stay/1.2",
        "  card",
        "  rollback after Declined",
        "  compensate stay/1.2 room",
        "  compensate flight",
        "rolled back",
    ]
    assert [(row.parent, row.position or row.text) for row in tree.chat().rows] == [
        (None, "flight"),
        (None, "stay"),
        ("call-2", "stay/1.0"),
        ("call-2", "stay/1.1"),
        ("call-2", "Process 1 was lost. Process 2 took over and replayed 2 calls."),
        ("call-2", "stay/1.1"),
        ("call-2", "stay/1.2"),
        (None, "card"),
        (None, "rollback started after Declined"),
        (None, "compensation of stay/1.2 room"),
        (None, "compensation of flight"),
    ]
    assert "\n      stay/1.2 room unsafe" in str(tree.chat())


def retried(failures: int) -> Tree:
    """A workflow whose unsafe step is refused in its first attempts."""
    tree = Tree()
    for attempt in range(1, failures + 2):
        tree["r"].turn(0, attempt).claim("kernel 1", f"{attempt}a")
        tree["r"].add(step("charge"))
        if attempt <= failures:
            tree["r"].add(StepError(name="charge", error=DECLINED, outcome="failed"))
            tree["r"].commit("fail", error=DECLINED, retriable=True)
    tree["r"].add(StepValue(name="charge", value="paid"))
    return tree


def test_each_execution_stands_in_its_attempt_and_the_panel_has_them_all():
    tree = retried(1)
    assert tree.rows() == [
        "turn 1 · attempt 1",
        "  charge",
        "  the attempt ended",
        "turn 1 · attempt 2",
        "  retried immediately",
        "  charge",
    ]
    assert [(row.note, row.result) for row in tree.chat().rows if row.panel] == [
        ("✕ failed", "Declined: "),
        ("↻ ran again (it had failed)", "paid"),
    ]
    tree["r"].claim("kernel 2", "b")  # its replay is no execution
    history = tree.timeline().history
    result = Panel(history.calls[0], history.calls).live()[0].html
    assert re.search("Execution 1 of 2: ✕ failed.*Declined.*Execution 2 of 2: ↻ ran again.*paid", result, re.DOTALL)
    first, second = (entry for entry in snapshot(tree.chat(), ())["chat"]["entries"] if entry["kind"] == "call")
    assert (first["position"], "paid" in first["html"], second["position"]) == (None, False, "charge")


def test_many_failed_attempts_fold_in_every_view():
    tree = retried(50)
    assert [row.note for row in tree.chat().rows if row.panel] == ["✕ failed 50 times", "↻ ran again (it had failed)"]
    rows = tree.timeline().rows()
    assert [row.cells[1].text for row in rows if row.position] == ["✕ failed 50 times", "↻ ran again"]
    assert len(rows) == 7
    nodes = [node.label for node in of_run(tree.timeline()).nodes if node.position]
    assert nodes == ["charge · ✕ failed 50 times · last: Declined · unsafe", "charge · ↻ ran again · unsafe"]


def test_a_step_inside_a_tool_shows_that_the_tool_runs_again():
    tree = Tree()
    tree["r"].claim("kernel 1", "a")
    key = tree["r"].intent(1, "book").key
    tree["r"].add(StepValue(name=f"{key}/search", value=1))
    tree["r"].add(Question(id=f"{key}/hotel", prompt="Which?", schema={}))
    tree["r"].pause("question")
    tree["r"].claim("kernel 1", "b")
    tree["r"].add(Answer(id=f"{key}/hotel", value="Ritz"))
    tree["r"].add(StepValue(name=f"{key}/reserve", value=1))
    positions = ["1.1", "1.1/search", "1.1/hotel", "1.1", "1.1/reserve"]
    assert [row.strip() for row in tree.rows()] == positions
    assert [node.position for node in of_run(tree.timeline()).nodes if node.position] == positions
    assert [row.origin for row in tree.chat().rows if row.position == "1.1"] == ["waited", "ran again"]


@pytest.mark.parametrize(
    ("error", "ms", "origin"),
    [
        (ErrorInfo(type="Stopped", message="not finished: the user stopped the answer"), 1, "stopped"),
        (ErrorInfo(type="Denied", message="no"), None, "skipped"),
        (ErrorInfo(type="CancelledError", message=""), None, "interrupted"),
    ],
)
def test_a_result_that_only_closes_a_safe_tool_is_no_execution(error, ms, origin):
    story = Story("r")
    story.claim("kernel 1", "a")
    intent = story.intent(1, "search")
    story.claim("kernel 2", "b")
    story.add(ToolResult(position=1, intent=intent.seq, error=error, ms=ms or 0))
    (call,) = History(story.records).calls
    assert (len(call.executions), call.origins) == (1, {1: "interrupted", 2: origin})


def test_a_process_that_gives_up_at_the_restart_limit_has_met_no_call():
    story = Story("r")
    story.claim("kernel 1", "a")
    story.model(0)
    story.intent(1, "orders")
    story.claim("kernel 2", "b")
    story.claim("kernel 3", "c")
    story.commit("fail", reason="restart_limit", retriable=True)
    assert [call.origins for call in History(story.records).calls] == [{1: "ran"}, {1: "interrupted"}]


def test_the_graph_draws_a_sub_agents_call_in_the_process_that_has_recorded_it():
    tree = Tree()
    tree["r"].claim("kernel 1", "a")
    tree["r"].add(step("stay", replay="safe", child="c"))
    tree["c"].claim("kernel 1", "b")
    tree["r"].claim("kernel 2", "c")
    tree["c"].model(0)  # by the fenced process, whose sub-agent is not claimed again yet
    tree["c"].claim("kernel 2", "d")
    tree["c"].intent(1, "find")  # process 2 records nothing in the root
    tree["r"].claim("kernel 3", "e")
    assert [node.label for node in of_run(tree.timeline()).nodes[1:7]] == [
        "stay · ✕ interrupted",
        "stay/1.0 model",
        "fence at record 3 · process 1 may have run unrecorded safe work",
        "stay · ✕ interrupted",
        "stay/1.0 model · ↺ from the journal",
        "stay/1.1 find() · ✕ interrupted",
    ]


def test_a_growing_chat_with_a_sub_agent_equals_one_that_is_built_at_once():
    records = sorted((record for story in trip().runs.values() for record in story.records), key=lambda one: one.seq)
    builders = {run: TimelineBuilder(History()) for run in ("r", "c")}
    growing = transcript.Transcript(builders["r"].history)
    so_far = Tree()
    so_far.runs = {run: Story(run) for run in builders}
    for record in records:
        builders[record.run].history.add(record)
        so_far.runs[record.run].records.append(record)
        timeline = builders["r"].build(RunFacts()).adopt(lambda run: builders[run].build(RunFacts()))
        assert transcript.chat_of(growing, timeline, RunFacts()) == so_far.chat()


def test_the_calls_of_concurrent_sub_agents_follow_their_own_rows():
    tree = Tree()
    tree["r"].claim("kernel 1", "a")
    for run in "bc":
        tree["r"].add(step(run, replay="safe", child=run))
        tree[run].claim("kernel 1", run)
    for position, run in enumerate("cbcb"):
        tree[run].model(position)
    calls = call_tree(History(tree.runs["r"].records), lambda run: History(tree.runs[run].records))
    expected = ["b", "b/1.1", "b/1.3", "c", "c/1.0", "c/1.2"]
    assert [call.position for call in calls] == [row.strip() for row in tree.rows()] == expected
    assert [row.position for row in tree.chat().rows] == expected


def test_a_heading_is_opened_again_after_another_row():
    story = Story("r")
    story.claim("kernel 1", "a")
    for name, saga in (("flight", "trip"), ("log", None), ("hotel", "trip")):
        story.add(StepValue(name=name, value=1, saga=saga))
    rows = [row.position or row.label for row in build(story.records).rows()]
    assert rows == ["saga trip", "flight", "log", "saga trip", "hotel"]


def test_a_halt_in_a_sub_agent_is_told_once_and_before_the_calls_that_follow_it():
    tree = Tree()
    tree["r"].claim("kernel 1", "a")
    tree["r"].add(ToolIntent(position=1, name="clerk", input=None, replay="safe", key="k", child="c"))
    tree["c"].claim("kernel 1", "b")
    pay = tree["c"].intent(1, "pay", "unsafe")
    for run in "cr":
        tree[run].pause("halt", subjects=[pay.key])
    tree["c"].add(Resolution(of=pay.seq, outcome="happened", value=1, by="ann"), claim="e" * 32)
    tree["r"].claim("kernel 1", "c")
    tree["c"].claim("kernel 1", "d")
    tree["c"].model(2)
    rows = tree.rows()
    assert [row for row in rows if "halted" in row] == ["  halted: pay may or may not have happened"]
    assert (rows[1], rows[-1]) == ("  1.1/1.1", "  1.1/1.2")
    chat = [row.position if row.panel else row.text.partition(":")[0] for row in tree.chat().rows]
    assert chat == ["1.1", "1.1/1.1", "halted", "pay", "1.1/1.2"]


def test_a_late_result_resolves_its_call_in_the_graph_too():
    story = Story("r")
    story.claim("kernel 1", "a")
    intent = story.intent(1, "ship", "unsafe")
    story.interrupted(intent)
    story.add(Resolution(of=intent.seq, outcome="happened", value="shipped", by=LATE_RESULT), claim="b" * 32)
    timeline = build(story.records)
    assert ("✓ resolved" in str(timeline), "✓ resolved" in str(of_run(timeline))) == (True, True)
