"""The chat is true to a model's reply: it has the answer once, its pictures, and its ending if that is unfinished."""

from __future__ import annotations

from base64 import b64decode, b64encode

import pytest
from bs4 import BeautifulSoup
from pydantic_ai import BinaryImage
from support.views_stories import Story, many_turns

from agentbook import Image
from agentbook.base import codec
from agentbook.durable.journal.records import ADAPTER, Commit, Role, StepValue
from agentbook.views.chat.display import render_html
from agentbook.views.chat.transcript import build
from agentbook.views.run_facts import RunFacts
from agentbook.views.timeline.run_timeline import build as timeline_of

FACTS = RunFacts(agent="guide", status="completed", input="When?")
PNG = "iVBORw0KGgoAAAAN"
TRUNCATED = "truncated by the token limit"
BLOCKED = "blocked by the provider"
SEARCH = {"type": "server_tool_use", "id": "s1", "name": "web_search", "input": {"query": "hours"}}


def records(payload, text=None, answer=None):
    """Return the journal of a run whose adapter has stored one reply."""
    story = Story()
    story.claim("kernel 1", "a1")
    value = {"text": text, "tool_calls": [], "payload": payload}
    story.add(StepValue(name="model-1", value=value, role=Role(kind="model", name="m", form=ADAPTER)))
    story.add(Commit(action="complete", head=1, output=codec.encode(answer)))
    return story.records


def messages(journal):
    return [entry for entry in build(journal, FACTS).entries if entry.kind == "agent"]


def pictures(journal):
    page = BeautifulSoup(render_html(build(journal, FACTS)), "html.parser")
    return [picture["src"] for picture in page.select("img")]


def claude(*blocks):
    return {"content": [{"type": "text", "text": block} if isinstance(block, str) else block for block in blocks]}


def gemini(*parts, **candidate):
    return {"candidates": [{"content": {"parts": list(parts)}, **candidate}]}


def drawn(data, media_type="image/png"):
    return {"inlineData": {"mimeType": media_type, "data": data}}


@pytest.mark.parametrize(
    ("answer", "added"),
    [
        ("At nine, daily.", []),
        ("daily.", []),
        ("I will look.\nAt nine, \ndaily.", []),
        ("nine, daily.", ["nine, daily."]),  # the code has made this text
    ],
)
def test_an_answer_that_consists_of_the_last_parts_of_a_reply_is_not_repeated(answer, added):
    reply = claude("I will look.", SEARCH, "At nine, ", "daily.")
    shown = messages(records(reply, "I will look.At nine, daily.", answer))
    assert [entry.text for entry in shown] == ["I will look.\n\nAt nine, daily.", *added]


def test_a_typed_answer_replaces_only_the_text_from_which_it_was_parsed():
    reply = claude("I will look.", SEARCH, '{"hour": 9}')
    shown = messages(records(reply, 'I will look.{"hour": 9}', {"hour": 9}))
    assert [entry.text for entry in shown] == ["I will look.", "hour: 9"]


@pytest.mark.parametrize(
    ("payload", "mark"),
    [
        ({"choices": [{"message": {"content": "At"}, "finish_reason": "length"}]}, TRUNCATED),
        ([{"choices": [{"delta": {"content": "At"}}]}, {"choices": [{"finish_reason": "content_filter"}]}], BLOCKED),
        ([{"choices": [{"delta": {"refusal": "At"}, "finish_reason": "stop"}]}], BLOCKED),
        ([{"response": {"output": [], "incomplete_details": {"reason": "max_output_tokens"}}}], TRUNCATED),
        ({"output": [{"type": "message", "content": [{"type": "refusal", "refusal": "At"}]}]}, BLOCKED),
        ({**claude("At"), "stop_reason": "max_tokens"}, TRUNCATED),
        ([{"type": "message_start"}, {"type": "message_delta", "delta": {"stop_reason": "refusal"}}], BLOCKED),
        (gemini({"text": "At"}, finishReason="RECITATION"), BLOCKED),
        ({"promptFeedback": {"blockReason": "OTHER"}}, BLOCKED),
        ({"message": {"content": "At"}, "done": True, "done_reason": "length"}, TRUNCATED),
        ({"result": {"parts": [], "finish_reason": "length"}}, TRUNCATED),
    ],
)
@pytest.mark.parametrize("text", ["At", ""])
def test_an_unfinished_reply_is_marked(payload, mark, text):
    journal = records(payload, text, text)
    chat = build(journal, FACTS)
    for shown in (str(chat), render_html(chat), str(timeline_of(journal, FACTS))):
        assert mark in shown
    assert all(mark in entry.unfinished for entry in messages(journal))


@pytest.mark.parametrize(("input_tokens", "shown"), [(12, True), (0, False)])
def test_the_zeros_of_a_reply_without_usage_are_not_shown_as_its_tokens(input_tokens, shown):
    usage = {"input_tokens": input_tokens, "output_tokens": 0}
    journal = [
        record.model_copy(update={"usage": usage}) if record.kind == "model" else record
        for record in many_turns(1).records
    ]
    assert ("→ 0 tokens" in render_html(build(journal, FACTS))) == shown


def test_a_refusal_is_shown_as_the_reply():
    journal = records({"result": {"parts": [], "provider_details": {"refusal": "I cannot help."}}})
    assert [entry.text for entry in messages(journal)] == ["I cannot help."]


@pytest.mark.parametrize(
    "payload",
    [
        [gemini({**drawn("iVBORw0KGgoAAAAA"), "thought": True}), gemini(drawn(PNG))],
        {"output": [{"type": "image_generation_call", "id": "i1", "result": PNG}]},
        {"output": [{"type": "code_interpreter_call", "outputs": [{"url": f"data:image/png;base64,{PNG}"}]}]},
        {"choices": [{"message": {"images": [{"image_url": {"url": f"data:image/png;base64,{PNG}"}}]}}]},
        {"status": 200, "body": f'{{"data": [{{"b64_json": "{PNG}"}}]}}'},
        {"result": {"parts": [{"part_kind": "file", "content": {"media_type": "image/png", "data": PNG}}]}},
    ],
)
def test_a_drawn_picture_is_shown(payload):
    journal = records(payload)
    assert pictures(journal) == [f"data:image/png;base64,{PNG}"]
    assert "(image/png)" in str(build(journal, FACTS))


@pytest.mark.parametrize(
    "answer", [Image(url=f"data:image/png;base64,{PNG}"), BinaryImage(b64decode(PNG), media_type="image/png")]
)
def test_a_picture_that_is_also_the_answer_is_shown_once(answer):
    assert len(pictures(records(gemini(drawn(PNG)), answer=answer))) == 1


def test_a_picture_as_large_as_those_of_real_models_is_shown():
    assert len(pictures(records(gemini(drawn(PNG + "A" * 4_000_000))))) == 1


@pytest.mark.parametrize("media_type", ["image/svg+xml", "text/html", 'image/png"><script>', "<script>"])
def test_a_file_never_becomes_markup(media_type):
    script = b64encode(b"<svg><script>alert(1)</script></svg>").decode()
    journal = records(gemini(drawn(script, media_type), drawn(PNG, media_type)))
    assert "<script" not in render_html(build(journal, FACTS))
    assert set(pictures(journal)) <= {f"data:image/png;base64,{PNG}"}
