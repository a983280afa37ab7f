"""A provider refuses a message, and the user corrects or withdraws it. Each kind of agent behaves the same."""

import json
import re

import openai
import pydantic_ai
import pytest
from support.deadlines import DEADLINE
from support.providers.script import Answer, Held, Refusal
from support.providers.server import ModelServer

from agentbook import Agent, AgentbookWarning, FunctionAgent, RunHalted, ScriptedModel, ToolCall, tool
from agentbook.base.ids import CELL_REQUEST
from agentbook.testing import assert_replays

MODEL = "openai-chat:local-model"
each_kind = pytest.mark.parametrize("kind", ["agentbook", "pydantic_ai", "function"])


class Provider:
    """Filters a request whose last message is ``#bad``, and rejects one with ``#huge``. Messages start with ``#``."""

    def __init__(self):
        self.server = ModelServer(self.respond, keeps_alive=False)
        self.first_reply = Answer("Done.")

    def respond(self, path, body):
        if "#huge" in self.read:
            return Refusal(400, "The prompt is <b>too</b> long.")
        if self.read[-1] == "#bad":
            return Answer(finish="content_filter")
        if "#locked" in self.read:
            return Refusal(401, "The key is invalid.")
        return self.first_reply if len(self.server.asked) == 1 else Answer("Done.")

    @property
    def read(self):
        return re.findall(r"#\w+", json.dumps(self.server.asked[-1].body))


@pytest.fixture
def provider(monkeypatch):
    provider = Provider()
    for name, value in provider.server.environment.items():
        monkeypatch.setenv(name, value)
    yield provider
    provider.server.close()


def agent_of(kind, hours="9 to 5"):
    """Return an agent. Other `hours` are an edit that changes no request."""

    def opening_hours() -> str:
        return hours

    if kind == "agentbook":
        return Agent("desk", model=MODEL, tools=[tool(read_only=True)(opening_hours)])
    if kind == "pydantic_ai":
        return pydantic_ai.Agent(MODEL, name="desk", tools=[opening_hours])

    def desk(message, history):
        history.append({"role": "user", "content": message})
        with openai.OpenAI() as client, client.chat.completions.stream(model="m", messages=history) as stream:
            text = stream.get_final_completion().choices[0].message.content
        history.append({"role": "assistant", "content": text})
        return text or hours

    return FunctionAgent(desk)


def sent_to(run):
    return [message.content for message in run.inputs()]


def unchanged_fork(run):
    fork = run.fork()
    with pytest.warns(AgentbookWarning, match="made no new call"):
        fork.wait()
    return fork


def halted_on(book, agent, message, request_id="refused"):
    run = book.start(agent, "#hello", conversation=True, cell="chat")
    run.wait()
    run.follow_up(message, request_id=request_id)
    with pytest.raises(RunHalted):
        run.wait()
    return run


@each_kind
def test_a_correction_is_read_after_its_message_also_in_a_fork(book, provider, kind):
    agent = agent_of(kind)
    run = halted_on(book, agent, "#bad")
    run.steer("#fix")
    run.resume()
    assert (run.wait(), provider.read) == ("Done.", ["#hello", "#bad", "#fix"])
    assert_replays(run, agent)
    assert (sent_to(unchanged_fork(run)), len(provider.server.asked)) == (["#bad", "#fix"], 3)


@each_kind
def test_a_try_copies_a_correction_only_once_its_cell_has_sent_the_message(book, provider, kind):
    cell = f"{CELL_REQUEST}1"
    run = halted_on(book, agent_of(kind), "#bad", cell)
    run.steer("#fix")
    run.resume()
    run.wait()
    second = book.start(agent_of(kind, hours="always"), "#hello", conversation=True, cell="chat")
    book.get(second.id).wait()
    assert (second.id, second.inputs()) == ("chat--try2", [])
    second.follow_up("#bad", request_id=cell)
    assert second.wait() == "Done."
    assert (sent_to(second), len(provider.server.asked)) == (["#bad", "#fix"], 3)


@pytest.mark.rule("continue-without-message")
@each_kind
def test_a_filtered_message_can_be_withdrawn_and_no_fork_or_try_sends_it_again(book, provider, kind):
    agent = agent_of(kind)
    run = halted_on(book, agent, "#bad")
    assert run.withdraw("refused")
    run.follow_up("#other")
    run.resume()
    assert (run.wait(), provider.read) == ("Done.", ["#hello", "#other"])
    assert book.start(agent, "#hello", conversation=True, cell="chat").id == run.id
    assert (sent_to(unchanged_fork(run)), len(provider.server.asked)) == (["#other"], 3)


@each_kind
def test_a_fork_reaches_the_messages_after_a_turn_whose_message_was_withdrawn(book, provider, kind):
    run = halted_on(book, agent_of(kind), "#bad")
    assert run.withdraw("refused")
    run.resume()
    run.wait()
    run.follow_up("#other")
    run.wait()
    assert sent_to(unchanged_fork(run)) == ["#other"]


@each_kind
def test_a_message_that_was_queued_behind_an_answer_can_be_withdrawn(book, provider, kind):
    held = provider.first_reply = Held(Answer("First."), 1)
    run = book.start(agent_of(kind), "#hello")
    assert held.reached.wait(DEADLINE)
    run.follow_up("#bad", request_id="refused")
    held.released.set()
    with pytest.raises(RunHalted):
        run.wait()
    assert run.withdraw("refused")
    run.resume()
    assert run.wait() == "First."
    assert [entry.text for entry in run.chat.entries].count("First.") == 1


def test_a_typed_answer_stays_the_result_if_the_message_after_it_is_withdrawn(book):
    @tool(replay="unsafe", approve=True)
    def count() -> int:
        return 7

    def refuse(request):
        raise ValueError("refused")

    model = ScriptedModel([ToolCall("count", {}), ToolCall("final_answer", {"answer": 7}), refuse])
    run = book.start(Agent("clerk", model=model, tools=[count], output=int), "Count.")
    [call] = run.pending(DEADLINE)
    run.follow_up("Again.", request_id="refused")
    run.approve(call.subject)
    with pytest.raises(RunHalted):
        run.wait()
    assert run.withdraw("refused")
    run.resume()
    assert run.wait() == 7


@each_kind
@pytest.mark.parametrize(("message", "is_refused"), [("#bad", True), ("#huge", True), ("#locked", False)])
def test_a_halt_on_a_refused_first_message_says_to_edit_it(book, provider, kind, message, is_refused):
    with pytest.raises(RunHalted) as halt:
        book.start(agent_of(kind), message).wait()
    assert ("edit its cell or start a new run" in str(halt.value)) == is_refused


@pytest.mark.parametrize(
    ("kind", "message", "reason", "folded"),
    [
        ("agentbook", "#bad", "(the provider says 'content_filter')", ""),
        ("pydantic_ai", "#bad", "Finish reason: 'content_filter'", "provider_details"),
        ("pydantic_ai", "#huge", "status 400: The prompt is <b>too</b> long.", "&lt;b&gt;too"),
        ("function", "#huge", "status 400: The prompt is <b>too</b> long.", "&lt;b&gt;too"),
    ],
)
def test_a_halt_gives_the_reason_in_a_sentence_and_folds_the_json(book, provider, kind, message, reason, folded):
    chat = halted_on(book, agent_of(kind), message).chat
    (ask,) = chat.asks
    assert reason in ask.detail
    assert folded in (ask.body or "")
    assert "{" not in "".join([ask.detail, *(entry.text for entry in chat.entries)])


@each_kind
@pytest.mark.parametrize(("message", "default"), [("#huge", "Continue without"), ("#locked", "Resume")])
def test_the_default_answer_does_not_send_a_refused_message_again(book, provider, kind, message, default):
    (item,) = halted_on(book, agent_of(kind), message).pending()
    (label,) = [answer.label for answer in item.answers if answer.is_default]
    assert label.startswith(default)


def test_the_owner_who_withdraws_a_message_is_named_as_in_an_approval(book, provider):
    run = halted_on(book, agent_of("agentbook"), "#huge")
    run.withdraw("refused")
    assert "you withdrew a message" in str(run.chat)
