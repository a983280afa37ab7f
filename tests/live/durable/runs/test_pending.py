"""Listing the items that need the user, in Python and the CLI (internals/calls.md, Halts and resolution)."""

import asyncio
import json
import shlex
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from datetime import timedelta

import pytest
from support.deadlines import DEADLINE, NEVER
from support.processes import wait_until
from support.reasons import raises_reason
from typer.testing import CliRunner

import agentbook
from agentbook import Agent, ScriptedModel, ToolCall, handler, sub_agent, tool, workflow
from agentbook import open as open_book
from agentbook.base.errors import JournalTruncated, OperationRejected, OutcomeUnknown, RunHalted, RunWaiting
from agentbook.cli.app import app
from agentbook.durable.journal.records import Pause, Question
from agentbook.durable.runs import storage
from agentbook.jetstream.client.streams import INPUTS, JOURNAL, RUNS


@workflow("asks")
async def asks(run, _):
    return await run.ask("colour", "Which colour?", str)


@tool(replay="unsafe", on_unknown="halt")
def charge(cents: int) -> str:
    """Charge a card."""
    raise OutcomeUnknown("the bank does not answer")


@tool(replay="unsafe", approve=True)
def send(to: str) -> str:
    """Send it."""
    return f"sent to {to}"


def agent(wanted, name, **arguments):
    return Agent(name, model=ScriptedModel([ToolCall(wanted.name, arguments), "done"]), tools=[wanted])


def cli(book, *words):
    return invoked(book, *words).stdout


def invoked(book, *words):
    environment = {"AGENTBOOK_NAMESPACE": book.settings.namespace, "AGENTBOOK_DURABILITY": "process"}
    words = [*words, "--dir", str(book.settings.dir)]
    said = CliRunner().invoke(app, words, env=environment, catch_exceptions=False)
    assert said.exit_code == 0, said.output
    return said


def test_nothing_is_pending_in_an_idle_book(book):
    assert book.pending() == []
    assert "nothing is waiting" in cli(book, "pending")


def test_pending_items_are_listed_oldest_first_until_handled(book):
    question = book.start(asks, run_id="q")
    wait_until(lambda: len(book.pending()) == 1)
    halted = book.start(agent(charge, "payer", cents=5), run_id="h")
    with pytest.raises(RunHalted):
        halted.wait()
    approval = book.start(agent(send, "sender", to="ada"), run_id="a")
    wait_until(lambda: len(book.pending()) == 3)
    found = book.pending()
    assert [(each.kind, each.run, each.subject, each.name) for each in found] == [
        ("question", "q", "colour", "colour"),
        ("halt", "h", "h.agent.0.1", "charge"),
        ("approval", "a", "a.agent.0.1", "a.agent.0.1"),
    ]
    assert [each.since for each in found] == sorted(each.since for each in found)
    assert (found[0].prompt, found[0].schema) == ("Which colour?", {"type": "string"})
    assert (found[1].input, found[1].cause) == ({"cents": 5}, "the bank does not answer")
    assert found[2].prompt == 'May send(to="ada") run?'
    question.answer("colour", "blue")
    halted.resolve(found[1].subject, value="receipt 7")
    approval.deny(found[2].subject)
    for run in (question, halted, approval):
        run.wait()
    assert book.pending() == []


def test_answered_question_is_not_pending_before_the_run_reads_it(new_book):
    book = new_book()
    run = book.start(asks, run_id="q")
    wait_until(book.pending)
    book.close()
    other = new_book()
    other.get("q").answer("colour", "blue")
    assert other.pending() == []
    assert run.id == "q"


def test_sub_agent_items_are_listed_and_handled_under_the_root(book):
    for wanted, arguments, kind in ((charge, {"cents": 5}, "halt"), (send, {"to": "ada"}, "approval")):
        boss = Agent(
            f"boss-{wanted.name}",
            model=ScriptedModel([ToolCall("hand", {"input": "x"}), "done"]),
            tools=[sub_agent("hand", "Hands it on.", agent(wanted, f"clerk-{wanted.name}", **arguments))],
        )
        run = book.start(boss, run_id=f"r-{wanted.name}")
        wait_until(book.pending)
        (found,) = book.pending()
        assert (found.kind, found.run) == (kind, run.id)
        assert found.subject == f"{run.id}~agent~0~1.agent.0.1"
        run.approve(found.subject) if kind == "approval" else run.resolve(found.subject, value="receipt")
        assert run.wait() == "done"
        wait_until(lambda: not book.pending())


def test_each_question_has_its_own_deadline(book):
    @workflow()
    async def asks_twice(run, _):
        timed = run.ask("timed", "Refund it?", bool, timeout=2 * NEVER)
        await asyncio.gather(timed, run.ask("patient", "Which size?", str), run.sleep("nap", NEVER))

    run = book.start(asks_twice)
    wait_until(lambda: run.status == "waiting")
    deadlines = {item.name: item.until for item in book.pending()}
    assert deadlines["patient"] == ""
    assert deadlines["timed"] > run.journal()[-1].wait.until


def test_question_shows_its_deadline_and_then_its_timeout(new_book, clock):
    book = new_book(clock=clock)

    @workflow("asks_in_vain")
    async def asks_in_vain(run, _):
        with suppress(TimeoutError):
            await run.ask("agreed", "Refund it?", bool, timeout=NEVER)
        await run.ask("size", "Which size?", str)

    run = book.start(asks_in_vain, run_id="r")
    wait_until(lambda: run.status == "waiting")
    (pause,) = [record for record in run.journal() if isinstance(record, Pause)]
    until = f"{pause.wait.until[:19].replace('T', ' ')} UTC"
    (found,) = book.pending()
    assert found.until == pause.wait.until
    assert f"The run waits until {until}." in cli(book, "pending")
    assert f"until {until}" in run.info.waiting_for
    clock.advance(timedelta(seconds=NEVER))
    wait_until(lambda: [each.name for each in book.pending()] == ["size"])
    assert book.pending()[0].until == ""
    told = "timed out: the run continued without an answer at "
    assert cli(book, "control", "inputs", "r").startswith(f"answer:agreed  {told}")
    assert repr(run.inputs()).startswith(f"[<Input answer:agreed: {told}")
    assert "agentbook answer r agreed" not in " ".join(cli(book, "show", "r").split())


def test_run_that_needs_a_code_fix_is_listed_with_its_cause(new_book):
    book = new_book(replay_waits=True)
    calls = ["a", "b"]

    @handler("drifts")
    async def drifts(ctx):
        journal = await ctx.journal()

        async def ask(call):
            await call.ask("Go on?")

        async def plain(call):
            return 1

        name = calls.pop(0)
        await journal.tool(ToolCall(name), "safe", ask if name == "a" else plain)
        await ctx.complete()

    run = book.start(drifts, run_id="r")
    wait_until(lambda: run.status == "waiting")
    run.answer("r.main.0.0/question", 1)
    wait_until(lambda: run.status == "halted")
    (found,) = book.pending()
    assert (found.kind, found.subject, found.name) == ("error", "main", "drifts")
    assert "ReplayMismatch" in found.cause
    assert "resume" in found.code


def test_cli_lists_working_approve_and_deny_commands(book):
    run = book.start(agent(send, "sender", to="ada"), run_id="a")
    wait_until(book.pending)
    listed = cli(book, "pending")
    assert 'May send(to="ada") run?' in listed
    assert "agentbook approve a 1.1  # Approve" in listed
    (as_json,) = json.loads(cli(book, "pending", "--json"))
    assert (as_json["kind"], as_json["schema"]) == ("approval", {"type": "boolean"})
    command = as_json["command"].partition(" (or ")[0]
    assert cli(book, *shlex.split(command)[1:], "--by", "ada") == "run a: approved\n"
    with raises_reason(OperationRejected, "already_answered", match="already approved by ada"):
        cli(book, "deny", "a", "a.agent.0.1")
    assert run.wait() == "done"
    other = book.start(agent(send, "sender", to="bob"), run_id="b")
    wait_until(book.pending)
    assert cli(book, "deny", "b", "b.agent.0.1", "--reason", "not him") == "run b: denied\n"
    other.wait()
    assert "not him" in str(other.journal())


def test_cli_lists_a_working_answer_command(book):
    run = book.start(asks, run_id="q")
    wait_until(book.pending)
    command = shlex.split(book.pending()[0].command)[1:-1]
    assert command == ["answer", "q", "colour"]
    assert cli(book, *command, '"blue"') == "run q: colour is answered: 'blue'\n"
    assert run.wait() == "blue"


def test_waiting_until_a_pause_reports_the_question_and_how_to_answer(book):
    run = book.start(asks, run_id="q")
    with pytest.raises(RunWaiting) as caught:
        run.wait(until="pause")
    assert caught.value.questions == ("colour",)
    assert "book.get('q').answer('colour', …)" in str(caught.value)
    assert "agentbook answer q colour" in str(caught.value)
    run.answer("colour", "blue")
    assert run.wait() == "blue"
    assert run.wait(until="pause") == "blue"


def test_waiting_until_a_pause_also_ends_at_a_sleep(book):
    @workflow("sleeps")
    async def sleeps(run, _):
        await run.sleep("nap", 3600)

    run = book.start(sleeps, run_id="s")
    with pytest.raises(RunWaiting, match=r"waiting until .*UTC") as caught:
        run.wait(until="pause")
    assert caught.value.questions == ()


def test_halt_and_question_show_the_next_step(book):
    run = book.start(agent(charge, "payer", cents=5), run_id="h")
    with pytest.raises(RunHalted, match=r"\.resolve\('1.1', value=…\)\n.*agentbook pending"):
        run.wait()
    asked = book.start(agent(send, "sender", to="ada"), run_id="a")
    with pytest.raises(RunWaiting, match=r"book.get\('a'\).approve\('1.1'\) or .deny"):
        asked.wait(until="pause")
    assert [record.id for record in asked.journal() if isinstance(record, Question)] == ["approve:a.agent.0.1"]


def test_unreadable_runs_are_listed_and_hide_no_others(settings):
    async def damage(connection):
        names = connection.names
        step = (await storage.load(connection, "whole")).snapshot.step_name
        tail = await connection.last(JOURNAL, names.journal("head", step))
        await connection.purge(JOURNAL, tail.subject, before=tail.seq)
        last = json.loads((await connection.last(JOURNAL, names.journal("hole", step))).data)
        await connection.publish(names.journal("hole", step), json.dumps({**last, "n": last["n"] + 2}).encode())
        await connection.publish(names.journal("newer", step), b'{"v": 99}')
        await connection.publish(names.run("garbled"), b"{")
        # Records cannot be deleted, so make the snapshot refer to a later one.
        ahead = json.loads((await storage.load(connection, "tail")).snapshot.encode())
        ahead["step"]["accepted_seq"] += 1
        await connection.publish(names.run("tail"), json.dumps(ahead).encode())

    damaged = ("head", "hole", "tail", "newer", "garbled")
    with agentbook.open(settings=settings) as book:
        runs = {name: book.start(asks, run_id=name) for name in (*damaged, "whole")}
        wait_until(lambda: len(book.runs("waiting")) == len(runs))
        book.core.call(damage)
        listed = {each.run: each.kind for each in book.pending()}
        assert listed == {**dict.fromkeys(damaged, "unreadable"), "whole": "question"}
        with pytest.raises(JournalTruncated, match="tail missing"):
            runs["tail"].wait()
        with pytest.raises(JournalTruncated):
            runs["tail"].answer("colour", "red")
        book.costs()
        assert "head" in cli(book, "show", "head")
        for name in ("newer", "head", "hole", "tail", "whole"):
            runs[name].cancel()
        wait_until(lambda: "whole" in book.prune(0, dry_run=True))
        assert book.prune(0) == ["whole"], "a damaged journal may hide an unresolved call"
        for name in ("head", "hole", "tail"):
            book.purge(name)


def test_pending_waits_for_a_message_that_has_not_woken_its_run_yet(new_book):
    @tool(replay="unsafe", approve=True)
    def pay() -> str:
        return "paid"

    agent = Agent("payer", model=ScriptedModel(["Hello.", ToolCall("pay")]), tools=[pay])
    with new_book() as first:
        first.start(agent, "Hi.", run_id="r", conversation=True).wait()
    with open_book(settings=first.settings, engine=False) as client, ThreadPoolExecutor() as pool:
        run = client.get("r")
        assert run.pending(NEVER) == []
        run.follow_up("Pay.")
        pending = pool.submit(run.pending, DEADLINE)
        assert not wait([pending], timeout=0.3).done
        new_book().register(agent)
        assert [item.kind for item in pending.result()] == ["approval"]


@pytest.mark.rule("newest-answer")
def test_wait_returns_the_answer_to_a_message_that_is_read_between_its_two_reads(new_book, monkeypatch):
    has_snapshot, is_placed, has_looked_again = threading.Event(), threading.Event(), threading.Event()

    async def model(request):
        if not request.replies:
            return "Old answer."
        is_placed.set()
        await asyncio.to_thread(has_looked_again.wait, DEADLINE)
        return "New answer."

    agent = Agent("clerk", model=model)
    with new_book() as first:
        first.start(agent, "Hi.", run_id="r", conversation=True).wait()
    with open_book(settings=first.settings, engine=False) as client, ThreadPoolExecutor() as pool:
        run = client.get("r")
        run.follow_up("And now?")
        last = client.core.connection.last

        async def late_for_inputs(stream, subject, **options):
            if stream == INPUTS:
                has_snapshot.set()
                await asyncio.to_thread(is_placed.wait, DEADLINE)
            elif stream == RUNS and is_placed.is_set():
                has_looked_again.set()
            return await last(stream, subject, **options)

        monkeypatch.setattr(client.core.connection, "last", late_for_inputs)
        answer = pool.submit(run.wait, DEADLINE)
        assert has_snapshot.wait(DEADLINE)
        new_book().register(agent)
        wait([answer])
        has_looked_again.set()
        assert answer.result() == "New answer."
