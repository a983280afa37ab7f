"""An answer that its type refuses is void, and its question stays open (reference/typed-values.md)."""

import asyncio
import threading
from datetime import date, timedelta
from decimal import Decimal
from typing import Annotated

import pydantic_ai
import pytest
from pydantic import AfterValidator
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import (
    Agent,
    OperationRejected,
    OutcomeUnknown,
    ScriptedModel,
    ToolCall,
    UsageError,
    sub_agent,
    tool,
    workflow,
)
from agentbook.book.commands import operations
from agentbook.book.commands.options import TypedApproval, TypedOutcome
from agentbook.book.run import execute
from agentbook.book.waiting import prompts
from agentbook.durable.runs import answers
from agentbook.live_views.chat_actions import act

pytestmark = pytest.mark.rule("a-refused-answer-is-void")


def even(number):
    if number % 2:
        raise ValueError("socks come in pairs")
    return number


Socks = Annotated[int, AfterValidator(even)]


@pytest.fixture(autouse=True)
def _patient_sender(monkeypatch):
    monkeypatch.setattr(answers, "CHECK_SECONDS", DEADLINE)


def held(run):
    wait_until(lambda: run.pending(0))
    return run.pending(0)[0]


@workflow()
async def order(run, _):
    return await run.ask("socks", "How many?", Socks, timeout=timedelta(days=1))


@tool(replay="safe")
async def count(*, call: ToolCall) -> int:
    return await call.ask("How many?", Socks)


def in_workflow(book):
    return book.start(order)


def in_sub_agent(book):
    async def echo(request):
        return str(request.messages[-1].output) if request.messages[1:] else ToolCall("count", {})

    async def delegate(request):
        task = dict.fromkeys(clerk.schema["properties"], "Go.")
        return request.messages[-1].output if request.messages[1:] else ToolCall("clerk", task)

    clerk = sub_agent("clerk", "Counts.", Agent("clerk", model=echo, tools=[count]))
    return book.start(Agent("shop", model=delegate, tools=[clerk]), "Go.")


@pytest.mark.parametrize("start", [in_workflow, in_sub_agent])
def test_a_question_stays_open_with_the_reason(book, start):
    run = start(book)
    subject = held(run).subject
    for wrong in (3, 3, 5):
        with pytest.raises(OperationRejected, match="socks come in pairs") as refused:
            run.answer(subject, wrong)
        assert refused.value.reason == "wrong_answer"
    assert "The answer 5 was refused: socks come in pairs." in str(held(run))
    run.answer(subject, 4)
    assert int(run.wait()) == 4
    assert run.check()


@pytest.mark.anyio
async def test_a_block_keeps_waiting_after_a_refused_answer(book):
    def reply():
        wait_until(book.pending)
        with pytest.raises(OperationRejected, match="valid decimal"):
            book.get("r").answer("amount", "12,50")
        book.get("r").answer("amount", "12.50")

    async with book.run("r") as run:
        amount, _ = await asyncio.gather(run.ask("amount", "How much?", Decimal), asyncio.to_thread(reply))
    assert amount == Decimal("12.50")


def test_an_answer_that_is_refused_later_opens_its_question_again(book, monkeypatch):
    monkeypatch.setattr(answers, "CHECK_SECONDS", 0)
    run = book.start(order)
    held(run)
    assert "asks again if it is invalid" in execute(run, operations.answer, "socks", 3).text
    assert held(run).cause == "The answer 3 was refused: socks come in pairs."
    run.answer("socks", 2)
    assert run.wait() == 2


class Keyboard:
    """A terminal at which a user types these lines."""

    can_prompt = True

    def __init__(self, *lines):
        self.lines = list(lines)
        self.shown = []

    def show(self, text):
        self.shown.append(text)

    async def read_line(self, prompt):
        return self.lines.pop(0)


def test_a_prompt_stays_while_its_answer_is_checked(book, monkeypatch):
    is_missed = threading.Event()
    is_open = prompts._is_open

    async def watched(core, item):
        found = await is_open(core, item)
        if not found:
            is_missed.set()
        return found

    def slowly_even(number):
        is_missed.wait(DEADLINE)  # until the prompt has seen its question as answered
        return even(number)

    @workflow()
    async def slow_order(run, _):
        return await run.ask("socks", "How many?", Annotated[int, AfterValidator(slowly_even)])

    monkeypatch.setattr(prompts, "_is_open", watched)
    run = book.start(slow_order)
    keyboard = Keyboard("3", "3", "4")
    book.core.service.call(prompts.ask_user, book.core, run.id, "socks", keyboard)
    assert keyboard.lines == []
    assert sum("socks come in pairs" in text for text in keyboard.shown) == 2
    assert run.wait() == 4


def test_a_refused_answer_does_not_outlast_the_timeout(new_book, clock):
    @workflow()
    async def patient(run, _):
        try:
            return await run.ask("socks", "How many?", Socks, timeout=60)
        except TimeoutError:
            return "late"

    run = new_book(clock=clock).start(patient)
    held(run)
    with pytest.raises(OperationRejected):
        run.answer("socks", 3)
    wait_until(lambda: run.status == "waiting")
    clock.advance(timedelta(minutes=2))
    assert run.wait() == "late"


def test_the_next_early_answer_replaces_a_refused_one(book):
    @workflow()
    async def later(run, _):
        await run.ask("go", "Ready?", bool)
        return await run.ask("socks", "How many?", Socks)

    run = book.start(later)
    held(run)
    first = run.answer("socks", 3, early=True, request_id="a")
    run.answer("socks", 4, early=True, request_id="b")
    run.answer("go", True)
    assert run.wait() == 4
    assert first.wait().status_text == "refused by question 'socks': socks come in pairs"


def buying(book, host, buy):
    def their_model(messages, _):
        return ModelResponse([TextPart("Done.") if messages[1:] else ToolCallPart("buy", {"socks": 2})])

    @workflow()
    async def shop(run, _):
        await run.step("buy", buy, 2)

    if host == "step":
        return book.start(shop, step=True)
    if host == "agent":
        model = ScriptedModel([ToolCall("buy", {"socks": 2}), "Done."])
        return book.start(Agent("shop", model=model, tools=[tool(replay="unsafe", approve=True)(buy)]), "Go.")
    tools = [pydantic_ai.Tool(buy, requires_approval=True)]
    return book.start(pydantic_ai.Agent(FunctionModel(their_model), name="shop", tools=tools), "Go.")


@pytest.mark.parametrize("host", ["agent", "step", "pydantic-ai"])
def test_an_approval_stays_open_if_a_type_refuses_its_edit(book, host):
    bought = []

    def buy(socks: Socks, day: date | None = None) -> str:
        bought.append((socks, day))
        return "Bought."

    run = buying(book, host, buy)
    subject = held(run).subject
    with pytest.raises(OperationRejected, match="is not a date, such as 2027-03-31"):
        run.approve(subject, arguments={"day": "03/01/2027"})
    with pytest.raises(OperationRejected, match="socks: socks come in pairs"):
        run.approve(subject, arguments={"socks": 3})
    assert "The edit {'socks': 3} was refused" in held(run).text
    assert not any(answer.is_default for answer in held(run).answers)
    run.approve(subject, arguments={"socks": 4, "day": "2027-03-01"})
    run.wait()
    assert bought == [(4, date(2027, 3, 1))]
    assert run.check()


def test_a_step_asks_again_if_its_return_type_refuses_the_supplied_result(book):
    def count() -> Socks:
        return 0

    @workflow()
    async def stock(run, _):
        return await run.step("count", count)

    run = book.start(stock, step=True)
    with pytest.raises(OperationRejected, match="socks come in pairs"):
        run.approve(held(run).subject, value=3)
    assert held(run).cause == "The result 3 was refused: socks come in pairs."
    run.approve(held(run).subject, value=4)
    assert run.wait() == 4


def test_a_typed_result_is_read_as_the_return_type_of_its_step(book):
    def receipt() -> str:
        raise OutcomeUnknown("no reply")

    def charge() -> bool:
        raise OutcomeUnknown("no reply")

    def deliver() -> date:
        raise OutcomeUnknown("no reply")

    @workflow()
    async def sell(run, _):
        return [await run.step(each.__name__, each) for each in (receipt, charge, deliver)]

    def resolve(run, text):
        execute(run, operations.resolve, held(run).subject, **TypedOutcome(value=text).keywords())

    run = book.start(sell)
    with pytest.raises(UsageError, match="result is missing"):
        book.core.service.call(act, run, {"type": "resolve", "outcome": "happened", "subject": held(run).subject})
    resolve(run, "12345")
    resolve(run, "False")
    with pytest.raises(UsageError, match="such as 2027-03-31"):
        resolve(run, "03/01/2027")
    resolve(run, "2027-03-01")
    assert run.wait() == ["12345", False, date(2027, 3, 1)]

    run = book.start(sell, step=True)
    for text in ("7", "no", "2027-03-02"):
        execute(run, operations.decide, held(run).subject, True, **TypedApproval(value=text).keywords())
    assert run.wait() == ["7", False, date(2027, 3, 2)]
