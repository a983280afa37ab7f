"""`Activity`: what a model did in one request, in the same form for every provider.

It is derived from the stored reply, so nothing is stored twice. `reply_formats.py` reads each provider's format.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import NamedTuple

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.history.reply_formats import Attached, Part, ProviderCall, Reasoning, Source, Text, Unfinished, parts_in

_MARKER = re.compile(r"\s*(\(\[[^\]]*\]\(\S*\)\)|\[\[?\d+\]?\](\(\S*\))?|【[^】]*】)")
"""A citation that the model has written itself, such as ``([example.org](https://…))`` or ``[1]``."""


class Citation(NamedTuple):
    """A place in a reply's text that cites sources.

    Attributes:
        start: with `end`, the model's own marker. They are equal if the model wrote none.
        numbers: the places of the sources in `Activity.sources`, from 1.
    """

    start: int
    end: int
    numbers: tuple[int, ...]


class Activity(NamedTuple):
    """What a model did in one request.

    Attributes:
        steps: its reasoning and the calls of its provider's own tools, in order.
        sources: the sources that it cited, and then the other pages that those tools returned.
        citations: where its `text` cites them, in order.
        reasoning_ms: how long it reasoned, if that was measured.
        text: its text, in which a tool or a file starts a new paragraph; or else the text of its refusal.
        starts: where each of the reply's text parts starts in `text`.
        files: the pictures and other files that it made.
        unfinished: set if the reply was truncated or blocked.
    """

    steps: tuple[Reasoning | ProviderCall, ...] = ()
    sources: tuple[Source, ...] = ()
    citations: tuple[Citation, ...] = ()
    reasoning_ms: float | None = None
    text: str = ""
    starts: tuple[int, ...] = ()
    files: tuple[Attached, ...] = ()
    unfinished: Unfinished | None = None

    @property
    def reasoning(self) -> str | None:
        texts = [step.text for step in self.steps if isinstance(step, Reasoning)]
        return "\n\n".join(filter(None, texts)) if texts else None

    @property
    def provider_calls(self) -> list[ProviderCall]:
        return [step for step in self.steps if isinstance(step, ProviderCall)]


NO_ACTIVITY = Activity()


def activity_in(stored: JsonValue, usage: dict[str, float], *, is_redacted: bool) -> Activity:
    """Read the serialized reply of a model. A reply in an unknown format has no activity.

    Args:
        is_redacted: whether a secret in the reply was replaced, which moves the text that citations point to.
    """
    reply = codec.plain(stored)
    parts: list[Part] = []
    with suppress(AttributeError, LookupError, TypeError, ValueError):  # keep what precedes a malformed part
        for part in parts_in(reply):
            parts.append(part)
    steps = _steps(parts)
    if usage.get("output_reasoning_tokens") and not any(isinstance(step, Reasoning) for step in steps):
        steps.insert(0, Reasoning(""))
    fields = reply if isinstance(reply, dict) else {}
    texts = [part for part in parts if isinstance(part, Text)]
    sources = _sources(texts, steps)
    endings = [part for part in parts if isinstance(part, Unfinished)]
    unfinished = max(endings, key=lambda ending: bool(ending.refusal), default=None)
    text, starts = _text(parts, fields.get("text"))
    citations = () if is_redacted else _citations(text, texts, list(sources))
    if unfinished and not text:
        text = unfinished.refusal
    files = tuple(dict.fromkeys(part for part in parts if isinstance(part, Attached)))
    ms = fields.get("reasoning_ms")
    only_reasoned = len(steps) == 1 and isinstance(steps[0], Reasoning)  # otherwise the time includes a tool's
    if not only_reasoned or not isinstance(ms, int | float) or not 0 <= ms < 1e9:
        ms = None
    return Activity(tuple(steps), tuple(sources.values()), citations, ms, text, starts, files, unfinished)


def _text(parts: Sequence[Part], stored: JsonValue) -> tuple[str, tuple[int, ...]]:
    """Return `Activity.text` and `Activity.starts`. The `stored` text counts if the parts do not add up to it."""
    if not isinstance(stored, str):
        return "", ()
    text = ""
    starts: list[int] = []
    for previous, part in pairwise([None, *parts]):
        if not isinstance(part, Text) or not part.content:
            continue
        if text and not isinstance(previous, Text):
            text += "\n\n"
        starts.append(len(text))
        text += part.content
    if without_spaces(text) != without_spaces(stored):
        return stored, (0,)
    return text, tuple(starts)


def without_spaces(text: str) -> str:
    """Remove all white space, since each library and each loop joins the text parts of a reply in its own way."""
    return "".join(text.split())


def _steps(parts: Sequence[Part]) -> list[Reasoning | ProviderCall]:
    """Join consecutive reasoning, and give each call its result."""
    steps: list[Reasoning | ProviderCall] = []
    calls: dict[str, tuple[int, ProviderCall]] = {}
    for part in parts:
        if isinstance(part, Reasoning):
            last = steps[-1] if steps else None
            texts = [part.text.strip()]
            if isinstance(last, Reasoning):
                texts.insert(0, last.text)
                steps.pop()
            steps.append(Reasoning("\n\n".join(filter(None, texts))))
        elif isinstance(part, ProviderCall) and part.id in calls:
            at, call = calls.pop(part.id)
            steps[at] = call._replace(output=part.output)
        elif isinstance(part, ProviderCall):
            if part.output is None:
                calls[part.id] = len(steps), part
            steps.append(part)
    return steps


def _sources(texts: Sequence[Text], steps: Sequence[Reasoning | ProviderCall]) -> dict[str, Source]:
    """Return each source once, by its address or else its title."""
    found = [cited.source for text in texts for cited in text.cited]
    for step in steps:
        if isinstance(step, ProviderCall):
            found += step.sources
    sources: dict[str, Source] = {}
    for source in found:
        known = sources.setdefault(_identity(source), source)
        sources[_identity(source)] = known._replace(title=known.title or source.title)
    return sources


def _identity(source: Source) -> str:
    # OpenAI tags the address in a citation, but not in the results of the search.
    return re.sub(r"[?&]utm_source=\w+$", "", source.url) or source.title


def _citations(whole: str, texts: Sequence[Text], identities: list[str]) -> tuple[Citation, ...]:
    numbers = {identity: number for number, identity in enumerate(identities, 1)}
    places: dict[tuple[int, int], set[int]] = {}
    for start, end, source in _cited_ranges(whole, texts):
        if not _MARKER.fullmatch(whole, start, end):
            start = end
        places.setdefault((start, end), set()).add(numbers[_identity(source)])
    return tuple(Citation(*place, tuple(sorted(places[place]))) for place in sorted(places))


def _cited_ranges(whole: str, texts: Sequence[Text]) -> Iterator[tuple[int, int, Source]]:
    """Yield the ranges that cite a source, counted in the reply's whole text instead of in its parts."""
    offset = 0
    for text in texts:
        offset = whole.find(text.content, offset)
        if offset < 0:
            return
        for source, start, end in text.cited:
            if isinstance(start, int) and isinstance(end, int) and 0 <= start <= end <= len(text.content):
                yield offset + start, offset + end, source
        offset += len(text.content)
