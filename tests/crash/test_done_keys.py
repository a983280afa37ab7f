"""After a crash, a call that has not asked because its effect key was done still never runs without an approval."""

import pytest
from support import planned_agents
from support.deadlines import DEADLINE
from support.planned_agents import logged, planned_agent, planned_pydantic_agent

from agentbook import crashlab
from agentbook.crashlab import Fault


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("agent", "failpoint", "is_released", "pending"),
    [
        (planned_agent, "after_result", True, []),
        (planned_agent, "after_intent", True, ["approval"]),
        (planned_pydantic_agent, "after_result", True, []),
        (planned_pydantic_agent, "after_step_attempt", False, []),
        (planned_pydantic_agent, "after_step_attempt", True, ["approval"]),
    ],
)
def test_a_duplicate_asks_only_if_it_has_no_outcome_and_its_key_is_free(
    new_book, agent, failpoint, is_released, pending
):
    planned_agents.reset()
    book = new_book()
    book.start(agent("mail a", once="mail:{text}"), "go").wait(DEADLINE)
    careful = agent("mail a", once="mail:{text}", approve=True)
    with crashlab.holder(careful, settings=book.settings, fault=Fault(failpoint), start="r", input="go") as victim:
        assert victim.wait(DEADLINE) == -9
    if is_released:
        book.release("mail:a")

    book.register(careful)
    run = book.get("r")
    run.resume()

    assert [item.kind for item in run.pending(DEADLINE)] == pending
    assert logged("mail") == ["mail a"]
    for item in run.pending():
        run.approve(item.subject)
    assert run.wait(DEADLINE) == "sent a"
