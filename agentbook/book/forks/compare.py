"""`compare`: align the calls of runs, and name the first difference."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import zip_longest
from typing import TYPE_CHECKING, Any, NamedTuple, cast, overload

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.errors import UsageError
from agentbook.base.ids import root_of, try_id, try_number
from agentbook.base.optional_libraries import require_pandas
from agentbook.book.batches.comparison import BatchComparison, compare_batches, kind_of
from agentbook.book.reading.export import LoadedRun
from agentbook.book.run import Run, as_loaded
from agentbook.durable.journal.block_steps import discards_reply
from agentbook.durable.journal.call_sources import source_of_copy
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.durable.runs.status_words import is_stopped, word_of
from agentbook.history.calls import Call, usage_of
from agentbook.history.exchanges import by_answer, by_message, is_follow_up
from agentbook.models.messages import FINAL_ANSWER
from agentbook.models.plain_values import MAX_CELLS, of_stored
from agentbook.views import tables, words
from agentbook.views.comparison import Pair, SideBySide, aligned, word_diff
from agentbook.views.run_facts import facts_of
from agentbook.views.tries import because
from agentbook.views.untrusted_text import sentence, visible
from agentbook.views.values import MOST_EXPANSION

if TYPE_CHECKING:
    import pandas as pd
    from pydantic_evals.reporting import EvaluationReport

    _Report = EvaluationReport[Any, Any, Any]

_LONGEST_BASE64 = 100  # enough for a digest or an id
_QUOTED_CHARS = 70
"""Characters of each call that the summary quotes."""


Comparable = Run | LoadedRun


class _Arguments(NamedTuple):
    """A step's name in the code, and the digest of its arguments. Only a plain step has a digest."""

    name: str
    digest: str


@dataclass(frozen=True, slots=True)
class _ComparedRun:
    """The parts of one run that are compared. `tokens` and `cost` omit the replies that a fork copied.

    `setup` holds the input and the request's sections for the run's own agent (""), and for each sub-agent by name.
    """

    id: str
    snapshot: RunSnapshot
    setup: dict[str, dict[str, str]]
    calls: list[Call]
    output: object
    answer: object
    seconds: float

    @property
    def result(self) -> str:
        return _text(self.answer)

    @property
    def status(self) -> str:
        return self.snapshot.status

    @property
    def count(self) -> int:
        """The number of model calls, tool calls and steps."""
        return sum(call.kind not in words.NOT_CALLS for call in self.calls)

    @property
    def tokens(self) -> float | None:
        return usage_of(self.calls).tokens

    @property
    def cost(self) -> float | None:
        return usage_of(self.calls).cost

    @property
    def totals(self) -> str:
        parts = [word_of(self.snapshot), words.plural(self.count, "call")]
        if self.tokens is not None:
            has_copied_replies = any(call.source and call.kind == "model" for call in self.calls)
            unit = "new tokens" if has_copied_replies else "tokens"
            parts.append(f"{self.tokens:,.0f} {unit}")
        if self.cost:
            parts.append(words.spent("", self.cost))
        return " · ".join([*parts, words.duration(self.seconds * 1000)])


class Comparison:
    """The result of `compare`. It displays as a table in a notebook, and as text with ``print``.

    Attributes:
        summary: One line that names the first difference. With more than two runs, one line for each further run.
        diverges_at: The position of the first call that differs in the second run, as `Run.fork` takes it for the first
            run. None if the runs make the same calls, or if the second only adds calls at the end.
    """

    def __init__(self, runs: Sequence[_ComparedRun]) -> None:
        self._runs = runs
        compared = [_side_by_side(runs[0], other) for other in runs[1:]]
        self._views = [
            replace(view, why=_why_next_try(runs[0].snapshot, other.snapshot))
            for (view, _), other in zip(compared, runs[1:], strict=True)
        ]
        self._points = [point for _, point in compared]
        self.summary: str = "\n".join(view.full_summary for view in self._views)
        self.diverges_at: str | None = self._points[0]

    def __repr__(self) -> str:
        if len(self._views) == 1:
            return self._views[0].text()
        return tables.text(*self._table())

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
        require_pandas("comparison.to_frame()")
        import pandas as pd

        summaries = [None, *(view.full_summary for view in self._views)]
        rows = [
            (run.id, run.status, run.output, run.count, run.tokens, run.cost, run.seconds, point, summary)
            for run, point, summary in zip(self._runs, [None, *self._points], summaries, strict=True)
        ]
        columns = ["run", "status", "output", "calls", "tokens", "cost", "seconds", "diverges_at", "summary"]
        types = {"calls": "int64", "tokens": "Float64", "cost": "float64", "seconds": "float64"}
        return pd.DataFrame(rows, columns=columns, dtype=object).astype(types).set_index("run")

    def _table(self) -> tuple[Sequence[str], tables.Rows]:
        summaries = ["", *(view.full_summary for view in self._views)]
        rows = [
            (visible(run.id), sentence(run.result, 60), run.totals, summary)
            for run, summary in zip(self._runs, summaries, strict=True)
        ]
        return ("run", "result", "totals", "difference"), rows


@overload
def compare(*runs: Comparable) -> Comparison: ...
@overload
def compare(before: pd.DataFrame, after: pd.DataFrame, /) -> BatchComparison: ...
@overload
def compare(before: _Report, after: _Report, /) -> BatchComparison: ...
def compare(*runs: object) -> Comparison | BatchComparison:
    """Compare runs call by call, or two batches row by row. Each run is compared with the first.

    Two runs display side by side, with identical calls collapsed and a word diff of the instructions, the calls and
    the results. Durations, token counts and the ids of tool calls never count as differences. Nothing is executed.
    If one conversation has further messages at its end, the summary names them, and their answers are left out.

    The rows of two batches are matched by their inputs, whatever their names and agents. Those whose output, status or
    scores differ come first, and ``to_frame()`` returns them.

    Args:
        runs: Two or more `Run` handles, or runs from `agentbook.load`. They need not have ended. Or two DataFrames
            from `Book.map`, or two reports from `Book.evaluate`.

    Raises:
        UsageError: There are fewer than two runs, the arguments are not of one kind, or two batches share no input.

    Example:
        >>> fork = run.fork(code=stricter)
        >>> fork.wait()
        'No refund.'
        >>> print(agentbook.compare(run, fork).summary)
        The runs diverge at call ...
    """
    wrong = [run for run in runs if not isinstance(run, Comparable)]
    if any(map(kind_of, wrong)):
        return compare_batches(runs)
    if wrong:
        raise UsageError(
            f"Cannot compare {sentence(repr(wrong[0]), 60)}: expected a run, or the result of a batch. Get a run with "
            "book.get(ID) or agentbook.load(FILE), and pass several as compare(*runs)."
        )
    if len(runs) < 2:
        raise UsageError(f"compare() needs at least two runs, but got {len(runs)}.")
    return Comparison([_read_run(run) for run in cast("Sequence[Comparable]", runs)])


def compare_named(runs: Mapping[str, Run], messages: Mapping[str, str] | None = None) -> Comparison:
    """Compare runs, and show their keys in place of their ids. `messages` limits a run, by id, to one exchange."""
    messages = messages or {}
    return Comparison([replace(_read_run(run, messages.get(run.id)), id=name) for name, run in runs.items()])


def _read_run(handle: Comparable, message: str | None = None) -> _ComparedRun:
    run = as_loaded(handle)
    snapshot = run.snapshot.shown
    calls = [call for call in run.calls() if not (_repeats_answer(call) or discards_reply(call.events[0].record))]
    if snapshot.status == "completed" and not is_stopped(snapshot):
        output = run.output(plain=True)
        answer = output
    else:
        output = None
        answer = _result_without_output(snapshot, calls)
    history = run.timeline.history
    seconds = history.totals.seconds
    whole = _ComparedRun(snapshot.run, snapshot, _setup_of(snapshot, calls), calls, output, answer, seconds)
    exchanges = by_message(calls)
    if message is None or message not in exchanges or len(exchanges) == 1:
        return whole
    return _limited_to(whole, exchanges[message])


def _repeats_answer(call: Call) -> bool:
    """Return whether a call only accepts the typed answer in a model's reply. A card does not count it either."""
    return call.kind == "tool" and call.name == FINAL_ANSWER and call.status == "completed"


def _limited_to(run: _ComparedRun, calls: list[Call]) -> _ComparedRun:
    """Return a conversation with only the calls of some consecutive exchanges. Its duration is their sum."""
    if not run.calls:
        return run
    setup = _setup_of(run.snapshot, calls)
    if calls and is_follow_up(calls[0]):
        setup[""].pop("input", None)
    executed = (call for call in calls if call.parent is None and call.kind != "question" and not call.source)
    part = replace(run, setup=setup, calls=calls, seconds=sum(call.ms or 0 for call in executed) / 1000)
    if calls and calls[-1] is run.calls[-1]:
        return part
    # The conversation has continued after these calls, so they ended with an answer, whatever its status is now.
    answer = _last_reply(calls)
    return replace(part, snapshot=run.snapshot.model_copy(update={"status": "completed"}), output=answer, answer=answer)


def _setup_of(snapshot: RunSnapshot, calls: Sequence[Call]) -> dict[str, dict[str, str]]:
    setup: dict[str, dict[str, str]] = {}
    for call in reversed(calls):  # use the last request, because a fork's first ones are copies from its original
        agent = call.parent.name if call.parent else ""
        if agent in setup:
            continue
        request = call.request
        if request:
            without_messages = request.model_copy(update={"messages": []})
            setup[agent] = dict(without_messages.sections())
    setup.setdefault("", {})
    if snapshot.input is not None:
        setup[""] = {"input": _text(codec.plain(snapshot.input)), **setup[""]}
    return setup


def _result_without_output(snapshot: RunSnapshot, calls: Sequence[Call]) -> object:
    """Return the last answer of a conversation that waits for a message, and otherwise the run's status."""
    status = word_of(snapshot)
    if status == words.YOUR_TURN:
        return _last_reply(calls)
    if status == words.REPLACED:
        return "(replaced before it had answered)"
    cause = facts_of(snapshot).cause
    if cause:
        return f"({status}: {cause})"
    return f"({status})"


def _last_reply(calls: Sequence[Call], default: object = "(no answer)") -> object:
    """Return the typed answer in the last reply, or else that reply as text."""
    reply = next((call for call in reversed(calls) if call.kind == "model" and not call.parent), None)
    if reply is None:
        return default
    match reply.output:
        case {"tool_calls": [{"name": name, "input": answer}]} if name == FINAL_ANSWER:
            return answer
        case _:
            return _outcome_text(reply)


def _side_by_side(first: _ComparedRun, second: _ComparedRun) -> tuple[SideBySide, str | None]:
    """Compare two runs up to the answer to the last message that has a counterpart in both."""
    left_end, right_end = _shared_lengths(first.calls, second.calls)
    left_rest = first.calls[left_end:]
    right_rest = second.calls[right_end:]
    if not left_rest and not right_rest:
        return _call_by_call(first, second)
    view, point = _call_by_call(_first_calls(first, left_end), _first_calls(second, right_end))
    if left_rest:
        return replace(view, omitted=_note_on_further_messages("first", left_rest)), point or left_rest[0].position
    return replace(view, omitted=_note_on_further_messages("second", right_rest)), point


def _why_next_try(first: RunSnapshot, second: RunSnapshot) -> str:
    """Say why the second run was started, if it is the try that has followed the first."""
    number = try_number(second.run)
    reasons = second.as_try.changes if second.as_try else ()
    if not reasons or second.run != try_id(first.run, try_number(first.run) + 1):
        return ""
    return f"Try {number} ran because {because(reasons)}.".replace("\0", "`")


def _shared_lengths(first: Sequence[Call], second: Sequence[Call]) -> tuple[int, int]:
    """Count the calls of each run before its further messages. An edited message stands for the one in its place."""
    left = by_answer(first)
    right = by_answer(second)
    left_count = right_count = 1  # the opening messages always correspond
    for _, before, after in aligned(list(map(_follow_ups, left[1:])), list(map(_follow_ups, right[1:]))):
        paired = min(len(before), len(after))
        if paired:
            left_count = 1 + before.start + paired
            right_count = 1 + after.start + paired
    return sum(map(len, left[:left_count])), sum(map(len, right[:right_count]))


def _follow_ups(calls: Sequence[Call]) -> tuple[str, ...]:
    return tuple(_call_text(call) for call in calls if is_follow_up(call))


def _first_calls(run: _ComparedRun, end: int) -> _ComparedRun:
    part = _limited_to(run, run.calls[:end])
    if part.status != "completed":
        return part
    # An earlier answer exists only as a reply, which would never equal the other run's typed output.
    return replace(part, answer=_last_reply(part.calls, part.answer))


def _note_on_further_messages(side: str, calls: Sequence[Call]) -> str:
    message, *later = _follow_ups(calls)
    count = words.plural(1 + len(later), "further message")
    lead = "starting with " if later else ""
    return f"Not compared: the {side} run has {count}, {lead}{_quoted(message)}."


def _call_by_call(first: _ComparedRun, second: _ComparedRun) -> tuple[SideBySide, str | None]:
    """Compare all calls of two runs. Return the view, and the position in `first` at which they diverge."""
    setup = list(_setup_changes(first, second))
    calls = list(_matched(_comparable_calls(first, second), _comparable_calls(second, first)))
    before = Counter(map(_arguments, first.calls))
    after = Counter(map(_arguments, second.calls))
    shared = {arguments for arguments, count in before.items() if after[arguments] == count}
    pairs = _with_moves([_pair(left, right, shared) for left, right in calls])
    result = Pair("result", first.result, second.result)
    point = None
    changed = next((at for at, pair in enumerate(pairs) if not pair.same and not pair.moved), None)
    if changed is not None:
        point = next((left.position for left, _ in calls[changed:] if left), None)
        summary = _divergence(*calls[changed])
    else:
        order = ", in a different order" if any(pair.moved for pair in pairs) else ""
        ending = "and have the same result" if result.same else "but their results differ"
        summary = f"The runs make the same {words.plural(first.count, 'call')}{order}, {ending}."
    view = SideBySide((first.id, second.id), summary, setup, pairs, result, (first.totals, second.totals))
    return replace(view, typed=(_structured(first.answer), _structured(second.answer))), point


def _structured(answer: object) -> JsonValue:
    """Return a dict or a list as JSON data with its keys in their order, which `_json` would sort. Otherwise None."""
    if not isinstance(answer, dict | list):
        return None
    return json.loads(json.dumps(_without_binary(answer), default=repr))


def _setup_changes(first: _ComparedRun, second: _ComparedRun) -> Iterator[Pair]:
    for agent, old in sorted(first.setup.items()):
        new = second.setup.get(agent, old)
        for section in old | new:
            if old.get(section) != new.get(section):
                label = f"{section} of {agent}" if agent else section
                yield Pair(label, old.get(section), new.get(section))


def _comparable_calls(run: _ComparedRun, other: _ComparedRun) -> list[Call]:
    """Omit the approvals that the other run did not need, because it is a fork that did not execute those calls."""
    not_needed = {f"{call.position}/approval" for call in other.calls if call.source}
    not_needed -= {call.position for call in other.calls}
    return [call for call in run.calls if call.position not in not_needed]


def _matched(left: Sequence[Call], right: Sequence[Call]) -> Iterator[tuple[Call | None, Call | None]]:
    """Pair identical calls, and between those, calls of the same tool, step or question."""
    left_keys = [(_identity(call), _call_text(call)) for call in left]
    right_keys = [(_identity(call), _call_text(call)) for call in right]
    for _, before, after in aligned(left_keys, right_keys):
        yield from _matched_by_identity(left[before.start : before.stop], right[after.start : after.stop])


def _matched_by_identity(left: Sequence[Call], right: Sequence[Call]) -> Iterator[tuple[Call | None, Call | None]]:
    left_keys = [_identity(call) for call in left]
    right_keys = [_identity(call) for call in right]
    for _, before, after in aligned(left_keys, right_keys):
        old = [left[index] for index in before]
        new = [right[index] for index in after]
        for one, other in zip_longest(old, new):
            if one and other and one.kind != other.kind:
                yield one, None
                yield None, other
            else:
                yield one, other


def _identity(call: Call) -> tuple[str, str]:
    """Return what two calls must share to be paired. Replies are paired even if their models differ."""
    if call.kind == "model":
        return call.kind, ""
    return call.kind, call.name


def _arguments(call: Call) -> _Arguments:
    name = call.name.partition("·")[0]  # `pay·2` is the second call of `pay`
    if call.kind == "step" and call.input is None:
        for event in reversed(call.events):
            digest = getattr(event.record, "approved", None) or getattr(event.record, "args", None)
            if digest:
                return _Arguments(name, digest[:8])
    return _Arguments(name, "")


def _pair(left: Call | None, right: Call | None, shared: set[_Arguments]) -> Pair:
    """Pair two calls. `shared` has the `_arguments` that occur equally often in both runs, in any order."""

    def note(call: Call | None) -> str:
        if call is None:
            return ""
        if call.origin == "from an earlier try":
            return f"{visible(call.position)} ({words.source(call)})"
        if call.source:
            return f"{visible(call.position)} (source: {visible(call.source)})"
        return visible(call.position)

    either = left or right
    assert either is not None
    old = _call_text(left) if left else None
    new = _call_text(right) if right else None
    moved = False
    # The arguments of a step and of a fork's copy of it may differ in their idempotency keys.
    if left and right and old == new and _origins(left).isdisjoint(_origins(right)):
        one = _arguments(left)
        other = _arguments(right)
        if one.digest and other.digest and one != other:
            moved = one in shared and other in shared
            if not moved:
                old = f"{old} (arguments {one.digest})"
                new = f"{new} (arguments {other.digest})"
    return Pair(either.kind, old, new, (note(left), note(right)), moved)


def _origins(call: Call) -> set[str | None]:
    """Return references to a call and to the call that it was copied from, in the form of `Call.source`."""
    own = source_of_copy(root_of(call.run), call.position)
    if call.is_copied:
        return {own, call.source}
    return {own}


def _with_moves(pairs: list[Pair]) -> list[Pair]:
    """Mark the calls that both runs have in another order, because they are concurrent or wait for approval."""
    calls = [pair for pair in pairs if pair.label in ("step", "tool") and not pair.same]
    left = Counter(pair.left for pair in calls)
    right = Counter(pair.right for pair in calls)
    moved = {text for text in left if left[text] == right[text]}
    moved.add(None)  # the empty side of a call that has no counterpart in its row
    moves = {pair: replace(pair, moved=True) for pair in calls if {pair.left, pair.right} <= moved}
    return [moves.get(pair, pair) for pair in pairs]


def _divergence(left: Call | None, right: Call | None) -> str:
    """Describe the first pair of calls that differ."""
    either = left or right
    assert either is not None
    if left is None or right is None:
        kind = "model reply" if either.kind == "model" else either.kind
        side = "first" if left else "second"
        what = f"only the {side} has the {kind} {_quoted(_call_text(either))}"
    elif _call_text(left) == _call_text(right):
        what = f"the step {_quoted(left.name)} has other arguments"
    else:
        what = _contrast(left, right)
    return f"The runs diverge at call {visible(either.position)}: {what}."


def _contrast(left: Call, right: Call) -> str:
    subject = ""
    old = _call_text(left)
    new = _call_text(right)
    if left.kind == "model":
        subject = "the model's reply is "
    elif left.kind == "input":
        subject = "the message is "
    elif _request_text(left) == _request_text(right):
        subject = f"the outcome of {sentence(_request_text(left), _QUOTED_CHARS)} is "
        old = _outcome_text(left)
        new = _outcome_text(right)
    start = _start_of_quote(old, new)
    if start:
        old = f"…{old[start:]}"
        new = f"…{new[start:]}"
    return f"{subject}{_quoted(old)} in the first, and {_quoted(new)} in the second"


def _start_of_quote(old: str, new: str) -> int:
    """Return how much of a long common prefix to skip, so that the quotes reach the first difference."""
    old_prefix, new_prefix = next(iter(word_diff(old, new)))
    if old_prefix != new_prefix or len(old_prefix) <= _QUOTED_CHARS // 2:
        return 0
    return old_prefix.rfind(" ", 0, -_QUOTED_CHARS // 3) + 1


def _quoted(text: str) -> str:
    short = sentence(" ".join(text.split()), _QUOTED_CHARS)
    has_quotes = len(short) > 1 and short[0] == short[-1] == '"'
    return short if has_quotes else f"‘{short}’"


def _call_text(call: Call) -> str:
    """Return all that is compared of a call, in full."""
    if call.kind in ("model", "input"):
        return _outcome_text(call)
    if call.kind == "sleep":
        return _request_text(call)
    return f"{_request_text(call)} → {_outcome_text(call)}"


def _request_text(call: Call) -> str:
    if call.kind == "question":
        return _text(call.input)
    if call.kind == "sleep" or call.input is None:
        return call.name
    return _invocation_text(call.name, call.input)


def _outcome_text(call: Call) -> str:
    if call.error is not None:
        return f"{call.error.type}: {call.error.message}"
    if call.status != "completed":
        return f"({call.status})"
    if call.kind == "model":
        return _reply_text(call.output)
    if call.kind == "input":
        return _text(call.output)
    return _literal(call.output)


def _reply_text(output: JsonValue) -> str:
    match output:
        case {"tool_calls": [_, *_] as requested} as reply:
            lines: list[str] = []
            if reply.get("text"):
                lines.append(_text(reply["text"]))
            for call in requested:
                if isinstance(call, dict):
                    lines.append(_invocation_text(str(call.get("name")), call.get("input")))
            return "\n".join(lines)
        case {"text": str() as text}:
            return text
        case _:
            return _json(output)


def _invocation_text(name: str, arguments: JsonValue) -> str:
    if arguments is None:
        return f"{name}()"
    if not isinstance(arguments, dict):
        return f"{name}({_json(arguments)})"
    keywords = ", ".join(f"{key}={_literal(value)}" for key, value in sorted(arguments.items()))
    return f"{name}({keywords})"


def _text(value: object) -> str:
    return value if isinstance(value, str) else _json(value)


def _literal(value: object) -> str:
    """Return JSON, but keep the lines of a string such as code, unless one of them would close its triple quotes."""
    if isinstance(value, str) and "\n" in value and '\n"""' not in value:
        return f'"""\n{value}\n"""'
    return _json(value)


def _json(value: object) -> str:
    return json.dumps(_without_binary(value), ensure_ascii=False, sort_keys=True, default=repr)


@codec.untrusted(MOST_EXPANSION)
def _without_binary(value: Any) -> object:
    """Replace the encoded tables and arrays in plain data with their rows, and each image or file with a digest."""
    match value:
        case _ if codec.is_tabular(value):
            if len(json.dumps(value)) <= MAX_CELLS:  # a cell takes at least one character, so none is omitted
                return of_stored(value)
            return [of_stored(value), f"(digest {codec.digest(value)[:8]})"]
        case {"url": str(url)} if value.keys() == {"url"} and url.startswith("data:image/"):
            return f"(image {codec.digest(url)[:8]})"
        case {"url": str(url), "media_type": str()} if url.startswith("data:"):
            return {**value, "url": f"(file {codec.digest(url)[:8]})"}
        case {"$type": "bytes", "base64": str(data)} if len(data) > _LONGEST_BASE64:
            return f"(bytes {codec.digest(value)[:8]})"
        case dict():
            return {name: _without_binary(item) for name, item in cast("dict[str, object]", value).items()}
        case list():
            return [_without_binary(item) for item in cast("list[object]", value)]
        case _:
            return value
