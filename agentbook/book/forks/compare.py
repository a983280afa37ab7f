"""`compare`: align the calls of runs, and name the first difference."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import zip_longest
from typing import TYPE_CHECKING, Any, Protocol, cast

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.errors import MissingExtra, UsageError
from agentbook.base.ids import root_of
from agentbook.base.usage import read_usage
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.models.plain_values import MAX_CELLS, of_stored
from agentbook.views import tables, words
from agentbook.views.comparison import Pair, SideBySide, aligned, word_diff
from agentbook.views.history.calls import Call
from agentbook.views.run_facts import facts_of
from agentbook.views.timeline.run_timeline import Timeline
from agentbook.views.untrusted_text import sentence, visible

if TYPE_CHECKING:
    import pandas as pd

_QUOTED = 70
"""Characters of each call that the summary quotes."""


class _Loaded(Protocol):
    snapshot: RunSnapshot

    @property
    def timeline(self) -> Timeline: ...

    def calls(self) -> Sequence[Call]: ...

    def output(self, *, plain: bool = False) -> object: ...


class Comparable(Protocol):
    """A `Run`, or a run that `agentbook.load` returned."""

    def _loaded(self) -> _Loaded: ...


@dataclass(frozen=True, slots=True)
class _Outline:
    """The parts of one run that are compared. `tokens` and `cost` omit the replies that a fork copied.

    `setup` holds the input and the request's sections for the run's own agent (""), and for each sub-agent by name.
    """

    id: str
    status: str
    setup: dict[str, dict[str, str]]
    calls: list[Call]
    output: object
    result: str
    tokens: float | None
    cost: float | None
    seconds: float

    @property
    def totals(self) -> str:
        new = "new " if any(call.source and call.kind == "model" for call in self.calls) else ""
        parts = [words.status(self.status), words.plural(len(self.calls), "call")]
        parts += [] if self.tokens is None else [f"{self.tokens:,.0f} {new}tokens"]
        parts += [words.spent("", self.cost)] if self.cost else []
        return " · ".join([*parts, words.duration(self.seconds * 1000)])


class Comparison:
    """The result of `compare`. It displays as a table in a notebook, and as text with ``print``.

    Attributes:
        summary: One sentence that names the first difference. With more than two runs, one line for each further run.
        diverges_at: The position of the first call that differs in the second run, as `Run.fork` takes it for the first
            run. None if the runs make the same calls, or if the second only adds calls at the end.
    """

    def __init__(self, runs: Sequence[_Outline]) -> None:
        self._runs = runs
        self._views, self._points = zip(*(_side_by_side(runs[0], other) for other in runs[1:]), strict=True)
        self.summary: str = "\n".join(view.summary for view in self._views)
        self.diverges_at: str | None = self._points[0]

    def __repr__(self) -> str:
        return self._views[0].text() if len(self._views) == 1 else tables.text(*self._table())

    def _repr_html_(self) -> str:
        if len(self._views) == 1:
            return self._views[0].html()
        return tables.html(words.plural(len(self._runs), "run"), "each compared with the first", *self._table())

    def to_frame(self) -> pd.DataFrame:
        """Return a DataFrame with one row for each run, indexed by run id.

        The columns are `status`, `output` (as plain data), `calls`, `tokens`, `cost`, `seconds`, and two that compare
        the run with the first: `diverges_at` and `summary`.

        Raises:
            MissingExtra: pandas is not installed.
        """
        try:
            import pandas as pd
        except ImportError:
            raise MissingExtra("comparison.to_frame()", "notebook") from None
        summaries = [None, *(view.summary for view in self._views)]
        rows = [
            (run.id, run.status, run.output, len(run.calls), run.tokens, run.cost, run.seconds, point, summary)
            for run, point, summary in zip(self._runs, [None, *self._points], summaries, strict=True)
        ]
        columns = ["run", "status", "output", "calls", "tokens", "cost", "seconds", "diverges_at", "summary"]
        types = {"calls": "int64", "tokens": "Float64", "cost": "float64", "seconds": "float64"}
        return pd.DataFrame(rows, columns=columns, dtype=object).astype(types).set_index("run")

    def _table(self) -> tuple[Sequence[str], tables.Rows]:
        summaries = ["", *(view.summary for view in self._views)]
        rows = zip(self._runs, summaries, strict=True)
        return ("run", "result", "totals", "difference"), [
            (visible(run.id), sentence(run.result, 60), run.totals, summary) for run, summary in rows
        ]


def compare(*runs: Comparable) -> Comparison:
    """Compare runs call by call, and name the first difference. Each run is compared with the first.

    Two runs display side by side, with identical calls collapsed and a word diff of the instructions, the calls and
    the results. Durations, token counts and the ids of tool calls never count as differences. Nothing is executed.

    Args:
        runs: Two or more `Run` handles, or runs from `agentbook.load`. They need not have ended.

    Raises:
        UsageError: There are fewer than two runs, or an argument is not a run.

    Example:
        >>> print(agentbook.compare(run, run.fork(code=kinder)).summary)  # doctest: +SKIP
        The runs diverge at call 2.0: the model's reply is ‘refund(cents=590)’ in the first, and ...
    """
    if wrong := [run for run in runs if not hasattr(run, "_loaded")]:
        raise UsageError(
            f"Cannot compare {sentence(repr(wrong[0]), 60)}: expected a run. Get one with book.get(ID) or "
            "agentbook.load(FILE), and pass several as compare(*runs)."
        )
    if len(runs) < 2:
        raise UsageError(f"compare() needs at least two runs, but got {len(runs)}.")
    return Comparison([_outline(run) for run in runs])


def compare_named(runs: Mapping[str, Comparable]) -> Comparison:
    """Compare runs, and show their keys in place of their ids."""
    return Comparison([replace(_outline(run), id=name) for name, run in runs.items()])


def _outline(handle: Comparable) -> _Outline:
    run = handle._loaded()  # pyright: ignore[reportPrivateUsage] - hidden from users
    snapshot, listed = run.snapshot.shown, run.calls()
    calls = list(_depth_first(call for call in listed if call.parent is None))
    setup: dict[str, dict[str, str]] = {}
    for call in reversed(calls):  # the last request, because the first ones of a fork stand for the original's
        if (agent := call.parent.name if call.parent else "") not in setup and (request := call.request):
            setup[agent] = dict(request.model_copy(update={"messages": []}).sections())
    given = {} if snapshot.input is None else {"input": _text(codec.plain(snapshot.input))}
    setup[""] = given | setup.get("", {})
    output, cause = None, facts_of(snapshot).cause
    result = f"({words.status(snapshot.status)}{f': {cause}' if cause else ''})"
    if snapshot.status == "completed":
        result = _text(output := run.output(plain=True))
    elif words.status(snapshot.status, snapshot.step.wait) == words.YOUR_TURN:
        result = next((_outcome(call) for call in reversed(calls) if call.kind == "model" and not call.parent), result)
    usage = Counter[str]()
    for call in calls:
        usage.update({} if call.source else call.usage)
    spent = read_usage(dict(usage))
    seconds = run.timeline.head.seconds
    return _Outline(snapshot.run, snapshot.status, setup, calls, output, result, spent.tokens, spent.cost, seconds)


def _depth_first(calls: Iterable[Call]) -> Iterator[Call]:
    """Put each sub-agent's calls after the call that started it: concurrent ones interleave differently in each run."""
    for call in calls:
        yield call
        yield from _depth_first(call.children)


def _side_by_side(first: _Outline, second: _Outline) -> tuple[SideBySide, str | None]:
    setup = [
        Pair(f"{label} of {agent}" if agent else label, old.get(label), new.get(label))
        for agent, old in sorted(first.setup.items())
        for new in [second.setup.get(agent, old)]
        for label in old | new
        if old.get(label) != new.get(label)
    ]
    calls = list(_matched(first.calls, second.calls))
    before, after = (Counter(map(_arguments, run.calls)) for run in (first, second))
    shared = {arguments for arguments, count in before.items() if after[arguments] == count}
    pairs = _with_moves([_pair(left, right, shared) for left, right in calls])
    result, point = Pair("result", first.result, second.result), None
    changed = next((at for at, pair in enumerate(pairs) if not pair.same and not pair.moved), None)
    if changed is not None:
        point = next((left.position for left, _ in calls[changed:] if left), None)
        summary = _divergence(*calls[changed])
    else:
        order = ", in a different order" if any(pair.moved for pair in pairs) else ""
        ending = "and have the same result" if result.same else "but their results differ"
        count = sum(call.kind not in words.NOT_CALLS for call in first.calls)
        summary = f"The runs make the same {words.plural(count, 'call')}{order}, {ending}."
    return SideBySide((first.id, second.id), summary, setup, pairs, result, (first.totals, second.totals)), point


def _matched(left: Sequence[Call], right: Sequence[Call]) -> Iterator[tuple[Call | None, Call | None]]:
    """Pair identical calls, and between those, calls of the same tool, step or question."""
    for _, before, after in aligned(*([(_identity(call), _described(call)) for call in run] for run in (left, right))):
        old, new = left[before.start : before.stop], right[after.start : after.stop]
        for _, in_old, in_new in aligned(list(map(_identity, old)), list(map(_identity, new))):
            for one, other in zip_longest((old[at] for at in in_old), (new[at] for at in in_new)):
                is_split = one and other and one.kind != other.kind
                yield from [(one, None), (None, other)] if is_split else [(one, other)]


def _identity(call: Call) -> tuple[str, str]:
    return call.kind, "" if call.kind == "model" else call.name


def _arguments(call: Call) -> tuple[str, str]:
    """Return a plain step's name in the code, and the digest of its arguments. Other calls have no digest."""
    records = (event.record for event in reversed(call.events) if call.kind == "step" and call.input is None)
    digests = (getattr(record, field, None) for record in records for field in ("approved", "args"))
    return call.name.partition("·")[0], next(filter(None, digests), "")[:8]


def _pair(left: Call | None, right: Call | None, shared: set[tuple[str, str]]) -> Pair:
    """Pair two calls. `shared` has the `_arguments` that occur equally often in both runs, in any order."""

    def note(call: Call | None) -> str:
        if call is None:
            return ""
        source = f" (source: {visible(call.source)})" if call.source else ""
        return visible(call.position) + source

    either = left or right
    assert either is not None
    old, new, moved = left and _described(left), right and _described(right), False
    # The arguments of a step and of a fork's copy of it may differ in their idempotency keys.
    if left and right and old == new and _origins(left).isdisjoint(_origins(right)):
        one, other = _arguments(left), _arguments(right)
        if one[1] and other[1] and one != other and not (moved := {one, other} <= shared):
            old, new = f"{old} (arguments {one[1]})", f"{new} (arguments {other[1]})"
    return Pair(either.kind, old, new, (note(left), note(right)), moved)


def _origins(call: Call) -> set[str | None]:
    """Return references to a call and to the call that it was copied from, in the form of `Call.source`."""
    own = f"{root_of(call.run)}#{call.position}"
    return {own, call.source if call.is_copied else own}


def _with_moves(pairs: list[Pair]) -> list[Pair]:
    """Mark the steps that both runs have at different positions. Concurrent steps are recorded as they finish."""
    steps = [pair for pair in pairs if pair.label == "step" and not pair.same]
    left, right = Counter(pair.left for pair in steps), Counter(pair.right for pair in steps)
    moved = {None, *(text for text in left if left[text] == right[text])}
    moves = {pair: replace(pair, moved=True) for pair in steps if {pair.left, pair.right} <= moved}
    return [moves.get(pair, pair) for pair in pairs]


def _divergence(left: Call | None, right: Call | None) -> str:
    either = left or right
    assert either is not None
    if left is None or right is None:
        kind = "model reply" if either.kind == "model" else either.kind
        what = f"only the {'first' if left else 'second'} has the {kind} {_quoted(_described(either))}"
    elif _described(left) == _described(right):
        what = f"the step {_quoted(left.name)} has other arguments"
    else:
        subject, old, new = "", _described(left), _described(right)
        if left.kind == "model":
            subject = "the model's reply is "
        elif left.kind == "input":
            subject = "the message is "
        elif _asked(left) == _asked(right):
            subject, old, new = f"the outcome of {sentence(_asked(left), _QUOTED)} is ", _outcome(left), _outcome(right)
        (shared, same), *_ = word_diff(old, new)
        start = shared.rfind(" ", 0, -_QUOTED // 3) + 1 if shared == same and len(shared) > _QUOTED // 2 else 0
        old, new = (_quoted("…" * bool(start) + text[start:]) for text in (old, new))
        what = f"{subject}{old} in the first, and {new} in the second"
    return f"The runs diverge at call {visible(either.position)}: {what}."


def _quoted(text: str) -> str:
    short = sentence(" ".join(text.split()), _QUOTED)
    return short if len(short) > 1 and short[0] == short[-1] == '"' else f"‘{short}’"


def _described(call: Call) -> str:
    """Return all that is compared of a call, in full."""
    if call.kind in ("model", "input"):
        return _outcome(call)
    return _asked(call) if call.kind == "sleep" else f"{_asked(call)} → {_outcome(call)}"


def _asked(call: Call) -> str:
    if call.kind == "question":
        return _text(call.input)
    return call.name if call.kind == "sleep" or call.input is None else _invocation(call.name, call.input)


def _outcome(call: Call) -> str:
    if call.error is not None:
        return f"{call.error.type}: {call.error.message}"
    if call.status != "completed":
        return f"({call.status})"
    match call.output if call.kind == "model" else None:
        case {"tool_calls": [_, *_] as requested} as reply:
            calls = [_invocation(str(one.get("name")), one.get("input")) for one in requested if isinstance(one, dict)]
            return "\n".join([*([_text(reply["text"])] if reply.get("text") else []), *calls])
        case {"text": str() as text}:
            return text
        case _:
            return _text(call.output) if call.kind == "input" else _json(call.output)


def _invocation(name: str, arguments: JsonValue) -> str:
    if not isinstance(arguments, dict):
        return f"{name}({'' if arguments is None else _json(arguments)})"
    return f"{name}({', '.join(f'{key}={_json(value)}' for key, value in sorted(arguments.items()))})"


def _text(value: object) -> str:
    return value if isinstance(value, str) else _json(value)


def _json(value: object) -> str:
    return json.dumps(_without_binary(value), ensure_ascii=False, sort_keys=True, default=repr)


@codec.untrusted()
def _without_binary(value: Any) -> object:
    """Replace the encoded tables and arrays in plain data with their rows, and each image with a digest."""
    match value:
        case _ if codec.is_tabular(value):
            is_whole = len(json.dumps(value)) <= MAX_CELLS  # a cell takes at least one character
            return of_stored(value) if is_whole else [of_stored(value), f"(digest {codec.digest(value)[:8]})"]
        case {"url": str(url)} if value.keys() == {"url"} and url.startswith("data:image/"):
            return f"(image {codec.digest(url)[:8]})"
        case dict():
            return {name: _without_binary(item) for name, item in cast("dict[str, object]", value).items()}
        case list():
            return [_without_binary(item) for item in cast("list[object]", value)]
        case _:
            return value
