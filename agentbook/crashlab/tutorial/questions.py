"""Multiple-choice questions for the notebooks. They are kept in ``questions.toml``, so no cell shows an answer."""

from __future__ import annotations

import tomllib
from dataclasses import dataclass
from html import escape
from importlib.resources import files
from typing import Any

from agentbook.base.errors import ConfigError
from agentbook.views.html import guarded


@dataclass(frozen=True, repr=False)
class Quiz:
    """A question with its choices, and the feedback on an answer. `correct` is None until it is answered."""

    question: str
    choices: tuple[str, ...]
    feedback: str
    correct: bool | None

    def __repr__(self) -> str:
        return "\n".join([self.question, *(f"  {choice}" for choice in self.choices), self.feedback])

    def _repr_html_(self) -> str:
        choices = "<br>".join(map(escape, self.choices))
        color = {None: "gray", True: "#2da44e", False: "#e5484d"}[self.correct]
        style = f"border-left:4px solid {color};padding-left:.7em"
        feedback = f'<p style="{style}">{escape(self.feedback)}</p>'
        return guarded(f"<p><b>{escape(self.question)}</b></p><p>{choices}</p>{feedback}")


def questions() -> dict[str, Any]:
    return tomllib.loads(files("agentbook.crashlab.tutorial").joinpath("questions.toml").read_text("utf-8"))


def quiz(topic: str, answer: str = "") -> Quiz:
    """Show a notebook's question, and check an answer to it.

    Args:
        topic: The name of the question.
        answer: The letter of a choice. Without one, the question is only shown.

    Raises:
        ConfigError: There is no question of that name.

    Example:
        >>> print(quiz("replay").feedback)
        Put a letter (a, b, c) between the quotes of answer="", and run the cell again.
    """
    known = questions()
    if topic not in known:
        raise ConfigError(f"Unknown question {topic!r}. The questions are: {', '.join(known)}")
    entry = known[topic]
    answer = str(answer).strip().lower()
    options: dict[str, list[str]] = entry["choices"]
    choices = tuple(f"({letter}) {text}" for letter, (text, _) in options.items())
    if answer not in options:
        prompt = f'Put a letter ({", ".join(options)}) between the quotes of answer="", and run the cell again.'
        return Quiz(entry["question"], choices, prompt, None)
    correct = answer == entry["answer"]
    verdict = f"✓ ({answer}) is correct." if correct else f"✗ ({answer}) is not correct."
    return Quiz(entry["question"], choices, f"{verdict} {options[answer][1]}", correct)
