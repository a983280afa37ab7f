"""A start with ``cell=`` and ``pretend=`` never runs that tool, and the first start without it asks before it does."""

import pydantic_ai
import pytest
from support import planned_agents
from support.deadlines import DEADLINE
from support.planned_agents import edited_mail, log, logged, planned_agent, planned_pydantic_agent

from agentbook import ConfigError, RunHalted, ToolCall, tool
from agentbook.base.ids import OPENING
from agentbook.base.wrappers import wrap_foreign
from agentbook.book.starting import Starter

AS_IF = {"mail": "as if"}


@tool(replay="unsafe")
def post(text: str) -> str:
    """Post a letter."""
    return edited_mail(text)


@pytest.fixture
def book(new_book):
    planned_agents.reset()
    return new_book()


@pytest.fixture(params=[planned_agent, planned_pydantic_agent], ids=["Agent", "Pydantic AI"])
def agent(request):
    return request.param


def start(book, what, **options):
    return book.start(what, "go", cell="ask", **options)


def settled(run):
    """Return the answer of a run, or the prompt of the approval that it waits for."""
    waiting = run.pending(DEADLINE)
    return waiting[0].prompt if waiting else run.wait(DEADLINE)


def approved(run):
    run.approve(run.pending(DEADLINE)[0].subject)
    return settled(run)


def with_delegate(inner, *plan, **options):
    async def delegate(text: str) -> str:
        return (await inner.run(text)).output

    declared = pydantic_ai.Tool(delegate, metadata={"agentbook": {"read_only": True}}, **options)
    return planned_pydantic_agent(*plan, more=[declared])


@pytest.mark.rule("a-pretended-tool-does-not-run")
def test_a_tool_is_pretended_in_each_try_follow_up_and_update_until_a_start_without_it_is_approved(book, agent):
    options = {"pretend": AS_IF, "conversation": True}
    first = start(book, agent("post x", "mail a", once="mail:{text}", more=[post]), **options)
    assert settled(first) == "delivered x; as if"
    assert first.calls().find("mail").source == "pretend"
    edited = agent("post x", "mail b", once="mail:{text}", more=[post])
    second = start(book, edited, **options)
    assert settled(second) == "delivered x; as if"
    assert start(book, edited, **options).id == second.id
    updated = book.get(Starter(book.core).start_again(second.id, wrap_foreign(edited), OPENING, reread=True))
    assert settled(updated) == "delivered x; as if"
    updated.follow_up("more")
    assert approved(updated) == "delivered x; as if"
    assert logged("mail") == ["mail x", "mail x"]

    start(book, agent(), conversation=True).wait(DEADLINE)
    real = start(book, agent("post x", "post x", "mail b", once="mail:{text}", more=[post]), conversation=True)

    assert "An earlier try pretended mail" in settled(real)
    assert approved(real) == "delivered x; delivered x; sent b"


INVENTED = "This run has pretended mail. A pretended result is invented"


@pytest.mark.rule("an-effect-after-a-pretended-call-asks")
def test_an_effect_after_a_pretended_call_asks_unless_it_is_reused(book, agent):
    first = start(book, agent("mail a", "read", "post x", more=[post]), pretend=AS_IF)
    assert (INVENTED in settled(first), logged("mail")) == (True, [])
    assert approved(first) == "as if; saw nothing; delivered x"

    second = start(book, agent("mail a", "mail b", "post x", more=[post]), pretend=AS_IF)

    assert (settled(second), logged("mail")) == ("as if; as if; delivered x", ["mail x"])


def test_a_pretended_call_of_a_sub_agent_makes_a_later_message_ask_in_another_process(new_book):
    clerk = planned_agent("$ a", helper=planned_agent("mail $"), more=[post])
    options = {"cell": "ask", "pretend": AS_IF, "conversation": True}
    with new_book() as earlier:
        assert settled(earlier.start(clerk, "helper", **options)) == "as if"
    run = new_book().start(clerk, "helper", **options)

    run.follow_up("post")

    assert INVENTED in settled(run)


def test_a_result_that_answers_an_approval_is_invented_also_when_a_later_try_reuses_it(book, agent):
    first = start(book, agent("mail a", "post x", approve=True, more=[post]))
    first.approve(first.pending(DEADLINE)[0].subject, value="as if")
    assert INVENTED in settled(first)

    second = start(book, agent("mail a", "post y", approve=True, more=[post]))

    assert (INVENTED in settled(second), logged("mail")) == (True, [])


def test_an_agent_does_not_ask_about_a_call_of_the_same_reply(book):
    assert settled(start(book, planned_agent("mail a + post x", more=[post]), pretend=AS_IF)) == "as if; delivered x"


def test_a_step_after_a_pretended_step_of_the_same_tool_asks(book):
    async def escalate(text: str, call: ToolCall) -> str:
        ticket = await call.step("mail", planned_agents.mail, text)
        return await call.step("post", post, ticket)

    run = start(book, planned_agent("escalate a", more=[tool(replay="safe")(escalate)]), pretend=AS_IF)

    assert INVENTED in settled(run)
    assert approved(run) == "delivered as if"


def test_a_live_call_of_a_fork_asks_after_a_pretended_one(book, agent):
    original = start(book, agent())
    settled(original)

    fork = original.fork(code=agent("mail a", "post x", more=[post]), at=0, pretend=AS_IF, live=["post"])

    assert INVENTED in settled(fork)
    assert approved(fork) == "as if; delivered x"


def test_a_tool_runs_as_usual_once_a_real_call_was_approved(book):
    settled(start(book, planned_agent("mail a"), pretend=AS_IF))
    approved(start(book, planned_agent("mail a")))

    assert settled(start(book, planned_agent("mail a", "mail b"))) == "sent a; sent b"


def test_a_waiting_try_is_replaced_and_the_real_call_before_it_still_guards(book):
    settled(start(book, planned_agent("mail a")))
    settled(start(book, planned_agent("mail b")))

    assert settled(start(book, planned_agent("mail b"), pretend=AS_IF)) == "as if"
    assert 'already called mail(text="a")' in settled(start(book, planned_agent("mail b")))
    assert settled(start(book, planned_agent("mail a"))) == "sent a"
    assert logged("mail") == ["mail a"]


@pytest.mark.parametrize(
    ("what", "name"),
    [
        (planned_agent("mail a", replay="safe"), "mail"),
        (planned_agent("helper a", helper=planned_agent("mail $")), "mail"),
        (planned_agent("helper a", helper=planned_agent("mail $")), "helper"),
        (with_delegate(planned_pydantic_agent("mail $"), "delegate a", durable=False), "mail"),
    ],
    ids=["safe tool", "tool of a sub-agent", "sub-agent", "tool of a delegate"],
)
def test_whatever_was_pretended_asks_before_it_runs(book, what, name):
    first = start(book, what, pretend={name: "as if"})
    assert settled(first) == "as if"
    assert start(book, what, pretend={name: "as if"}).id == first.id

    real = start(book, what)

    assert (f"pretended {name}" in settled(real), logged("mail")) == (True, [])
    assert approved(real) == "sent a"


async def notify(text: str, call: ToolCall) -> str:
    """Notify the team."""
    return await call.step("page", planned_agents.mail, text)


def test_a_tool_whose_step_was_pretended_does_not_count_as_done(book):
    clerk = planned_agent("notify a", more=[tool(replay="safe")(notify)])
    assert approved(start(book, clerk, pretend={"page": "as if"})) == "as if"

    assert approved(start(book, clerk)) == "sent a"


def test_an_unknown_name_is_refused_before_the_previous_try_is_ended(book, agent):
    waiting = start(book, agent("mail a", approve=True))
    settled(waiting)

    with pytest.raises(ConfigError, match=r"Cannot pretend 'email'.* It has: mail, read"):
        start(book, agent("mail a"), pretend={"email": "as if"})
    with pytest.raises(ConfigError, match="need cell="):
        book.start(agent("mail a"), "go", pretend=AS_IF)
    assert waiting.status == "waiting"


def test_other_effects_ask_until_a_name_that_the_agent_does_not_list_has_been_seen(book):
    inner = planned_pydantic_agent("post $", more=[post])

    settled(start(book, with_delegate(inner, "mail a", durable=False), pretend=AS_IF))
    early = start(book, with_delegate(inner, "mail a", "delegate b", durable=False), pretend={"post": "as if"})
    assert "pretends post, but has not seen" in settled(early)

    late = start(book, with_delegate(inner, "delegate b", "mail a", durable=False), pretend={"post": "as if"})
    assert "has not seen" not in settled(late)
    assert approved(late) == "as if; sent a"


@pytest.mark.parametrize(
    ("durable", "name", "message"),
    [(None, "mail", "Declare delegate with durable=False"), (False, "delegate", "it is not journaled")],
)
def test_a_call_that_is_not_recorded_halts_instead_of_running_for_real(book, durable, name, message):
    lead = with_delegate(planned_pydantic_agent("mail $"), "delegate a", durable=durable)

    with pytest.raises(RunHalted, match=message):
        start(book, lead, pretend={name: "as if"}).wait(DEADLINE)
    assert log == ["request"]


def test_a_fork_does_not_reuse_a_pretended_call_after_its_point(book, agent):
    tuned = start(book, agent("read", "mail a"), pretend=AS_IF)
    settled(tuned)

    fork = tuned.fork(code=agent("read", "mail a"), at="read", live=["mail"])

    assert (settled(fork), logged("mail")) == ("saw nothing; sent a", ["mail a"])
