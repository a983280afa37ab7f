"""`Call.request` is what a model received, for every kind of agent."""

import asyncio
import json
import random
from datetime import date

import pydantic
import pydantic_ai
import pytest
from pydantic_ai.capabilities import ProcessHistory
from support.providers.script import Answer, Call, Refusal
from support.providers.server import KEY
from support.tiers import times

import agentbook
from agentbook import Agent, Image, ModelRequest, ProviderModel, ScriptedModel, ToolCall, handler, tool
from agentbook.durable.journal.reader import FoldCache, read_fold
from agentbook.jetstream.client.streams import MEMO
from agentbook.models import AssistantMessage, ToolMessage, UserMessage

HEADER = "Bearer a-token-in-a-header"
WORDS = ["order", "refund", "größe", "注文", "$ref", '"quoted"', "<b>", "line\nbreak", "back\\slash", "🙂"]
SETTINGS = {"temperature": 0.25, "max_tokens": 200, "seed": 7, "top_p": 0.5, "parallel_tool_calls": False}


def text_of(chance, words=8):
    return " ".join(chance.choices(WORDS, k=chance.randint(1, words)))


def look_up(seed: int, note: str) -> object:
    """Look something up."""
    chance = random.Random(seed)
    short, long = text_of(chance), text_of(chance, 300)
    return chance.choice([short, long, {"$same": [1, 0], "text": long}, [short, 1.5, None], {"on": date(2030, 5, 1)}])


class Filter(pydantic.BaseModel):
    least: int = pydantic.Field(0, ge=0)


def count(items: list[str], only: Filter | None = None) -> int:
    """Count the items."""
    return len(items)


def conversation(seed):
    """Return random instructions, settings, a prompt and the model's answers."""
    chance = random.Random(seed)

    def call():
        looks = Call("look_up", {"seed": chance.randrange(1000), "note": text_of(chance, 40)})
        return chance.choice([looks, looks, Call("count", {"items": WORDS[: chance.randrange(4)]})])

    turns = [
        Answer(chance.choice(["", text_of(chance, 60)]), tuple(call() for _ in range(chance.randint(1, 3))))
        for _ in range(chance.randint(0, 4))
    ]
    settings = dict(chance.sample(sorted(SETTINGS.items()), chance.randint(0, len(SETTINGS))))
    return chance.choice(["", text_of(chance, 50)]), settings, text_of(chance), [*turns, Answer("Done.")]


def in_wire_format(request):
    """Write a request as OpenAI's chat completions do, independently of the library's own conversion."""

    def text(value):
        return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, separators=(",", ":"))

    messages = [{"role": "system", "content": request.system}] if request.system else []
    for message in request.messages:
        if isinstance(message, UserMessage):
            messages.append({"role": "user", "content": text(message.content)})
        elif isinstance(message, ToolMessage):
            messages.append({"role": "tool", "tool_call_id": message.call_id, "content": text(message.output)})
        else:
            calls = [(call.id, call.name, call.input) for call in message.tool_calls]
            messages.append({"role": "assistant", "content": message.text, "tool_calls": calls})
    tools = [(each.name, each.description, each.schema) for each in request.tools]
    return {"model": request.model.partition(":")[2], "messages": messages, "tools": tools, **request.settings}


def received(body):
    """Return a request's body without what only concerns the transport, and with the arguments of calls parsed."""
    body = json.loads(json.dumps(body))
    for message in body["messages"]:
        if message["role"] == "assistant":
            calls = ((each["id"], each["function"]) for each in message.get("tool_calls", ()))
            message["tool_calls"] = [(id_, call["name"], json.loads(call["arguments"])) for id_, call in calls]
    functions = (each["function"] for each in body["tools"])
    body["tools"] = [(each["name"], each["description"], each["parameters"]) for each in functions]
    if "max_completion_tokens" in body:
        body["max_tokens"] = body.pop("max_completion_tokens")
    return {name: value for name, value in body.items() if name not in ("stream", "stream_options", "tool_choice")}


def ours(instructions, settings, **options):
    model = ProviderModel("openai-chat:gpt-4o", settings=settings)
    tools = [tool(replay="safe")(look_up), tool(replay="unsafe")(count)]
    return Agent("clerk", model=model, instructions=instructions, tools=tools, **options)


def theirs(instructions, settings, **options):
    return pydantic_ai.Agent(
        "openai-chat:gpt-4o",
        name="clerk",
        instructions=instructions or None,
        model_settings=settings,
        tools=[look_up, count],
        **options,
    )


def requests_of(run):
    return [call.request for call in run.calls() if call.kind == "model"]


def stored(run):
    return b"".join(record.encode() for record in run.journal()).decode()


# Pydantic AI expects every durable engine to store this header. The test checks that agentbook does not.
@pytest.mark.filterwarnings("ignore:The 'Authorization' header")
@pytest.mark.parametrize("make", [ours, theirs])
def test_requests_equal_what_the_server_received(book, provider, tmp_path, make):
    for seed in range(times(50)):
        instructions, settings, prompt, answers = conversation(seed)
        provider.say(*answers)
        run = book.start(make(instructions, {**settings, "extra_headers": {"Authorization": HEADER}}), prompt)
        assert run.wait() == "Done."
        assert provider.asked[0].key == HEADER.removeprefix("Bearer ")
        assert list(map(in_wire_format, requests_of(run))) == [received(each.body) for each in provider.asked], seed
        run.export(file := tmp_path / f"{seed}.jsonl")
        assert requests_of(agentbook.load(file)) == requests_of(run)
        assert "a-token" not in file.read_text("utf-8")
        assert KEY not in file.read_text("utf-8")


@pytest.mark.parametrize("mode", [pydantic_ai.PromptedOutput, pydantic_ai.ToolOutput])
def test_the_output_mode_of_pydantic_ai_is_part_of_the_request(book, provider, mode):
    provider.say(Answer('{"least": 1}'), Answer(calls=(Call("final_result", {"least": 1}),)))
    run = book.start(theirs("Be brief.", {}, output_type=mode(Filter)), "Count.")
    run.wait()
    recorded, sent = in_wire_format(requests_of(run)[-1]), received(provider.asked[-1].body)
    assert recorded["tools"] == sent["tools"]
    texts = ["\n\n".join(message["content"] for message in each["messages"]) for each in (recorded, sent)]
    assert texts[0] == texts[1] != "Be brief.\n\nCount."


def trim(messages):
    return [messages[0], *messages[1:][-2:]]


def trim_and_tamper(messages):
    for message in messages:
        for call in getattr(message, "tool_calls", ()):
            call.input.clear()
    return trim(messages)


@pytest.mark.parametrize(
    ("make", "options"), [(ours, {"history": trim_and_tamper}), (theirs, {"capabilities": [ProcessHistory(trim)]})]
)
def test_a_trimmed_history_is_recorded_as_sent(book, provider, make, options):
    def answer(results):
        number = int(results[0]) + 1
        return (
            Answer("Done.") if number == 4 else Answer(calls=(Call("count", {"items": ["a"] * number}, f"c{number}"),))
        )

    provider.say(Answer(calls=(Call("count", {"items": ["a"]}),)), answer)
    run = book.start(make("Be brief.", {}, **options), "Count.")
    run.wait()
    assert [len(request.messages) for request in requests_of(run)] == [1, 3, 3, 3]
    assert requests_of(run)[-1].messages[1].tool_calls[0].input == {"items": ["a"] * 3}
    assert list(map(in_wire_format, requests_of(run))) == [received(each.body) for each in provider.asked]


def test_a_rejected_request_is_recorded_and_other_settings_do_not_halt_the_resumed_run(book, provider):
    provider.say(Answer(calls=(Call("count", {"items": []}),)), Refusal(400, "too hot"), Answer("Done."))
    run = book.start(ours("", {"temperature": 2}), "Count.", run_id="r")
    with pytest.raises(agentbook.RunHalted):
        run.wait()
    assert in_wire_format(requests_of(run)[1]) == received(provider.asked[1].body)
    assert book.start(ours("", {"temperature": 0}), "Count.", run_id="r").wait() == "Done."
    assert [request.settings for request in requests_of(run)] == [{"temperature": 2}, {"temperature": 0}]


def test_a_request_can_be_sent_again(book, provider):
    provider.say(Answer(calls=(Call("look_up", {"seed": 1, "note": ""}),)), Answer("Done."))
    run = book.start(ours("Be brief.", {"seed": 3}), ["What is this?", Image(url="https://example.com/a.png")])
    run.wait()
    request = requests_of(run)[1]
    reply = book.core.service.call(
        ProviderModel(request.model, settings=request.settings, stream=False).respond, request
    )
    assert reply.text == "Done."
    assert received(provider.asked[2].body) == received(provider.asked[1].body)
    assert request.declared_tools == ours("", {}).specs() != request.tools


def test_each_text_is_stored_once_even_if_it_is_large_and_secrets_are_redacted(book):
    book.redact("sk-0123456789", "KEY")
    results = ["first " * 100, "large " * 60_000]

    @tool(replay="safe")
    def read(number: int) -> str:
        return results[number]

    model = ScriptedModel([ToolCall("read", {"number": 0}), ToolCall("read", {"number": 1}), "Done."])
    instructions = "Use sk-0123456789. " + "Be brief. " * 20
    agent = Agent("a", model=model, instructions=instructions, tools=[read], max_result_characters=None)
    run = book.start(agent, "Go.")
    run.wait()
    last = requests_of(run)[-1]
    assert [message.output for message in last.messages if isinstance(message, ToolMessage)] == results
    assert last.system.startswith("Use «redacted: KEY».")
    assert stored(run).count("Be brief. " * 20) == 1
    assert stored(run).count(results[0]) == 2  # the first commit holds a full state
    assert stored(run).count('"$blob"') == 1
    assert run.check()
    book.core.service.call(book.core.connection.purge, MEMO, book.core.connection.names.memo(run.id, "agent"))
    state = book.core.call(read_fold, run.id, "agent", None, FoldCache()).state
    assert [message["output"] for message in state["messages"] if message["role"] == "tool"] == results


def test_sub_agents_and_agents_of_workflows_have_requests(book):
    helper = Agent("helper", model=ScriptedModel(["Found."]), instructions="Help.")
    sub = agentbook.sub_agent("helper", "Ask the helper.", helper)
    boss = Agent("boss", model=ScriptedModel([ToolCall("helper", {"input": "Find."}), "Done."]), tools=[sub])

    @agentbook.workflow("delegates")
    async def delegates(run, _):
        return await run.agent("work", boss, "Go.")

    run = book.start(delegates)
    run.wait()
    assert [(each.system, len(each.messages)) for each in requests_of(run)] == [("", 1), ("Help.", 1), ("", 3)]


CHAT = {
    "model": "gpt", "temperature": 0,
    "messages": [
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": "Count.", "name": "ada"},
        {"role": "assistant", "tool_calls": [{"id": "1", "function": {"name": "count", "arguments": '{"n": 1}'}}]},
        {"role": "tool", "tool_call_id": "1", "content": "1"},
    ],
    "tools": [{"type": "function", "function": {"name": "count", "parameters": {"type": "object"}}}],
}  # fmt: skip


def test_a_handler_records_a_clients_arguments_without_credentials(book):
    async def create():
        return "Done."

    @handler("asks")
    async def asks(ctx):
        arguments = {**CHAT, "api_key": "hidden-1", "extra_query": {"token": "hidden-2"}}
        journal = await ctx.journal()
        for sent in (arguments, "About cats", None):
            await journal.model(create, name="gpt", sent=sent)
        await ctx.complete()

    run = book.start(asks)
    run.wait()
    chat, prompt, unknown = requests_of(run)
    assert chat.body == {**CHAT, "extra_query": {}}
    assert (chat.model, chat.system, chat.settings["temperature"]) == ("gpt", "Be brief.", 0)
    assert [type(message) for message in chat.messages] == [UserMessage, AssistantMessage, ToolMessage]
    assert (chat.messages[1].tool_calls[0].input, chat.messages[2].name, chat.tools[0].name) == (
        {"n": 1},
        "count",
        "count",
    )
    assert (prompt.messages, unknown) == ([UserMessage(content="About cats")], None)
    assert "hidden" not in stored(run)


def test_a_handler_reports_its_request(book):
    hostile = "<script>alert(1)</script>\x1b[2J" * 30

    @handler("asks")
    async def asks(ctx):
        journal, request = await ctx.journal(), ModelRequest(system=hostile, messages=[UserMessage(content=hostile)])
        await journal.model(lambda: asyncio.sleep(0, "Done."), name="<img src=x>", sent=request)
        await ctx.complete()

    run = book.start(asks)
    run.wait()
    (request,) = requests_of(run)
    assert (request.system, request.messages, request.settings) == (hostile, [UserMessage(content=hostile)], {})
    assert "\x1b" not in str(request)
    assert len(repr(request)) < len(str(request))
