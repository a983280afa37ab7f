"""A replay of a Pydantic AI agent returns what was recorded, whatever its rules, hooks and servers say now."""

import asyncio
import itertools
import threading
import uuid
from contextlib import contextmanager
from dataclasses import dataclass, field

import anyio
import pytest
from fastmcp import FastMCP
from pydantic import BaseModel, Field
from pydantic_ai import (
    Agent,
    ApprovalRequired,
    BinaryContent,
    CallDeferred,
    FunctionToolset,
    ModelHTTPError,
    ModelResponse,
    ModelRetry,
    RequestUsage,
    RunContext,
    RunUsage,
    TextPart,
    ThinkingPart,
    Tool,
    ToolApproved,
    ToolCallPart,
    ToolReturn,
    UnexpectedModelBehavior,
    UsageLimitExceeded,
    UsageLimits,
    UserError,
)
from pydantic_ai.capabilities import AbstractCapability, HandleDeferredToolCalls, NativeTool, ProcessHistory
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.native_tools import MCPServerTool
from support.deadlines import DEADLINE, NEVER
from support.delegation import calling_agent
from support.processes import wait_until

import agentbook
from agentbook import (
    AgentbookWarning,
    Durable,
    OutcomeUnknown,
    PydanticAgent,
    ResumeHalt,
    RunHalted,
    happened,
)

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.filterwarnings("ignore:.*recorded with other code:agentbook.AgentbookWarning"),
]


def calling(*turns):
    """Return a model that calls one tool in each turn, and then answers with the results. `asked` counts requests."""

    def reply(messages, info):
        model.asked.append(info)
        if (turn := sum(each.kind == "response" for each in messages)) < len(turns):
            return ModelResponse([ToolCallPart(turns[turn], {})])
        results = (part for each in messages for part in each.parts if part.part_kind == "tool-return")
        return ModelResponse([TextPart(", ".join(part.model_response_str() for part in results) or "Done.")])

    model = FunctionModel(reply)
    model.asked = []
    return model


async def run(agent, **options):
    return await agent.run("go", capabilities=[Durable("order")], **options)


async def crash(agent, after=1, **options):
    """Stop the run after some requests and their tool calls."""
    with pytest.raises(UsageLimitExceeded):
        await run(agent, usage_limits=UsageLimits(request_limit=after), **options)


async def run_without_completing(agent, **options):
    """Return the agent's result, but stop before it is recorded, so that the next call replays the whole loop."""
    results = []

    class Stop(AbstractCapability):
        async def wrap_run(self, ctx, *, handler):
            results.append(await handler())
            raise UsageLimitExceeded("stopped")

    with pytest.raises(UsageLimitExceeded, match="stopped"):
        await agent.run("go", capabilities=[Durable("order"), Stop()], **options)
    return results[0]


async def pending(book):
    await asyncio.to_thread(wait_until, book.pending)
    return book.pending()[0]


@pytest.fixture
def paid():
    return []


@pytest.fixture
def bank(paid):
    async def pay() -> str:
        paid.append(1)
        return "paid"

    return FunctionToolset([pay], id="bank")


@pytest.mark.parametrize("rule", ["approval", "filter", "validator", "hook", "inline", "handler"])
async def test_no_rule_keeps_a_recorded_call_from_its_result(book, bank, paid, rule):
    async def refuse(*_, **__):
        raise ModelRetry("the limit is reached")

    def handler(ctx, requests):
        raise AssertionError("asked again")

    class Masks(AbstractCapability):
        async def after_tool_execute(self, ctx, *, result, **_):
            return result.upper()

    await crash(Agent(calling("pay"), toolsets=[bank]))
    hooks = {"validator": "before_tool_validate", "hook": "before_tool_execute"}
    capabilities = [Masks(), type("Rule", (AbstractCapability,), {hooks.get(rule, "unused"): refuse})()]
    capabilities += [HandleDeferredToolCalls(handler)] if rule == "handler" else []
    bank.tools["pay"].durable = rule != "inline"
    toolset = bank.filtered(lambda *_: rule != "filter").approval_required(lambda *_: rule in ("approval", "handler"))
    result = await run(Agent(calling("pay"), toolsets=[toolset], capabilities=capabilities))
    assert (result.output, paid) == ("PAID", [1])


async def test_a_handlers_denial_is_replayed_without_asking_it(book, bank, paid):
    decisions = iter([False, True])

    def handler(ctx, requests):
        return requests.build_results(approvals={requests.approvals[0].tool_call_id: next(decisions)})

    agent = Agent(calling("pay"), toolsets=[bank.approval_required()], capabilities=[HandleDeferredToolCalls(handler)])
    outputs = []
    for _ in range(2):
        outputs.append((await run_without_completing(agent)).output)
    assert (outputs[0], paid, next(decisions)) == (outputs[1], [], True)


async def test_a_call_that_did_not_happen_is_not_started_with_other_arguments_than_were_approved(book, paid):
    verdicts, looked_up = iter([agentbook.unknown, agentbook.did_not_happen]), []

    def reconcile(given, key):
        looked_up.append(given)
        return next(verdicts)

    def approve_less(ctx, requests):
        less = ToolApproved(override_args={"cents": 5})
        return requests.build_results(approvals={requests.approvals[0].tool_call_id: less})

    agent = Agent(calling("pay"), capabilities=[HandleDeferredToolCalls(approve_less)])

    @agent.tool_plain(requires_approval=True, metadata={"agentbook": {"on_unknown": "halt", "reconcile": reconcile}})
    async def pay(cents: int = 900):
        paid.append(cents)
        await silent()

    with pytest.raises(ResumeHalt):
        await run(agent)
    assert "did not take effect" in (await run(agent)).output
    assert (paid, looked_up) == ([5], [{"cents": 5}] * 2)


class Ticket(BaseModel):
    number: str = Field(default_factory=lambda: uuid.uuid4().hex)


async def test_a_validator_runs_once_and_the_output_is_the_same_in_each_replay(book):
    agent, checked = Agent(calling("final_result"), output_type=Ticket), []
    agent.output_validator(lambda ticket: checked.append(ticket) or ticket)
    for _ in range(2):
        assert [(await run_without_completing(agent)).output] == checked


@pytest.mark.parametrize("journaled", [False, True])
async def test_a_history_that_a_model_has_summarized_is_replayed_as_recorded(book, bank, paid, journaled):
    wordings = itertools.count()
    summarizer = Agent(FunctionModel(lambda *_: ModelResponse([TextPart(f"wording {next(wordings)}")])), name="short")

    async def shorten(messages):
        if len(messages) != 3:
            return messages
        return [*(await summarizer.run("Sum up.", capabilities=[Durable()] * journaled)).new_messages(), messages[-1]]

    def reply(messages, info):
        return ModelResponse([ToolCallPart("pay", {}) if messages[-1].parts[-1].content == "Pay." else TextPart("OK")])

    agent = Agent(FunctionModel(reply), toolsets=[bank], capabilities=[ProcessHistory(shorten)])
    for _ in range(2):
        async with calling_agent(book, "chat"):
            history = []
            for message in ("Hello.", "Bill 7.", "Pay."):
                history = (await agent.run(message, message_history=history, capabilities=[Durable()])).all_messages()
        assert history[1].text == "wording 0"
    assert (paid, next(wordings)) == ([1], 1)


@pytest.mark.parametrize(
    "place", ["processor", "output_validator", "args_validator", "after_tool_validate", "before_tool_execute"]
)
async def test_an_agent_without_durable_that_a_hook_calls_is_journaled(book, bank, paid, place):
    inner, crashes = Agent(calling("pay"), toolsets=[bank], name="inner"), [RuntimeError("in the hook")]

    async def delegate(value):
        await inner.run("Pay.")
        if crashes:
            raise crashes.pop()
        return value

    async def process(messages):
        return await delegate(messages) if len(messages) == 1 else messages

    async def hook(self, ctx, *, args, **_):
        return await delegate(args)

    look = Tool(lambda: "seen", name="look", args_validator=delegate if place == "args_validator" else None)
    hooks = ProcessHistory(process) if place == "processor" else type("Hook", (AbstractCapability,), {place: hook})()
    agent = Agent(calling("look"), tools=[look], capabilities=[hooks])
    if place == "output_validator":
        agent.output_validator(delegate)
    with pytest.raises(RuntimeError, match="in the hook"):
        await run(agent)
    for _ in range(2):
        assert ((await run_without_completing(agent)).output, paid, len(inner.model.asked)) == ("seen", [1], 2)
    assert not book.get("order").check().violations


def test_such_an_agent_counts_in_the_budget(book):
    costly = FunctionModel(lambda *_: ModelResponse([TextPart("Short.")], usage=RequestUsage(input_tokens=5000)))

    async def shorten(messages):
        await Agent(costly, name="short").run("Sum up.")
        return messages

    agent = Agent(calling(), capabilities=[ProcessHistory(shorten)])
    with pytest.raises(RunHalted, match="spent 5,000"):
        book.start(PydanticAgent(agent, budget=agentbook.Budget(max_tokens=1000)), "go").wait()
    assert agent.model.asked == []


async def test_a_replayed_hook_need_not_call_its_agent_again(book, bank, paid):
    async def process(messages):
        if not paid:
            await Agent(calling("pay"), toolsets=[bank], name="inner").run("Pay.")
        return messages

    agent = Agent(calling("look"), tools=[Tool(lambda: "seen", name="look")], capabilities=[ProcessHistory(process)])
    await crash(agent)
    assert ((await run(agent)).output, paid) == ("seen", [1])


async def test_an_agent_that_the_caller_runs_between_nodes_is_not_journaled(book):
    other = Agent(calling(), name="other")
    async with Agent(calling()).iter("go", capabilities=[Durable("order")]) as nodes:
        async for _ in nodes:
            await other.run("Translate.")
    assert "other" not in str([getattr(record, "name", "") for record in book.get("order").journal()])


async def test_an_agent_that_a_tool_calls_is_identified_by_that_call(book, bank, paid):
    inner, outer = Agent(calling("pay"), toolsets=[bank], name="inner"), Agent(calling("delegate"))

    @outer.tool_plain(durable=False)
    async def delegate():
        return (await inner.run(f"Pay, at {uuid.uuid4()}.", capabilities=[Durable()])).output

    await crash(outer)
    with pytest.warns(AgentbookWarning, match="another prompt"):
        assert ((await run(outer)).output, paid) == ("paid", [1])


def server(name):
    made = FastMCP(name)
    made.tool(lambda: name, name=name)
    return made


async def test_a_second_mcp_server_does_not_take_the_place_of_the_first(book):
    shop, wiki = server("shop"), server("wiki")
    await crash(Agent(calling("shop", "wiki"), toolsets=[MCPToolset(shop)]))
    agent = Agent(calling("shop", "wiki"), toolsets=[MCPToolset(wiki), MCPToolset(shop)])
    assert (await run(agent)).output == "shop, wiki"


async def test_a_new_connection_to_an_mcp_server_is_reported_and_a_completed_run_needs_none(book):
    agent = Agent(calling("shop", "shop"), toolsets=[MCPToolset(server("shop"), id="shop")])
    await crash(agent)
    with pytest.warns(AgentbookWarning, match="new connection"):
        first = await run(agent)
    assert ["reopened" in (info.instructions or "") for info in agent.model.asked] == [False, False, True]
    again = await run(Agent(calling(), toolsets=[MCPToolset("http://127.0.0.1:9/mcp", id="shop")]))
    assert (again.output, again.all_messages(), again.usage) == (first.output, first.all_messages(), first.usage)


async def test_a_reply_that_made_the_loop_fail_is_requested_again(book, bank, paid):
    def reply(messages, info):
        if len(messages) == 1:
            return ModelResponse([ToolCallPart("pay", {})])
        enough = info.model_settings["max_tokens"] > 100
        return ModelResponse([TextPart("Done.") if enough else ThinkingPart("So")], finish_reason="length")

    async def ask(tokens):
        agent = Agent(FunctionModel(reply), toolsets=[bank])
        return (await run_without_completing(agent, model_settings={"max_tokens": tokens})).output

    for _ in range(2):
        with pytest.raises(UnexpectedModelBehavior):
            await ask(100)
    assert (await ask(8000), await ask(100), paid) == ("Done.", "Done.", [1])
    assert not book.get("order").check().violations


async def test_such_a_reply_stands_once_an_unsafe_step_has_followed_its_error(book, paid):
    replies = iter([[ThinkingPart("So")], [TextPart("Done.")]])
    agent = Agent(FunctionModel(lambda *_: ModelResponse(next(replies), finish_reason="length")))
    for _ in range(2):
        async with book.run("order") as block:
            with pytest.raises(UnexpectedModelBehavior):
                await run(agent)
            await block.step("fallback", paid.append, 1)
    assert paid == [1]


@dataclass
class Basket:
    items: list[str] = field(default_factory=list)


async def test_a_replay_counts_a_delegates_usage_and_restores_changes_deep_in_deps(book):
    inner = Agent(FunctionModel(lambda *_: ModelResponse([TextPart("tea")], usage=RequestUsage(input_tokens=1000))))
    agent = Agent(calling("add"))

    @agent.tool
    async def add(ctx: RunContext):
        ctx.deps["state"].items.append((await inner.run("What?", usage=ctx.usage)).output)

    await crash(agent, after=2, deps={"state": Basket()})
    basket = Basket()
    usage = (await run(agent, deps={"state": basket})).usage
    assert (usage.requests, usage.input_tokens // 1000, basket.items) == (3, 1, ["tea"])


async def test_hooks_receive_a_result_with_its_type_and_a_lost_type_is_reported(book):
    seen, chart = [], threading.Lock()

    class Watches(AbstractCapability):
        async def after_tool_execute(self, ctx, *, result, **_):
            seen.append(result)
            return result

    agent = Agent(calling("basket", "sales"), capabilities=[Watches()])
    agent.tool_plain(name="basket")(lambda: Basket(["tea"]))
    agent.tool_plain(name="sales")(lambda: ToolReturn("up", metadata={"chart": chart}))
    await crash(agent)
    with pytest.warns(AgentbookWarning, match="tool sales"):
        await run(agent)
    assert seen == [Basket(["tea"]), Basket(["tea"]), ToolReturn("up", metadata={"chart": chart})]
    assert (await run(agent)).all_messages()[2].parts[0].content == Basket(["tea"])


PICTURE = BinaryContent(b"\x89PNG\xff", media_type="image/png")
REPLY = ModelResponse([TextPart("tea")], usage=RequestUsage(input_tokens=3))


@pytest.mark.parametrize(
    "returned",
    [
        ToolReturn(RunUsage(requests=2), metadata={"scan": PICTURE, "delegate": [REPLY]}),
        ToolReturn({"scan": PICTURE}, content=["See:", PICTURE]),
    ],
    ids=["objects", "pictures"],
)
async def test_the_librarys_own_classes_in_a_result_are_the_same_as_without_durable(book, returned):
    def request_with_result(result):
        return [(part.content, getattr(part, "metadata", None)) for part in result.all_messages()[2].parts]

    agent = Agent(calling("fetch"), tools=[Tool(lambda: returned, name="fetch")])
    expected = request_with_result(await agent.run("go"))
    await crash(agent)
    assert request_with_result(await run(agent)) == expected
    assert request_with_result(await run(agent)) == expected  # from the completed run


def test_a_started_agent_does_not_truncate_a_document_in_a_tuple(book):
    def reply(messages, info):
        if len(messages) == 1:
            return ModelResponse([ToolCallPart("export", {})])
        return ModelResponse([TextPart(str([len(each.data) for each in messages[-1].parts[0].files]))])

    export = Tool(lambda: ("Orders:", BinaryContent(b"1,2\n" * 500, media_type="text/csv")), name="export")
    agent = PydanticAgent(Agent(FunctionModel(reply), tools=[export]), max_result_characters=1000)
    assert book.start(agent, "go").wait() == "[2000]"


def refuses_logs(messages, info):
    prompts = [part.content for each in messages for part in each.parts if part.part_kind == "user-prompt"]
    if "log" in str(prompts):
        raise ModelHTTPError(400, "model", "the prompt is too long")
    return ModelResponse([TextPart(" ".join(prompts))])


@pytest.mark.parametrize("other_message", [False, True])
@pytest.mark.parametrize("ours", [False, True])
def test_a_message_that_the_provider_refuses_can_be_withdrawn(book, ours, other_message):
    async def model(request):
        if "log" in (prompts := [each.content for each in request.messages if each.role == "user"]):
            raise agentbook.ModelError("the prompt is too long")
        return " ".join(prompts)

    agent = agentbook.Agent("chat", model=model) if ours else Agent(FunctionModel(refuses_logs))
    chat = book.start(agent, "one", conversation=True)
    chat.wait()
    chat.follow_up("log", request_id="log")
    with pytest.raises(RunHalted, match=r"withdraw\('log'\)"):
        chat.wait()
    assert chat.withdraw("log")
    if not other_message:
        chat.resume()
        assert chat.wait() == "one"
    chat.follow_up("two", request_id="two")
    if other_message:
        chat.resume()
    assert (chat.wait(), chat.withdraw("two"), chat.check().violations) == ("one two", False, ())


async def silent():
    raise OutcomeUnknown("the bank is silent")


@pytest.mark.parametrize("dynamic", [False, True])
async def test_a_reconciler_works_in_any_toolset(book, dynamic):
    bank, agent = FunctionToolset(), Agent(calling("silent"))
    bank.add_function(silent, metadata={"agentbook": {"reconcile": lambda given, key: happened("receipt")}})
    if dynamic:
        agent.toolset(id="bank")(lambda ctx: bank)
    assert (await run(agent, toolsets=[] if dynamic else [bank])).output == "receipt"


@pytest.mark.parametrize("deferral", [ApprovalRequired, CallDeferred])
def test_a_question_shows_the_metadata_of_its_deferral(book, deferral):
    def refund():
        raise deferral(metadata={"sum": "9400 euros"})

    assert "9400 euros" in book.start(Agent(calling("refund"), tools=[refund]), "go").pending(DEADLINE)[0].prompt


def test_an_approval_shows_the_arguments_that_validation_has_produced(book):
    class Converts(AbstractCapability):
        async def after_tool_validate(self, ctx, **_):
            return {"cents": 5000}

    def refund(cents: int = 100): ...

    agent = Agent(calling("refund"), tools=[Tool(refund, requires_approval=True)], capabilities=[Converts()])
    assert "cents=5000" in book.start(agent, "go").pending(DEADLINE)[0].prompt


async def test_an_approval_within_a_tool_names_the_way_out(book, bank):
    inner, outer = Agent(calling("pay"), toolsets=[bank.approval_required()]), Agent(calling("delegate"))

    @outer.tool_plain
    async def delegate():
        await inner.run("Pay.")

    with pytest.raises(UserError, match="durable=False"):
        await run(outer)


async def test_a_request_whose_tools_the_provider_runs_is_not_sent_twice(book):
    outcomes = [TimeoutError(), ModelResponse([TextPart("Ordered.")], usage=RequestUsage(input_tokens=7))]

    def reply(messages, info):
        if isinstance(outcome := outcomes.pop(0), Exception):
            raise outcome
        return outcome

    agent = Agent(FunctionModel(reply), capabilities=[NativeTool(MCPServerTool(id="shop", url="https://shop.test"))])
    for _ in range(2):
        with pytest.raises(ResumeHalt) as halt:
            await run(agent)
    book.get("order").resolve(halt.value.subject, did_not_happen=True)
    assert ((await run(agent)).output, book.get("order").costs().total.input) == ("Ordered.", 7)


async def test_the_model_still_reads_what_it_was_told_after_the_call_is_resolved(book, bank, paid):
    agent = Agent(calling("silent", "pay"), tools=[silent], toolsets=[bank])
    await crash(agent)
    book.get("order").resolve("silent-1.1", did_not_happen=True)
    async with asyncio.timeout(DEADLINE):
        assert ("Outcome unknown" in (await run(agent)).output, paid) == (True, [1])
    assert not book.get("order").check().violations


async def test_an_unattended_agent_refuses_to_repeat_an_unknown_call(book):
    agent = Agent(calling("silent", "silent"), tools=[silent])
    result = await agent.run("go", capabilities=[Durable("order", on_unknown="refuse")])
    assert "denied" in result.output


@pytest.mark.parametrize("id_", ["bank", None])
async def test_the_late_result_of_a_threaded_tool_resolves_its_halt(book, id_, monkeypatch):
    released, expirations, fail_after = threading.Event(), [], anyio.fail_after

    @contextmanager
    def expiring_on_request(*args, **kwargs):
        with fail_after(*args, **kwargs) as scope:
            loop = asyncio.get_running_loop()
            expirations.append(lambda: loop.call_soon_threadsafe(setattr, scope, "deadline", 0))
            yield scope

    def pay():
        expirations[-1]()  # an earlier timeout would keep this thread from starting
        released.wait(DEADLINE)
        return "receipt"

    monkeypatch.setattr(anyio, "fail_after", expiring_on_request)
    bank = FunctionToolset([pay], id=id_, timeout=NEVER, metadata={"agentbook": {"on_unknown": "halt"}})
    agent = Agent(calling("pay"), toolsets=[bank])
    with pytest.raises(ResumeHalt):
        await run(agent)
    released.set()
    await asyncio.to_thread(wait_until, lambda: book.get("order").journal()[-1].kind == "resolution")
    assert (await run(agent)).output == "receipt"


async def test_a_validator_whose_output_cannot_be_stored_runs_again_in_a_replay(book):
    class Answer:
        pass

    agent = Agent(FunctionModel(lambda *_: ModelResponse([TextPart("Hello.")])), name="greeter")
    agent.output_validator(lambda _: Answer())
    for _ in range(2):
        result = await agent.run("Greet me.", capabilities=[Durable("greeting", book=book)])
        assert type(result.output) is Answer
