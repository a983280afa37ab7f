"""Drafts: streamed text assembled from chunks that may be late, lost or duplicated."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.views_stories import Story

from agentbook.durable.journal.redaction import Redactor
from agentbook.history import partial_calls
from agentbook.history.previews import Preview
from agentbook.history.run_history import History
from agentbook.views.chat.display import drafted
from agentbook.views.chat.drafts import LONGEST, Drafts, render_draft


def piece(text: str, at: int = 0, *, claim: int = 1, turn: int = 0, position: int = 0, step: str = "agent") -> Preview:
    return Preview(
        run="order-42",
        step=step,
        iteration=turn,
        attempt=1,
        position=position,
        claim=f"c{claim}",
        holder=(claim, 1, 1),
        at=at,
        text=text,
    )


def drafts_of(story: Story, history: History | None = None) -> Drafts:
    return Drafts({"order-42": history or History(story.records)})


def claimed(worker: str = "kernel 1", claim: str = "aaaa", story: Story | None = None) -> Story:
    story = story or Story()
    story.claim(worker, claim)
    return story


def texts(drafts: Drafts) -> list[str]:
    return [draft.text for draft in drafts.shown()]


def test_chunks_are_concatenated() -> None:
    drafts = drafts_of(claimed())
    assert drafts.receive(piece("I could "))
    assert drafts.receive(piece("not", 8))
    assert [(call.position, call.text) for call in drafts.shown()] == [("1.0", "I could not")]


def test_duplicate_chunk_is_ignored() -> None:
    drafts = drafts_of(claimed())
    drafts.receive(piece("I could "))
    assert not drafts.receive(piece("I could "))
    assert texts(drafts) == ["I could "]


def test_lost_chunk_leaves_a_visible_gap() -> None:
    drafts = drafts_of(claimed())
    drafts.receive(piece("I could "))
    drafts.receive(piece("the bank", 30))
    assert texts(drafts) == ["I could …the bank"]


def test_late_subscriber_sees_a_gap_at_the_start() -> None:
    drafts = drafts_of(claimed())
    drafts.receive(piece("the bank", 30))
    assert texts(drafts) == ["…the bank"]


def test_a_repetition_fills_a_gap_and_adds_no_text_twice() -> None:
    drafts = drafts_of(claimed())
    drafts.receive(piece("not", 8))
    drafts.receive(piece("I could not"))
    drafts.receive(piece("could not say", 2))
    assert texts(drafts) == ["I could not say"]


def test_the_prints_of_a_fenced_holder_are_dropped() -> None:
    printed = piece("loading", position=1).model_copy(update={"kind": "printed"})
    assert drafts_of(claimed()).receive(printed)
    assert not drafts_of(claimed("kernel 2", "bbbb", claimed())).receive(printed)


def test_reasoning_folds_when_the_text_starts() -> None:
    drafts = drafts_of(claimed())
    drafts.receive(piece("Hm.").model_copy(update={"kind": "reasoning", "since": "2026-03-01T09:30:00.000Z"}))
    assert " open>" in render_draft(*drafts.shown()).text
    drafts.receive(piece("No.").model_copy(update={"since": "2026-03-01T09:30:03.000Z"}))
    assert [(call.doing, call.text) for call in drafts.shown()] == [("thought for 3 s", "No.")]
    assert " open>" not in render_draft(*drafts.shown()).text


def test_streamed_text_of_every_kind_is_no_markup() -> None:
    hostile = "<img src=x>"
    tool = f'{{"name": "web_search", "input": {{"query": "{hostile}"}}}}\n'
    drafts = drafts_of(claimed())
    for kind, text in [("reasoning", hostile), ("provider_tool", tool), ("text", hostile), ("printed", hostile)]:
        drafts.receive(piece(text).model_copy(update={"kind": kind, "name": hostile * (kind == "printed")}))
        html = render_draft(drafts.shown()[-1]).text
        assert "&lt;img" in html
        assert "<img" not in html


def writing(name: str, arguments: str, at: int = 0) -> Preview:
    redactor = Redactor()
    redactor.add('QZ"é/12345', "KEY")
    return piece(partial_calls.encode([(name, arguments)], redactor), at).model_copy(update={"kind": "calls"})


def html_of(*chunks: Preview) -> str:
    drafts = drafts_of(claimed())
    for chunk in chunks:
        drafts.receive(chunk)
    return render_draft(*drafts.shown()).text


def test_the_newest_preview_of_a_call_is_a_listing_that_is_being_written() -> None:
    html = html_of(writing("python", '{"code": "a\\nb\\nc\\u00', 99), writing("python", '{"code": "a'))
    assert "being written" in html
    assert '<pre class="ab-listing" tabindex="0">a\nb\nc</pre>' in html


def test_a_typed_answer_that_is_being_written_shows_its_text_without_a_row() -> None:
    html = html_of(writing("final_answer", '{"mm": 160.6, "notes": [{"text": "It is Nov'))
    assert ("160.6" in html, "text: It is Nov" in html, "final_answer" in html) == (True, True, False)


@pytest.mark.parametrize("arguments", ['{"a": "@"}', '{"$type": "@", "@": ["@", {"@": "@"}]}', "no JSON: @", '["@"]'])
def test_no_start_of_a_call_shows_markup_or_a_part_of_a_secret(arguments: str) -> None:
    written = arguments.replace("@", json.dumps('<img> QZ"é/12345')[1:-1])
    for end in range(len(written) + 1):
        html = html_of(writing("<img>", written[:end]))
        assert "<img" not in html
        assert "Q" not in html
    assert "&lt;img&gt; «redacted: KEY»" in html


def test_draft_is_dropped_when_its_response_is_recorded() -> None:
    story = claimed()
    history = History(story.records)
    drafts = drafts_of(story, history)
    drafts.receive(piece("I could not"))
    history.add(story.model(0))
    assert texts(drafts) == []
    assert not drafts.receive(piece(" late", 11))


def test_draft_and_late_chunks_of_a_fenced_holder_are_dropped() -> None:
    story = claimed()
    history = History(story.records)
    drafts = drafts_of(story, history)
    drafts.receive(piece("the old one"))
    history.add(story.claim("kernel 2", "bbbb"))
    assert texts(drafts) == []
    assert not drafts.receive(piece(" speaks", 11))
    assert drafts.receive(piece("the new one", claim=2))
    assert texts(drafts) == ["the new one"]


def test_chunk_that_precedes_its_claim_is_buffered() -> None:
    story = claimed()
    history = History(story.records)
    drafts = drafts_of(story, history)
    assert not drafts.receive(piece("early", claim=2))
    history.add(story.claim("kernel 2", "bbbb"))
    assert texts(drafts) == ["early"]


def test_a_later_call_takes_the_place_of_the_one_before() -> None:
    drafts = drafts_of(claimed())
    drafts.receive(piece("first"))
    drafts.receive(piece("second", position=2))
    assert texts(drafts) == ["second"]


def test_a_very_long_draft_keeps_its_end() -> None:
    drafts = drafts_of(claimed())
    drafts.receive(piece("x" * LONGEST))
    drafts.receive(piece("end", LONGEST))
    (text,) = texts(drafts)
    assert len(text) == LONGEST
    assert text.endswith("xend")


def front_end(messages: list[dict], shown: dict[str, str]) -> dict[str, str]:
    """Apply the messages as a front end does, counting UTF-16 code units."""
    for message in messages:
        if message["type"] == "drafts":
            shown = {id_: text for id_, text in shown.items() if id_ in message["ids"]}
            continue
        draft, at = message["draft"], message["at"]
        kept = shown.get(draft["id"], "").encode("utf-16-le")[: 2 * at].decode("utf-16-le")
        shown[draft["id"]] = kept + draft["text"]
    return shown


@given(st.lists(st.tuples(st.sampled_from("ab"), st.text(st.sampled_from("x🙂é \n"), max_size=4)), max_size=12))
def test_applying_the_updates_reproduces_the_drafts(said: list[tuple[str, str]]) -> None:
    drafts, before, shown = drafts_of(claimed()), (), {}
    reached = {"a": 0, "b": 0}
    for step, text in said:
        drafts.receive(piece(text, reached[step]).model_copy(update={"name": step}))
        reached[step] += len(text)
        now = tuple(map(render_draft, drafts.shown()))
        shown = front_end(drafted(before, now), shown)
        before = now
        assert shown == {draft.id: draft.text for draft in now}


@given(st.permutations(range(4)))
def test_reordered_chunks_never_misplace_text(order: list[int]) -> None:
    drafts = drafts_of(claimed())
    for number in order:
        drafts.receive(piece(f"{number}", number))
    (text,) = texts(drafts)
    digits = text.replace("…", "")
    assert digits == "".join(sorted(digits))
    assert digits.endswith("3")
