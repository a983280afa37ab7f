"""Which code executes a run (internals/runs.md, Whose code)."""

import asyncio
import gc
import sys
import threading
import weakref
from functools import partial

import pytest
from support.bank_programs import short_message
from support.deadlines import DEADLINE
from support.handler_runs import snapshot
from support.processes import wait_until

import agentbook
from agentbook import Agent, RunHalted, ScriptedModel, ToolCall, handler, sub_agent, tool, workflow
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.jetstream.client.streams import TASKS


def saying(text):
    return Agent("greeter", model=ScriptedModel([text]))


@pytest.mark.rule("a-run-keeps-its-code")
def test_two_books_never_run_each_others_agent_of_one_name(new_book):
    one, two = new_book(), new_book()

    async def model_of_two(request):
        return "two"

    async def model_of_one(request):
        return "one"

    mine, theirs = Agent("greeter", model=model_of_one), Agent("greeter", model=model_of_two)
    one.register(mine)
    two.register(theirs)
    # Start one book's runs after the other's: with alternation, round-robin delivery would match by chance.
    runs = [
        (book.start(agent, number), said)
        for book, agent, said in ((one, mine, "one"), (two, theirs, "two"))
        for number in range(10)
    ]
    assert [run.wait() for run, _ in runs] == [said for _, said in runs]


@pytest.mark.parametrize("slots", [1, 2])
def test_a_slot_that_only_waits_for_a_task_takes_one_that_is_handed_over(new_book, monkeypatch, slots):
    # On a loaded machine, a slow reply would also mean "busy".
    monkeypatch.setattr("agentbook.agents.worker.worker._TURN_SECONDS", DEADLINE)
    monkeypatch.setattr("agentbook.agents.worker.who_executes_a_run.SILENCE", DEADLINE)
    owner, started, finish = new_book(concurrency=slots), [], threading.Event()

    def open_pulls():
        return owner.core.service.call(owner.core.connection.fetching, TASKS, "w-greeter")

    async def model(request):
        started.append(request)
        await asyncio.to_thread(finish.wait, DEADLINE)
        return "mine"

    # The server serves the oldest pull request first, so these books receive the owner's tasks.
    for _ in range(slots):
        new_book().register(saying("theirs"))
    wait_until(lambda: open_pulls() == slots)
    agent = Agent("greeter", model=model)
    owner.register(agent)
    wait_until(lambda: open_pulls() == slots + 1)

    try:
        runs = [owner.start(agent, "hi") for _ in range(slots)]
        wait_until(lambda: len(started) == slots)
        assert [run.journal()[0].delivery for run in runs] == [1] * slots
        assert open_pulls() <= slots  # a full worker has none
        runs.append(owner.start(agent, "one too many"))
    finally:
        finish.set()
    assert [run.wait() for run in runs] == ["mine"] * (slots + 1)


def counter(said, turns=2):
    """Return a handler with a fixed name, whose code differs for each text."""

    @handler("greeter")
    async def greeter(ctx):
        await ctx.journal()
        seen = [*(await ctx.load_checkpoint() or []), said]
        ctx.checkpoint(seen)
        await (ctx.complete(seen) if len(seen) == turns else ctx.continue_(until_input=True))

    code = {"one": "1", "two": "2"}[said]
    object.__setattr__(greeter, "code", code)
    return greeter


def test_changed_code_resumes_a_run_only_on_explicit_request(new_book):
    one, two, terminal = new_book(), new_book(), new_book()
    run = one.start(counter("one"), run_id="r")
    wait_until(lambda: run.status == "waiting")
    one.close()
    two.register(counter("two"))
    run = terminal.get("r")
    run.follow_up("go on")
    message = short_message(run.wait)
    assert "another definition of 'greeter'" in message
    assert "`agentbook resume r`" in message
    assert [each.kind for each in terminal.pending()] == ["error"]
    assert snapshot(run).step.lacks_code
    run.resume()
    assert run.wait() == ["one", "two"]
    assert not snapshot(run).step.lacks_code
    assert [record.code for record in run.journal() if record.kind == "claim"] == ["1", "2"]
    assert snapshot(run).digest == "2"


def test_among_old_and_new_workers_a_run_finds_one_with_its_code(new_book):
    starter, old, new = new_book(), new_book(), new_book()
    old.register(counter("one", turns=1))
    new.register(counter("two", turns=1))
    for run in "abcd":
        starter.core.service.call(
            starter._starter.create, first_snapshot(counter("one"), run, None, book=starter.core.id)
        )
    assert [starter.get(run).wait() for run in "abcd"] == [["one"]] * 4


async def looks_it_up(request):
    last = request.messages[-1]
    return ToolCall("whose", {"input": ""}) if last.role == "user" else last.output


def clerk(customer, **options):
    """Return an agent whose digest is the same for every customer."""
    session = [[customer]]

    @tool(replay="safe", **options)
    async def whose(input: str) -> str:  # noqa: A002 - as a sub-agent takes it
        return session[0][0]

    return Agent("clerk", model=looks_it_up, tools=[whose])


def desk(customer):
    return Agent("desk", model=looks_it_up, tools=[sub_agent("whose", "Knows.", clerk(customer))])


@pytest.mark.parametrize("make", [clerk, desk])
def test_each_run_keeps_the_object_that_was_started_in_every_turn_and_beside_other_books(new_book, make):
    books = [new_book(), new_book()]
    runs = {who: books[who > "c"].start(make(who), "?", conversation=True) for who in "abcdef"}
    assert [run.wait() for run in runs.values()] == list(runs)
    for run in runs.values():
        run.follow_up("and now?")
    assert [run.wait() for run in runs.values()] == list(runs)


def test_another_customers_agent_never_inherits_a_run(new_book):
    one, two = new_book(), new_book()
    one.start(clerk("Ada"), "?", run_id="ada", conversation=True).wait()
    one.close()
    two.start(clerk("Ben"), "?", conversation=True).wait()
    two.get("ada").resume()
    two.get("ada").follow_up("and now?")
    with pytest.raises(RunHalted, match="another definition"):
        two.get("ada").wait()
    assert two.start(clerk("Ada"), "?", run_id="ada", conversation=True).wait() == "Ada"


def test_a_process_that_has_started_the_same_code_continues_a_run_that_it_answers(new_book):
    one, two = new_book(), new_book()
    one.start(counter("one"), run_id="r")
    wait_until(lambda: one.get("r").status == "waiting")
    one.close()
    two.start(counter("one"))
    two.get("r").follow_up("go on")
    assert two.get("r").wait() == ["one", "one"]


def held_up(book, run):
    """Wait until a book has declined the run's task as often as it takes to halt a run without code."""
    queue = book.core.connection.names.stream(TASKS), book.core.connection.names.stream("w-greeter")

    def deliveries():
        info = book.core.service.call(book.core.connection.api.call, "CONSUMER.INFO.{}.{}".format(*queue))
        return info["delivered"]["consumer_seq"] - info["delivered"]["stream_seq"]

    wait_until(lambda: deliveries() >= 5 or book.get(run).status != "running")
    return book.get(run).status == "running"


@pytest.mark.rule("only-workers-take-over")
def test_a_book_that_is_no_worker_neither_takes_nor_halts_a_run_that_it_has_not_named(new_book):
    # The last delivery that `held_up` waits for follows the ack wait.
    one, rehearsal, terminal = new_book(), new_book(ack_wait=1), new_book()
    rehearsal.start(counter("one"), run_id="rehearsal")
    one.start(counter("one"), run_id="r")
    wait_until(lambda: one.get("r").status == "waiting")
    one.close()
    terminal.get("r").follow_up("go on")
    wait_until(lambda: terminal.get("r").status != "waiting")
    assert held_up(terminal, "r")
    assert rehearsal.attach("r").wait() == ["one", "one"]


@pytest.mark.parametrize("host", ["workflow", "cell"])
def test_restarting_a_run_also_resumes_its_children(new_book, monkeypatch, host):
    monkeypatch.setattr(sys.modules["__main__"], "child", child := counter("one"), raising=False)

    async def spawn():
        await agentbook.current().astart(child, run_id="child")

    @workflow()
    async def parent(run, _):
        await run.step("spawn", spawn)

    async def cell():
        async with agentbook.current().run("parent") as run:
            await parent(run, None)

    def start(book):
        return asyncio.run(cell()) if host == "cell" else book.start(parent, run_id="parent").wait(DEADLINE)

    terminal = new_book()
    start(one := new_book())
    wait_until(lambda: one.get("child").status == "waiting")
    one.close()
    terminal.get("child").follow_up("go on")
    start(two := new_book())
    wait_until(lambda: two.get("child").status == "completed")


def test_the_next_customers_agent_is_not_treated_as_a_fix(new_book, monkeypatch):
    book, runs = new_book(replay_waits=True), {}
    for who in ("Ada", "Ben"):
        monkeypatch.setattr(sys.modules["__main__"], "agent", agent := clerk(who, approve=True), raising=False)
        runs[who] = book.start(agent, "?")
    wait_until(lambda: len(book.pending()) == 2)
    for each in book.pending():
        book.get(each.run).resume()
        book.get(each.run).approve(each.subject)
    assert [run.wait() for run in runs.values()] == list(runs)


def test_agents_of_ended_runs_are_released(book):
    made = weakref.WeakSet()
    for number in range(10):
        made.add(agent := clerk(str(number)))
        run = book.start(agent, "?", conversation=bool(number % 2))
        run.wait()
        run.cancel()
    wait_until(lambda: gc.collect() >= 0 and len(made) == 1)


def test_agents_of_runs_that_ended_unnoticed_are_released(book, monkeypatch):
    monkeypatch.setattr("agentbook.agents.worker.who_executes_a_run._SWEEP_FROM", 2)
    known = book.core.worker.known
    known._sweep_at = 2
    waits = book.start(counter("one"), run_id="waits")
    for number in range(30):
        run = book.start(saying("hello"), number)
        run.wait()
        wait_until(lambda run=run: run.id not in known.runs)
        known.runs[run.id] = known.runs[waits.id]  # as if another process had ended it
    assert waits.id in known.runs
    assert len(known.runs) < 10


def test_captured_values_are_part_of_the_code_digest():
    async def greet(who, ctx): ...

    def by_default(who):
        async def greet(ctx, who=who): ...

        return greet

    def by_helper(who):
        helper = by_default(who)

        async def greet(ctx):
            await helper(ctx)

        return greet

    for make in (partial(partial, greet), by_default, by_helper):
        ada, again, ben = (handler("greeter")(make(who)).code for who in ("Ada", "Ada", "Ben"))
        assert ada == again != ben


def test_a_tool_that_was_offered_and_is_gone_halts_the_run(book):
    run = book.start(clerk("Ada", approve=True), "?", run_id="r")
    wait_until(lambda: run.status == "waiting")
    with pytest.raises(RunHalted, match="A call of whose waits for an approval"):
        book.start(Agent("clerk", model=looks_it_up), "?", run_id="r").wait()
    book.start(clerk("Ada", approve=True), "?", run_id="r").approve("r.agent.0.1")
    assert run.wait() == "Ada"


def test_a_book_that_knows_the_same_code_takes_the_run_of_another(new_book):
    one, two = new_book(), new_book()
    two.register(counter("one", turns=1))
    # Started but not claimed: this book pulls no tasks of that name.
    one.core.service.call(one._starter.create, first_snapshot(counter("one", turns=1), "r", None, book=one.core.id))
    assert two.get("r").wait() == ["one"]


def test_a_cell_that_defines_its_agent_again_starts_with_the_newer_code(book):
    assert book.start(counter("one", turns=1), run_id="first").wait() == ["one"]
    assert book.start(counter("two", turns=1), run_id="second").wait() == ["two"]
