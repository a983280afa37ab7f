"""Every kind of error, before and after the effect, against everything that could repeat the call, on every route.

A bank raises an error at its first call, pays at every later one, and counts both. A *route* returns a function that
starts a run which calls the bank. A *repeater* calls that function, and then tries to make the call again.

Only a known failure is repeated without a question. After any other error an operator says what the bank has done, and
the order is then paid exactly once.
"""

import asyncio
import itertools
import os
import sqlite3
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import cached_property
from typing import NamedTuple

import httpx2
import pydantic_ai
import pytest
from pydantic_ai.capabilities import Hooks
from pydantic_ai.models.function import FunctionModel
from support.deadlines import NEVER
from support.gateways import serving
from support.library_loops import Setup, openai_loop
from support.processes import wait_until
from support.providers.script import Answer, Call, Refusal
from support.providers.server import ModelServer

import agentbook
from agentbook import (
    Agent,
    FunctionAgent,
    NotStarted,
    PydanticAgent,
    ResumeHalt,
    RetryPolicy,
    RunHalted,
    Settings,
    ToolCall,
    journaled_tools,
    tool,
    workflow,
)
from agentbook.durable.journal.records import TERMINAL
from agentbook.durable.runs.storage import note_remote_agent
from agentbook.testing import audit

pytestmark = [
    pytest.mark.rule("an-error-repeats-no-effect"),
    pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning"),
]


# The errors.


def typo():
    return {"id": 7}["Id"]


def constraint():
    with closing(sqlite3.connect(":memory:")) as database:
        database.executescript("create table orders(id not null); insert into orders values (null)")


def status(code):
    request = httpx2.Request("POST", "https://bank.example/pay")
    return httpx2.Response(code, request=request).raise_for_status


def raising(kind, *arguments):
    def fail():
        raise kind(*arguments)

    return fail


class Kind(NamedTuple):
    fail: Callable[[], object]
    is_known_failure: bool = False
    failed_on: type[Exception] | None = None


KINDS = {
    "refused": Kind(raising(ConnectionRefusedError, "Connection refused"), is_known_failure=True),
    "not_started": Kind(raising(NotStarted, "no terminal is free"), is_known_failure=True),
    "status_402": Kind(status(402), is_known_failure=True),
    "own_raise": Kind(raising(ValueError, "the card is declined"), is_known_failure=True),
    "failed_on": Kind(constraint, is_known_failure=True, failed_on=sqlite3.IntegrityError),
    "timeout": Kind(raising(TimeoutError, "no answer")),
    "status_500": Kind(status(500)),
    "typo": Kind(typo),
    "constraint": Kind(constraint),
}


# The world outside the book.

_orders = itertools.count(1)


class OutageError(Exception):
    """The model or the remote worker has failed."""


class Case:
    """One order: its bank, its model, and how its run is declared.

    Attributes:
        insists: whether the model or the code's loop calls again after an error.
        outages: how often the model fails once it has read the error.
        edits: the version of the agent's instructions, if it runs in a cell.
        work: lets a remote worker take its turn.
    """

    def __init__(self, shop, kind, fails_after_effect):
        self.shop = shop
        self.book = shop.book
        self.kind = kind
        self.fails_after_effect = fails_after_effect
        self.order = next(_orders)
        self.name = f"order-{self.order}"
        self.options = {"failed_on": kind.failed_on} if kind.failed_on else {}
        self.retry = None
        self.insists = False
        self.outages = 0
        self.edits = 0
        self.calls = 0
        self.payments = 0
        self.runs = {}
        self.blocks = {}
        self.work = lambda: None
        shop.cases[self.name] = self

        def pay(order: int) -> str:
            """Pay an order."""
            self.calls += 1
            if self.calls > 1 or fails_after_effect:
                self.payments += 1
            if self.calls == 1:
                kind.fail()
            return "receipt 7"

        self.pay = pay

    def wants_payment(self, results):
        """Decide as the model does, from the texts of its calls' results."""
        if not results:
            return True
        if "receipt 7" in results[-1] or len(results) > 1:
            return False
        if self.outages:
            self.outages -= 1
            raise OutageError
        return self.insists

    def start(self, what, run_id):
        place = {"cell": run_id} if self.edits else {"run_id": run_id}
        run = self.book.start(what, self.name, **place)
        self.runs[run.id] = run
        return run

    def settle(self):
        """Wait until each run has ended or needs the user."""

        def is_at_rest(run):
            self.work()
            status = run.status
            if status != "waiting":
                return status in (*TERMINAL, "halted")
            # Directly after an answer, a run still reads "waiting", and lists only the calls that do not block it.
            return any(item.kind != "unknown" for item in run.pending(0))

        for run in self.runs.values():
            wait_until(lambda run=run: is_at_rest(run))

    def pending(self):
        return [item for run in (self.runs | self.blocks).values() for item in run.pending(0)]

    def tell_the_truth(self, item):
        """Answer as an operator does who has asked the bank."""
        run = self.book.get(item.run)
        if item.kind == "approval":
            (run.deny if self.payments else run.approve)(item.subject)
        elif self.fails_after_effect:
            run.resolve(item.subject, value="receipt 7")
        else:
            run.resolve(item.subject, did_not_happen=True)
        self.settle()


class Shop(ExitStack):
    """One book for all cases, with a gateway and a provider that start when a case needs them."""

    def __init__(self, book):
        super().__init__()
        self.book = book
        self.cases = {}

    @cached_property
    def gateway(self):
        return self.enter_context(serving(self.book))

    @cached_property
    def provider(self):
        return self.enter_context(closing(ModelServer(self._respond)))

    def _respond(self, _path, body):
        case = self.cases[body["messages"][1]["content"]]
        results = [message["content"] for message in body["messages"] if message["role"] == "tool"]
        try:
            wants_payment = case.wants_payment(results)
        except OutageError:
            return Refusal(503, "the provider is away")
        return Answer(calls=(Call("pay", {"order": case.order}),)) if wants_payment else Answer("Done.")


@pytest.fixture(scope="module")
def shop(server):
    namespace = f"t{os.urandom(4).hex()}"
    settings = Settings(dir=server.dir, durability="process", server_grace=2.0, ack_wait=NEVER, namespace=namespace)
    book = agentbook.open(settings=settings)
    with Shop(book) as opened, book:
        yield opened
    audit(settings)


# The routes.


async def checkout(case, run):
    if case.insists:
        with suppress(Exception):
            return await run.step("pay", case.pay, case.order, **case.options)
    return await run.step("pay", case.pay, case.order, **case.options)


def step_of_workflow(case):
    @workflow(case.name, retry=case.retry)
    async def flow(run, _):
        return await checkout(case, run)

    return lambda run_id: case.start(flow, run_id)


def step_of_block(case):
    async def cell(run_id):
        async with case.book.run(run_id) as run:
            await checkout(case, run)

    def start(run_id):
        with suppress(Exception, ResumeHalt):
            asyncio.run(cell(run_id))
        case.blocks[run_id] = case.book.get(run_id)

    return start


def tool_of_agent(case):
    async def model(request):
        results = [str(message.output) for message in request.messages if message.role == "tool"]
        return [ToolCall("pay", {"order": case.order})] if case.wants_payment(results) else "Done."

    def start(run_id):
        tools = [tool(replay="unsafe", **case.options)(case.pay)]
        agent = Agent(case.name, model=model, tools=tools, instructions=f"Version {case.edits}.", retry=case.retry)
        return case.start(agent, run_id)

    return start


def tool_of_pydantic_ai(case, capabilities=()):
    async def model(messages, _):
        parts = [part for message in messages for part in message.parts]
        results = [str(part.content) for part in parts if part.part_kind in ("tool-return", "retry-prompt")]
        if case.wants_payment(results):
            return pydantic_ai.ModelResponse([pydantic_ai.ToolCallPart("pay", {"order": case.order})])
        return pydantic_ai.ModelResponse([pydantic_ai.TextPart("Done.")])

    def start(run_id):
        agent = pydantic_ai.Agent(
            FunctionModel(model),
            name=case.name,
            tools=[pydantic_ai.Tool(case.pay, metadata={"agentbook": case.options})],
            instructions=f"Version {case.edits}.",
            capabilities=capabilities,
        )
        return case.start(PydanticAgent(agent, retry=case.retry), run_id)

    return start


def tool_of_pydantic_ai_with_hook(case):
    """A hook passes every error to the model. Without one, most errors end Pydantic AI's run."""

    async def tell_model(_context, *, error, **_):
        raise pydantic_ai.ModelRetry(str(error))

    return tool_of_pydantic_ai(case, [Hooks(tool_execute_error=tell_model)])


def wrapped(case):
    return journaled_tools([case.pay], **{option: {"pay": value} for option, value in case.options.items()})


def wrapped_tool_of_model(case):
    setup = Setup(wrapped(case), case.shop.provider.url)

    def loop(message):
        return openai_loop(message, setup)

    def edited_loop(message):
        return openai_loop(message, replace(setup, instructions="Insist."))

    def start(run_id):
        agent = FunctionAgent(edited_loop if case.edits > 1 else loop, name=case.name, retry=case.retry)
        return case.start(agent, run_id)

    return start


def wrapped_tool_of_code(case):
    [pay] = wrapped(case)

    def loop(_):
        for _ in range(1 + case.insists):
            with suppress(Exception):
                return pay(case.order)
        return "Failed."

    return lambda run_id: case.start(FunctionAgent(loop, name=case.name), run_id)


def report_of(case, error):
    """Describe an error as a remote worker does. Only the worker can know its own `raise` or its ``failed_on``."""
    message = str(error)
    if isinstance(error, httpx2.HTTPStatusError):
        message = f"Request failed with status code {error.response.status_code}"
    is_declared = type(error) in (ValueError, case.kind.failed_on)
    return {"type": type(error).__name__, "message": message, "failed": is_declared}


def tool_of_remote_worker(case):
    http = case.shop.gateway.http
    call = {"name": "pay", "input": {"order": case.order}, "once": case.options.get("once")}

    def execute():
        try:
            return {"output": case.pay(case.order)}
        except Exception as error:  # noqa: BLE001 - the worker reports it
            return {"error": report_of(case, error)}

    def take_turn(url, results):
        if not case.wants_payment(results):
            return http.post(f"{url}/complete", json={"output": "Done."})
        answer = http.put(f"{url}/calls/0/tools", json=[call])
        if answer.status_code == 409:
            return None  # the run waits for an approval
        [instruction] = answer.raise_for_status().json()
        result = instruction.get("result")
        if instruction["do"] == "run":
            result = execute()
            http.put(f"{url}/calls/0/result", json=result).raise_for_status()
        if case.outages:  # before the turn ends, so that the next worker comes to the same call
            case.outages -= 1
            pause = {"delay": 0} if case.retry else {"error": {"message": "the worker has a bug"}}
            return http.post(f"{url}/pause", json=pause)
        return http.post(f"{url}/continue", json={"state": [*results, str(result)]})

    def work():
        polled = http.post("/tasks/poll?wait=50ms", json={"agents": [case.name]}).raise_for_status()
        if polled.status_code == 200:
            task = polled.json()
            ended = take_turn(f"/tasks/{task['id']}", task.get("state") or [])
            assert ended is None or ended.is_success, ended.text

    case.work = work
    case.book.core.call(note_remote_agent, case.name)
    return lambda run_id: case.start(case.name, run_id)


# The repeaters. Each returns a function that tries once more.


def fail_the_attempt(case, route):
    """End the first attempt after the error, by an outage unless the error itself leaves the code."""
    case.outages = int(route not in (step_of_workflow, tool_of_pydantic_ai))
    case.insists = route is not step_of_workflow


def retry_policy(case, route):
    case.retry = RetryPolicy(max_attempts=3, delay=0.01)
    fail_the_attempt(case, route)
    return rerun(case, route)


def resume(case, route):
    fail_the_attempt(case, route)
    start = route(case)

    def again():
        if not case.runs:
            start(case.name)
        elif case.runs[case.name].status == "halted":
            with suppress(RunHalted):
                case.runs[case.name].resume()

    return again


def rerun(case, route):
    start = route(case)
    return lambda: start(case.name)


def edited_cell(case, route):
    """The model gives up in the first try, and insists after an edit."""
    start = route(case)

    def again():
        case.edits = min(case.edits + 1, 2)
        case.insists = case.edits > 1
        start(case.name)

    return again


def model_or_loop(case, route):
    case.insists = True
    return rerun(case, route)


def effect_key(case, route):
    """Every try is a new run."""
    case.options["once"] = "pay:{order}"
    start = route(case)
    numbers = itertools.count()
    return lambda: start(f"{case.name}-{next(numbers)}")


OF_AGENTS = (retry_policy, resume, edited_cell, model_or_loop, effect_key)

REPEATERS = {
    step_of_workflow: (retry_policy, resume, rerun, model_or_loop, effect_key),
    step_of_block: (rerun, model_or_loop, effect_key),
    tool_of_agent: OF_AGENTS,
    tool_of_pydantic_ai: (retry_policy, resume, edited_cell, effect_key),
    tool_of_pydantic_ai_with_hook: (model_or_loop,),
    wrapped_tool_of_model: OF_AGENTS,
    wrapped_tool_of_code: (model_or_loop, effect_key),
    tool_of_remote_worker: (retry_policy, resume, model_or_loop, effect_key),
}


@pytest.mark.sampled
@pytest.mark.parametrize("moment", ["before", "after"])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("route", "repeater"),
    [(route, repeater) for route, repeaters in REPEATERS.items() for repeater in repeaters],
    ids=lambda function: function.__name__,
)
def test_only_a_known_failure_is_repeated_without_a_question(shop, route, repeater, kind, moment):
    case = Case(shop, KINDS[kind], fails_after_effect=moment == "after")
    paid_by_first_call = int(moment == "after")
    try_again = repeater(case, route)

    for _ in range(2):
        try_again()
        case.settle()

    if case.kind.is_known_failure:  # raising such an error declares a failure, even after a payment
        assert (case.calls, case.payments) == (2, paid_by_first_call + 1)
        return
    assert (case.calls, case.payments) == (1, paid_by_first_call)

    assert case.pending()
    while case.pending():
        case.tell_the_truth(case.pending()[0])
    try_again()
    case.settle()
    assert case.payments == 1
