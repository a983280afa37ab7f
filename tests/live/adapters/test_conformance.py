"""What every agent must do, whether it is our own `Agent` or runs through an adapter (`tests/support/agent_hosts.py`).

Effects are counted outside the journal: in a list, or in a file if the process is killed. Every journal is audited when
its test ends.
"""

import asyncio
import json
import threading
import time
from collections import Counter
from contextlib import suppress
from functools import partial

import pytest
from support.agent_hosts import AGENT_HOSTS, TOKENS, HostedTool, as_agent
from support.agents import checkout
from support.commands import preloaded
from support.deadlines import DEADLINE, NEVER
from support.library_loops import LOOPS, SLOW_IMPORTS
from support.processes import wait_until
from support.side_by_side import beginning, cell
from support.tiers import EXHAUSTIVE

from agentbook import (
    Agent,
    AgentbookWarning,
    Budget,
    LimitReached,
    OperationRejected,
    RetryPolicy,
    RunHalted,
    SagaAborted,
    ScriptedModel,
    ToolCall,
    crashlab,
    did_not_happen,
    happened,
    sub_agent,
    workflow,
)
from agentbook.base import system
from agentbook.base.failpoints import FAILPOINTS, SAGA_FAILPOINTS
from agentbook.base.settings import Settings
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.history.crash_prediction import predict
from agentbook.history.run_history import History
from agentbook.testing import assert_replays


def steering(test):
    """Mark a test that a loop cannot pass if only its HTTP requests are visible."""
    test.excluded = list(LOOPS)
    return test


def pytest_generate_tests(metafunc):
    """The loops on bare clients share nearly all their code, so they take turns unless the run is exhaustive."""
    if "host" in metafunc.fixturenames:
        resting = [] if EXHAUSTIVE else [("openai", "anthropic")[len(metafunc.function.__name__) % 2]]
        excluded = getattr(metafunc.function, "excluded", resting)
        metafunc.parametrize("host", [name for name in AGENT_HOSTS if name not in excluded], indirect=True)


@pytest.fixture
def host(request):
    return AGENT_HOSTS[request.param]


class Shop:
    """A scripted model and the tool `pay`, with what they have really done.

    Args:
        replies: the orders that the model pays, reply by reply, whatever the results. It then answers with the kinds
            of the results and the user's later messages.
        errors: by order, an error that `pay` raises after the money has moved, the first time.
    """

    def __init__(self, *replies, errors=()):
        self.replies, self.errors = replies, dict(errors)
        self.paid, self.keys, self.requests, self.model_errors = [], [], [], {}
        self.paying, self.may_return = threading.Event(), threading.Event()
        self.may_return.set()

    def agent(self, host, tools=(), *, name="clerk", policy=(), **options):
        async def model(entries):
            self.requests.append(list(entries))
            if error := self.model_errors.pop(len(self.requests), None):
                raise error
            done = sum(each.kind != "user" for each in entries)
            for calls in self.replies:
                if (done := done - len(calls)) < 0:
                    return [each if isinstance(each, tuple) else ("pay", {"order": each}) for each in calls]
            return " ".join(each.content if each.kind == "user" else each.kind for each in entries[1:]) or "nothing"

        return host(name, model, [HostedTool("pay", self.pay, **dict(policy)), *tools], **options)

    async def pay(self, key, given):
        self.paid.append(given["order"])
        self.keys.append(key)
        self.paying.set()
        if not self.may_return.is_set():
            await asyncio.to_thread(self.may_return.wait, DEADLINE)
        if given["order"] in self.errors:
            raise self.errors.pop(given["order"])
        return f"receipt {given['order']}"


def approval(run):
    (item,) = run.pending(DEADLINE)
    assert item.kind == "approval"
    return item


def halt(run):
    with pytest.raises(RunHalted) as halted:
        run.wait(DEADLINE)
    return halted.value


def caused(error, cause):
    error.__cause__ = cause
    return error


# Kills

NOT_OF_AGENTS = {
    *SAGA_FAILPOINTS,
    "after_timer",
    "after_timer_fired",
    "after_timers",
    "after_wake",
    "after_reservation",
}
"""These need a workflow's saga or timer (crash/test_failpoints.py), or an effect key (soak/faults/effect_keys.py)."""

SYNONYMS = {"after_step_attempt", "inside_step", "after_step_value", "after_append"}
"""An agent reaches these where it reaches another failpoint. The differential test crashes at every record."""

KILLS = {
    # fault: the outcome that the model reads about the payment, the payments made, and the work that is done twice
    "before_claim": ("done", 1, None),
    "after_claim": ("done", 1, None),
    "after_save": ("done", 1, None),
    "after_input_reserved": ("done", 1, None),
    "after_input_placed": ("done", 1, None),
    "inside_model": ("done", 1, "request 1"),
    "after_model": ("done", 1, None),
    "inside_tool:look": ("done", 1, "look"),
    "after_spill": ("done", 1, "look"),
    "after_pause": ("done", 1, None),
    "after_pause_event": ("done", 1, None),
    "after_intent:pay": ("unknown", 0, None),
    "inside_tool:pay": ("unknown", 1, None),
    "after_result:pay": ("done", 1, None),
    "after_commit": ("done", 1, None),
    "after_event": ("done", 1, None),
}


def test_every_failpoint_that_an_agent_reaches_has_a_kill():
    of_agents = FAILPOINTS.keys() - NOT_OF_AGENTS - {"before_sweep"}  # only a purge reaches that one
    assert {crashlab.parse_fault(each).failpoint for each in KILLS} == of_agents - SYNONYMS


@pytest.fixture(scope="module")
def side_by_side(request, agentbook_server, tmp_path_factory):
    with (
        preloaded("agentbook.adapters.pydantic_ai.agent", "pydantic_ai.models.function", *SLOW_IMPORTS),
        beginning(request, agentbook_server, tmp_path_factory.mktemp("kills"), ack_wait=1.0) as running,
    ):
        yield running


@pytest.mark.sampled
@pytest.mark.rule("existing-agents-are-durable")
@cell
@pytest.mark.parametrize(
    ("name", "fault"),
    [
        (name.replace("-", "_"), fault)
        for name in AGENT_HOSTS
        for fault in KILLS
        if EXHAUSTIVE or name != "agentbook" or fault.endswith(":pay")  # tests/crash has the others for `Agent`
        if name not in LOOPS or ("input" not in fault if EXHAUSTIVE else fault == "inside_tool:pay")
    ],
)
def test_after_a_kill_only_unrecorded_safe_work_is_repeated(place, name, fault):
    agent, ledger = getattr(checkout, name), place.folder / fault.replace(":", "-")

    def approve_until(run, is_over):
        def attend():
            for item in run.pending(0):
                with suppress(OperationRejected):  # it has been answered
                    run.approve(item.subject)
            return is_over()

        wait_until(attend)

    with place.book(engine=False) as reader:
        reader.core.service.call(reader._starter.create, first_snapshot(agent, "r", str(ledger), book=reader.core.id))
        run = reader.get("r")
        steers = [] if name.replace("_", "-") in LOOPS else ["hurry"]
        for steer in steers:
            run.steer(steer)
        with crashlab.holder(f"support.agents.checkout:{name}", settings=place.settings, fault=fault) as victim:
            approve_until(run, lambda: victim.state != "running" or run.info.ended)
            assert victim.wait(DEADLINE) == system.KILLED
        before = History(run.journal())
        work_before = len(ledger.read_text().splitlines()) if ledger.exists() else 0
        with place.book() as successor:
            successor.register(agent)
            approve_until(run, lambda: run.status == "completed")
        outcome, payments, repeated = KILLS[fault]
        assert sorted(json.loads(run.wait(DEADLINE))) == sorted([*steers, "done", outcome])
        expected = ["request 1", "look", "request 2", *["pay"] * payments, "request 3", *filter(None, [repeated])]
        assert Counter(ledger.read_text().splitlines()) == Counter(expected)
        assert sum(record.kind == "question" for record in run.journal()) == 1
        assert_recovered_as_predicted(run, before, ledger.read_text().splitlines()[work_before:], outcome)


def assert_recovered_as_predicted(run, before, work_after, outcome):
    after = History(run.journal())
    for call, prediction in predict(before).items():
        if call.kind not in ("model", "tool"):
            continue
        work = f"request {call.turn}" if call.kind == "model" else call.name
        if work in work_after:
            expected = [("runs again", "ran again")]
        elif (work, outcome) == ("pay", "unknown"):
            expected = [("outcome unknown", "outcome unknown")]
        else:
            expected = [("from the journal", "from the journal"), ("not visited again", None)]
        assert (prediction.fate, after.call_at(call.position).origins.get(2)) in expected, call.position


# Results


def test_the_same_id_gives_the_same_answer_without_any_work(book, host):
    shop = Shop([1], [2])
    agent = shop.agent(host)
    assert [book.start(agent, "Pay.", run_id="r").wait() for _ in range(2)] == ["done done"] * 2
    assert (shop.paid, len(shop.requests)) == ([1, 2], 3)
    assert [each.content for each in shop.requests[-1]] == ["Pay.", "receipt 1", "receipt 2"]
    total = book.get("r").costs().total
    assert (total.requests, total.input) == (3, 3 * TOKENS)


def test_equal_calls_are_different_calls_with_different_keys(book, host):
    shop = Shop([1, 1], [1])
    assert book.start(shop.agent(host), "Pay.").wait() == "done done done"
    assert len(set(shop.keys)) == 3


def test_a_result_of_other_code_comes_with_a_warning(book, host):
    shop = Shop([1])
    book.start(shop.agent(host, instructions="Be kind."), "Pay.", run_id="r").wait()
    with pytest.warns(AgentbookWarning, match="instructions|function"):  # a `FunctionAgent` is known by its function
        assert book.start(shop.agent(host, instructions="Be brief."), "Pay.", run_id="r").wait() == "done"
    assert shop.paid == [1]


@pytest.mark.parametrize("how", ["resume", "retry", "policy"])
def test_a_failed_request_is_sent_again_and_the_payment_before_it_is_not(book, host, how):
    shop = Shop([1])
    shop.model_errors[2] = ConnectionError("the provider is down")
    run = book.start(shop.agent(host, retry=RetryPolicy(delay=0) if how == "policy" else None), "Pay.")
    if how != "policy":
        halt(run)
        getattr(run, how)()
    assert (run.wait(), shop.paid, len(shop.requests)) == ("done", [1], 3)


def test_an_unsafe_call_that_raised_is_reported_and_not_started_again(book, host):
    shop = Shop([1], errors={1: ValueError("no such account")})
    run = book.start(shop.agent(host), "Pay.")
    with suppress(RunHalted):  # most libraries let the error end their loop
        run.wait()
    run.resume()
    assert (run.wait(), shop.paid) == ("failed", [1])
    assert "no such account" in shop.requests[-1][-1].content


def test_closing_the_book_lets_an_unsafe_call_finish(new_book, host, turn_closing, monkeypatch):
    monkeypatch.setattr(Settings, "grace_period", NEVER)
    shop, first = Shop([1]), new_book()
    agent = shop.agent(host)
    shop.may_return.clear()
    first.start(agent, "Pay.", run_id="r")
    assert shop.paying.wait(DEADLINE)

    def release():
        turn_closing.wait(DEADLINE)
        time.sleep(0.2)  # gives a book that does not wait the chance to interrupt the payment
        shop.may_return.set()

    threading.Thread(target=release, daemon=True).start()
    first.close()
    assert (new_book().start(agent, "Pay.", run_id="r").wait(), shop.paid) == ("done", [1])


def test_a_saga_lists_the_calls_of_its_agent_as_uncompensated(book, host):
    agent = Shop([1], [2]).agent(host)

    @workflow()
    async def trip(run, _):
        async with run.saga():
            await run.agent("book", agent, "Pay.")
            raise ValueError("the hotel is full")

    run = book.start(trip, None)
    with pytest.raises(SagaAborted) as aborted:
        run.wait()
    payments = [f"{call.position} pay" for call in reversed(run.calls()) if call.name == "pay"]
    assert len(payments) == 2
    assert (list(aborted.value.uncompensated), aborted.value.compensated) == (payments, ())


# Approvals


@pytest.mark.parametrize("replay_waits", [False, True])
def test_a_call_runs_only_after_its_approval_and_a_denial_reaches_the_model(new_book, host, replay_waits):
    shop = Shop([1], [2])
    run = new_book(replay_waits=replay_waits).start(shop.agent(host, policy={"approve": True}), "Pay.")
    first = approval(run)
    assert shop.paid == []
    run.approve(first.subject)
    wait_until(lambda: [each for each in run.pending(0) if each.subject != first.subject])
    run.deny(approval(run).subject, reason="too expensive")
    assert (run.wait(), shop.paid, len(shop.requests)) == ("done denied", [1], 3)
    assert "too expensive" in shop.requests[-1][-1].content


def test_an_approval_shows_every_argument_and_covers_one_call(book, host):
    shop = Shop([("pay", {"letter": "Dear Sir, " * 2000, "order": order}) for order in ("to-alice", "to-bob")])
    run = book.start(shop.agent(host, policy={"approve": True}), "Pay.")
    wait_until(lambda: len(run.pending(0)) == 2)
    for item in run.pending(DEADLINE):
        assert item.prompt.count("Dear Sir") == 2000
        (run.approve if "to-bob" in item.prompt else run.deny)(item.subject)
    assert (run.wait(), shop.paid) == ("denied done", ["to-bob"])


def deploy(new_book, book, agent):
    """Replace a book's process by one that has this agent, and return the run ``r`` there."""
    book.close()
    successor = new_book()
    successor.register(agent)
    return successor.get("r")


@pytest.mark.sampled
@pytest.mark.rule("a-deploy-drops-no-approved-call")
@pytest.mark.parametrize("then", ["roll back", "give up"])
@pytest.mark.parametrize("is_delegated", [False, True])
def test_an_approved_call_whose_tool_is_renamed_halts_the_run(new_book, host, is_delegated, then):
    shop = Shop([1, ("refund", {"order": 2})])

    def version(name):
        agent = shop.agent(host, [HostedTool(name, shop.pay, approve=True)])
        return boss(agent) if is_delegated else agent

    old, new = version("refund"), version("pay_back")
    book = new_book()
    book.register(old)
    run = book.start(old, "Pay.", run_id="r")
    item = approval(run)
    assert_replays(run, old, strict=False)
    with pytest.raises(AssertionError, match="A call of refund waits for an approval, but the agent no longer has"):
        assert_replays(run, new, strict=False)

    run = deploy(new_book, book, new)
    run.approve(item.subject)
    message = str(halt(run))
    assert "A call of refund is approved" in message
    assert (len(shop.requests), 2 in shop.paid) == (1, False)
    assert [answer.name for answer in run.pending(0)[0].answers] == ["removed", "resume"]
    assert "needs your answer" not in str(run.timeline)
    if then == "roll back":
        run = deploy(new_book, run.book, old)
        run.resume()
        assert (run.wait(), sorted(shop.paid)) == ("done done", [1, 2])
    else:
        assert f".override('removed', {item.subject!r})" in message
        shop.replies = ()  # the model of an HTTP loop is asked again
        run.override("removed", item.subject)
        run.wait()
        assert shop.paid == [1]


def test_a_denied_call_needs_no_tool(new_book, host):
    shop = Shop([("refund", {"order": 2})])
    old = shop.agent(host, [HostedTool("refund", shop.pay, approve=True)])
    book = new_book()
    book.register(old)
    item = approval(book.start(old, "Pay.", run_id="r"))
    run = deploy(new_book, book, shop.agent(host))
    shop.replies = ()
    run.deny(item.subject)
    run.wait()
    assert shop.paid == []


def test_the_model_is_told_if_a_call_without_an_approval_or_an_intent_has_lost_its_tool(new_book):
    shop = Shop([1, ("notify", {"order": 2})])  # an `Agent` starts neither call until the first is approved
    old = shop.agent(as_agent, [HostedTool("notify", shop.pay)], policy={"approve": True})
    book = new_book()
    book.register(old)
    item = approval(book.start(old, "Pay.", run_id="r"))
    run = deploy(new_book, book, shop.agent(as_agent, policy={"approve": True}))
    run.approve(item.subject)
    assert (run.wait(), shop.paid) == ("done failed", [1])


@pytest.mark.rule("a-deploy-drops-no-approved-call")
@pytest.mark.parametrize("asks_again", [False, True])
def test_an_http_loop_whose_model_is_asked_again_does_not_end_without_an_approved_call(new_book, asks_again):
    shop = Shop([1])
    build = partial(shop.agent, AGENT_HOSTS["openai"], policy={"approve": True})
    old = build()
    book = new_book()
    book.register(old)
    item = approval(book.start(old, "Pay.", run_id="r"))
    run = deploy(new_book, book, build(instructions="Be thrifty."))
    shop.replies = ([2],) if asks_again else ()
    run.approve(item.subject)
    if asks_again:
        wait_until(lambda: [other for other in run.pending(0) if other.subject != item.subject])
        run.approve(approval(run).subject)
        assert (run.wait(), shop.paid) == ("done", [2])
    else:
        assert "A call of pay is approved, but the agent now answers without it" in str(halt(run))


def test_a_cancelled_run_does_not_make_the_call_that_waited(book, host):
    shop = Shop([1])
    run = book.start(shop.agent(host, policy={"approve": True}), "Pay.")
    item = approval(run)
    run.cancel()
    with pytest.raises(OperationRejected):
        run.approve(item.subject)
    assert (run.status, shop.paid) == ("cancelled", [])


# Steering


@steering
def test_a_steer_reaches_the_next_request_and_a_follow_up_the_one_after_the_answer(book, host):
    shop = Shop([1], [2])
    shop.may_return.clear()
    run = book.start(shop.agent(host), "Pay.")
    assert shop.paying.wait(DEADLINE)
    run.follow_up("thanks")
    run.steer("hurry")
    assert run.withdraw(run.steer("never mind").request_id)
    shop.may_return.set()
    assert (run.wait(), shop.paid) == ("done hurry done thanks", [1, 2])
    assert [len(each) for each in shop.requests] == [1, 3, 4, 5]


@steering
def test_a_steer_is_read_once_although_the_request_that_read_it_failed(book, host):
    shop = Shop([1])
    shop.model_errors[2] = ConnectionError("the provider is down")
    run = book.start(shop.agent(host, policy={"approve": True}), "Pay.")
    item = approval(run)
    run.steer("hurry")
    run.approve(item.subject)
    halt(run)
    run.retry()
    assert (run.wait(), shop.paid) == ("done hurry", [1])


@steering
def test_a_conversation_continues_in_another_process_with_its_history(new_book, host):
    shop = Shop([1])
    agent = shop.agent(host)
    with new_book() as first:
        assert first.start(agent, "Pay.", run_id="r", conversation=True).wait() == "done"
    run = new_book().start(agent, "Pay.", run_id="r", conversation=True)
    run.follow_up("thanks")
    assert (run.wait(), shop.paid, len(shop.requests)) == ("done thanks", [1], 3)


# Budgets


@pytest.mark.parametrize(
    ("limit", "value"), [("max_model_calls", 2), ("max_tokens", 2 * TOKENS), ("max_iterations", 2)]
)
def test_a_limit_halts_the_run_before_the_next_request_until_it_is_raised(book, host, limit, value):
    shop, limits = Shop([1], [2]), {limit: value}
    run = book.start(shop.agent(host, **limits if limit == "max_iterations" else {"budget": Budget(**limits)}), "Pay.")
    assert isinstance(halt(run), LimitReached)
    run.resume()
    assert (type(halt(run)), shop.paid, len(shop.requests)) == (LimitReached, [1, 2], 2)
    run.resume(**{limit: 2 * value})
    assert (run.wait(), shop.paid, len(shop.requests)) == ("done done", [1, 2], 3)


def boss(agent, delegations=1, **options):
    async def model(request):
        answers = [message.output for message in request.messages if message.role == "tool"]
        return ToolCall("delegate", {"input": "Pay."}) if len(answers) < delegations else ", ".join(answers)

    return Agent("boss", model=model, tools=[sub_agent("delegate", "Pays.", agent)], **options)


def test_a_sub_agent_spends_the_budget_of_its_parent(book, host):
    shop = Shop([1])
    run = book.start(boss(shop.agent(host), budget=Budget(max_model_calls=2)), "Delegate.")
    assert isinstance(halt(run), LimitReached)
    assert len(shop.requests) == 1
    run.resume(max_model_calls=4)
    assert (run.wait(), shop.paid, len(shop.requests)) == ("done", [1], 2)


# Unknown outcomes


@pytest.mark.parametrize("approved", [True, False])
def test_a_call_after_an_unknown_one_needs_an_approval_that_shows_it(book, host, approved):
    shop = Shop(["first", "beside"], ["again"], errors={"first": caused(ValueError("failed"), TimeoutError())})
    run = book.start(shop.agent(host, max_concurrency=1), "Pay.")
    item = approval(run)
    assert (shop.paid, "first" in item.prompt, "again" in item.prompt) == (["first", "beside"], True, True)
    (run.approve if approved else run.deny)(item.subject)
    assert run.wait() == f"unknown done {'done' if approved else 'denied'}"
    assert shop.paid == ["first", "beside", *["again"] * approved]


def test_other_tools_need_no_approval_after_an_unknown_call(book, host):
    shop = Shop([1], [("look", {"order": "looked"})], [("wire", {"order": 2})], errors={1: TimeoutError()})
    tools = [HostedTool("look", shop.pay, "safe"), HostedTool("wire", shop.pay)]
    run = book.start(shop.agent(host, tools), "Pay.")
    assert (run.wait(), shop.paid) == ("unknown done done", [1, "looked", 2])


@pytest.mark.parametrize(("policy", "answer", "paid"), [("refuse", "denied", [1]), ("tell_model", "done", [1, 1])])
def test_a_policy_decides_about_a_repetition_without_waiting(book, host, policy, answer, paid):
    shop = Shop([1], [1], errors={1: TimeoutError()})
    run = book.start(shop.agent(host, policy={"on_unknown": policy}), "Pay.")
    assert (run.wait(), shop.paid) == (f"unknown {answer}", paid)


def test_a_new_sub_agent_cannot_repeat_the_unknown_call_of_an_earlier_one(book, host):
    shop = Shop([1], errors={1: TimeoutError()})
    run = book.start(boss(shop.agent(host), delegations=2), "Delegate.")
    run.deny(approval(run).subject)
    assert (run.wait(), shop.paid) == ("unknown, denied", [1])


@pytest.mark.parametrize(
    ("resolution", "answer", "payments"),
    [({"value": "receipt"}, "done", 1), ({"error": "declined"}, "failed", 1), ({"did_not_happen": True}, "done", 2)],
    ids=["value", "error", "did not happen"],
)
def test_a_halted_call_cannot_be_retried_and_continues_as_it_is_resolved(book, host, resolution, answer, payments):
    shop = Shop([1], errors={1: TimeoutError()})
    run = book.start(shop.agent(host, policy={"on_unknown": "halt"}), "Pay.")
    subject = halt(run).halt.subject
    with pytest.raises(RunHalted):
        run.retry()
    run.resolve(subject, **resolution)
    assert (run.wait(), shop.keys) == (answer, shop.keys[:1] * payments)


@pytest.mark.parametrize(
    ("verdict", "answer"), [(happened("receipt"), "done"), (did_not_happen, "unknown")], ids=["yes", "no"]
)
def test_a_reconciler_can_confirm_a_call_that_timed_out_but_not_rule_it_out(book, host, verdict, answer):
    async def reconcile(given, key):
        asked.append((given, key))
        return verdict

    shop, asked = Shop([1], errors={1: TimeoutError()}), []
    assert book.start(shop.agent(host, policy={"reconcile": reconcile}), "Pay.").wait() == answer
    assert (asked, shop.paid) == ([({"given": {"order": 1}}, shop.keys[0])], [1])


# Effect keys

KEYED = {"once": "pay:{given.order}"}


@pytest.mark.rule("one-effect-per-key")
def test_a_key_holds_across_calls_runs_and_libraries(book, host):
    shop = Shop([1, 1], [2])
    for name, library in (("first", host), ("own", AGENT_HOSTS["agentbook"]), ("again", host)):
        book.start(shop.agent(library, name=name, policy=KEYED), "Pay.").wait()
        assert [entry.content for entry in shop.requests[-1][1:]] == ["receipt 1", "receipt 1", "receipt 2"]
    assert shop.paid == [1, 2]


def test_the_model_reads_why_a_call_without_a_key_or_with_other_arguments_did_not_run(book, host):
    shop = Shop([None], [1], [("pay", {"order": 1, "tip": 5})])
    book.start(shop.agent(host, policy=KEYED), "Pay.").wait()
    _, invalid, _, other = shop.requests[-1]
    assert shop.paid == [1]
    assert "given.order must be" in invalid.content
    assert "already done" in other.content


def test_an_unknown_outcome_blocks_its_key_for_other_runs(book, host):
    shop = Shop([1], errors={1: TimeoutError()})
    agent = shop.agent(host, policy=KEYED)
    assert [book.start(agent, "Pay.").wait() for _ in range(2)] == ["unknown", "unknown"]
    assert shop.paid == [1]


def test_the_tools_of_a_child_run_keep_their_keys(book, host):
    shop = Shop([1])
    clerk = shop.agent(host, policy=KEYED)
    model = ScriptedModel([ToolCall("ask", {"input": "Pay."}), "Paid."])
    boss = Agent("boss", model=model, tools=[sub_agent("ask", "Pays.", clerk)])

    @workflow()
    async def order(run, _):
        return [await run.agent("boss", boss, "Pay."), await run.agent("clerk", clerk, "Pay.")]

    assert (book.start(order).wait(), shop.paid) == (["Paid.", "done"], [1])


def test_the_table_of_all_calls_has_the_calls_of_the_run(book, host):
    shop = Shop([1, 2], errors={2: LookupError("no such order")})
    run = book.start(shop.agent(host), "pay")
    with suppress(RunHalted):  # some libraries pass a tool's error to their caller
        run.wait()
    expected = run.calls().to_frame().reset_index(drop=True)
    assert book.calls(values=True)[expected.columns].equals(expected)
    assert list(book.calls(tool="pay", status="failed")["position"]) == ["1.2"]
