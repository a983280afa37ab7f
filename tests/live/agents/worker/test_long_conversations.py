"""Empty replies, oversized tool results, and the `history` hook."""

import asyncio
import threading

import pydantic_ai
import pytest
from pydantic_ai.models.function import FunctionModel
from support.bank_programs import result_or_halt
from support.deadlines import DEADLINE

from agentbook import Agent, Image, ModelError, RunHalted, ScriptedModel, ToolCall, tool
from agentbook.base import codec
from agentbook.testing import assert_replays

LOG = "first line\n" + "all is well\n" * 2_000 + "last line"
PICTURE = Image(url="https://example.com/chart.png")


def returning(value):
    return tool(replay="safe", name="read", description="Read.")(lambda: value)


def model_calls(run):
    return [call for call in run.calls() if call.kind == "model"]


def test_empty_replies_are_asked_again_and_only_consecutive_ones_count(book):
    read = ToolCall("read", {})
    agent = Agent("a", model=ScriptedModel(["", " \n", read, "", "", read, "", "Oslo."]), tools=[returning(1)])
    run = book.start(agent, "The capital?")
    assert run.wait() == "Oslo."
    assert all(
        each.text or each.tool_calls for each in model_calls(run)[-1].request.messages if each.role == "assistant"
    )
    assert_replays(run, agent)


def test_a_run_halts_after_too_many_empty_replies_and_each_resume_asks_once_more(book):
    run = book.start(Agent("a", model=ScriptedModel(["", "", "", "Oslo."]), output_retries=1), "The capital?")
    for asked in (2, 3):
        with pytest.raises(RunHalted):
            run.wait()
        assert len(model_calls(run)) == asked
        run.resume()
    assert run.wait() == "Oslo."


@pytest.mark.parametrize("value", [LOG, {"lines": LOG.splitlines()}, LOG.encode(), [LOG, PICTURE]], ids=type)
def test_the_model_reads_part_of_an_oversized_result_and_the_journal_keeps_all(book, value):
    model = ScriptedModel([ToolCall("read", {}), "Done."])
    agent = Agent("a", model=model, tools=[returning(value)], max_result_characters=1_000)
    run = book.start(agent, "Read.")
    assert run.wait() == "Done."
    read = model_calls(run)[-1].request.messages[-1].output
    text, *images = read if isinstance(read, list) else [read]
    assert (1_000 < len(text) < 1_300, "first line" in text, "last line" in text) == (True, True, True)
    assert images == ([PICTURE] if isinstance(value, list) else [])
    assert [codec.decode(each.output) for each in run.journal() if each.kind == "tool.result"] == [value]
    assert_replays(run, agent)


@pytest.mark.parametrize("value", [LOG * 5, pydantic_ai.ToolReturn({"log": LOG * 5})], ids=type)
def test_a_started_pydantic_ai_agent_has_the_same_limit(book, value):
    def model(messages, _):
        if len(messages) == 1:
            return pydantic_ai.ModelResponse([pydantic_ai.ToolCallPart("read", {})])
        return pydantic_ai.ModelResponse([pydantic_ai.TextPart(str(len(messages[-1].parts[0].content)))])

    agent = pydantic_ai.Agent(FunctionModel(model), name="a", tools=[pydantic_ai.Tool(lambda: value, name="read")])
    run = book.start(agent, "Read.")
    assert 100_000 < int(run.wait()) < 100_300
    assert [len(str(call.output)) > len(LOG * 5) - 1 for call in run.calls() if call.kind == "tool"] == [True]


def test_each_request_is_recorded_as_the_hook_left_it_with_calls_and_results_paired(book):
    received, summaries = [], iter(range(100))

    async def model(request):
        received.append(request.messages)
        return [ToolCall("read", {}), ToolCall("read", {})] if request.replies < 6 else "Done."

    def summarize(messages):
        return messages if len(messages) < 6 else [f"Summary {next(summaries)}", *messages[-4:]]

    agent = Agent("a", model=model, tools=[returning({"$odd": (1, 2)})], history=summarize)
    run = book.start(agent, "Read.")
    assert run.wait() == "Done."
    assert [each.role for each in received[-1]] == ["user", "assistant", "tool", "tool"]
    assert (received[-1][0].content, received[-1][-1].output) == ("Summary 4", {"$odd": [1, 2]})
    assert [call.request.messages for call in model_calls(run)] == received
    assert_replays(run, agent)
    assert next(summaries) == 5


@pytest.mark.parametrize("replied", [False, True])
def test_a_takeover_uses_the_recorded_result_of_the_hook(new_book, replied):
    reached, hooked = threading.Event(), []

    async def block_once():
        if not reached.is_set():
            reached.set()
            await asyncio.Future()

    @tool(replay="safe")
    async def read() -> None:
        """Read."""
        await block_once()

    async def model(request):
        if not replied:
            await block_once()
        return request.messages[0].content if request.replies else ToolCall("read", {})

    async def hook(messages):
        hooked.append(len(messages))
        return [f"Summary {len(hooked)}"] if len(messages) == 1 else messages

    agent, first = Agent("a", model=model, tools=[read], history=hook), new_book()
    first.start(agent, "Read.", run_id="r")
    assert reached.wait(DEADLINE)
    first.close()
    assert (new_book().start(agent, "Read.", run_id="r").wait(), hooked) == ("Summary 1", [1, 3])


@pytest.mark.parametrize("size", [300, 30_000], ids=["many results", "one result"])
def test_a_run_with_a_full_context_window_continues_with_a_tighter_policy(book, size):
    async def model(request):
        if sum(len(str(each.output)) for each in request.messages if each.role == "tool") > 1_500:
            raise ModelError("the conversation exceeds the context window")
        assert "Read all." in [each.content for each in request.messages if each.role == "user"]
        return ToolCall("read", {}) if request.replies < 8 else "Done."

    def start(history):
        return book.start(
            Agent("a", model=model, tools=[returning("x" * size)], history=history), "Read all.", run_id="r"
        )

    for too_loose in (None, Agent.keep_recent(5_000)):
        with pytest.raises(RunHalted):
            start(too_loose).wait()
    assert start(Agent.keep_recent(400)).wait() == "Done."


@pytest.mark.parametrize("result", [None, [], [42], "a summary"])
def test_an_invalid_result_of_the_hook_halts_the_run_before_the_request(book, result):
    run = book.start(Agent("a", model=ScriptedModel(["Done."]), history=lambda _: result), "Hello.")
    with pytest.raises(RunHalted):
        run.wait()
    assert model_calls(run) == []


@pytest.mark.rule("recorded-work-is-not-repeated")
@pytest.mark.parametrize(("kept", "halts"), [(1, True), (2, True), (3, False)])
def test_a_hook_cannot_drop_an_unsafe_result_that_the_model_has_not_read(book, kept, halts):
    tools = [tool(replay="unsafe", name="pay", description="Pay.")(lambda: "paid"), returning(1)]
    model = ScriptedModel([[ToolCall("pay", {}), ToolCall("read", {})], "Done."])
    run = book.start(Agent("a", model=model, tools=tools, history=lambda old: [old[0], *old[1:][-kept:]]), "Pay.")
    assert ("dropped the result of pay" if halts else "Done.") in str(result_or_halt(run))
