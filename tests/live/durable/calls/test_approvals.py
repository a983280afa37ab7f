"""Approvals: the user decides whether a call may run (internals/calls.md, Questions and approvals)."""

import pytest
from support.journal_steps import Step, outcome
from support.processes import wait_until
from support.reasons import raises_reason
from support.tool_calls import prepared_call

from agentbook import Agent, RetryPolicy, ScriptedModel, ToolCall, handler, sub_agent, tool
from agentbook.base import failpoints
from agentbook.base.errors import (
    ConfigError,
    OperationRejected,
    QuestionPending,
    ReplayMismatch,
    RunEnded,
    RunWaiting,
    UsageError,
)
from agentbook.durable.calls.journal_services import JournalServices
from agentbook.durable.calls.tool_call_types import SubmittedAnswer
from agentbook.durable.journal.approval_requests import prompt_of
from agentbook.durable.journal.records import Answer, Pause, Question, ToolIntent, ToolResult


def of(run, *kinds):
    return [record for record in run.journal() if isinstance(record, kinds)]


def waiting(run, questions=1):
    wait_until(lambda: run.status == "waiting" and len(of(run, Question)) >= questions)
    return [question.id for question in of(run, Question)]


class Charges:
    """A tool that requires an approval. `made` lists its charges, and `asked` the inputs of its approval rule."""

    def __init__(self, approve=True, replay="unsafe"):
        self.made = []
        self.asked = []

        def charge(cents: int) -> str:
            """Charge a card."""
            self.made.append(cents)
            return f"charged {cents}"

        def over(cents: int) -> bool:
            self.asked.append(cents)
            return cents > 100

        self.tool = tool(replay=replay, approve=over if approve == "over 100" else approve)(charge)

    def agent(self, *cents, others=(), model=None):
        calls = [ToolCall("charge", {"cents": each}) for each in cents] + [ToolCall(each.name, {}) for each in others]
        self.model = model or ScriptedModel([calls, "done"])
        return Agent("payer", model=self.model, tools=[self.tool, *others], retry=RetryPolicy(max_attempts=2))


@pytest.mark.rule("approvals-come-first")
def test_a_call_runs_only_after_approval_and_the_approver_is_recorded(book):
    charges = Charges()
    run = book.start(charges.agent(500), run_id="r")
    assert waiting(run) == ["approve:r.agent.0.1"]
    (question,) = of(run, Question)
    assert (question.tool, question.input, question.prompt) == ("charge", {"cents": 500}, "")
    assert question.schema_ == {"type": "boolean"}
    assert (charges.made, of(run, ToolIntent)) == ([], [])
    run.approve("r.agent.0.1", by="ada")
    run.wait()
    assert charges.made == [500]
    assert [(record.value, record.by) for record in of(run, Answer)] == [(True, "ada")]
    assert run.check()


@pytest.mark.rule("approvals-come-first")
def test_a_denial_is_final_and_the_model_sees_its_author_and_reason(book):
    charges = Charges()
    run = book.start(charges.agent(500), run_id="r")
    waiting(run)
    run.deny("approve:r.agent.0.1", by="ada", reason="too much")
    with raises_reason(OperationRejected, "already_answered", match=r"r\.agent\.0\.1.*denied.*ada"):
        run.approve("r.agent.0.1")
    assert run.wait() == "done"
    (result,) = of(run, ToolResult)
    assert (result.error.type, result.error.message) == ("Denied", "ada denied it: too much")
    assert charges.made == []
    assert "ada denied it: too much" in str(charges.model.received())
    assert run.check()


def test_all_approvals_of_a_turn_are_settled_before_any_of_its_calls_runs(book):
    looked = []

    @tool(replay="safe")
    def look() -> str:
        looked.append(1)
        return "seen"

    charges = Charges()
    run = book.start(charges.agent(1, 2, others=[look]), run_id="r")
    first, second = waiting(run, 2)
    assert of(run, Pause)[-1].wait.questions == [first, second]
    run.approve(first)
    wait_until(lambda: len(of(run, Pause)) == 2)
    wait_until(lambda: run.status == "waiting")
    assert (charges.made, looked) == ([], [])
    run.deny(second)
    run.wait()
    assert (charges.made, looked) == ([1], [1])
    assert run.check()


def test_an_approval_rule_is_evaluated_once_and_only_flagged_calls_wait(book):
    charges = Charges("over 100")
    run = book.start(charges.agent(1, 500), run_id="r")
    waiting(run)
    assert of(run, Pause)[-1].wait.questions == ["approve:r.agent.0.2"]
    run.approve("r.agent.0.2")
    run.wait()
    assert sorted(charges.made) == [1, 500]
    assert sorted(charges.asked) == [1, 500]
    assert run.check()


def test_no_question_is_asked_if_the_rule_passes_every_call(book):
    charges = Charges("over 100")
    run = book.start(charges.agent(1, 2), run_id="r")
    run.wait()
    assert sorted(charges.made) == [1, 2]
    assert of(run, Question) == []


@pytest.mark.parametrize(
    ("rule", "says"),
    [(lambda cents: 1 / 0, "ZeroDivisionError: division by zero"), (lambda cents: None, "returned None")],
    ids=["raises", "says nothing"],
)
def test_a_rule_that_raises_or_returns_no_bool_requires_an_approval(book, rule, says):
    charges = Charges(rule)
    run = book.start(charges.agent(1), run_id="r")
    waiting(run)
    assert says in prompt_of(of(run, Question)[0])
    run.approve("r.agent.0.1")
    run.wait()
    assert charges.made == [1]


def test_a_rule_may_be_async_or_take_the_whole_input(book):
    async def big(whole):
        return whole["cents"] > 100

    charges = Charges(big)
    run = book.start(charges.agent(1, 500), run_id="r")
    assert set(waiting(run)) >= {"approve:r.agent.0.2"}
    run.deny("r.agent.0.2")
    run.wait()
    assert charges.made == [1]


def test_a_call_with_invalid_input_needs_no_approval(book):
    charges = Charges()
    run = book.start(
        Agent("payer", model=ScriptedModel([ToolCall("charge", {"cents": "many"}), "done"]), tools=[charges.tool]),
        run_id="r",
    )
    run.wait()
    assert of(run, Question) == []
    assert of(run, ToolResult)[0].error.type == "InvalidInput"


@pytest.mark.parametrize("wrong", ["yes", lambda: True, lambda cents, other: True], ids=["text", "nothing", "unknown"])
def test_an_invalid_rule_is_rejected_at_declaration(wrong):
    with pytest.raises(ConfigError, match="approve"):
        Charges(wrong)


def test_an_answer_to_a_finished_run_is_refused_and_nothing_runs(book):
    charges = Charges()
    run = book.start(charges.agent(5), run_id="r")
    waiting(run)
    run.cancel()
    with pytest.raises(RunEnded):
        run.approve("r.agent.0.1")
    assert charges.made == []


def test_an_approval_cannot_be_given_in_advance(book):
    """The call that it would approve is not known yet."""
    charges = Charges()
    run = book.start(charges.agent(5), run_id="r")
    for call in ("r.agent.0.2", "r.agent.1.1", "x"):
        with pytest.raises(UsageError, match="has not requested approval"):
            run.approve(call)
    waiting(run)
    with pytest.raises(UsageError, match=r"Pending approvals: r\.agent\.0\.1$"):
        run.approve("x")
    run.approve("r.agent.0.1")
    run.wait()
    assert charges.made == [5]


def test_a_sub_agents_call_is_approved_through_its_root_or_its_own_run(book):
    charges = Charges()
    boss = Agent(
        "boss",
        model=ScriptedModel([ToolCall("hand", {"input": "x"}), "done"]),
        tools=[sub_agent("hand", "Hands it on.", charges.agent(7))],
    )
    run = book.start(boss, run_id="r")
    wait_until(lambda: run.status == "waiting")
    (id_,) = of(run, Pause)[-1].wait.questions
    assert id_ == "approve:r~agent~0~1.agent.0.1"
    book.get("r~agent~0~1").approve(id_)
    assert run.wait() == "done"
    assert charges.made == [7]
    assert run.check()


@pytest.fixture
async def step(connection):
    step = Step(connection)
    yield step
    await step.audit()


class Answers(dict):
    """The users' answers, by call number."""

    async def __call__(self, question):
        given = self.get(int(question.rpartition(".")[2]))
        return None if given is None else SubmittedAnswer(given, "ada", "because")


class Made(list):
    """The inputs of the calls that were executed."""

    def of(self, value, replay="unsafe", approve=True):
        async def run(call):
            self.append(call.input)
            return value

        return prepared_call(ToolCall("charge", {"cents": value}), replay, run, approve=approve)


async def opened(step, answers=None, **more):
    return await step.open(services=JournalServices(answers=Answers(answers or {})), **more)


@pytest.mark.anyio
async def test_a_handlers_calls_need_approvals_that_survive_a_code_change(step):
    made = Made()
    pending = await outcome((await opened(step)).tools([made.of(5)]))
    assert isinstance(pending, QuestionPending)
    # A pending approval must still be answered after the code stops requiring one.
    again = await opened(step, dispatch=2)
    assert isinstance(await outcome(again.tools([made.of(5, approve=False)])), QuestionPending)
    assert made == []
    journal = await opened(step, {0: True}, dispatch=3)
    assert [each.value() for each in await journal.tools([made.of(5)])] == [5]


@pytest.mark.rule("approvals-come-first")
@pytest.mark.anyio
async def test_an_approval_is_never_used_for_another_call(step):
    made = Made()
    await outcome((await opened(step)).tools([made.of(5)]))
    journal = await opened(step, {0: True}, dispatch=2)
    mismatch = await outcome(journal.tools([made.of(500)]))
    assert isinstance(mismatch, ReplayMismatch)
    assert "cents=5)" in str(mismatch)
    assert made == []


@pytest.mark.rule("approvals-come-first")
@pytest.mark.anyio
async def test_a_later_attempt_keeps_its_approvals_and_asks_again_for_other_calls(step):
    made = Made()
    await outcome((await opened(step)).tools([made.of(5), made.of(6)]))
    await outcome((await opened(step, {0: True}, dispatch=2)).tools([made.of(5), made.of(6)]))
    retried = await opened(step, {0: True}, attempt=2, dispatch=3)
    pending = await outcome(retried.tools([made.of(500), made.of(5)]))
    assert isinstance(pending, QuestionPending)
    assert pending.question == f"approve:{step.run}.agent.0.2"
    assert made == []
    journal = await opened(step, {0: True, 2: True}, attempt=2, dispatch=4)
    await journal.tools([made.of(500), made.of(5)])
    assert sorted(each["cents"] for each in made) == [5, 500]
    keys = {record.input["cents"]: record.key for record in await step.records() if isinstance(record, ToolIntent)}
    assert keys == {500: f"{step.run}.agent.0.2", 5: f"{step.run}.agent.0.0"}


@pytest.mark.anyio
@pytest.mark.parametrize("replay", ["safe", "unsafe"])
@pytest.mark.parametrize("comes", ["the same attempt", "a later attempt", "a later attempt that calls another"])
async def test_a_crash_while_recording_a_denial_neither_runs_nor_interrupts_the_call(step, replay, comes):
    made = Made()
    await outcome((await opened(step)).tools([made.of(5, replay)]))
    journal = await opened(step, {0: False}, dispatch=2)

    def dies(reached):
        if reached.name == "after_intent":
            raise KeyError("dies here")

    failpoints.set_hook(dies)
    try:
        await outcome(journal.tools([made.of(5, replay)]))
    finally:
        failpoints.set_hook(None)
    assert (await step.kinds())[-1] == "tool.intent"
    attempt = 1 if comes == "the same attempt" else 2
    journal = await opened(step, {0: False}, attempt=attempt, dispatch=3)
    if comes != "a later attempt that calls another":
        (denied,) = await journal.tools([made.of(5, replay)])
        assert denied.error.type == "Denied"
    results = [record for record in await step.records() if isinstance(record, ToolResult) and record.reused is None]
    assert {record.error.message for record in results} == {"ada denied it: because"}
    assert made == []


@pytest.mark.anyio
async def test_a_denied_call_stays_denied_after_a_cancellation(step):
    made = Made()
    await outcome((await opened(step)).tools([made.of(5)]))
    journal = await opened(step, {0: False}, dispatch=2)

    def dies(reached):
        if reached.name == "after_intent":
            raise KeyError("cut here")

    failpoints.set_hook(dies)
    try:
        await outcome(journal.tools([made.of(5)]))
    finally:
        failpoints.set_hook(None)
    await journal.close_interrupted_calls()
    assert (await step.records())[-1].error.type == "Denied"


def test_a_handler_may_ask_for_approval_of_one_call(book):
    async def send(call):
        return "sent"

    @handler("sends")
    async def sends(ctx):
        journal = await ctx.journal()
        sent = await journal.tool(ToolCall("send", {"to": "ada"}), "unsafe", send, approve=lambda whole: True)
        await ctx.complete(sent.value())

    run = book.start(sends, run_id="r")
    assert waiting(run) == ["approve:r.main.0.0"]
    assert prompt_of(of(run, Question)[0]) == 'May send(to="ada") run?'
    run.approve("r.main.0.0")
    assert run.wait() == "sent"
    assert run.check()


def test_an_approval_larger_than_a_message_is_shown_in_full(book):
    letter = "x" * 2_000_000 + "the end"
    mail = tool(name="mail", replay="unsafe", approve=True)(lambda text: len(text))
    model = ScriptedModel([ToolCall("mail", {"text": letter}), "Sent."])
    run = book.start(Agent("clerk", model=model, tools=[mail]), "Go")
    with pytest.raises(RunWaiting) as waiting:
        run.wait(until="pause")
    (pending,) = book.pending()
    assert [letter in text for text in (pending.prompt, str(waiting.value))] == [True, True]
    run.approve(pending.subject)
    assert run.wait() == "Sent."
