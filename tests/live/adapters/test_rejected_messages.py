"""A conversation continues after its function or its model has raised an exception for a message."""

import threading

import pytest
from support.deadlines import DEADLINE
from support.library_loops import Setup, openai_loop
from support.processes import wait_until
from support.providers.script import Answer, Call
from support.providers.server import ModelServer
from support.steered_loops import outline

from agentbook import Agent, FunctionAgent, OperationRejected, RunHalted, RunStopped, journaled_tools
from agentbook import open as open_book
from agentbook.live_views.chat_actions import act
from agentbook.testing import assert_replays


class Desk:
    """A model that refunds on request, in a function whose guardrails reject "early" and "late" messages."""

    def __init__(self):
        self.paid = []
        self.server = ModelServer(self.respond)
        self.before_rejection = lambda: None

        def refund(cents: int) -> str:
            """Pay an order back."""
            self.paid.append(cents)
            return "note CN-1"

        setup = Setup(journaled_tools([refund]), self.server.url)

        def support(message, history):
            answer = None if "early" in message else openai_loop(message, setup, history)
            if "hack" in message:
                self.before_rejection()
                raise PermissionError("blocked")
            return answer

        self.agent = FunctionAgent(support)

    def respond(self, path, body):
        if "refund" in outline(body)[-1].split():
            return Answer(calls=(Call("refund", {"cents": 50}, f"call_{len(self.server.asked)}"),))
        return Answer("Done.")

    @property
    def told(self):
        return outline(self.server.asked[-1].body)


@pytest.fixture
def desk():
    desk = Desk()
    yield desk
    desk.server.close()


def halted(run):
    with pytest.raises(RunHalted, match=r"without this message: book.get\('r'\).stop\(\)"):
        run.wait(DEADLINE)
    return run


@pytest.mark.parametrize("rejected", ["hack late", "hack early"])
@pytest.mark.parametrize("earlier", [["Hello."], []])
def test_a_stop_leaves_the_rejected_message_out_and_the_queued_one_is_answered(book, desk, earlier, rejected):
    run = book.start(desk.agent, [*earlier, rejected][0], run_id="r", conversation=True)
    if earlier:
        run.wait()
        run.follow_up(rejected)
    (ask,) = halted(run).chat.asks
    assert (ask.buttons[1].label, ask.buttons[1].answer) == ("Continue without this message", "stop")
    run.follow_up("Thanks.")
    assert run.stop()
    wait_until(lambda: run.inputs()[-1].state == "done" or run.status == "halted")
    assert (run.wait(), desk.told) == ("Done.", ["Hello.", "Done.", "Thanks."] if earlier else ["Thanks."])
    assert_replays(run, desk.agent)


def test_the_calls_for_a_rejected_message_are_not_repeated_unasked(book, desk):
    run = halted(book.start(desk.agent, "hack a refund", run_id="r", conversation=True))
    run.stop()
    with pytest.raises(RunStopped):
        run.wait()
    run.follow_up("Thanks.")
    run.wait()
    assert desk.told == ["Thanks."]
    run.follow_up("Now refund it.")
    (approval,) = run.pending(DEADLINE)
    assert ("may repeat refund(cents=50)" in approval.prompt, desk.paid) == (True, [50])


def test_a_stop_ends_an_answer_that_is_rejected_meanwhile(book, desk):
    reached, released = threading.Event(), threading.Event()
    desk.before_rejection = lambda: (reached.set(), released.wait(DEADLINE))
    run = book.start(desk.agent, "hack a refund", run_id="r", conversation=True)
    assert reached.wait(DEADLINE)
    run.stop()
    wait_until(lambda: any(record.kind == "stopped" for record in run.journal()))
    released.set()
    wait_until(lambda: any(record.kind == "commit" for record in run.journal()))
    run.follow_up("Thanks.")
    wait_until(lambda: run.inputs()[-1].state == "done")
    assert (desk.told, desk.paid) == (["Thanks."], [50])


@pytest.mark.rule("continue-without-message")
def test_the_button_withdraws_exactly_the_messages_that_the_halt_names(new_book):
    async def model(request):
        if "too long" in str(request.messages):
            raise ValueError("refused")
        return f"Reply {request.replies}."

    agent = Agent("clerk", model=model)
    with new_book() as first:
        first.start(agent, "Hello.", run_id="r", conversation=True).wait()
    with open_book(settings=first.settings, engine=False) as client:
        client.get("r").follow_up("This is too long.", request_id="first")
        client.get("r").follow_up("This belongs to it.", request_id="second")
    book = new_book()
    run = book.start(agent, "Hello.", run_id="r", conversation=True)
    with pytest.raises(RunHalted) as halt:
        run.wait(DEADLINE)
    run.follow_up("This came after the halt.", request_id="third")
    (ask,) = run.chat.asks
    label = ask.buttons[1].label
    click = {**ask.buttons[1].message, "subject": ask.subject, "since": ask.since}
    assert book.core.service.call(act, run, click)
    states = {item.request_id: item.state for item in run.inputs()}
    assert [name for name, state in states.items() if state == "withdrawn"] == ["first", "second"]
    assert (label, "withdraw" in ask.detail) == ("Continue without these 2 messages", False)
    assert ask.detail.endswith("Completed calls are not repeated.\nThen resume the run.")
    assert "book.get('r').withdraw('first'), .withdraw('second'), then resume" in str(halt.value)
    assert run.wait(DEADLINE) == "Reply 1."
    with pytest.raises(OperationRejected, match="no longer halted"):
        book.core.service.call(act, run, click)
