"""`@tool(reconcile=…)` looks up an unknown outcome first (internals/calls.md, Halts and resolution)."""

import asyncio

import pytest
from support.deadlines import DEADLINE
from support.journal_steps import Step, outcome
from support.processes import wait_until

from agentbook import Agent, ScriptedModel, ToolCall, tool, workflow
from agentbook.base.errors import ConfigError, Fenced, NotStarted, OutcomeUnknown, ResumeHalt, RunHalted
from agentbook.durable.calls.reconcilers import did_not_happen, happened, unknown
from agentbook.durable.journal.records import Resolution, ToolIntent, ToolResult

INPUT = {"cents": 5}


@pytest.fixture
async def step(connection):
    step = Step(connection)
    yield step
    await step.audit()


class Bank:
    """A tool whose first holder crashes in it. `made` lists its keys, and `asked` the calls of its reconciler."""

    def __init__(self, says, on_unknown="tell_model"):
        self.says = says
        self.on_unknown = on_unknown
        self.made = []
        self.asked = []
        self.end = asyncio.CancelledError()

    async def charge(self, call):
        self.made.append(call.key)
        end, self.end = self.end, None
        if end is not None:
            raise end
        return "charged"

    async def find(self, value, key):
        self.asked.append((value, key))
        if isinstance(self.says, BaseException):
            raise self.says
        return self.says

    def call(self, journal):
        return journal.tool(
            ToolCall("charge", INPUT), "unsafe", self.charge, on_unknown=self.on_unknown, reconcile=self.find
        )

    def holding(self):
        """Return the tool's options as a worker passes them when it opens the journal."""
        halting = frozenset({"charge"}) if self.on_unknown == "halt" else frozenset()
        return {"halting": halting, "reconcile": {"charge": self.find}}


@pytest.fixture(params=["tell_model", "halt"])
def asks(request):
    return request.param


async def resolutions(step):
    return [(each.outcome, each.by, each.value) for each in await step.records() if isinstance(each, Resolution)]


@pytest.mark.rule("resolutions-are-recorded")
@pytest.mark.anyio
@pytest.mark.parametrize("attempt", [1, 2])
async def test_a_happened_verdict_becomes_the_result_without_an_operator(step, asks, attempt):
    bank = Bank(happened("receipt 7"), asks)
    await outcome(bank.call(await step.open()))
    journal = await step.open(attempt=attempt, dispatch=2, **bank.holding())
    assert (await bank.call(journal)).value() == "receipt 7"
    key = f"{journal.writer.book}.{step.run}.agent.0.0"
    assert (bank.made, bank.asked) == ([key], [(INPUT, key)])
    assert await resolutions(step) == [("happened", "reconcile", "receipt 7")]


@pytest.mark.anyio
@pytest.mark.parametrize("attempt", [1, 2])
async def test_a_did_not_happen_verdict_reruns_the_call_with_a_new_intent_and_the_same_key(step, asks, attempt):
    bank = Bank(did_not_happen, asks)
    await outcome(bank.call(await step.open()))
    journal = await step.open(attempt=attempt, dispatch=2, **bank.holding())
    assert (await bank.call(journal)).value() == "charged"
    assert bank.made == [f"{journal.writer.book}.{step.run}.agent.0.0"] * 2
    intents = [record for record in await step.records() if isinstance(record, ToolIntent)]
    assert [intent.key for intent in intents] == [f"{step.run}.agent.0.0"] * 2
    assert await resolutions(step) == [("did_not_happen", "reconcile", None)]


DOUBTS = {
    "unknown": (unknown, "reconcile cannot tell"),
    "raises": (ValueError("no ledger"), "reconcile raised ValueError: no ledger"),
    "exits": (SystemExit(3), "reconcile raised SystemExit: 3"),
    "cancels itself": (asyncio.CancelledError("odd"), "reconcile raised CancelledError: odd"),
    "nonsense": (True, "reconcile returned True"),
    "no stored form": (happened(object()), "cannot be journaled"),
}


@pytest.mark.anyio
@pytest.mark.parametrize("doubt", DOUBTS)
@pytest.mark.parametrize("attempt", [1, 2])
async def test_a_reconciler_that_cannot_tell_leaves_the_call_unknown_and_the_cause_says_why(step, asks, doubt, attempt):
    says, why = DOUBTS[doubt]
    bank = Bank(says, asks)
    await outcome(bank.call(await step.open()))
    ended = await outcome(step.open(attempt=attempt, dispatch=2, **bank.holding()))
    if not isinstance(ended, BaseException):
        ended = await outcome(bank.call(ended))
    if asks == "halt":
        assert isinstance(ended, ResumeHalt)
        assert why in ended.cause
        assert why in (await step.records())[-1].cause
    else:
        assert why in ended.interrupted.cause
    assert len(bank.made) == 1
    assert await resolutions(step) == []


@pytest.mark.anyio
async def test_a_call_interrupted_under_this_claim_is_reconciled_but_never_restarted(step, asks):
    """The request may still be in flight, so its absence proves nothing."""
    for says, made in ((happened("receipt 7"), "receipt 7"), (did_not_happen, None)):
        other = Step(step.connection)
        bank = Bank(says, asks)
        bank.end = OutcomeUnknown("no answer")
        ended = await outcome(bank.call(await other.open()))
        assert len(bank.made) == 1
        if made:
            assert ended.value() == made
        else:
            cause = ended.cause if asks == "halt" else ended.interrupted.cause
            assert "no answer; reconcile did not find it, but it may still be in flight" in cause
        await other.audit()


@pytest.mark.anyio
async def test_a_fenced_holder_does_not_call_the_reconciler(step):
    bank = Bank(happened())
    await outcome(bank.call(await step.open()))
    old = await step.open(dispatch=2)
    await step.open(dispatch=3, worker="kernel 3")
    assert isinstance(await outcome(bank.call(old)), Fenced)
    assert bank.asked == []


@pytest.mark.anyio
async def test_a_verdict_survives_a_crash(step):
    bank = Bank(happened("receipt 7"))
    await outcome(bank.call(await step.open()))
    from agentbook.durable.calls.positional import tool_calls

    journal = await step.open(dispatch=2)
    original, tool_calls.append_result = tool_calls.append_result, None
    try:
        await outcome(bank.call(journal))
    finally:
        tool_calls.append_result = original
    bank.says = did_not_happen
    assert (await bank.call(await step.open(dispatch=3))).value() == "receipt 7"
    assert len(bank.asked) == 1


def declared(find, **more):
    def charge(cents: int) -> str:
        """Charge a card."""
        return "charged"

    return tool(replay="unsafe", reconcile=find, **more)(charge)


def test_only_an_unsafe_tool_may_have_a_reconciler():
    with pytest.raises(ConfigError, match="unsafe tool"):
        tool(replay="safe", name="x", reconcile=lambda value, key: unknown)(lambda: None)
    with pytest.raises(ConfigError, match="reconcile"):
        declared("ledger")


def test_a_copied_tool_keeps_its_reconciler_and_approval():
    def reconcile(value, key):
        return unknown

    make, arguments = declared(reconcile, approve=lambda cents: True).__reduce__()
    again = make(*arguments)
    assert again.reconcile is reconcile
    assert again.approve


@pytest.mark.anyio
async def test_a_plain_reconciler_runs_in_a_thread_and_has_the_tools_timeout():
    import threading

    go = threading.Event()

    def slow(value, key):
        go.wait(DEADLINE)
        return unknown

    try:
        with pytest.raises(TimeoutError):
            await declared(slow, timeout=0.05).reconciled(INPUT, "k")
    finally:
        go.set()


def test_an_agents_tool_with_an_unknown_outcome_is_reconciled(book):
    starts, asked = [], []

    def find(value, key):
        asked.append((value, key))
        return happened("receipt 7")

    def charge(cents: int) -> str:
        """Charge a card."""
        starts.append(cents)
        raise OutcomeUnknown("the bank does not answer")

    bank = tool(replay="unsafe", reconcile=find, on_unknown="halt")(charge)
    model = ScriptedModel([ToolCall("charge", INPUT), "done"])
    run = book.start(Agent("payer", model=model, tools=[bank]), run_id="r")
    assert run.wait() == "done"
    assert (starts, asked) == ([5], [(INPUT, f"{run.journal()[0].book}.r.agent.0.1")])
    assert [record.output for record in run.journal() if isinstance(record, ToolResult)] == ["receipt 7"]
    assert run.check()


ENDS = {
    "no answer": (TimeoutError("no answer"), "TimeoutError: no answer"),
    "cut": (ConnectionResetError(), "ConnectionResetError"),
    "exits": (SystemExit(3), "SystemExit: 3"),
    "no stored form": (None, "it returned, but result cannot be journaled"),
    "declined": (ValueError("no funds"), None),
    "never began": (NotStarted("no such account"), None),
    "refused": (ConnectionRefusedError("no bank"), None),
}


@pytest.mark.parametrize("end", ENDS)
def test_an_unknown_outcome_is_not_reported_to_the_model_as_a_failure(book, end):
    error, cause = ENDS[end]

    def charge() -> object:
        """Charge a card."""
        if error is not None:
            raise error
        return object()

    model = ScriptedModel([ToolCall("charge"), "done"])
    run = book.start(Agent("payer", model=model, tools=[tool(replay="unsafe")(charge)]))
    assert run.wait() == "done"
    (result,) = [record for record in run.journal() if isinstance(record, ToolResult)]
    if cause is None:
        assert (result.error.type, result.interrupted) == (type(error).__name__, None)
    else:
        assert result.error is None
        assert result.interrupted.cause.startswith(cause)


def test_an_unknown_outcome_halts_the_run_if_the_tool_is_configured_to_halt(book):
    def charge() -> str:
        """Charge a card."""
        raise TimeoutError("no answer")

    model = ScriptedModel([ToolCall("charge"), "done"])
    run = book.start(Agent("payer", model=model, tools=[tool(replay="unsafe", on_unknown="halt")(charge)]))
    with pytest.raises(RunHalted, match="no answer"):
        run.wait()


def test_an_idempotency_key_is_stable_within_a_book_and_differs_between_books(new_book):
    keys = []

    def look(given, key):
        keys.append(key)
        return unknown

    @tool(replay="unsafe", on_unknown="halt", reconcile=look)
    def pay(*, call: ToolCall):
        keys.append(call.key)
        raise TimeoutError

    for shop in ("baker", "florist"):
        book = new_book(namespace=f"{shop}{id(keys)}")
        run = book.start(Agent("till", model=ScriptedModel([ToolCall("pay"), "paid"]), tools=[pay]), run_id="r")
        with pytest.raises(RunHalted) as caught:
            run.wait()
        assert caught.value.halt.subject == "r.agent.0.1"
        keys += [caught.value.halt.key, book.pending()[0].key]
        assert keys[-4:] == [f"{run.journal()[0].book}.r.agent.0.1"] * 4
        run.resolve(keys[-1], value="receipt")
        assert run.wait() == "paid"
    assert len(set(keys)) == 2


@pytest.mark.rule("fencing-tokens-increase")
def test_the_fencing_token_of_a_call_is_the_sequence_of_its_claim(book):
    seen = []

    @tool(replay="safe")
    async def write(*, call: ToolCall):
        seen.append((call.key, call.fencing_token))
        await call.ask("Sure?", bool)
        seen.append((call.key, call.fencing_token))

    run = book.start(Agent("writer", model=ScriptedModel([ToolCall("write"), "done"]), tools=[write]))
    wait_until(lambda: run.status == "waiting")
    key = seen[0][0]
    run.answer(f"{key}/question", True)
    run.wait()
    assert [seen[0], seen[-1]] == [(key, record.seq) for record in run.journal() if record.kind == "claim"][:2]


@pytest.mark.rule("keys-are-stable-and-unique")
def test_steps_of_one_name_never_share_a_key(book):
    keys = []

    @workflow()
    async def charges(run, _):
        for customer in ("ada", "ben"):
            await run.step("inside", lambda _: keys.append(run.key("inside")), customer)
        for customer in ("ada", "ben"):
            await run.step("given", lambda _, key: keys.append(key), customer, run.key("given"))

    with pytest.raises(RunHalted, match="a service would drop the second"):
        book.start(charges).wait()
    assert [key.rpartition(".")[2] for key in keys] == ["@inside", "%40inside%C2%B72", "@given"]
