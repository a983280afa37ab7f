"""The code's second equal call of a wrapped unsafe tool halts the run, as an equal step does."""

import re
from contextlib import suppress

import pytest

from agentbook import FunctionAgent, RunHalted, RunWaiting, StepMismatch, ToolError, journaled, journaled_tools

pytestmark = [
    pytest.mark.rule("an-equal-step-halts"),
    pytest.mark.filterwarnings("ignore:Tool .* was called before any model request"),
    pytest.mark.filterwarnings("ignore:No model request was recorded"),
]

ANSWERS = pytest.mark.parametrize(("answer", "result"), [("added", "1 2 3"), ("renamed", "1 2 1")])


def doorman(done, **options):
    def door(state: str) -> int:
        done.append(state)
        return len(done)

    (wrapped,) = journaled_tools([door], **options)

    def loop(_=""):
        results = []
        for state in ("lock", "unlock", "lock"):
            with suppress(Exception):
                results.append(str(wrapped(state)))
        return " ".join(results)

    return loop


def in_block(book, loop):
    with journaled("r", book=book):
        return loop()


@ANSWERS
def test_a_function_agent_halts_until_an_operator_answers(book, answer, result):
    done = []
    run = book.start(FunctionAgent(doorman(done), name="doorman"), "Go.")
    with pytest.raises(RunHalted, match="equal arguments"):
        run.wait()
    assert done == ["lock", "unlock"]
    (code,) = [offered.code for offered in run.pending()[0].answers if offered.name == answer]
    eval(code, {"book": book})
    assert run.wait() == result


@ANSWERS
def test_a_block_takes_the_command_in_its_message_and_replays_the_answer(book, answer, result):
    done = []
    loop = doorman(done)
    with pytest.raises(StepMismatch) as halt:
        in_block(book, loop)
    (code,) = re.findall(rf"book\.get\S+override\('{answer}'.*\)", str(halt.value))
    eval(code, {"book": book})
    assert [in_block(book, loop), in_block(book, loop)] == [result, result]
    assert len(done) == (3 if answer == "added" else 2)


@pytest.mark.parametrize(
    ("advice", "result"), [({"repeat": ["door"]}, "1 2 3"), ({"once": {"door": "door:{state}"}}, "1 2 1")]
)
def test_following_the_advice_continues_the_run(book, advice, result):
    done = []
    with pytest.raises(StepMismatch, match=r"repeat=\['door'\].*once="):
        in_block(book, doorman(done))
    assert in_block(book, doorman(done, **advice)) == result


def test_a_retry_loop_needs_an_approval_after_a_call_in_doubt(book):
    paid = []

    def pay(order: int) -> str:
        paid.append(order)
        return {}["id"]

    (wrapped,) = journaled_tools([pay])

    def loop(_):
        for _ in range(2):
            with suppress(Exception):
                return wrapped(42)
        return None

    run = book.start(FunctionAgent(loop, name="cashier"), "Go.")
    with pytest.raises(RunWaiting, match="may have taken effect"):
        run.wait(until="pause")
    assert paid == [42]


def test_a_block_names_the_command_that_repeats_a_call_in_doubt(book):
    receipts = [{}, {"id": "r2"}]

    def pay(order: int) -> str:
        return receipts.pop(0)["id"]

    (wrapped,) = journaled_tools([pay])

    def cell():
        with journaled("rent", book=book):
            return wrapped(7)

    with pytest.raises(KeyError):
        cell()
    with pytest.raises(ToolError, match="may have taken effect") as raised:
        cell()
    assert len(receipts) == 1
    eval(raised.value.message.partition("If it has not: ")[2], {"book": book})
    assert cell() == "r2"
