"""An ordinary program has the result and the effects of plain Python, or is told which option it needs."""

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest
from live.contract.ordinary_programs import PROGRAMS, REJECTED, clean_up_on_cancel, search, world
from live.contract.plain_python import run_as_plain_python
from support.code_timeouts import outlast_timeout
from support.processes import wait_until

from agentbook import Agent, ModelError, RetryPolicy, RunCancelledError, RunHalted, Task, ToolCall, tool, workflow


class DurableLibrary:
    """What a program uses of agentbook besides its run."""

    def __init__(self, book):
        self.book = book
        self.detached = []
        self.Task = Task
        self.outlast_timeout = outlast_timeout

    def agent(self, name, script):
        async def model(request):
            reply = script[request.replies]
            if reply is REJECTED:
                raise ModelError("The request was rejected.")
            if isinstance(reply, str):
                return reply
            function, arguments = reply
            return ToolCall(function.__name__, arguments)

        functions = {function for function, _ in script[:-1]}
        tools = [tool(replay="safe" if function is search else "unsafe")(function) for function in functions]
        return Agent(name, model=model, tools=tools)

    async def start(self, function, value, *, run_id, detached=False):
        child = await self.book.astart(workflow()(function), value, run_id=run_id, detached=detached)
        if detached:
            self.detached.append(child)
        return child


class WithoutOption:
    """A run whose calls omit one option, as those of a user who has not heard of it."""

    def __init__(self, run, option):
        self._run = run
        self._option = option

    def __getattr__(self, method):
        def call(*args, **options):
            options.pop(self._option, None)
            return getattr(self._run, method)(*args, **options)

        return call


def start(book, function, attempts=1):
    world.reset(DurableLibrary(book))
    retry = RetryPolicy(max_attempts=attempts, delay=0.01) if attempts > 1 else None
    return book.start(workflow(retry=retry)(function))


def warning_of(run):
    return next(info.warning for info in run.book.runs() if info.id == run.id)


@pytest.mark.rule("plain-python")
@pytest.mark.parametrize("waits", ["in place", "replayed"])
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_does_what_it_does_in_plain_python(new_book, name, waits):
    program = PROGRAMS[name]
    expected_result = asyncio.run(run_as_plain_python(program))
    expected_effects = sorted(world.effects)

    run = start(new_book(replay_waits=waits == "replayed"), program.function, program.attempts)
    for question, answer in program.answers.items():
        run.answer(question, answer, early=True)

    assert run.wait() == expected_result
    for child in world.library.detached:
        child.wait()
    assert sorted(world.effects) == expected_effects


@pytest.mark.parametrize("name", [name for name, program in PROGRAMS.items() if program.needs])
def test_a_program_without_its_option_is_told_the_option(book, recwarn, name):
    program = PROGRAMS[name]

    async def without_option(run, value):
        return await program.function(WithoutOption(run, program.needs), value)

    run = start(book, without_option)
    try:
        run.wait()
    except RunHalted as halted:
        message = str(halted)
    else:
        message = " ".join(str(warning.message) for warning in recwarn)
        assert {Path(warning.filename).parent for warning in recwarn} == {Path(__file__).parent}
        assert "equal" in [call.source for call in run.calls()]
        assert "equal step" in warning_of(run)
    assert f"{program.needs}=" in message


def test_a_clean_up_that_a_cancellation_prevents_is_named(book):
    run = start(book, clean_up_on_cancel)
    wait_until(lambda: world.hanging)
    run.cancel()
    with suppress(RunCancelledError):
        run.wait()

    wait_until(lambda: warning_of(run))
    assert "delete" in warning_of(run)
    wait_until(lambda: ("delete", "prevented") in [(call.name, call.source) for call in run.calls()])
    assert world.effects == ["create machine"]
