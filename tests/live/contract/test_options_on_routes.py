"""Every option of a call, on every route: the option applies, or `ConfigError` says that it cannot.

A *route* starts a run that calls ``pay(order=…)`` once with the given options. A *check* passes one option to a route,
and asserts its effect. `APPLIES` is the table. `EDITED` has the routes on which a safe tool is an effect after an edit.
"""

import asyncio
import copy
import itertools
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import cached_property, partial

import pydantic_ai
import pytest
from mcp.server.mcpserver import MCPServer
from mcp.server.mcpserver.exceptions import ToolError as McpToolError
from mcp.types import ToolAnnotations
from pydantic_ai.models.function import FunctionModel
from support.deadlines import DEADLINE, NEVER
from support.gateways import serving
from support.library_loops import Setup, openai_loop
from support.library_shop import calls
from support.planned_agents import planned_agent, planned_pydantic_agent
from support.processes import wait_until
from support.providers.script import Answer

import agentbook
from agentbook import (
    Agent,
    ConfigError,
    Durable,
    Failure,
    FunctionAgent,
    PydanticAgent,
    RunHalted,
    ScriptedModel,
    Settings,
    Task,
    ToolCall,
    ToolError,
    handler,
    happened,
    journaled,
    journaled_tools,
    mcp_tools,
    python_tool,
    sub_agent,
    tool,
    workflow,
)
from agentbook.adapters.api import ToolPolicy
from agentbook.durable.calls.call_policy import OPTIONS
from agentbook.durable.calls.gate import AskApproval, Use
from agentbook.durable.journal.records import TERMINAL
from agentbook.durable.runs.storage import note_remote_agent
from agentbook.testing import audit

pytestmark = pytest.mark.filterwarnings("ignore:Tool pay was called before any model request")

_orders = itertools.count(1)


class Bank:
    """The function behind every route. It raises `error`, or never answers if it `hangs`."""

    def __init__(self, shop):
        self.shop = shop
        self.book = shop.book
        self.order = next(_orders)
        self.payments = 0
        self.error = None
        self.hangs = False
        self.rolls_back = False
        self.calls_twice = False
        self.keeps_receipt = False
        shop.banks[self.order] = self

        async def pay(order: int) -> str:
            """Pay an order."""
            assert order == self.order
            self.payments += 1
            if self.keeps_receipt:
                ToolCall.state["receipt"] = order
            if self.error is not None:
                raise self.error
            if self.hangs:
                await asyncio.Event().wait()
            return "paid"

        self.pay = pay

    def declared(self, options):
        replay = {} if "read_only" in options else {"replay": "unsafe"}
        return tool(**replay | options)(self.pay)

    def script(self):
        return [ToolCall("pay", {"order": self.order}) for _ in range(1 + self.calls_twice)]

    def name(self):
        return f"order-{self.order}-{os.urandom(3).hex()}"


class Shop(ExitStack):
    """One book for all cases, with a gateway and an MCP server that start when a case needs them."""

    def __init__(self, book):
        super().__init__()
        self.book = book
        self.banks = {}

    @cached_property
    def gateway(self):
        return self.enter_context(serving(self.book))

    @cached_property
    def mcp_url(self):
        return self._serve_mcp(None)

    @cached_property
    def read_only_mcp_url(self):
        return self._serve_mcp(ToolAnnotations(read_only_hint=True))

    def _serve_mcp(self, annotations):
        server = MCPServer("bank", log_level="CRITICAL")

        @server.tool(annotations=annotations)
        async def pay(order: int) -> str:
            try:
                return await self.banks[order].pay(order)
            except Exception as error:
                raise McpToolError(str(error)) from error

        return self.enter_context(serving(self.book, server.streamable_http_app())).url + "/mcp"


@pytest.fixture(scope="module")
def shop(server):
    namespace = f"t{os.urandom(4).hex()}"
    settings = Settings(dir=server.dir, durability="process", server_grace=2.0, ack_wait=NEVER, namespace=namespace)
    book = agentbook.open(settings=settings)
    with Shop(book) as opened, book:  # the book closes first, and with it the connection to the MCP server
        yield opened
    audit(settings)


# The routes.


def clerk(bank, tools, call=None):
    """Return an agent that makes one call. If the bank `rolls_back`, it then fails its saga."""

    @tool(replay="unsafe")
    def ship() -> None:
        """Ship the order."""
        raise ValueError("out of stock")

    script = [call] if call else bank.script()
    if bank.rolls_back:
        script.append(ToolCall("ship"))
    return Agent(bank.name(), model=ScriptedModel([*script, "Done."]), tools=[*tools, ship])


def of_agent(bank, options):
    return bank.book.start(clerk(bank, [bank.declared(options)]), "Pay.", saga=bank.rolls_back)


def through_sub_agent(bank, child, **options):
    delegate = sub_agent("clerk", "Pays.", child, **options)
    boss = clerk(bank, [delegate], ToolCall("clerk", {"input": "Pay."}))
    return bank.book.start(boss, "Pay.", saga=bank.rolls_back)


def paying_agent(bank, options, at_most=None):
    script = [*bank.script()[:at_most], "Done."]
    return Agent(bank.name(), model=ScriptedModel(script), tools=[bank.declared(options)])


def in_sub_agent(bank, options):
    return through_sub_agent(bank, paying_agent(bank, options))


def on_sub_agent(bank, options):
    return through_sub_agent(bank, paying_agent(bank, {}), **options)


def in_workflow(bank, call):
    """Start a workflow that makes ``call(run, saga)`` in a saga."""

    @workflow(bank.name())
    async def checkout(run, _):
        async with run.saga() as saga:
            for _ in range(1 + bank.calls_twice):
                try:
                    await call(run, saga)
                except ConfigError as refusal:
                    return f"refused: {refusal}"
                except (TimeoutError, ValueError, ToolError):
                    pass  # the call's status says how it ended
            if bank.rolls_back:
                raise Failure("out of stock")
        return "Done."

    return bank.book.start(checkout)


def on_run_agent(bank, options):
    agent = paying_agent(bank, {}, at_most=1)  # the workflow itself repeats the agent
    return in_workflow(bank, lambda run, _: run.agent("clerk", agent, "Pay.", **options))


def on_step(bank, options):
    return in_workflow(bank, lambda run, _: run.step("pay", bank.pay, bank.order, **options))


def as_step(bank, options):
    pay = bank.declared(options)
    return in_workflow(bank, lambda run, _: run.step("pay", pay, bank.order))


def as_task(bank, options):
    pay = partial(bank.declared(options), order=bank.order)

    async def call(run, _):
        await run.parallel(Task("pay", pay), return_exceptions=True)

    return in_workflow(bank, call)


def on_saga_step(bank, options):
    return in_workflow(bank, lambda _, saga: saga.do("pay", bank.pay, bank.order, **options))


def as_saga_step(bank, options):
    pay = bank.declared(options)
    return in_workflow(bank, lambda _, saga: saga.do("pay", pay, bank.order))


def with_pydantic_ai(bank, pay, call=None):
    async def reply(messages, _):
        if len(messages) == 1 or (bank.calls_twice and len(messages) == 3):
            return pydantic_ai.ModelResponse([call or pydantic_ai.ToolCallPart("pay", {"order": bank.order})])
        return pydantic_ai.ModelResponse([pydantic_ai.TextPart("Done.")])

    agent = pydantic_ai.Agent(FunctionModel(reply), name=bank.name(), tools=[pay])
    return bank.book.start(PydanticAgent(agent), "Pay.")


def in_metadata(bank, options):
    return with_pydantic_ai(bank, pydantic_ai.Tool(bank.pay, metadata={"agentbook": options}))


def of_pydantic_ai(bank, options):
    return with_pydantic_ai(bank, bank.declared(options))


def in_loop(bank, pay):
    async def loop(_):
        for _ in range(1 + bank.calls_twice):
            with suppress(TimeoutError, ValueError, ToolError):  # the call's status says how it ended
                await pay(order=bank.order)
        return "Done."

    return bank.book.start(FunctionAgent(loop, name=bank.name()), "Pay.")


def on_journaled_tools(bank, options):
    def by_name(option, value):
        return {
            "cache": {"cache": ["pay"], "read_only": ["pay"]},
            "replay": {"safe": ["pay"]},
            "read_only": {"read_only": ["pay"]},
            "approve": {"approve": ["pay"]},
            "state": {"state": ["pay"]},
            "reconcile": {"reconcile": {"pay": value}},
            "once": {"once": {"pay": value}},
            "failed_on": {"failed_on": {"pay": value}},
            "repeat": {"repeat": ["pay"]},
        }.get(option, {option: value})

    keywords = {}
    for option, value in options.items():
        keywords |= by_name(option, value)
    return in_loop(bank, *journaled_tools([bank.pay], **keywords))


def of_journaled_tools(bank, options):
    return in_loop(bank, *journaled_tools([bank.declared(options)]))


def on_mcp_tools(bank, options):
    if "once" in options:
        options = {**options, "once": {"pay": options["once"]}}
    url = bank.shop.read_only_mcp_url if "cache" in options else bank.shop.mcp_url
    return bank.book.start(clerk(bank, mcp_tools(url, **options)), "Pay.")


def in_handler(bank, run, replay="unsafe", **options):
    @handler(bank.name())
    async def checkout(ctx):
        journal = await ctx.journal()
        try:
            for call in bank.script():
                await journal.tool(call, replay, run, **options)
        except ConfigError as refusal:
            return await ctx.complete(f"refused: {refusal}")
        return await ctx.complete("Done.")

    return bank.book.start(checkout)


def on_handler_call(bank, options):
    return in_handler(bank, lambda call: bank.pay(**call.input), **options)


def as_handler_call(bank, options):
    pay = bank.declared(options)
    return in_handler(bank, pay, pay.replay)


class RemoteWorker:
    """A remote worker that dies once, in a call that times out."""

    def __init__(self, bank, options):
        self.bank = bank
        self.agent = bank.name()
        self.http = bank.shop.gateway.http
        as_json = {
            option: value if isinstance(value, str | float) else bool(value) for option, value in options.items()
        }
        self.call = {"name": "pay", "input": {"order": bank.order}, **as_json}
        bank.book.core.call(note_remote_agent, self.agent)
        self.run = bank.book.start(self.agent, "Pay.")

    def work(self, *, may_die=True):
        task = self.http.post("/tasks/poll?wait=50s", json={"agents": [self.agent]}).json()
        url = f"/tasks/{task['id']}"
        answer = self.http.put(f"{url}/calls/0/tools", json=[self.call])
        if answer.status_code in (400, 422):
            self.run.cancel()
            raise ConfigError(answer.text)
        if not answer.is_success:
            return  # the run has paused
        if answer.json()[0]["do"] == "run":
            try:
                result = {"output": asyncio.run(self.bank.pay(self.bank.order))}
            except TimeoutError:
                if may_die:
                    self.run.resume(force=True)
                    self.work(may_die=False)
                    return
                result = {"error": {"message": "the bank says no"}}
            self.http.put(f"{url}/calls/0/result", json=result).raise_for_status()
        self.http.post(f"{url}/complete", json={"output": "Done."}).raise_for_status()


def on_bridge(bank, options):
    worker = RemoteWorker(bank, options)
    worker.work()
    bank.after_approval = worker.work
    return worker.run


# The checks.


def settled(run):
    """Return a run once it has ended or needs the user. Raise the `ConfigError` of its code, if there is one."""
    wait_until(lambda: run.status in (*TERMINAL, "halted") or run.pending())
    if run.status == "completed" and str(run.wait()).startswith("refused: "):
        raise ConfigError(run.wait())
    if run.status == "halted":
        try:
            run.wait()
        except RunHalted as halt:
            if "ConfigError" in str(halt):
                raise ConfigError(str(halt)) from halt
        except agentbook.ResumeHalt:
            pass
    return run


def payment_in(run):
    return [call for call in run.calls() if call.name == "pay" and call.kind in ("tool", "step")][-1]


def check_replay(bank, start):
    bank.error = TimeoutError("The request timed out")
    assert payment_in(start(replay="safe")).status == "failed"


def check_read_only(bank, start):
    run = start(read_only=True)
    fork = run.fork(at=payment_in(run).position)
    assert settled(fork).pending() == []
    assert bank.payments == 2


def check_cache(bank, start):
    asked = bank.intercept("pay", None)
    can_declare_read = "read_only" in APPLIES[start.route]
    start(cache=True, **{"read_only": True} if can_declare_read else {})
    assert {call.cache for call in asked} == {True}


def check_timeout(bank, start):
    bank.hangs = True
    assert payment_in(start(timeout=0.05)).status == "unknown"


def check_on_unknown(bank, start):
    bank.error = TimeoutError("The request timed out")
    run = start(on_unknown="halt")
    assert run.status == "halted"
    assert [item.kind for item in run.pending()] == ["halt"]


def check_approve(bank, start):
    bank.after_approval = lambda: None
    run = start(approve=True)
    assert ([item.kind for item in run.pending()], bank.payments) == (["approval"], 0)
    run.approve(run.pending(DEADLINE)[0].subject)
    bank.after_approval()
    assert (run.wait(), bank.payments) == ("Done.", 1)


def check_reconcile(bank, start):
    bank.error = TimeoutError("The request timed out")
    inputs = []

    def look_up(input, key):  # noqa: A002 - as documented
        inputs.append(input)
        return happened("found")

    assert payment_in(start(reconcile=look_up)).output == "found"
    is_own_option_of_step = start.route in (on_step, on_saga_step)
    assert inputs == [{"args": [bank.order], "kwargs": {}} if is_own_option_of_step else {"order": bank.order}]


def check_once(bank, start):
    results = [start(once="pay:{order}").wait() for _ in range(2)]
    assert (results, bank.payments) == (["Done.", "Done."], 1)


def check_state(bank, start):
    bank.keeps_receipt = True
    assert dict(start(state=True).state) == {"receipt": bank.order}


def check_compensate(bank, start):
    bank.rolls_back = True
    refunds = []

    def refund(order, result, call):
        refunds.append((order, result, call.key.endswith(".undo")))

    run = start(compensate=refund)
    assert run.status in ("aborted", "failed")
    assert refunds == [(bank.order, "paid", True)]


def check_repeat(bank, start):
    bank.calls_twice = True
    start(repeat=True)
    assert bank.payments == 2


def check_unknown_on(bank, start):
    bank.error = ValueError("a garbled receipt")
    assert payment_in(start(unknown_on=ValueError)).status == "unknown"


def check_failed_on(bank, start):
    bank.error = TimeoutError("The request timed out")
    assert payment_in(start(failed_on=TimeoutError)).status == "failed"


# The table. A route named `on_…` or `in_metadata` takes the options as its own keywords. The others get a `Tool`.

OF_TOOL = {
    "replay",
    "read_only",
    "timeout",
    "on_unknown",
    "approve",
    "reconcile",
    "once",
    "compensate",
    "state",
    "cache",
    "failed_on",
    "repeat",
}
OF_STEP = OPTIONS - {"approve", "compensate", "state", "cache"}
OF_LIBRARY = OF_TOOL - {"timeout", "compensate"}

APPLIES = {
    of_agent: OF_TOOL,
    in_sub_agent: OF_TOOL,
    on_sub_agent: set(),
    on_run_agent: {"repeat"},
    on_step: OF_STEP,
    as_step: OF_TOOL - {"approve", "compensate", "state"},
    as_task: OF_TOOL - {"approve", "compensate", "state"},
    on_saga_step: OF_STEP - {"read_only", "on_unknown"},
    as_saga_step: OF_TOOL - {"approve", "state"},
    in_metadata: OF_LIBRARY - {"approve"},
    of_pydantic_ai: OF_LIBRARY - {"approve"},
    on_journaled_tools: OF_LIBRARY,
    of_journaled_tools: OF_LIBRARY,
    on_mcp_tools: {"replay", "timeout", "approve", "once", "cache"},
    on_handler_call: {"replay", "on_unknown", "approve", "reconcile", "once", "failed_on"},
    as_handler_call: OF_TOOL - {"compensate", "state"},
    on_bridge: {"replay", "on_unknown", "approve", "once"},
}


@pytest.mark.sampled
@pytest.mark.rule("an-option-applies-or-is-refused")
@pytest.mark.parametrize("option", sorted(OPTIONS))
@pytest.mark.parametrize("route", APPLIES, ids=lambda route: route.__name__)
def test_an_option_applies_or_is_refused(shop, intercept, route, option):
    bank = Bank(shop)
    bank.intercept = intercept
    check = globals()[f"check_{option}"]  # a new option needs its check

    def start(**options):
        return settled(route(bank, options))

    start.route = route
    if option in APPLIES[route]:
        check(bank, start)
        return
    with pytest.raises(ConfigError, match=option):
        check(bank, start)
    assert bank.payments == 0


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("route", "asker"),
    [
        *((route, "tool") for route in APPLIES if {"once", "approve"} <= APPLIES[route]),
        *((route, "interceptor") for route in APPLIES if "once" in APPLIES[route]),
    ],
    ids=lambda value: getattr(value, "__name__", value),
)
def test_a_call_whose_effect_key_is_done_does_not_ask(shop, intercept, route, asker):
    bank = Bank(shop)
    settled(route(bank, {"once": "pay:{order}"})).wait()
    options = {"once": "pay:{order}"}
    if asker == "tool":
        options["approve"] = True
    else:
        intercept("pay", AskApproval())

    duplicate = settled(route(bank, options))

    assert (duplicate.pending(), duplicate.wait(), bank.payments) == ([], "Done.", 1)


@pytest.mark.parametrize("route", [of_agent, in_metadata, of_pydantic_ai, on_journaled_tools, of_journaled_tools])
def test_a_read_is_not_cached_by_default(shop, intercept, route):
    asked = intercept("pay", None)
    settled(route(Bank(shop), {"read_only": True}))
    assert {call.cache for call in asked} == {False}


def test_an_explicitly_unsafe_call_of_a_cached_tool_is_not_cached(shop, intercept):
    bank = Bank(shop)
    asked = intercept("pay", None)
    settled(in_handler(bank, bank.declared({"read_only": True, "cache": True}), "unsafe"))
    assert [(call.read_only, call.cache) for call in asked] == [(False, False)]


def test_copies_of_a_tool_and_of_a_policy_stay_cached(shop):
    cached = Bank(shop).declared({"read_only": True, "cache": True})
    [remote] = mcp_tools(shop.read_only_mcp_url, cache=["pay"])
    policy = ToolPolicy().for_tool("pay", {"agentbook": {"read_only": True, "cache": True}})
    copies = [cached.with_options(timeout=5), remote.with_options(timeout=5), copy.deepcopy(policy)]
    assert [one.cache for one in copies] == [True] * 3


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda bank: bank.declared({"replay": "safe", "cache": True}), "only a read can be cached"),
        (lambda bank: bank.declared({"read_only": True, "cache": 60}), "invalid cache=60"),
        (lambda _: ToolPolicy().for_tool("pay", {"agentbook": {"cache": True}}), "only a read can be cached"),
        (lambda bank: journaled_tools([bank.pay], cache=["pay"]), "only a read can be cached"),
        (lambda bank: journaled_tools([bank.pay], cache=["buy"]), "Invalid cache="),
        (lambda bank: journaled_tools([bank.pay], cache=True), "Invalid cache="),
        (lambda bank: mcp_tools(bank.shop.mcp_url, cache=["pay"]), "Cannot cache pay"),
        (lambda bank: mcp_tools(bank.shop.mcp_url, cache=["buy"]), "Unknown tool buy"),
        (lambda bank: mcp_tools(bank.shop.mcp_url, cache="pay"), "Invalid cache="),
        (lambda bank: mcp_tools(bank.shop.mcp_url, cache=60), "Invalid cache="),
    ],
)
def test_an_invalid_cache_option_is_refused(shop, declare, message):
    with pytest.raises(ConfigError, match=message):
        declare(Bank(shop))


@pytest.mark.filterwarnings("ignore:Tool python was called before any model request")
@pytest.mark.parametrize("host", ["agent", "pydantic_ai", "journaled_tools"])
def test_the_python_tool_counts_as_cached(shop, intercept, host):
    bank = Bank(shop)
    python = python_tool(approve=False)
    asked = intercept("python", Use("4"))
    if host == "agent":
        run = bank.book.start(clerk(bank, [python], ToolCall("python", {"code": "2 + 2"})), "Add.")
    elif host == "pydantic_ai":
        run = with_pydantic_ai(bank, python, pydantic_ai.ToolCallPart("python", {"code": "2 + 2"}))
    else:
        [journaled_python] = journaled_tools([python])
        run = bank.book.start(FunctionAgent(lambda _: journaled_python("2 + 2"), name=bank.name()), "Add.")
    run.wait()
    assert {call.cache for call in asked} == {True}


# A safe tool that sends its idempotency key. A route runs one version of a cell, whose model asks for one charge.


class Cards:
    """A client object that reads the key itself. Its service ignores a second request with the same key."""

    def __init__(self, book, provider):
        self.book = book
        self.provider = provider
        self.by_key = {}
        self.requests = 0

    def charge(self, amount, key=None):
        self.requests += 1
        return self.by_key.setdefault(key or journaled.key() or Durable.key(), amount)

    def function(self):
        def charge(text: str) -> str:
            """Charge an amount."""
            return self.charge(text)

        return charge

    def start(self, agent):
        self.book.start(agent, "Charge.", cell="order").wait(DEADLINE)

    def loop(self, tools, amount, style):
        self.provider.say(calls(("charge", {"text": amount})), Answer("Done."))
        setup = Setup(tools, self.provider.url, instructions=style)
        return lambda message: openai_loop(message, setup)


def charging_agent(cards, amount, style):
    @tool(replay="safe")
    def charge(text: str, call: ToolCall) -> str:
        """Charge an amount."""
        return cards.charge(text, call.key)

    return planned_agent(f"charge {amount}", style=style, more=[charge])


def edited_agent(cards, amount, style):
    cards.start(charging_agent(cards, amount, style))


def edited_sub_agent(cards, amount, style):
    cards.start(planned_agent("helper go", helper=charging_agent(cards, amount, style)))


def edited_with_metadata(cards, amount, style):
    charge = pydantic_ai.Tool(cards.function(), metadata={"agentbook": {"replay": "safe"}})
    cards.start(planned_pydantic_agent(f"charge {amount}", style=style, more=[charge]))


def edited_pydantic_ai_with_tool(cards, amount, style):
    charge = tool(replay="safe")(cards.function())
    cards.start(planned_pydantic_agent(f"charge {amount}", style=style, more=[charge]))


def edited_loop(cards, amount, style):
    tools = journaled_tools([cards.function()], safe=["charge"])
    cards.start(FunctionAgent(cards.loop(tools, amount, style), name="clerk", version=style))


def edited_loop_with_tool(cards, amount, style):
    tools = journaled_tools([tool(replay="safe")(cards.function())])
    cards.start(FunctionAgent(cards.loop(tools, amount, style), name="clerk", version=style))


def edited_block(cards, amount, style):
    loop = cards.loop(journaled_tools([cards.function()], safe=["charge"]), amount, style)
    with journaled("order", book=cards.book):
        loop("Charge.")


EDITED = [
    edited_agent,
    edited_sub_agent,
    edited_with_metadata,
    edited_pydantic_ai_with_tool,
    edited_loop,
    edited_loop_with_tool,
    edited_block,
]


@pytest.mark.sampled
@pytest.mark.rule("a-cell-follows-your-edits")
@pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")
@pytest.mark.parametrize("route", EDITED)
def test_a_safe_tool_that_sends_its_key_is_not_paid_again_and_asks_before_another_amount(book, provider, route):
    cards = Cards(book, provider)
    route(cards, "60", "brief")
    route(cards, "60", "polite")
    assert cards.requests == 1

    with ThreadPoolExecutor() as pool:
        halved = pool.submit(route, cards, "30", "frugal")
        wait_until(lambda: halved.done() or book.pending())
        paid_unasked = list(cards.by_key.values())
        for item in book.pending():
            book.get(item.run).approve(item.subject)
        halved.result()

    assert (paid_unasked, list(cards.by_key.values())) == (["60"], ["60", "30"])
