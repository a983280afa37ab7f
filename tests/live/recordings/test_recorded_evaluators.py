"""An evaluator's model requests are recorded, and replayed in an empty book without the provider."""

from dataclasses import dataclass

import openai
import pydantic_ai
import pytest
from pydantic_ai.models import infer_model
from pydantic_evals import Case, Dataset
from pydantic_evals.evaluators import Evaluator, LLMJudge
from support.providers.script import Answer, Call
from support.providers.server import KEY, ModelServer

import agentbook
from agentbook import Agent, ConfigError, ScriptedModel
from agentbook.base.errors import NotRecorded

pytestmark = pytest.mark.usefixtures("live_afterwards")

MODEL = "openai-chat:gpt-4o"


@dataclass
class StreamingAgent(Evaluator):
    async def evaluate(self, ctx):
        async with pydantic_ai.Agent(MODEL).run_stream(f"Is this polite? {ctx.output}") as result:
            return await result.get_output() == "Yes."


@dataclass
class ClientThatIgnoresErrors(Evaluator):
    def evaluate(self, ctx):
        with openai.OpenAI() as client:
            try:
                reply = client.chat.completions.create(
                    model="gpt-4o", messages=[{"role": "user", "content": ctx.output}]
                )
            except BaseException:  # noqa: BLE001 - it must not hide a missing recording
                return False
        return reply.choices[0].message.content == "Yes."


JUDGES = {
    "by name": lambda: LLMJudge("It is polite.", model=MODEL),
    "by object": lambda: LLMJudge("It is polite.", model=infer_model(MODEL)),
    "by default": lambda: LLMJudge("It is polite."),
    "agent": StreamingAgent,
    "client": ClientThatIgnoresErrors,
}


@pytest.fixture
def judge_server(monkeypatch):
    def respond(_path, body):
        if body.get("tools"):
            return Answer("", (Call("final_result", {"reason": "It is.", "pass": True, "score": 1}),))
        return Answer("Yes.")

    server = ModelServer(respond, keeps_alive=False)  # `LLMJudge` never closes its model's client
    for name, value in server.environment.items():
        monkeypatch.setenv(name, value)
    yield server
    server.close()


def score(book, judge, answer="You are welcome."):
    cases = Dataset(name="cases", cases=[Case(inputs="Thank you.")], evaluators=[JUDGES[judge]()])
    return book.evaluate(Agent("clerk", model=ScriptedModel([answer])), cases, name="scores").averages().assertions


@pytest.mark.parametrize("judge", JUDGES)
def test_a_judge_is_asked_once_even_if_the_recording_starts_later(new_book, judge_server, tmp_path, judge):
    author = new_book()
    file = tmp_path / "answers.jsonl"
    assert score(author, judge) == 1
    agentbook.record(file)
    assert score(author, judge) == 1
    assert KEY not in file.read_text("utf-8")

    agentbook.record(file, recorded=True)
    ci = new_book(namespace=f"{author.settings.namespace}ci")
    assert score(ci, judge) == 1
    with pytest.raises(NotRecorded, match="Go away"):
        score(ci, judge, "Go away.")
    assert len(judge_server.asked) == 1


def test_a_judge_without_a_recording_fails_the_evaluation(book, judge_server, monkeypatch):
    monkeypatch.setenv("AGENTBOOK_MODELS", "recorded")
    with pytest.raises(ConfigError, match="no recording is selected"):
        score(book, "by name")
    assert not judge_server.asked
