"""One switch between a live model and its recorded answers, with the official client and a server that counts."""

import os
import subprocess
import sys
from datetime import date

import nbformat
import pydantic_ai
import pytest
from IPython.core.error import UsageError as MagicError
from pydantic import BaseModel
from pydantic_ai import PartDeltaEvent, PartStartEvent, TextPart, TextPartDelta
from support.deadlines import DEADLINE
from support.delegation import calling_agent
from support.providers.script import Answer, Call
from support.providers.server import ModelServer

import agentbook
from agentbook import Agent, ModelReply, RecordedModel, ScriptedModel, ToolCall, crashlab, tool
from agentbook.base.errors import ConfigError, JournalError, NotRecorded, SagaAborted
from agentbook.history.previews import PreviewSender
from agentbook.notebook.magics import BookMagics
from agentbook.testing import assert_replays

pytestmark = pytest.mark.usefixtures("live_afterwards")


@tool(read_only=True)
async def search(query: str) -> list[str]:
    """Orders that match."""
    return [f"{query}-1"]


def asked(book, run_id):
    agent = Agent("clerk", model="openai:gpt-6.1-terra", tools=[search])
    return book.start(agent, "who ordered?", run_id=run_id).wait(DEADLINE)


def test_live_replies_are_replayed_without_a_key_or_network(book, tmp_path, monkeypatch):
    server, file = ModelServer(), tmp_path / "answers.jsonl"
    with monkeypatch.context() as with_key:
        for name, value in server.environment.items():
            with_key.setenv(name, value)
        server.say(Answer("", (Call("search", {"query": "ada"}),)), lambda found: Answer(f"Found {found[0]}."))
        assert repr(agentbook.record(file)) == "models: live · each answer is written to answers.jsonl"
        answer = asked(book, "live")
        assert len(server.asked) == 2
        assert server.environment["OPENAI_API_KEY"] not in file.read_text()
    server.close()
    # The environment overrides the argument: there is no key here, and no server.
    monkeypatch.setenv("AGENTBOOK_MODELS", "recorded")
    said = agentbook.record(file)
    assert repr(said) == "models: recorded · 2 answers from answers.jsonl, no key and no network"
    assert asked(book, "again") == answer
    assert "model (recorded)" in str(book.get("again").timeline)
    assert book.status()["models"] == said.description
    scripted = Agent("other", model=ScriptedModel(["as written"]))
    assert book.start(scripted, "hi").wait() == "as written"


class Echo:
    """A live model, as far as a recording knows."""

    name = "echo"

    async def respond(self, request):
        return ModelReply(text=f"{request.system} It was: {request.messages[-1].content}")


def told(book, monkeypatch, secret, run_id, model):
    """Run an agent with a secret in both its instructions and its input."""
    monkeypatch.setenv("TOKEN", secret)
    with agentbook.open(settings=book.settings.replace(secrets=("TOKEN",))) as own:
        clerk = Agent("clerk", model=model, instructions=f"The token is {secret}.")
        run = own.start(clerk, f"say {secret}", run_id=run_id)
        return run.wait(DEADLINE), run.export(book.settings.dir / f"{run_id}.jsonl")


def test_secrets_are_redacted_in_a_recording_and_match_any_value(book, tmp_path, monkeypatch):
    file = tmp_path / "answers.jsonl"
    agentbook.record(file)
    answer, exported = told(book, monkeypatch, "hunter2-hunter2", "live", Echo())
    assert "hunter2" not in file.read_text()
    assert answer == "The token is «redacted: TOKEN». It was: say «redacted: TOKEN»"
    agentbook.record(file, recorded=True)
    assert told(book, monkeypatch, "a dummy in CI", "again", Echo())[0] == answer
    agentbook.record(None)
    assert told(book, monkeypatch, "a dummy in CI", "exported", RecordedModel(exported))[0] == answer
    monkeypatch.setenv("AGENTBOOK_SECRETS", "TOKEN")
    assert_replays(exported, Agent("clerk", model=Echo(), instructions="The token is a dummy in CI."))


@pytest.mark.parametrize("library", ["agentbook", "pydantic-ai"])
def test_a_tool_whose_schema_has_references_is_no_change(book, provider, tmp_path, library):
    class Item(BaseModel):
        parts: list["Item"] = []

    def order(items: list[Item], gift: Item) -> str:
        """Order items."""
        return "ordered"

    agent = Agent("shop", model="openai:gpt-6.1-terra", tools=[tool(replay="safe")(order)])
    if library == "pydantic-ai":
        agent = pydantic_ai.Agent("openai:gpt-6.1-terra", name="shop", tools=[order])
    provider.say(Answer("Hi."))
    for recorded in (False, True):
        agentbook.record(tmp_path / "answers.jsonl", recorded=recorded)
        assert book.start(agent, "Hello.").wait() == "Hi."
    assert len(provider.asked) == 1


def test_a_missing_or_corrupt_recording_raises_with_advice(tmp_path, monkeypatch):
    with pytest.raises(ConfigError, match=r"no recording .* live model"):
        agentbook.record(tmp_path / "none.jsonl", recorded=True)
    damaged = tmp_path / "damaged.jsonl"
    damaged.write_text('{"agentbook recording":1}\n{"run":"r"\n')
    with pytest.raises(JournalError, match="line 2"):
        agentbook.record(damaged, recorded=True)
    monkeypatch.setenv("AGENTBOOK_MODELS", "record")
    with pytest.raises(ConfigError, match="expected 'recorded'"):
        agentbook.record(damaged)


@pytest.mark.rule("a-recording-answers-only-its-request")
def test_forced_recorded_mode_calls_no_provider_without_a_recording(book, provider, monkeypatch):
    monkeypatch.setenv("AGENTBOOK_MODELS", "recorded")
    with pytest.raises(ConfigError, match="no recording is selected"):
        asked(book, "forgotten")


def shop(ledger):
    """Return an agent whose tools log their calls. `pay` returns a different result each time."""

    def note(what):
        with ledger.open("a") as file:
            file.write(f"{what} ")

    @tool(replay="unsafe", compensate=lambda: note("undo"))
    def pay(*, call: ToolCall):
        note("pay")
        if ledger.read_text().count("pay") == 2:
            raise ValueError("declined")
        return {"key": call.key, "on": date(2030, 1, 1)}

    @tool(read_only=True)
    def look():
        note("look")

    def answer(request):
        return f"{request.messages[3].output['on']}, then {request.messages[-1].error.message}"

    script = [[ToolCall("look", {}), ToolCall("pay", {})], ToolCall("pay", {}), answer]
    return Agent("shop", model=ScriptedModel(script), tools=[pay, look])


@pytest.fixture
def ledger(book, tmp_path):
    """The calls made since a run of `shop` was recorded. The recording now supplies the results of `pay`."""
    ledger = tmp_path / "ledger"
    agentbook.record(tmp_path / "shop.jsonl")
    assert book.start(shop(ledger), "buy").wait(DEADLINE) == "2030-01-01, then declined"
    ledger.write_text("")
    agentbook.record(tmp_path / "shop.jsonl", recorded=True)
    return ledger


def test_the_recording_answers_for_effects_only_in_a_child_process_too(book, ledger):
    book.unregister(agent := shop(ledger))
    with crashlab.holder(agent, start="again", input="buy", fault="after_model@1") as child:
        assert child.wait() == -9
    assert book.start(agent, "buy", run_id="again").wait() == "2030-01-01, then declined"
    assert ledger.read_text() == "look "


@pytest.mark.rule("every-call-passes-the-gate")
def test_replayed_tool_results_are_not_compensated(book, ledger):
    with pytest.raises(SagaAborted, match="declined"):
        book.start(shop(ledger), "buy", saga=True).wait()
    assert ledger.read_text() == "look "


def test_a_tool_that_the_recording_answers_for_still_needs_its_approval(book, tmp_path):
    ran = []

    @tool(replay="unsafe", approve=True)
    def pay():
        ran.append("pay")
        return "paid"

    agent = Agent("payer", model=ScriptedModel([ToolCall("pay", {}), lambda r: r.messages[-1].output]), tools=[pay])
    for recorded in (False, True):
        agentbook.record(tmp_path / "pay.jsonl", recorded=recorded)
        run = book.start(agent, "pay")
        assert len(run.pending(DEADLINE)) == 1
        run.approve(f"{run.id}.agent.0.1")
        assert run.wait() == "paid"
    assert ran == ["pay"]


def test_a_misspelt_name_in_tools_is_refused(ledger, tmp_path):
    with pytest.raises(ConfigError, match=r"no tool pya.*pay"):
        agentbook.record(tmp_path / "shop.jsonl", recorded=True, tools=["pya"])


NOTEBOOK = '''
%load_ext agentbook
%agentbook up
%agentbook record answers.jsonl --tools search
from agentbook import Agent, tool

@tool(read_only=True)
async def search(query: str) -> list[str]:
    """Orders that match."""
    raise KeyError("SHOP_KEY")

clerk = Agent("clerk", model="openai:gpt-6.1-terra", tools=[search])
'''


def test_a_folder_of_notebooks_runs_without_keys_and_one_whose_prompt_has_changed_fails(book, provider, tmp_path):
    provider.say(Answer("", (Call("search", {"query": "ada"}),)), Answer("Ada did."))
    agentbook.record(tmp_path / "answers.jsonl")
    asked(book, "live")
    for name, text in {"changed": "who paid?", "same": "who ordered?"}.items():
        cells = [nbformat.v4.new_code_cell(each) for each in (NOTEBOOK, f"%%turn clerk --run one\n{text}")]
        nbformat.write(nbformat.v4.new_notebook(cells=cells), tmp_path / f"{name}.ipynb")
    options = ["-p", "agentbook.testing", "--agentbook", "--nbval-lax", "--nbval-current-env"]
    said = subprocess.run(
        [sys.executable, "-m", "pytest", *options],
        env={name: value for name, value in os.environ.items() if name not in provider.environment},
        cwd=tmp_path,
        capture_output=True,
        text=True,
    ).stdout
    assert "1 failed, 3 passed" in said, said
    assert "FAILED changed.ipynb" in said
    assert "messages[0].content: 'who ordered?' → 'who paid?'" in said
    assert not (tmp_path / ".agentbook").exists()


def their_agent(ran, model="openai:gpt-6.1-terra", **more):
    def refund(order: int) -> dict:
        ran.append(order)
        if order < 0:
            raise pydantic_ai.ModelRetry("no such order")
        return {"on": date(2030, 5, order)}

    return pydantic_ai.Agent(model, name="theirs", tools=[refund], output_type=list[int], **more)


@pytest.mark.anyio
@pytest.mark.parametrize(("model", "streams"), [("openai:gpt-6.1-terra", False), ("openai-chat:gpt-5.2", True)])
async def test_a_recording_answers_for_the_model_and_effects_of_pydantic_ai(book, provider, tmp_path, model, streams):
    async def answers(run_id, **more):
        found = []
        async with their_agent(ran, model, **more) as agent, calling_agent(book, run_id):
            for prompt in ("Refund.", "Another conversation in the same run."):
                if streams:
                    async with agent.run_stream(prompt, capabilities=[agentbook.Durable()]) as result:
                        found.append((await result.get_output(), result.usage.total_tokens))
                else:
                    result = await agent.run(prompt, capabilities=[agentbook.Durable()])
                    calls = [call.args for call in result.all_messages()[1].tool_calls]
                    found.append((result.output, result.usage.total_tokens, calls))
        return found

    ran, file = [], tmp_path / "answers.jsonl"
    refunds = Call("refund", {"order": -1}), Call("refund", {"order": 1})
    provider.say(Answer("Well.", refunds, thinking="Hm."), Answer("", (Call("final_result", {"response": [1]}),)))
    agentbook.record(file)
    live = await answers("live")
    agentbook.record(file, recorded=True)
    assert await answers("again") == live
    assert (len(provider.asked), len(ran)) == (4, 4)
    assert "(recorded)" in str(book.get("again").costs())
    with pytest.raises(NotRecorded, match="system: '' → 'Be kind"):
        await answers("changed", instructions="Be kind.")


async def streamed(agent, how, run_id):
    """Return the answer, and what the caller receives on the way. A text counts once, in however many pieces."""
    received, durable = [], [agentbook.Durable(run_id)]

    async def listen(_, events):
        async for event in events:
            match event:
                case PartStartEvent(part=TextPart(content=text)):
                    received.append(text)
                case PartDeltaEvent(delta=TextPartDelta(content_delta=text)):
                    received[max(at for at, each in enumerate(received) if isinstance(each, str))] += text
                case PartDeltaEvent():
                    pass
                case _:
                    received.append((type(event), type(getattr(event, "part", None))))

    if how == "run_stream":
        async with agent.run_stream("Refund.", capabilities=durable, event_stream_handler=listen) as result:
            text = "".join([piece async for piece in result.stream_text(delta=True, debounce_by=None)])
            events = [each for each in received if not isinstance(each, str)]  # its handler gets only the first piece
            return await result.get_output(), [*events, text]
    if how == "run_stream_events":
        async with agent.run_stream_events("Refund.", capabilities=durable) as events:
            await listen(None, events)
        return events.result.output, received
    return (await agent.run("Refund.", capabilities=durable, event_stream_handler=listen)).output, received


@pytest.mark.anyio
@pytest.mark.parametrize("how", ["run_stream", "run_stream_events", "event_stream_handler"])
async def test_a_recording_streams_the_text_and_events_of_pydantic_ai(book, provider, tmp_path, monkeypatch, how):
    provider.say(Answer("", (Call("search", {"query": "tea"}),), thinking="Hm."), Answer("Ada ordered tea."))
    async with pydantic_ai.Agent("openai:gpt-6.1-terra", name="theirs") as agent:
        agent.tool_plain(name="search")(lambda query: query)
        agentbook.record(file := tmp_path / "answers.jsonl")
        answer, received = await streamed(agent, how, "live")
        agentbook.record(file, recorded=True)
        # Observed at the sender, because a subscriber drops a preview that its record has overtaken.
        previews, write = [], PreviewSender.write
        monkeypatch.setattr(PreviewSender, "write", lambda *args: previews.append(args[2]) or write(*args))
        assert await streamed(agent, how, "again") == (answer, received)
    assert (answer, answer in received, len(provider.asked)) == ("Ada ordered tea.", True, 2)
    assert "".join(previews) == answer


@pytest.mark.anyio
async def test_where_only_recordings_may_answer_an_agent_of_pydantic_ai_asks_no_provider(book, provider, monkeypatch):
    provider.say(Answer("", (Call("final_result", {"response": [1]}),)))
    monkeypatch.setenv("AGENTBOOK_MODELS", "recorded")
    with pytest.raises(ConfigError, match="no recording is selected"):
        await their_agent([]).run("Refund.", capabilities=[agentbook.Durable("live")])
    assert provider.asked == []
    assert (await pydantic_ai.Agent("test").run("Hi.", capabilities=[agentbook.Durable("scripted")])).output


def test_a_miss_in_a_forced_replay_advises_neither_an_option_nor_a_resume(book, provider, tmp_path, monkeypatch):
    file = tmp_path / "answers.jsonl"
    provider.say(Answer("Nobody."))
    agentbook.record(file)
    asked(book, "live")
    monkeypatch.setenv("AGENTBOOK_MODELS", "recorded")
    agentbook.record(file)
    with pytest.raises(agentbook.RunHalted, match=r"(?s)under `pytest --agentbook`.* answers\.jsonl\.$") as halted:
        book.start(Agent("other", model="openai-chat:some-model"), "Who else?").wait(DEADLINE)
    assert "without `recorded`" not in str(halted.value)


def test_the_advice_for_a_replay_of_the_magic_names_its_option(tmp_path):
    with pytest.raises(MagicError, match=r"%agentbook record none\.jsonl without `--recorded`"):
        BookMagics().agentbook(f"record {tmp_path / 'none.jsonl'} --recorded")
