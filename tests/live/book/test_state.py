"""A run's variables and files follow its journal: only a recorded outcome changes them."""

import asyncio
import os
import threading

import pytest
from support import planned_agents
from support.deadlines import DEADLINE
from support.planned_agents import gates, log, logged, planned_agent
from support.processes import wait_until
from support.stateful_agents import note, note_taker, recall, stored_digests

import agentbook
from agentbook import (
    Agent,
    AgentbookWarning,
    ConfigError,
    RetryPolicy,
    ScriptedModel,
    ToolCall,
    UsageError,
    ValueNotJournalable,
    tool,
    workflow,
)
from agentbook.base.edited_parts import EditedPart
from agentbook.base.state.values import digest_of
from agentbook.book.proofs.keys import create_key
from agentbook.jetstream.client.shared_objects import SharedObjects


@pytest.fixture
def book(new_book):
    planned_agents.reset()
    yield new_book()
    for gate in gates.values():
        gate.set()


def finished(book, agent, **options):
    run = book.start(agent, "go", **options)
    run.wait(DEADLINE)
    return run


def single(function, **options):
    """Return an agent that calls one tool, and answers with its result or error."""
    declared = tool(name="act", **(options or {"state_only": True}))(function)

    def answer(request):
        last = request.messages[-1]
        return str(last.output or last.error or last.interrupted)

    return Agent("single", model=ScriptedModel([ToolCall("act"), answer]), tools=[declared])


def test_each_position_has_its_state_and_a_failed_call_changes_nothing(book):
    mine = ["start"]

    run = finished(book, note_taker("note a", "note bad", "note b", "recall"), state={"notes": mine})

    assert run.wait().endswith("start a b")
    assert [run.state_at(f"{turn}.1")["notes"][1:] for turn in (1, 2, 3)] == [["a"], ["a"], ["a", "b"]]
    assert dict(run.state_at("1.0")) == {"notes": ["start"]}
    assert [call.changed for call in run.calls() if call.kind == "tool"] == [["notes"], [], ["notes"], []]
    assert mine == ["start"]
    assert run.check()


def test_calls_that_use_the_state_run_in_order_and_others_beside_them(book):
    gates["a"] = threading.Event()
    run = book.start(note_taker("note a + note b + mail c + recall"), "go")

    wait_until(lambda: logged("mail") and logged("note"))
    assert logged("note") == ["note a"]
    gates["a"].set()

    assert run.wait(DEADLINE) == "noted; noted; sent c; a b"


def test_a_new_attempt_starts_from_the_state_before_its_turn(book):
    @tool(replay="unsafe", state=True)
    def pay(text: str) -> str:
        log.append("pay")
        ToolCall.state["paid"] = ToolCall.state.get("paid", 0) + 1
        return "paid"

    @tool(read_only=True)
    async def hang(text: str) -> str:
        if "hung" not in log:
            log.append("hung")
            await asyncio.Event().wait()
        return "free"

    plan = note_taker("note a", "note b + pay + hang", "recall", more=[pay, hang])
    options = {"timeout": 3, "retry": RetryPolicy(max_attempts=2)}
    run = book.start(
        Agent("clerk", model=plan.model, tools=plan.tools, instructions=plan.instructions, **options), "go"
    )

    assert run.wait(DEADLINE).endswith("a b")
    assert logged("note") == ["note a", "note b", "note b"]
    assert logged("pay") == ["pay"]
    assert run.state["paid"] == 1


def test_another_process_reads_the_state_from_the_store(book, new_book):
    run = finished(book, note_taker("note a"), state={"big": bytes(range(256)) * 2000, "./a/b.txt": b""})

    other = new_book(namespace=book.settings.namespace).get(run.id)

    assert dict(other.state) == {"./a/b.txt": b"", "big": bytes(range(256)) * 2000, "notes": ["a"]}


def test_a_sub_agent_starts_from_its_parents_state_and_returns_its_changes(book):
    boss = note_taker("note a", "helper x + helper y", "recall", helper=note_taker("note $", "recall"))

    run = finished(book, boss)

    assert run.wait() == "noted; noted; a x; noted; a x y; a x y"
    assert run.state_at("2.2/1.0")["notes"] == ["a", "x"]
    assert run.calls().find("2.2").changed == ["notes"]


def test_a_fork_reuses_a_call_only_if_it_starts_from_an_equal_state(book):
    agent = note_taker("note a", "note b + recall")
    run = finished(book, agent, state={"notes": ["start"]})
    log.clear()

    same = run.fork(at="1.1", value="edited", code=agent)
    assert same.wait(DEADLINE) == "edited; noted; start a b"
    assert logged("note") + logged("recall") == []

    other = run.fork(at="1.0", value=ToolCall("note", {"text": "z"}), code=agent)
    assert other.wait(DEADLINE).endswith("start z b")


@pytest.mark.parametrize(("cache", "run_again"), [(True, []), (False, ["note a", "note b", "recall"])])
def test_other_initial_values_start_a_try_and_equal_ones_do_not(book, cache, run_again):
    tools = [tool(state_only=True, cache=cache)(declared.function) for declared in (note, recall)]

    def start(*notes):
        agent = planned_agent("note a + note b", "recall", more=tools)
        return finished(book, agent, cell="ask", state={"notes": list(notes)})

    start("old")
    assert start("old").id == "ask"
    second = start("new")
    assert (second.id, second.wait()) == ("ask--try2", "noted; noted; new a b")
    assert book.core.snapshot_of(second.id).as_try.changes == [EditedPart("variable", "notes")]
    log.clear()

    undone = start("old")
    book.purge("ask")
    book.purge(second.id)

    assert log == run_again
    assert book.get(undone.id).state["notes"] == ["old", "a", "b"]


def test_an_existing_run_keeps_its_state_and_warns(book):
    agent = note_taker("recall")
    finished(book, agent, run_id="one", state={"notes": ["old"], "n": 1})

    with pytest.warns(AgentbookWarning, match="does not use your changed notes\\."):
        again = finished(book, agent, run_id="one", state={"notes": ["new"], "n": 1})

    assert again.state["notes"] == ["old"]


def test_a_purge_removes_the_values_that_no_other_run_uses(book):
    agent = note_taker("note $")
    first = book.start(agent, "a", state={"shared": b"x" * 300_000})
    first.wait(DEADLINE)
    of_first = stored_digests(book)
    second = book.start(agent, "b", state={"shared": b"x" * 300_000})
    second.wait(DEADLINE)
    both = stored_digests(book)
    assert len(both - of_first) == 1

    book.purge(second.id)
    assert stored_digests(book) == of_first
    fork = first.fork(code=agent, at="1.1")
    fork.wait(DEADLINE)
    book.purge(first.id)
    assert stored_digests(book) == of_first
    book.purge(fork.id)
    assert stored_digests(book) == set()


def test_hidden_files_and_books_are_taken_only_by_name_and_then_survive_a_checkout(book, tmp_path):
    repo = tmp_path / "repo"
    for name in ("a/token", "a/.env", ".aws/credentials", ".flake8"):
        (repo / name).parent.mkdir(parents=True, exist_ok=True)
        (repo / name).write_text("text")
    create_key(agentbook.Settings(dir=repo / "remote"))
    with agentbook.open(settings=agentbook.Settings(dir=repo / "store", server_grace=0.1)):
        state = agentbook.files(repo) | agentbook.files(repo / ".flake8")

    def edit() -> str:
        with ToolCall.state.checkout() as folder:
            (folder / ".new").touch()
        return "edited"

    assert set(state) == {"./a/token", "./.flake8"}
    assert set(finished(book, single(edit), state=state).state) == {*state, "./.new"}


def test_files_are_changed_in_a_copy(book, tmp_path):
    (tmp_path / "repo/.git").mkdir(parents=True)
    for name in ("keep.txt", "drop.txt", ".git/config"):
        (tmp_path / "repo" / name).write_text("old")

    def edit() -> str:
        with ToolCall.state.checkout() as folder:
            (folder / "drop.txt").unlink()
            (folder / "new").mkdir()
            (folder / "new/file.txt").write_text("new")
        return "edited"

    run = finished(book, single(edit), state=agentbook.files(tmp_path / "repo"))

    saved = run.state.save(tmp_path / "out")
    assert agentbook.files(saved) == {"./keep.txt": b"old", "./new/file.txt": b"new"}
    assert agentbook.files(tmp_path / "repo") == {"./keep.txt": b"old", "./drop.txt": b"old"}
    with pytest.raises(UsageError, match="not an empty folder"):
        run.state.save(tmp_path / "repo")


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("lock", threading.Lock(), "not serializable"),
        ("key", "Bearer hunter2hunter2", "contains the secret PASSWORD"),
        ("./text.txt", "text", "must be bytes"),
        ("./../outside", b"", "plain path"),
        ("./a\0b", b"", "printable"),
        ("./.git/hooks/pre-commit", b"", "plain path"),
    ],
)
def test_a_value_that_cannot_be_stored_leaves_the_state_as_it_was(book, name, value, message):
    book.core.redactor.add("hunter2hunter2", "PASSWORD")

    def act() -> str:
        ToolCall.state["n"] = 2
        ToolCall.state[name] = value
        return "done"

    run = finished(book, single(act), state={"n": 1})

    assert message in run.wait()
    assert dict(run.state) == {"n": 1}
    with pytest.raises(ValueNotJournalable, match=message):
        book.start(single(act), "go", state={name: value})


def test_an_unsafe_call_whose_changes_cannot_be_stored_is_unknown_and_not_failed(book):
    def act() -> str:
        ToolCall.state["lock"] = threading.Lock()
        return "paid"

    run = finished(book, single(act, replay="unsafe", state=True))

    assert run.calls().find("act").status == "unknown"


def test_only_a_tool_that_declares_the_state_has_it(book):
    def undeclared() -> str:
        return str(ToolCall.state)

    async def in_step(*, call: ToolCall) -> str:
        return await call.step("inner", undeclared, replay="safe")

    for agent in (single(undeclared, read_only=True), single(in_step)):
        assert "only in a running tool that declares it" in finished(book, agent).wait()


def test_a_workflow_refuses_the_state(book):
    @workflow()
    async def delegate(run, message):
        return await run.agent("ask", note_taker("note a"), message)

    @workflow()
    async def direct(run, message):
        return await run.step("note", note, message)

    with pytest.raises(ConfigError, match="state= needs an agent"):
        book.start(direct, "go", state={"n": 1})
    for flow in (delegate, direct):
        with pytest.raises(agentbook.AgentbookError, match="run's variables and files"):
            book.start(flow, "go").wait(DEADLINE)
    assert finished(book, planned_agent()).state == {}


def test_an_object_of_several_chunks_is_read_back(book):
    shared = SharedObjects(book.core.connection)
    data = os.urandom(1_300_001)
    digest = digest_of(data)

    async def read(_):
        return data

    book.core.service.call(lambda: shared.keep("owner", [digest], read))
    assert book.core.service.call(lambda: shared.get(digest)) == data
    book.core.service.call(lambda: shared.release("owner"))
