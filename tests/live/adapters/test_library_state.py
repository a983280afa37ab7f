"""The run's variables and files, for the tools of other libraries (`tests/support/stateful_libraries.py`)."""

import asyncio
import functools
import os
import sys
import threading

import pydantic_ai
import pytest
from support import planned_agents
from support.deadlines import DEADLINE
from support.delegation import delegating
from support.planned_agents import gates, log, logged
from support.processes import environment, python, wait_until
from support.stateful_libraries import ask_openai, function_agent, look, note, plan, pydantic_agent, python_plan, recall

from agentbook import (
    Agent,
    AgentbookWarning,
    AnswerInDoubt,
    ConfigError,
    Durable,
    RunHalted,
    ScriptedModel,
    ToolCall,
    journaled,
    journaled_tools,
    python_tool,
    sub_agent,
)
from agentbook.adapters.any_library import matching
from agentbook.adapters.any_library.context import open_blocks

NOTE_A = ToolCall("note", {"text": "a"})
NOTE_B = ToolCall("note", {"text": "b"})
NOTE_C = ToolCall("note", {"text": "c"})
FAILING_NOTE = ToolCall("note", {"text": "bad"})
RECALL = ToolCall("recall", {"text": ""})
LOOK = ToolCall("look", {"text": "x"})
PAY = ToolCall("pay", {"text": "1"})

both = pytest.mark.parametrize("make", [pydantic_agent, function_agent])


@pytest.fixture
def book(new_book):
    planned_agents.reset()
    yield new_book()
    for gate in gates.values():
        gate.set()


def durably(agent, message, *run_id, **options):
    return asyncio.run(agent.run(message, capabilities=[Durable(*run_id, **options)])).output


@both
def test_calls_take_turns_beside_other_calls_and_an_error_changes_nothing(book, make):
    gates["a"] = threading.Event()
    run = book.start(make(), plan([NOTE_A, FAILING_NOTE, NOTE_B, LOOK], [RECALL]), state={"notes": ["start"]})

    wait_until(lambda: logged("look") and logged("note"))
    assert logged("note") == ["note a"]
    gates["a"].set()

    assert run.wait(DEADLINE) == "start a b"
    assert [call.changed for call in run.calls() if call.name == "note"] == [["notes"], [], ["notes"]]


@both
def test_a_kill_inside_a_change_rolls_it_back(book, settings, make):
    message = plan([NOTE_A, NOTE_B], [RECALL])
    start = f"agents.{make.__name__}(), {message!r}, run_id='r', state={{'notes': []}}"
    code = f"import agentbook, support.stateful_libraries as agents; agentbook.open().start({start}).wait()"
    env = environment(settings) | {"DIE_AT_NOTE": "b", "PYTHONPATH": os.pathsep.join(sys.path)}
    with python(code, env=env) as killed:
        assert killed.wait(DEADLINE) in (9, -9)

    run = book.start(make(), message, run_id="r", state={"notes": []})

    assert run.wait(DEADLINE) == "a b"
    assert log == ["note b", "recall"]


@both
def test_a_fork_and_a_try_copy_only_the_calls_that_start_from_an_equal_state(book, make):
    def ask(message):
        log.clear()
        return book.start(make(), message, cell="ask")

    run = ask(plan([NOTE_A, NOTE_B], [RECALL]))
    assert run.wait(DEADLINE) == "a b"
    first = next(call for call in run.calls() if call.name == "note")
    log.clear()

    assert run.fork(at=first.position, value="edited").wait(DEADLINE) == "a b"
    assert log == []
    assert ask(plan([NOTE_C, NOTE_B], [RECALL])).wait(DEADLINE) == "c b"


def test_a_try_finds_an_approved_call_behind_an_earlier_call_of_its_reply(book):
    agent = pydantic_agent([pydantic_ai.Tool(each, requires_approval=True) for each in (note, recall)])
    run = book.start(agent, plan([NOTE_A, RECALL]), run_id="r")
    wait_until(lambda: len(run.pending()) == 2)
    for item in run.pending():
        run.approve(item.subject)
    assert run.wait(DEADLINE) == "noted; a"

    fork = run.fork(at="1.1", value="edited")

    wait_until(lambda: fork.status == "completed" or fork.pending())
    assert fork.pending() == []
    assert fork.wait() == "edited; a"


@both
def test_a_call_waits_for_the_decision_about_an_earlier_one(book, make):
    run = book.start(make([note.with_options(approve=True), recall]), plan([NOTE_A, NOTE_B, RECALL]))

    run.deny(run.pending(DEADLINE)[0].subject)
    wait_until(lambda: ["'b'" in item.prompt or '"b"' in item.prompt for item in run.pending()] == [True])
    assert log == []
    run.approve(run.pending(DEADLINE)[0].subject)

    assert run.wait(DEADLINE).endswith("; noted; b")


@pytest.mark.parametrize("make", [pydantic_agent, functools.partial(function_agent, uses_state=True)])
def test_a_sub_agent_starts_from_its_parents_state_and_returns_its_changes(book, make):
    script = [ToolCall("clerk", {"input": plan([NOTE_A])}), "Done."]
    boss = Agent("boss", model=ScriptedModel(script), tools=[sub_agent("clerk", "Takes notes.", make())])

    run = book.start(boss, "go", state={"notes": ["start"]})

    assert (run.wait(DEADLINE), run.state["notes"]) == ("Done.", ["start", "a"])


def test_a_sub_agent_that_does_not_declare_the_state_is_refused(book):
    script = [ToolCall("clerk", {"input": plan([NOTE_A])}), "Done."]
    boss = Agent("boss", model=ScriptedModel(script), tools=[sub_agent("clerk", "Takes notes.", function_agent())])

    with pytest.raises(RunHalted, match="uses_state=True"):
        book.start(boss, "go").wait(DEADLINE)
    assert log == []


@both
def test_a_conversation_keeps_its_state(book, make):
    run = book.start(make(), plan([NOTE_A]), conversation=True)
    run.wait(DEADLINE)

    run.follow_up(plan([NOTE_B], [RECALL]))

    wait_until(lambda: logged("recall"))
    assert run.wait(DEADLINE) == "a b"


def test_a_call_that_asks_for_an_approval_itself_changes_nothing_until_it_returns(book):
    def careful(ctx: pydantic_ai.RunContext, text: str) -> str:
        ToolCall.state["notes"].append(text)
        if not ctx.tool_call_approved:
            raise pydantic_ai.ApprovalRequired
        return "noted"

    tools = [pydantic_ai.Tool(careful, metadata={"agentbook": {"state_only": True}}), recall]
    message = plan([ToolCall("careful", {"text": "a"})], [RECALL])
    run = book.start(pydantic_agent(tools), message, state={"notes": []})

    run.approve(run.pending(DEADLINE)[0].subject)

    assert run.wait(DEADLINE) == "a"


def test_a_discarded_reply_leaves_no_changes(book):
    def fail_once(ctx, **fields):
        if "failed" not in log:
            log.append("failed")
            raise ValueError("a hook has failed")
        return fields["result"]

    agent = pydantic_agent(capabilities=[pydantic_ai.capabilities.Hooks(after_tool_execute=fail_once)])
    with pytest.raises(ValueError, match="a hook"):
        durably(agent, plan([NOTE_A], [RECALL]), "r", state={"notes": ["start"]})

    assert durably(agent, plan([NOTE_A], [RECALL]), "r") == "start a"
    assert logged("note") == ["note a", "note a"]
    with pytest.warns(AgentbookWarning, match="does not use your changed notes"):
        assert durably(agent, plan([NOTE_A], [RECALL]), "r", state={"notes": []}) == "start a"
    assert book.get("r").state["notes"] == ["start", "a"]


def test_calls_run_by_position_whatever_their_arrival_even_if_one_is_never_made(book, monkeypatch):
    wrapped, recall_ = journaled_tools([note, recall])
    has_arrived = threading.Event()

    @functools.wraps(wrapped)
    def late(text):
        if text == "never":
            return "refused"
        if text == "a":
            assert has_arrived.wait(DEADLINE)
            wait_until(lambda: 2 in matching_turn().results)
        has_arrived.set()
        return wrapped(text)

    def matching_turn():
        return open_blocks[-1].journal._turns.made[-1]

    with journaled("late"):
        assert ask_openai(plan([NOTE_A, NOTE_B], [RECALL]), [late, recall_]) == "a b"
    monkeypatch.setattr(matching, "CATCH_UP_SECONDS", 0.05)
    never_made = ToolCall("note", {"text": "never"})
    with pytest.warns(AgentbookWarning, match="did not come from"), journaled("never"):
        assert ask_openai(plan([never_made, NOTE_B], [RECALL]), [late, recall_]) == "b"


def test_a_block_with_earlier_messages_starts_from_the_state_that_they_have_left(book):
    def cell(message, earlier):
        with journaled("r"):
            return ask_openai(message, messages=earlier)

    history = []
    cell(plan([NOTE_A]), history)

    assert cell(plan([NOTE_B], [RECALL]), [*history]) == "a b"
    assert cell(plan([NOTE_C], [RECALL]), [*history]) == "a c"


def test_an_unsafe_call_is_not_repeated_for_changed_values(book):
    with journaled("r", state={"notes": ["x"]}):
        ask_openai(plan([PAY]))

    with pytest.raises(AnswerInDoubt, match="come from the old ones"), journaled("r", state={"notes": ["y"]}):
        ask_openai(plan([PAY]))
    for keep in (True, False):
        with journaled("r", state={"notes": ["y"]}, keep=keep):
            ask_openai(plan([PAY]))
    with pytest.raises(AnswerInDoubt), journaled("r", state={"notes": ["z"]}):
        ask_openai(plan([PAY]))
    assert log == ["pay 1"]


def test_the_fork_of_a_block_inherits_its_initial_values(book):
    with journaled("r", state={"notes": ["x"]}):
        ask_openai(plan([NOTE_A], [RECALL]))
    fork = book.get("r").fork(at="2.1")

    with journaled(fork.id):
        assert ask_openai(plan([NOTE_A], [RECALL])) == "x a"


def test_an_agent_without_a_run_of_its_own_is_refused_before_its_first_request(book):
    def error_in_tool(agent):
        run = book.start(delegating(agent), "go")
        run.wait()
        return run.calls().find("delegate").error.message

    async def loop():
        async with journaled():
            await asyncio.to_thread(ask_openai, plan([LOOK], [NOTE_A]))

    for agent in (loop, lambda: pydantic_agent().run(plan([LOOK], [NOTE_A]), capabilities=[Durable()])):
        assert "uses the run's state" in error_in_tool(agent)
    unjournaled = pydantic_ai.Tool(note.function, durable=False, metadata={"agentbook": {"state_only": True}})
    with pytest.raises(ConfigError, match="only a journaled call"):
        durably(pydantic_agent([look, unjournaled]), plan([LOOK], [NOTE_A]), "r")
    with pytest.raises(ConfigError, match="only a journaled call"):
        journaled_tools([note])[0]("a")
    assert log == []


@both
def test_the_python_tool_has_its_variables_and_its_approval_and_reports_errors(book, make):
    succeeds = ToolCall("python", {"code": "notes.append('a')"})
    fails = ToolCall("python", {"code": "notes.append('b'); 1 / 0"})
    run = book.start(make([python_tool(notes=["x"]), recall]), plan([succeeds], [fails, RECALL]))

    for number in (1, 2):
        wait_until(lambda number=number: [f"python-{number}" in item.subject for item in run.pending()] == [True])
        run.approve(run.pending(DEADLINE)[0].subject)

    answer = run.wait(DEADLINE)
    assert "ZeroDivisionError" in answer
    assert answer.endswith("; x a b")
    assert make is function_agent or "notes: list" in str(run.calls().find("1.0").request)


def test_the_python_tool_of_a_block_starts_with_its_present_variables(book):
    def cell(*notes):
        with journaled("r"):
            tools = journaled_tools([python_tool(notes=list(notes), approve=False)])
            return ask_openai(python_plan("len(notes)"), tools)

    assert [cell("a"), cell("a", "b")] == ["1", "2"]
    assert durably(pydantic_agent([python_tool(notes=["a"], approve=False)]), python_plan("notes"), "other") == "['a']"
