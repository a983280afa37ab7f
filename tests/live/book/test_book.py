"""A book from a script, a thread and an async test: starting, attaching, listing; never on its own loops."""

import asyncio
import gc
import os
import signal
import threading
from pathlib import Path

import pandas as pd
import pytest
from support.deadlines import DEADLINE, NEVER
from support.processes import environment, python, suspend, wait_until
from support.reasons import raises_reason

import agentbook
from agentbook import Agent, ScriptedModel, ToolCall, tool
from agentbook.base.errors import ConfigError, OperationRejected, RunNotFound, UsageError, ValueNotJournalable
from agentbook.book import Run
from agentbook.crashlab.processes import another_empty_book, discard_empty_book, empty_book, where

HELLO = "Hello."


def greeter(*replies, **more):
    return Agent("greeter", model=ScriptedModel(replies or [HELLO]), **more)


def test_a_script_starts_a_run_and_waits(book):
    run = book.start(greeter(), "hi")
    assert run.wait() == HELLO
    assert run.status == "completed"
    result = run.result()
    assert (result.output, result.turns, result.ran, result.replayed) == (HELLO, 1, 1, 0)


def test_a_thread_starts_a_run_and_waits(book):
    answers = []
    threads = [
        threading.Thread(target=lambda: answers.append(book.start(greeter(), "hi").wait(DEADLINE))) for _ in range(8)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert answers == [HELLO] * 8


def test_an_agent_is_registered_twice_at_once_and_served_once(book):
    async def both():
        await asyncio.gather(*(book.core.worker.register(greeter()) for _ in range(2)))
        return [task.get_name() for task in asyncio.all_tasks() if task.get_name().startswith("pull ")]

    assert book.core.service.submit(both()).result(DEADLINE) == ["pull greeter"]
    assert book.status()["types"] == ["greeter"]
    assert book.start(greeter(), "hi").wait() == HELLO


def test_a_wait_until_something_unknown_is_refused_and_does_not_hang(book):
    with pytest.raises(UsageError, match="Invalid until='waiting'"):
        book.start(greeter(), run_id="r").wait(until="waiting")


@pytest.mark.anyio
async def test_an_async_function_awaits_runs(book):
    runs = [book.start(greeter(), number) for number in range(3)]
    assert await asyncio.gather(*runs) == [HELLO] * 3
    assert await runs[0] == HELLO


@pytest.mark.anyio
async def test_async_code_goes_on_while_runs_are_started(own_server):
    settings = own_server.settings.replace(namespace="many", ack_wait=NEVER, append_deadline=NEVER)
    async with agentbook.open(own_server.target.url, settings=settings) as book:
        book.register(greeter())
        suspend(own_server.pid)
        # A start that blocks this loop hangs the test.
        starts = [asyncio.create_task(book.astart(greeter(), number, run_id=f"r{number}")) for number in range(3)]
        await asyncio.sleep(0)
        assert not any(start.done() for start in starts)
        os.kill(own_server.pid, signal.SIGCONT)
        runs = await asyncio.gather(*starts)
        assert await asyncio.gather(*runs) == [HELLO] * 3
        assert await (await book.astart(greeter(), 0, run_id="r0")) == HELLO, "it attaches, as start does"
        with raises_reason(OperationRejected, "run_conflict", match="r0"):
            await book.astart(greeter(), 1, run_id="r0")


@pytest.mark.anyio
async def test_a_cancelled_start_leaves_no_orphaned_run(book):
    book.register(greeter())
    for number in range(40):
        start = asyncio.create_task(book.astart(greeter(), number, run_id=f"r{number}"))
        await asyncio.sleep(number * 0.0001)
        start.cancel()
        await asyncio.wait([start])
    await asyncio.to_thread(wait_until, lambda: {run.status for run in book.runs()} == {"completed"})


def test_an_async_tool_starts_an_agent_that_is_new_to_the_book(book):
    @tool(replay="safe")
    async def ask() -> str:
        """Ask another agent."""
        return await (await book.astart(Agent("other", model=ScriptedModel(["I know."])), "hi", run_id="other"))

    boss = Agent("boss", model=ScriptedModel([ToolCall("ask"), HELLO]), tools=[ask])
    assert book.start(boss, "hi").wait() == HELLO
    assert book.get("other").wait() == "I know."


def test_a_run_whose_process_died_after_taking_its_task_resumes_immediately(new_book):
    book = new_book(ack_wait=NEVER)
    code = """
import agentbook
from agentbook import Agent, ScriptedModel, crashlab
book = agentbook.open()
with crashlab.crash("before_claim"):
    book.start(Agent("greeter", model=ScriptedModel(["Hello."])), "hi", run_id="r").wait()
"""
    with python(code, env=environment(book.settings)) as child:
        assert child.wait() == -signal.SIGKILL
    assert book.get("r").journal() == [], "it died before its claim"
    assert book.start(greeter(), "hi", run_id="r").wait() == HELLO


@pytest.mark.anyio
async def test_a_book_is_an_async_context_manager(agentbook_settings, new_book):
    async with agentbook.open(settings=agentbook_settings) as book:
        assert await book.start(greeter(), "hi", run_id="r") == HELLO
    assert new_book().get("r").status == "completed"


def test_an_abandoned_wait_does_not_stop_the_run(book):
    gate = threading.Event()

    @tool(replay="safe")
    def hold() -> str:
        """Wait for the test."""
        assert gate.wait(DEADLINE)
        return "held"

    run = book.start(greeter(ToolCall("hold"), HELLO, tools=[hold]), "hi")
    with pytest.raises(TimeoutError, match="it continues"):
        run.wait(0.05)
    gate.set()
    assert run.wait() == HELLO


class Calls:
    """Every public synchronous call of a book and a run, and whether it needs one of the book's loops."""

    def __init__(self, book, run):
        results = pd.DataFrame([{"input": "hi", "output": None, "status": "completed", "error": None, "run": run.id}])
        results = results.assign(tokens=None, cost=None, seconds=None)
        self.book = {
            "start": lambda: book.start(greeter(), "other", run_id="other"),
            "map": lambda: book.map(greeter(), ["other"], name="other"),
            "evaluate": lambda: book.evaluate(greeter(), None, name="other"),
            "export": lambda: book.export(results, Path(book.settings.dir) / "results.html"),
            "register": lambda: book.register(greeter()),
            "resume_all": book.resume_all,
            "unregister": lambda: book.unregister(greeter()),
            "attach": lambda: book.attach(run.id),
            "get": lambda: book.get(run.id),
            "runs": book.runs,
            "fork": lambda: book.fork(run),
            "agents": book.agents,
            "calls": book.calls,
            "costs": book.costs,
            "trust": book.trust,
            "purge": lambda: book.purge(run.id),
            "prune": lambda: book.prune(60),
            "allow_host": lambda: book.allow_host("example.com"),
            "effects": book.effects,
            "release": lambda: book.release("key"),
            "resolve_key": lambda: book.resolve_key("key", value=1),
            "dead_letters": book.dead_letters,
            "pending": book.pending,
            "on_pending": lambda: book.on_pending("console", print),
            "replay_dead_letter": lambda: book.replay_dead_letter(1),
            "close": book.close,
        }
        self.run = {
            "wait": run.wait,
            "result": run.result,
            "cancel": run.cancel,
            "stop": run.stop,
            "fail": run.fail,
            "resume": run.resume,
            "retry": run.retry,
            "override": lambda: run.override("renamed", "pay", "charge"),
            "resolve": lambda: run.resolve("r.agent.0.1", value="done"),
            "steer": lambda: run.steer("x"),
            "follow_up": lambda: run.follow_up("x"),
            "answer": lambda: run.answer("q", "x"),
            "approve": lambda: run.approve("r.agent.0.1"),
            "deny": lambda: run.deny("r.agent.0.1"),
            "keep": lambda: run.keep("r.agent.0.1"),
            "allow_effects": lambda: run.allow_effects("r.agent.0.1"),
            "inputs": run.inputs,
            "pending": run.pending,
            "withdraw": lambda: run.withdraw("x"),
            "journal": run.journal,
            "check": run.check,
            "graph": run.graph,
            "frame": run.frame,
            "costs": run.costs,
            "calls": run.calls,
            "prove": run.prove,
            "fork": run.fork,
            "export": lambda: run.export(Path(book.settings.dir) / "run.jsonl"),
            "timeline": lambda: run.timeline,
            "state": lambda: run.state,
            "state_at": lambda: run.state_at(0),
            "chat": lambda: run.chat,
            "info": lambda: run.info,
            "revision": lambda: run.revision,
            "status": lambda: run.status,
        }
        of_run = {f"run.{name}": call for name, call in self.run.items()}
        self.all = {"open": lambda: agentbook.open(settings=book.settings), **self.book, **of_run}

    async def outcomes(self):
        """What each call raises on the loop that runs this."""
        found = {}
        for name, call in self.all.items():
            try:
                call()
            except Exception as error:  # noqa: BLE001 - whatever it is, the test looks at it
                found[name] = error
            else:
                found[name] = None
        return found


def public(kind):
    return {name for name in dir(kind) if not name.startswith("_")}


def test_the_table_of_calls_is_complete(book):
    calls = Calls(book, book.start(greeter(), "hi"))
    # These read only local state, and never block.
    immediate = {"status", "redact", "settings", "key", "core", "last_run", "url_file"}
    awaited = {"amap", "astart", "aevaluate", "run", "once"}
    assert public(book) - immediate - awaited == set(calls.book)
    assert public(Run) - {"stream"} == set(calls.run), "a stream is iterated by whoever awaits"


@pytest.mark.parametrize("loop", ["user", "service"])
def test_a_synchronous_call_on_one_of_the_books_loops_raises_at_once_and_says_what_to_await(book, loop):
    run = book.start(greeter(), "hi", run_id="r")
    run.wait()
    calls = Calls(book, run)
    outcomes = getattr(book.core, loop).submit(calls.outcomes()).result(DEADLINE)
    assert {name for name, error in outcomes.items() if not isinstance(error, UsageError)} == set()
    assert {name for name, error in outcomes.items() if "await asyncio.to_thread(" not in str(error)} == set()
    assert [info.id for info in book.runs()] == ["r"]


def test_a_tool_that_calls_its_book_gets_the_error_and_a_plain_one_may_call_it(book):
    @tool(replay="safe")
    async def wrong() -> list[str]:
        """Call the book on its own loop."""
        return [info.id for info in book.runs()]

    @tool(replay="safe")
    def right() -> list[str]:
        """Call the book from a thread."""
        return [info.id for info in book.runs()]

    @tool(replay="safe")
    async def awaited() -> list[str]:
        """Call the book from a thread, and await it."""
        return [info.id for info in await asyncio.to_thread(book.runs)]

    model = ScriptedModel([[ToolCall("wrong"), ToolCall("right"), ToolCall("awaited")], HELLO])
    agent = Agent("greeter", model=model, tools=[wrong, right, awaited])
    assert book.start(agent, "hi", run_id="r").wait() == HELLO
    first, second, third = model.received()[1].messages[-3:]
    assert first.error is not None
    assert first.error.type == "UsageError"
    assert (second.output, third.output) == (["r"], ["r"])


def test_a_tool_awaits_another_run(book):
    @tool(replay="safe")
    async def delegate() -> object:
        """Have another agent answer."""
        other = await asyncio.to_thread(book.start, Agent("other", model=ScriptedModel(["from the other"])), "hi")
        return await other

    agent = greeter(ToolCall("delegate"), lambda request: request.messages[-1].output, tools=[delegate])
    assert book.start(agent, "hi").wait() == "from the other"


def test_start_is_idempotent_on_the_id(book):
    model = ScriptedModel([HELLO])
    agent = Agent("greeter", model=model)
    first = book.start(agent, {"b": 1, "a": [2]}, run_id="r")
    second = book.start(agent, {"a": [2], "b": 1}, run_id="r")
    assert (first.wait(), second.wait()) == (HELLO, HELLO)
    assert model.requests == 1
    assert len(book.runs()) == 1


def test_a_finished_run_started_again_answers_from_the_journal_and_asks_no_model(book, new_book):
    book.start(greeter(), "hi", run_id="r").wait()
    records = book.get("r").journal()
    model = ScriptedModel(["something else"])
    with pytest.warns(agentbook.AgentbookWarning, match=r"other code \(changed: model\)"):
        again = new_book().start(Agent("greeter", model=model), "hi", run_id="r")
    assert again.wait() == HELLO
    assert model.requests == 0
    assert again.journal() == records


@pytest.mark.parametrize(
    ("what", "given"),
    [(greeter(), "other"), (Agent("another", model=ScriptedModel([HELLO])), "hi")],
    ids=["input", "agent"],
)
def test_an_id_taken_by_another_run_is_a_conflict_that_shows_both(book, what, given):
    book.start(greeter(), "hi", run_id="r").wait()
    with raises_reason(OperationRejected, "run_conflict", match=r"existing: .*\n.*requested: ") as caught:
        book.start(what, given, run_id="r")
    assert str(caught.value).count(", input ") == 2
    assert 'existing: agent greeter driven by a worker, input "hi"\n' in str(caught.value)
    assert len(book.runs()) == 1


@pytest.mark.parametrize("wrong", ["", "a b", "a.b", "x" * 65, "a~b", "*"])
def test_an_id_that_cannot_be_one_is_refused_before_anything_is_written(book, wrong):
    with pytest.raises(ConfigError):
        book.start(greeter(), "hi", run_id=wrong)
    assert book.runs() == []


def test_an_unserializable_input_is_rejected_before_any_write(book):
    with pytest.raises(ValueNotJournalable, match=r"input\.lock"):
        book.start(greeter(), {"lock": threading.Lock()})
    assert book.runs() == []


@pytest.mark.parametrize("act", ["attach", "get"])
def test_a_run_that_does_not_exist_is_named(book, act):
    with pytest.raises(RunNotFound, match="nobody"):
        getattr(book, act)("nobody")


def test_only_agents_are_registered(book):
    async def model(request):
        return HELLO

    with pytest.raises(ConfigError, match="Agent"):
        book.register(model)


def test_runs_are_listed_newest_first_and_found_by_label_and_status(book):
    book.start(greeter(), 1, run_id="one", labels={"team": "red", "hot": ""}, title="The first").wait()
    book.start(greeter(), 2, run_id="two", labels={"team": "blue"}).wait()
    failing = Agent("refuser", model=ScriptedModel([agentbook.Failure("no")]))
    with pytest.raises(agentbook.RunFailed):
        book.start(failing, 3, run_id="three").wait()
    assert [info.id for info in book.runs()] == ["three", "two", "one"]
    assert [info.id for info in book.runs(limit=1)] == ["three"]
    assert [info.id for info in book.runs(status="completed")] == ["two", "one"]
    assert [info.id for info in book.runs(label="team=red")] == ["one"]
    assert [info.id for info in book.runs(label="team")] == ["two", "one"]
    assert [info.id for info in book.runs(label="team=green")] == []
    one = book.runs(label="hot")[0]
    assert (one.title, one.type, one.turns, dict(one.labels)["team"]) == ("The first", "greeter", 1, "red")
    assert "no" in (book.runs(status="failed")[0].cause or "")
    with pytest.raises(agentbook.UsageError, match="'done': expected one of running, waiting, halted"):
        book.runs(status="done")


def test_a_purged_run_is_listed_only_where_it_is_asked_for(book):
    for run_id in ("kept", "gone"):
        book.start(greeter(), 1, run_id=run_id).wait()
    book.purge("gone")
    assert [info.id for info in book.runs()] == ["kept"]
    assert [info.id for info in book.runs(limit=1, status="purged")] == ["gone"]


def test_several_books_in_one_process_share_the_work_and_see_the_same_runs(book, new_book):
    other = new_book()
    runs = [where.start(greeter(), n, run_id=f"r{n}") for n, where in enumerate([book, other] * 5)]
    assert [run.wait() for run in runs] == [HELLO] * 10
    assert {info.id for info in book.runs()} == {info.id for info in other.runs()} == {f"r{n}" for n in range(10)}


def test_books_of_different_namespaces_do_not_see_each_other(book, agentbook_settings):
    book.start(greeter(), "hi", run_id="r").wait()
    with agentbook.open(settings=agentbook_settings, namespace=f"{agentbook_settings.namespace}x") as elsewhere:
        assert elsewhere.runs() == []
        elsewhere.start(greeter(), "another input", run_id="r").wait()
        assert elsewhere.get("r").check()
    assert len(book.runs()) == 1


def test_current_is_the_book_opened_last_that_is_still_open(book, new_book):
    assert agentbook.current() is book
    other = new_book()
    assert agentbook.current() is other
    other.close()
    assert agentbook.current() is book
    book.close()
    with pytest.raises(UsageError, match="No book is open"):
        agentbook.current()


def test_a_closed_book_says_so_and_closing_twice_is_fine(book):
    run = book.start(greeter(), "hi")
    run.wait()
    book.close()
    book.close()
    for call in (book.runs, book.status, lambda: book.start(greeter(), "hi"), lambda: run.status, run.wait):
        with pytest.raises(UsageError, match="closed"):
            call()


def test_status_describes_this_process(book):
    gate = threading.Event()
    reached = threading.Event()

    @tool(replay="safe")
    def hold() -> str:
        """Wait for the test."""
        reached.set()
        assert gate.wait(DEADLINE)
        return "held"

    run = book.start(greeter(ToolCall("hold"), HELLO, tools=[hold]), "hi", run_id="r")
    assert reached.wait(DEADLINE)
    status = book.status()
    assert (status["connected"], status["engine"], status["worker"]) == (True, "healthy", "healthy")
    assert (status["types"], status["holding"]) == (["greeter"], ["r"])
    gate.set()
    run.wait()


def test_an_unassigned_book_is_still_the_current_one(agentbook_settings):
    agentbook.open(settings=agentbook_settings)
    gc.collect()
    book = agentbook.current()
    assert book.status()["engine"] in ("healthy", "starting")
    book.close()
    with pytest.raises(UsageError, match="No book is open"):
        agentbook.current()


def test_a_run_of_a_newer_version_is_left_out_of_the_list_and_keeps_no_other_from_it(book, caplog):
    book.start(Agent("quick", model=ScriptedModel(["done"])), "hi", run_id="mine").wait()

    async def newer():
        await book.core.connection.publish(book.core.connection.names.run("newer"), b'{"v": 99, "shape": "other"}')

    book.core.service.call(newer)
    assert [info.id for info in book.runs()] == ["mine"]
    assert book.prune(0) == ["mine"]
    assert "run newer has format version 99" in caplog.text


@pytest.mark.parametrize("labels", [{"a": 1}, {1: "a"}, {"a": None}])
def test_a_non_string_label_is_rejected(book, labels):
    with pytest.raises(ConfigError, match="labels"):
        book.start(Agent("quick", model=ScriptedModel(["done"])), "hi", labels=labels)
    assert book.runs() == []


@pytest.mark.rule("settings-have-one-order")
def test_environments_server_is_used_with_any_setting_but_never_by_fixtures_or_scratch_books(
    own_server, monkeypatch, request
):
    monkeypatch.setenv("AGENTBOOK_URL", own_server.target.url)
    monkeypatch.setenv("AGENTBOOK_NAMESPACE", "shop")
    with agentbook.open(durability="process", settings=agentbook.Settings(max_calls=9)) as company:
        assert (company.core.target.url, company.settings.namespace) == (own_server.target.url, "shop")
    own_server.kill()
    monkeypatch.setenv("AGENTBOOK_REPLICAS", "3")
    request.addfinalizer(discard_empty_book)
    for book in (request.getfixturevalue("book"), empty_book(), another_empty_book()):
        assert book.core.embedded
    assert where(None, None)[1] is None, "a holder joins the open book"
