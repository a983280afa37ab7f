"""An answer is checked against its question before it is written (internals/calls.md, Questions and approvals)."""

import shlex
from datetime import date
from typing import Literal

import pytest
from pydantic import BaseModel
from support.deadlines import DEADLINE
from support.processes import wait_until
from support.reasons import raises_reason
from typer.testing import CliRunner

from agentbook import OperationRejected, RunWaiting, UsageError, workflow
from agentbook.base.errors import RunEnded
from agentbook.cli.app import app


class Seat(BaseModel):
    row: int
    window: bool = False


QUESTIONS = {"colour": str, "pay": bool, "seat": Seat, "class": Literal["first", "second"], "day": date, "any": None}


@workflow("asks")
async def asks(run, name):
    return await run.ask(name, f"Which {name}?", QUESTIONS[name])


def asking(book, name, run_id="r"):
    run = book.start(asks, name, run_id=run_id)
    wait_until(lambda: run.status == "waiting")
    return run


def cli(book, *words, code=0):
    environment = {"AGENTBOOK_NAMESPACE": book.settings.namespace, "AGENTBOOK_DURABILITY": "process"}
    said = CliRunner().invoke(app, [*words, "--dir", str(book.settings.dir)], env=environment)
    assert said.exit_code == code, said.output
    return said.output if code == 0 else str(said.exception)


@pytest.mark.parametrize(
    ("name", "wrong", "right", "comes"),
    [
        ("colour", 5, "blue", "blue"),
        ("pay", "yes", True, True),
        ("seat", {"window": True}, {"row": 3}, Seat(row=3)),
        ("seat", {"row": "three"}, Seat(row=4), Seat(row=4)),
        ("class", "third", "second", "second"),
        ("day", 7, date(2026, 3, 1), date(2026, 3, 1)),
    ],
)
def test_invalid_answer_is_rejected_and_the_run_keeps_waiting(book, name, wrong, right, comes):
    run = asking(book, name)
    with raises_reason(OperationRejected, "wrong_answer", match=f"question '{name}' of run r: "):
        run.answer(name, wrong)
    assert run.inputs() == []
    run.answer(name, right)
    assert run.wait() == comes


def test_unknown_question_is_rejected_with_the_open_questions(book):
    run = asking(book, "colour")
    with pytest.raises(UsageError, match=r"'color'.*colour"):
        run.answer("color", "blue")
    run.answer("colour", "blue")
    assert run.wait() == "blue"


@pytest.mark.parametrize("read", [False, True], ids=["before it is read", "after the run has ended"])
def test_first_answer_wins_and_repeating_it_is_allowed(new_book, read):
    book = new_book()
    run = asking(book, "pay")
    if not read:
        book.core.service.call(book.core.engine.stop)
    first = run.answer("pay", True, by="ada")
    if read:
        assert run.wait() is True
    assert run.answer("pay", True).request_id == first.request_id
    for other in (False, 1):
        with raises_reason(
            OperationRejected,
            "already_answered",
            match="'pay'.*by ada",
        ):
            run.answer("pay", other)


def test_an_answer_to_a_run_that_has_ended_is_refused(book):
    run = asking(book, "colour")
    run.cancel()
    with pytest.raises(RunEnded, match="cancelled"):
        run.answer("colour", "blue")


def test_show_prints_a_working_answer_command(book):
    run = asking(book, "colour")
    shown = " ".join(cli(book, "show", "r").split())
    command = shlex.split(shown.partition("To answer: agentbook ")[2])[:4]
    assert command == ["answer", "r", "colour", "VALUE"]
    assert "is answered: 'light blue'" in cli(book, *command[:-1], "light blue")
    assert run.wait() == "light blue"


def test_cli_reads_an_answer_as_the_type_of_its_question(book):
    said = [("seat", '{"row": 3}', Seat(row=3)), ("pay", "true", True), ("colour", "12345", "12345")]
    for name, value, comes in said:
        run = asking(book, name, name)
        cli(book, "answer", name, name, value)
        assert run.wait() == comes
    asking(book, "pay", "wrong")
    refused = cli(book, "answer", "wrong", "pay", "maybe", code=1)
    assert refused == "Invalid answer 'maybe'. Expected true or false."
    cli(book, "answer", "wrong", "pay", "No")
    assert book.get("wrong").wait() is False


def test_answering_shows_the_next_question(book):
    @workflow()
    async def form(run, given):
        return [await run.ask(name, f"Which {name}?") for name in ("colour", "size", "day")]

    run = book.start(form, run_id="r")
    with pytest.raises(RunWaiting, match="Which colour"):
        run.wait(until="pause")
    assert "asks next: Which size?\n    agentbook answer r size VALUE" in cli(book, "answer", "r", "colour", "red")
    run.answer("size", 9)
    assert [each.prompt for each in run.pending(DEADLINE)] == ["Which day?"]
    run.answer("day", "Monday")
    assert (run.pending(DEADLINE), run.status) == ([], "completed")
