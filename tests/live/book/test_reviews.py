"""A finished answer that may be out of date asks once, and no code gets it before the decision."""

import pytest
from pydantic_evals import Case, Dataset
from support import planned_agents
from support.planned_agents import log, logged, planned_agent, planned_pydantic_agent
from support.processes import wait_until

import agentbook
from agentbook import AnswerInDoubt, ConfigError, UsageError, tool
from agentbook.base.ids import CELL_REQUEST
from agentbook.book.tries import CurrentCode, TryMessage, next_try

pytestmark = pytest.mark.rule("a-read-in-doubt-asks")


class Shop:
    total = 1200


@pytest.fixture(autouse=True)
def _first_sales():
    planned_agents.reset()
    Shop.total = 1200


def total(text: str) -> str:
    """Sum the sales."""
    log.append(f"read {text}")
    if Shop.total is None:
        raise ConnectionError(f"down since {len(log)}")
    return str(Shop.total)


def started(book, agent, keep=False, **options):
    return book.start(agent, "go", cell="report", keep=keep, **options).wait()


def mapped(book, agent, keep=False, **options):
    return book.map(agent, ["go"], name="report", keep_old=keep, **options)["output"][0]


def evaluated(book, agent, keep=False, **options):
    cases = Dataset(name="report", cases=[Case(inputs="go")])
    return book.evaluate(agent, cases, name="report", live=["mail"], keep_old=keep, **options).cases[0].output


routes = pytest.mark.parametrize("answer", [started, mapped, evaluated])


@routes
@pytest.mark.parametrize("make", [planned_agent, planned_pydantic_agent])
def test_a_change_after_an_effect_asks_once_for_each_result(book, answer, make):
    agent = make("read sales", "mail Ada", read=total)
    assert answer(book, agent) == answer(book, agent) == "1200; sent Ada"
    requests = len(logged("request"))
    Shop.total = 1600
    for _ in range(2):
        with pytest.raises(AnswerInDoubt, match=r"(?s)'1200' → '1600'.*cache=True.*keep(_old)?=True.*reread=True"):
            answer(book, agent)

    assert answer(book, agent, keep=True) == answer(book, agent) == "1200; sent Ada"
    Shop.total = 1700
    with pytest.raises(AnswerInDoubt, match="'1200' → '1700'"):
        answer(book, agent)
    assert len(logged("request")) == requests

    assert answer(book, agent, reread=True) == answer(book, agent) == "1700; sent Ada"
    assert logged("mail") == ["mail Ada"]


@routes
def test_a_read_that_now_fails_asks_once_whatever_its_message(book, answer):
    agent = planned_agent("read sales", read=total)
    answer(book, agent)
    Shop.total = None
    with pytest.raises(AnswerInDoubt, match=r"`read` now fails \(ConnectionError: down since"):
        answer(book, agent)
    assert answer(book, agent, keep=True) == answer(book, agent) == "1200"
    Shop.total = 1600
    assert answer(book, agent) == "1600"


def test_a_try_gives_the_model_the_error_of_a_read_and_not_its_old_result(book):
    started(book, planned_agent("read sales", read=total))
    Shop.total = None
    assert "down since" in started(book, planned_agent("read sales", read=total, style="kind"))


def test_an_earlier_handle_gives_no_answer_while_the_question_is_open(book):
    agent = planned_agent("read sales", "mail Ada", read=total)
    run = book.start(agent, "go", cell="report")
    run.wait()
    for close in ("goes away", "update"):
        Shop.total = 1600
        with pytest.raises(AnswerInDoubt):
            started(book, agent)
        with pytest.raises(AnswerInDoubt, match="1600"):
            run.wait()
        assert book.get("report").wait() == "1200; sent Ada"
        Shop.total = 1200
        started(book, agent, reread=close == "update")
        assert run.wait() == "1200; sent Ada"


def test_a_later_message_that_has_read_the_new_result_does_not_explain_it(book):
    agent = planned_agent("read sales", "mail $", read=total)
    run = book.start(agent, "go", cell="report", conversation=True)
    run.wait()
    Shop.total = 1600
    run.follow_up("more", request_id=f"{CELL_REQUEST}1")
    run.wait()
    with pytest.raises(AnswerInDoubt, match="'1200' → '1600'"):
        started(book, agent, conversation=True)


def test_a_decision_outlasts_a_try_that_copies_its_answer(book):
    agent = planned_agent("read sales", "mail $", read=total)
    run = book.start(agent, "go", cell="report", conversation=True)
    run.wait()
    Shop.total = 1600
    with pytest.raises(AnswerInDoubt):
        started(book, agent, conversation=True)
    started(book, agent, conversation=True, keep=True)
    run.follow_up("more", request_id=f"{CELL_REQUEST}1")
    run.wait()

    code = CurrentCode.of(agent)
    message = TryMessage("more", f"{CELL_REQUEST}1")
    prepared = book.core.service.call(next_try, book.core, run.id, code, ["reread"], message)
    modes = {"conversation": True, "as_try": prepared.as_try}
    book._starter.start(agent, "go", prepared.run_id, None, None, modes, detached=False)
    book.get(prepared.run_id).wait()

    assert started(book, agent, conversation=True) == "1200; sent go"


def test_an_earlier_answer_asks_while_a_later_message_waits_for_an_approval(book):
    agent = planned_agent("$ sales", read=total, approve=True)
    run = book.start(agent, "read", cell="report", conversation=True)
    run.wait()
    run.follow_up("mail", request_id=f"{CELL_REQUEST}1")
    wait_until(run.pending)
    assert book.start(agent, "read", cell="report", conversation=True).wait() == "1200"
    Shop.total = 1600
    with pytest.raises(AnswerInDoubt, match="would replace the later message"):
        book.start(agent, "read", cell="report", conversation=True)


def test_a_process_that_cannot_read_again_asks_unless_nothing_would_be_read(book):
    agent = planned_agent("read sales", read=total)
    cached = planned_agent("search sales", more=[tool(read_only=True, cache=True, name="search")(total)])
    started(book, agent)
    book.start(cached, "go", cell="cached").wait()
    with agentbook.open(settings=book.settings, worker=False) as client:
        for _ in range(2):
            with pytest.raises(AnswerInDoubt, match="worker=False"):
                started(client, agent)
            assert started(client, agent, keep=True) == "1200"
        with pytest.warns(match="Not checked"):
            assert client.start(cached, "go", cell="cached").wait() == "1200"


def test_keep_refuses_another_input(book):
    agent = planned_agent("read $", read=total)
    started(book, agent)
    with pytest.raises(UsageError, match="Remove keep=True"):
        book.start(agent, "another", cell="report", keep=True)


@pytest.mark.parametrize("options", [{"run_id": "report"}, {"cell": "report", "reread": True}])
def test_keep_needs_a_cell_and_excludes_reread(book, options):
    with pytest.raises(ConfigError, match="keep=True needs cell=" if "run_id" in options else "not both"):
        book.start(planned_agent(), "go", keep=True, **options)
