"""The message of `%followup` and `%steer` is sent whole, or is refused."""

from __future__ import annotations

import ast

import pytest
from support.kernels import FORGET

AGENT = """
async def echo(request):
    return "+".join(message.content for message in request.messages if message.role == "user")

talker = Agent("talker", model=echo)
"""


@pytest.fixture(scope="module", autouse=True)
def _agent(kernel):
    assert not kernel.execute(AGENT).errors


@pytest.fixture
def cell(kernel, request):
    """Executes code in the test's cell with this number, below two conversations: `first`, and then `run`."""

    def execute(number, code):
        executed = kernel.execute(code, cellId=f"{request.node.name}-{number}")
        assert not executed.errors, executed.errors[0]
        return executed

    for name in ("first", "run"):
        execute(name, f"%%turn talker --wait -o {name}\n{name} {request.node.name}")
    return execute


def sent(kernel, run):
    return ast.literal_eval(kernel.value(f"[each.content for each in {run}.inputs()]"))


@pytest.mark.parametrize("magic", ["followup", "steer"])
def test_an_ambiguous_line_is_refused_with_both_spellings(kernel, cell, magic):
    refusal = cell(1, f"%{magic} first drop the rows").text
    to_first, whole = f"%{magic} --run first drop the rows", f"%%{magic}\nfirst drop the rows"
    assert f"\n{to_first}\n" in refusal
    assert f"\n{whole}\n" in refusal
    assert f"\n%{magic} --raw explain\n" in cell(1, f"%{magic} explain --raw").text
    assert f"\n%{magic} --run first hello\n" in cell(1, f"%{magic} hello --run first").text
    assert (sent(kernel, "first"), sent(kernel, "run")) == ([], [])

    cell(1, whole)
    cell(2, to_first)
    assert (sent(kernel, "first"), sent(kernel, "run")) == (["drop the rows"], ["first drop the rows"])


def test_a_line_is_sent_as_it_was_typed(kernel, cell):
    messages = [
        "Q3 numbers look wrong",
        "that's wrong :(",
        'say """ twice',
        '"Why" costs $run, doesn\'t it? # or --wait for it?',
        "a\u2028b?",
        "look in C:\\new\\",
    ]
    lines = [f"%followup {message}" for message in messages]
    cell(1, "\n".join([*lines, "", "%followup one \\", "more?", "%followup --run run run it again"]))
    assert sent(kernel, "run") == [*messages, "one  more?", "run it again"]


@pytest.mark.parametrize("magic", ["followup", "steer"])
def test_a_cell_that_has_sent_its_message_to_its_first_word_keeps_it(kernel, cell, magic):
    """`--run first` leaves the receipt that a saved notebook has for `first` alone."""
    corrected, saved = f"%{magic} --run first --raw pay", f"%{magic} first pay --raw"
    cell(1, corrected)
    cell("run", "%resume run")
    shown = cell(1, saved)
    assert "UsageError" not in shown.text
    assert f"Correct it to:\n  {corrected}\n" in shown.text
    assert "Nothing was sent" in cell(1, f"{saved} --again").text
    assert "Nothing was sent" in cell(2, saved).text, "another cell has sent nothing"
    assert "'first' not found" in cell(1, f"kept = first\ndel first\n%{magic} first pay").text
    assert (sent(kernel, "kept"), sent(kernel, "run")) == (["pay"], [])


def test_correcting_such_a_cell_sends_nothing_even_without_cell_ids(kernel, cell):
    kernel.execute("%followup --run first --wait pay")
    kernel.execute(FORGET)
    cell("first", "%resume first")
    assert "Correct it to" in kernel.execute("%followup first --wait pay").text
    assert kernel.execute("%followup --run first --wait pay").answer.endswith("+pay")
    assert sent(kernel, "first") == ["pay"]
