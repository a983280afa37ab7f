"""Export and load runs as JSON Lines, and provide the views that live and loaded runs share."""

from __future__ import annotations

import asyncio
import base64
import hashlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from operator import countOf
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, cast

from pydantic import JsonValue
from pydantic_core import from_json, to_json

from agentbook import views
from agentbook.base import codec
from agentbook.base.errors import ConfigError, JournalError, RunNotFound
from agentbook.base.file_writing import FileKind
from agentbook.base.ids import FORMAT_VERSION, check_any_run_id, other_format, this_version
from agentbook.base.optional_libraries import require_pandas
from agentbook.base.state.values import Objects, StoredValue, Values, parts_of
from agentbook.base.text_decoding import json_lines
from agentbook.book.reading.live_display import LiveDisplay
from agentbook.book.reading.outcome import RunInfo, info_of
from agentbook.book.reading.recorded_state import RecordedState
from agentbook.durable.journal import state_store
from agentbook.durable.journal.check import CheckReport, check, combined
from agentbook.durable.journal.payloads import fetch_values, filled_from, references
from agentbook.durable.journal.reader import read_journal
from agentbook.durable.journal.records import RECORD_KINDS, Commit, Record, decode
from agentbook.durable.journal.state_fold import state_fold, stored_values_in
from agentbook.durable.runs import storage
from agentbook.durable.runs.children import children_in
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.durable.runs.status_words import STOPPED, is_stopped
from agentbook.history.calls import Call
from agentbook.history.run_history import History
from agentbook.history.story import call_tree
from agentbook.jetstream.client.connection import Connection

if TYPE_CHECKING:
    import pandas as pd

    from agentbook.views.call_list import CallList
    from agentbook.views.chat.display import Chat
    from agentbook.views.chat.types import Ask, InputStatus
    from agentbook.views.costs import Costs
    from agentbook.views.graph.formats import Direction, Graph
    from agentbook.views.read_only_card import ReadOnlyCard
    from agentbook.views.run_facts import RunFacts
    from agentbook.views.timeline.run_timeline import Timeline

Json = dict[str, object]

EXPORTED_RUN = FileKind("an exported run", r'\{"agentbook":\d+,"run":', is_private=True)

COLUMNS = (
    "seq",
    "record",
    "at",
    "run",
    "step",
    "iteration",
    "attempt",
    "position",
    "kind",
    "name",
    "declared",
    "ms",
    "tokens",
    "replayed",
    "process",
    "claim",
    "worker",
    "key",
    "value",
)

_COPY_AGAIN = "Copy the file again, or export the run again."

_INTEGERS = ("iteration", "attempt", "tokens", "replayed", "process")
_VALUES = ("output", "error", "action", "reason")
"""For a record that belongs to no call, the column `value` shows the first of these fields that is set."""


class Whole(NamedTuple):
    """All the data of one run. `blobs` holds its large values by digest, and in a file also those of its state."""

    snapshot: RunSnapshot
    records: list[Record]
    blobs: dict[str, bytes]


async def read_tree(connection: Connection, run: str) -> list[Whole]:
    """Read a run, followed by those of its sub-agents, at any depth, that still exist."""
    tree = [await _read_whole(connection, run)]
    for parent in tree:  # it grows as it is read
        for child in children_in(parent.records):
            with suppress(RunNotFound):
                tree.append(await _read_whole(connection, child))
    return tree


async def _read_whole(connection: Connection, run: str) -> Whole:
    snapshot = (await storage.require(connection, run)).snapshot
    records = await read_journal(connection, run, snapshot.step_name)
    blobs: dict[str, bytes] = {}
    for record in records:
        blobs |= await fetch_values(connection, record)
    return Whole(await storage.with_input(connection, snapshot), records, blobs)


async def read_tree_with_state(connection: Connection, run: str) -> list[Whole]:
    """Like `read_tree`, and add the objects of every state of the tree to the root's `blobs`."""
    tree = await read_tree(connection, run)
    blobs = tree[0].blobs
    for listing in _listings(tree):
        blobs[listing] = await state_store.fetch(connection, listing)
    blobs |= await state_store.fetch_values(connection, _stored_values(tree, blobs.__getitem__))
    return tree


def _listings(tree: Iterable[Whole]) -> set[str]:
    return {run.snapshot.initial_state for run in tree if run.snapshot.initial_state is not None}


def _stored_values(tree: Sequence[Whole], read: Callable[[str], bytes]) -> list[StoredValue]:
    values = list(stored_values_in(record for run in tree for record in run.records))
    for listing in sorted(_listings(tree)):
        values += state_store.values_of(read(listing)).values()
    return values


async def exported(connection: Connection, run: str) -> bytes:
    """Return the content of a file for `load`."""
    return await asyncio.to_thread(_as_lines, await read_tree_with_state(connection, run))


def _as_lines(tree: Sequence[Whole]) -> bytes:
    lines: list[object] = []
    for number, (snapshot, records, blobs) in enumerate(tree, 1):
        header = {"agentbook": FORMAT_VERSION, "run": snapshot.run, "writer": this_version()}
        # For `_is_truncated`. A closing line would do too, but earlier versions would refuse the file.
        rest = {"last_seq": records[-1].seq if records else None, "later_runs": len(tree) - number}
        lines.append(header | rest | {"snapshot": snapshot.model_dump(mode="json")})
        lines += [{"blob": digest, "data": base64.b64encode(data).decode()} for digest, data in blobs.items()]
        lines += [{"seq": record.seq, "record": from_json(record.encode())} for record in records]
    return b"".join(to_json(line) + b"\n" for line in lines)


class Readable(LiveDisplay, ABC):
    """The views of a run, shared by `Run` and `LoadedRun`."""

    id: str

    def __repr__(self) -> str:
        return f"<Run {self.id}>"

    def _repr_mimebundle_(self, **_: object) -> dict[str, object]:
        return dict(self.timeline._repr_mimebundle_())  # pyright: ignore[reportPrivateUsage] - IPython's name for it

    @property
    def timeline(self) -> Timeline:
        """A table of the calls of the run and its sub-agents, showing which process executed or replayed each."""
        return self._own_timeline().adopt(self._timeline_of)

    def _own_timeline(self) -> Timeline:
        records = self.journal()
        return views.run_timeline.build(records, self._facts(records))

    @property
    def chat(self) -> Chat:
        """The run's conversation, with its calls, queued inputs and open questions."""
        inputs, asks = self._beside()
        return views.transcript.build(*self._to_show(), inputs, asks, self._timeline_to_show)

    def _read_only_card(self) -> ReadOnlyCard:
        return self._card_of(*self._beside(), *self._to_show())

    def _card_of(
        self, inputs: Sequence[InputStatus], asks: Sequence[Ask], records: list[Record], facts: RunFacts
    ) -> ReadOnlyCard:
        def timeline_of(run: str) -> Timeline | None:
            child = self._child(run)
            return child and child._exported_timeline()

        timeline = views.run_timeline.build(records, facts.exported()).adopt(timeline_of)
        return views.read_only_card.ReadOnlyCard(timeline, inputs, asks)

    def _exported_timeline(self) -> Timeline:
        records, facts = self._to_show()
        return views.run_timeline.build(records, facts.exported())

    def _timeline_to_show(self, run: str) -> Timeline | None:
        child = self._child(run)
        if child is None:
            return None
        return views.run_timeline.build(*child._to_show())

    def calls(self) -> CallList:
        """Return the model calls, tool calls, steps, questions, sleeps and inputs of the run and of its sub-agents.

        Example:
            >>> run.calls().find("refund").output
            'refunded'
            >>> durations = run.calls().to_frame().groupby("name")["ms"].sum()
        """

        def history_of(run: str) -> History | None:
            child = self._child(run)
            return child and child._history()

        return views.call_list.CallList(self.id, call_tree(self._history(), history_of))

    def _history(self) -> History:
        records, facts = self._to_show()
        return History(records, is_exported=facts.is_exported)

    @property
    def state(self) -> RecordedState:
        """The variables and files of the run, as its last recorded call has left them.

        Example:
            >>> dict(run.state)
            {}
        """
        records = self.journal()
        return self._recorded_state(state_fold(records).values if records else self._initial_values())

    def state_at(self, call: str | int | Call) -> RecordedState:
        """Return the variables and files as a call has left them. A fork after that call starts with them.

        Args:
            call: One of `calls`, or its position, key or name. It may be a sub-agent's.

        Raises:
            UsageError: No call matches, or several do.
        """
        found = self.calls().find(call)
        run = self if found.run == self.id else self._child(found.run)
        assert run is not None, "its calls were read"
        return self._recorded_state(
            state_fold(record for record in run.journal() if record.seq <= found.seqs[-1]).values
        )

    @abstractmethod
    def _initial_values(self) -> Values:
        """Return the state of a run that has no journal yet."""

    @abstractmethod
    def _recorded_state(self, values: Values) -> RecordedState:
        """Return some values of the run, with the means to load them."""

    def graph(self, *, folded: bool | None = None, direction: Direction = "TB") -> Graph:
        """Return the graph of the calls that the run and its sub-agents made.

        Args:
            folded: Draw one node for each tool or step name, instead of each call. None folds above 40 nodes.
            direction: ``TB`` (top to bottom), ``LR``, ``BT`` or ``RL``.

        Raises:
            ConfigError: The direction is invalid.

        Example:
            >>> "flowchart LR" in run.graph(direction="LR").to_mermaid()
            True
        """
        return views.run_graph.of_run(self.timeline, folded, direction)

    def costs(self) -> Costs:
        """Return the tokens, and the costs where known, that the models of the run and its sub-agents reported.

        Example:
            >>> run.costs().total.output
            36
        """
        return views.costs.costs(self.timeline)

    def frame(self, *, children: bool = False) -> pd.DataFrame:
        """Return the records as a pandas DataFrame with one row per record, indexed by `seq`.

        Besides the record's own fields, the columns are `record`
        (its number within the run), `position`, `declared` (safe or unsafe), `ms` (the call's duration), `tokens`,
        `replayed` (by how many later processes), `process` (numbered from 1, and empty for an operator's record),
        `worker`, `key` and `value` (the record's response, input, output, error or action).

        Args:
            children: Include the records of sub-agents, which have their own `run`.

        Raises:
            MissingExtra: pandas is not installed.

        Example:
            >>> durations = run.frame().groupby("name")["ms"].sum()
        """
        timelines = list(self.timeline.tree()) if children else [self._own_timeline()]
        return frame(timelines)

    def _timeline_of(self, run: str) -> Timeline | None:
        child = self._child(run)
        if child is None:
            return None
        return child._own_timeline()

    @abstractmethod
    def _child(self, run: str) -> Readable | None:
        """Return a sub-agent's run, or None if it is unavailable."""

    def _beside(self) -> tuple[Sequence[InputStatus], Sequence[Ask]]:
        return (), ()

    @abstractmethod
    def journal(self) -> list[Record]:
        """Return all records in order."""

    @abstractmethod
    def _to_show(self) -> tuple[list[Record], RunFacts]:
        """Return the records, with the large values that a chat displays loaded, and the run's `RunFacts`."""

    @abstractmethod
    def _facts(self, records: list[Record]) -> RunFacts:
        """Return the state that views need in addition to the records."""


class LoadedRun(Readable):
    """A run loaded from a file by `agentbook.load`. It can be inspected and audited without a server.

    Attributes:
        snapshot: The run's state at the time of the export.
        below: The runs of its sub-agents at any depth, by id.
    """

    def __init__(self, whole: Whole, below: Mapping[str, LoadedRun] | None = None) -> None:
        self.snapshot, self._records, self._blobs = whole
        self.id = self.snapshot.run
        self.below: Mapping[str, LoadedRun] = below if below is not None else {}

    @property
    def status(self) -> str:
        """The run's status when it was exported."""
        return self.snapshot.shown.status

    @property
    def info(self) -> RunInfo:
        """A summary of the run."""
        return info_of(self.snapshot)

    def journal(self, from_seq: int = 1) -> list[Record]:
        """Return the records in order, starting at `from_seq`."""
        return [record for record in self._records if record.seq >= from_seq]

    def filled(self) -> list[Record]:
        """Return the records with their large values loaded."""
        return [filled_from(self._blobs, record) for record in self._records]

    def output(self, *, plain: bool = False, trusted: bool = False) -> object:
        """Return the run's result. Raises `JournalError` if the run had not completed.

        Args:
            plain: As for `Run.wait`.
            trusted: Let the classes that the file names run their validators and special methods. By default, an object
                that needs them is returned as plain data. It also lifts the limit on a value's expansion. Use this only
                for your own files.
        """
        state = STOPPED if is_stopped(self.snapshot) else self.status
        if state != "completed":
            raise JournalError(f"Run {self.id} has no output: it was {state} when it was exported.")
        read = codec.plain if plain else codec.decode
        if trusted:
            return read(self._output())
        with codec.untrusted():
            return read(self._output())

    def check(self) -> CheckReport:
        """Audit the journals of the run and its sub-agents. The report is truthy if every invariant holds."""
        return combined(self._audits())

    def _audits(self) -> list[tuple[CheckReport, list[Record]]]:
        records = self.filled()
        report = check(records, turns=self.snapshot.step.commits, settled=self.status == "completed")
        audits = [(report, records)]
        for child in children_in(records):
            if child in self.below:
                audits += self.below[child]._audits()
        return audits

    def _output(self) -> JsonValue:
        step = self.snapshot.step
        if step.accepted_seq is None:
            return step.output
        for record in self._records:
            if isinstance(record, Commit) and record.seq == step.accepted_seq:
                return filled_from(self._blobs, record).output
        raise JournalError(f"The final commit of run {self.id} (record {step.accepted_seq}) is missing.")

    def _initial_values(self) -> Values:
        listing = self.snapshot.initial_state
        return {} if listing is None else state_store.values_of(self.state_object(listing))

    def _recorded_state(self, values: Values) -> RecordedState:
        return RecordedState(values, self.state_objects, is_trusted=False)

    def state_object(self, digest: str) -> bytes:
        """Return a serialized part of the run's state. Raises `JournalError` if the file lacks it."""
        if digest not in self._blobs:
            raise JournalError(
                f"The file of run {self.id} is truncated: it lacks a value of the run's state. {_COPY_AGAIN}"
            )
        return self._blobs[digest]

    def state_objects(self, values: Iterable[StoredValue]) -> Objects:
        """Return all objects of some values. Raises `JournalError` if one is missing or malformed."""
        objects: dict[str, bytes] = {}
        for value in values:
            root = objects[value.sha256] = self.state_object(value.sha256)
            objects |= {part: self.state_object(part) for part in parts_of(value, root)}
        return objects

    def _to_show(self) -> tuple[list[Record], RunFacts]:
        records = self.filled()
        return records, self._facts(records)

    def _child(self, run: str) -> LoadedRun | None:
        return self.below.get(run)

    def _facts(self, records: list[Record]) -> RunFacts:
        return views.run_facts.facts_of(self.snapshot).exported()


def load(path: str | Path) -> LoadedRun:
    """Load a run from a file that `Run.export` wrote.

    Raises:
        FormatVersion: The file has a format that this version of agentbook cannot read.
        JournalError: The file is not an exported run, or is truncated or corrupt.

    Example:
        >>> import agentbook
        >>> run = agentbook.load("order-42.jsonl")
        >>> bool(run.check())
        True
    """
    runs: list[Whole] = []
    header: Json = {}
    for number, line in _lines(Path(path).expanduser()):
        if "agentbook" not in line and not runs:
            break
        if line.get("agentbook", FORMAT_VERSION) != FORMAT_VERSION:
            raise other_format(str(path), line["agentbook"], line.get("writer"))
        try:
            _add_line(runs, line)
        except (ConfigError, ValueError) as error:
            raise JournalError(f"{path}, line {number}: {error}") from None
        if "agentbook" in line:
            header = line
    if not runs:
        raise JournalError(f"{path} is not an exported run: its first line is not a header.")
    if _is_truncated(header, runs[-1]):
        raise JournalError(f"{path} is truncated: its last lines are missing. {_COPY_AGAIN}")
    missing: set[str] = set()
    for run in runs:
        for record in run.records:
            try:
                missing |= references(record).keys() - run.blobs.keys()
                if not missing:
                    filled_from(run.blobs, record)
            except (KeyError, TypeError, ValueError):
                raise JournalError(f"{path}: a large value of record {record.seq} is malformed.") from None
    if missing:
        raise JournalError(f"{path} is truncated: it lacks {len(missing)} large values. {_COPY_AGAIN}")
    root = loaded(runs)
    # Otherwise a file could name an object that it lacks, and a fork would get that from another run of the book.
    root.state_objects(_stored_values(runs, root.state_object))
    return root


def _is_truncated(last_header: Json, last_run: Whole) -> bool:
    """Return True if the last header of a file announces more than follows it. Older headers announce nothing."""
    if last_header.get("later_runs"):
        return True
    last_seq = last_header.get("last_seq")
    return last_seq is not None and all(record.seq != last_seq for record in last_run.records)


def _add_line(runs: list[Whole], line: Json) -> None:
    match line:
        case {"agentbook": _, "snapshot": fields}:
            snapshot = RunSnapshot.model_validate(fields)
            check_any_run_id(snapshot.run)
            runs.append(Whole(snapshot, [], {}))
        case {"blob": str(digest), "data": str(text)} if runs:
            data = base64.b64decode(text)
            if hashlib.sha256(data).hexdigest() != digest:
                raise ValueError(f"the large value {digest} is damaged")
            runs[-1].blobs[digest] = data
        case {"seq": int(seq), "record": fields} if runs:
            runs[-1].records.append(decode(to_json(fields), seq))
        case _:
            raise ValueError("neither a record nor a large value")


def loaded(tree: Sequence[Whole]) -> LoadedRun:
    below: dict[str, LoadedRun] = {}
    for run in tree[1:]:  # the root has the objects of the state
        below[run.snapshot.run] = LoadedRun(run._replace(blobs=tree[0].blobs | run.blobs), below)
    return LoadedRun(tree[0], below)


def _lines(path: Path) -> Iterator[tuple[int, Json]]:
    for number, line in json_lines(path):
        if line.startswith("<!doctype html>"):
            raise JournalError(
                f"{path} is a page for a browser, and cannot be loaded. Export the run as {path.stem}.jsonl."
            )
        try:
            parsed = from_json(line)
        except ValueError:
            raise JournalError(
                f"{path}, line {number}: not JSON. The file is truncated, was reformatted, or is not an exported "
                f"run. {_COPY_AGAIN}"
            ) from None
        if not isinstance(parsed, dict):
            raise JournalError(f"{path}, line {number}: not a JSON object")
        yield number, cast("Json", parsed)


def frame(timelines: Sequence[Timeline]) -> pd.DataFrame:
    require_pandas("run.frame()")
    import pandas as pd

    rows = [row for timeline in timelines for row in _rows(timeline)]
    table = pd.DataFrame(rows, columns=list(COLUMNS)).set_index("seq")
    table["at"] = pd.to_datetime(table["at"], utc=True)
    for column in _INTEGERS:
        table[column] = table[column].astype("Int64")
    table["ms"] = table["ms"].astype("float64")
    table["kind"] = pd.Categorical(table["kind"], categories=list(RECORD_KINDS))
    table["declared"] = pd.Categorical(table["declared"], categories=["safe", "unsafe"])
    return table


def _rows(timeline: Timeline) -> Iterator[dict[str, object]]:
    history = timeline.history
    for event in history.events:
        record = event.record
        process = history.process_of(event.claim)
        values = (getattr(record, field) for field in _VALUES if field in record.model_fields_set)
        row: dict[str, object] = {
            "seq": record.seq,
            "record": history.number_of(record.seq),
            "at": record.at,
            "run": record.run,
            "step": record.step,
            "iteration": record.iteration,
            "attempt": record.attempt,
            "position": None,
            "kind": record.kind,
            "name": event.name or getattr(record, "name", None),
            "declared": event.replay,
            "ms": event.ms,
            "tokens": event.usage.whole_tokens if event.usage else None,
            "replayed": 0,
            "process": None,
            "claim": event.claim,
            "worker": None,
            "key": None,
            "value": next(values, None),
        }
        if process is not None:
            row.update(process=process.number, worker=process.worker)
        call = event.call
        if call is not None:
            row["value"] = event.error or event.value
            if not event.hidden:
                row["position"] = call.position
            if call.end is event:
                row["replayed"] = countOf(call.origins.values(), "from the journal")
            if event.of == "tool" and event.kind == "started":
                row["key"] = call.key
        yield row
