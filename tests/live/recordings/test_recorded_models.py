"""A run's journal is a recording: `RecordedModel` replays its replies, or shows what has changed."""

from contextlib import suppress

import pydantic_ai
import pytest
from pydantic_ai.models.test import TestModel
from support.deadlines import DEADLINE

import agentbook
from agentbook import Agent, RecordedModel, ScriptedModel, ToolCall, sub_agent, tool, workflow
from agentbook.base.errors import AgentbookError, ConfigError, NotRecorded, RunHalted
from agentbook.models import ModelRequest, UserMessage
from agentbook.recordings.exchanges import recorded_in
from agentbook.testing import assert_replays

pytestmark = [pytest.mark.anyio]


@tool(replay="safe")
async def search(query: str) -> list[str]:
    """Orders that match."""
    return [f"{query}-1", f"{query}-2"]


@tool(replay="unsafe")
async def refund(order: str, *, call: ToolCall) -> dict[str, str]:
    """Pay an order back."""
    return {"refunded": order, "key": call.key}


def receipt(request):
    """An answer that names a key of the run."""
    return f"Refunded: {request.messages[-1].output['key']}"


def desk(model, clerk_model, instructions="Be brief.", tools=(search, refund)):
    clerk = Agent("clerk", model=clerk_model, instructions="You file.")
    return Agent("desk", model=model, instructions=instructions, tools=[*tools, sub_agent("file", "Files it.", clerk)])


@pytest.fixture(scope="module")
def recording(agentbook_server, tmp_path_factory):
    """An exported run with parallel tools, and two sub-agents with equal requests and different replies."""
    said = iter(["Filed as 1.", "Filed as 2."])
    clerk = ScriptedModel([lambda _: next(said)], name="small")
    model = ScriptedModel(
        [
            [ToolCall("search", {"query": "ada"}), ToolCall("search", {"query": "bob"})],
            [ToolCall("file", {"input": "it"}), ToolCall("file", {"input": "it"})],
            ToolCall("refund", {"order": "ada-1"}),
            receipt,
        ],
        name="big",
    )
    with agentbook.open(dir=agentbook_server.dir, durability="process", namespace="recording") as book:
        run = book.start(desk(model, clerk), "refund ada", run_id="first")
        assert run.wait(DEADLINE) == f"Refunded: {run.journal()[0].book}.first.agent.2.1"
        return run.export(tmp_path_factory.mktemp("recording") / "first.jsonl")


@pytest.fixture(scope="module")
def asked(recording):
    """The requests and replies of the recorded run's model, without its sub-agents."""
    return [each for each in recorded_in(agentbook.load(recording)) if each.run == "first"]


def replayed(book, recording, run_id="second", **changed):
    model, clerk = RecordedModel(recording), RecordedModel(recording)
    return book.start(desk(model, clerk, **changed), "refund ada", run_id=run_id)


def key_in(recording):
    return f"{agentbook.load(recording).journal()[0].book}.first.agent.2.1"


def test_a_recorded_run_replays_under_another_id(book, recording):
    run = replayed(book, recording)
    assert run.wait() == f"Refunded: {run.journal()[0].book}.second.agent.2.1", "the keys it names are this run's"
    of_root = [record for record in run.journal() if record.kind in ("model", "tool.result")]
    filed = [record.output for record in of_root if record.kind == "tool.result" and record.position in (1, 2)]
    assert {"Filed as 1.", "Filed as 2."} <= {each for each in filed if isinstance(each, str)}
    assert {record.model for record in of_root if record.kind == "model"} == {"big (recorded)"}


def test_an_exported_run_holds_its_sub_agents(recording):
    run = agentbook.load(recording)
    assert sorted(run.below) == ["first~agent~1~1", "first~agent~1~2"]
    assert run.check()
    assert {child.output() for child in run.below.values()} == {"Filed as 1.", "Filed as 2."}


def test_the_id_of_a_run_is_no_key_where_it_ends_a_sentence(book, recording):
    assert replayed(book, recording, run_id="brief").wait().startswith("Refunded")  # the instructions are "Be brief."


@pytest.mark.rule("a-recording-answers-only-its-request")
def test_a_changed_request_is_rejected_with_its_first_changed_field(book, recording):
    @tool(replay="safe", name="search")
    async def renamed(query: str) -> list[str]:
        """Parcels that match."""
        return []

    with pytest.raises(RunHalted, match=r"tools\.search\.description: 'Orders that match\.' → 'Parcels that match\.'"):
        replayed(book, recording, tools=(renamed, refund)).wait()
    with pytest.raises(RunHalted) as halted:
        replayed(book, recording, run_id="kind", instructions="Be brief.\nBe kind.").wait()
    told = str(halted.value)
    assert r"system: 'Be brief.' → 'Be brief.\nBe kind.'" in told
    assert "To record again" in told


@pytest.mark.rule("a-recording-answers-only-its-request")
def test_a_changed_tool_result_is_named(book, recording):
    @tool(replay="safe", name="search")
    async def other(query: str) -> list[str]:
        """Orders that match."""
        return [f"{query}-1", "another"]

    with pytest.raises(RunHalted) as halted:
        replayed(book, recording, tools=(other, refund)).wait()
    assert "messages[2].output[1]: 'ada-2' → 'another'" in str(halted.value)


async def test_the_same_request_gets_the_same_reply_in_any_order(recording, asked):
    model = RecordedModel(recording)
    first, last = asked[0].request, asked[-1].request
    assert (await model.respond(last)).text == f"Refunded: {key_in(recording)}"
    assert [call.name for call in (await model.respond(first)).tool_calls] == ["search", "search"]
    assert (await model.respond(last)).text == f"Refunded: {key_in(recording)}"


async def test_asking_past_the_end_says_how_to_record_again(recording, asked):
    model = RecordedModel(recording)
    more = asked[-1].request.model_copy(update={"messages": [*asked[-1].after, UserMessage(content="and now?")]})
    with pytest.raises(NotRecorded, match=r"needs reply 5, which was not recorded\. To record again"):
        await model.respond(more)


async def test_non_strict_mode_returns_the_next_reply_for_any_request(recording):
    model = RecordedModel(recording, strict=False)
    reply = await model.respond(ModelRequest(messages=[UserMessage(content="something else")]))
    assert reply.tool_calls[0].name in ("search", "file")


async def test_a_recorded_text_streams_word_by_word(recording, asked):
    model = RecordedModel(recording, stream=0.0)
    said = [piece async for piece in model.stream(asked[-1].request)]
    assert said[:-1] == ["Refunded: ", key_in(recording)]


def test_a_run_without_a_model_is_no_recording(book):
    @agentbook.workflow()
    async def nothing(run, given):
        return given

    run = book.start(nothing, 1, run_id="plain")
    run.wait()
    with pytest.raises(ConfigError, match="run plain contains no model reply"):
        RecordedModel(run)


def test_instructions_are_recorded_once_and_again_where_they_change(book):
    def model():
        return ScriptedModel([ToolCall("search", {"query": "x"}), ToolCall("search", {"query": "y"}), "done"])

    agent = Agent("long", model=model(), instructions="Be brief." * 100, tools=[search])
    run = book.start(agent, "go", run_id="once")
    run.wait()
    told = ["Be brief." in str(record.sent) for record in run.journal() if record.kind == "model"]
    assert told == [True, False, False]


def test_a_result_that_names_a_key_of_the_run_is_no_change(book, recording):
    @tool(replay="unsafe", name="refund")
    async def other(order: str, *, call: ToolCall) -> dict[str, str]:
        """Pay an order back."""
        return {"refunded": "nothing", "key": call.key}

    with pytest.raises(RunHalted) as halted:
        replayed(book, recording, tools=(search, other)).wait()
    told = str(halted.value)
    assert "→ 'nothing'" in told
    assert "key" not in told


class Untouched:
    """A model that must not be asked."""

    name = "big"

    async def respond(self, request):
        raise AssertionError("a model was asked")


@tool(replay="unsafe", name="refund")
async def untouched(order: str, *, call: ToolCall) -> dict[str, str]:
    """Pay an order back."""
    raise AssertionError("a tool ran")


def test_a_golden_run_replays_without_a_model_a_tool_or_a_server(recording):
    assert_replays(recording, desk(Untouched(), Untouched(), tools=(search, untouched)))


async def test_a_golden_run_names_each_turn_with_a_changed_request(recording):
    with pytest.raises(AssertionError) as drifted:
        assert_replays(recording, desk(Untouched(), Untouched(), instructions="Be long."))
    told = str(drifted.value)
    assert "run first, turn 1 (and in 3 more turns): the model's request has changed" in told
    assert "system: 'Be brief.' → 'Be long.'" in told
    assert "~agent" not in told, "the sub-agents are as they were"
    assert_replays(recording, desk(Untouched(), Untouched(), instructions="Be long."), strict=False)


def test_a_golden_run_reaches_into_sub_agents(recording):
    other = Agent("clerk", model=Untouched(), instructions="You lose things.")
    tools = [search, untouched, sub_agent("file", "Files it.", other)]
    agent = Agent("desk", model=Untouched(), instructions="Be brief.", tools=tools)
    with pytest.raises(AssertionError, match=r"run first~agent~1~1, turn 1.*request has changed"):
        assert_replays(recording, agent)


def upper(text: str) -> str:
    return text.upper()


def lower(text: str) -> str:
    return text.lower()


def charged(first, second, replay="safe"):
    @agentbook.workflow("order")
    async def order(run, given):
        invoice = await run.step(first, upper, given)
        return await run.step(second, lower, invoice, replay=replay)

    return order


def test_a_golden_run_of_a_workflow_says_which_step_is_new(book, tmp_path):
    run = book.start(charged("invoice", "charge"), "Ada", run_id="order")
    assert run.wait() == "ada"
    golden = run.export(tmp_path / "order.jsonl")
    assert_replays(golden, charged("invoice", "charge"))
    with pytest.raises(AssertionError, match=r"recorded:  nothing more before the end.*\n  attempted: the new call"):
        assert_replays(golden, charged("invoice", "refund"))
    with pytest.raises(AssertionError, match="attempted: the new call 'refund'"):
        assert_replays(golden, charged("invoice", "refund", replay="unsafe"))


def test_a_golden_run_says_that_a_step_with_an_effect_key_is_new(book):
    def paying(orders):
        @workflow("pay")
        async def pay(run, _):
            for order in orders:
                await run.step(f"pay {order}", str, order, once=f"pay:{order}")

        return pay

    run = book.start(paying([1]))
    run.wait()
    assert_replays(run, paying([1]))
    with pytest.raises(AssertionError, match="attempted: the new call 'pay 2'"):
        assert_replays(run, paying([1, 2]))


def publishing(instructions, ending):
    checker = Agent("checker", model=ScriptedModel(["Fine."]), instructions=instructions)
    script = ScriptedModel([ToolCall("check", {"input": "it"}), "Approved."])
    reviewer = Agent("reviewer", model=script, tools=[sub_agent("check", "Checks it.", checker)])

    @workflow("publish")
    async def publish(run, text):
        verdict = await run.agent("review", reviewer, text)
        if ending == "raises":
            raise ValueError(verdict)
        return await run.ask("go", "Publish?") if ending == "asks" else verdict

    return publish


@pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")  # the step was recorded with other code
@pytest.mark.parametrize("ending", ["returns", "asks", "raises"])
def test_the_agents_below_a_workflow_are_compared_however_it_ended(book, ending):
    run = book.start(publishing("Be strict.", ending), "A draft.")
    with suppress(AgentbookError):
        run.wait(until="pause")
    assert_replays(run, publishing("Be strict.", ending))
    assert_replays(run, publishing("Be kind.", ending), strict=False)
    with pytest.raises(AssertionError, match="Be kind"):
        assert_replays(run, publishing("Be kind.", ending))


@pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")  # the step was recorded with other code
def test_a_workflow_whose_agent_still_waits_is_compared_as_far_as_it_is_recorded(book):
    @tool(replay="unsafe", approve=True)
    async def send() -> str:
        """Send it."""
        return "sent"

    def sending(instructions):
        sender = Agent("sender", model=ScriptedModel([ToolCall("send", {})]), instructions=instructions, tools=[send])

        @workflow("sending")
        async def flow(run, text):
            return await run.agent("send", sender, text)

        return flow

    run = book.start(sending("Be strict."), "A draft.")
    assert run.pending(DEADLINE)
    assert_replays(run, sending("Be strict."))
    with pytest.raises(AssertionError, match="Be kind"):
        assert_replays(run, sending("Be kind."))


def search_plainly(query: str) -> list[str]:
    return [query]


def test_the_run_of_a_pydantic_ai_agent_is_a_recording_too(book):
    theirs = pydantic_ai.Agent(TestModel(custom_output_text="Two orders."), name="theirs")
    theirs.tool_plain(name="search")(search_plainly)
    first = book.start(theirs, "Find them.")
    first.wait()
    assert [[message.role for message in each.request.messages] for each in recorded_in(first)] == [
        ["user"],
        ["user", "assistant", "tool"],
    ]
    again = book.start(Agent("ours", model=RecordedModel(first, strict=False), tools=[search]), "Find them.")
    assert again.wait() == "Two orders."
    assert [(call.kind, call.input) for call in again.calls()] == [(call.kind, call.input) for call in first.calls()]
