"""Which fields identify a block's request, and what the user is told when an execution misses the journal."""

import logging
import re
import uuid
from contextlib import closing
from pathlib import Path

import openai
import pytest
import requests
from support.library_loops import Setup, openai_loop
from support.library_shop import FINAL, Shop
from support.processes import wait_until
from support.providers.script import Answer
from support.providers.server import ModelServer

from agentbook import FunctionAgent, journaled, journaled_tools
from agentbook.adapters.any_library.routes import IGNORED_FIELDS

REFERENCE = Path(__file__).parents[3] / "docs/reference/libraries.md"
HI = [{"role": "user", "content": "Hi."}]


@pytest.fixture
def provider():
    with closing(ModelServer(lambda *_: Answer("Hello."))) as server:
        server.routes["/v1/embeddings"] = lambda _: {"data": [{"embedding": [0.5]}]}
        server.routes["/v1/images/edits"] = lambda _: {"data": []}
        server.routes["/v1/vector_stores"] = lambda _: {"id": "vs_1"}
        yield server


@pytest.fixture
def client(book, provider):
    with Setup([], provider.url).client(openai.OpenAI) as client:
        yield client


def new_ids():
    return {name: uuid.uuid4().hex for name in IGNORED_FIELDS}


@pytest.mark.rule("ignored-fields")
def test_fields_that_cannot_change_a_reply_are_sent_but_identify_no_request(book, client, provider):
    def ask(ids):
        client.responses.create(model="gpt-5", input=HI, extra_body=ids)
        client.embeddings.create(model="text-embedding-3-small", input="bees", extra_body=ids)
        client.images.edit(model="gpt-image-1", image=b"bee", prompt="Bigger.", extra_body=ids)

    first = new_ids()
    for ids in (first, new_ids(), {}):
        with journaled("r"):
            ask(ids)
    book.get("r").fork("f")
    with journaled("f"):
        ask(new_ids())
    assert len(provider.asked) == 3
    assert first.items() <= provider.asked[0].body.items()


@pytest.mark.filterwarnings("ignore:Fork .* made no new call")
def test_a_fork_of_a_function_agent_ignores_these_fields(book, client, provider):
    def greet(_):
        return client.responses.create(model="gpt-5", input=HI, extra_body=new_ids()).output_text

    run = book.start(FunctionAgent(greet), "Hi.")
    assert run.wait() == run.fork().wait() == "Hello."
    assert len(provider.asked) == 1


def test_these_names_count_in_a_resource_and_below_the_top_level(client, provider):
    for team in ("bees", "wasps"):
        with journaled("r"):
            client.vector_stores.create(metadata={"team": team})
            client.responses.create(model="gpt-5", input=HI, prompt={"id": "p", "variables": {"user": team}})
    assert len(provider.asked) == 4


def test_the_reference_lists_the_ignored_fields():
    section = REFERENCE.read_text(encoding="utf-8").partition("| Field | Purpose |")[2].partition("\n\n")[0]
    assert tuple(re.findall(r"`(\w+)`", section)) == IGNORED_FIELDS


@pytest.fixture
def misses(caplog):
    """Return a function that returns the differences that were reported as warnings since its last call."""

    def reported():
        lines = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
        caplog.clear()
        return [line.partition("the recorded one in ")[2] for line in lines if "differs from" in line]

    return reported


def chat(*texts, model="gpt-5", **settings):
    messages = [{"role": role, "content": text} for role, text in zip(("system", "user"), texts, strict=True)]
    return "/v1/chat/completions", {"model": model, "messages": messages, **settings}


def responses(**fields):
    return "/v1/responses", {"model": "gpt-5", "input": HI, **fields}


def gemini(text, method="generateContent"):
    contents = [{"role": "user", "parts": [{"text": text}]}]
    return f"/v1beta/models/gemini-2.5-flash:{method}", {"contents": contents}


def embedding(text):
    return "/v1/embeddings", {"model": "text-embedding-3-small", "input": text}


def searching(store):
    return responses(tools=[{"type": "file_search", "vector_store_ids": [store]}])


def execute(provider, *sent, run="r"):
    with journaled(run):
        for path, body in sent:
            requests.post(provider.url + path, json=body).raise_for_status()


@pytest.mark.rule("a-miss-names-its-field")
@pytest.mark.parametrize(
    ("recorded", "new", "line"),
    [
        (chat("Help.", "a"), chat("Help.", "b"), "messages[1].content: 'a' → 'b'"),
        (chat("Help.", "a"), chat("Help.", "a", temperature=0.5), "temperature: nothing → 0.5"),
        (searching("a"), searching("b"), "tools"),
        (chat("At 9.", "a"), chat("At 10.", "a"), "messages[0].content: 'At 9.' → 'At 10.'"),
        (chat("Help.", "a"), chat("Help.", "a", model="o3"), "model: 'gpt-5' → 'o3'"),
        (responses(instructions="a"), responses(instructions="b"), "instructions: 'a' → 'b'"),
        (responses(instructions="a"), responses(), "instructions: 'a' → ''"),
        (gemini("a"), gemini("b"), "contents[0].parts[0].text: 'a' → 'b'"),
        (gemini("a"), gemini("a", "streamGenerateContent?alt=sse"), "the URL's path or query"),
        (embedding("a"), embedding("b"), "input: 'a' → 'b'"),
    ],
)
def test_a_miss_names_the_first_field_that_differs(book, provider, misses, recorded, new, line):
    execute(provider, recorded)
    execute(provider, new)
    assert misses() == [line]


def test_a_miss_is_compared_with_the_nearest_request_that_was_not_replayed(book, provider, misses):
    rows = [chat("Rate it.", f"Row {row} on Monday") for row in range(3)]
    execute(provider, *rows)
    execute(provider, rows[0], chat("Rate it.", "Row 2 on Sunday"), chat("Rate it.", "Row 1 on Sunday"))
    assert misses() == ["messages[1].content: 'Row 2 on Monday' → 'Row 2 on Sunday'"]


def test_an_added_request_is_no_miss_even_after_an_edit(book, provider, misses):
    old, first, second, third = (chat("Help.", text) for text in "abcd")
    execute(provider, old)
    execute(provider, first)
    misses()
    execute(provider, first, second)
    execute(provider, third, first, second)
    assert misses() == []


@pytest.mark.filterwarnings("ignore:.*is not repeated")
def test_a_loop_that_continues_after_a_crash_has_no_miss_and_an_edited_one_has_one(book, misses):
    with closing(ModelServer()) as provider:
        shop = Shop(provider)
        with shop.crashing():
            openai_loop("Refund me.", shop.setup())
        for instructions, expected in (("Help our customers.", 0), ("Be brief.", 1)):
            with journaled("r"):
                assert openai_loop("Refund me.", shop.setup(instructions=instructions)) == FINAL
            assert len(misses()) == expected


@pytest.mark.filterwarnings("ignore:.*is not repeated")
def test_a_resumed_function_agent_reports_its_miss(book, client, provider, misses):
    hours = iter(["9:00", "9:05"])

    def greet(_):
        hour = next(hours)
        client.responses.create(model="gpt-5", input=HI, instructions=f"It is {hour}.")
        journaled_tools([pay])[0](order=1)  # without an effect, a retry would discard the reply
        if hour == "9:00":
            raise ConnectionError
        return "done"

    def pay(order):
        return "paid"

    run = book.start(FunctionAgent(greet), "Hi.")
    wait_until(lambda: run.status == "halted")
    run.resume()
    assert run.wait() == "done"
    assert misses() == ["instructions: 'It is 9:00.' → 'It is 9:05.'"]


def test_an_excerpt_has_no_part_of_a_secret(new_book, provider, misses, monkeypatch):
    monkeypatch.setenv("TEST_API_KEY", "correct horse battery staple, and more than an excerpt shows")
    new_book()
    execute(provider, chat("Help.", "a"))
    execute(provider, chat("Help.", "correct horse battery staple, and more than an excerpt shows"))
    [line] = misses()
    assert "horse" not in line


def test_a_loop_over_many_runs_reports_a_field_once(book, provider, misses):
    for instructions in ("Help.", "Be brief."):
        for run in "ab":
            execute(provider, chat(instructions, run), run=run)
    assert len(misses()) == 1
