"""Sub-agents: runs of their own under their root's holder (internals/calls.md, Sub-agents)."""

import asyncio
import threading
from datetime import timedelta

import pytest
from support.deadlines import DEADLINE, NEVER
from support.processes import wait_until
from support.reasons import raises_reason

from agentbook import Agent, ModelReply, RetryPolicy, ScriptedModel, Settings, ToolCall, sub_agent, tool
from agentbook.base import failpoints
from agentbook.base.errors import (
    ConfigError,
    Failure,
    LimitReached,
    OperationRejected,
    OutcomeUnknown,
    RunCancelledError,
    RunHalted,
    RunNotFound,
    UsageError,
)
from agentbook.durable.calls.positional.claiming import JournalRequest, Limits, open_journal
from agentbook.durable.journal.fenced_writer import Place
from agentbook.durable.journal.records import Claim
from agentbook.models import ToolMessage
from agentbook.models.messages import ToolRequest

CHILD = "r~agent~0~1"


def told(model, request=-1):
    """The answers of tools that a model was shown."""
    return [each for each in model.received()[request].messages if isinstance(each, ToolMessage)]


def boss(model, *tools, name="boss", **more):
    return Agent(name, model=model, tools=tools, **more)


def calls(name, *inputs):
    return [ToolCall(name, {"input": each}) for each in inputs]


def test_a_sub_agent_is_a_run_of_its_own_and_its_answer_is_the_result_of_its_call(book):
    charged = []

    @tool(replay="unsafe")
    def charge(cents: int, *, call: ToolCall) -> str:
        charged.append((call.run, call.subject, cents))
        return "charged"

    clerk = Agent("clerk", model=ScriptedModel([[ToolCall("charge", {"cents": 5})], "clerk done"]), tools=[charge])
    model = ScriptedModel([calls("file", "five cents"), "boss done"])
    run = book.start(boss(model, sub_agent("file", "Files it.", clerk)), "go", run_id="r")
    assert run.wait() == "boss done"
    assert told(model)[0].output == "clerk done"
    assert charged == [(CHILD, f"{CHILD}.agent.0.1", 5)]
    child = book.get(CHILD)
    assert (child.status, child.wait()) == ("completed", "clerk done")
    assert [record.kind for record in child.journal()][:4] == ["claim", "model", "tool.intent", "tool.result"]
    assert run.check()
    assert run.check().records == len(run.journal()) + len(child.journal())
    assert [info.id for info in book.runs()] == ["r"]


def test_sub_agents_of_one_response_run_at_once_and_each_has_its_own_run(book):
    together = threading.Barrier(3, timeout=DEADLINE)

    @tool(replay="safe")
    def meet() -> str:
        together.wait()
        return "met"

    def scripted(request):
        last = request.messages[-1]
        return ModelReply(text="done") if isinstance(last, ToolMessage) else [ToolCall("meet")]

    async def worker(request):
        return scripted(request)

    clerk = Agent("clerk", model=worker, tools=[meet])
    model = ScriptedModel([calls("file", "a", "b", "c"), "all"])
    run = book.start(boss(model, sub_agent("file", "Files it.", clerk)), "go", run_id="r")
    assert run.wait() == "all"
    assert [answer.output for answer in told(model)] == ["done"] * 3
    assert [book.get(f"r~agent~0~{n}").status for n in (1, 2, 3)] == ["completed"] * 3
    assert run.check()


def test_max_depth_limits_nesting(new_book):
    book = new_book(max_depth=2)

    def nested(depth):
        model = ScriptedModel([calls("down", "go"), f"back at {depth}"])
        tools = [sub_agent("down", "One deeper.", nested(depth + 1))] if depth < 4 else []
        nested.models.append(model)
        return Agent(f"level{depth}", model=model, tools=tools)

    nested.models = []
    run = book.start(nested(0), "go", run_id="r")
    assert run.wait() == "back at 0"
    assert book.get("r~agent~0~1~agent~0~1").wait() == "back at 2"
    refused = told(nested.models[2])[0]
    assert refused.error is not None
    assert "2 deep" in refused.error.message
    with pytest.raises(RunNotFound):
        book.get("r~agent~0~1~agent~0~1~agent~0~1")


def test_max_children_limits_sub_agents_per_turn(new_book):
    book = new_book(max_children=2)
    clerk = Agent("clerk", model=ScriptedModel(["a", "b"]))
    model = ScriptedModel([calls("file", "a", "b", "c"), "all"])
    run = book.start(boss(model, sub_agent("file", "Files it.", clerk)), "go", run_id="r")
    assert run.wait() == "all"
    assert [answer.error is not None for answer in told(model)].count(True) >= 1
    assert any("max_children" in answer.error.message for answer in told(model) if answer.error)


def test_a_sub_agent_that_fails_is_an_error_that_the_model_reads(book):
    async def broken(_):
        raise Failure("no such account")

    model = ScriptedModel([calls("file", "a"), "sorry"])
    run = book.start(boss(model, sub_agent("file", "Files it.", Agent("clerk", model=broken))), "go", run_id="r")
    assert run.wait() == "sorry"
    error = told(model)[0].error
    assert error.type == "RunFailed"
    assert "Failure: no such account" in error.message
    assert book.get(CHILD).status == "failed"
    assert run.check()


def test_a_sub_agents_retries_and_bounds_are_its_own(book):
    tries = []

    async def flaky(_):
        tries.append(1)
        if len(tries) < 3:
            raise ValueError("busy")
        return ModelReply(text="at last")

    clerk = Agent("clerk", model=flaky, retry=RetryPolicy(max_attempts=3, delay=0.01))
    endless = Agent("endless", model=ScriptedModel([[ToolCall("nothing")]] * 3 + ["spun"]), max_iterations=3)
    model = ScriptedModel([[*calls("file", "a"), *calls("spin", "b")], "done"])
    run = book.start(
        boss(model, sub_agent("file", "Files it.", clerk), sub_agent("spin", "Spins.", endless)), "go", run_id="r"
    )
    with pytest.raises(LimitReached, match="agent endless is 3"):
        run.wait()
    assert book.get("r~agent~0~2").info.turns == 3
    run.resume(max_iterations=4)
    assert run.wait() == "done"
    first, second = told(model)
    assert (first.output, len(tries)) == ("at last", 3)
    assert second.output == "spun"
    assert run.check()


def halting_tree(started):
    @tool(replay="unsafe", on_unknown="halt")
    def charge(cents: int) -> str:
        started.append(cents)
        raise OutcomeUnknown("the line went dead")

    clerk = Agent(
        "clerk",
        model=ScriptedModel([[ToolCall("charge", {"cents": 5}), ToolCall("charge", {"cents": 6})], "filed"]),
        tools=[charge],
    )
    model = ScriptedModel([calls("file", "x"), "passed on"])
    middle = Agent("middle", model=model, tools=[sub_agent("file", "-", clerk)])
    return boss(ScriptedModel([calls("pass", "x"), "done"]), sub_agent("pass", "Passes on.", middle))


def test_a_halt_deep_in_a_tree_halts_the_root_and_is_resolved_by_the_childs_key(book):
    started = []
    run = book.start(halting_tree(started), "go", run_id="r")
    with pytest.raises(RunHalted) as halted:
        run.wait()
    deep = f"{CHILD}~agent~0~1"
    halt = halted.value.halt
    assert (halt.run, halt.subject) == (deep, f"{deep}.agent.0.1")
    assert book.get(deep).status == "halted"
    run.resolve(halt.subject, value="charged")
    with pytest.raises(RunHalted) as second:
        run.wait()
    assert second.value.halt.subject == f"{deep}.agent.0.2"
    book.get(deep).resolve(second.value.halt.subject, did_not_happen=True)
    with pytest.raises(RunHalted):
        run.wait()
    assert sorted(started) == [5, 6, 6]
    run.resolve(f"{deep}.agent.0.2", value="charged too")
    assert run.wait() == "done"
    assert sorted(started) == [5, 6, 6]
    assert run.check()
    with raises_reason(OperationRejected, "not_halted"):
        run.resolve(f"{deep}.agent.0.9", value=1)


def test_a_sub_agent_that_halts_at_the_start_of_a_new_attempt_continues_once_resolved(new_book, clock, monkeypatch):
    monkeypatch.setattr(Settings, "grace_period", 0.05)  # the charge never gets an outcome
    book, charged = new_book(clock=clock, ack_wait=NEVER), asyncio.Event()

    @tool(replay="unsafe", on_unknown="halt")
    async def charge() -> str:
        charged.set()
        raise OutcomeUnknown("no response")

    @tool(replay="safe")
    async def stall() -> None:
        await charged.wait()
        clock.advance(timedelta(seconds=60 + DEADLINE))  # a stall of this process extends the timeout
        await asyncio.sleep(NEVER)

    replies = iter([[ToolCall("charge"), ToolCall("stall")]])
    model = ScriptedModel([lambda _: next(replies, "clerk done")])
    clerk = Agent("clerk", model=model, tools=[charge, stall], retry=RetryPolicy(delay=0), timeout=60)
    run = book.start(boss(ScriptedModel([calls("file", "x"), "done"]), sub_agent("file", "-", clerk)), "go", run_id="r")
    with pytest.raises(RunHalted) as halted:
        run.wait()
    run.resolve(halted.value.halt.subject, value="charged")
    wait_until(lambda: run.status in ("completed", "halted"))
    assert run.status == "completed"


def test_cancelling_a_root_ends_every_run_below_it(book):
    inside = threading.Event()

    @tool(replay="unsafe")
    async def slow() -> str:
        inside.set()
        await asyncio.sleep(NEVER)
        return "never"

    clerk = Agent("clerk", model=ScriptedModel([[ToolCall("slow")], "-"]), tools=[slow])
    middle = Agent("middle", model=ScriptedModel([calls("file", "x"), "-"]), tools=[sub_agent("file", "-", clerk)])
    run = book.start(boss(ScriptedModel([calls("pass", "x"), "-"]), sub_agent("pass", "-", middle)), "go", run_id="r")
    assert inside.wait(DEADLINE)
    deep = book.get(f"{CHILD}~agent~0~1")
    with pytest.raises(UsageError, match="cancel r"):
        deep.cancel()
    run.cancel("enough")
    with pytest.raises(RunCancelledError):
        run.wait()
    wait_until(lambda: [book.get(each).status for each in (CHILD, deep.id)] == ["cancelled"] * 2)
    wait_until(lambda: deep.journal()[-1].kind == "tool.result")
    assert deep.journal()[-1].interrupted.cause == "cancelled"
    wait_until(lambda: book.get(CHILD).journal()[-1].kind == "tool.result")
    assert run.check()


def test_an_attempt_that_does_not_call_a_sub_agent_again_ends_it(new_book, clock):
    book, inside, tries = new_book(clock=clock, ack_wait=NEVER), threading.Event(), []

    @tool(replay="safe")
    async def slow() -> str:
        inside.set()
        await asyncio.sleep(NEVER)
        return "never"

    async def changes_its_mind(request):
        if len(request.messages) > 1:
            return ModelReply(text="done")
        tries.append(1)
        return calls("file", "x") if len(tries) == 1 else calls("file", "y")

    def first_is_slow(request):
        return [ToolCall("slow")] if request.messages[0].content == "x" else ModelReply(text="quick")

    async def clerk_model(request):
        return first_is_slow(request)

    clerk = Agent("clerk", model=clerk_model, tools=[slow])
    agent = boss(
        changes_its_mind, sub_agent("file", "-", clerk), retry=RetryPolicy(max_attempts=2, delay=0), timeout=60
    )
    run = book.start(agent, "go", run_id="r")
    assert inside.wait(DEADLINE)
    clock.advance(timedelta(seconds=60 + DEADLINE))  # a stall of this process extends the timeout
    assert run.wait() == "done"
    wait_until(lambda: book.get(CHILD).status == "cancelled")
    assert book.get("r~agent~0~2").wait() == "quick"
    assert run.check()


def test_purging_a_root_removes_its_tree(book):
    clerk = Agent("clerk", model=ScriptedModel(["filed"]))
    run = book.start(boss(ScriptedModel([calls("file", "x"), "done"]), sub_agent("file", "-", clerk)), "go", run_id="r")
    run.wait()
    with pytest.raises(UsageError, match="purge r"):
        book.purge(CHILD)
    book.purge("r")
    assert book.get(CHILD).status == "purged"
    assert [record.kind for record in book.get(CHILD).journal()] == ["purged"]


def test_an_invalid_sub_agent_is_rejected_at_declaration():
    clerk = Agent("clerk", model=ScriptedModel(["filed"]))
    with pytest.raises(ConfigError, match="Agent"):
        sub_agent("file", "Files it.", "clerk")
    with pytest.raises(ConfigError, match="description"):
        sub_agent("file", " ", clerk)
    with pytest.raises(ConfigError, match="name"):
        sub_agent("file it", "Files it.", clerk)
    other = Agent("clerk", model=ScriptedModel(["filed"]), instructions="Quickly.")
    codes = {boss(ScriptedModel([]), sub_agent("file", "-", each)).code for each in (clerk, other)}
    assert len(codes) == 2


def test_the_views_show_the_tree(book):
    clerk = Agent("clerk", model=ScriptedModel(["filed"]))
    middle = Agent("middle", model=ScriptedModel([calls("file", "x"), "m"]), tools=[sub_agent("file", "-", clerk)])
    passed = sub_agent("pass", "-", middle)
    run = book.start(boss(ScriptedModel([calls("pass", "x"), "done"]), passed), "go", run_id="r")
    run.wait()
    assert {"1.1", "1.1/1.1", "1.1/1.1/1.0"} <= {row.position for row in run.timeline.rows()}
    assert "sub-agent pass" in str(run.timeline)
    graph = run.graph()
    assert [cluster.parent for cluster in graph.clusters] == [None, "c0"]
    assert str(graph).count("→ inside: ") == 2


def test_a_sub_agent_is_steered_by_its_own_run_and_each_input_is_done_once(book):
    inside, go = threading.Event(), threading.Event()

    @tool(replay="safe")
    def pause() -> str:
        inside.set()
        go.wait(DEADLINE)
        return "went on"

    model = ScriptedModel([[ToolCall("pause")], [ToolCall("pause")], "filed"])
    clerk = Agent("clerk", model=model, tools=[pause])
    run = book.start(boss(ScriptedModel([calls("file", "x"), "done"]), sub_agent("file", "-", clerk)), "go", run_id="r")
    assert inside.wait(DEADLINE)
    given = book.get(CHILD).steer("be quick", request_id="s")
    go.set()
    assert run.wait() == "done"
    assert [message.content for message in model.received()[1].messages if message.role == "user"] == ["x", "be quick"]
    wait_until(lambda: [each.state for each in book.get(CHILD).inputs()] == ["done"])
    assert given.request_id == "s"
    assert run.check()


@pytest.mark.rule("sub-agents-are-fenced")
@pytest.mark.parametrize(("failpoint", "nth"), [("after_claim", 2), ("after_commit", 1)], ids=["claimed", "later"])
def test_a_sub_agent_under_a_claimed_root_claims_nothing_and_asks_no_model(book, failpoint, nth):
    """The successor claims the root first. Until it claims the child, only the root's tail fences the old holder."""
    asked_under, fenced, left = [], [], nth

    def take_over(reached):
        nonlocal left
        left -= reached.name == failpoint
        if left == 0:
            failpoints.set_hook(None)
            fenced.extend(holder._message.delivery for holder in list(book.core.worker._deliveries))
            successor = JournalRequest(Place("r", "agent", 0, 1), dispatch=1, delivery=2, worker="a successor", code="")
            book.core.service.submit(open_journal(book.core.connection, successor, Limits())).result(DEADLINE)

    @tool(replay="safe")
    def work() -> str:
        return "worked"

    async def model(request):
        records = await asyncio.to_thread(lambda: book.get("r").journal())
        asked_under.append([each.worker for each in records if isinstance(each, Claim)][-1])
        if any(isinstance(each, ToolMessage) for each in request.messages):
            return ModelReply(text="done")
        return ModelReply(tool_calls=[ToolRequest(id="1", name="work", input={})])

    root = ScriptedModel([calls("file", "it"), "boss done"])
    failpoints.set_hook(take_over)
    try:
        run = book.start(boss(root, sub_agent("file", "Files it.", boss(model, work, name="clerk"))), "go", run_id="r")
        wait_until(lambda: fenced and book.status()["holding"] == [])
        for delivery in fenced:
            book.core.service.call(delivery.nak)  # the successor does no work, so redeliver as the ack wait would
        assert run.wait() == "boss done"
    finally:
        failpoints.set_hook(None)
    assert left == 0
    assert len(asked_under) == 2
    assert "a successor" not in asked_under
    claims = [each for each in run.journal() if isinstance(each, Claim)]
    at = [each.worker for each in claims].index("a successor")
    between = range(claims[at].seq, claims[at + 1].seq)
    assert [each.seq for each in book.get(CHILD).journal() if isinstance(each, Claim) and each.seq in between] == []
