"""The results of `run.sample` and `run.why`: counts of a model's decisions, and what those counts support."""

from __future__ import annotations

import itertools
import json
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from html import escape
from math import ceil, comb

from agentbook.base.errors import ConfigError, UsageError
from agentbook.book.sampling.sampler import Sampler, ablations
from agentbook.durable.journal.approval_requests import call_text
from agentbook.history.calls import Call
from agentbook.models import ModelReply
from agentbook.views import tables, words
from agentbook.views.untrusted_text import sentence

Did = Callable[[ModelReply], object]

_ALPHA = 0.05
"""The limit on the probability of naming any irrelevant part. Bonferroni's correction divides it among the tests."""

_MAX_DECISIONS = 12
_BAR = 20


def sample(sampler: Sampler, n: int) -> Samples:
    run, (replies,) = sampler.replies([], n)
    return Samples(run, replies)


def why(sampler: Sampler, did: Did | str | None, n: int) -> Explanation:
    decided = _predicate(did, sampler.point, sampler.call)
    variants = list(ablations(sampler.unchanged.request))
    if not variants:
        raise UsageError(f"{sampler.call!r} has no instructions or tool results to leave out. Use run.sample(…).")
    tools = [tool.name for tool in sampler.unchanged.request.tools]
    if isinstance(did, str) and did not in tools:
        raise ConfigError(f"Invalid did={did!r}: expected a function, or one of the model's tools: {', '.join(tools)}.")
    least = next(size for size in itertools.count(1) if fisher(size, 0, size) < _ALPHA / len(variants))
    if n in range(1, least):
        raise ConfigError(f"Invalid n={n}: no result could be significant. Use at least {least} samples.")

    def hits(replies: list[ModelReply]) -> int:
        return sum(bool(decided(reply)) for reply in replies)

    def is_supported(before: int, after: int) -> bool:
        return fisher(before, after, n) < _ALPHA / len(variants)

    run, replies = sampler.replies(variants, n, proceed=lambda first: is_supported(hits(first), 0))
    unchanged, *counts = map(hits, replies)
    tested = list(zip(variants, counts, strict=False))
    named = [variant for variant, count in tested if is_supported(unchanged, count)]
    causes = [variant.without for variant in named if not variant.is_group]
    groups = [variant.without for variant in named if variant.is_group]
    return Explanation(run, n, unchanged, {variant.without: count for variant, count in tested}, causes, groups)


def fisher(before: int, after: int, n: int) -> float:
    """Return the one-sided p-value of Fisher's exact test for a drop from `before` to `after` hits in `n` samples."""
    hits = before + after
    return sum(comb(n, k) * comb(n, hits - k) for k in range(after + 1)) / comb(2 * n, hits)


def _predicate(did: Did | str | None, point: Call, call: Call) -> Did:
    """Return `did` as a function. None means the tool call `point`, or else all tool calls of the recorded reply."""
    if isinstance(did, str):
        return lambda reply: any(tool_call.name == did for tool_call in reply.tool_calls)
    if callable(did):
        return did
    match did, call.output:
        case None, {"tool_calls": [_, *_] as made}:
            recorded = _calls_in(ModelReply.model_validate({"tool_calls": made}))
            chosen = (point.name, point.input)
            wanted = [chosen] if chosen in recorded else recorded
            return lambda reply: all(tool_call in _calls_in(reply) for tool_call in wanted)
        case _:
            raise ConfigError(
                f"Cannot explain {call!r} with did={did!r}. Pass a tool's name, or a function that recognizes the "
                "decision in a reply: did=lambda reply: 'sorry' in (reply.text or '')"
            )


def _calls_in(reply: ModelReply) -> list[tuple[str, object]]:
    return [(call.name, call.input) for call in reply.tool_calls]


class _Plot:
    """Displays counts as bars, in HTML without scripts and in plain text."""

    def _rows(self) -> tuple[str, int, list[tuple[str, int, bool]]]:
        """Return the title, the number of samples, and each row's label, count and whether it is marked."""
        raise NotImplementedError

    def __repr__(self) -> str:
        title, n, rows = self._rows()
        width = len(f"{n}/{n}")
        lines = [title]
        for label, hits, marked in rows:
            count = f"{hits}/{n}".rjust(width)
            bar = "█" * ceil(_BAR * hits / n)
            marker = "▶" if marked else " "
            lines.append(f"{count} {bar:·<{_BAR}} {marker} {sentence(label, 100)}")
        return "\n".join(lines)

    def _repr_html_(self) -> str:
        title, n, rows = self._rows()
        body = ""
        for label, hits, marked in rows:
            text = escape(sentence(label, 300))
            style = "ab-neutral"
            if marked:
                text = f"<b>▶ {text}</b>"
                style = "ab-stopped"
            body += (
                f'<div class="ab-count"><span>{hits}/{n}</span><div class="ab-meter" aria-hidden="true">'
                f'<i class="{style}" style="width:{hits / n:.0%}"></i></div><bdi>{text}</bdi></div>'
            )
        return tables.framed(title, "", body)


@dataclass(frozen=True, repr=False)
class Samples(_Plot):
    """The replies to one request, from `Run.sample`.

    Attributes:
        run: The id of the run that holds the requests and their costs.
        replies: Each `ModelReply`.
    """

    run: str
    replies: list[ModelReply]

    @property
    def counts(self) -> dict[str, int]:
        """How often each decision was made, most frequent first. A decision is a reply's tool calls, or its text."""
        return dict(Counter(map(_decision, self.replies)).most_common())

    def _rows(self) -> tuple[str, int, list[tuple[str, int, bool]]]:
        rows = [(label, hits, False) for label, hits in self.counts.items()]
        n = len(self.replies)
        title = f"{words.plural(n, 'sample')}, {words.plural(len(rows), 'distinct decision')}"
        rest = rows[_MAX_DECISIONS:]
        if len(rest) > 1:
            rows[_MAX_DECISIONS:] = [(f"{len(rest)} others", sum(hits for _, hits, _ in rest), False)]
        return title, n, rows


def _decision(reply: ModelReply) -> str:
    calls = sorted(call_text(c.name, json.loads(json.dumps(c.input, sort_keys=True))) for c in reply.tool_calls)
    return " + ".join(calls) or (reply.text or "").strip() or "(empty)"


@dataclass(frozen=True, repr=False)
class Explanation(_Plot):
    """How often a decision was made without each part of its request, from `Run.why`.

    Attributes:
        run: The id of the run that holds the requests and their costs.
        n: The number of samples of each request.
        unchanged: How many replies to the unchanged request made the decision.
        without: That count for each part that was left out. Empty if the decision was too rare to test.
        causes: The single parts without which the decision is significantly rarer.
        groups: The same for ``all instructions`` and ``all tool results``.
    """

    run: str
    n: int
    unchanged: int
    without: dict[str, int]
    causes: list[str]
    groups: list[str]

    @property
    def summary(self) -> str:
        """The conclusion, in one or two sentences."""
        if not self.without:
            return f"The decision is too rare to test: {self.unchanged} of {self.n} samples. Use a larger n."
        if self.causes:
            quoted = " and ".join(f"“{sentence(cause, 100)}”" for cause in self.causes)
            return f"The decision depends on {quoted}"
        if self.groups:
            return f"No single part decides, but the decision is rarer without {' or '.join(self.groups)}."
        return f"No single part decides. A weak effect may need more than {self.n} samples."

    def _rows(self) -> tuple[str, int, list[tuple[str, int, bool]]]:
        rows = [(f"without: {part}", hits, part in self.causes + self.groups) for part, hits in self.without.items()]
        return self.summary, self.n, [("unchanged", self.unchanged, False), *rows]
