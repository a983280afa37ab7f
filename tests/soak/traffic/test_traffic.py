"""Gives real providers' replies to plain and to started agents, and compares them: `make soak NAME=traffic`."""

import os
import random
import re
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from bs4 import BeautifulSoup
from soak.traffic import agents, recordings
from soak.traffic.agents import FOLLOW_UP, QUESTION
from soak.traffic.recordings import Recording
from soak.traffic.server import FILLER, RecordedServer
from support.providers.server import KEY

import agentbook

RECORDINGS = recordings.load(Path(os.environ["RECORDINGS"]))
STREAMS = [recording for recording in RECORDINGS if recording.is_stream]
assert STREAMS, "RECORDINGS must name a folder with cassettes"


class Kind(NamedTuple):
    """A kind of agent.

    Attributes:
        ask_plainly: holds the same conversation without agentbook, and returns the first answer.
        own_fields: the fields of a request that this kind of agent fills in its own way.
    """

    build: Callable[[Recording], object]
    ask_plainly: Callable[[Recording], str]
    own_fields: tuple[str, ...] = ()


KINDS = {
    "pydantic": Kind(agents.pydantic_agent, agents.ask_pydantic_agent),
    "own": Kind(agents.own_agent, agents.ask_pydantic_agent, ("tools", "prompt_cache_key")),
    "function": Kind(lambda recording: agentbook.FunctionAgent(agents.client_loop(recording)), agents.ask_client_loop),
}

DIFFERENCES = [
    ("own", "tool_use_failed", "Agent sends the same request again, where Pydantic AI tells the model of its mistake"),
    ("own", 'MAX_TOKENS|"finish_reason": "length"', "Agent halts on a truncated reply, which Pydantic AI returns"),
    ("own", r'\A(?![\s\S]*"text")[\s\S]*"inlineData"', "Agent answers with a picture, where Pydantic AI asks again"),
]
"""The known differences: the kind of agent, a pattern in the reply, and the reason. Each such reply must differ."""


@pytest.fixture(scope="module")
def server():
    server = RecordedServer()
    keys = dict.fromkeys(("GROQ_API_KEY", "MISTRAL_API_KEY", "DEEPSEEK_API_KEY", "CEREBRAS_API_KEY"), KEY)
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.endswith("_BASE_URL")]:
            patch.delenv(name)
        for name, value in (server.real_hosts | keys).items():
            patch.setenv(name, value)
        yield server
    server.close()


def plain_answer(server: RecordedServer, kind: Kind, recording: Recording) -> str:
    server.play(recording)
    try:
        return kind.ask_plainly(recording)
    except Exception as error:
        if not server.requests:
            raise  # a fault of this setup must not skip every case
        pytest.skip(f"the plain program fails too, with {type(error).__name__}")


def differences(plain: object, started: object, path: str = "") -> Iterator[str]:
    if isinstance(plain, dict) and isinstance(started, dict):
        for name in {**plain, **started}:
            yield from differences(plain.get(name, "absent"), started.get(name, "absent"), f"{path}.{name}")
    elif isinstance(plain, list) and isinstance(started, list):
        if len(plain) != len(started):
            yield f"{path}: {len(plain)} items, but {len(started)}"
        for index, pair in enumerate(zip(plain, started, strict=False)):
            yield from differences(*pair, f"{path}[{index}]")
    elif plain != started and not all(str(value).startswith("pyd_ai_") for value in (plain, started)):  # a random id
        yield f"{path}: {plain!r:.150}, but {started!r:.150}"


def without(fields: tuple[str, ...], requests: list[dict]) -> list[dict]:
    return [{name: value for name, value in request.items() if name not in fields} for request in requests]


def letters(text: str) -> str:
    return re.sub("[^A-Za-z]", "", text)


def check_shown_once(answer: str, run: agentbook.Run) -> None:
    """Check that the chat has the longest phrase of an answer as often as the answer itself does."""
    phrase = letters(max(re.findall("[A-Za-z ]*", answer), key=len))
    if len(phrase) < 20:
        return  # a link or a title may have it too
    page = BeautifulSoup(run.chat._repr_mimebundle_()["text/html"], "html.parser")
    for sources in page.select(".ab-sources"):
        sources.extract()
    said = "".join(entry.get_text() for entry in page.select(".ab-entry.ab-agent"))  # without the reasoning
    assert letters(said).count(phrase) == letters(answer).count(phrase)


def cases(chosen: list[Recording]) -> Iterator[object]:
    for recording in chosen:
        for kind in KINDS:
            if kind == "own" and recording.uses_provider_features:
                continue  # `Agent` never sends such a request
            known = (reason for of, pattern, reason in DIFFERENCES if of == kind and re.search(pattern, recording.body))
            marks = [pytest.mark.xfail(reason=reason, raises=(AssertionError, agentbook.RunHalted)) for reason in known]
            yield pytest.param(recording, KINDS[kind], id=f"{kind}-{recording.name}", marks=marks)


@pytest.mark.parametrize(("recording", "kind"), list(cases(RECORDINGS)))
def test_a_started_agent_does_what_the_plain_one_does(book, server, recording, kind):
    answer = plain_answer(server, kind, recording)
    expected = without(kind.own_fields, server.requests)

    server.play(recording)
    agent = kind.build(recording)
    cell = uuid.uuid4().hex
    run = book.start(agent, QUESTION, cell=cell, conversation=True)
    assert run.wait() == answer
    if isinstance(answer, str):
        check_shown_once(answer, run)
    run.follow_up(FOLLOW_UP)
    last_answer = run.wait()
    assert list(differences(expected, without(kind.own_fields, server.requests))) == []

    server.play(None)
    for reread in (False, True):  # an update executes the agent again, with the recorded replies
        again = book.start(agent, QUESTION, cell=cell, conversation=True, reread=reread)
        assert again.wait() in (answer, last_answer)
        assert server.requests == []


@pytest.mark.parametrize("politely", [False, True], ids=["dropped", "ended"])
@pytest.mark.parametrize("kind", ["pydantic", "own"])
@pytest.mark.parametrize("recording", STREAMS, ids=lambda recording: recording.name)
def test_a_stream_that_is_cut_at_a_random_byte_is_requested_again(book, server, recording, kind, politely):
    agent = KINDS[kind].build(recording)
    plain_answer(server, KINDS[kind], recording)  # skips a stream that fails even if it is complete
    server.play(recording)
    complete = book.start(agent, QUESTION).wait()

    seed = f"{os.environ.get('SEED', 0)} {recording.name} {kind} {politely}"
    cut_at = random.Random(seed).randrange(len(recording.body.encode()))
    server.play(recording, cut_at=cut_at, politely=politely)
    # The answer is complete if the cut has removed only what follows it, such as the usage.
    assert book.start(agent, QUESTION).wait() in (FILLER, complete), f"cut at byte {cut_at}"
