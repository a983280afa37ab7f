"""A replay and a notebook's test run no effect unless it is named in `live`."""

import json
from contextlib import suppress

import pydantic_ai
import pytest
from pydantic import BaseModel
from pydantic_ai import ModelResponse, TextPart, ToolCallPart, ToolReturn
from pydantic_ai.models.function import FunctionModel
from pydantic_evals import Case, Dataset
from pydantic_evals.evaluators import EqualsExpected
from support.deadlines import DEADLINE
from support.library_loops import LOOPS, Setup
from support.providers.script import Answer, Call

import agentbook
from agentbook import (
    Agent,
    AgentbookWarning,
    FunctionAgent,
    RunHalted,
    ScriptedModel,
    ToolCall,
    crashlab,
    journaled_tools,
    sub_agent,
    tool,
    workflow,
)
from agentbook.base.errors import ConfigError, NotRecorded
from agentbook.base.ids import CELL_REQUEST
from agentbook.book.tries import CurrentCode, TryMessage, next_try

pytestmark = [pytest.mark.usefixtures("live_afterwards"), pytest.mark.rule("a-replay-runs-no-effect")]

MODEL = "openai:gpt-6.1-terra"
HOSTS = ["own", "own scripted", "sub-agent", "pydantic-ai", "pydantic-ai scripted", "function"]


@pytest.fixture
def file(tmp_path):
    """The path of a recording that is being made."""
    agentbook.record(tmp_path / "answers.jsonl")
    return tmp_path / "answers.jsonl"


@pytest.fixture
def under_test(monkeypatch):
    monkeypatch.setenv("AGENTBOOK_NOTEBOOK_TEST", "1")


@pytest.fixture
def paid():
    return []


@pytest.fixture
def refund(paid):
    def refund(order: int) -> str:
        """Refund an order."""
        paid.append(order)
        return f"receipt {len(paid)}"

    return refund


def calling(called, order=42, name="billing"):
    """Return a scripted agent that calls a tool, and answers with its result."""
    script = [ToolCall(called.name, {"order": order}), lambda request: request.messages[-1].output]
    return Agent(name, model=ScriptedModel(script), tools=[called])


@pytest.fixture
def billing(provider, refund):
    """Return a function that builds an agent of one of the `HOSTS`, which answers with the result of `refund`."""
    provider.say(Answer("", (Call("refund", {"order": 42}),)), lambda results: Answer(results[-1]))

    def scripted(messages, _):
        if len(messages) == 1:
            return ModelResponse([ToolCallPart("refund", {"order": 42})])  # with a random id
        return ModelResponse([TextPart(messages[-1].parts[0].content)])

    def build(host, approve=False):
        own = tool(replay="unsafe", approve=approve)(refund)
        theirs = pydantic_ai.Tool(refund, requires_approval=approve)
        match host:
            case "own":
                return Agent("billing", model=MODEL, tools=[own])
            case "own scripted":
                return calling(own)
            case "sub-agent":
                model = ScriptedModel([ToolCall("ask", {"input": "Go."}), lambda request: request.messages[-1].output])
                return Agent("boss", model=model, tools=[sub_agent("ask", "Refunds.", calling(own))])
            case "pydantic-ai":
                return pydantic_ai.Agent(MODEL, name="billing", tools=[theirs])
            case "pydantic-ai scripted":
                return pydantic_ai.Agent(FunctionModel(scripted), name="billing", tools=[theirs])
        tools = journaled_tools([refund], approve=["refund"] if approve else [])
        return FunctionAgent(lambda text: LOOPS["openai"](text, Setup(tools, provider.url)), name="billing")

    return build


@pytest.mark.parametrize("host", HOSTS)
def test_an_effect_gets_its_recorded_result_unless_it_is_live(book, file, billing, paid, host):
    agent = billing(host)
    assert book.start(agent, "Refund 42.").wait(DEADLINE) == "receipt 1"
    agentbook.record(file, recorded=True)
    assert (book.start(agent, "Refund 42.").wait(DEADLINE), paid) == ("receipt 1", [42])
    paid.clear()
    agentbook.record(file, recorded=True, live=["refund"])
    assert (book.start(agent, "Refund 42.").wait(DEADLINE), paid) == ("receipt 1", [42])


@pytest.mark.parametrize("host", ["own scripted", "pydantic-ai scripted"])
def test_the_effects_of_a_finished_run_are_recorded_from_its_journal(book, tmp_path, billing, paid, host):
    agent = billing(host)
    book.start(agent, "Refund 42.", run_id="finished").wait(DEADLINE)
    agentbook.record(tmp_path / "answers.jsonl")
    book.start(agent, "Refund 42.", run_id="finished").wait(DEADLINE)
    agentbook.record(tmp_path / "answers.jsonl", recorded=True)
    assert (book.start(agent, "Refund 42.").wait(DEADLINE), paid) == ("receipt 1", [42])


@pytest.mark.parametrize("host", ["own", "pydantic-ai"])
def test_a_file_without_lines_for_effects_has_their_results_in_its_requests(book, file, billing, paid, host):
    agent = billing(host)
    book.start(agent, "Refund 42.").wait(DEADLINE)
    header, first, _, second = map(json.loads, file.read_text("utf-8").splitlines())
    file.write_text("".join(f"{json.dumps(line)}\n" for line in (header, first, second)), "utf-8")
    agentbook.record(file, recorded=True)
    assert book.start(agent, "Refund 42.").wait(DEADLINE) == "receipt 1"

    file.write_text("".join(f"{json.dumps(line)}\n" for line in (header, first)), "utf-8")
    agentbook.record(file, recorded=True)
    with pytest.raises(RunHalted, match=r"(?s)'refund' was not started.*has no call of refund.*--live refund"):
        book.start(agent, "Refund 42.").wait(DEADLINE)
    assert paid == [42]


def test_a_safe_tool_is_an_effect_and_other_arguments_halt(book, file, refund, paid):
    safe = tool(replay="safe")(refund)
    book.start(calling(safe), "Refund.").wait(DEADLINE)
    agentbook.record(file, recorded=True)
    assert book.start(calling(safe), "Refund.").wait(DEADLINE) == "receipt 1"
    with pytest.raises(RunHalted, match=r"input\.order: 42 → 43"):
        book.start(calling(safe, 43, "other"), "Refund.").wait(DEADLINE)
    assert paid == [42]


def test_a_pretended_result_does_not_answer_a_real_run(book, file, billing, paid):
    agent = billing("own scripted")
    dataset = Dataset(
        name="refunds", cases=[Case(inputs="Refund.", expected_output="x")], evaluators=[EqualsExpected()]
    )
    book.evaluate(agent, dataset, name="trial", pretend={"refund": "x"}, progress=False)
    book.start(agent, "Refund.").wait(DEADLINE)
    agentbook.record(file, recorded=True)
    assert book.start(agent, "Refund.").wait(DEADLINE) == "receipt 1"
    report = book.evaluate(agent, dataset, name="again", pretend={"refund": "x"}, progress=False)
    assert (report.averages().assertions, paid) == (1, [42])


def test_rows_and_forks_run_no_effect(book, new_book, file, billing, paid):
    agent = billing("own scripted")
    rows = book.map(agent, ["a", "b", "c"], name="january", progress=False)
    agentbook.record(file, recorded=True)
    ci = new_book(namespace=f"{book.settings.namespace}ci")
    again = ci.map(agent, ["a", "b", "c"], name="january", progress=False)
    assert list(again["output"]) == list(rows["output"])
    other = calling(agent.tools[0], 43)
    with pytest.raises(RunHalted, match="'refund' was not started"):
        ci.fork(again["run"].iloc[0], code=other, input="d", live=["refund"]).wait(DEADLINE)
    assert paid == [42] * 3


def test_a_step_halts_whatever_the_code_catches_until_it_is_live(book, file, billing, refund, paid):
    @workflow()
    async def settle(run, _):
        await run.step("look", len, "read", read_only=True)
        with suppress(Exception):
            await run.step("pay", refund, 7)

    book.start(billing("own scripted"), "Refund 42.").wait(DEADLINE)
    agentbook.record(file, recorded=True, live=["pya"])
    run = book.start(settle)
    with pytest.raises(RunHalted, match=r"(?s)Step 'pay' was not started.*--live pay.*Named so far: pya"):
        run.wait(DEADLINE)
    assert paid == [42]
    agentbook.record(file, recorded=True, live=["pay"])
    run.resume()
    run.wait(DEADLINE)
    assert paid == [42, 7]


@pytest.mark.usefixtures("under_test")
@pytest.mark.parametrize("host", ["own scripted", "pydantic-ai scripted"])
def test_a_test_without_a_recording_runs_only_live_effects(book, billing, paid, host):
    agent = billing(host)
    with pytest.raises(RunHalted, match=r"(?s)'refund' was not started.*No recording is selected.*--agentbook-live"):
        book.start(agent, "Refund 42.").wait(DEADLINE)
    assert paid == []
    agentbook.record(live=["refund"])
    assert book.start(agent, "Refund 42.").wait(DEADLINE) == "receipt 1"


@pytest.mark.usefixtures("under_test")
def test_the_steps_of_a_live_tool_run_but_not_those_of_a_read(book, refund, paid):
    async def settle(order: int, *, call: ToolCall) -> str:
        return await call.step("pay", refund, order)

    with pytest.raises(RunHalted, match="Step 'pay' was not started"):
        book.start(calling(tool(read_only=True)(settle), name="reader"), "Go.").wait(DEADLINE)
    agentbook.record(live=["settle"])
    assert (book.start(calling(tool(replay="safe")(settle)), "Go.").wait(DEADLINE), paid) == ("receipt 1", [42])


@pytest.mark.usefixtures("under_test")
@pytest.mark.anyio
async def test_a_block_an_event_and_an_unjournaled_tool_do_not_run_in_a_test(book, refund, paid):
    with pytest.raises(NotRecorded, match="Step 'pay' was not started"):
        async with book.run("block") as run:
            await run.step("pay", refund, 1)
    with pytest.raises(NotRecorded, match="Step 'event' was not started"):
        await book.once("webhook-1", refund, 2)
    unjournaled = pydantic_ai.Agent("test")
    unjournaled.tool_plain(refund, durable=False)
    with pytest.raises(NotRecorded, match=r"(?s)'refund' was not started.*not journaled"):
        await unjournaled.run("Refund.", capabilities=[agentbook.Durable("unjournaled")])
    assert paid == []


@pytest.mark.usefixtures("under_test")
def test_a_stand_in_of_explore_runs_in_a_test():
    @workflow()
    async def settle(run, _):
        return await run.step("look", len, "read", replay="safe")

    found = crashlab.explore(
        settle, check=lambda trial: trial.run.output() == 5, stand_ins={"look": 5}, at=["inside_step"]
    )
    assert found


def test_an_effect_that_uses_the_state_must_be_live(book, file, billing, refund, paid):
    agent = calling(tool(replay="unsafe", state=True)(refund), name="keeper")
    book.start(billing("own scripted"), "Refund.").wait(DEADLINE)
    agentbook.record(file, recorded=True)
    with pytest.raises(RunHalted, match=r"(?s)uses the run's variables.*--live refund"):
        book.start(agent, "Refund.").wait(DEADLINE)
    agentbook.record(file, recorded=True, live=["refund"])
    assert (book.start(agent, "Refund.").wait(DEADLINE), paid) == ("receipt 2", [42, 42])


@pytest.mark.parametrize("host", ["own scripted", "pydantic-ai scripted", "function"])
def test_the_approval_of_a_test_never_lets_the_tool_run(book, billing, paid, host):
    """This process stands for a worker without the recording, which takes the run after the wait has approved."""
    run = book.start(billing(host, approve=True), "Refund 42.")
    [call] = run.pending(DEADLINE)
    run.approve(call.subject, by="pytest --agentbook")
    with pytest.raises(RunHalted, match="has approved the call because a recording"):
        run.wait(DEADLINE)
    assert paid == []


def test_a_mistake_in_live_is_reported(book, file, billing):
    book.start(billing("own scripted"), "Refund.").wait(DEADLINE)
    with pytest.warns(AgentbookWarning, match="no tool refnud. If you mean refund"):
        agentbook.record(file, recorded=True, live=["refnud"])
    with pytest.raises(ConfigError, match="refund is named in both"):
        agentbook.record(file, tools=["refund"], live=["refund"])


class Receipt(BaseModel):
    order: int


@pytest.mark.anyio
async def test_pydantic_ai_gets_rich_results_errors_and_output_functions_from_the_recording(book, file, paid):
    def refund(order: int) -> ToolReturn:
        paid.append(order)
        if len(paid) == 1:
            raise pydantic_ai.ModelRetry("Try again.")
        return ToolReturn("paid", content="A receipt follows.", metadata={"bank": "toy"})

    def send(order: int) -> Receipt:
        paid.append("mail")
        return Receipt(order=order)

    async def outcome(run_id):
        agent = pydantic_ai.Agent("test", name="billing", tools=[refund], output_type=send)
        result = await agent.run("Refund.", capabilities=[agentbook.Durable(run_id)])
        parts = [part for message in result.all_messages()[2::2] for part in message.parts]
        return result.output, [(part.part_kind, part.content, getattr(part, "metadata", None)) for part in parts]

    live = await outcome("live")
    agentbook.record(file, recorded=True)
    assert (await outcome("again"), paid) == (live, [0, 0, "mail"])


@pytest.fixture
def replayed(file):
    """Return a function that records some work under one name, and replays it twice under another."""

    async def replay(work):
        await work("recorded")
        agentbook.record(file, recorded=True)
        for _ in range(2):
            await work("order-42")
        agentbook.record(None)

    return replay


@pytest.mark.anyio
@pytest.mark.parametrize("route", ["run id", "row of a workflow", "agent in a block", "Durable"])
async def test_real_work_does_not_take_a_replayed_run_for_its_own(book, replayed, refund, paid, route):
    agent = calling(tool(replay="unsafe")(refund))

    @workflow()
    async def billing(run, message):
        return await run.agent("billing", agent, message)

    async def work(name):
        if route == "run id":
            assert await book.start(agent, "Refund.", run_id=name) == "receipt 1"
        elif route == "row of a workflow":
            assert list(book.map(billing, ["Refund."], name=name, progress=False).output) == ["receipt 1"]
        elif route == "agent in a block":
            async with book.run(name) as run:
                assert await run.agent("billing", agent, "Refund.") == "receipt 1"
        else:
            await pydantic_ai.Agent("test", name="b", tools=[refund]).run("Go.", capabilities=[agentbook.Durable(name)])

    await replayed(work)
    with pytest.raises(agentbook.OperationRejected, match="refund has not run"):
        await work("order-42")
    await work("recorded")
    assert len(paid) == 1


@pytest.mark.anyio
@pytest.mark.parametrize("route", ["cell", "row"])
async def test_a_replayed_effect_asks_in_a_new_try_once_the_recording_is_gone(book, replayed, refund, paid, route):
    agent = calling(tool(replay="unsafe")(refund))

    async def work(name):
        if route == "row":
            return book.get(book.map(agent, ["Refund."], name=name, progress=False).run[0])
        run = book.start(agent, "Refund.", cell=name)
        run.pending(DEADLINE)
        return run

    await replayed(work)
    run = await work("order-42")
    [asked] = run.pending(DEADLINE)
    assert ("replayed its result" in asked.text, paid) == (True, [42])
    run.approve(asked.subject)
    assert run.wait() == "receipt 2"
    assert ((await work("order-42")).id, paid) == (run.id, [42, 42])


def test_a_replayed_conversation_bases_no_real_effect_on_the_recording(book, file, refund, paid):
    async def model(request):
        last = request.messages[-1]
        return ToolCall("refund", {"order": int(last.content)}) if last.role == "user" else "Done."

    agent = Agent("billing", model=model, tools=[tool(replay="unsafe")(refund)])
    book.start(agent, "42").wait()
    agentbook.record(file, recorded=True)
    run = book.start(agent, "42", cell="ask", conversation=True)
    run.wait()

    agentbook.record(None)
    run.follow_up("43", request_id=f"{CELL_REQUEST}0")
    with pytest.raises(RunHalted, match="taken the result of refund from a recording"):
        run.wait()
    edited = TryMessage("44", f"{CELL_REQUEST}1", replaces=f"{CELL_REQUEST}0")
    with pytest.raises(agentbook.OperationRejected, match="first cell"):
        book.core.service.call(next_try, book.core, run.id, CurrentCode.of(agent), ["message"], edited)
    assert paid == [42]


@pytest.mark.anyio
@pytest.mark.parametrize("in_block", [False, True])
async def test_a_replayed_read_does_not_make_a_run_unreal(book, file, refund, in_block):
    async def look(run_id):
        if not in_block:
            return await book.start(calling(tool(read_only=True)(refund)), "Look.", run_id=run_id)
        reader = pydantic_ai.Tool(refund, metadata={"agentbook": {"read_only": True}})
        agent = pydantic_ai.Agent("test", name="b", tools=[reader])
        return (await agent.run("Look.", capabilities=[agentbook.Durable(run_id)])).output

    agentbook.record(file, tools=["refund"])
    await look("recorded")
    agentbook.record(file, recorded=True, tools=["refund"])
    await look("look")
    agentbook.record(None)
    assert "receipt 1" in await look("look")
