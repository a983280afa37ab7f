"""Reasoning, a provider's own tools and citations read the same for every provider and every kind of agent."""

import anthropic
import openai
import pydantic_ai
import pytest
from bs4 import BeautifulSoup
from google import genai
from pydantic_ai.capabilities import NativeTool
from pydantic_ai.models.function import FunctionModel
from support.deadlines import NEVER
from support.processes import wait_until
from support.providers.script import Answer, Code, Refusal, Search
from support.providers.server import KEY

import agentbook
from agentbook import Agent, ModelReply, ProviderModel, RetryPolicy, RunHalted, ScriptedModel, ToolCall, tool
from agentbook.views.card import for_execution

THOUGHT = "The table covers four years, so I divide by four."
TEXT = "Im Schnitt fällt im November der meiste Regen."
NORMALS, BLOG = "https://example.org/normals", "https://blog.example/rain"
SEARCH = Search("Seattle rainfall normals", {NORMALS: "Climate normals", BLOG: "A wet blog"})
RESEARCH = Answer(TEXT, thinking=THOUGHT, search=SEARCH, code=Code("print(642.5 / 4)", "160.625\n"))
OPENAI, ANTHROPIC, GOOGLE = "openai-responses:gpt-6.1-sol", "anthropic:claude-sonnet-5-5", "google:gemini-3.8-flash"
QUESTION = [{"role": "user", "content": "Which month?"}]


def responses(stream):
    with openai.OpenAI() as client:
        list(client.responses.create(model="gpt-6.1-sol", input=QUESTION, stream=stream))


def messages(stream):
    with anthropic.Anthropic() as client:
        list(client.messages.create(model="claude-sonnet-5-5", messages=QUESTION, max_tokens=99, stream=stream))


def gemini(stream):
    with genai.Client() as client:
        send = client.models.generate_content_stream if stream else client.models.generate_content
        list(send(model="gemini-3.8-flash", contents="Which month?"))


def chat_completions(stream):
    with openai.OpenAI() as client:
        list(client.chat.completions.create(model="local", messages=QUESTION, stream=stream))


def block_of(book, client, stream):
    with agentbook.journaled("research", book=book):
        client(stream)
    return book.get("research")


def model_call(run):
    return next(call for call in run.calls() if call.kind == "model")


def assert_researched(run):
    call = model_call(run)
    assert call.reasoning == THOUGHT
    tools = {used.name: used for used in call.provider_calls}
    assert tools.keys() == {"web_search", "code_execution"}
    assert SEARCH.query in str(tools["web_search"].input)
    assert tools["code_execution"].input["code"] == "print(642.5 / 4)"
    assert "160.625" in str(tools["code_execution"].output)
    assert [(source.url, source.cited) for source in call.sources] == [(NORMALS, True), (BLOG, False)]
    assert call.sources[0].title == "Climate normals"


def own_agent(model):
    return Agent("analyst", model=model)


def pydantic_agent(model):
    tools = [NativeTool(pydantic_ai.WebSearchTool()), NativeTool(pydantic_ai.CodeExecutionTool())]
    return agentbook.PydanticAgent(pydantic_ai.Agent(model, name="analyst", capabilities=tools))


@pytest.mark.parametrize(
    ("agent", "model"),
    [(own_agent, OPENAI), (own_agent, GOOGLE), (pydantic_agent, OPENAI), (pydantic_agent, ANTHROPIC)],
)
def test_an_agents_research_is_recorded(book, provider, agent, model):
    provider.say(RESEARCH)
    run = book.start(agent(model), "Which month?")
    run.wait()
    assert_researched(run)


@pytest.mark.parametrize("client", [responses, messages, gemini])
@pytest.mark.parametrize("stream", [False, True])
def test_a_blocks_research_is_recorded(book, provider, client, stream):
    provider.say(RESEARCH)
    assert_researched(block_of(book, client, stream))


@pytest.mark.parametrize("answer", [Answer(TEXT, thinking=THOUGHT), Answer(f"<think> {THOUGHT} </think> {TEXT}")])
def test_a_local_models_reasoning_is_recorded(book, provider, answer):
    provider.say(answer)
    run = book.start(Agent("analyst", model="openai-chat:local"), "Which month?")
    run.wait()
    assert model_call(run).reasoning == THOUGHT
    assert model_call(block_of(book, chat_completions, stream=True)).reasoning == THOUGHT


def test_a_reply_that_spent_all_tokens_on_thinking_keeps_its_reasoning(book, provider):
    provider.say(Answer(thinking=THOUGHT, finish="length"))
    run = book.start(Agent("analyst", model=ANTHROPIC), "Which month?")
    with pytest.raises(RunHalted):
        run.wait()
    assert model_call(run).reasoning == THOUGHT


def test_scripted_reasoning_changes_no_request(book):
    @tool(replay="safe")
    def rain() -> int:
        return 160

    def requests(reasoning):
        model = ScriptedModel([ModelReply(tool_calls=[ToolCall("rain")], reasoning=reasoning), TEXT])
        run = book.start(Agent("analyst", model=model, tools=[rain]), "Which month?")
        run.wait()
        assert [call.reasoning for call in run.calls()] == [reasoning, None, None]
        return [record.request for record in run.journal() if record.kind == "model"]

    assert requests(THOUGHT * 10_000) == requests(None)  # large enough for the object store


@pytest.mark.parametrize("model", [OPENAI, ANTHROPIC])
def test_every_view_shows_the_research_and_the_answer_cites_its_source(book, provider, tmp_path, model):
    provider.say(RESEARCH)
    run = book.start(pydantic_agent(model), "Which month?")
    run.wait()
    did = f"thought · searched the web for “{SEARCH.query}” · ran code · 2 sources"
    assert did in str(run.timeline)
    for chat in (run.chat, agentbook.load(run.export(tmp_path / "run.jsonl")).chat):
        page = BeautifulSoup(chat._repr_mimebundle_()["text/html"], "html.parser")
        assert did in page.select_one(".ab-model summary").text
        for shown in (page.select_one(".ab-model details .ab-lead").text, str(chat)):
            assert all(text in shown for text in (THOUGHT, "blog.example", "print(642.5 / 4)", "160.625"))
        assert page.select_one(".ab-agent .ab-md").text.strip() == f"{TEXT} [1]"
        assert page.select_one(".ab-agent .ab-sources").text == "[1] Climate normals · example.org"
        assert [link["href"] for link in page.select(".ab-agent a")] == [NORMALS, NORMALS]
        assert f"{TEXT} [1]\n\n    [1] Climate normals · {NORMALS}" in str(chat)


def test_a_source_is_a_link_only_to_the_host_that_stands_beside_it(book, provider):
    hostile = ["javascript:alert(1)", "https://bank.example@evil.example/", "https://bank.example\\.evil.example/"]
    pages = dict.fromkeys([*hostile, 'https://\u0430pple.com/"><img>'], "<b>bank.example")
    provider.say(Answer(TEXT, search=Search("<img>", pages)))
    page = BeautifulSoup(block_of(book, messages, stream=False).chat._repr_mimebundle_()["text/html"], "html.parser")
    (link,) = page.select("a")
    assert link["href"] == 'https://xn--pple-43d.com/"><img>'
    assert link.parent.text == "<b>bank.example · xn--pple-43d.com"
    assert not page.select("img")


def test_a_redacted_reply_keeps_its_sources_but_has_no_marks(book, provider):
    provider.say(Answer(f"{KEY} {TEXT}", thinking=KEY, search=SEARCH))
    shown = str(block_of(book, responses, stream=True).chat)
    assert KEY not in shown
    assert f"{TEXT} ([source]({NORMALS}))\n\n    [1] Climate normals" in shown


def tones(run):
    """Return the tones of the failed requests in the chat and the timeline."""
    html = "".join(view._repr_mimebundle_()["text/html"] for view in (run.chat, run.timeline))
    page = BeautifulSoup(html, "html.parser")
    return {tone for tone in ("bad", "again") if page.select(f".ab-{tone}")}


def test_a_request_says_that_it_will_be_retried_until_its_run_is_cancelled(book, provider):
    provider.say(Refusal(429, "slow down"), Answer(TEXT))
    model = ProviderModel(ANTHROPIC, retry=RetryPolicy(max_attempts=2, delay=NEVER, max_delay=NEVER))
    run = book.start(own_agent(model), "Which month?")
    wait_until(lambda: "slow down · will be retried" in str(run.chat))
    assert "will be retried at " in str(run.timeline)
    assert tones(run) == {"again"}
    run.cancel()
    wait_until(lambda: "will be retried" not in f"{run.chat}{run.timeline}")


@pytest.mark.parametrize("is_block", [False, True])
def test_a_failed_request_is_no_longer_red_after_its_retry_has_succeeded(book, provider, is_block):
    provider.say(Refusal(429, "slow down", 0.01), Refusal(429, "slow down", 0.01), Answer(TEXT))
    if is_block:
        run = block_of(book, messages, stream=False)
    else:
        run = book.start(own_agent(ProviderModel(ANTHROPIC, retry=RetryPolicy(max_attempts=3, delay=0.01))), "Hi")
        run.wait()
    assert str(run.chat).count("✕ failed, retried") == 2
    assert str(run.timeline).count("failed · ") == 2
    assert "bad" not in tones(run)


def own_loop(model):
    async def loop(message):
        async with anthropic.AsyncAnthropic() as client:
            reply = await client.messages.create(model=model, messages=QUESTION, max_tokens=99)
        return reply.content[0].text

    return agentbook.FunctionAgent(loop, name="analyst")


@pytest.mark.parametrize("host", [own_agent, pydantic_agent, own_loop])
def test_mistyped_model_names_remain_as_failed_rows_once_they_are_corrected(book, provider, host):
    for typo in ("claude-sonet", "claude-sonnnet"):
        provider.say(*[Refusal(404, f"no {typo}")] * 9)
        run = book.start(host(f"anthropic:{typo}"), "Which month?", cell="ask")
        with pytest.raises(RunHalted):
            run.wait()
    assert "no claude-sonnnet" in run.pending()[0].cause

    provider.say(Answer(TEXT))
    run = book.start(host(ANTHROPIC), "Which month?", cell="ask")
    run.wait()

    _, *failed, answered, answer = (entry for entry in run.chat.rows if not entry.is_hidden)
    assert {(entry.kind, "no claude-so" in entry.error) for entry in failed} == {("model", True)}
    assert ("tokens" in answered.note, answer.kind) == (True, "agent")
    assert for_execution(run.chat.frame, "taken_up", "", tab="chat").lead == ""
    assert "failed · " in str(book.get("ask").timeline)
    assert "successfully" not in str(run.timeline)


@pytest.mark.parametrize("host", [own_agent, pydantic_agent, messages])
def test_streamed_reasoning_is_timed(book, provider, host):
    provider.say(Answer(TEXT, thinking="Four years.", pace=0.01))
    if host is messages:
        run = block_of(book, messages, stream=True)
    else:
        run = book.start(host(ANTHROPIC), "Which month?")
        run.wait()
    call = model_call(run)
    assert 0 < (call.end.activity.reasoning_ms or 0) <= call.ms


def test_a_row_states_the_time_of_reasoning_only_if_it_is_known(book):
    def chat(**timing):
        run = book.start(own_agent(ScriptedModel([ModelReply(text=TEXT, reasoning=THOUGHT, **timing)])), "Which month?")
        run.wait()
        return str(run.chat)

    assert "model · thought for 3 s · " in chat(reasoning_ms=3_200)
    assert "model · thought · " in chat()


def test_the_timeline_spends_no_line_on_mere_reasoning(book):
    run = book.start(Agent("analyst", model=ScriptedModel([ModelReply(text=TEXT, reasoning=THOUGHT)])), "Which month?")
    run.wait()
    assert "thought" in str(run.chat)
    assert "thought" not in str(run.timeline)


def test_a_reply_with_only_a_picture_is_the_answer_and_stays_in_the_conversation(book):
    picture = pydantic_ai.BinaryImage(b"\x89PNG\r\n\x1a\n\xff\xfe", media_type="image/png")
    requests = []

    def draw(messages, _):
        requests.append(messages)
        return pydantic_ai.ModelResponse([pydantic_ai.FilePart(picture)])

    model = ProviderModel(FunctionModel(draw), stream=False)
    run = book.start(Agent("artist", model=model), "Draw a flag.", conversation=True)
    assert run.wait() == agentbook.Image(url=picture.data_uri)
    assert run.chat._repr_mimebundle_()["text/html"].count("<img") == 1
    run.follow_up("Now in red.")
    run.wait()
    assert len(requests) == 2
    assert [image.data for image in requests[1][1].images] == [picture.data]
