"""Views describe a run's variables and files from its records alone, and show an argument of several lines as such."""

import pandas as pd
import pytest
from bs4 import BeautifulSoup
from support.views_stories import Story

from agentbook.base.state.values import StoredValue, pack
from agentbook.durable.journal.records import ErrorInfo, Role, StepStarted, StepValue, ToolIntent, ToolResult
from agentbook.history.run_history import History
from agentbook.views.chat import transcript
from agentbook.views.run_facts import RunFacts
from agentbook.views.timeline import run_timeline
from agentbook.views.timeline.slider import Past, present

RAIN = pd.DataFrame({"day": range(1461), "rain (mm)": 0.5})
BOOM = ErrorInfo(type="Boom", message="no")
GONE = object()


def stored(values):
    def describe(name, value):
        if value is GONE:
            return None
        return value if isinstance(value, StoredValue) else pack(name, value).stored

    return {name: describe(name, value) for name, value in values.items()}


def pickled(kind):
    return StoredValue(sha256="0" * 64, form="pickle", size=40, kind=kind)


def started(initial):
    story = Story()
    story.claim("kernel", "aaaa", initial=stored(initial))
    story.model(0)
    return story


def act(story, position, arguments=None, **outcome):
    key = f"{story.run}.agent.0.{position}"
    intent = story.add(
        ToolIntent(position=position, name="act", input=arguments, replay="safe", key=key, starts_from="")
    )
    return story.add(ToolResult(position=position, intent=intent.seq, **outcome))


def text_of(html, selector):
    return [tag.get_text() for tag in BeautifulSoup(html, "html.parser").select(selector)]


def lines(chat):
    found = text_of(chat._repr_mimebundle_()["text/html"], ".ab-state-line")
    assert all(line in str(chat) for line in found)
    return found


@pytest.mark.parametrize(
    ("before", "after", "line"),
    [
        (
            {"df": RAIN},
            {"df": RAIN[:1402], "monthly": RAIN["day"][:12]},
            "changed df 1,461 → 1,402 rows · new monthly 12 values",
        ),
        ({"df": RAIN}, {"df": RAIN[["day"]].assign(wet=1)}, "changed df added column wet, removed column rain (mm)"),
        (
            {"df": RAIN},
            {"df": RAIN.astype(float), "a": RAIN},
            "new a 1,461 rows × 2 columns · changed df converted column day",
        ),
        ({"df": RAIN}, {"df": RAIN + 1}, "changed df"),
        ({"n": 3, "old": 1}, {"n": 4, "old": GONE, "s": "May"}, "changed n 3 → 4 · deleted old · new s = 'May'"),
        ({"a": [1], "b": [1]}, {"a": [1, 2], "b": (1,)}, "changed a 1 → 2 items · changed b list → tuple"),
        ({"./a": b"x"}, {"./a": bytes(2500), "z": {}}, "new z 0 keys · changed ./a 1 byte → 2.5 kB"),
        (
            {},
            {"f": pickled("function"), "fit": pickled("sklearn.Ridge"), "pd": pickled("module")},
            "new fit sklearn.Ridge · imported pd · defined f",
        ),
    ],
)
def test_a_line_says_what_a_call_has_changed(before, after, line):
    story = started(before)
    act(story, 1, output="ok", changed=stored(after))

    assert lines(transcript.build(story.records)) == [line]


def test_many_names_are_folded_in_every_view():
    story = started({})
    act(story, 1, output="ok", changed=stored({f"./{number}": b"x" for number in range(2000)}))
    chat = transcript.build(story.records)
    table = present(run_timeline.build(story.records))["variables"]

    assert lines(chat)[0].endswith("and 1,994 more")
    assert "2,000 files" in table
    assert len(chat._repr_mimebundle_()["text/html"]) + len(table) < 20_000


def test_only_a_failed_call_that_uses_the_state_says_that_nothing_changed():
    story = started({"n": 1})
    story.error(story.intent(1, "mail"), "Boom", "no")
    act(story, 2, output="ok")
    act(story, 3, error=BOOM)

    rows = transcript.build(story.records).entries
    assert [bool(row.changed) for row in rows] == [False, False, True]
    assert lines(transcript.build(story.records)) == ["no variable or file was changed"]


def test_a_new_attempt_rolls_back_tool_calls_but_not_the_steps_of_an_adapter():
    story = started({"n": 1, "paid": 0})
    role = Role(kind="tool", name="log", starts_from="")
    story.add(StepStarted(name="log", role=role, input={}))
    story.add(StepValue(name="log", role=role, value="ok", args="", changed=stored({"logged": True})))
    act(story, 1, output="ok", changed=stored({"n": 2}))
    paid = act(story, 2, output="ok", changed=stored({"paid": 1}))
    story.commit("fail", error=BOOM)
    story.turn(0, attempt=2).claim("kernel", "bbbb")
    act(story, 1, output="ok", changed=stored({"n": 5}))
    story.reused(2, paid)

    history = History()
    growing = transcript.Transcript(history)
    for record in story.records:
        history.add(record)
        chat = transcript.chat_of(growing, run_timeline.TimelineBuilder(history).build(RunFacts()), RunFacts())

    assert lines(chat) == [
        "new logged = True",
        "changed n 1 → 2 · rolled back by the next attempt",
        "changed paid 0 → 1 · rolled back by the next attempt",
        "changed n 1 → 5",
        "changed paid 0 → 1",
    ]


def test_the_slider_has_the_state_at_its_record_and_the_code_that_loads_it():
    story = started({"a": 1, "n": 1})
    act(story, 1, output="ok", changed=stored({"n": 2}))
    past = Past(run_timeline.build(story.records))
    during, after = (past.at(number)["variables"] for number in (3, 4))

    assert text_of(during, "code, .ab-touched") == ['run.state_at("1.0")["a"]']
    assert text_of(after, "code, .ab-touched td:last-child") == ['run.state_at("1.1")["n"]', "changed 1 → 2"]


def test_the_slider_of_a_run_without_state_has_none():
    timeline = run_timeline.build(started({}).records)

    assert "variables" not in present(timeline) | Past(timeline).at(1)


@pytest.mark.parametrize(
    ("outcome", "output"),
    [
        ({"output": "1\n2", "printed": "1\n"}, "1\n2"),
        ({"output": "2", "printed": "1\n"}, "1\n2"),
        ({"error": ErrorInfo(type="Boom", message="in\nline 2")}, "Boom: in\nline 2"),
    ],
)
def test_an_argument_of_several_lines_is_a_block_with_the_output_below_it(outcome, output):
    story = started({})
    act(story, 1, {"path": "a.py", "code": "if x:\n    y\n"}, **outcome)
    chat = transcript.build(story.records)

    parts = ".ab-call .ab-called, .ab-raised, .ab-inline :is(dt, dd, .ab-output)"
    shown = text_of(chat._repr_mimebundle_()["text/html"], parts)
    assert shown == ["act", "path", "a.py", "code", "if x:\n    y", output]
    assert "code:\n             │ if x:\n             │     y\n" in str(chat)
