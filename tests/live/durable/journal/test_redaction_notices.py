"""A run says when redaction has changed a value that code or a model receives."""

import warnings
from contextlib import suppress

import pytest
from support.processes import wait_until

from agentbook import Agent, AgentbookWarning, OutcomeUnknown, ScriptedModel, ToolCall, tool, workflow

SECRET = "hunter2-hunter2"


def log_in(attempt: int = 0) -> str:
    return SECRET


def refuse():
    raise ValueError(SECRET)


def lose():
    raise OutcomeUnknown("no reply")


@workflow()
async def errand(run, task):
    if task == "steps":
        for number in range(3):
            await run.step("log_in", log_in, number)
    elif task == "error":
        with suppress(ValueError):
            await run.step("refuse", refuse, read_only=True)
    elif task == "question":
        await run.ask("password", "Password?", str)
    elif task == "unknown":
        await run.step("lose", lose)
    elif task == "agent":
        await run.agent("helper", Agent("helper", model=ScriptedModel(["Done."])), SECRET)
    elif task == "print":
        await run.step("print", print, SECRET)
    return SECRET if task == "result" else None


def finished(run):
    run.wait()
    return run


def answered(book):
    run = book.start(errand, "question")
    wait_until(lambda: run.status == "waiting")
    run.answer("password", SECRET)
    return run


def resolved(book):
    run = book.start(errand, "unknown")
    wait_until(lambda: run.status == "halted")
    run.resolve("lose", value=SECRET)
    return run


def with_model(book, *replies):
    return book.start(Agent("clerk", model=ScriptedModel(replies), tools=[tool(read_only=True)(log_in)]), "Go.")


CHANGES = {
    "the result of log_in": lambda book: book.start(errand, "steps"),
    "the error of refuse": lambda book: book.start(errand, "error"),
    "the input": lambda book: book.start(errand, SECRET),
    "the input of helper": lambda book: book.start(errand, "agent"),
    "the run's result": lambda book: book.start(errand, "result"),
    "an answer": answered,
    "a resolved outcome": resolved,
    "the result of log_in, a tool": lambda book: with_model(book, ToolCall("log_in", {}), "Done."),
    "the reply of scripted": lambda book: with_model(book, SECRET),
}


@pytest.mark.rule("redaction-is-announced")
@pytest.mark.parametrize("change", CHANGES)
def test_a_changed_value_gives_one_warning_that_stays_on_the_run(book, change):
    what = change.partition(",")[0]
    book.redact(SECRET, "PASSWORD")
    with pytest.warns(AgentbookWarning) as warned:
        run = finished(CHANGES[change](book))
    [message] = [str(warning.message) for warning in warned]
    assert f"{what} contains a secret" in message
    assert "«redacted: PASSWORD»" in message
    assert run.info.warning.startswith(f"secret PASSWORD was redacted in {what}. If the code needs")
    assert "secret PASSWORD was redacted in" in run.chat._repr_mimebundle_()["text/html"]


@pytest.mark.anyio
async def test_a_cell_is_warned_once_and_a_warning_that_raises_loses_no_result(book, caplog):
    book.redact(SECRET, "PASSWORD")
    for _ in range(2):
        with warnings.catch_warnings(action="error"):
            async with book.run("r") as run:
                assert await run.step("log_in", log_in) == "«redacted: PASSWORD»"
    assert caplog.text.count("the result of log_in contains a secret") == 1
    assert "the result of log_in" in book.get("r").info.warning


def test_a_forks_changed_value_is_announced(book):
    original = with_model(book, ToolCall("log_in", {}), "Done.")
    original.wait()
    book.redact("sk-12345678", "KEY")
    with pytest.warns(AgentbookWarning, match="the fork's change contains a secret"):
        fork = finished(original.fork(at="1.1", value="sk-12345678"))
    assert "secret KEY was redacted" in fork.info.warning


def test_a_secret_that_no_code_receives_gives_no_warning(book):
    book.redact(SECRET)
    run = book.start(errand, "print")
    run.wait()
    assert run.info.warning is None
