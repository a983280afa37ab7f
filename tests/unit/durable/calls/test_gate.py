"""`admit`: the one decision about a call without a recorded outcome (internals/calls.md, The gate)."""

from dataclasses import replace

import pytest

from agentbook.durable.calls.gate import (
    AskApproval,
    Execute,
    GateState,
    Halt,
    NewToolCall,
    Reread,
    Use,
    WaitForReplay,
    admit,
)
from agentbook.durable.journal.records import ApprovalReason

WHY = (ApprovalReason(kind="stepping"),)
PAY = NewToolCall("tool", "pay", "unsafe", {"cents": 5})
LOOK = NewToolCall("tool", "look", "safe", {})
REREAD = Reread(lambda _: None)
DECISIONS = [Execute(), Use("paid"), AskApproval(WHY), WaitForReplay(), Halt(ValueError("no"))]


def deciding(*decisions):
    return GateState(interceptors=tuple(lambda _, decision=decision: decision for decision in decisions))


def test_a_call_that_nothing_objects_to_is_executed():
    assert admit(PAY, GateState()) == admit(PAY, deciding(None)) == Execute()


@pytest.mark.parametrize("decision", DECISIONS)
def test_the_first_interceptor_that_decides_wins(decision):
    assert admit(PAY, deciding(None, decision, Use("later"))) == decision


@pytest.mark.rule("approvals-come-first")
@pytest.mark.parametrize("reasons", [(), WHY])
def test_a_tool_that_requires_an_approval_is_executed_only_with_one(reasons):
    call = replace(PAY, approval=reasons)
    assert admit(call, GateState()) == AskApproval(reasons)
    assert admit(replace(call, approved=True), GateState()) == Execute()


def test_an_approval_satisfies_an_interceptor_that_asks_for_one_and_overrides_no_other():
    approved = replace(PAY, approved=True)
    assert admit(approved, deciding(AskApproval(WHY))) == Execute()
    assert admit(approved, deciding(AskApproval(WHY), WaitForReplay())) == WaitForReplay()


@pytest.mark.parametrize("decision", DECISIONS)
def test_reading_again_yields_to_any_later_interceptor(decision):
    assert admit(LOOK, deciding(REREAD, decision)) == decision


@pytest.mark.rule("approvals-come-first")
def test_a_read_that_requires_an_approval_runs_again_only_with_one():
    call = replace(LOOK, approval=())
    assert admit(call, deciding(REREAD)) == AskApproval()
    assert admit(replace(call, approved=True), deciding(REREAD, None)) is REREAD
