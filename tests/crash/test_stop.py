"""A stop survives the death of the holder that it interrupts, and of the one that carries it out."""

import pytest
from support.deadlines import DEADLINE

from agentbook import Agent, RunStopped, ScriptedModel, ToolCall, crashlab, tool


@pytest.mark.parametrize("second_kill", ["after_result", "after_commit"])
def test_a_stop_survives_kills_and_reports_the_interrupted_payment(book, tmp_path, second_kill):
    ledger = tmp_path / "ledger"

    @tool(replay="unsafe")
    def pay() -> None:
        """Pay."""
        with ledger.open("a") as file:
            file.write("paid\n")

    agent = Agent("payer", model=ScriptedModel([ToolCall("pay", {}), "Please check the payment."]), tools=[pay])
    for fault in ("inside_tool", second_kill):
        with crashlab.holder(agent, fault=fault, start="r", input="Pay.", conversation=True) as victim:
            assert victim.wait(DEADLINE) == -9
        if fault == "inside_tool":
            assert book.get("r").stop()
    run = book.start(agent, "Pay.", run_id="r", conversation=True)
    with pytest.raises(RunStopped):
        run.wait()
    assert "pay" in run.info.warning
    assert [record.kind for record in run.journal() if record.kind in ("model", "stopped")] == ["model", "stopped"]
    run.follow_up("And now?")
    assert (run.wait(), ledger.read_text()) == ("Please check the payment.", "paid\n")
