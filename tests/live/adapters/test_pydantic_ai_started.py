"""Whatever takes an agent takes one of Pydantic AI as it is."""

from __future__ import annotations

import base64
import pickle
from pathlib import Path

import pytest
from google.genai.types import HttpRetryOptions
from openai import AsyncOpenAI
from pydantic_ai import Agent, BinaryContent, Tool
from pydantic_ai.messages import OperatorText
from pydantic_ai.models.google import GoogleModel
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.google import GoogleProvider
from pydantic_ai.providers.openai import OpenAIProvider
from support.agents import helpdesk
from support.agents.helpdesk import Answer, calling, careful, pay, payer
from support.agents.ledger import Ledger
from support.deadlines import DEADLINE
from support.processes import environment, python
from support.providers import script

import agentbook
from agentbook import (
    ConfigError,
    Durable,
    PydanticAgent,
    crashlab,
    sub_agent,
    workflow,
)
from agentbook.agents.worker.registry import startables_in
from agentbook.book.starting import check_startable
from agentbook.crashlab.processes import portable
from agentbook.models.provider_client import maker_of
from agentbook.testing import assert_replays


@pytest.fixture(autouse=True)
def ledger(tmp_path, monkeypatch):
    monkeypatch.setenv("LEDGER", str(tmp_path / "ledger"))
    return Ledger(tmp_path / "ledger")


def approval(run):
    with pytest.raises(agentbook.RunWaiting):
        run.wait(DEADLINE, until="pause")
    (asked,) = run.pending(DEADLINE)
    assert (asked.kind, run.status) == ("approval", "waiting")
    return asked.subject


def test_a_started_agent_answers_once_with_its_type_under_the_name_of_its_variable(new_book, ledger):
    book = new_book()
    assert [book.start(payer, "go", run_id="r").wait() for _ in range(2)] == [Answer("go | paid")] * 2
    assert (book.get("r").info.type, ledger.count("pay"), ledger.count("model")) == ("payer", 1, 2)


def test_its_input_is_any_value_or_the_librarys_own_content(new_book):
    book, echo = new_book(), Agent(calling())
    assert book.start(echo, {"order": 42}).wait() == '{"order":42}'
    assert (
        "BinaryContent(data=b'%PDF'"
        in book.start(echo, ["see", BinaryContent(b"%PDF", media_type="application/pdf")]).wait()
    )


def test_a_list_of_texts_reaches_the_model_as_texts(book, provider):
    provider.say(script.Answer("One."), script.Answer("Two."))
    run = book.start(Agent("openai-chat:local"), ["Compare:", "a"], conversation=True)
    run.wait()
    run.follow_up(["And:", "b"])
    run.wait()
    messages = [message["content"] for message in provider.asked[-1].body["messages"] if message["role"] == "user"]
    assert [[part["text"] for part in content] for content in messages] == [["Compare:", "a"], ["And:", "b"]]


def test_a_request_is_recorded_with_the_librarys_notice_of_a_hidden_tool(book, provider):
    async def only_at_first(ctx, tool):
        return tool if ctx.run_step == 1 else None

    provider.say(script.Answer(calls=(script.Call("look", {}),)), script.Answer("Done."))
    look = Tool(lambda: "found", name="look", description=OperatorText("Look."), prepare=only_at_first)
    run = book.start(Agent("openai-chat:local", tools=[look]), "go")
    run.wait()
    first, second = (call.request for call in run.calls() if call.kind == "model")
    assert [tool.description for tool in first.tools] == ["Look."]
    assert len(second.messages) == len(provider.asked[1].body["messages"])


def test_a_conversation_keeps_its_history_and_replays_as_a_golden_run(new_book, ledger):
    run = new_book().start(payer, "go", conversation=True)
    run.wait()
    run.follow_up("go")
    assert run.wait().text.count("go | paid") == 2
    assert_replays(run, payer)
    assert ledger.count("pay") == 2
    with pytest.raises(AssertionError, match="diverged"):
        assert_replays(run, PydanticAgent(payer, instructions="Be brief."))


@pytest.mark.parametrize("replayed", [False, True])
def test_what_is_said_while_it_waits_for_an_approval_gets_an_answer_of_its_own(new_book, ledger, replayed):
    run = new_book(replay_waits=replayed).start(careful, "one")
    for paid, text in enumerate(["two", "three"]):
        asked = approval(run)
        assert ledger.count("pay") == paid
        run.follow_up(text)
        run.approve(asked)
    run.deny(approval(run), reason="enough")
    assert run.wait().startswith("one | paid | two | paid | three | ")
    assert (ledger.count("pay"), ledger.count("model")) == (2, 6)


@workflow()
async def asks(run, text):
    return await run.agent("ask", careful, text)


async def delegates(request):
    last = request.messages[-1]
    return last.output if last.role == "tool" else agentbook.ToolCall("ask", {"input": last.content})


@pytest.mark.parametrize("replayed", [False, True])
@pytest.mark.parametrize(
    "above",
    [
        asks,
        agentbook.Agent("boss", model=delegates, tools=[sub_agent("ask", "Ask.", careful)]),
    ],
    ids=["run.agent", "sub_agent"],
)
def test_below_another_run_it_is_approved_on_that_ones_handle(new_book, ledger, above, replayed):
    run = new_book(replay_waits=replayed).start(above, "go")
    run.approve(approval(run))
    assert (run.wait(), ledger.count("pay"), ledger.count("model")) == ("go | paid", 1, 2)


@pytest.mark.anyio
async def test_a_cell_asks_it_once(new_book, ledger):
    book = new_book()
    for _ in range(2):
        async with book.run("cell") as run:
            assert await run.agent("ask", payer, "go") == Answer("go | paid")
    assert ledger.count("pay") == 1


def test_an_agent_that_was_made_with_durable_is_recorded_once(new_book):
    made = [Agent(calling("pay"), tools=[pay], capabilities=own) for own in ([], [Durable(replay="safe")])]
    runs = [new_book().start(each, "go") for each in made]
    assert [run.wait() for run in runs] == ["go | paid"] * 2
    assert len(runs[0].journal()) == len(runs[1].journal())
    assert [sum(record.kind == "step.started" for record in run.journal()) for run in runs] == [0, 1]
    assert [PydanticAgent(each).replays for each in made] == [{"pay": "unsafe"}, {"pay": "safe"}]


def test_what_it_lacks_is_said_before_a_run_begins(new_book):
    class Local(Answer):
        pass

    book = new_book()
    for agent, more, told in [
        (helpdesk.personal, {}, "deps="),
        (Agent(), {}, "model="),
        (Agent("test", output_type=Local), {}, "inside a function"),
        (payer, {"saga": True}, "run.saga"),
    ]:
        with pytest.raises(ConfigError, match=told):
            book.start(agent, "go", **more)
    assert not list(book.runs())


def test_its_code_is_its_model_tools_instructions_output_and_deps():
    def made():
        agents = [
            Agent("test", **each)
            for each in ({}, {"instructions": "a"}, {"system_prompt": "b"}, {"output_type": Answer})
        ]
        for decorator in ("tool_plain", "instructions"):
            agents.append(later := Agent("test"))
            before = check_startable(later)
            assert (check_startable(later), before.code) == (before, check_startable(agents[0]).code)
            getattr(later, decorator)(pay)
        agents += [Agent(calling()), *(PydanticAgent(agents[0], deps=Answer(text)) for text in "ab")]
        return [check_startable(each).code for each in agents]

    assert made() == made()
    assert len(set(made())) == 9


def test_a_worker_serves_the_agents_of_a_module_that_can_run():
    found = startables_in(vars(helpdesk))
    assert (sorted(found), found["personal"]) == (["Careful-payer", "payer", "personal"], helpdesk.for_customers)


def test_a_providers_model_goes_to_a_child_process(monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", "sk-not-a-real-key")
    sent = portable(Agent("openai:gpt-5", output_type=Answer))["value"]
    assert pickle.loads(base64.b64decode(sent)).agent.model.model_name == "gpt-5"


@pytest.mark.anyio
async def test_an_agent_that_was_tried_on_the_callers_loop_can_be_started(new_book, provider):
    provider.say(*[script.Answer("hello")] * 3)
    async with Agent("openai-chat:some-local-model") as agent:
        assert (await agent.run("go")).output == "hello"
        assert await new_book().start(agent, "go") == "hello"
        assert (await agent.run("go")).output == "hello"
    assert len(provider.asked) == 3


def test_a_model_is_made_again_only_if_nothing_of_it_is_lost():
    given = {"base_url": "http://localhost:1/v1/", "api_key": "mine"}
    again = maker_of(OpenAIChatModel("m", provider=OpenAIProvider(**given), settings={"seed": 1}))()
    assert (again.base_url, again.client.api_key, again.settings) == (*given.values(), {"seed": 1})
    assert maker_of(OpenAIChatModel("m", provider=OpenAIProvider(openai_client=AsyncOpenAI(**given)))) is None


def test_a_google_model_is_made_again_so_that_the_book_can_close_its_connections():
    retries = HttpRetryOptions(attempts=7)
    provider = GoogleProvider(api_key="mine", base_url="http://localhost:1/", retry_options=retries)
    make = maker_of(GoogleModel("gemini", provider=provider))
    assert make is not None
    assert make().base_url == "http://localhost:1/"


def test_a_saga_above_it_names_the_calls_that_it_cannot_undo(new_book):
    @agentbook.tool(replay="unsafe")
    def fail():
        raise ValueError("no")

    model = agentbook.ScriptedModel([agentbook.ToolCall("ask", {"input": "go"}), agentbook.ToolCall("fail", {})])
    boss = agentbook.Agent("boss", model=model, tools=[sub_agent("ask", "Ask.", payer), fail])
    with pytest.raises(agentbook.SagaAborted, match=r"not compensated: pay$"):
        new_book().start(boss, "go", saga=True).wait()


def test_a_worker_takes_over_after_a_kill_and_makes_the_deps_anew(new_book, ledger):
    book, given = new_book(ack_wait=1), {"customer": 7, "text": "go"}
    with crashlab.holder(
        helpdesk.for_customers, engine=False, fault="after_result:pay", start="r", input=given
    ) as first:
        first.wait()
    command = "import runpy; runpy.run_module('agentbook', run_name='__main__')", "worker", "support.agents.helpdesk"
    with python(*command, env=environment(book.settings), cwd=Path(__file__).parents[2]):
        assert book.get("r").wait() == "go | paid | customer 7"
    assert (ledger.count("pay"), ledger.count("model")) == (1, 3)
