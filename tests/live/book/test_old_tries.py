"""Only a cell's last tries keep their variables. Dropping the others repeats no effect and no model request."""

import asyncio
import random
import threading
from datetime import timedelta

import pytest
from support import planned_agents
from support.deadlines import DEADLINE
from support.planned_agents import log, logged, planned_agent
from support.stateful_agents import stored_bytes
from support.stateful_libraries import function_agent, next_calls, pydantic_agent, python_plan

from agentbook import Agent, ToolCall, python_tool, tool
from agentbook.base import failpoints
from agentbook.base.errors import JournalTruncated, JournalUnavailable
from agentbook.testing import assert_replays

SIZE = 200_000


def table_of(seed):
    return random.Random(seed).randbytes(SIZE)


def select(text: str, *, call: ToolCall) -> str:
    """Replace the table."""
    log.append(f"select {text}")
    call.state["table"] = table_of(None if text == "random" else text)
    return call.state["table"][:4].hex()


def analyst(*plan, helper=None, **options):
    return planned_agent(*plan, helper=helper, more=[tool(state_only=True, **options)(select)])


def coder(tools):
    async def model(request):
        return next_calls(request.messages[0].content, request.replies) or request.messages[-1].output

    return Agent("coder", model=model, tools=tools)


@pytest.fixture
def book(new_book):
    planned_agents.reset()
    yield new_book()
    failpoints.set_hook(None)


def tried(book, agent, *texts, approves=False, **options):
    """Run a cell once with each text, and return its last try."""

    async def cleaned_up():
        await asyncio.gather(*book.core.cleanups)

    for text in texts:
        run = book.start(agent, text, cell="ask", **options)
        if approves:
            run.approve(run.pending(DEADLINE)[0].subject)
        run.wait(DEADLINE)
        book.core.service.call(cleaned_up)
    return run


def tables(book):
    return stored_bytes(book) // SIZE


@pytest.mark.rule("old-tries-drop-only-variables")
def test_only_the_last_tries_keep_their_variables(book, new_book, tmp_path):
    agent = analyst("select $")
    records = tried(book, agent, "a").journal()
    tried(book, agent, *"bcdef")

    assert tables(book) == 3
    other = new_book()  # it has no value in its memory
    assert [other.get(f"ask--try{n}").state["table"] for n in (4, 5, 6)] == [table_of(text) for text in "def"]
    old = other.get("ask")
    for read in (lambda: old.state["table"], lambda: old.fork(code=agent), lambda: old.export(tmp_path / "a.jsonl")):
        with pytest.raises(JournalTruncated, match="of run ask were dropped, because only the last 3 tries"):
            read()
    assert old.journal() == records
    assert_replays(old, agent)
    assert "select" in old.export(tmp_path / "a.html").read_text()

    log.clear()
    tried(book, agent, "a")
    assert log == ["select a"]
    assert other.get("ask--try7").state["table"] == table_of("a")

    book.prune(timedelta(0))
    assert stored_bytes(book) == 0


@pytest.mark.parametrize("make", [coder, pydantic_agent, function_agent])
def test_an_undo_executes_only_dropped_code_again_and_keeps_its_recorded_result(book, new_book, make):
    def plan(seed):
        imports = "import random, time"
        work = "time.sleep(0.05); print(time.time())"
        return python_plan(f"{imports}; table = random.Random('{seed}').randbytes({SIZE}); {work}", "len(table)")

    def executed(run):
        return [call.position for call in run.calls() if call.kind in ("model", "tool") and not call.is_copied]

    agent = make([python_tool(approve=False)])
    tried(book, agent, *map(plan, "abcd"))

    assert executed(tried(book, agent, plan("c"))) == []
    undone = tried(book, agent, plan("a"))
    assert executed(undone) == ["1.1"]
    assert next(call for call in undone.calls() if call.position == "1.1").ms >= 50
    assert new_book().get(undone.id).state["table"] == table_of("a")
    assert tables(book) == 3


@pytest.mark.parametrize("make", [coder, pydantic_agent])
@pytest.mark.parametrize("is_edited", [False, True])
def test_dropped_code_needs_its_approval_again(book, make, is_edited):
    plans = [python_plan(f"table=b'{text}'*{SIZE};print(__import__('time').time())") for text in "abcd"]
    agent = make([python_tool()])
    first = tried(book, agent, plans[0], approves=True)
    tried(book, agent, *plans[1:], approves=True)

    undone = book.start(agent, plans[0], cell="ask")
    edit = {"arguments": {"code": f"table=b'a'*{SIZE};print('edited')"}} if is_edited else {}
    undone.approve(undone.pending(DEADLINE)[0].subject, **edit)

    assert ("\nedited\n" if is_edited else first.wait()) in undone.wait(DEADLINE)


@pytest.mark.rule("old-tries-drop-only-variables")
def test_the_values_that_led_to_an_effect_stay(book, new_book):
    agent = analyst("select random", "mail a")
    table = tried(book, agent, "go").state["table"]
    tried(book, analyst("select $"), *"abcd")

    assert tables(book) == 4
    assert new_book().get("ask").state["table"] == table


def test_a_cached_tool_is_never_executed_again(book):
    tried(book, analyst("select $", cache=True), *"abcdea")
    assert logged("select a") == ["select a"]


def test_a_fork_and_another_cell_keep_their_values(book, new_book):
    agent = analyst("select $")
    fork = tried(book, agent, "a").fork(at="2.0", code=agent)
    fork.wait(DEADLINE)
    book.start(agent, "b", cell="other").wait(DEADLINE)
    tried(book, agent, *"bcdef")

    other = new_book()
    assert [other.get(run).state["table"] for run in (fork.id, "other")] == [table_of("a"), table_of("b")]
    assert tables(book) == 5


def test_old_initial_values_and_those_of_sub_agents_are_dropped(book, new_book, tmp_path):
    agent = analyst("helper $", helper=analyst("select $"))
    for text in "abcde":
        tried(book, agent, text, state={"./data": table_of(text * 2)})

    assert tables(book) == 6
    new_book().get("ask--try3").export(tmp_path / "whole.jsonl")


def test_a_try_starts_from_an_old_one_if_the_newer_ones_are_purged(book, new_book):
    agent = analyst("select $")
    tried(book, agent, *"abcde")
    for number in (3, 4, 5):
        book.purge(f"ask--try{number}")
    book.close()
    log.clear()

    assert tried(new_book(), agent, "b").state["table"] == table_of("b")
    assert log == ["select b"]


def test_a_run_that_starts_during_a_drop_keeps_the_same_value(book, new_book):
    agent = analyst("select $")
    tried(book, agent, *"abc")
    other = new_book()
    reached, resumed = threading.Event(), threading.Event()

    def stall(point):
        if point.name == "before_sweep":
            reached.set()
            assert resumed.wait(DEADLINE)

    failpoints.set_hook(stall)
    starting = threading.Thread(target=tried, args=(book, agent, "d"))
    starting.start()
    assert reached.wait(DEADLINE)
    run = other.start(analyst(), "go", state={"table": table_of("a")})
    resumed.set()
    starting.join()

    assert new_book().get(run.id).state["table"] == table_of("a")


def test_the_next_try_completes_an_interrupted_drop(book):
    def fail(point):
        if point.name == "before_sweep":
            raise JournalUnavailable("the server has gone")

    agent = analyst("select $")
    failpoints.set_hook(fail)
    tried(book, agent, *"abcd")
    assert tables(book) == 4
    failpoints.set_hook(None)

    tried(book, agent, "e")
    assert tables(book) == 3
