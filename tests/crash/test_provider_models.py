"""A provider is asked by processes that are killed: its own count says what was sent again, and what was not."""

import signal
import time
from datetime import datetime, timedelta

import pytest
from soak.faults import pydantic_ai_kills
from support.agents import provided
from support.agents.ledger import Ledger
from support.agents.program import SLOW_TO_LOAD
from support.commands import preloaded
from support.deadlines import DEADLINE
from support.providers.script import Answer, Call, Held, Refusal

from agentbook import crashlab
from agentbook.agents.worker import agent_loop
from agentbook.base.failpoints import MODEL_FAILPOINTS, TURN_FAILPOINTS
from agentbook.crashlab import Fault

BOTH = Answer("I see to it.", (Call("search", {"q": "ada"}), Call("refund", {"order": 42})))
FAILPOINTS = [*TURN_FAILPOINTS, *MODEL_FAILPOINTS]


@pytest.fixture(scope="module", autouse=True)
def _loaded():
    # Each victim would take seconds to load these.
    with preloaded("agentbook.models.provider_client", *SLOW_TO_LOAD):
        yield


@pytest.fixture
def server(provider, monkeypatch, tmp_path):
    monkeypatch.setenv("LEDGER", str(tmp_path / "ledger"))
    provider.say(BOTH, lambda results: Answer(" / ".join(each[:80] for each in results)))
    return provider


@pytest.fixture
def ledger(server, tmp_path):
    return Ledger(tmp_path / "ledger")


def victim(settings, run, fault=None, agent="agent", engine=True, **environment):
    return crashlab.holder(
        f"support.agents.provided:{agent}",
        settings=settings,
        fault=fault,
        start=run,
        input=run,
        engine=engine,
        environment=environment,
    )


def kinds(book, run):
    return [record.kind for record in book.get(run).journal()]


@pytest.mark.rule("an-interrupted-model-request-is-sent-again")
def test_at_each_kill_point_only_a_request_without_its_answer_is_sent_again(settings, new_book, server, ledger):
    apart = settings.replace(namespace=f"{settings.namespace}e")  # an engine dies there, which may be any run's
    victims = {
        failpoint: victim(
            apart if failpoint == "after_save" else settings,
            failpoint,
            Fault(failpoint, iteration=0),
            failpoint,
            failpoint == "after_save",
            BULK="300000" if failpoint == "after_spill" else "0",
        )
        for failpoint in FAILPOINTS
    }
    assert {each: child.wait(DEADLINE) for each, child in victims.items()} == dict.fromkeys(FAILPOINTS, -signal.SIGKILL)
    for child in victims.values():
        child.end()
    asked = {failpoint: server.replies_of(failpoint) for failpoint in FAILPOINTS}
    unasked = ("before_claim", "after_claim")
    assert asked == {failpoint: [] if failpoint in unasked else [0] for failpoint in FAILPOINTS}

    book, other = new_book(), new_book(namespace=apart.namespace)
    book.register(*(provided.of_failpoint[failpoint] for failpoint in FAILPOINTS))
    other.register(provided.of_failpoint["after_save"])
    answers = {each: (other if each == "after_save" else book).get(each).wait() for each in FAILPOINTS}
    assert {failpoint: server.replies_of(failpoint) for failpoint in FAILPOINTS} == {
        failpoint: [0, 0, 1] if failpoint == "inside_model" else [0, 1] for failpoint in FAILPOINTS
    }
    assert all("order of ada" in answer for answer in answers.values())
    refunds = [entry.key for entry in ledger.entries() if entry.name == "refund"]
    assert len(refunds) == len(set(refunds))


def test_a_kill_in_the_middle_of_an_answer_sends_the_request_again(settings, new_book, server):
    held = Held(BOTH, after=3)
    server.say(held, BOTH, Answer("Done."))
    with victim(settings, "mid") as child:
        assert held.reached.wait(DEADLINE)
        child.kill()
        assert child.wait(DEADLINE) == -signal.SIGKILL
    held.released.set()
    book = new_book()
    assert kinds(book, "mid") == ["claim"]
    assert server.replies() == [0]
    book.register(provided.agent)
    assert book.get("mid").wait() == "Done."
    assert server.replies() == [0, 0, 1]


def test_a_kill_in_the_pause_between_two_requests_leaves_the_rest_of_the_pause_to_the_successor(
    settings, new_book, server, clock, monkeypatch
):
    pause, rest = 4.0, 0.25
    server.say(Refusal(429, retry_after=pause), Answer("Done."))
    with victim(settings, "paused", Fault("after_append", tool="model.failed")) as child:
        assert child.wait(DEADLINE) == -signal.SIGKILL
    assert server.replies() == [0]

    backoffs, remaining_backoff = [], agent_loop._remaining_backoff

    def noted(*arguments):
        seconds = remaining_backoff(*arguments)
        backoffs.append((time.monotonic(), seconds))
        return seconds

    monkeypatch.setattr(agent_loop, "_remaining_backoff", noted)
    book = new_book(clock=clock)
    run = book.get("paused")
    retry_at = datetime.fromisoformat(run.journal()[-1].again)
    assert retry_at >= datetime.fromisoformat(run.journal()[0].at) + timedelta(seconds=pause)
    clock.set(retry_at - timedelta(seconds=rest))
    book.register(provided.agent)
    assert run.wait() == "Done."
    [(began, seconds)] = backoffs
    _, second = server.asked
    assert seconds == rest
    assert second.at - began >= rest
    assert kinds(book, "paused") == ["claim", "model.failed", "claim", "model", "commit"]


def test_a_kill_between_two_parallel_tools_repeats_neither_them_nor_the_request(settings, new_book, server, ledger):
    with victim(settings, "between", Fault("after_result", tool="search"), WAITS="1") as child:
        assert child.wait(DEADLINE) == -signal.SIGKILL
    assert [ledger.count(name) for name in ("search", "refund")] == [1, 1]
    book = new_book()
    assert kinds(book, "between").count("tool.result") == 1
    book.register(provided.agent)
    answer = book.get("between").wait()
    assert answer.startswith("order of ada / Outcome unknown: this call may have taken effect")
    assert server.replies() == [0, 1]
    assert [ledger.count(name) for name in ("search", "refund")] == [1, 1]


@pytest.mark.parametrize("way", ["script", "worker"])
def test_an_agent_of_pydantic_ai_that_is_killed_at_random_pays_nothing_twice(book, provider, tmp_path, way):
    pydantic_ai_kills.storm(book, provider, tmp_path, kills=1, seed=0, ways=[way])
