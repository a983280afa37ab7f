"""Which recorded reply a request gets."""

from agentbook.models import ModelReply, ModelRequest, UserMessage
from agentbook.recordings.exchanges import Exchange
from agentbook.recordings.matcher import Matcher

HELLO = ModelRequest(messages=[UserMessage(content="hello")])


def recorded(**said):
    exchanges = [Exchange(run.replace("_", "~"), "m", HELLO, ModelReply(text=text)) for run, text in said.items()]
    return Matcher(exchanges, "a.jsonl", "")


def test_runs_that_ask_the_same_get_the_replies_in_order_and_each_its_own_again():
    replies = recorded(one="first", two="second")
    assert [replies.reply_to(HELLO, run).text for run in ("a", "b", "a", "c")] == ["first", "second", "first", "second"]


def test_a_run_with_the_recorded_id_gets_its_own_reply_in_any_order():
    assert recorded(one="first", two="second").reply_to(HELLO, "two").text == "second"


def test_a_sub_agent_gets_the_reply_of_its_place_below_the_root():
    replies = recorded(one="root", one_agent_0_1="left", one_agent_0_2="right")
    assert replies.reply_to(HELLO, "other~agent~0~2").text == "right"
    assert replies.reply_to(HELLO, "other").text == "root"


def test_an_older_recording_with_nan_for_an_empty_cell_answers_the_request_with_null():
    def asking(cell, text):
        return ModelRequest(messages=[UserMessage(content={"name": cell}), UserMessage(content=f'{{"name":{text}}}')])

    exchanges = [Exchange("one", "m", asking("NaN", '"NaN"'), ModelReply(text="Dear customer,"))]
    assert Matcher(exchanges, "a.jsonl", "").reply_to(asking(None, "null"), "one").text == "Dear customer,"
