"""Which fields identify a block's request, and what the user is told when an execution misses the journal."""

import re
import uuid
from contextlib import closing
from pathlib import Path

import openai
import pytest
from providers.script import Answer
from providers.server import ModelServer
from support.library_loops import Setup

from agentbook import FunctionAgent, journaled
from agentbook.adapters.any_library.routes import IGNORED_FIELDS

REFERENCE = Path(__file__).parents[3] / "docs/reference/journaled-requests.md"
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
