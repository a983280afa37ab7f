"""The tokens and cost that a run's models reported. Replayed responses cost nothing, and are counted separately."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, compress
from operator import countOf

from agentbook.base.usage import Usage
from agentbook.history.calls import Call, Event
from agentbook.history.run_history import History
from agentbook.views import tables
from agentbook.views.timeline.run_timeline import Timeline
from agentbook.views.untrusted_text import visible
from agentbook.views.words import plural

_MOST_ROWS = 60


@dataclass(frozen=True, slots=True)
class RequestCosts:
    """The usage of a group of model requests. An amount is None if no model reported it.

    Attributes:
        name: the model, turn or run by which the requests are grouped.
        requests: the number of requests that were sent.
        replayed: the number of responses that were replayed from the journal instead.
        input: tokens sent.
        output: tokens received.
        cost: the price, in the provider's currency.
        other: any other reported amounts, by name.
        interrupted: the number of further requests that failed, were stopped, or may have been in flight when a
            process died. They report no usage, but the provider may bill them.
    """

    name: str
    requests: int = 0
    replayed: int = 0
    input: float | None = None
    output: float | None = None
    cost: float | None = None
    other: dict[str, float] = field(default_factory=dict[str, float])
    interrupted: int = 0

    def __add__(self, more: RequestCosts) -> RequestCosts:
        usage = _usage_in(self) + _usage_in(more)
        return RequestCosts(
            self.name,
            requests=self.requests + more.requests,
            replayed=self.replayed + more.replayed,
            input=usage.input,
            output=usage.output,
            cost=usage.cost,
            other=usage.reported,
            interrupted=self.interrupted + more.interrupted,
        )


@dataclass(frozen=True, slots=True, repr=False)
class Costs:
    """The usage of a run and its sub-agents. Displays as a table in a notebook, and as text with ``print``.

    Attributes:
        by_turn: the usage of each turn, or of each request in a workflow, including those of sub-agents.
        by_run: the usage of each run. `book.costs()` fills this instead of `by_turn`.

    Example:
        >>> run.costs().total.output
        36
    """

    run: str
    total: RequestCosts
    by_model: tuple[RequestCosts, ...]
    by_turn: tuple[RequestCosts, ...]
    by_run: tuple[RequestCosts, ...] = ()

    def __str__(self) -> str:
        shown = (tables.text(*table, numbers=True) for table in self._tables())
        return "\n\n".join([f"{self.run} · {_in_words(self.total)}", *shown])

    def __repr__(self) -> str:
        return f"<costs of {self.run}: {_in_words(self.total)}>"

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        shown = ""
        if self.by_run or self.by_turn:
            shown = "".join(tables.table(*table, numbers=True) for table in self._tables(self.total))
        return {"text/html": tables.framed(self.run, _in_words(self.total), shown), "text/plain": str(self)}

    def _tables(self, *footer: RequestCosts) -> Iterator[tuple[list[str], list[list[str]]]]:
        yield self._table("model", _shortened(self.by_model))
        if self.by_run:
            yield self._table("run", [*_shortened(self.by_run), *footer])
        else:
            yield self._table("turn", [*_shortened(self.by_turn), *footer])

    def _table(self, title: str, rows: Sequence[RequestCosts]) -> tuple[list[str], list[list[str]]]:
        """Return the headings and cells of a table. It has a column only for the amounts that the total has."""
        total = self.total
        has_tokens = total.input is not None or total.output is not None
        shown = [True, True, True, total.interrupted, has_tokens, has_tokens, total.cost is not None]

        def cells(row: RequestCosts) -> list[str]:
            amounts = map(_amount, (row.requests, row.replayed, row.interrupted, row.input, row.output))
            other = (_amount(row.other.get(name)) for name in total.other)
            return [*compress((row.name, *amounts, _money(row.cost)), shown), *other]

        headings = (title, "requests", "replayed", "interrupted", "tokens in", "tokens out", "cost")
        return [*compress(headings, shown), *total.other], list(map(cells, rows))


def costs(timeline: Timeline) -> Costs:
    """Return the costs of a run and its sub-agents."""
    entries = list(_entries(timeline, ""))
    models = _by_name(replace(spent, name=model) for model, _, spent in entries)
    turns = _by_name(replace(spent, name=turn) for _, turn, spent in entries)
    return Costs(timeline.head.run, sum(models, RequestCosts("total")), models, turns)


def _by_name(parts: Iterable[RequestCosts]) -> tuple[RequestCosts, ...]:
    sums: dict[str, RequestCosts] = {}
    for spent in parts:
        sums[spent.name] = sums.get(spent.name, RequestCosts(spent.name)) + spent
    return tuple(sums.values())


def summed(runs: Sequence[tuple[str, Costs]]) -> Costs:
    """Add up the costs of several runs, each given with its title."""
    models = _by_name(chain.from_iterable(run.by_model for _, run in runs))
    by_run = tuple(replace(run.total, name=visible(title)) for title, run in runs)
    return Costs(plural(len(runs), "run"), sum(by_run, RequestCosts("total")), models, (), by_run)


def _entries(timeline: Timeline, under: str) -> Iterator[tuple[str, str, RequestCosts]]:
    in_flight = Counter(_in_flight(timeline.history))
    children = dict(timeline.children)
    for call in timeline.history.calls:
        title = f"{under}turn {call.turn}"
        if call.child in children:
            yield from _entries(children.pop(call.child), f"{title} · {visible(call.name)} · ")
        if call.step is not None and not call.own_position.startswith(f"{call.turn}."):
            title = under + visible(call.own_position)
        for event in call.events:
            spent = _costs_of(event, call)
            if spent is not None:
                yield visible(event.name), title, spent
        if call.kind == "model":
            replays = countOf(call.origins.values(), "from the journal")
            yield visible(call.name), title, RequestCosts("", replayed=replays, interrupted=in_flight[call])


def _in_flight(history: History) -> Iterator[Call]:
    """Yield each call that may have been in flight, without a record, when its process was lost.

    A request writes no intent, so the evidence is that it is the first call of the successor.
    """
    is_held = False
    losses = 0
    for event in history.events:
        if event.hidden:
            continue
        if event.record.kind == "claim":
            if is_held:
                losses += 1
            is_held = True
        elif event.record.kind in ("commit", "pause", "stopped"):
            is_held = False
            losses = 0
        elif event.call is not None and event.of != "input":
            yield from [event.call] * losses
            losses = 0


def _costs_of(event: Event, call: Call) -> RequestCosts | None:
    usage = event.usage
    if event.is_reply and (usage is None or call.source):
        return RequestCosts("", replayed=1)
    if usage is not None:
        other = {visible(name, 40): amount for name, amount in usage.other.items()}
        requests = int(event.is_reply)
        return RequestCosts("", requests, input=usage.input, output=usage.output, cost=usage.cost, other=other)
    if call.kind == "model" and event.kind in ("failed", "stopped"):
        return RequestCosts("", interrupted=1)
    return None


def _usage_in(line: RequestCosts) -> Usage:
    return Usage(input=line.input, output=line.output, cost=line.cost, reported=line.other)


def _in_words(total: RequestCosts) -> str:
    pieces = [plural(total.requests, "model request")]
    if total.interrupted:
        pieces.append(f"up to {total.interrupted:,} more interrupted or failed, with unknown usage")
    if total.replayed:
        pieces.append(f"{plural(total.replayed, 'response')} replayed at no cost")
    if total.input is not None or total.output is not None:
        pieces.append(f"{_amount(total.input)} tokens in, {_amount(total.output)} out")
    if total.cost is not None:
        pieces.append(f"cost {_money(total.cost)}")
    has_usage = total.other or any(amount is not None for amount in (total.input, total.output, total.cost))
    if total.requests and not has_usage:
        pieces.append("the model reports no usage")
    return " · ".join(pieces)


def _amount(amount: float | None) -> str:
    if amount is None:
        return "–"
    if float(amount).is_integer():
        return f"{amount:,.0f}"
    return f"{amount:,.2f}"


def _money(amount: float | None) -> str:
    if amount is None:
        return "–"
    if 0 < amount < 0.0001:
        return "< 0.0001"
    return f"{amount:,.4f}"


def _shortened(spent: Sequence[RequestCosts]) -> list[RequestCosts]:
    if len(spent) <= _MOST_ROWS:
        return list(spent)
    half = _MOST_ROWS // 2
    middle = sum(spent[half:-half], RequestCosts(f"… {len(spent) - 2 * half:,} more …"))
    return [*spent[:half], middle, *spent[-half:]]
