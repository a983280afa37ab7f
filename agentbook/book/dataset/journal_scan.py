"""Read the journals of many runs in one pass over the stream (internals/storage.md, Reading many journals).

The runs' records are interleaved, so each run is buffered until it has as many records as the server has counted.
Whatever the pass does not complete is read afterwards by subject, as a single run is.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from agentbook.base.ids import root_of
from agentbook.book.runtime.services import Runtime
from agentbook.durable.journal.reader import read_stored
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.refusals import Stored
from agentbook.jetstream.client.streams import JOURNAL

BUFFER_BYTES = 32 * 1024 * 1024
"""The limit on the records that wait for the rest of their runs."""

_RECORDS_PER_READ = 50
"""Reading one run by subject takes about as long as passing over this many records."""


@dataclass(slots=True, eq=False)
class JournalTree:
    """The journals of a run and of its sub-agents.

    Attributes:
        first: a sequence at or before the first record. `last` is an estimate of the last one.
        count: the number of records when the scan began.
    """

    root: str
    first: int = 1
    last: int = 1
    count: int = 0
    subjects: list[str] = field(default_factory=list[str])


class _Buffer:
    """The records of the runs that the pass has not completed yet."""

    def __init__(self) -> None:
        self.size = 0
        self._messages: dict[JournalTree, list[Stored]] = {}

    def add(self, tree: JournalTree, message: Stored) -> bool:
        """Add a record, and return True if it completes its run."""
        messages = self._messages.setdefault(tree, [])
        messages.append(message)
        self.size += len(message.data)
        return len(messages) == tree.count

    def take(self, tree: JournalTree) -> list[Stored]:
        messages = self._messages.pop(tree)
        self.size -= sum(len(message.data) for message in messages)
        return messages

    def evict_oldest(self) -> JournalTree:
        tree = next(iter(self._messages))
        self.take(tree)
        return tree


class JournalScan:
    """Reads the runs that exist at its creation. Only requests use the service loop, so heartbeats are not delayed."""

    def __init__(self, runtime: Runtime) -> None:
        self._call = runtime.service.call
        self._connection = runtime.connection
        # The end comes first: a run that grows in between then stays incomplete, and is read by subject.
        self._end = self._call(self._connection.state, JOURNAL)["last_seq"]
        counts = self._call(self._connection.subjects, JOURNAL, self._connection.names.journal("*", "*"))
        self._trees: dict[str, JournalTree] = {}
        for subject, count in counts.items():
            root = root_of(subject.split(".")[-2])
            tree = self._trees.setdefault(root, JournalTree(root))
            tree.subjects.append(subject)
            tree.count += count

    def locate(self, run: RunSnapshot) -> JournalTree | None:
        """Return the journals of a root run, or None if it has no records."""
        tree = self._trees.get(run.run)
        if tree is not None:
            tree.first = run.step.head or 1
            tree.last = run.step.accepted_seq or self._end
        return tree

    def read(self, trees: Collection[JournalTree]) -> Iterator[tuple[JournalTree, list[Stored] | None]]:
        """Yield each run once, with its records. None means that the caller must use `read_alone`, which may fail."""
        remaining = dict.fromkeys(trees)
        for tree, messages in self._one_pass(_worth_a_pass(trees)):
            del remaining[tree]
            yield tree, messages
        for tree in remaining:
            yield tree, None

    def read_alone(self, tree: JournalTree) -> list[Stored]:
        messages: list[Stored] = []
        for subject in tree.subjects:
            messages += self._call(read_stored, self._connection, subject)
        return messages

    def _one_pass(self, trees: list[JournalTree]) -> Iterator[tuple[JournalTree, list[Stored]]]:
        if not trees:
            return
        awaited: dict[str, JournalTree] = {}
        for tree in trees:
            awaited.update(dict.fromkeys(tree.subjects, tree))

        def forget(tree: JournalTree) -> None:
            for subject in tree.subjects:
                del awaited[subject]

        buffer = _Buffer()
        for message in self._messages(trees[0].first):
            tree = awaited.get(message.subject)
            if tree is None:
                continue
            if buffer.add(tree, message):
                forget(tree)
                yield tree, buffer.take(tree)
            while buffer.size > BUFFER_BYTES:
                forget(buffer.evict_oldest())
            if not awaited:
                return

    def _messages(self, start: int) -> Iterator[Stored]:
        while start <= self._end:
            page = self._call(self._connection.page, JOURNAL, start)
            if not page:
                return
            yield from [message for message in page if message.seq <= self._end]
            start = page[-1].seq + 1


def _worth_a_pass(trees: Collection[JournalTree]) -> list[JournalTree]:
    """Sort runs by their first records, and omit the oldest ones if it is cheaper to read them by subject."""
    ordered = sorted(trees, key=lambda tree: tree.first)
    end = max((tree.last for tree in trees), default=0)
    costs = [omitted * _RECORDS_PER_READ + end - tree.first for omitted, tree in enumerate(ordered)]
    costs.append(len(ordered) * _RECORDS_PER_READ)
    return ordered[costs.index(min(costs)) :]
