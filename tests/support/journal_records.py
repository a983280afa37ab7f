"""Journal records for tests without a server: handwritten ones, and strategies that generate each kind."""

import json

from hypothesis import strategies as st

from agentbook.base.ids import FORMAT_VERSION
from agentbook.durable.journal.check import check
from agentbook.durable.journal.records import (
    Answer,
    Claim,
    Commit,
    ErrorInfo,
    FailedRequest,
    HistoryEdited,
    InputPlaced,
    Interruption,
    KeyRevoked,
    ModelResponse,
    Observed,
    Pause,
    Purged,
    Question,
    QuestionClosed,
    Replaced,
    Resolution,
    Role,
    SagaCompensated,
    SagaFailed,
    StepAbandoned,
    StepAttempt,
    StepError,
    StepRuling,
    StepSkipped,
    StepStarted,
    StepValue,
    Stopped,
    Timer,
    TimerFired,
    ToolIntent,
    ToolPartial,
    ToolResult,
    Wait,
)
from support.journal_model import AT, RUN, STEP

HEAD = 1


def claim(**fields):
    given_ = {"worker": "w", "dispatch": 1, "delivery": 1, "code": "c", "prev": None, "head": HEAD}
    return Claim(**(given_ | fields))


def model(position=0):
    return ModelResponse(position=position, model="m", request="d", response="r", ms=1.0)


def intent(position=1, call=None, **fields):
    key = f"{RUN}.{STEP}.0.{position if call is None else call}"
    return ToolIntent(**{"position": position, "name": "charge", "input": 1, "replay": "unsafe", "key": key} | fields)


def result(of, position=1, **outcome):
    return ToolResult(position=position, intent=of, **(outcome or {"output": "done"}))


def commit(action="continue", **fields):
    states = {"state": {"messages": []}, "snapshot": None} if action in ("continue", "complete") else {}
    return Commit(action=action, head=HEAD, **(states | fields))


def journal(*entries):
    """Records at sequences 1, 2, 3 …; an entry is (claim, record) or (claim, record, iteration, attempt)."""
    records, numbers = [], {}
    for seq, entry in enumerate(entries, start=1):
        who, record, iteration, attempt = (*entry, 0, 1)[:4] if len(entry) == 2 else (*entry, 1)[:4]
        numbers[who] = numbers.get(who, -1) + 1
        records.append(
            record.stamped(
                run=RUN, step=STEP, iteration=iteration, attempt=attempt, claim=who, n=numbers[who], at=AT, seq=seq
            )
        )
    return records


FIRST = claim(head=None)
TURN = [("a", FIRST), ("a", model()), ("a", intent()), ("a", result(3)), ("a", commit())]


def reported(records, **more):
    return {(violation.rule, violation.seq) for violation in check(records, **more).violations}


def only(records, rule, seq, *others):
    """The journal breaks this rule, and no other, at this sequence; the report shows both records."""
    report = check(records)
    assert not report
    assert {(violation.rule, violation.seq) for violation in report.violations} == {(rule, seq)}, report
    (violation, *_) = report.violations
    shown = {record.seq for record in violation.records}
    assert seq in shown
    assert shown >= set(others), shown
    assert rule in str(report)
    assert str(seq) in str(report)


text = st.text(st.characters(exclude_categories=["Cs"]), max_size=8)
seqs = st.integers(1, 2**62)
values = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**70), 2**70) | st.floats(allow_nan=False, allow_infinity=False) | text,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(text, inner, max_size=3),
    max_leaves=6,
)
errors = st.builds(ErrorInfo, type=text, message=text, traceback=st.none() | text)
waits = st.builds(Wait, until=st.none() | text, modes=st.none() | st.lists(text, max_size=2))
ms = st.floats(0, 1e9)
outcomes = st.one_of(
    st.fixed_dictionaries({"output": values}),
    st.fixed_dictionaries({"error": errors}),
    st.fixed_dictionaries({"interrupted": st.builds(Interruption, partial=st.lists(values, max_size=2), cause=text)}),
    st.fixed_dictionaries({"reused": seqs}),
)

KINDS = {
    "claim": st.builds(
        Claim, worker=text, dispatch=seqs, delivery=seqs, code=text, prev=st.none() | seqs, head=st.none() | seqs
    ),
    "model": st.builds(
        ModelResponse, position=st.integers(0, 300), model=text, request=text, response=values,
        usage=st.none() | st.dictionaries(text, values, max_size=2), ms=ms,
    ),
    "model.failed": st.builds(
        FailedRequest, position=st.integers(0, 300), model=text, error=errors, retriable=st.booleans(),
        retry_after=st.none() | ms, again=st.none() | text, ms=ms,
    ),
    "tool.intent": st.builds(
        ToolIntent, position=st.integers(0, 300), name=text, input=values,
        replay=st.sampled_from(["safe", "unsafe"]), key=text, call_id=st.none() | text,
    ),
    "tool.partial": st.builds(ToolPartial, intent=seqs, output=values),
    "tool.result": st.builds(
        lambda outcome, **more: ToolResult(**outcome, **more),
        outcomes, position=st.integers(0, 300), intent=seqs, ms=ms,
    ),
    "input.placed": st.builds(
        InputPlaced, request_id=text, mode=text, content=values, by=st.none() | text, position=st.integers(0, 300)
    ),
    "step.attempt": st.builds(
        StepAttempt, name=text, replay=st.sampled_from(["safe", "unsafe"]), args=text, saga=st.none() | text
    ),
    "step.value": st.builds(StepValue, name=text, value=values, saga=st.none() | text),
    "step.error": st.builds(
        StepError, name=text, error=errors, outcome=st.sampled_from(["not_started", "failed", "unknown"])
    ),
    "timer": st.builds(Timer, name=text, wake_at=text),
    "question": st.builds(
        lambda schema, **more: Question.model_validate({"schema": schema, **more}), values, id=text, prompt=text
    ),
    "step.started": st.builds(StepStarted, name=text, role=st.just(Role(kind="tool", name="look")), input=values),
    "timer.fired": st.builds(TimerFired, name=st.none() | text, code=st.none() | text),
    "step.abandoned": st.builds(StepAbandoned, name=text, fallback=text),
    "step.skipped": st.builds(StepSkipped, name=text, reason=st.just("equal"), replay=st.just("unsafe"), number=seqs),
    "key.revoked": st.builds(KeyRevoked),
    "observed": st.builds(Observed, after=st.lists(seqs, max_size=2), matched=st.none() | text),
    "question.closed": st.builds(QuestionClosed, id=text),
    "answer": st.builds(Answer, id=text, value=values, by=st.none() | text),
    "saga.failed": st.builds(SagaFailed, cause=errors, saga=st.none() | text),
    "saga.compensated": st.builds(SagaCompensated, of=seqs, error=st.none() | errors),
    "step.ruling": st.builds(
        StepRuling, name=text, ruling=st.sampled_from(["renamed", "added", "retried"]), was=st.none() | text, by=text
    ),
    "pause": st.builds(
        Pause, reason=st.sampled_from(["sleep", "question", "halt", "parked", "requested", "left"]),
        wait=st.none() | waits, subjects=st.lists(text, max_size=2), head=seqs,
    ),
    "resolution": st.builds(
        Resolution, of=seqs, outcome=st.sampled_from(["happened", "failed", "did_not_happen"]), value=values, by=text
    ),
    "commit": st.builds(
        Commit, action=st.sampled_from(["continue", "complete", "abort", "fail"]), state=values,
        snapshot=st.none() | seqs, output=values, error=st.none() | errors, retriable=st.none() | st.booleans(),
        wait=st.none() | waits, inputs=st.lists(text, max_size=2), head=seqs,
    ),
    "stopped": st.builds(Stopped, by=st.none() | text, text=text),
    "history.edited": st.builds(HistoryEdited, length=seqs, value=values),
    "replaced": st.builds(Replaced),
    "purged": st.builds(Purged),
}  # fmt: skip


def stamp(record, n=3):
    return record.stamped(
        run="order-42", step="agent", iteration=2, attempt=4, claim="ab" * 16, n=n, at="2026-01-01T00:00:00Z"
    )


def raw(kind="tool.result", **changed):
    """A record as another writer might have stored it; None leaves the field out."""
    fields = {
        "v": FORMAT_VERSION,
        "kind": kind,
        "run": "r",
        "step": "s",
        "iteration": 0,
        "attempt": 1,
        "claim": "c",
        "n": 0,
        "at": "t",
    }
    fields |= changed
    return json.dumps({name: value for name, value in fields.items() if value is not None}).encode()
