"""Whatever is reused while recording is recorded, without a request, and replays in an empty book."""

import asyncio
import importlib
import itertools
import json
import uuid

import openai
import pydantic_ai
import pytest
from pydantic_evals import Case, Dataset
from pydantic_evals.evaluators import LLMJudge
from support.providers.script import Answer, Call
from support.providers.server import ModelServer

import agentbook
from agentbook import Agent, FunctionAgent, journaled_tools, sub_agent, tool, workflow
from agentbook.durable.calls.replay.code_execution import CodeExecution

pytestmark = [pytest.mark.usefixtures("live_afterwards"), pytest.mark.rule("what-is-reused-is-recorded")]

MODEL = "openai-chat:gpt-4o"
ROWS = ["Invoice 1", "Invoice 2", "Invoice 3", "Invoice 4"]
KINDS = ["own", "pydantic-ai", "function"]


@pytest.fixture
def server(monkeypatch):
    """A model that calls its first tool, and then answers. No two of its answers are equal."""
    numbers = itertools.count()

    def respond(_path, body):
        names = [offered["function"]["name"] for offered in body.get("tools", ())]
        if "final_result" in names:
            return Answer("", (Call("final_result", {"reason": "It is.", "pass": True, "score": 1}),))
        if names and body["messages"][-1]["role"] == "user":
            return Answer("", (Call(names[0], {"input": body["messages"][-1]["content"]}, id="call-1"),))
        return Answer(f"Answer {next(numbers)}.")

    server = ModelServer(respond, keeps_alive=False)
    for name, value in server.environment.items():
        monkeypatch.setenv(name, value)
    yield server
    server.close()


@pytest.fixture
def assert_recorded(new_book, server, tmp_path):
    """Execute `before` without a recording and `work` with one. Then `work` must give the same in an empty book."""

    def check(work, before=None, requests=0, live=()):
        author = new_book()
        (before or work)(author)
        server.asked.clear()
        agentbook.record(tmp_path / "answers.jsonl")
        expected = work(author)
        assert len(server.asked) == requests
        agentbook.record(tmp_path / "answers.jsonl", recorded=True, live=live)
        assert work(new_book(namespace=f"{author.settings.namespace}ci")) == expected
        assert len(server.asked) == requests

    return check


def look(input: str) -> str:  # noqa: A002 - the parameter of a sub-agent
    """Look an invoice up."""
    return f"{input} is open."


def edited_look(input: str) -> str:  # noqa: A002
    """Look an invoice up."""
    return input + " is open."


edited_look.__name__ = "look"


def clerk(kind="own", read=look):
    def function(question):
        [wrapped] = journaled_tools([read], read_only=["look"])
        offered = [{"type": "function", "function": {"name": "look", "parameters": {"type": "object"}}}]
        messages = [{"role": "user", "content": question}]
        with openai.OpenAI() as client:
            reply = client.chat.completions.create(model="gpt-4o", messages=messages, tools=offered).choices[0].message
            [call] = reply.tool_calls
            result = wrapped(**json.loads(call.function.arguments))
            messages += [reply, {"role": "tool", "tool_call_id": call.id, "content": result}]
            reply = client.chat.completions.create(model="gpt-4o", messages=messages, tools=offered).choices[0].message
        return reply.content

    if kind == "function":
        return FunctionAgent(function, name="clerk")
    if kind == "pydantic-ai":
        tools = [pydantic_ai.Tool(read, metadata={"agentbook": {"read_only": True}})]
        return pydantic_ai.Agent(MODEL, name="clerk", tools=tools)
    return Agent("clerk", model=MODEL, tools=[tool(read_only=True)(read)])


def boss(agent, **options):
    return Agent("boss", model=MODEL, tools=[sub_agent("clerk", "Checks an invoice.", agent)], **options)


def mapping(what, rows=ROWS, **options):
    def work(book):
        results = book.map(what, rows, name="january", progress=False, **options)
        assert set(results["status"]) == {"completed"}, list(results["error"])
        return list(results["output"])

    return work


def one_after_another(*works):
    return lambda book: [work(book) for work in works]


@pytest.mark.parametrize("kind", KINDS)
def test_every_row_of_a_finished_batch(assert_recorded, kind):
    assert_recorded(mapping(clerk(kind)))


def test_a_row_that_has_failed_after_an_effect(assert_recorded):
    agent = clerk()

    @workflow()
    async def review(run, invoice):
        answer = await run.agent("check", agent, invoice)
        await run.step("file", str, invoice)
        if invoice == ROWS[1]:
            raise agentbook.Failure(answer)
        return answer

    def work(book):
        return list(book.map(review, ROWS, name="january", progress=False)["status"])

    assert_recorded(work, live=["file"])


def test_the_finished_rows_beside_new_ones(assert_recorded):
    agent = clerk()
    assert_recorded(mapping(agent), before=mapping(agent, ROWS[:3]), requests=2)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("is_finished", [True, False])
def test_equal_rows_keep_their_own_answers_in_a_later_try(assert_recorded, kind, is_finished):
    rows = ["Invoice 1"] * 6
    first = mapping(clerk(kind), rows, limit=1)
    edited = mapping(clerk(kind, edited_look), rows, limit=6)
    assert_recorded(edited, before=one_after_another(first, edited) if is_finished else first)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("is_finished", [True, False])
def test_the_sub_agents_of_rows_that_a_later_try_has_copied(assert_recorded, kind, is_finished):
    agent = clerk(kind)
    first = mapping(boss(agent))
    edited = mapping(boss(agent, max_iterations=7), reread=not is_finished)
    again = mapping(boss(agent), reread=True)
    assert_recorded(edited, before=one_after_another(first, again, edited) if is_finished else first)


@pytest.mark.filterwarnings("ignore:Finished rows are reused")
@pytest.mark.parametrize("kind", ["own", "pydantic-ai"])
@pytest.mark.parametrize("is_finished", [True, False])
def test_the_effects_that_a_later_try_has_taken_from_the_first(assert_recorded, tmp_path, kind, is_finished):
    def pay(input: str) -> str:  # noqa: A002
        """Pay an invoice."""
        with ledger.open("a") as file:
            file.write(f"{input}\n")
        return f"Receipt {uuid.uuid4()}"

    def payer(instructions):
        if kind == "pydantic-ai":
            return pydantic_ai.Agent(MODEL, name="payer", instructions=instructions, tools=[pay])
        return Agent("payer", model=MODEL, instructions=instructions, tools=[tool(replay="unsafe")(pay)])

    ledger = tmp_path / "ledger.txt"
    first, edited = mapping(payer("Be brief.")), mapping(payer("Be polite."))
    if is_finished:
        assert_recorded(edited, before=one_after_another(first, edited))
    else:
        assert_recorded(edited, before=first, requests=2 * len(ROWS))
    assert len(ledger.read_text("utf-8").splitlines()) == len(ROWS)


def test_rows_that_were_kept_after_an_edit(assert_recorded):
    edited = Agent("clerk", model=MODEL, instructions="Be brief.", tools=[tool(read_only=True)(look)])
    assert_recorded(mapping(edited, keep_old=True), before=mapping(clerk()))


@pytest.mark.filterwarnings("ignore:Finished rows are reused")
def test_rows_with_a_state(assert_recorded):
    def count(input: str, *, call: agentbook.ToolCall) -> int:  # noqa: A002
        """Count the invoices."""
        call.state["seen"] = [*call.state["seen"], input]
        return len(call.state["seen"])

    agent = Agent("counter", model=MODEL, tools=[tool(read_only=True, state=True)(count)])
    assert_recorded(mapping(agent, state={"seen": ["Invoice 0"]}))


@pytest.mark.parametrize("kind", KINDS)
def test_the_agents_of_a_workflows_rows(assert_recorded, kind):
    agent = clerk(kind)

    @workflow()
    async def review(run, invoice):
        return await asyncio.gather(run.agent("first", agent, invoice), run.agent("second", agent, f"{invoice}?"))

    assert_recorded(mapping(review))


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("completes", [False, True])
def test_the_agents_of_a_block(assert_recorded, kind, completes):
    agent = clerk(kind)

    async def block(book):
        async with book.run("review") as run:
            answers = [await run.agent("check", agent, invoice) for invoice in ROWS[:2]]
            if completes:
                await run.complete(answers)
        return answers

    def before(book):
        with agentbook.open(settings=book.settings) as earlier:
            asyncio.run(block(earlier))

    assert_recorded(lambda book: asyncio.run(block(book)), before)


def test_the_runs_and_the_batch_that_a_workflow_has_started(assert_recorded, monkeypatch):
    importlib.import_module("ipykernel")  # in a kernel, a wait ticks
    timers = []
    set_timer = CodeExecution.set_timer
    monkeypatch.setattr(CodeExecution, "set_timer", lambda *arguments: timers.append(1) or set_timer(*arguments))
    agent = clerk()
    books = []

    @workflow()
    async def month(run, _):
        other = await books[-1].astart(agent, "Invoice 0", run_id="other")
        table = await books[-1].amap(agent, ROWS, name="rows", progress=False)
        return [await other, *table["output"]]

    def work(book):
        books.append(book)
        return book.start(month, run_id="month").wait()

    assert_recorded(work)
    assert not timers, "agentbook's own timers must not count as the workflow's"


@pytest.mark.parametrize("kind", KINDS)
def test_every_case_and_judge_of_a_finished_evaluation(assert_recorded, kind):
    agent = clerk(kind)
    dataset = Dataset(name="cases", cases=[Case(inputs=row) for row in ROWS], evaluators=[LLMJudge("Ok.", model=MODEL)])

    def work(book):
        report = book.evaluate(agent, dataset, name="scores", times=2, progress=False)
        assert not report.failures
        return report.averages().assertions, {case.name: case.output for case in report.cases}

    assert_recorded(work)


@pytest.mark.parametrize("kind", KINDS)
def test_a_fork_and_its_original(assert_recorded, kind):
    agent = clerk(kind)

    def work(book):
        run = book.start(agent, "Invoice 1", run_id="original")
        return run.wait(), run.fork(at="look", value="It is paid.", code=agent, run_id="fork").wait()

    assert_recorded(work)


def test_a_conversation_of_which_only_the_last_answer_is_new(new_book, server, tmp_path):
    agent = clerk()

    def converse(book):
        run = book.start(agent, "Invoice 1", run_id="chat", conversation=True)
        return run, run.wait(until="pause")

    author = new_book()
    run, first = converse(author)
    agentbook.record(tmp_path / "answers.jsonl")
    run.follow_up("Invoice 2")
    second = run.wait(until="pause")
    converse(author)

    agentbook.record(tmp_path / "answers.jsonl", recorded=True)
    run, answer = converse(new_book(namespace=f"{author.settings.namespace}ci"))
    run.follow_up("Invoice 2")
    assert (answer, run.wait(until="pause"), len(server.asked)) == (first, second, 4)


def test_later_code_does_not_replace_the_requests_of_a_run(assert_recorded):
    edited = Agent("clerk", model=MODEL, instructions="Be brief.", tools=[tool(read_only=True)(look)])
    work = one_after_another(mapping(clerk()), mapping(edited, keep_old=True))
    assert_recorded(work, before=lambda _: None, requests=8)
