"""The chat of a run: its transcript, its message box, and the escaping of untrusted text."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.views_stories import (
    Story,
    before_the_kill,
    given_up,
    halted,
    killed_in_the_unsafe_tool,
    many_turns,
    quiet_turn,
    three_holders,
    two_attempts,
)

from agentbook import Image
from agentbook.base import codec
from agentbook.durable.journal.approval_requests import FOR_RUN
from agentbook.durable.journal.records import Answer, ErrorInfo, FailedRequest, Question, StepValue, Wait
from agentbook.durable.runs.inputs import StoredInput
from agentbook.durable.runs.snapshots import StepSnapshot
from agentbook.views import markdown
from agentbook.views.card import for_execution
from agentbook.views.chat import display as chat_display
from agentbook.views.chat.display import Chat
from agentbook.views.chat.transcript import SIGNS, build, written
from agentbook.views.chat.types import Ask, InputStatus
from agentbook.views.run_facts import RunFacts
from agentbook.views.timeline.run_timeline import build as timeline_of
from agentbook.views.words import input_status

HOSTILE = "<img src=x onerror=alert(1)></div><script>"
FACTS = RunFacts(agent="billing", status="running", input="refund order 42")


def told(chat: Chat) -> list[tuple[str, str]]:
    return [(entry.kind, entry.text or entry.who) for entry in chat.entries]


def calls(chat: Chat) -> list[tuple[str, str]]:
    return [(entry.who, entry.note) for entry in chat.entries if entry.kind == "call"]


def spoken(story: Story, position: int, text: str) -> None:
    story.model(position, response={"text": text, "tool_calls": []})


def test_transcript_has_the_prompt_the_calls_and_the_answer() -> None:
    story = Story()
    story.claim("kernel 1", "aaaa")
    spoken(story, 0, "I look it up.")
    story.tool(1, "search")
    story.commit()
    story.turn(1).claim("kernel 1", "aaab")
    spoken(story, 0, "Found it.")
    story.commit("complete", output="Found it.")
    chat = build(story.records, replace(FACTS, status="completed"))
    assert told(chat) == [
        ("person", "refund order 42"),
        ("agent", "I look it up."),
        ("call", "search"),
        ("agent", "Found it."),
    ]
    assert [entry.where for entry in chat.entries] == ["", "turn 1", "turn 1", "turn 2"]


@pytest.mark.parametrize(
    ("reply", "output", "shown"),
    [
        ("It rains.", {"text": "It rains.", "mm": 3}, ["text: It rains.\nmm: 3"]),
        ('[{"mm": 3}]', [{"mm": 3, "note": None}], ["1.\n  mm: 3\n  note: (none)"]),
        ("It rains.", {"mm": 3}, ["It rains.", "mm: 3"]),
        ("It rains.", [], ["It rains.", "(empty)"]),
    ],
)
def test_a_reply_is_left_out_only_if_the_typed_answer_repeats_it(reply: str, output, shown: list[str]) -> None:
    story = Story()
    story.claim("kernel 1", "aaaa")
    spoken(story, 0, reply)
    story.commit("complete", output=output)
    said = [entry for entry in build(story.records, FACTS).entries if entry.kind == "agent"]
    assert [entry.text for entry in said] == shown
    assert "ab-typed" in said[-1].fields


def rows(chat: Chat) -> list[str]:
    return [f"{row.position} {row.note}" if row.panel else row.text for row in chat.rows if row.kind != "agent"][1:]


def test_after_a_crash_each_row_shows_its_position_and_origin() -> None:
    assert rows(build(killed_in_the_unsafe_tool().records, FACTS))[1:] == [
        "1.1 41 ms",
        "2.0 ↺ from the journal",
        "2.1 ↺ from the journal",
        "2.2 ? outcome unknown, not started again",
        "Process 1 was lost. Process 2 took over and replayed 2 calls.",
    ]


def test_a_call_that_ran_again_has_a_row_in_each_process_that_has_left_a_record_of_it() -> None:
    records = three_holders().records
    shown = [row.partition(". ")[0] for row in rows(build(records, FACTS)) if row.startswith(("1.1", "Process"))]
    assert shown == ["1.1 ✕ interrupted", "Process 1 was lost", "Process 2 was lost", "1.1 ↻ ran again (safe)"]
    assert "Process 2 may have run unrecorded safe work." in str(build(records, FACTS))
    before_the_result = build(records[:5], FACTS)
    assert [row for row in rows(before_the_result) if row.startswith("1.1")] == ["1.1 ✕ interrupted"]


def test_an_open_call_is_running_only_while_a_process_holds_the_run() -> None:
    records = before_the_kill().records
    assert rows(build(records, FACTS))[-1] == "2.2 ⋯ running"
    assert rows(build(records, replace(FACTS, no_holder=True)))[-1] == "2.2 ? outcome unknown"


def test_entries_of_a_failed_attempt_are_marked_as_past() -> None:
    chat = build(two_attempts().records, FACTS)
    past = {entry.where for entry in chat.entries if entry.past}
    assert past == {"turn 1"}
    assert ("charge", "↺ from the journal") in calls(chat)
    assert "too slow" not in str(chat)
    failed = next(at for at, record in enumerate(two_attempts().records) if getattr(record, "action", "") == "fail")
    assert "failed: TimeoutError: too slow · may be retried" in str(build(two_attempts().records[: failed + 1], FACTS))


def test_input_shows_its_sender_and_the_call_that_read_it() -> None:
    story = Story()
    story.claim("kernel 1", "aaaa")
    story.placed(0, "steer", "be brief")
    spoken(story, 0, "Yes.")
    person = build(story.records, FACTS).entries[1]
    assert (person.who, person.where, person.text) == ("you", "turn 1 · steer", "be brief")
    assert person.note == "steer, read at turn 1"
    record = story.records[1].model_copy(update={"by": "a mail"})
    assert build([story.records[0], record], FACTS).entries[1].who == "a mail"


def test_a_steer_that_is_placed_after_the_request_is_read_at_the_next_turn() -> None:
    story = Story()
    story.claim("kernel 1", "aaaa")
    spoken(story, 0, "Yes.")
    story.placed(1, "steer", "be brief")
    assert "steer, read at turn 2" in [entry.note for entry in build(story.records, FACTS).entries]


def test_a_question_and_its_answer_and_an_approval() -> None:
    story = Story()
    story.claim("kernel 1", "aaaa")
    for id_ in ("colour", "approve:order-42.agent.0.1"):
        story.add(Question.model_validate({"id": id_, "prompt": f"about {id_}?", "schema": {}}))
    story.add(Answer(id="colour", value="blue"))
    story.add(Answer(id="approve:order-42.agent.0.1", value=False, by="ann", reason="too much"))
    found = [(entry.kind, entry.who, entry.text) for entry in build(story.records, FACTS).entries[1:]]
    assert found == [
        ("question", "billing", "about colour?"),
        ("question", "billing", "about approve:order-42.agent.0.1?"),
        ("person", "you", "blue"),
        ("person", "ann", "denied: too much"),
    ]


@pytest.mark.parametrize("value", [True, FOR_RUN])
def test_an_approval_that_was_granted_unchanged_is_only_in_the_timeline(value) -> None:
    story = Story()
    story.claim("kernel 1", "aaaa")
    id_ = "approve:order-42.agent.0.1"
    story.add(Question(id=id_, tool="pay", input={"cents": 1}, schema={}))
    assert "May pay" in str(build(story.records, FACTS))

    story.add(Answer(id=id_, value=value, by="ann"))

    chat = build(story.records, FACTS)
    assert not re.search("May pay|approved", str(chat) + chat_display.render_html(chat))
    assert re.search(r"(?s)approval of pay.*approved.* by ann", str(timeline_of(story.records, FACTS)))


def test_each_approval_shares_a_row_with_its_own_answer() -> None:
    story = Story()
    story.claim("kernel 1", "aaaa")
    ids = [f"approve:order-42.agent.0.{number}" for number in (1, 2)]
    for cents, id_ in enumerate(ids):
        story.add(Question.model_validate({"id": id_, "prompt": f"May pay(cents={cents}) run?", "schema": {}}))
    story.add(Answer(id=ids[1], value=False, by="ann", reason="<b>no"))
    story.add(Answer(id=ids[0], value={"arguments": {"cents": 5}}))
    rows = chat_display.render_html(build(story.records, FACTS)).split('class="ab-entry')[2:]
    assert [re.findall(">([^<:][^<]*)<", row) for row in rows] == [
        ["billing", "May pay(cents=0) run?", "you", "approved with cents=5"],
        ["billing", "May pay(cents=1) run?", "ann", "denied: &lt;b&gt;no"],
    ]


def test_timed_out_question_and_timeout_are_not_shown_as_sleeps() -> None:
    text = chat_display.render_html(build(given_up().records, FACTS))
    assert "timed out: the run continued without an answer at 2026-01-01 00:00:00 UTC" in text
    assert "nap: timer for 2026-01-02 00:00:00 UTC" in text
    assert "sleep" not in text


def test_call_with_an_open_question_is_waiting_not_unknown() -> None:
    story = Story()
    story.claim("kernel 1", "aaaa")
    story.model(0)
    story.intent(1, "choose")
    story.add(Question.model_validate({"id": "order-42.agent.0.1/q", "prompt": "Which one?", "schema": {}}))
    story.pause("question", wait={"questions": ["order-42.agent.0.1/q"]})
    chat = build(story.records, replace(FACTS, status="waiting"))
    (call,) = [entry for entry in chat.entries if entry.kind == "call"]
    assert call.note == "waiting"


def test_halt_asks_for_a_resolution() -> None:
    chat = build(halted().records, replace(FACTS, status="halted"))
    assert chat.entries[-1].text == "halted: resolve the unknown outcome of a call"
    assert calls(chat)[-1] == ("refund", "? outcome unknown")


def test_output_that_no_model_message_contains_gets_an_entry() -> None:
    story = Story()
    story.claim("kernel 1", "aaaa")
    story.commit("complete", output={"total": 42})
    assert build(story.records, FACTS).entries[-1].text == "total: 42"


QUESTION = Ask("question", "q", "Which one?")
LISTENS = StepSnapshot(status="waiting", wait=Wait(modes=["steer", "follow_up"]))
BOXES = [
    ("running", {}, (), "steer", "Steer the agent while it works…"),
    ("running", {"listens": False}, (), None, ""),
    ("waiting", {"step": LISTENS}, (), "follow_up", "Your message…"),
    ("waiting", {}, (QUESTION,), "steer", "Leave a message for when the run resumes…"),
    ("halted", {}, (), "steer", "Leave a message for when the run resumes…"),
    ("completed", {"finished": True, "conversation": True}, (), "follow_up", "Ask something else…"),
    ("completed", {"finished": True}, (), None, "This run has ended and accepts no more messages."),
    (None, {}, (), None, ""),
]


@pytest.mark.parametrize(("status", "more", "asks", "mode", "hint"), BOXES)
def test_message_box_follows_the_status(status, more, asks, mode, hint) -> None:
    facts = replace(FACTS, status=status, **more)
    box = build([], facts, asks=asks).box
    assert (box.mode, box.hint, box.only_if_typed) == (mode, hint, bool(asks))


def input_note(mode, state, iteration=None, position=None, at=""):
    stored = StoredInput.model_construct(mode=mode, state=state, iteration=iteration, position=position, at=at)
    return input_status(stored)


@pytest.mark.parametrize("state", SIGNS)
@pytest.mark.parametrize("mode", ["steer", "follow_up", "answer"])
def test_every_input_state_has_a_description(mode: str, state: str) -> None:
    assert input_note(mode, state)
    assert input_note(mode, state, 1, 0)
    assert input_note(mode, "done", 1, 0) == "read"


def test_input_of_a_timed_out_question_shows_the_time() -> None:
    told = "timed out: the run continued without an answer at 2026-01-01 00:00:00 UTC"
    assert input_note("answer", "closed", at="2026-01-01T00:00:00Z") == told


def test_input_placed_after_a_call_is_read_by_the_next_model_call() -> None:
    """A follow-up is placed after the final answer of one turn, and it is the next turn's model that reads it."""
    assert input_note("follow_up", "placed", 1, 1) == "joined the conversation: the next model call reads it"
    assert input_note("follow_up", "done", 1, 1) == "read"


def hostile_chat() -> Chat:
    story = Story()
    story.claim(HOSTILE, "aaaa")
    spoken(story, 0, HOSTILE)
    story.result(story.intent(1, HOSTILE, value={HOSTILE: HOSTILE}), HOSTILE)
    story.claim(HOSTILE, "bbbb")
    said = InputStatus("r", "steer", HOSTILE, "queued", "⋯", HOSTILE, by=HOSTILE, open=True, unread=True)
    ask = Ask("halt", HOSTILE, HOSTILE, HOSTILE, do=HOSTILE)
    return build(story.records, replace(FACTS, agent=HOSTILE, input=HOSTILE), [said], [ask])


def test_messages_never_become_markup() -> None:
    html = hostile_chat()._repr_mimebundle_()["text/html"]
    assert "<img" not in html
    assert "<script" not in html
    assert html.count("&lt;img") >= 9
    assert html.count("<div") == html.count("</div>")


def test_text_view_is_complete() -> None:
    said = InputStatus("r", "follow_up", "and email me", "queued", "⋯", input_note("follow_up", "queued"), open=True)
    text = str(build(killed_in_the_unsafe_tool().records, FACTS, [said], [QUESTION]))
    assert "  2.2 refund unsafe · ? outcome unknown, not started again" in text
    assert "── Process 1 was lost." in text
    assert "‖ Which one?" in text
    assert "follow-up “and email me” ⋯ queued · will be read after this answer" in text


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("\u202edesrever", "\\u202edesrever"), ("\x1b[31mred", "\\x1b[31mred"), ("half \ud83d", "half \\ud83d"),
        ("two\nlines\tand שלום\u200f", "two\nlines\tand שלום\u200f"),
    ],
)  # fmt: skip
def test_control_characters_are_escaped(text: str, shown: str) -> None:
    assert written(text) == shown


@given(st.text(max_size=40))
def test_no_text_affects_its_surroundings(text: str) -> None:
    shown = written(text)
    assert not re.search("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]", shown)
    shown.encode()  # half of a surrogate pair cannot be sent


def test_long_text_is_truncated_with_a_note() -> None:
    assert written("x" * 30_000).endswith("x… truncated: 30,000 characters in total")


def front_end(snapshot: dict) -> dict:
    return {**snapshot["chat"], "entries": {entry["id"]: entry for entry in snapshot["chat"]["entries"]}}


def grown(story: Story, end: int) -> Chat:
    return build(story.records[:end], FACTS)


@given(st.data())
def test_applying_the_updates_equals_a_snapshot(data: st.DataObject) -> None:
    story = data.draw(st.sampled_from([killed_in_the_unsafe_tool(), two_attempts(), three_holders(), halted()]))
    ends = sorted(data.draw(st.sets(st.integers(0, len(story.records)), min_size=1)))
    old = grown(story, 0)
    shown = front_end(chat_display.snapshot(old, (), "v"))
    for end in [*ends, len(story.records)]:
        new = grown(story, end)
        for message in chat_display.changes(old, new):
            kind = message["type"]
            if kind == "entry":
                shown["entries"][message["entry"]["id"]] = message["entry"]
            else:
                shown[kind] = message[kind]
        old = new
    assert shown == front_end(chat_display.snapshot(grown(story, len(story.records)), (), "v"))


def test_each_part_that_changed_is_sent_whole() -> None:
    old, said = build([], FACTS), InputStatus("r", "steer", "be brief", "queued", "⋯", "waiting", open=True)
    new = build([], replace(FACTS, status="waiting"), [said], [QUESTION])
    told = {message["type"]: message for message in chat_display.changes(old, new)}
    assert set(told) == {"head", "frame", "queue", "asks", "box"}
    hint = "Leave a message for when the run resumes…"
    assert told["box"]["box"] == {"mode": "steer", "hint": hint, "second": True, "only_if_typed": True}
    assert told["queue"]["queue"][0]["text"] == "be brief"


def test_unchanged_parts_are_not_sent() -> None:
    story = killed_in_the_unsafe_tool()
    assert chat_display.changes(grown(story, 8), grown(story, 8)) == []


def test_a_view_of_a_long_run_gets_the_newest_entries_and_earlier_ones_when_it_asks() -> None:
    chat = build(many_turns(300).records, FACTS)
    snapshot = chat_display.snapshot(chat, (), "v")
    assert len(snapshot["chat"]["entries"]) == chat_display.SHOWN
    assert snapshot["hidden"] == len(chat.rows) - chat_display.SHOWN
    seen = snapshot["chat"]["entries"]
    hidden = snapshot["hidden"]
    while hidden:
        answer = chat_display.earlier(chat, seen[0]["id"], "w")
        seen, hidden = [*answer["entries"], *seen], answer["hidden"]
    assert [entry["id"] for entry in seen] == [entry.id for entry in chat.rows]


def test_the_ids_of_entries_are_all_different() -> None:
    for story in (killed_in_the_unsafe_tool(), two_attempts(), three_holders(), halted(), many_turns(20, 5)):
        ids = [entry.id for entry in build(story.records, FACTS).rows]
        assert len(ids) == len(set(ids))


def test_the_repr_is_short() -> None:
    story = Story()
    quiet_turn(story, 0)
    assert repr(build(story.records, FACTS)) == "<chat of order-42: 2 entries>"
    assert repr(build([], RunFacts(run="r", input="x"))) == "<chat of r: 1 entry>"


def test_image_is_replaced_by_a_placeholder():
    said = codec.encode(["What is it?", Image(url="data:image/png;base64,AAAA"), Image(url="https://x.example/a.png")])
    assert written(said) == '["What is it?", "(image)", "(image https://x.example/a.png)"]'


def test_a_takeover_of_a_long_workflow_is_one_update() -> None:
    story = Story()
    story.claim("kernel 1", "a1")
    for number in range(300):
        story.add(StepValue(name=f"s{number}", value=number))
    before = build(story.records, FACTS)
    story.claim("kernel 2", "b2")
    after = build(story.records, FACTS)
    assert rows(after)[0] == "s0 ↺ from the journal"
    assert [message["type"] for message in chat_display.changes(before, after)] == ["snapshot"]


@pytest.mark.parametrize("text", ["$x^2$", r"so \(x^2\).", "$$x^2$$", "So:\n\\[\nx^2\n- 1\n=\n0\n\\]", "$5, or $x^2$"])
def test_formulas_are_typeset(text: str) -> None:
    assert "<msup><mi>x</mi><mn>2</mn></msup>" in markdown.render(text)


@pytest.mark.parametrize(
    "text", ["$5 and $6", "$5-$6", "**$5** or **$.50**", "5$ or 6$", "`$x$`", "$HOME/$USER", "从$5到$6", "用$甲和$乙"]
)
def test_prices_and_code_are_not_formulas(text: str) -> None:
    assert markdown.render(text).count("$") == 2


@pytest.mark.parametrize("text", ["面积是$x^2$平方米", "面積は$x^2$です", "$x^2$입니다", "单位是$。面积是$x^2$。"])
def test_a_formula_needs_no_spaces_in_a_script_without_them(text: str) -> None:
    assert "<annotation> (x^2)</annotation>" in markdown.render(text)


@pytest.mark.parametrize(
    "tex",
    [
        r"1\phantom{00}",
        r"\cancel{5}0",
        r"1\llap{0}",
        r"1\\000",
        r"1\hspace{000}",
        r"\mathchoice{1}{2}{3}{4}",
        r"\cancelto{0}{5}",
        r"\binom{4}{2}^2",
        r"\mathbb{1}",
        r"5\tag{2}",
    ],
)
def test_a_formula_that_would_read_differently_is_shown_as_tex(tex: str) -> None:
    assert markdown.render(f"${tex}$") == f"<p><code>{tex}</code></p>\n"


@pytest.mark.parametrize(
    "tex",
    [
        r"\boxed{\frac{-b \pm \sqrt[3]{b^2}}{2a}} \approx 10,\!000\% \text{ é}",
        r"\sum_{i=1}^n \left(\hat{y}_i\right)^2 \xrightarrow{f} \mathbb{R} \setminus \{0\}",
        r"\begin{aligned} a &= \binom{n}{k} \\b &\neq \operatorname{Var}(\mathbf{x}) \end{aligned}",
        r"\begin{array}{cc} 1 & 2 \end{array}",
    ],
)
def test_ordinary_formulas_are_not_shown_as_tex(tex: str) -> None:
    assert "<math" in markdown.render(f"${tex}$")


def test_a_formula_hides_nothing_in_a_comment() -> None:
    assert markdown.render(r"$x% 990$ and $5\%$").startswith("<p><code>x% 990</code> and <math")


@pytest.mark.parametrize(
    "tex",
    [
        rf"\text{{{HOSTILE}}}",
        r"\href{javascript:go()}{x}",
        r"\style{position:fixed}{x}",
        r"\def\a{\a\a}\a",
        r"\left<img>",
    ],
)
def test_a_formula_is_inert(tex: str) -> None:
    tags = set(re.findall("<([^/][^>]*)>", markdown.render(rf"\({tex}\)")))
    assert tags <= {"p", "code", 'math display="inline"', "semantics", "annotation", "mrow", "mi", "mtext"}


def test_a_saved_copy_keeps_the_newest_pictures_once_and_within_its_limit() -> None:
    picture = codec.encode(Image(url="data:image/png;base64,iVBORw0KGgoA" + "A" * 900_000))
    story = Story()
    story.claim("kernel 1", "a1")
    for number in range(6):
        story.add(StepValue(name=f"plot{number}", value=picture))
    older, _, newer = chat_display.render_html(build(story.records, FACTS)).partition("plot3")
    assert (older.count("<img"), older.count("omitted"), newer.count("<img")) == (0, 3, 3)


def test_recorded_result_notice_disappears_once_something_runs() -> None:
    def news(status, cell_ran):
        frame = build(many_turns(1).records, replace(FACTS, status=status)).frame
        return for_execution(frame, "finished", cell_ran, tab="chat").news

    assert news("completed", "2027-01-01T00:00:00Z").startswith("This is the recorded result")
    assert news("running", "2027-01-01T00:00:00Z") == news("completed", "2025-01-01T00:00:00Z") == ""


def test_open_question_is_shown_once_and_without_a_command() -> None:
    story = Story()
    story.claim("kernel 1", "aaaa")
    story.add(Question.model_validate({"id": "q", "prompt": "Which one?", "schema": {}}))
    html = chat_display.render_html(build(story.records, FACTS, asks=[replace(QUESTION, do="run.answer")]))
    assert html.count("Which one?") == 1
    assert "● needs you" in html
    assert "run.answer" not in html


def test_saved_copy_of_a_long_run_has_all_messages() -> None:
    assert "refund order 42" in chat_display.render_html(build(many_turns(300).records, FACTS))


@pytest.mark.parametrize(
    ("link", "shown"),
    [
        ("[bank.example](https://evil.example/x)", "bank.example (evil.example)"),
        ("[**your** bank](https://bank.example@evil.example)", "your bank (evil.example)"),
        ("<https://bank.example@evil.example>", "https://bank.example@evil.example (evil.example)"),
        ("[help@bank.example](mailto:a@evil.example)", "help@bank.example (a@evil.example)"),
        ("<https://bank.example/x>", "https://bank.example/x"),
        ("[bank.example](https://bank.example/x)", "bank.example"),
    ],
)
def test_a_link_shows_the_site_that_it_opens(link: str, shown: str) -> None:
    assert re.sub("<.*?>", "", markdown.render(link)).strip() == shown


def test_truncated_markdown_never_loads_or_executes_anything() -> None:
    text = f'**b** ![i](https://x.example/i) [j](javascript:go()) [k](/api) &#x202e;\n\n{HOSTILE}\n\n```"><img\nc\n```'
    html = "".join(markdown.render(text[:end]) for end in range(len(text) + 1))
    tags = {"p", "ul", "li", "em", "strong", 'pre class="ab-listing" tabindex="0"', 'a href="https://x.example/i"'}
    assert set(re.findall("<([^/][^>]*)>", html)) == tags
    assert "\u202e" not in html


def test_an_empty_code_block_is_omitted() -> None:
    assert markdown.render("An example:\n\n```json\n") == "<p>An example:</p>\n"


def test_an_error_that_repeats_is_shown_once():
    story = Story()
    story.claim("kernel 1", "a")
    error = ErrorInfo(type="ModelError", message="the server failed")
    for _ in range(6):
        story.add(FailedRequest(position=0, model="m", error=error, retriable=True, ms=1))

    def shown(*asks):
        return [entry.text or entry.note for entry in build(story.records, asks=asks).rows if not entry.is_hidden]

    assert shown() == ["✕ failed 6 times", "the server failed"]
    assert shown(Ask("error", "agent", "Halted.", "ModelError: the server failed")) == ["✕ failed 6 times"]


def test_a_boolean_answer_reads_like_its_button():
    story = Story()
    story.claim("kernel 1", "aaaa")
    story.add(Question(id="go", prompt="Book it?", schema={"type": "boolean"}))
    story.add(Answer(id="go", value=False))
    assert told(build(story.records))[-1] == ("person", "no")
