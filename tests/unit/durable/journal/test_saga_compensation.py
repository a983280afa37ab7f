"""The rollback plan for each kind of call, on handwritten journals (internals/calls.md, Sagas)."""

import pytest
from support.journal_model import RUN, STEP, Paper

from agentbook.durable.journal import fold_cache, saga_compensation
from agentbook.durable.journal.check import check
from agentbook.durable.journal.fold import Facts, Fold
from agentbook.durable.journal.records import (
    Claim,
    Commit,
    ErrorInfo,
    Interruption,
    Pause,
    Resolution,
    SagaCompensated,
    SagaFailed,
    StepAttempt,
    StepError,
    StepValue,
    ToolIntent,
    ToolPartial,
    ToolResult,
)
from agentbook.durable.journal.unknown_outcomes import open_halts

ERROR = ErrorInfo(type="NoRoom", message="full")
DIED = {"interrupted": Interruption(cause="its holder died", partial=["half"])}
HAPPENED = {"outcome": "happened", "value": "receipt 7"}
FAILED = {"outcome": "failed", "error": ERROR}
NEVER = {"outcome": "did_not_happen"}


class Story:
    """Builds a journal, under one claim at a time."""

    def __init__(self):
        self.paper, self.claims, self.iteration, self.attempt, self.position = Paper(), 0, 0, 1, 0
        self.last = None
        self.claim()

    @property
    def records(self):
        return self.paper.records

    @property
    def fold(self):
        return self.paper.folded

    def add(self, record):
        return self.paper.write(record, f"{self.claims:032x}", self.iteration, self.attempt)

    def claim(self, attempt=None, iteration=None):
        self.claims, self.position = self.claims + 1, 0
        self.attempt, self.iteration = attempt or self.attempt, self.iteration if iteration is None else iteration
        return self.add(
            Claim(
                worker="w",
                dispatch=self.claims,
                delivery=1,
                code="c",
                prev=None if self.last is None else self.last.seq,
                head=self.paper.head,
            )
        )

    def turn(self):
        self.last = self.add(Commit(action="continue", state={}, snapshot=None, head=self.paper.head))
        self.claim(attempt=1, iteration=self.iteration + 1)

    def call(self, name, replay="unsafe", key=None, **ending):
        """Add a call and its result. Without a result, the call stays open."""
        position, self.position = self.position, self.position + 1
        key = key or f"{RUN}.{STEP}.{self.iteration}.{self.paper.records[-1].seq}"
        intent = self.add(ToolIntent(position=position, name=name, input={"n": 1}, replay=replay, key=key))
        if ending:
            self.add(ToolResult(position=position, intent=intent.seq, **ending))
        return intent

    def interrupt(self, intent):
        self.add(ToolResult(position=intent.position, intent=intent.seq, **DIED))

    def said(self, start, **outcome):
        """Halt the run for a call, and resolve the call."""
        key = start.key if isinstance(start, ToolIntent) else f"{RUN}.{STEP}.@{start.name}"
        self.add(Pause(reason="halt", subjects=[key], cause="?", head=self.paper.head))
        self.claims += 1
        self.add(Resolution(of=start.seq, by="ann", **outcome))
        self.claim()

    def step(self, name, *, safe=False, saga=None, value=None, error=None):
        tag = {} if saga is None else {"saga": saga}
        marker = None if safe else self.add(StepAttempt(name=name, replay="unsafe", args="d", **tag))
        if error is not None:
            self.add(StepError(name=name, error=ERROR, outcome=error))
        if value is not None:
            stored = self.add(StepValue(name=name, value=value, **tag))
            return marker or stored
        return marker

    def of_run(self, *undoable):
        made = saga_compensation.plan_run(self.records, lambda name: name in undoable)
        return [(each.start.name, each.status) for each in made]

    def of_saga(self, saga, *undoable):
        made = saga_compensation.plan_saga(self.fold.facts, saga, lambda name: name in undoable)
        return [(each.start.name, each.status) for each in made]

    def audited(self):
        report = check(self.records)
        assert report, report
        return self


@pytest.fixture
def story():
    return Story()


ENDINGS = {
    "returned": ({"output": 1}, "undo", "uncompensated"),
    "returned None": ({"output": None}, "undo", "uncompensated"),
    "raised": ({"error": ERROR}, "skip", "skip"),
    "interrupted": (DIED, "unknown", "unknown"),
    "returned what cannot be stored": (
        {"error": ErrorInfo(type="ValueNotJournalable", message="no")}, "unknown", "unknown",
    ),
    "has no result": ({}, "unknown", "unknown"),
}  # fmt: skip


@pytest.mark.parametrize("ending", ENDINGS)
def test_unsafe_call_is_compensated_if_it_returned_and_halts_if_unknown(story, ending):
    fields, with_undo, without = ENDINGS[ending]
    story.call("charge", **fields)
    assert story.of_run("charge") == [("charge", with_undo)]
    assert story.of_run() == [("charge", without)]


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_call_recorded_as_safe_is_skipped_unless_it_has_an_undo(story, ending):
    fields, with_undo, _ = ENDINGS[ending]
    story.call("reserve", replay="safe", **fields)
    assert story.of_run("reserve") == [("reserve", with_undo)]
    assert story.of_run() == [("reserve", "skip")]


@pytest.mark.parametrize(("said", "fate"), [(HAPPENED, "undo"), (FAILED, "skip"), (NEVER, "skip")])
def test_resolution_of_an_interrupted_call_decides_its_rollback(story, said, fate):
    intent = story.call("charge", **DIED)
    story.said(intent, **said)
    (made,) = saga_compensation.plan_run(story.audited().records, lambda _: True)
    assert made.status == fate
    assert made.value == said.get("value")


def test_calls_of_all_turns_and_attempts_are_planned_latest_first(story):
    story.call("flight", output="F7")
    story.turn()
    hotel = story.call("hotel")
    story.claim(attempt=2)
    story.interrupt(hotel)
    story.call("car", output="C1")
    assert story.of_run("flight", "hotel", "car") == [("car", "undo"), ("hotel", "unknown"), ("flight", "undo")]


def test_reused_result_is_compensated_once_as_the_original_call(story):
    charge = story.call("charge", output="C1")
    story.claim(attempt=2)
    result = story.records[-2]
    story.add(ToolResult(position=0, intent=charge.seq, reused=result.seq))
    (made,) = saga_compensation.plan_run(story.audited().records, lambda _: True)
    assert (made.start.seq, made.status, made.value) == (charge.seq, "undo", "C1")


def test_call_started_twice_is_compensated_once_with_the_later_result(story):
    story.call("reserve", replay="safe", key="r.agent.0.0", output="old")
    story.claim(attempt=2)
    story.call("reserve", replay="safe", key="r.agent.0.0", output="new")
    made = saga_compensation.plan_run(story.records, lambda _: True)
    assert [(each.status, each.value) for each in made] == [("undo", "new"), ("skip", "old")]


def test_failed_restart_leaves_the_earlier_start_in_the_plan(story):
    story.call("reserve", replay="safe", key="r.agent.0.0", output="old")
    story.claim(attempt=2)
    story.call("reserve", replay="safe", key="r.agent.0.0", error=ERROR)
    assert [each.status for each in saga_compensation.plan_run(story.records, lambda _: True)] == ["skip", "undo"]


def test_resolution_covers_an_earlier_unknown_start_of_the_call(story):
    first = story.call("reserve", replay="safe", key="r.agent.0.0")
    story.claim(attempt=2)
    story.interrupt(first)
    second = story.call("reserve", replay="safe", key="r.agent.0.0", **DIED)
    story.said(second, **NEVER)
    assert [each.status for each in saga_compensation.plan_run(story.records, lambda _: True)] == ["skip", "skip"]


def test_sub_agent_call_is_delegated_to_the_child_regardless_of_outcome(story):
    intent = ToolIntent(position=0, name="ask", input={}, replay="safe", key="k", child="r~agent~0~0")
    story.add(intent)
    assert story.of_run() == [("ask", "child")]


def test_successful_compensation_is_done_and_a_failed_one_reruns(story):
    flight, hotel = story.call("flight", output=1), story.call("hotel", output=2)
    story.add(SagaFailed(cause=ERROR))
    story.add(SagaCompensated(of=hotel.seq, error=ERROR))
    assert story.of_run("flight", "hotel") == [("hotel", "undo"), ("flight", "undo")]
    story.add(SagaCompensated(of=hotel.seq))
    assert story.of_run("flight", "hotel") == [("hotel", "done"), ("flight", "undo")]
    assert story.of_run() == [("hotel", "done"), ("flight", "uncompensated")]
    story.add(SagaCompensated(of=flight.seq))
    story.audited()


def test_unsafe_step_inside_a_tool_is_uncompensated_or_unknown(story):
    story.step("key/mail", value="sent")
    story.step("key/post")
    story.step("key/look", safe=True, value=1)
    assert story.of_run() == [("key/look", "skip"), ("key/post", "unknown"), ("key/mail", "uncompensated")]


STEPS = {
    "returned": ({"value": 1}, "undo", "uncompensated"),
    "failed": ({"error": "failed"}, "skip", "skip"),
    "did not start": ({"error": "not_started"}, "skip", "skip"),
    "is unknown": ({"error": "unknown"}, "unknown", "unknown"),
    "died": ({}, "unknown", "unknown"),
}


@pytest.mark.parametrize("how", STEPS)
def test_unsafe_saga_step_is_compensated_if_it_returned_and_halts_if_unknown(story, how):
    fields, with_undo, without = STEPS[how]
    story.step("charge", saga="saga", **fields)
    assert story.of_saga("saga", "charge") == [("charge", with_undo)]
    assert story.of_saga("saga") == [("charge", without)]


def test_a_safe_step_of_a_saga_is_undone_only_if_it_has_an_undo(story):
    story.step("reserve", safe=True, saga="saga", value=1)
    assert story.of_saga("saga", "reserve") == [("reserve", "undo")]
    assert story.of_saga("saga") == [("reserve", "skip")]


@pytest.mark.parametrize(("said", "fate"), [(HAPPENED, "undo"), (FAILED, "skip"), (NEVER, "skip")])
def test_resolution_of_a_step_decides_its_rollback(story, said, fate):
    marker = story.step("charge", saga="saga")
    story.said(marker, **said)
    assert story.of_saga("saga", "charge") == [("charge", fate)]
    story.audited()


def test_saga_plans_only_its_own_steps_latest_first(story):
    story.step("a", saga="trip", value=1)
    story.step("other", value=1)
    story.step("b", safe=True, saga="trip", value=1)
    story.step("c", saga="bill", value=1)
    assert story.of_saga("trip", "a", "b", "other", "c") == [("b", "undo"), ("a", "undo")]


def test_step_that_failed_as_unsafe_and_ran_as_safe_starts_at_its_value(story):
    story.step("a", saga="trip", error="failed")
    value = story.step("a", safe=True, saga="trip", value=1)
    (made,) = saga_compensation.plan_saga(story.fold.facts, "trip", lambda _: False)
    assert (made.start.seq, made.status) == (value.seq, "skip")


def test_exited_saga_is_not_open_and_its_exit_is_not_a_step(story):
    story.step("a", saga="trip", value=1)
    story.step("b", saga="bill", value=1)
    assert saga_compensation.open_sagas(story.fold.facts) == ["bill", "trip"]
    story.add(StepValue(name="trip", value=None, saga="trip"))
    assert saga_compensation.open_sagas(story.fold.facts) == ["bill"]
    assert saga_compensation.saga_has_ended(story.fold.facts, "trip")
    assert story.of_saga("trip") == [("a", "uncompensated")]
    story.add(SagaFailed(cause=ERROR, saga="bill"))
    assert saga_compensation.open_sagas(story.fold.facts) == []
    story.audited()


def test_sagas_fail_independently_and_the_first_cause_wins(story):
    for saga in ({"saga": "a"}, {"saga": "b"}, {}):
        story.add(SagaFailed(cause=ERROR, **saga))
    story.add(SagaFailed(cause=ErrorInfo(type="E", message="later"), saga="a"))
    failed = Facts.of(story.records).failed
    assert {name: record.cause.type for name, record in failed.items()} == {
        "a": "NoRoom",
        "b": "NoRoom",
        None: "NoRoom",
    }


def test_summary_lists_the_compensations_in_order(story):
    flight, hotel = story.call("flight", output=1), story.call("hotel", output=2)
    story.call("mail", output=3)
    story.add(SagaFailed(cause=ERROR))
    story.add(SagaCompensated(of=hotel.seq))
    story.add(SagaCompensated(of=flight.seq))
    summary = saga_compensation.summarize(story.records)
    assert summary.cause == ERROR
    assert saga_compensation.report_of([summary]) == (["hotel", "flight"], ["mail"], [])


def test_a_summary_of_sagas_in_a_run_names_their_steps(story):
    a = story.step("a", saga="trip", value=1)
    story.step("b", saga="trip", value=1)
    story.step("c", saga="trip")
    story.step("own", value=1)
    story.add(SagaFailed(cause=ERROR, saga="trip"))
    story.add(SagaCompensated(of=a.seq))
    summary = saga_compensation.summarize(story.records)
    assert summary.cause == ERROR
    assert saga_compensation.report_of([summary]) == (["a"], ["b"], ["c"])


def test_unknown_call_of_an_earlier_turn_is_kept_and_can_be_resolved(story):
    charge = story.call("charge")
    story.add(ToolPartial(intent=charge.seq, output="half"))
    story.interrupt(charge)
    story.call("look", replay="safe", output=1)
    story.turn()
    found = fold_cache.build(fold_cache.parse(fold_cache.Memo(story.fold.upto, "c", 0, story.fold).encode())).fold
    assert found == story.fold
    assert list(found.unknown_calls) == [charge.seq]
    story.add(Pause(reason="halt", subjects=[charge.key], cause="?", head=story.paper.head))
    (halt,) = open_halts(story.fold)
    assert (halt.subject, halt.name, halt.partial) == (charge.key, "charge", ("half",))
    story.claims += 1
    story.add(Resolution(of=charge.seq, by="ann", **NEVER))
    assert open_halts(story.fold) == []
    story.audited()


def test_memo_keeps_one_object_for_a_call_that_is_current_and_unknown(story):
    charge = story.call("charge", **DIED)
    found = fold_cache.build(fold_cache.parse(fold_cache.Memo(story.fold.upto, "c", 0, story.fold).encode())).fold
    assert found.unknown_calls[charge.seq] is found.intents[charge.seq]


def test_memo_without_unknown_calls_field_is_ignored(story):
    story.call("charge", **DIED)
    stored = fold_cache.parse(fold_cache.Memo(story.fold.upto, "c", 0, story.fold).encode())
    del stored["fold"]["uncertain"]
    assert fold_cache.build(stored) is None


def broken(story, rule):
    report = check(story.records)
    assert [found.rule for found in report.violations] == [rule], report


def test_audit_finds_a_call_compensated_twice(story):
    charge = story.call("charge", output=1)
    story.add(SagaFailed(cause=ERROR))
    story.add(SagaCompensated(of=charge.seq))
    story.add(SagaCompensated(of=charge.seq))
    broken(story, "a call is compensated once")


def test_audit_finds_a_compensation_without_a_call(story):
    story.add(SagaFailed(cause=ERROR))
    story.add(SagaCompensated(of=1))
    broken(story, "a compensation belongs to a call")


def test_audit_finds_a_compensation_before_any_failure(story):
    charge = story.call("charge", output=1)
    story.add(SagaCompensated(of=charge.seq))
    broken(story, "a compensation follows a failure")


def test_audit_finds_a_resolution_of_a_call_with_a_result(story):
    charge = story.call("charge", output=1)
    story.said(charge, **NEVER)
    broken(story, "only unknown outcomes are resolved")


def test_an_empty_journal_has_nothing_to_undo():
    assert saga_compensation.plan_run([], lambda _: True) == []
    assert saga_compensation.summarize([]) == saga_compensation.RollbackSummary()
    assert Fold().unknown_calls == {}
