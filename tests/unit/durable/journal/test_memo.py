"""internals/journal.md, Memo: `fold(memo + rest) = fold(all)` at every prefix of any history."""

import json

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from support.journal_model import Paper
from support.journal_scenarios import asks, play, tales
from support.tiers import times

from agentbook.base.ids import KeyPrefix
from agentbook.base.usage import Spent
from agentbook.durable.journal import fold_cache
from agentbook.durable.journal.checkpoints import store
from agentbook.durable.journal.fold import Fold
from agentbook.durable.journal.reader import RunCache
from agentbook.durable.journal.records import (
    Answer,
    Claim,
    Commit,
    ErrorInfo,
    HistoryEdited,
    InputPlaced,
    Interruption,
    ModelResponse,
    Observed,
    Pause,
    Purged,
    Question,
    QuestionClosed,
    Resolution,
    SagaCompensated,
    SagaFailed,
    StepAbandoned,
    StepAttempt,
    StepError,
    StepRuling,
    StepSkipped,
    StepValue,
    Stopped,
    Timer,
    TimerFired,
    ToolIntent,
    ToolPartial,
    ToolResult,
)

MOVES = [
    "claim", "claim", "attempt", "model", "intent", "intent", "intent", "partial", "result", "result", "reuse",
    "input", "named", "named", "mark", "mark", "rule", "pause", "halt",
    "resolve", "resolve", "continue", "continue", "fail", "abort", "purged",
]  # fmt: skip
RESULTS = [
    {"output": {"ü": [1, None, "😀"]}},
    {"output": None},
    {"error": ErrorInfo(type="ValueError", message="no", traceback="…")},
    {"error": ErrorInfo(type="PayloadTooLarge", message="no")},
    {"interrupted": Interruption(partial=[1, {"a": 2.5}], cause="died")},
]
RESOLUTIONS = [
    {"outcome": "happened", "value": {"receipt": 7}},
    {"outcome": "failed", "error": ErrorInfo(type="Declined", message="no")},
    {"outcome": "did_not_happen"},
]

NAMED = [
    StepValue(name="x", value={"ü": [1, None]}),
    StepValue(name="y", value=None),
    StepError(name="x", error=ErrorInfo(type="E", message="m"), outcome="unknown"),
    StepError(name="y", error=ErrorInfo(type="E", message="m"), outcome="failed"),
    StepError(name="y", error=ErrorInfo(type="E", message="m"), outcome="failed", raised={"$error": "E"}),
    StepError(name="z", error=ErrorInfo(type="E", message="m"), outcome="failed", raised={"$error": "E"}, args="d"),
    StepValue(name="x·2", asked="x", branch=[2, 1], value=1, args="d"),
    Timer(name="t", wake_at="2026-01-01T00:00:00Z"),
    Timer(name="t", wake_at="2027-01-01T00:00:00Z"),
    TimerFired(name="t"),
    TimerFired(code="0.1"),
    QuestionClosed(id="q"),
    Stopped(by="ann", text="Well"),
    HistoryEdited(length=2, value=[1]),
    Observed(matched="a"),
    StepSkipped(name="a", reason="equal", replay="unsafe", number=1),
    StepAbandoned(name="a", fallback="b"),
    Question(id="q", prompt="Which?", schema={"type": "string"}, digest="d"),
    Question.model_validate({"id": "p", "prompt": "Sure?", "schema": True}),
    Answer(id="q", value={"a": 1}, by="ann"),
    Answer(id="q", value=2),
    StepValue(name="y", value=1, saga="s"),
    SagaFailed(cause=ErrorInfo(type="E", message="m")),
    SagaFailed(cause=ErrorInfo(type="E", message="m"), saga="s"),
    SagaCompensated(of=3),
    SagaCompensated(of=3, error=ErrorInfo(type="E", message="m")),
]


class Teller:
    """Writes random records whose references are valid."""

    def __init__(self, draw):
        self.paper = Paper()
        self.draw = draw
        self.claims = 0
        self.iteration, self.attempt, self.position = 0, 1, 0
        self.calls, self.marks = [], []

    def pick(self, *choices):
        return self.draw(st.sampled_from(choices))

    def write(self, record):
        return self.paper.write(record, f"{self.claims:032x}", self.iteration, self.attempt)

    def claim(self):
        self.claims += 1
        self.position = 0
        fields = {"worker": "w", "dispatch": self.claims, "delivery": 1, "code": "c", "prev": None}
        self.write(Claim(**fields, head=self.paper.head))

    def next_turn(self):
        self.iteration, self.attempt, self.calls = self.iteration + 1, 1, []
        self.claim()

    def move(self, what):
        head, fold = self.paper.head, self.paper.folded
        match what:
            case "claim":
                self.claim()
            case "attempt":
                self.attempt += 1
                self.claim()
            case "model":
                response = self.pick("text", {"tool_calls": []}, None)
                usage = self.pick({}, {"usage": {"tokens": 3}}, {"parts": ["a1"], "sent": {"a1": "Be brief."}})
                self.write(
                    ModelResponse(position=self.next(), model="m", request="d", response=response, ms=1, **usage)
                )
            case "intent":
                name, declared = self.pick(("charge", "unsafe"), ("search", "safe"))
                position, key = self.next(), f"order-42.agent.{self.iteration}.{len(self.calls)}"
                intent = ToolIntent(position=position, name=name, input={"n": 1}, replay=declared, key=key, call_id="c")
                self.calls.append(self.write(intent))
            case "partial" if self.calls:
                self.write(ToolPartial(intent=self.pick(*self.calls).seq, output=self.pick(1, {"a": []}, None)))
            case "result" if self.calls:
                call = self.pick(*self.calls)
                self.write(ToolResult(position=call.position, intent=call.seq, ms=2.5, **self.pick(*RESULTS)))
            case "reuse" if answered := [call for call in fold.intents.values() if call.result is not None]:
                result = self.pick(*answered).result
                self.write(ToolResult(position=self.next(), intent=result.intent, reused=result.seq))
            case "input":
                placed = InputPlaced(request_id="i", mode="steer", content=["x"], position=self.position)
                self.write(placed)
            case "named":
                self.write(self.pick(*NAMED))
            case "mark":
                saga = self.pick({}, {"saga": "s"})
                after = self.pick({}, {"after": [step.error.seq for step in fold.facts.steps.values() if step.error]})
                told = {"args": self.pick("", "d"), **saga, **after}
                marker = StepAttempt(name=self.pick("x", "y"), replay="unsafe", **told)
                self.marks.append(self.write(marker))
                self.write(self.pick(*NAMED))
            case "rule" if fold.facts.steps:
                of = self.pick(*fold.facts.steps)
                ruling = self.pick(
                    {"ruling": "added"}, {"ruling": "retried", "steps": [of]}, {"ruling": "renamed", "was": of}
                )
                self.claims += 1
                self.write(StepRuling(name="new" if "was" in ruling else of, by="ann", **ruling))
                self.claim()
            case "pause":
                self.write(Pause(reason=self.pick("sleep", "parked", "left"), head=head))
                self.claim()
            case "halt":
                self.write(Pause(reason="halt", subjects=[call.key for call in self.calls], cause="?", head=head))
            case "resolve" if self.calls or self.marks or fold.unknown_calls:
                call = self.pick(*self.calls, *self.marks, *(past.intent for past in fold.unknown_calls.values()))
                self.claims += 1
                self.write(Resolution(of=call.seq, by="ann", **self.pick(*RESOLUTIONS)))
            case "continue":
                below = self.pick({}, {"below": Spent(model_calls=2, tokens=7)})
                self.write(Commit(action="continue", head=head, **below, **self.state()))
                self.next_turn()
            case "fail":
                error = ErrorInfo(type="E", message="m")
                self.write(Commit(action="fail", error=error, retriable=True, head=head))
                self.attempt += 1
                self.claim()
            case "abort":
                self.write(Commit(action="abort", head=head))
                self.next_turn()
            case "purged":
                self.claims += 1
                self.write(Purged())
                self.claim()

    def next(self):
        self.position += 1
        return self.position - 1

    def state(self):
        old = self.paper.folded.state
        messages = old["messages"] if isinstance(old, dict) else []
        new = self.pick({"messages": [*messages, "x" * self.draw(st.integers(0, 400))]}, {"messages": []}, [1], None)
        fold = self.paper.folded
        base = fold.last_commit.seq if fold.last_commit else None
        kept = store(old, new, base=base, snapshot=fold.snapshot)
        return {"state": kept.state, "snapshot": kept.snapshot}


@st.composite
def histories(draw):
    teller = Teller(draw)
    teller.claim()
    for what in draw(st.lists(st.sampled_from(MOVES), max_size=25)):
        teller.move(what)
    return teller.paper.records


def folded(records, start=None):
    fold = Fold() if start is None else start
    for record in records:
        fold.add(record, len(record.encode()))
    return fold


def remembered(fold, last):
    """The fold as it comes back from a stored memo, inline or as a large one."""
    written = fold_cache.Memo(fold.upto, last.claim, last.n, fold)
    inline = fold_cache.build(fold_cache.parse(written.encode()))
    assert (inline.upto, inline.claim, inline.n) == (last.seq, last.claim, last.n)
    stored = fold_cache.parse(written.encode(b'{"$blob": {"sha256": "x", "size": 1}}'))
    assert stored["fold"] == {"$blob": {"sha256": "x", "size": 1}}
    large = fold_cache.build({**stored, "fold": json.loads(written.encode_fold())})
    assert large == inline
    return inline.fold


def holds_at_every_prefix(records):
    whole = folded(records)
    for end in range(1, len(records) + 1):
        before = folded(records[:end])
        found = remembered(before, records[end - 1])
        assert found == before
        assert folded(records[end:], found) == whole, f"a memo up to record {records[end - 1].seq}"


@given(histories())
@settings(
    max_examples=times(1000), deadline=None, suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large]
)
def test_memo_plus_later_records_equals_the_full_fold_at_every_prefix(records):
    holds_at_every_prefix(records)


@given(tales(st.lists(asks, max_size=4)))
@settings(max_examples=times(200), deadline=None, suppress_health_check=[HealthCheck.too_slow])
def test_memo_of_a_correct_history_extends_to_the_full_fold(tale):
    holds_at_every_prefix(play(tale).paper.records)


def test_an_unsafe_call_that_was_open_when_the_memo_was_written_is_still_open():
    paper = Paper()
    paper.write(Claim(worker="w", dispatch=1, delivery=1, code="c", prev=None, head=None), "a" * 32)
    call = ToolIntent(position=0, name="charge", input=1, replay="unsafe", key="order-42.agent.0.0")
    intent = paper.write(call, "a" * 32)
    found = remembered(paper.folded, intent)
    (again,) = found.attempt(1).tool_calls()
    assert again.open
    assert again.intent == intent
    assert found.intents[intent.seq] is again, "one call, held once"


@pytest.mark.rule("a-memo-equals-its-journal")
def test_a_call_of_an_earlier_turn_whose_outcome_is_unknown_is_in_the_memo():
    paper = Paper()
    paper.write(Claim(worker="w", dispatch=1, delivery=1, code="c", prev=None, head=None), "a" * 32)
    call = ToolIntent(position=0, name="charge", input=1, replay="unsafe", key="order-42.agent.0.0")
    intent = paper.write(call, "a" * 32)
    paper.write(ToolResult(position=0, intent=intent.seq, interrupted=Interruption(cause="died")), "a" * 32)
    end = paper.write(Commit(action="continue", state=None, snapshot=None, head=paper.head), "a" * 32)
    found = remembered(paper.folded, end)
    assert found.intents == {}
    assert [unknown.intent for unknown in found.unknown_calls.values()] == [intent]


def test_step_in_flight_at_the_memo_is_still_unknown_turns_later():
    paper = Paper()
    paper.write(Claim(worker="w", dispatch=1, delivery=1, code="c", prev=None, head=None), "a" * 32)
    marker = paper.write(StepAttempt(name="charge", replay="unsafe", args="d"), "a" * 32)
    head = paper.head
    end = paper.write(Commit(action="continue", state=None, snapshot=None, head=head), "a" * 32)
    found = remembered(paper.folded, end)
    found.add(paper.write(Claim(worker="w", dispatch=2, delivery=1, code="c", prev=end.seq, head=head), "b" * 32, 1))
    assert found.facts.steps["charge"].outcome_unknown
    assert found.facts.steps["charge"].marker == marker
    found.add(paper.write(Resolution(of=marker.seq, by="ann", outcome="happened", value=7), "c" * 32, 1))
    assert found.facts.steps["charge"].final_record.value == 7


def test_memo_keeps_a_retry_override_after_the_step_fails_again():
    paper = Paper()
    claim = {"worker": "w", "delivery": 1, "code": "c", "prev": None}
    marker = StepAttempt(name="charge", replay="unsafe", args="d", after=[])
    declined = StepError(name="charge", error=ErrorInfo(type="E", message="m"), outcome="failed", raised={})
    paper.write(Claim(dispatch=1, head=None, **claim), "a" * 32)
    paper.write(marker, "a" * 32)
    first = paper.write(declined, "a" * 32)
    paper.write(StepRuling(name="charge", ruling="retried", steps=["charge"], by="ann"), "b" * 32)
    paper.write(Claim(dispatch=2, head=paper.head, **claim), "c" * 32)
    paper.write(marker, "c" * 32)
    paper.write(declined, "c" * 32)
    assert paper.folded.facts.retried.keys() == {first.seq}
    holds_at_every_prefix(paper.records)


@pytest.mark.parametrize(
    "stored",
    [
        {"v": fold_cache.VERSION, "upto": 3, "claim": "c", "n": 0},
        {"v": fold_cache.VERSION, "upto": 3, "claim": "c", "n": 0, "fold": None},
        {"v": fold_cache.VERSION, "upto": 3, "claim": "c", "n": 0, "fold": {}},
        {"v": fold_cache.VERSION, "upto": 3, "claim": "c", "n": 0, "fold": {"intents": 7}},
    ],
)
def test_unreadable_memo_is_ignored(stored):
    assert fold_cache.build(stored) is None


@pytest.mark.parametrize("stored", [b"", b"junk", b"[1]", b"7", b"{}", b'{"v":2'])
def test_malformed_memo_is_ignored(stored):
    assert fold_cache.parse(stored) is None


@pytest.mark.rule("keys-fit-a-header")
def test_a_memo_keeps_the_form_of_the_idempotency_keys():
    state = Fold(book=KeyPrefix("8b3540ca6c07aa53", escapes=True))
    stored = fold_cache.parse(fold_cache.Memo(1, "claim", 0, state).encode())
    assert fold_cache.build(stored).fold.book == state.book
    del stored["fold"]["escapes_keys"]  # as version 0.3.0 wrote it
    assert not fold_cache.build(stored).fold.book.escapes


def test_memo_of_another_version_is_ignored():
    written = fold_cache.Memo(1, "c", 0, Fold()).encode()
    assert fold_cache.parse(written) is not None
    for version in (2, 4):
        assert fold_cache.parse(written.replace(b'"v":3', b'"v":%d' % version)) is None


def test_waiting_runs_do_not_evict_active_runs_from_the_cache():
    cache = RunCache[int, str](256)
    cache.put(-1, "works", waits=False)
    for run in range(2000):
        cache.put(run, "works", waits=False)
        cache.put(run, "waits", waits=True)
    assert sum(run in cache for run in range(2000)) == 32
    assert (cache.pop(-1), cache.pop(1999), cache.pop(1999)) == ("works", "waits", None)
