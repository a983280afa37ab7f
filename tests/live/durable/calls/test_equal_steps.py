"""A second equal unsafe step halts the run, until the code or an operator says what is meant."""

import asyncio
import re
import traceback
from contextlib import suppress

import pytest

from agentbook import (
    Agent,
    ResumeHalt,
    RunHalted,
    SagaAborted,
    ScriptedModel,
    StepMismatch,
    Task,
    ToolCall,
    handler,
    tool,
    workflow,
)
from agentbook.base.errors import JournalError
from agentbook.durable.journal.workflow_records import NamedRecords

pytestmark = [pytest.mark.rule("an-equal-step-halts"), pytest.mark.anyio]

ANSWERS = pytest.mark.parametrize("answer", ["added", "renamed"])


@pytest.fixture
def done():
    return []


@pytest.fixture
def act(done):
    def act(what: str) -> int:
        done.append(what)
        return len(done)

    return act


def halt_of(run):
    with pytest.raises(RunHalted):
        run.wait()
    (item,) = run.pending()
    return item


def give(book, run, answer):
    """Answer a halted run with the code that its pending item offers."""
    (code,) = [offered.code for offered in halt_of(run).answers if offered.name == answer]
    eval(code.replace("…", "7"), {"book": book})


def follow(book, error, answer):
    """Answer with the command in the message of a block's error."""
    (code,) = re.findall(rf"book\.get\S+override\('{answer}'.*\)", str(error))
    eval(code, {"book": book})


async def in_block(book, code):
    async with book.run("cell") as run:
        return await code(run)


async def in_gather(run, act):
    return await asyncio.gather(run.step("mail", act, "ada"), run.step("mail", act, "ada"))


async def in_task_group(run, act):
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(run.step("mail", act, "ada")) for _ in range(2)]
    return [task.result() for task in tasks]


async def beside_another_step(run, act):
    first = await run.step("mail", act, "ada")
    second, _ = await run.parallel(Task("mail", act, "ada"), Task("count", len, "ada"))
    return [first, second]


async def catching_exception(run, act):
    results = []
    for _ in range(2):
        with suppress(Exception):
            results.append(await run.step("mail", act, "ada"))
    return results


PROGRAMS = pytest.mark.parametrize("program", [in_gather, in_task_group, beside_another_step, catching_exception])


def test_a_door_is_not_left_unlocked_and_each_answer_covers_one_call(book, act, done):
    @workflow()
    async def doorman(run, _):
        return [await run.step("door", act, state) for state in ("lock", "unlock", "lock", "lock")]

    run = book.start(doorman)
    assert halt_of(run).mismatch.equal
    assert done == ["lock", "unlock"]
    give(book, run, "added")
    give(book, run, "renamed")
    assert run.wait() == [1, 2, 3, 3]
    assert done == ["lock", "unlock", "lock"]
    for view in (run.calls(), run.timeline, run.chat):
        assert str(view).count("got the result of an equal step") == 1
    assert "had it executed again" in str(run.timeline)


@PROGRAMS
def test_a_workflow_halts_however_it_makes_the_call(book, act, done, program):
    @workflow()
    async def mailing(run, _):
        return await program(run, act)

    run = book.start(mailing)
    halt_of(run)
    assert done == ["ada"]
    give(book, run, "added")
    assert run.wait() == [1, 2]


@ANSWERS
@PROGRAMS
async def test_a_block_takes_its_answer_in_another_book_and_replays_it(new_book, act, done, program, answer):
    with new_book() as book, pytest.raises(StepMismatch) as halt:
        await in_block(book, lambda run: program(run, act))
    assert done == ["ada"]
    book = new_book()
    follow(book, halt.value, answer)
    expected = [1, 2] if answer == "added" else [1, 1]
    for _ in range(2):
        assert await in_block(book, lambda run: program(run, act)) == expected
    assert len(done) == expected[-1]


def test_a_later_turn_of_a_handler_halts(book, act):
    @handler("billing")
    async def billing(ctx):
        run = await ctx.workflow()
        bills = [*(await ctx.load_checkpoint() or []), await run.step("bill", act, "bill")]
        ctx.checkpoint(bills)
        await (ctx.complete(bills) if len(bills) == 3 else ctx.continue_())

    run = book.start(billing)
    give(book, run, "added")
    give(book, run, "renamed")
    assert run.wait() == [1, 2, 2]


def test_a_step_in_a_tool_halts(book, act, done):
    @tool(replay="safe")
    async def notify(call: ToolCall) -> list[int]:
        return await catching_exception(call, act)

    run = book.start(Agent("mailer", model=ScriptedModel([ToolCall("notify", {}), "Sent."]), tools=[notify]), "Go.")
    give(book, run, "added")
    assert run.wait() == "Sent."
    assert done == ["ada", "ada"]


@ANSWERS
def test_an_equal_agent_halts(book, act, done, answer):
    model = ScriptedModel([ToolCall("act", {"what": "mail"}), "Sent."])
    mailer = Agent("mailer", model=model, tools=[tool(replay="unsafe")(act)])

    @workflow()
    async def twice(run, _):
        return [await run.agent("mail", mailer, "Go.") for _ in range(2)]

    run = book.start(twice)
    give(book, run, answer)
    assert run.wait() == ["Sent.", "Sent."]
    assert len(done) == (2 if answer == "added" else 1)


async def test_the_halt_undoes_nothing_and_a_shared_result_is_compensated_once(book, act, done):
    async def trip(run):
        async with run.saga() as saga:
            try:
                for item in ("flight", "meal", "meal"):
                    await saga.do("book", act, item, undo=lambda number, *_: done.append(f"undo {number}"))
            finally:
                await run.step("release", act, "release", replay="safe")
            raise ValueError("The hotel is full.")

    with pytest.raises(StepMismatch) as halt:
        await in_block(book, trip)
    assert done == ["flight", "meal"]
    follow(book, halt.value, "renamed")
    with pytest.raises(SagaAborted):
        await in_block(book, trip)
    assert done == ["flight", "meal", "release", "undo 2", "undo 1"]


@pytest.mark.parametrize(("advice", "results"), [({"repeat": True}, [1, 2, 3]), ({"once": "mail:{what}"}, [1, 2, 1])])
async def test_following_the_advice_continues_the_run(book, act, done, advice, results):
    async def mailing(run, **options):
        return [await run.step("mail", act, name, **options) for name in ("ada", "bob", "ada")]

    with pytest.raises(StepMismatch, match=r"repeat=True.*once=") as refused:
        await in_block(book, mailing)
    assert "".join(traceback.format_exception(refused.value)).count("a second time") == 1
    assert await in_block(book, lambda run: mailing(run, **advice)) == results
    assert len(done) == max(results)


def retrying(done, error, name="pay"):
    def pay() -> int:
        done.append("pay")
        return error() if len(done) == 1 else 2

    async def checkout(run, _=None):
        for attempt in range(3):
            with suppress(Exception):
                return await run.step(name.format(attempt), pay)
        return None

    return checkout


def test_a_call_runs_again_after_a_known_failure(book, done):
    def declined():
        raise ValueError("The card is declined.")

    assert book.start(workflow()(retrying(done, declined))).wait() == 2


@pytest.mark.parametrize(("answer", "result", "payments"), [("did_not_happen", 2, 2), ("happened", 7, 1)])
def test_a_retry_loop_waits_for_a_call_in_doubt(book, done, answer, result, payments):
    run = book.start(workflow()(retrying(done, lambda: {}["id"])))
    give(book, run, answer)
    assert run.wait() == result
    assert len(done) == payments


@pytest.mark.parametrize(
    ("answers", "result", "payments"),
    [(["did_not_happen"], 2, 2), (["happened", "renamed"], 7, 1), (["happened", "added"], 2, 2)],
)
def test_a_retry_loop_also_waits_if_it_numbers_its_steps(book, done, answers, result, payments):
    run = book.start(workflow()(retrying(done, lambda: {}["id"], "pay {}")))
    for answer in answers:
        halt_of(run)
        assert done == ["pay"]
        give(book, run, answer)
    assert run.wait() == result
    assert len(done) == payments


def test_other_work_follows_a_call_in_doubt(book, done):
    class Printer:
        def print(self) -> None:
            done.append(self)
            assert len(done) > 1

    async def print_all(run, _):
        for number, printer in enumerate([Printer(), Printer()]):
            with suppress(AssertionError):
                await run.step(f"print {number}", printer.print)

    book.start(workflow()(print_all)).wait()
    assert len(done) == 2


async def test_a_block_cannot_catch_its_way_past_a_call_in_doubt(book, done):
    checkout = retrying(done, lambda: {}["id"])
    with pytest.raises(ResumeHalt):
        await in_block(book, checkout)
    assert done == ["pay"]


async def test_repeat_on_the_second_call_alone_executes_it(book, act, done):
    async def cell(**options):
        async with book.run("mails") as run:
            return [await run.step("mail", act, "ada"), await run.step("mail", act, "ada", **options)]

    with pytest.raises(StepMismatch):
        await cell()
    assert [await cell(repeat=True), await cell(repeat=True)] == [[1, 2]] * 2
    assert done == ["ada", "ada"]


@pytest.mark.parametrize("is_doubtful", [False, True])
async def test_a_crash_while_a_call_takes_the_first_result_does_not_execute_it(book, done, monkeypatch, is_doubtful):
    def pay() -> int:
        done.append("pay")
        return {}["id"] if is_doubtful else 7

    async def twice(run):
        with suppress(KeyError):
            await run.step("pay", pay)
        return await run.step("pay", pay)

    async def die(*_):
        raise JournalError("the process has died")

    with pytest.raises((StepMismatch, ResumeHalt)):
        await in_block(book, twice)
    (run,) = (book.get(listed.id) for listed in book.runs())
    run.resolve("pay", value=7) if is_doubtful else run.override("renamed", "pay", "pay")
    with monkeypatch.context() as patch:
        patch.setattr(NamedRecords, "store_value", die)
        with pytest.raises(JournalError, match="died"):
            await in_block(book, twice)
    assert (await in_block(book, twice), done) == (7, ["pay"])


async def test_the_halt_of_a_block_shows_an_error_that_its_code_has_raised_since(book, act):
    async def mailing(run):
        try:
            return [await run.step("mail", act, "ada") for _ in range(2)]
        finally:
            raise OSError("the log is full")

    with pytest.raises(StepMismatch) as refused:
        await in_block(book, mailing)
    assert "OSError: the log is full" in "".join(traceback.format_exception(refused.value))
