"""Fill a book quickly with copies of real runs, and count the messages that an operation reads."""

import asyncio
import json
import re
from contextlib import contextmanager
from datetime import datetime, timedelta

from agentbook.durable.journal.records import timestamp
from agentbook.jetstream.client import reading
from agentbook.jetstream.client.streams import JOURNAL, RUNS
from support.deadlines import DEADLINE

_IN_FLIGHT = 200
_SEQUENCE = re.compile(rb'("(?:accepted_seq|journal_seq|head|prev|intent|intent_seq|of)":)(\d+)')


def copy_runs(book, run_ids, copies, *, journals=True):
    """Store `copies` copies of each ended run, and return their ids. Nothing else may write in the meantime.

    Copy N of ``refund-a`` is ``refund-a-N``, and the last copy started a second before its original. Ids are replaced
    as text, so choose distinctive ones. Copies have no events, sub-agents or large values, and fail an audit.
    """
    return book.core.call(_copy_runs, run_ids, copies, journals)


async def _copy_runs(connection, run_ids, copies, journals):
    names = connection.names
    snapshots = {run: await connection.last(RUNS, names.run(run)) for run in run_ids}
    records = {run: [] for run in run_ids}
    if journals:
        for run in run_ids:
            records[run] = [stored async for stored in connection.read(JOURNAL, names.journal(run, "*"))]
    last_seq = (await connection.info(JOURNAL))["state"]["last_seq"]
    ids = []
    messages = []
    for number in range(copies):
        for run in run_ids:
            copy = f"{run}-{number}"
            moved = {stored.seq: seq for seq, stored in enumerate(records[run], last_seq + 1)}
            last_seq += len(moved)
            snapshot = _started_earlier(snapshots[run], copies - number)
            messages += [_copied(stored, run, copy, moved) for stored in (*records[run], snapshot)]
            ids.append(copy)
        if len(messages) >= _IN_FLIGHT or number == copies - 1:
            await asyncio.gather(*(connection.publish(*message, timeout=DEADLINE) for message in messages))
            messages.clear()
    return ids


def _started_earlier(snapshot, seconds):
    fields = json.loads(snapshot.data)
    created = datetime.fromisoformat(fields["created"]) - timedelta(seconds=seconds)
    fields["created"] = timestamp(created)
    return snapshot._replace(data=json.dumps(fields, separators=(",", ":")).encode())


def _copied(stored, run, copy, moved):
    def renumber(found):
        seq = int(found[2])
        return b"%s%d" % (found[1], moved.get(seq, seq))

    data = stored.data.replace(run.encode(), copy.encode())
    return stored.subject.replace(run, copy), _SEQUENCE.sub(renumber, data)


@contextmanager
def messages_read():
    """Yield a list that collects the subject of each message that this process reads from a stream."""
    subjects = []
    parse = reading._stored

    def counting(message):
        stored = parse(message)
        subjects.append(stored.subject)
        return stored

    reading._stored = counting
    try:
        yield subjects
    finally:
        reading._stored = parse
