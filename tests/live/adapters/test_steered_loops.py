"""A function keeps its own history and takes its own steers. No request is changed (internals/any-library.md)."""

import asyncio
import json
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import openai
import pytest
from support.deadlines import DEADLINE
from support.library_loops import Setup, openai_loop
from support.processes import wait_until
from support.providers.script import Answer, Call, Refusal
from support.providers.server import ModelServer
from support.steered_loops import outline

import agentbook
from agentbook import AgentbookWarning, ConfigError, FunctionAgent, RunHalted, journaled, journaled_tools
from agentbook.adapters.any_library import matching
from agentbook.base.ids import CELL_REQUEST
from agentbook.testing import assert_replays
from agentbook.views import words
from agentbook.views.chat import display, exchanges, transcript
from agentbook.views.run_facts import RunFacts

ASK, HALF = "Refund order 42.", "Only half."
STEERED = [ASK, "lookup()", "lost", HALF, "refund()", "paid 50"]


class Desk:
    """A provider whose model looks an order up and refunds it, and a user who steers during the lookup."""

    def __init__(self, book):
        self.book = book
        self.paid = []
        self.steers = [HALF]
        self.endings = []
        self.is_answering, self.may_answer = threading.Event(), threading.Event()
        self.may_answer.set()
        self.server = ModelServer(self.respond)

        def lookup(order: int) -> str:
            while self.steers and journaled.key():
                self.book.get(journaled.key().split(".")[1]).steer(self.steers.pop(0))
            return "lost"

        def refund(cents: int) -> str:
            self.paid.append(cents)
            return f"paid {cents}"

        self.setup = Setup(journaled_tools([lookup, refund], read_only=["lookup"]), self.server.url)

    def respond(self, path, body):
        said = outline(body)
        if not body.get("tools"):
            return Answer("BAD" if "hack" in said[-1] else "OK")
        if "Thanks." in said[-1] or (("paid 50" in said or "paid 100" in said) and "other half" not in said[-1]):
            self.is_answering.set()
            assert self.may_answer.wait(DEADLINE)
            return self.endings.pop() if self.endings else Answer("Done.")
        if "lost" in said:
            return Answer(calls=(Call("refund", {"cents": 50 if HALF in said else 100}, f"call_{len(said)}"),))
        return Answer(calls=(Call("lookup", {"order": 42}, f"call_{len(said)}"),))

    def judge(self, text):
        with self.setup.client(openai.OpenAI) as client:
            return client.chat.completions.create(model="gpt-5", messages=[_user(text)]).choices[0].message.content

    def loop(self, history, steers=agentbook.steers):
        tools = {tool.__name__: tool for tool in self.setup.tools}
        offered = [{"type": "function", "function": {"name": name, "parameters": {"type": "object"}}} for name in tools]
        with self.setup.client(openai.OpenAI) as client:
            while True:
                history += map(_user, steers())
                response = client.chat.completions.create(model="gpt-5", messages=history, tools=offered)
                reply = response.choices[0].message
                history.append(reply)
                if not reply.tool_calls:
                    return reply.content
                for call in reply.tool_calls:
                    output = tools[call.function.name](**json.loads(call.function.arguments))
                    history.append({"role": "tool", "tool_call_id": call.id, "content": output})

    def support(self, message, history):
        history.append(_user(message))
        return self.loop(history)

    def start(self, function):
        return self.book.start(FunctionAgent(function, name="support"), ASK, run_id="r", conversation=True)

    @property
    def told(self):
        return [outline(asked.body) for asked in self.server.asked]


def _user(text):
    return {"role": "user", "content": text}


def _asked_after(run, message):
    run.follow_up(message)
    (approval,) = run.pending(DEADLINE)
    return approval


def _remarks(run):
    return [entry.remark for entry in run.chat.entries if "follow-up" in entry.where]


@pytest.fixture
def desk(book):
    desk = Desk(book)
    yield desk
    desk.server.close()


@pytest.mark.rule("requests-are-never-changed")
def test_the_provider_receives_the_same_requests_as_without_agentbook(desk):
    def support(message, history, steers=agentbook.steers):
        if desk.judge(message) == "BAD":
            return "Refused."
        history.append(_user(message))
        answer = desk.loop(history, steers)
        desk.judge(answer)
        return answer

    run = desk.start(support)
    answers = [run.wait()]
    for message in ("hack it", "Thanks."):
        run.follow_up(message)
        answers.append(run.wait())
    durable = [asked.body for asked in desk.server.asked]

    history, steers = [], iter([[], [HALF], [], []])
    assert [support(message, history, steers.__next__) for message in (ASK, "hack it", "Thanks.")] == answers
    assert [asked.body for asked in desk.server.asked] == durable * 2
    assert desk.told[-2] == [*STEERED, "Done.", "Thanks."]
    assert _remarks(run) == [None, words.HISTORY_GAPS["unchanged"]]


@pytest.mark.rule("a-forgotten-effect-needs-an-approval")
@pytest.mark.parametrize("kind", ["no parameter", "reassigned"])
def test_a_function_that_keeps_no_history_repeats_no_effect_unasked(desk, kind):
    def assigning(message, history):
        history = [*history, _user(message)]
        return desk.loop(history)

    run = desk.start(assigning if kind == "reassigned" else lambda message: desk.loop([_user(message)]))
    run.wait()
    with pytest.warns(AgentbookWarning, match=r"history\[:\] = messages"):
        approval = _asked_after(run, "Make sure that I get my money.")
    assert "may repeat refund(cents=50)" in approval.prompt
    assert (desk.paid, _remarks(run)) == ([50], [words.HISTORY_GAPS["empty"]])
    assert words.HISTORY_GAPS["empty"] in display.render_html(run.chat)
    assert words.HISTORY_GAPS["empty"] in display.render_text(run.chat)
    message = run.inputs()[-1].request_id
    below_cell = exchanges.exchange_of(run.chat, message, typed="Make sure that I get my money.").chat
    assert [row.is_hidden for row in below_cell.rows if row.remark] == [False]


def test_a_function_that_keeps_its_history_needs_no_approval_for_a_further_effect(desk):
    run = desk.start(desk.support)
    run.wait()
    run.follow_up("Thanks.")
    run.wait()
    run.follow_up("Pay the other half.")
    assert (run.wait(), desk.paid, _remarks(run)) == ("Done.", [50, 50], [None, None])


def test_a_steer_that_is_queued_before_a_stop_is_answered_next(desk):
    desk.may_answer.clear()
    run = desk.start(desk.support)
    assert desk.is_answering.wait(DEADLINE)
    run.steer("Thanks.")
    run.stop()
    wait_until(lambda: any(record.kind == "commit" for record in run.journal()))
    desk.may_answer.set()
    assert run.wait() == "Done."
    [[message]] = desk.told[3:]
    assert message.count("Thanks.") == 1
    assert message.endswith("\n\nThanks.")


def test_a_replay_test_ignores_random_ids_in_the_history(desk):
    def support(message, history):
        history.append(uuid.uuid4().hex)
        return desk.judge(message)

    run = desk.start(support)
    run.wait()
    assert_replays(run, FunctionAgent(support))


def test_a_parsed_reply_can_be_kept_in_the_history(desk):
    def support(message, history):
        history.append(_user(message))
        with desk.setup.client(openai.OpenAI) as client:
            history.append(client.chat.completions.parse(model="gpt-5", messages=history).choices[0].message)
        return history[-1].content

    run = desk.start(support)
    run.wait()
    run.follow_up("Thanks.")
    assert (run.wait(), desk.told[-1]) == ("OK", [ASK, "OK", "Thanks."])


@pytest.mark.rule("a-missed-steer-is-reported")
def test_an_effect_needs_an_approval_if_the_loop_no_longer_reaches_its_steer(desk, monkeypatch):
    def support(message):
        if is_edited:
            return desk.loop([_user(message)], steers=list)
        desk.judge(message)
        desk.book.get("r").steer(HALF)
        raise ValueError(agentbook.steers())

    monkeypatch.setattr(matching, "CATCH_UP_SECONDS", 0)
    desk.steers.clear()
    is_edited = False
    run = desk.start(support)
    with pytest.raises(RunHalted, match=HALF):
        run.wait()
    is_edited = True
    run.resume()
    (approval,) = run.pending(DEADLINE)
    assert (HALF in approval.prompt, desk.paid) == (True, [])
    run.approve(approval.subject)
    (question,) = run.pending(DEADLINE)
    assert HALF in question.prompt
    run.answer(question.subject, "continue")
    assert run.wait() == "Done."


def test_an_unknown_outcome_in_a_callback_halts_the_conversation_and_does_not_end_it(desk):
    def audit():
        rows.append("row")
        raise TimeoutError

    def support(message):
        answer = desk.judge(message)
        with suppress(*caught):
            wrapped()
        return answer

    rows, caught, [wrapped] = [], [], journaled_tools([audit])
    run = desk.start(support)
    with pytest.raises(RunHalted, match="has called audit itself"):
        run.wait()
    caught.append(agentbook.ToolError)
    run.resume()
    assert (run.wait(), rows) == ("OK", ["row"])


def test_an_earlier_answer_of_a_failed_conversation_asks_instead_of_starting_a_try(book, desk):
    desk.signature = "Ada"

    def support(message, history):
        history.append(desk.judge(message))
        if len(history) > 1:
            raise agentbook.Failure("closed")
        return desk.signature

    agent = FunctionAgent(support)
    run = book.start(agent, ASK, cell="r", conversation=True)
    run.wait()
    run.follow_up("Thanks.", request_id=f"{CELL_REQUEST}thanks")
    wait_until(lambda: run.status == "failed")
    assert book.start(agent, ASK, cell="r", conversation=True).id == "r"
    desk.signature = "Bob"
    with pytest.raises(agentbook.AnswerInDoubt, match="would replace the later message"):
        book.start(agent, ASK, cell="r", conversation=True)


def test_a_failed_answer_resumes_with_its_history_and_each_steer_at_its_place(desk):
    desk.endings.append(Refusal(400))
    run = desk.start(desk.support)
    with pytest.raises(RunHalted):
        run.wait()
    run.steer("Be brief.")
    run.resume()
    assert (run.wait(), desk.paid, desk.told[2:]) == ("Done.", [50], [STEERED, [*STEERED, "Be brief."]])


def test_a_history_that_cannot_be_stored_halts_the_run_until_the_function_is_corrected(desk):
    extra = [threading.Lock()]

    def support(message, history):
        answer = desk.support(message, history)
        history += extra
        return answer

    run = desk.start(support)
    with pytest.raises(RunHalted, match=r"history\[7\]"):
        run.wait()
    extra.clear()
    run.resume()
    assert (run.wait(), desk.paid, len(desk.told)) == ("Done.", [50], 3)


@pytest.mark.rule("an-untaken-steer-is-a-follow-up")
def test_a_steer_that_no_call_takes_is_the_next_message(desk):
    def support(message, history):
        history.append(_user(message))
        return desk.loop(history, steers=list)

    run = desk.start(support)
    run.wait()
    assert desk.told[3] == [ASK, "lookup()", "lost", "refund()", "paid 100", "Done.", HALF]


@pytest.mark.parametrize(("steers", "mode"), [(list, "follow_up"), (agentbook.steers, "steer")])
def test_the_card_offers_steer_only_if_the_function_asks_for_steers(desk, steers, mode):
    desk.steers.clear()
    run = desk.start(lambda message: desk.loop([_user(message)], steers))
    run.wait()
    assert transcript.build(run.journal(), RunFacts(status="running")).box.mode == mode


def test_a_block_gets_its_steer_at_the_same_call_after_a_crash_and_after_an_edit(desk):
    desk.endings.append(Refusal(400))
    with pytest.raises(openai.BadRequestError), journaled("r"):
        desk.loop([_user(ASK)])
    with journaled("r"):
        assert desk.loop([_user(ASK)]) == "Done."
    with pytest.warns(match="is not repeated"), journaled("r"):
        desk.loop([_user("Refund it.")])
    assert (desk.paid, desk.told[2:4], desk.told[-1]) == ([50], [STEERED, STEERED], ["Refund it.", *STEERED[1:]])


@pytest.mark.parametrize("is_named", [False, True])
def test_a_loop_that_resumes_from_its_own_checkpoint_does_not_get_a_steer_again(desk, is_named):
    def resume():
        with journaled("r"):
            desk.loop(saved, lambda: agentbook.steers(len(saved) if is_named else None))

    saved = [_user(ASK)]
    desk.endings += [Answer("Done."), Answer(calls=(Call("lookup", {"order": 42}, "again"),)), Refusal(400)]
    with pytest.raises(openai.BadRequestError):
        resume()
    desk.steers.append("Be brief.")
    resume()
    assert desk.told[-1] == [*STEERED, "lookup()", "lost", "Be brief."]


@pytest.mark.parametrize("problem", ["lacks", "again"])
def test_a_loop_stops_before_a_new_request_if_its_checkpoint_has_lost_or_repeated_a_steer(desk, problem):
    def resume(keep=False):
        with journaled("r", keep=keep):
            desk.loop([*checkpoint])

    def start():
        if problem == "again":
            desk.judge(ASK)
            desk.book.get("r").steer(desk.steers.pop())
        desk.loop(saved)

    saved = [_user(ASK)]
    desk.endings.append(Refusal(400))
    with pytest.raises(openai.BadRequestError), journaled("r"):
        start()
    checkpoint = saved[:3] if problem == "lacks" else saved
    sent = len(desk.told)
    with pytest.raises(agentbook.AnswerInDoubt, match=f"{problem}.*{HALF}|{HALF}.*{problem}"):
        resume()
    assert len(desk.told) == sent
    if problem == "again":
        resume(keep=True)


def test_named_callers_keep_their_steers_in_whichever_order_they_are_replayed(desk):
    with journaled("r"):
        first = agentbook.steers("reviewer")
        desk.book.get("r").steer(HALF)
        second = agentbook.steers("writer")
        desk.judge(ASK)
    with journaled("r"):
        assert (agentbook.steers("writer"), agentbook.steers("reviewer")) == (second, first) == ([HALF], [])
        desk.judge(ASK)


def test_an_unnamed_caller_is_warned_if_it_takes_a_steer_beside_another_branch(desk):
    desk.may_answer.clear()
    with journaled("r"), ThreadPoolExecutor() as pool:
        other = pool.submit(desk.loop, [_user("Thanks.")], list)
        assert desk.is_answering.wait(DEADLINE)
        desk.book.get("r").steer(HALF)
        try:
            with pytest.warns(AgentbookWarning, match="Name each caller"):
                assert agentbook.steers() == [HALF]
        finally:
            desk.may_answer.set()
        other.result()


def test_an_async_caller_gets_steers(desk):
    taken = []

    async def support(message):
        await asyncio.to_thread(lambda: desk.book.get("r").steer("Early."))
        await asyncio.to_thread(desk.loop, [_user(message)], list)
        taken.append(await agentbook.asteers())

    desk.book.start(FunctionAgent(support), ASK, run_id="r").wait()
    assert taken == [["Early.", HALF]]


def test_only_a_block_has_steers_and_asking_for_them_is_no_model_request(desk):
    assert agentbook.steers() == []
    with pytest.raises(ConfigError, match="expected a string or an integer"):
        agentbook.steers([ASK])
    with pytest.warns(AgentbookWarning, match="No model request was recorded"), journaled("r"):
        agentbook.steers()


def test_a_fork_reuses_the_replies_after_a_steer(desk):
    run = desk.book.start(FunctionAgent(desk.support), ASK, run_id="r")
    run.wait()
    assert (run.fork("same", at="refund", pretend={"refund": "paid 50"}).wait(), len(desk.told)) == ("Done.", 3)
    run.fork("other", at="2.steer", value="All of it.", pretend={"refund": "paid 100"}).wait()
    assert desk.told[3:] == [[*STEERED[:3], "All of it."], [*STEERED[:3], "All of it.", "refund()", "paid 100"]]


def test_a_try_repeats_a_steer_with_the_replies_that_it_reuses(desk):
    def start(function):
        return desk.book.start(FunctionAgent(function, name="support"), ASK, cell="r")

    start(lambda message: desk.loop([_user(message)])).wait()
    edited = start(lambda message: desk.loop([_user(message)]).upper())
    assert (edited.wait(), desk.paid, len(desk.told)) == ("DONE.", [50], 3)


def test_a_recording_that_starts_during_a_follow_up_sends_no_message_twice(desk, tmp_path):
    run = desk.start(desk.support)
    run.wait()
    desk.endings.append(Refusal(400))
    run.follow_up("Thanks.")
    with pytest.raises(RunHalted):
        run.wait()
    agentbook.record(tmp_path / "replies.jsonl")
    try:
        desk.start(desk.support).resume()
        assert run.wait() == "Done."
    finally:
        agentbook.record(None)
    assert desk.told[3:] == [[*STEERED, "Done.", "Thanks."]] * 2


def test_a_halt_explains_a_saved_call_without_a_result_and_an_empty_history_resumes(desk):
    setup = desk.setup
    desk.steers.clear()
    call = {"id": "call_1", "type": "function", "function": {"name": "refund", "arguments": "{}"}}
    saved = [{"role": "user", "content": ASK}, {"role": "assistant", "tool_calls": [call]}]
    with pytest.raises(openai.BadRequestError, match="a call of refund has no result"), journaled("block"):
        openai_loop(ASK, setup, list(saved))
    run = desk.start(lambda message: openai_loop(message, setup, list(saved)))
    with pytest.raises(RunHalted, match=r"(?s)a call of refund has no result.*uuid"):
        run.wait()
    saved.clear()
    run.resume()
    assert (run.wait(), desk.paid) == ("Done.", [100])
