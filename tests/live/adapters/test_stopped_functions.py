"""After a stop, the next message of a `FunctionAgent` quotes the stopped one (internals/any-library.md, Stops)."""

import threading

import pytest
from support.deadlines import DEADLINE
from support.library_loops import Setup, openai_loop
from support.processes import wait_until
from support.providers.script import Answer, Call
from support.providers.server import ModelServer
from support.steered_loops import outline

import agentbook
from agentbook import FunctionAgent, RunHalted, journaled_tools
from agentbook.base.errors import AnswerStopped
from agentbook.base.ids import CELL_REQUEST
from agentbook.book.checking import check
from agentbook.book.tries import CurrentCode
from agentbook.testing import assert_replays
from agentbook.views import words

TICKET = '> Tool call: open_ticket(order=44) returned "T-103"'


class Desk:
    """A model that calls the tool which a message's first word names, and then hangs if the message says "slowly"."""

    def __init__(self, book):
        self.book = book
        self.tickets = []
        self.reached = threading.Semaphore(0)
        self.released = threading.Event()
        self.server = ModelServer(self.respond)

        def open_ticket(order: int) -> str:
            """Open a ticket."""
            self.tickets.append(order)
            return "T-103"

        def pay(order: int) -> str:
            """Pay an order back."""
            raise TimeoutError

        def search(order: object) -> str:
            """Find an order."""
            if order == "slowly":
                self.hang()
            return "found"

        tools = journaled_tools([open_ticket, pay, search], read_only=["search"])
        self.search = tools[-1]
        self.setup = Setup(tools, self.server.url)

    def hang(self):
        self.reached.release()
        assert self.released.wait(DEADLINE)

    def respond(self, path, body):
        typed = [message["content"] for message in body["messages"] if message["role"] == "user"][-1].splitlines()[-1]
        tool = typed.split()[0]
        if tool in ("open_ticket", "pay") and body["messages"][-1]["role"] == "user":
            return Answer(calls=(Call(tool, {"order": 44}, f"call_{len(self.server.asked)}"),))
        if "slowly" in typed:
            self.hang()
        return Answer("Done.")

    def support(self, message, history):
        if "hack" in message:
            self.search(message)
            raise PermissionError("blocked")
        return openai_loop(str(message), self.setup, history)

    def start(self, message, function=None):
        self.agent = FunctionAgent(function or self.support, name="support")
        return self.book.start(self.agent, message, cell="r", conversation=True)

    def stop(self, run):
        """Stop the answer once it hangs, and wait until it has ended."""
        assert self.reached.acquire(timeout=DEADLINE)
        before = _commits(run)
        run.stop()
        wait_until(lambda: _commits(run) > before)

    def told_for(self, run, message):
        """Send a follow-up, and return the conversation that the model receives."""
        sent = run.follow_up(message, request_id=f"{CELL_REQUEST}{len(run.inputs())}")
        wait_until(lambda: {item.request_id: item.state for item in run.inputs()}[sent.request_id] == "done")
        return outline(self.server.asked[-1].body)


def _commits(run):
    return sum(record.kind == "commit" for record in run.journal())


def _quote(*lines):
    return "\n".join([*lines, "", AnswerStopped.note, "", ""])


@pytest.fixture
def desk(book):
    desk = Desk(book)
    yield desk
    desk.released.set()
    desk.server.close()


@pytest.mark.rule("a-stop-forgets-nothing")
def test_the_next_message_quotes_all_stopped_answers_once_and_their_effects_still_ask(desk):
    run = desk.start("Hello.")
    run.wait()
    run.follow_up("Please:\nopen_ticket slowly")
    desk.stop(run)
    run.follow_up("pay slowly")
    desk.stop(run)

    first = _quote("> User: Please:", "> open_ticket slowly", TICKET)
    unknown = "> Tool call: pay(order=44) has an unknown outcome, and may have taken effect"
    conversation = ["Hello.", "Done.", first + _quote("> User: pay slowly", unknown) + "Go on."]
    assert desk.told_for(run, "Go on.") == conversation
    shown = [entry for entry in run.chat.entries if "follow-up" in entry.where][-1]
    assert (shown.text, shown.remark) == ("Go on.", words.HISTORY_GAPS["quoted"])
    assert desk.told_for(run, "Thanks.") == [*conversation, "Done.", "Thanks."]
    assert_replays(run, desk.agent)

    run.follow_up("open_ticket again")
    wait_until(lambda: any(item.kind == "approval" for item in run.pending()))
    (approval,) = [item for item in run.pending() if item.kind == "approval"]
    assert ("may repeat open_ticket(order=44)" in approval.prompt, desk.tickets) == (True, [44])


def test_a_quote_has_the_steers_that_were_read_and_a_call_that_the_stop_has_ended(desk):
    def support(message):
        if "Go on." not in message:
            wait_until(lambda: run and run[0].inputs())
            agentbook.steers()
            desk.search("slowly")
        return openai_loop(message, desk.setup)

    run = []
    run.append(desk.start("Refund it.", support))
    run[0].steer("Only half.")
    desk.stop(run[0])
    ended = '> Tool call: search(order="slowly") failed: "the user stopped the answer before this call finished"'
    assert desk.told_for(run[0], "Go on.") == [_quote("> User: Refund it.", "> User: Only half.", ended) + "Go on."]


def test_a_message_that_is_not_text_is_passed_unchanged(desk):
    run = desk.start("open_ticket slowly")
    desk.stop(run)
    assert desk.told_for(run, {"order": 45}) == ["{'order': 45}"]
    assert run.chat.entries[-2].remark == words.HISTORY_GAPS["stopped"]


@pytest.mark.parametrize("is_withdrawn", [True, False])
def test_a_message_that_was_rejected_is_not_quoted(desk, is_withdrawn):
    run = desk.start("open_ticket slowly")
    desk.stop(run)
    rejected = run.follow_up("hack")
    with pytest.raises(RunHalted):
        run.wait()
    if is_withdrawn:
        assert run.withdraw(rejected.request_id)
        run.follow_up("Answer slowly.")
        run.resume()
    else:
        run.stop()
        run.follow_up("Answer slowly.")
    desk.stop(run)

    earlier = _quote("> User: open_ticket slowly", TICKET) if is_withdrawn else ""
    assert desk.told_for(run, "Go on.") == [earlier + _quote("> User: Answer slowly.") + "Go on."]


def test_a_check_and_a_fork_repeat_the_recorded_quote(book, desk):
    def support(message):
        if "Go on." in message:
            return openai_loop(message, desk.setup)
        if not is_recorded:  # like a parallel branch, which a copy of the stop ends before this call
            openai_loop("open_ticket", desk.setup)
        return openai_loop("slowly", desk.setup)

    is_recorded = False
    run = desk.start("Help.", support)
    desk.stop(run)
    told = desk.told_for(run, "Go on.")
    assert told == [_quote("> User: Help.", TICKET) + "Go on."]
    is_recorded = True
    sent = len(desk.server.asked)

    core = book.core
    result = core.service.call(check, core, core.snapshot_of(run.id), CurrentCode.of(desk.agent), f"{CELL_REQUEST}0")
    assert not result.changes
    assert (result.checked.why_not, len(desk.server.asked)) == ("", sent)

    assert run.fork("again", at=run.calls()[-1].position).wait() == "Done."
    assert [outline(asked.body) for asked in desk.server.asked[sent:]] == [told]
