"""`Durable`: an agent of Pydantic AI in scripts, blocks, workflows and services."""

import asyncio
import threading
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import timedelta
from typing import Annotated

import pytest
from fastmcp import FastMCP
from mcp.shared.exceptions import ConnectionClosedError, RequestTimeoutError
from pydantic import BaseModel, Field
from pydantic_ai import (
    Agent,
    ApprovalRequired,
    CallDeferred,
    CombinedToolset,
    CustomEvent,
    DeferredToolRequests,
    DeferredToolResults,
    FunctionToolset,
    ModelHTTPError,
    ModelMessagesTypeAdapter,
    ModelRetry,
    RunContext,
    ToolApproved,
    UsageLimitExceeded,
    UsageLimits,
    UserError,
)
from pydantic_ai.capabilities import AbstractCapability, ModelFallback, durable_operation
from pydantic_ai.external_events import ExternalEventError, wait_for_external_event
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.messages import ModelResponse, PartStartEvent, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel
from pydantic_ai.toolsets import AbstractToolset
from support.deadlines import DEADLINE, NEVER
from support.pydantic_ai_agents import Gate, Shop, no_answer, no_receipt, pending
from support.reasons import raises_reason

from agentbook import (
    AgentbookWarning,
    ConfigError,
    Durable,
    OperationRejected,
    OutcomeUnknown,
    ResumeHalt,
    RunCancelledError,
    RunHalted,
    StepMismatch,
    happened,
    workflow,
)
from agentbook.durable.calls.named import questions_and_sleeps

pytestmark = [pytest.mark.anyio]

changes_its_code = pytest.mark.filterwarnings("ignore:.*recorded with other code:agentbook.AgentbookWarning")


class Receipt(BaseModel):
    cents: int


@pytest.mark.rule("existing-agents-are-durable")
async def test_a_typed_answer_completes_the_run_and_comes_again_without_any_work(book):
    shop = Shop("pay pay", "final_result", output_type=Receipt, name=None)

    def script():
        with asyncio.Runner():
            return [shop.agent.run_sync("go", capabilities=[Durable("order")]).output for _ in range(2)]

    assert await asyncio.to_thread(script) == [Receipt(cents=5)] * 2
    assert (shop.asked, shop.paid, await book.get("order")) == ([0, 1], [5, 5], Receipt(cents=5))


async def test_a_tool_runs_on_its_callers_loop_and_knows_its_key(book):
    shop, seen = Shop("pay pay"), []

    async def paying():
        seen.append((asyncio.get_running_loop(), Durable.key().partition(".")[2]))

    shop.paying = paying
    await shop.run()
    assert set(seen) == {(asyncio.get_running_loop(), f"order.main.@pay-1.{n}") for n in (1, 2)}


@changes_its_code
async def test_another_history_under_one_id_is_refused_and_other_settings_are_not(book):
    shop = Shop("pay")
    history = (await shop.agent.run("hello")).all_messages()
    assert await shop.run() == await shop.run(model_settings={"temperature": 1}, instructions="Be brief.")
    with raises_reason(OperationRejected, "run_conflict", match="use a new id"):
        await shop.run(message_history=history)


async def test_requests_at_once_do_the_work_of_each_id_once_and_hold_nothing_afterwards(book):
    shop, shared = Shop("pay"), [Durable(f"order-{n}") for n in range(4)]
    answers = await asyncio.gather(*(shop.run(durable=each) for each in shared * 3))
    assert (set(answers), len(shop.asked), len(shop.paid)) == ({"go, paid"}, 8, 4)
    assert not book.core.block_runs.held


async def test_after_an_error_another_process_goes_on_and_limits_count_what_is_replayed(new_book):
    shop, one, other = Shop("pay", "pay"), new_book(), new_book()
    for each in (one, other):
        with pytest.raises(UsageLimitExceeded):
            await shop.run(durable=Durable("order", book=each), usage_limits=UsageLimits(request_limit=2))
    assert await shop.run(durable=Durable("order", book=one)) == "go, paid, paid"
    assert (shop.asked, shop.paid) == ([0, 1, 2], [5, 5])


async def test_a_new_try_runs_the_failed_tool_but_not_the_model_that_another_has_answered_for(book):
    shop, down = Shop("pay"), []

    def broken(messages, info):
        down.append(len(messages))
        raise ModelHTTPError(503, "broken")

    async def paying():
        return {2: "paid"}[len(shop.paid)]

    shop.paying = paying
    shop.agent = Agent(FunctionModel(broken), tools=[shop.pay], capabilities=[ModelFallback(shop.model)])
    with pytest.raises(KeyError):
        await shop.run(durable=Durable("order", replay="safe"))
    assert await shop.run() == "go, paid"
    assert (down.count(1), shop.asked) == (1, [0, 1])


async def test_an_unsafe_tool_that_raised_is_told_to_the_model_by_the_next_call_and_not_started_again(book):
    shop = Shop("pay", "pay")
    shop.paying = no_receipt
    with pytest.raises(KeyError):
        await shop.run()
    del shop.paying
    assert "KeyError: 'receipt'" in (answer := await shop.run())
    assert (await shop.run(), shop.paid) == (answer, [5, 5])


@pytest.mark.parametrize("again", ["resume", "retry"])
async def test_nor_does_a_started_agent_start_it_again(book, again):
    shop = Shop("pay", "pay")
    shop.paying = no_receipt
    run = book.start(shop.agent, "go")
    for _ in shop.rounds:
        with pytest.raises(RunHalted, match="receipt"):
            await run
        getattr(run, again)()
    assert ((await run).count("KeyError"), shop.paid) == (2, [5, 5])


async def test_a_person_may_have_it_started_again_which_no_view_calls_safe(book):
    shop = Shop("pay")
    shop.paying = no_receipt
    with pytest.raises(KeyError):
        await shop.run()
    del shop.paying
    book.get("order").retry("pay-1.1")
    assert await shop.run() == "go, paid"
    assert "↻ ran again" in str(book.get("order").timeline.to_json())


async def test_a_run_that_its_caller_left_is_listed_with_its_agent_and_how_it_goes_on(book):
    shop = Shop("pay")
    with pytest.raises(UsageLimitExceeded):
        await shop.run(usage_limits=UsageLimits(request_limit=1))
    (info,) = book.runs()
    assert "its caller" in info.waiting_for
    assert info.agent == "shop"
    with raises_reason(OperationRejected, "run_conflict", match=r"agent shop, called with Durable\('order'\)"):
        book.start(shop.agent, "go", run_id="order")


async def test_every_toolset_and_model_is_recorded_however_the_agent_came_by_it(book):
    shop = Shop("unnamed late made own")

    def toolset(name):
        made = FunctionToolset()
        made.add_function(shop.pay, name=name)
        return made

    class Own(AbstractToolset):
        id, inner = None, toolset("own")

        async def get_tools(self, ctx):
            return await self.inner.get_tools(ctx)

        async def call_tool(self, *call):
            return await self.inner.call_tool(*call)

    shop.agent = Agent(toolsets=[toolset("unnamed"), Own()])
    shop.agent.toolset(lambda ctx: toolset("made"))
    for _ in range(2):
        await shop.run(model=shop.model, toolsets=[toolset("late")])
    assert (shop.asked, shop.paid) == ([0, 1], [5] * 4)


async def test_what_a_capability_does_before_and_after_the_agent_is_recorded(book):
    numbers, seen = iter(range(9)), []

    class Ticket(AbstractCapability):
        id = "ticket"

        @durable_operation("draw")
        async def draw(self, ctx: RunContext) -> int:
            return next(numbers)

        async def wrap_run(self, ctx, *, handler):
            seen.extend([await self.draw(ctx), await self.draw(ctx)])
            result = await handler()
            seen.append(await self.draw(ctx))
            if len(seen) == 3:
                raise ValueError("outage")
            return result

    shop = Shop(capabilities=[Ticket()])
    with pytest.raises(ValueError, match="outage"):
        await shop.run()
    assert await shop.run() == "go"
    assert seen == [0, 1, 2] * 2


async def test_a_mistake_that_would_cost_durability_is_said(book):
    with pytest.warns(AgentbookWarning, match="nothing is recorded"):
        await Shop().run(durable=Durable())
    with pytest.raises(ConfigError, match="of tool pay"):
        await Shop("pay", tool={"metadata": {"agentbook": {"on_unkown": "halt"}}}).run()


async def unstorable():
    return threading.Lock()


async def retry_after_timeout():
    try:
        raise TimeoutError
    except TimeoutError:
        raise ModelRetry("try again") from None


@pytest.mark.rule("existing-agents-are-durable")
@pytest.mark.parametrize(
    ("paying", "timeout"), [(no_answer, None), (unstorable, None), (Gate(), 0.01), (retry_after_timeout, None)]
)
async def test_a_call_that_may_have_happened_is_told_to_the_model_and_stays_in_doubt(book, paying, timeout):
    shop = Shop("pay", tool={"timeout": timeout})
    shop.paying = paying
    assert "Outcome unknown: this call may have taken effect" in (answer := await shop.run())
    assert (await shop.run(), shop.paid) == (answer, [5])
    assert [call.step for call in book.get("order").calls() if call.status == "unknown"] == ["pay-1.1"]


@pytest.mark.parametrize(
    ("said", "told"),
    [
        ({"value": {"kind": "card"}}, "{'kind': 'card'}"),
        ({"error": "no"}, "Failed: no"),
        ({"did_not_happen": True}, "paid"),
    ],
)
@pytest.mark.parametrize("paying", [no_answer, no_receipt])
async def test_a_person_resolves_a_halted_call(book, said, told, paying):
    shop = Shop("pay", tool={"metadata": {"agentbook": {"on_unknown": "halt"}}})
    shop.paying = paying
    with pytest.raises(ResumeHalt) as halt:
        await shop.run()
    del shop.paying
    book.get("order").resolve(halt.value.subject, **said)
    assert await shop.run() == f"go, {told}"


async def test_a_reconciler_is_asked_before_the_model_is_told(book):
    shop = Shop("pay", tool={"metadata": {"agentbook": {"reconcile": lambda given, key: happened(given["cents"])}}})
    shop.paying = no_answer
    assert await shop.run() == "go, 5"


@pytest.mark.parametrize(("replay", "paid"), [("unsafe", [5]), ("safe", [5, 5])])
async def test_a_caller_that_leaves_cuts_only_a_safe_tool(book, replay, paid):
    shop = Shop("pay")
    shop.paying = gate = Gate()
    request = asyncio.create_task(shop.run(durable=Durable("order", replay=replay)))
    await gate.reached.wait()
    request.cancel()
    await asyncio.wait([request], timeout=0.1 if replay == "unsafe" else DEADLINE)
    gate.opened.set()
    await asyncio.wait([request])
    assert (request.cancelled(), shop.asked) == (True, [0])
    assert (await shop.run(durable=Durable("order", replay=replay)), shop.paid) == ("go, paid", paid)


async def test_a_cancelled_run_is_an_ordinary_error_for_its_caller(book):
    shop = Shop("pay pay")
    shop.paying = gate = Gate()
    request = asyncio.create_task(shop.run())
    await gate.reached.wait()
    book.get("order").cancel("too dear")
    with pytest.raises(RunCancelledError, match="too dear"):
        await request


async def test_a_run_that_was_cancelled_after_an_error_says_so_and_not_that_error(book):
    shop = Shop("pay", tool={"metadata": {"agentbook": {"replay": "safe"}}})

    async def paying():
        raise RuntimeError("the bank is down")

    shop.paying = paying
    with pytest.raises(RuntimeError, match="down"):
        await shop.run()
    book.get("order").cancel("too dear")
    for call in (lambda: book.get("order"), shop.run):
        with pytest.raises(RunCancelledError, match="too dear"):
            await call()


@pytest.mark.parametrize("durable", [True, False])
async def test_an_agent_in_a_tool_is_part_of_that_step_unless_the_tool_is_none(book, durable):
    inner, outer = Shop("pay"), Shop("pay", tool={"durable": durable})
    outer.paying = lambda: inner.run("in", Durable())
    assert (await outer.run(), await outer.run(), inner.paid) == ("go, in, paid", "go, in, paid", [5])
    assert any(getattr(each, "name", "") == "pay-1.1/shop/pay-1.1" for each in book.get("order").journal()) != durable


@pytest.mark.parametrize("replay_waits", [False, True])
async def test_in_a_workflow_approvals_wait_without_a_worker(new_book, replay_waits):
    book, shop = new_book(replay_waits=replay_waits), Shop("pay pay", tool={"requires_approval": True})

    @workflow()
    async def refund(run, prompt):
        return await run.agent("shop", shop.agent, prompt)

    run = book.start(refund, "go")
    first, second = sorted(await pending(book, 2), key=lambda each: each.subject)
    assert (run.status, first.kind, first.prompt) == ("waiting", "approval", "May pay(cents=5) run?")
    run.approve("pay-1.1")
    run.deny(second.subject, by="Ann", reason="once will do")
    assert await run == "go, paid, Ann denied it: once will do"
    assert (shop.asked, shop.paid) == ([0, 1], [5])


async def test_a_workflow_whose_prompt_differs_in_a_replay_halts_and_does_not_pay_again(new_book):
    book, shop, prompts = new_book(replay_waits=True, catch_up_timeout=2), Shop("pay"), iter("abcd")

    @workflow()
    async def refund(run, _):
        answer = await run.agent("shop", shop.agent, next(prompts))
        await run.ask("fine", "Fine?")
        return answer

    run = book.start(refund, None)
    await pending(book)
    run.answer("fine", True)
    with pytest.raises(RunHalted, match="shop"):
        await run
    run.override("renamed", "shop", "shop")
    assert (await run, shop.asked, shop.paid) == ("a, paid", [0, 1], [5])


async def test_a_script_that_asked_for_an_approval_and_a_result_may_be_gone_when_they_come(book):
    shop = Shop("dear size")

    @shop.agent.tool
    def dear(ctx: RunContext, cents: int):
        if not ctx.tool_call_approved:
            raise ApprovalRequired
        return "bought"

    @shop.agent.tool_plain
    def size(cents: int):
        raise CallDeferred

    script = asyncio.create_task(shop.run())
    approval, question = sorted(await pending(book, 2), key=lambda each: each.kind)
    script.cancel()
    await asyncio.wait([script])
    book.get("order").approve(approval.subject)
    book.get("order").answer(question.subject, "large")
    assert await shop.run() == "go, bought, large"


async def test_calls_that_are_left_to_the_caller_go_on_under_the_same_id(book):
    shop = Shop("pay", tool={"requires_approval": True}, output_type=[str, DeferredToolRequests])
    for _ in range(2):
        first = await shop.agent.run("go", capabilities=[Durable("order")])
        yes = first.output.build_results(approve_all=True)
        assert await shop.run(None, message_history=first.all_messages(), deferred_tool_results=yes) == "go, paid"
    assert (shop.paid, await book.get("order")) == ([5], "go, paid")


async def test_an_external_event_is_a_question_and_its_time_out_stands(book, monkeypatch):
    monkeypatch.setattr(questions_and_sleeps, "_GRACE", NEVER)  # the rerun waits for its timeout
    shop, tokens = Shop("pay", tool={"durable": False}), []

    async def paying():
        said = await wait_for_external_event("clerk", ask=tokens.append)
        with pytest.raises(ExternalEventError):
            await wait_for_external_event("boss", ask=tokens.append, timeout=timedelta(seconds=0.5))
        return said

    shop.paying = paying
    script = asyncio.create_task(shop.run())
    assert [each.subject for each in await pending(book)] == tokens
    book.get("order").answer(tokens[0], "yes")
    assert (await script, await shop.run(), len(tokens)) == ("go, yes", "go, yes", 2)


async def test_a_steer_reaches_the_next_request_and_a_follow_up_the_one_after_the_answer(book):
    shop = Shop("pay")

    async def paying():
        book.get("order").follow_up("thanks")
        book.get("order").steer("by card")
        return "paid"

    shop.paying = paying
    for _ in range(2):
        result = await shop.agent.run("go", capabilities=[Durable("order")])
        said = [part.content for each in result.all_messages() for part in each.parts if hasattr(part, "content")]
        assert said == ["go", "paid", "by card", "go, paid, by card", "thanks", "go, paid, by card, thanks"]
    assert shop.asked == [0, 1, 2]


async def by_run_stream(agent):
    async with agent.run_stream("go", capabilities=[Durable("order")]) as result:
        async for text in result.stream_text(delta=True, debounce_by=None):
            yield text


async def by_events(agent):
    async with agent.run_stream_events("go", capabilities=[Durable("order")]) as events:
        async for event in events:
            if isinstance(event, PartStartEvent) and isinstance(event.part, TextPart):
                yield event.part.content
            elif event.event_kind == "part_delta":
                yield event.delta.content_delta


async def by_iter(agent):
    async with agent.iter("go", capabilities=[Durable("order")]) as run:
        async for node in run:
            if Agent.is_model_request_node(node):
                async with node.stream(run.ctx) as stream:
                    async for text in stream.stream_text(delta=True, debounce_by=None):
                        yield text


@pytest.mark.parametrize("read", [by_run_stream, by_events, by_iter])
async def test_the_caller_reads_text_while_it_comes_and_a_recorded_one_whole(book, read):
    shop, pieces = Shop("pay"), []
    shop.talking = gate = Gate()
    async with asyncio.timeout(DEADLINE):
        async for text in read(shop.agent):
            pieces.append(text)
            gate.opened.set()
    assert (pieces, [text async for text in read(shop.agent)]) == (["go", ", paid"], ["go, paid"])
    assert (shop.asked, await book.get("order")) == ([0, 1], "go, paid")


async def test_a_stream_that_is_left_or_breaks_is_asked_for_again(book):
    shop = Shop("pay")
    shop.talking = Gate()
    reading = by_run_stream(shop.agent)
    assert await anext(reading) == "go"
    await reading.aclose()
    shop.talking = no_answer
    with pytest.raises(OutcomeUnknown):
        [text async for text in by_run_stream(shop.agent)]
    assert (await shop.run(), shop.paid) == ("go, paid", [5])


async def test_who_watches_the_run_reads_text_while_it_comes_also_after_a_cut_call(book):
    shop, paying, pieces = Shop("pay"), Gate(), []

    async def cut():
        await paying()
        await no_answer()

    shop.paying, shop.talking = cut, Gate()
    script = asyncio.create_task(shop.run(durable=Durable("order", stream=True)))
    await paying.reached.wait()
    async with asyncio.timeout(DEADLINE):
        async for event in book.get("order").stream():
            paying.opened.set()
            if event.kind == "token":
                pieces.append(event.text)
                shop.talking.opened.set()
    assert pieces[0] == (await script)[:2] == "go"


async def test_a_call_after_one_that_was_told_as_unknown_passes_the_audit(book):
    async def broken():
        raise OutcomeUnknown("the line broke")

    shop = Shop("pay", "pay")
    shop.paying = broken
    await shop.agent.run("Pay.", capabilities=[Durable("r", on_unknown="tell_model")])
    assert book.get("r").check()


@pytest.mark.parametrize("streamed", [False, True])
async def test_an_output_function_runs_once_and_its_value_keeps_its_type(book, streamed):
    sent = []

    def send(ctx: RunContext, cents: int):
        if not ctx.partial_output:
            sent.append(cents)
        if not (streamed or ctx.retry):
            raise ModelRetry("once more")
        return Receipt(cents=len(sent))

    shop, times = Shop("final_result", "final_result", output_type=send), 1 if streamed else 2
    if streamed:
        async with shop.agent.run_stream("go", capabilities=[Durable("order")]) as stream:
            assert [each async for each in stream.stream_output()][-1] == await stream.get_output()
    assert [await shop.run(), await shop.run()] == [Receipt(cents=times)] * 2
    assert len(sent) == times


async def test_an_output_function_whose_value_cannot_be_stored_is_repeated_only_if_it_is_safe(book):
    lock = threading.Lock()
    shop = Shop("final_result", output_type=lambda cents: lock)
    assert await shop.run() is lock
    with pytest.raises(UserError, match="type lock "):
        await shop.run()
    assert await shop.run(durable=Durable("order", replay="safe")) is lock


async def test_a_tool_that_a_capability_wraps_around_the_others_runs_once(book):
    class Adds(AbstractCapability):
        def get_wrapper_toolset(self, toolset):
            return CombinedToolset([toolset, FunctionToolset([shop.pay]).prefixed("added")])

    shop = Shop("added_pay pay")
    shop.agent = Agent(shop.model, tools=[shop.pay], capabilities=[Adds()])
    assert await shop.run() == await shop.run() == "go, paid, paid"
    assert shop.paid == [5, 5]


@pytest.mark.parametrize("output_type", [str, Receipt])
@pytest.mark.parametrize("is_passed", [True, False])
@changes_its_code
async def test_one_models_answer_is_not_returned_for_another(book, is_passed, output_type):
    async def ask(name):
        model = TestModel(model_name=name)
        agent = Agent(None if is_passed else model, name="candidate", output_type=output_type)
        result = await agent.run("go", model=model if is_passed else None, capabilities=[Durable("order")])
        return result.response.model_name

    assert await ask("small") == await ask("small")
    with raises_reason(OperationRejected, "run_conflict", match="from the model test:small.*for test:large"):
        await ask("large")
    assert await ask("small") == "small"


@changes_its_code
async def test_another_model_continues_a_run_that_has_no_answer(book):
    shop = Shop("pay")
    with pytest.raises(UsageLimitExceeded):
        await shop.run(usage_limits=UsageLimits(request_limit=1))
    for _ in range(2):
        assert await shop.run(model=FunctionModel(shop.reply, model_name="other")) == "go, paid"
    assert (shop.paid, shop.asked) == ([5], [0, 1])


async def test_histories_differ_by_what_their_tools_returned(book):
    shop = Shop("pay")
    history = (await shop.agent.run("hello")).all_messages()
    await shop.run(message_history=history)
    await shop.run(message_history=ModelMessagesTypeAdapter.validate_json(ModelMessagesTypeAdapter.dump_json(history)))
    history[2].parts[0].content = "declined"
    with raises_reason(OperationRejected, "run_conflict"):
        await shop.run(message_history=history)


async def test_a_recorded_call_is_replayed_although_its_tool_is_hidden_now(book):
    users = []
    shop = Shop("login", "pay", tool={"prepare": lambda ctx, tool: tool if users else None})

    @shop.agent.tool_plain
    def login(cents: int):
        users.append("ada")

    with pytest.raises(UsageLimitExceeded):
        await shop.run(usage_limits=UsageLimits(request_limit=2))
    users.clear()
    assert await shop.run() == "go, None, paid"
    assert shop.paid == [5]


@pytest.mark.parametrize("told", [False, True])
@changes_its_code
async def test_a_denied_call_stays_denied_when_its_tool_no_longer_asks(book, told):
    careful, changed = Shop("pay", tool={"requires_approval": True}), Shop("pay")
    script = asyncio.create_task(careful.run())
    (approval,) = await pending(book)
    if not told:
        script.cancel()
        await asyncio.wait([script])
    book.get("order").deny(approval.subject)
    await asyncio.wait([script])
    assert (await changed.run(), changed.paid) == ("go, the user denied it", [])


async def test_a_replay_does_not_start_a_call_that_the_model_was_told_had_been_refused(book):
    def refuse(ctx, cents):
        if ctx.run_step == 1:
            raise ModelRetry("not yet")

    strict, changed = Shop("pay", "pay", tool={"args_validator": refuse}), Shop("pay", "pay")
    with pytest.raises(UsageLimitExceeded):
        await strict.run(usage_limits=UsageLimits(request_limit=2))
    assert (await changed.run(), strict.paid, changed.paid) == ("go, not yet, paid", [5], [])


@changes_its_code
async def test_nobody_is_asked_to_approve_a_call_that_has_its_result(book):
    shop, careful = Shop("pay"), Shop("pay", tool={"requires_approval": True})
    with pytest.raises(UsageLimitExceeded):
        await shop.run(usage_limits=UsageLimits(request_limit=1))
    async with asyncio.timeout(DEADLINE):
        assert (await careful.run(), shop.paid, careful.paid) == ("go, paid", [5], [])


@pytest.mark.parametrize("change", [{"name": "charge"}, {"requires_approval": True}])
@changes_its_code
async def test_the_model_is_told_of_a_call_that_raised_although_its_tool_is_gone_or_needs_an_approval_now(book, change):
    shop, changed = Shop("pay"), Shop("pay", tool=change)
    shop.paying = no_receipt
    with pytest.raises(KeyError):
        await shop.run()
    assert "KeyError: 'receipt'" in await changed.run()
    assert (shop.paid, changed.paid) == ([5], [])


@pytest.mark.parametrize("first", [0, 1])
async def test_an_output_function_does_not_run_twice_if_its_arguments_are_checked_otherwise(book, first):
    sent = []

    class Dies(AbstractCapability):
        async def after_run(self, ctx, *, result):
            raise KeyError("power")

    def sender(least):
        def send(cents: Annotated[int, Field(ge=least)]):
            sent.append(cents)
            return "sent"

        return send

    def reply(messages, info):
        return ModelResponse([ToolCallPart("final_result", {"cents": len(messages) // 2})])

    shop = Shop(model=FunctionModel(reply), output_type=sender(first), capabilities=[Dies()])
    with pytest.raises(KeyError):
        await shop.run()
    with pytest.raises(OperationRejected if first else StepMismatch, match=r"send-1\.output"):
        await Shop(model=shop.agent.model, output_type=sender(1 - first)).run()
    assert await Shop(model=shop.agent.model, output_type=sender(first)).run() == "sent"
    assert sent == [first]


@pytest.mark.parametrize("in_block", [False, True])
@pytest.mark.parametrize("approved", [False, True])
@changes_its_code
async def test_a_call_that_was_left_to_the_caller_is_not_started_when_its_tool_no_longer_asks(book, approved, in_block):
    either = [str, DeferredToolRequests]
    careful, changed = Shop("pay", "pay", tool={"requires_approval": True}, output_type=either), Shop("pay")
    async with book.run("order") if in_block else nullcontext():
        first = await careful.agent.run("go", capabilities=[Durable("order")])
        said = first.output.build_results(approvals={first.output.approvals[0].tool_call_id: approved})
        await careful.run(None, message_history=first.all_messages(), deferred_tool_results=said)
    with raises_reason(OperationRejected, "run_conflict", match=r"pay-1\.1"):
        async with book.run("order") if in_block else nullcontext():
            await changed.run()
    assert (careful.paid, changed.paid) == ([5] * approved, [])


async def test_a_call_that_the_caller_has_approved_is_not_passed_over_when_its_tool_is_gone(book):
    shop = Shop("pay", tool={"requires_approval": True}, output_type=[str, DeferredToolRequests])
    renamed = Shop("pay", tool={"name": "charge"})
    first = await shop.agent.run("go", capabilities=[Durable("order")])
    said = first.output.build_results(approve_all=True)
    yes = {"message_history": first.all_messages(), "deferred_tool_results": said}
    with pytest.raises(UsageLimitExceeded):
        await shop.run(None, usage_limits=UsageLimits(request_limit=0), **yes)
    assert (await renamed.run(None, **yes), shop.paid, renamed.paid) == ("go, paid", [5], [])


@pytest.mark.rule("a-deploy-drops-no-approved-call")
@pytest.mark.parametrize("approved", [False, True])
async def test_the_caller_cannot_approve_a_new_call_whose_tool_is_gone(book, approved):
    shop = Shop("pay", tool={"requires_approval": True}, output_type=[str, DeferredToolRequests])
    renamed = Shop("pay", tool={"name": "charge"})
    left = await shop.agent.run("go", capabilities=[Durable("order")])
    with raises_reason(OperationRejected, "run_conflict", match="no longer has the tool pay"):
        await renamed.run(None, **after(left, approve_all=True))
    then = shop if approved else renamed
    await then.run(None, **after(left, approvals={left.output.approvals[0].tool_call_id: approved}))
    assert (shop.paid, renamed.paid) == ([5] * approved, [])


async def test_bytes_that_are_no_text_reach_the_model_without_a_warning(book, recwarn):
    shop = Shop("pay")
    shop.paying = lambda: asyncio.sleep(0, b"\xff\xfe")
    assert await shop.run() == r"go, b'\xff\xfe'"
    assert not [each for each in recwarn if "serializer" in str(each.message)]


async def test_a_run_whose_caller_waits_for_an_approval_is_listed_with_that(book):
    script = asyncio.create_task(Shop("pay", tool={"requires_approval": True}).run())
    (approval,) = await pending(book)
    (info,) = book.runs()
    book.get("order").approve(approval.subject)
    await script
    assert info.status_text == "needs your answer"
    assert info.waiting_for == "for an answer"


async def test_the_model_reads_a_tools_result_by_its_aliases(book):
    class Paid(BaseModel):
        c: int = Field(alias="cents")

    shop = Shop("pay")
    shop.paying = lambda: asyncio.sleep(0, Paid(cents=5))
    with pytest.warns(AgentbookWarning, match="tool pay"):
        result = await shop.agent.run("go", capabilities=[Durable("order")])
    again = await shop.agent.run("go", capabilities=[Durable("order")])
    assert {each.all_messages()[2].parts[0].model_response_str() for each in (result, again)} == {'{"cents":5}'}


@pytest.mark.parametrize("block_first", [False, True])
async def test_an_agent_goes_on_as_it_began_with_or_without_a_block_around_it(book, block_first):
    shop = Shop("pay")

    async def in_block(**options):
        async with book.run("order", takeover=True):
            return await shop.run(**options)

    first, second = (in_block, shop.run) if block_first else (shop.run, in_block)
    with pytest.raises(UsageLimitExceeded):
        await first(usage_limits=UsageLimits(request_limit=1))
    assert (await second(), shop.asked, shop.paid) == ("go, paid", [0, 1], [5])


async def test_an_event_whose_class_a_later_cell_defines_is_replayed(book):
    await Agent("test", tools=[lambda: None]).run("go", capabilities=[Durable("before")])
    agent, seen = Agent("test"), []

    @dataclass(kw_only=True)
    class Progress(CustomEvent):
        percent: int

    @agent.tool
    async def work(ctx: RunContext):
        await ctx.emit(Progress(percent=50))

    async def show(ctx, events):
        seen.extend([each.percent async for each in events if isinstance(each, CustomEvent)])

    for _ in range(2):
        await agent.run("go", capabilities=[Durable("order")], event_stream_handler=show)
    assert seen == [50, 50]


async def test_a_result_that_cannot_be_read_back_is_no_reason_to_call_its_tool_again(book):
    agent, paid = Agent("test"), []

    @dataclass(kw_only=True)
    class Paid(CustomEvent):
        cents: int

    @agent.tool
    async def pay(ctx: RunContext):
        paid.append(1)
        await ctx.emit(Paid(cents="a few"))

    for _ in range(2):
        with pytest.raises(UserError, match="cents"):
            await agent.run("go", capabilities=[Durable("order")])
    assert paid == [1]


@pytest.mark.parametrize(
    "cut",
    [
        RequestTimeoutError(-32001, "Request 'tools/call' timed out"),
        ConnectionClosedError(-32000, "Connection closed"),
        ConnectionClosedError(-32000, "SSE stream ended without a response"),
        ConnectionClosedError(-32000, "HTTP request failed: ReadError"),
    ],
    ids=str,
)
async def test_a_call_that_an_mcp_server_has_not_answered_may_have_happened(book, monkeypatch, cut):
    bank = FastMCP("bank")
    bank.tool(lambda cents: "charged", name="charge")
    toolset = MCPToolset(bank)

    async def call_tool(**_):
        raise cut

    monkeypatch.setattr(toolset.client, "call_tool", call_tool)
    shop = Shop("charge", toolsets=[toolset])
    with pytest.raises(ResumeHalt, match=r"charge-1\.1"):
        await shop.run(durable=Durable("order", on_unknown="halt"))
    assert shop.asked == [0]


@pytest.mark.parametrize("crashed", [False, True])
async def test_a_call_that_the_caller_has_approved_may_be_left_to_it_once_more(book, crashed):
    shop = Shop("order", "pay", output_type=[str, DeferredToolRequests])
    ordered = []

    @shop.agent.tool_plain(requires_approval=True)
    def order(cents: int):
        ordered.append(cents)
        raise CallDeferred

    class Crash(AbstractCapability):
        async def before_tool_execute(self, ctx, *, call, tool_def, args):
            raise ZeroDivisionError

    first = await shop.agent.run("go", capabilities=[Durable("order")])
    second = await shop.agent.run(capabilities=[Durable("order")], **after(first, approve_all=True))
    done = after(second, calls={second.output.calls[0].tool_call_id: "ordered"})
    if crashed:
        with pytest.raises(ZeroDivisionError):
            await shop.agent.run(capabilities=[Durable("order"), Crash()], **done)
    assert [await shop.run(None, **done) for _ in range(2)] == ["go, ordered, paid"] * 2
    assert (shop.asked, ordered, shop.paid) == ([0, 1, 1, 2] if crashed else [0, 1, 2], [5], [5])


def after(left, **said):
    """Return the arguments of the ``agent.run`` that brings what was left to the caller."""
    return {"message_history": left.all_messages(), "deferred_tool_results": left.output.build_results(**said)}


@pytest.mark.parametrize("in_block", [False, True])
@pytest.mark.parametrize("approved", [False, True])
async def test_a_caller_who_changes_its_decision_is_not_given_the_answer_to_the_first(book, approved, in_block):
    shop = Shop("pay", tool={"requires_approval": True}, output_type=[str, DeferredToolRequests])

    async def decide(yes):
        async with book.run("order") if in_block else nullcontext():
            left = await shop.agent.run("go", capabilities=[Durable("order")])
            return await shop.run(None, **after(left, approvals={left.output.approvals[0].tool_call_id: yes}))

    answer = await decide(approved)
    with raises_reason(OperationRejected, "run_conflict", match="another decision"):
        await decide(not approved)
    assert (await decide(approved), shop.paid) == (answer, [5] * approved)


async def test_a_decision_stands_as_soon_as_its_call_has_begun(book):
    shop = Shop("pay", tool={"requires_approval": True}, output_type=[str, DeferredToolRequests])
    left = await shop.agent.run("go", capabilities=[Durable("order")])
    with pytest.raises(UsageLimitExceeded):
        await shop.run(None, usage_limits=UsageLimits(request_limit=0), **after(left, approve_all=True))
    more = {left.output.approvals[0].tool_call_id: ToolApproved(override_args={"cents": 99})}
    with raises_reason(OperationRejected, "run_conflict", match="that decision stands"):
        await shop.run(None, **after(left, approvals=more))
    assert (await shop.run(None, **after(left, approve_all=True)), shop.paid) == ("go, paid", [5])


@pytest.mark.parametrize("approved", [False, True])
async def test_calls_that_were_left_to_the_caller_are_gone_on_from_once(book, approved):
    shop = Shop("pay", "pay", tool={"requires_approval": True}, output_type=[str, DeferredToolRequests])
    first = await shop.agent.run("go", capabilities=[Durable("order")])
    said = after(first, approvals={first.output.approvals[0].tool_call_id: approved})
    second = await shop.agent.run(capabilities=[Durable("order")], **said)
    with raises_reason(OperationRejected, "run_conflict", match=r"another prompt or message history"):
        await shop.run("please", **after(first, approve_all=True))
    assert shop.paid == [5] * approved
    assert (await shop.run("thanks", **after(second, approve_all=True))).endswith("paid, thanks")


async def test_a_denial_stands_once_the_caller_was_given_a_history_with_it(book):
    shop = Shop("order pay", tool={"requires_approval": True}, output_type=[str, DeferredToolRequests])

    @shop.agent.tool_plain(requires_approval=True)
    def order(cents: int):
        raise CallDeferred

    first = await shop.agent.run("go", capabilities=[Durable("order")])
    said = {call.tool_call_id: call.tool_name == "order" for call in first.output.approvals}
    assert (await shop.run(None, **after(first, approvals=said))).calls
    with raises_reason(OperationRejected, "run_conflict", match="that decision stands"):
        await shop.run(None, **after(first, approve_all=True))
    assert shop.paid == []


async def test_a_history_with_nan_in_it_is_gone_on_from(book):
    shop = Shop("size", "pay", tool={"requires_approval": True}, output_type=[str, DeferredToolRequests])

    @shop.agent.tool_plain
    def size(cents: int):
        raise CallDeferred

    first = await shop.agent.run("go", capabilities=[Durable("order")])
    said = after(first, calls={first.output.calls[0].tool_call_id: float("nan")})
    second = await shop.agent.run(capabilities=[Durable("order")], **said)
    assert await shop.run(None, **after(second, approve_all=True)) == "go, nan, paid"


async def test_another_result_of_a_deferred_call_is_warned_of(book):
    shop = Shop("size", output_type=[str, DeferredToolRequests])

    @shop.agent.tool_plain
    def size(cents: int):
        raise CallDeferred

    left = await shop.agent.run("go", capabilities=[Durable("order")])
    id_ = left.output.calls[0].tool_call_id
    assert await shop.run(None, **after(left, calls={id_: float("nan")})) == "go, nan"
    with pytest.warns(AgentbookWarning, match="another result for call"):
        assert await shop.run(None, **after(left, calls={id_: 7})) == "go, nan"


async def test_results_that_were_forgotten_or_refused_may_be_brought_later(book):
    shop = Shop("pay", tool={"requires_approval": True}, output_type=[str, DeferredToolRequests])
    left = await shop.agent.run("go", capabilities=[Durable("order")])
    assert (await shop.run(None, message_history=left.all_messages())).approvals
    with pytest.raises(UserError):
        await shop.run(None, message_history=left.all_messages(), deferred_tool_results=DeferredToolResults())
    assert (await shop.run(None, **after(left, approve_all=True)), shop.paid) == ("go, paid", [5])


@changes_its_code
async def test_a_call_of_the_second_deferral_in_one_continuation_is_not_started_when_its_tool_no_longer_asks(book):
    async def order(cents: int):
        raise CallDeferred

    either = [str, DeferredToolRequests]
    careful = Shop("order", "pay", tool={"requires_approval": True}, output_type=either)
    changed = Shop("order", "pay", output_type=either)
    for shop in (careful, changed):
        shop.agent.tool_plain(requires_approval=True)(order)
    first = await careful.agent.run("go", capabilities=[Durable("order")])
    second = await careful.agent.run(capabilities=[Durable("order")], **after(first, approve_all=True))
    done = after(second, calls={second.output.calls[0].tool_call_id: "ordered"})
    assert (await careful.run(None, **done)).approvals
    with raises_reason(OperationRejected, "run_conflict", match=r"pay-1\.1"):
        await changed.run(None, **done)
    assert changed.paid == []


async def test_an_agent_whose_name_is_like_that_of_a_call_is_not_taken_for_one(book):
    shop, clerk = Shop("pay", tool={"durable": False}), Shop(name="clerk-1.0")
    shop.paying = lambda: clerk.run(durable=Durable())
    assert await shop.run(durable=Durable("order")) == "go, go"
    shop.rounds = ("pay", "pay")
    with pytest.raises(UsageLimitExceeded):
        await shop.run(durable=Durable("other"), usage_limits=UsageLimits(request_limit=1))
    assert await shop.run(durable=Durable("other")) == "go, go, go"


async def test_a_validation_error_that_a_tool_raises_halts_and_one_of_its_arguments_does_not(book):
    def refund(order: str): ...

    shop = Shop("refund", "pay", toolsets=[FunctionToolset([refund])])
    shop.paying = lambda: asyncio.sleep(0, Receipt.model_validate({}))
    with pytest.raises(ResumeHalt, match=r"pay-2\.1"):
        await shop.run(durable=Durable("order", on_unknown="halt"))
    assert (shop.asked, shop.paid) == ([0, 1], [5])
