"""An approval shows everything that it approves, wherever it is shown."""

import html
import re

import pytest
from IPython.lib.pretty import pretty
from support.deadlines import DEADLINE

from agentbook import Agent, ScriptedModel, ToolCall, tool, workflow
from agentbook.base.errors import RunWaiting
from agentbook.book.run import next_steps
from agentbook.book.waiting.waiting_reasons import waiting_reasons
from agentbook.durable.journal.approval_requests import approval_prompt

SECRET = "sk-0123456789abcdef"


@tool(replay="unsafe", approve=True)
def send_mail(body: str, to: str) -> str:
    """Send a letter."""
    return "sent"


def start(book, body):
    model = ScriptedModel([ToolCall("send_mail", {"body": body, "to": "eve@example.org"}), "done"])
    return book.start(Agent("office", model=model, tools=[send_mail]), "Send it.", run_id="mail")


def front_ends(book, run):
    """Return the HTML pages, and all texts, in which a user decides on the run's approval."""
    with pytest.raises(RunWaiting) as waiting:
        run.wait(until="pause")
    pending, card = book.pending()._repr_mimebundle_(), run.chat._repr_mimebundle_()
    pages = [pending["text/html"], card["text/html"], run.chat.to_json()["asks"][0]["html"]]
    return pages, [
        run.pending(DEADLINE)[0].prompt,
        str(run.pending(DEADLINE)[0]),
        str(waiting.value),
        pending["text/plain"],
        card["text/plain"],
        *map(html.unescape, pages),
        "\n".join(next_steps(run)),
        "\n".join(reason.text for reason in book.core.service.call(waiting_reasons, book.core, run.id, set()).values()),
    ]


@pytest.mark.rule("approvals-come-first")
@pytest.mark.parametrize("repeats", [15, 3000])
def test_no_front_end_shortens_an_approval_or_shows_a_secret(book, repeats):
    book.redact(SECRET)
    letter = "<b>figures" * repeats
    pages, shown = front_ends(book, start(book, f"{letter} {SECRET}"))
    for text in shown:
        assert re.search('to(="|: |</dt><dd><span[^>]*>)eve@example.org', text)
        assert f"{letter} «redacted: secret»" in text
        assert SECRET not in text
    assert not any("<b>figures" in page for page in pages)


@pytest.mark.rule("approvals-come-first")
@pytest.mark.parametrize("padding", ["", "Привет,\nмир. " * 100], ids=["short", "folded"])
def test_every_front_end_marks_a_word_that_mixes_scripts_and_the_call_gets_it_unchanged(book, padding):
    book.redact("sеcrеt-0123456789")
    body = f"{padding}pаypal {padding}sеcrеt-0123456789"
    run = start(book, body)
    pages, shown = front_ends(book, run)
    for text in shown:
        assert text.count("can imitate another: p[а]ypal (Cyrillic among Latin letters)") == 1
        assert "s[е]cr" not in text
    for page in pages:
        assert re.findall("<mark.*?>(.*?)</mark>", page) == ["pаypal"]
    assert [entry.is_hidden for entry in run.chat.rows if entry.kind == "question"] == [True], "shown only once"
    run.approve("1.1")
    run.wait()
    assert f"{padding}pаypal " in run.calls().find("1.1").input["body"]


def test_a_fork_that_holds_a_call_warns_of_mixed_scripts_too(book):
    run = start(book, "pаypal")
    run.approve(run.pending(DEADLINE)[0].subject)
    run.wait()
    fork = run.fork(at="1.0", value=ToolCall("send_mail", {"body": "pаypal!", "to": "eve@example.org"}))
    fork.pending(DEADLINE)
    (ask,) = fork.chat.asks
    assert ('body="pаypal!"', "ins") in ask.held
    assert "p[а]ypal" in ask.html


def test_a_long_member_of_a_structure_does_not_hide_other_members():
    prompt = approval_prompt("send", {"mails": [{"body": "x" * 300, "to": "eve"}], "urgent": True}, "Why.")
    assert prompt.split("\n  ") == [
        "May send run with these arguments?",
        "Why.",
        'mails[0].to="eve"',
        "urgent=true",
        f'mails[0].body="{"x" * 300}"',
    ]


def test_ordinary_text_is_readable_and_invisible_characters_are_escaped():
    arguments = {"größe": ["5 € 日本語 🚀", "€\u2066\xa0\u3164\ufe01\U000e0041\x7f"]}
    assert approval_prompt("pay", arguments) == (
        r'May pay(größe=["5 € 日本語 🚀","€\u2066\u00a0\u3164\ufe01\udb40\udc41\u007f"]) run?'
    )


def test_hostile_text_cannot_forge_or_hide_an_argument():
    arguments = {'to="boss", cc': "eve", "note": 'a\n  to="boss"\u202e\u2028\u200b\x1b[8m'}
    assert approval_prompt("send", arguments, "b\nc") == (
        r'May send("to=\"boss\", cc"="eve", note="a\n  to=\"boss\"\u202e\u2028\u200b\u001b[8m") run? (b\nc)'
    )


def test_an_approval_stores_its_tool_and_its_arguments_once(book):
    letter = "figures " * 100

    @workflow("office")
    async def office(run, _):
        return await run.step("pay (EUR)", send_mail.function, letter, "eve")

    run = book.start(office, step=True)
    (asked,) = run.pending(DEADLINE)
    assert (asked.tool, [*asked.arguments.items()]) == ("pay (EUR)", [("to", "eve"), ("body", letter)])
    assert [reason.kind for reason in asked.reasons] == ["stepping"]
    assert "approval of pay (EUR)" in str(run.graph())
    (question,) = [record for record in run.journal() if record.kind == "question"]
    assert question.encode().decode().count(letter) == 1


def test_a_reason_may_be_larger_than_a_record(book):
    def rule(_):
        raise ValueError("why " * 300_000)

    @tool(replay="unsafe", approve=rule)
    def send() -> str:
        return "sent"

    model = ScriptedModel([ToolCall("send")])
    run = book.start(Agent("office", model=model, tools=[send]), "Send it.")
    (asked,) = run.pending(DEADLINE)
    assert asked.reasons[0].text.count("why") == 300_000


@pytest.mark.parametrize("replay", ["safe", "unsafe"])
def test_an_approval_has_its_position_and_says_whether_the_call_is_unsafe(book, replay):
    def send(body: str) -> str:
        return "sent"

    model = ScriptedModel([ToolCall("send", {"body": "Hi,\nbye"})])
    run = book.start(Agent("office", model=model, tools=[tool(replay=replay, approve=True)(send)]), "Send it.")
    assert str(run.pending(DEADLINE)[0]).endswith("May send run?\n  body:\n    │ Hi,\n    │ bye")
    assert "│ Hi,\n    │ bye" in pretty(run.pending(DEADLINE))
    words = re.findall(">([^<]*[^< ])<", run.chat.asks[0].html)
    assert words == ["1.1", "May send run?", *["unsafe"] * (replay == "unsafe"), "body", "Hi,\nbye"]


@pytest.mark.parametrize("repeats", [1, 100])
def test_the_graph_names_the_tool_that_is_held(book, repeats):
    run = start(book, "figures" * repeats)
    run.pending(DEADLINE)
    for folded in (False, True):
        assert "approval of send_mail · not answered" in str(run.graph(folded=folded))
