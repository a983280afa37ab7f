"""The question at the end of each notebook, and the teacher's quiz."""

from __future__ import annotations

import re
from pathlib import Path

import nbformat
import pytest

from agentbook import ConfigError
from agentbook.crashlab.tutorial import quiz
from agentbook.crashlab.tutorial.questions import questions

ROOT = Path(__file__).parents[4]
LESSONS = sorted((ROOT / "notebooks").glob("*.ipynb"))[1:]


@pytest.mark.parametrize("topic", questions())
def test_exactly_one_choice_is_correct_and_no_other_feedback_is_shown(topic):
    choices = questions()[topic]["choices"]
    assert sorted(quiz(topic, letter).correct for letter in choices) == [False] * (len(choices) - 1) + [True]
    for answer in ("", *choices):
        shown = repr(quiz(topic, answer))
        assert "".join(letter for letter, (_, feedback) in choices.items() if feedback in shown) == answer


@pytest.mark.parametrize(("answer", "correct"), [(" C ", True), ("a", False), ("", None), ("z", None), (3, None)])
def test_only_the_letter_of_a_choice_is_judged(answer, correct):
    assert quiz("replay", answer).correct is correct


def test_an_unknown_question_is_rejected():
    with pytest.raises(ConfigError, match="replay"):
        quiz("reply")


@pytest.mark.parametrize("path", LESSONS, ids=lambda path: path.name)
def test_a_notebook_states_its_goal_and_ends_with_an_unanswered_question(path):
    first, *_, last = nbformat.read(path, as_version=4).cells
    assert "**You will be able to**" in first.source
    (topic,) = re.findall(r'^quiz\("([\w-]+)", answer=""\)$', last.source, re.MULTILINE)
    assert last.outputs[0].data["text/plain"] == repr(quiz(topic))


def test_each_answer_of_the_quiz_names_a_cell_of_the_durability_track():
    pages = [(ROOT / name).read_text("utf-8") for name in ("docs/tutorial/quiz.md", "docs/teaching/quiz-answers.md")]
    asked, answers = (re.split(r"^\d+\. ", page, flags=re.MULTILINE)[1:] for page in pages)
    assert len(asked) == len(answers) == 10
    for answer in answers:
        cited = re.findall(r'\[Notebook (1\d), "(.*?)"\]\(\.\./\.\./(notebooks/\1_\w+\.ipynb)#', answer)
        assert cited, answer
        for _, heading, name in cited:
            cells = nbformat.read(ROOT / name, as_version=4).cells
            assert f"## {heading}" in [line for cell in cells for line in cell.source.splitlines()]
