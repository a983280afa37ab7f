"""The line of a card on the reads behind its answer: what a check has found, or what a new try has kept."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from html import escape

from agentbook.durable.calls.rereads import Checked, why_kept
from agentbook.views.untrusted_text import sentence, visible

_MOST_NAMED = 4
_MOST_KEPT = 2


@dataclass(frozen=True, slots=True)
class ReadsLine:
    """The line in both forms. A live card hides its advice, ``ab-how-to``, while it shows the Update button."""

    html: str
    text: str = field(compare=False)
    may_be_outdated: bool = field(compare=False)


def reads_line(checked: Checked, *, is_recorded: bool) -> ReadsLine:
    """Put findings into words. A new try only warns here, because its own line names the reads that it has reused."""
    errors = {tool: sentence(error, 120).replace("`", "'") for tool, error in checked.errors.items()}
    warnings = [why_kept(_name(tool), finding, errors.get(tool, "")) for tool, finding in checked.kept.items()]
    if len(warnings) > _MOST_KEPT + 1:
        warnings[_MOST_KEPT:] = [f"{len(warnings) - _MOST_KEPT} more tools also differ."]
    if checked.why_not:
        warnings.append(f"Not checked, because {sentence(checked.why_not, 400).rstrip('.')}.")
    needs_advice = checked.kept or (is_recorded and "code" in checked.not_run.values())
    parts = {
        "ab-stale": f"⚠ {' '.join(warnings)}" if warnings else "",
        "ab-checked": " ".join(_findings(checked)) if is_recorded else "",
        "ab-how-to": "To update, use --reread or reread=True." if needs_advice else "",
    }
    html = " ".join(f'<span class="{kind}">{with_code(text, "`")}</span>' for kind, text in parts.items() if text)
    return ReadsLine(html, " ".join(filter(None, parts.values())), checked.may_be_outdated)


def _findings(checked: Checked) -> list[str]:
    sentences: list[str] = []
    if checked.same:
        sentences.append(f"Checked: {listed(checked.same)} returned the same.")
    elif not (checked.why_not or checked.kept):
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
