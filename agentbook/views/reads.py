"""The line of a card on the reads behind its answer: what a check has found, or what it asks."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from html import escape

from agentbook.durable.calls.rereads import AnswerDoubt, Checked, in_words
from agentbook.views.untrusted_text import sentence, visible

_MOST_NAMED = 4
_LONGEST_QUESTION = 1500


@dataclass(frozen=True, slots=True)
class ReadsLine:
    """The line in both forms. A live card hides its advice, ``ab-how-to``, while it shows the Update button."""

    html: str
    text: str = field(compare=False)
    may_be_outdated: bool = field(compare=False)


@dataclass(frozen=True, slots=True)
class Buttons:
    """The answers to a question about a recorded answer. `allow` is the label of the button that allows hosts."""

    keep: bool = False
    update: bool = False
    allow: str = ""


def buttons_for(doubts: Sequence[AnswerDoubt]) -> Buttons:
    hosts = dict.fromkeys(doubt.host for doubt in doubts if doubt.host)
    is_compared = all(doubt.token for doubt in doubts)
    can_update = is_compared and not any(doubt.is_final for doubt in doubts)
    return Buttons(is_compared, can_update, f"Allow {listed(hosts, '')}" if hosts else "")


def question_line(doubts: Sequence[AnswerDoubt], subject: str = "This answer") -> ReadsLine:
    """Say why an answer is in doubt."""
    parts = {"ab-stale": f"⚠ {subject} may be out of date.", "ab-doubts": _in_words(doubts)}
    return _line(parts, may_be_outdated=True)


def reads_line(checked: Checked, *, is_recorded: bool) -> ReadsLine:
    """Put findings into words. A new try has none here, because its own line names the reads that it has reused."""
    needs_advice = checked.doubts or (is_recorded and "code" in checked.not_run.values())
    differences = [doubt.model_copy(update={"advice": ""}) for doubt in checked.doubts]
    parts = {
        "ab-stale": checked.why_not and f"⚠ Not checked, because {sentence(checked.why_not, 400).rstrip('.')}.",
        "ab-kept": f"You have kept this answer. {_in_words(differences)}" if differences else "",
        "ab-checked": " ".join(_findings(checked)) if is_recorded else "",
        "ab-how-to": "To update, use --reread or reread=True." if needs_advice else "",
    }
    return _line(parts, may_be_outdated=checked.may_be_outdated)


def _in_words(doubts: Sequence[AnswerDoubt]) -> str:
    return sentence(in_words(doubts), _LONGEST_QUESTION)


def _line(parts: Mapping[str, str], *, may_be_outdated: bool) -> ReadsLine:
    html = " ".join(f'<span class="{kind}">{with_code(text, "`")}</span>' for kind, text in parts.items() if text)
    return ReadsLine(html, " ".join(filter(None, parts.values())), may_be_outdated)


def _findings(checked: Checked) -> list[str]:
    sentences: list[str] = []
    if checked.same:
        sentences.append(f"Checked: {listed(checked.same)} returned the same.")
    elif not (checked.why_not or checked.doubts):
        sentences.append("Checked: the code makes the same calls.")
    effects = [tool for tool, why in checked.not_run.items() if why == "effect"]
    others = [tool for tool in checked.not_run if tool not in effects]
    if others:
        sentences.append(f"Not run again: {listed(others)}.")
    if effects:
        sentences.append(f"Effects not repeated: {listed(effects)}.")
    safe = [tool for tool, why in checked.not_run.items() if why == "safe"]
    if safe:
        sentences.append(f"If {listed(safe[:1])} only reads, declare it with read_only=True.")
    return sentences


def listed(tools: Iterable[str], mark: str = "`") -> str:
    """Return the names of tools, each between two marks. Many are counted."""
    names = [f"{mark}{_name(tool)}{mark}" for tool in tools]
    if len(names) > _MOST_NAMED:
        names[_MOST_NAMED - 1 :] = [f"{len(names) - _MOST_NAMED + 1} more"]
    *first, last = names
    return f"{', '.join(first)} and {last}" if first else last


def with_code(text: str, mark: str) -> str:
    """Escape text, and show whatever stands between two marks as code."""
    pieces = enumerate(map(escape, text.split(mark)))
    return "".join(f"<code>{piece}</code>" if at % 2 else piece for at, piece in pieces)


def _name(tool: str) -> str:
    return visible(tool, 60).replace("`", "'")
