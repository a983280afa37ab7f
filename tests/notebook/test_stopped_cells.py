"""A stop fails the cell that is waiting for its answer, but Run All then reaches the follow-up below."""

import pytest

AGENT = """
import asyncio, threading


async def ramble(request):
    if request.messages[-1].content != "Ramble.":
        return "Briefly."
    threading.Thread(target=lambda: book.get(book.runs("running")[0].id).stop()).start()  # as the card's button does
    await asyncio.Future()


bard = Agent("bard", model=ramble)
"""
TURN = "%%turn bard --wait -o story\nRamble."
FOLLOW_UP = "%followup --wait Be brief."


def state_of(cell):
    """Return the first line of the card that a cell has displayed last."""
    return cell.displays[-1]["data"]["text/plain"].partition("\n")[0]


@pytest.mark.rule("stopped-is-a-state")
def test_run_all_passes_a_stopped_cell(kernel):
    assert not kernel.execute(AGENT).errors
    assert "UsageError: The answer of run" in kernel.execute(TURN, cellId="turn").text

    again = kernel.execute(TURN, cellId="turn")
    assert (again.errors, again.text, "stopped" in state_of(again)) == ([], "", True)
    assert "was stopped" in kernel.execute("story.wait()").errors[0]
    assert not kernel.execute("""
assert [info.id for info in book.runs("stopped")] == [story.id]
assert not book.runs("finished") and not story.info.finished
assert "runs · 1 stopped" in book.runs()._repr_mimebundle_()["text/plain"]
""").errors

    for _ in range(2):
        assert not kernel.execute(FOLLOW_UP, cellId="follow-up").errors
        again = kernel.execute(TURN, cellId="turn")
        assert (again.errors, again.text, "stopped" in state_of(again)) == ([], "", True)
        assert not kernel.execute("assert story.wait() is None").errors
    assert "finished" in state_of(kernel.execute(FOLLOW_UP, cellId="follow-up"))
