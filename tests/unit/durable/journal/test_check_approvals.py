"""The audit of approvals: a call that needs approval runs only if it was approved."""

import pytest

from agentbook.base import codec
from agentbook.durable.journal.check import approvals
from agentbook.durable.journal.records import Answer, ErrorInfo, Question, ToolIntent, ToolResult

KEY = "r.agent.0.1"


def question(value=5):
    digest = codec.digest(["charge", {"cents": value}])
    return Question.model_validate(
        {"id": f"approve:{KEY}", "prompt": "?", "schema": {"type": "boolean"}, "digest": digest, "seq": 1}
    )


def answer(value):
    return Answer(id=f"approve:{KEY}", value=value, seq=2)


INTENT = ToolIntent(position=1, name="charge", input={"cents": 5}, replay="unsafe", key=KEY, seq=3)
RAN = ToolResult(position=1, intent=3, output="charged", seq=4)
DENIED = ToolResult(position=1, intent=3, error=ErrorInfo(type="Denied", message="ada denied it"), seq=4)


@pytest.mark.parametrize(
    "records",
    [
        [question(), answer(True), INTENT, RAN],
        [question(), answer(False), INTENT, DENIED],
        [question()],
        [INTENT, RAN],
    ],
    ids=["approved", "denied", "waiting", "never asked"],
)
def test_honored_approvals_and_denials_are_clean(records):
    assert list(approvals(records)) == []


@pytest.mark.parametrize(
    ("records", "says"),
    [
        ([question(), INTENT, RAN], "the approval is unanswered"),
        ([question(), answer(False), INTENT, RAN], "it was denied"),
        ([question(), answer("yes"), INTENT, RAN], "it was denied"),
        ([question(500), answer(True), INTENT, RAN], "for a different call"),
    ],
    ids=["unanswered", "denied", "no bool", "different call"],
)
def test_a_call_that_ran_without_its_approval_is_found(records, says):
    (found,) = approvals(records)
    assert says in found.text
