"""A bug in user code halts a run. After the fix, the run resumes without repeating any call."""

import asyncio

import pytest
from support.handler_runs import snapshot
from support.processes import wait_until

from agentbook import (
    Agent,
    Failure,
    ModelReply,
    RetryPolicy,
    ScriptedModel,
    Task,
    ToolCall,
    handler,
    sub_agent,
    tool,
    workflow,
)
from agentbook.base.errors import RunFailed, RunHalted, SagaAborted
from agentbook.models.messages import ToolRequest


class CardDeclined(Failure):
    """One that says of itself that it is no mistake."""


@pytest.fixture
def world():
    """The recorded effects, and the code's rates, one of which has a typo."""
    done, rates = [], {"eurr": 1.1}

    def does(name):
        async def do():
            done.append(name)
            return name

        return do

    return done, rates, does


@tool(replay="unsafe")
async def charge(cents: int) -> str:
    """Charge the card."""
    charged.append(cents)
    return "receipt"


charged: list[int] = []


def paying(convert):
    """Return an agent whose model pays and then calls the user's function."""

    async def model(request):
        if len(request.messages) == 1:
            return ModelReply(tool_calls=[ToolRequest(id="1", name="charge", input={"cents": 5})])
        return ModelReply(text=f"paid {convert(5)}")

    return Agent("payer", model=model, tools=[charge])


@pytest.mark.parametrize("restarted", [False, True])
def test_an_agent_resumes_after_its_model_is_fixed(new_book, world, restarted):
    _, rates, _ = world
    charged.clear()

    def convert(cents):
        return cents * rates["eur"]

    book = new_book()
    with pytest.raises(RunHalted) as halted:
        book.start(paying(convert), "pay", run_id="r").wait()
    place = f'test_fixed_code.py:{convert.__code__.co_firstlineno + 1}, in convert: return cents * rates["eur"]'
    first, second, _, advice = str(halted.value).splitlines()
    assert (first, second) == ("Run r is halted: KeyError: 'eur'", f"  raised at {place}")
    assert "rerun its script with the same run_id" in advice
    assert str(book.get("r").timeline).count("KeyError: 'eur' · raised at test_fixed_code.py") == 1
    if restarted:
        book.close()
        book = new_book()
    run = book.start(paying(lambda cents: cents), "pay", run_id="r")
    assert run.wait() == "paid 5"
    assert charged == [5]
    assert {record.attempt for record in run.journal()} == {1}
    assert run.check()


def test_resume_recovers_from_a_transient_model_error(book):
    run = book.start(Agent("asks", model=ScriptedModel([ConnectionError("down"), "up again"])), "hi", run_id="r")
    with pytest.raises(RunHalted, match="ConnectionError: down"):
        run.wait()
    assert run.resume() == "dispatched"
    assert run.wait() == "up again"


def order(world, after, **options):
    """Return a workflow with two steps and user code between them."""
    _, _, does = world

    @workflow("order", **options)
    async def order(run, given):
        first = await run.step("first", does("first"))
        between = after(first)
        return [between, await run.step("second", does("second"))]

    return order


def test_a_workflow_with_a_typo_between_its_steps_repeats_none_of_them(book, world):
    done, rates, _ = world
    with pytest.raises(RunHalted, match="KeyError: 'eur'"):
        book.start(order(world, lambda _: rates["eur"]), run_id="r").wait()
    assert book.start(order(world, str.upper), run_id="r").wait() == ["FIRST", "second"]
    assert done == ["first", "second"]


def test_a_safe_step_with_a_typo_runs_again_and_those_before_it_do_not(book, world):
    done, rates, does = world
    tried = []

    @workflow("order")
    async def order(run, given):
        await run.step("first", does("first"))
        return await run.step("convert", convert, replay="safe")

    def convert():
        tried.append(1)
        return rates["eur"]

    with pytest.raises(RunHalted, match=r"KeyError: 'eur'\s+raised at test_fixed_code\.py:\d+, in convert"):
        book.start(order, run_id="r").wait()
    rates["eur"] = 1.1
    run = book.start(order, run_id="r")
    assert run.wait() == 1.1
    assert (done, len(tried)) == (["first"], 2)
    assert run.check()


def test_steps_in_flight_finish_and_are_recorded_after_an_exception(book, world):
    done, rates, does = world
    began = asyncio.Event()

    async def pay():
        began.set()
        await asyncio.sleep(0.2)
        done.append("paid")

    @workflow("order")
    async def order(run, given):
        async def branch():
            await run.step("pay", pay)
            await run.step("ship", does("shipped"))

        async def typo():
            await began.wait()
            return rates["eur"]

        await asyncio.gather(branch(), typo())

    with pytest.raises(RunHalted, match="KeyError: 'eur'"):
        book.start(order, run_id="r").wait()
    assert done == ["paid"]
    rates["eur"] = 1.1
    run = book.start(order, run_id="r")
    run.wait()
    assert done == ["paid", "shipped"]
    assert run.check()


@pytest.mark.parametrize("together", [False, True])
def test_a_declared_failure_ends_the_run(book, together):
    async def pay():
        raise CardDeclined("no funds")

    @workflow("order")
    async def order(run, given):
        if together:
            await run.parallel(Task("card", pay), Task("account", pay))
        await run.step("card", pay)

    with pytest.raises(RunFailed, match="CardDeclined: no funds"):
        book.start(order, run_id="r").wait()
    assert book.get("r").status == "failed"


def test_one_undeclared_error_in_a_group_halts_the_run(book):
    async def pay():
        raise CardDeclined("no funds")

    async def typo():
        raise KeyError("eur")

    @workflow("order")
    async def order(run, given):
        await run.parallel(Task("account", typo), Task("card", pay))

    with pytest.raises(RunHalted, match=r"'account', 'card'.*KeyError: 'eur'\s+raised at .*, in typo: raise KeyError"):
        book.start(order, run_id="r").wait()


@pytest.mark.parametrize("in_step", [False, True])
def test_a_task_group_halt_shows_the_error_and_its_line(book, in_step):
    async def typo():
        raise KeyError("eur")

    async def together():
        async with asyncio.TaskGroup() as group:
            group.create_task(typo())

    @workflow("order")
    async def order(run, given):
        await (run.step("all", together) if in_step else together())

    with pytest.raises(RunHalted, match=r"KeyError: 'eur'\s+raised at .*, in typo: raise KeyError"):
        book.start(order).wait()


def test_a_retry_policy_comes_first_and_a_run_that_has_used_it_up_has_failed(book):
    attempts = []

    @handler("tries", retry=RetryPolicy(max_attempts=2, delay=0))
    async def tries(ctx):
        attempts.append(ctx.attempt)
        raise RuntimeError("no")

    with pytest.raises(RunFailed, match="RuntimeError: no"):
        book.start(tries).wait()
    assert attempts == [1, 2]


@pytest.mark.parametrize("inside", [True, False])
def test_an_error_inside_a_saga_compensates_and_one_after_it_halts(book, world, inside):
    done, rates, does = world

    def undo():
        done.append("undone")

    @workflow("trip")
    async def trip(run, given):
        async with run.saga() as saga:
            await saga.do("flight", does("flight"), undo=undo)
            if inside:
                rates["eur"]
        return rates["eur"]

    with pytest.raises(SagaAborted if inside else RunHalted, match="KeyError: 'eur'"):
        book.start(trip, run_id="r").wait()
    assert done == (["flight", "undone"] if inside else ["flight"])


def test_a_model_error_in_a_saga_compensates_the_agents_calls(book):
    refunded = []

    @tool(replay="unsafe", compensate=lambda result: refunded.append(result))
    async def pay() -> str:
        """Pay."""
        return "receipt"

    model = ScriptedModel([ToolCall("pay"), KeyError("eur")])
    with pytest.raises(SagaAborted, match="KeyError: 'eur'"):
        book.start(Agent("payer", model=model, tools=[pay]), "pay", run_id="r", saga=True).wait()
    assert refunded == ["receipt"]


def test_a_sub_agent_bug_halts_the_tree_and_resumes_after_the_fix(book):
    charged.clear()

    def desk(convert):
        boss = ScriptedModel([[ToolCall("file", {"input": "x"}), ToolCall("charge", {"cents": 7})], "all done"])
        return Agent("desk", model=boss, tools=[sub_agent("file", "Files it.", paying(convert)), charge])

    with pytest.raises(RunHalted, match=r"TypeError: .*\s+raised at test_fixed_code.py") as halted:
        book.start(desk(lambda cents: cents + "x"), "go", run_id="r").wait()
    assert "book.get('r').resume()" in str(halted.value)
    assert book.get("r~agent~0~1").status == "halted"
    run = book.start(desk(lambda cents: cents), "go", run_id="r")
    assert run.wait() == "all done"
    assert sorted(charged) == [5, 7]
    assert book.get("r~agent~0~1").wait() == "paid 5"
    assert run.check()


@pytest.mark.parametrize("journaled", [True, False])
def test_a_halted_run_is_listed_with_its_error_and_advice(book, journaled):
    @handler("typo")
    async def typo(ctx):
        if journaled:
            await ctx.journal()
        await asyncio.sleep(0)
        raise KeyError("eur")

    run = book.start(typo, run_id="r")
    wait_until(lambda: run.status == "halted")
    (waits,) = book.pending()
    assert (waits.kind, waits.run, waits.subject) == ("error", "r", "main")
    assert waits.cause.startswith("KeyError: 'eur' · raised at test_fixed_code.py")
    assert "resume()" in waits.code
    assert waits.command.startswith("agentbook resume r")
    assert (book.runs(status="halted")[0].cause or "").startswith("KeyError: 'eur'")
    assert snapshot(run).step.attempt == 1
    if journaled:
        assert "raise KeyError" in run.journal()[-1].error.traceback
    run.cancel()
    wait_until(lambda: book.pending() == [])
