"""A book's metrics, for Prometheus and OpenTelemetry (docs/operations/monitoring.md).

All values come from the store, so they describe the whole book, and every process reports the same. A record is stored
once, so a replay adds nothing to the counters. A reading processes only the unfinished runs and the new records.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import NamedTuple, get_args

from pydantic import BaseModel, ValidationError

from agentbook.base.errors import AgentbookError, JournalError, JournalUnavailable
from agentbook.base.notices import notify
from agentbook.book.monitoring.diagnosis import COUNTED
from agentbook.book.runtime.core import Core
from agentbook.durable.journal.fenced_writer import TAKEOVER
from agentbook.durable.journal.records import decode, model_in, paid_usage
from agentbook.durable.runs.consumer import SERVER_ERRORS
from agentbook.durable.runs.drivers import waits_unannounced
from agentbook.durable.runs.liveness import Holder, ask_holder
from agentbook.durable.runs.pending import pending_in
from agentbook.durable.runs.pending_items import ASKING, WaitingKind
from agentbook.durable.runs.run_index import RunIndex
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.refusals import PublishError, Stored
from agentbook.jetstream.client.streams import DEAD, JOURNAL, MEMO
from agentbook.jetstream.replica_health import FaultKind, ReplicaFault, replica_faults

log = logging.getLogger(__name__)

_READ_SECONDS = 8.0  # below Prometheus's default scrape timeout
_COUNT_SECONDS = 2.0
_FIRST_RECORDS = 10_000
_MAX_MODELS = 50
_BATCH = 32


class Metric(NamedTuple):
    name: str
    description: str
    labels: tuple[str, ...] = ()
    unit: str = ""
    is_counter: bool = False


RUNS_BY_STATUS = Metric("agentbook.runs", "Stored runs, without sub-agents.", ("status",))
HALTS = Metric("agentbook.halts", "Runs that need an operator.", ("reason",))
WAITS = Metric("agentbook.waits", "Runs with an open question or approval.", ("kind",))
WAIT_AGE = Metric("agentbook.oldest_wait", "Age of the oldest question, approval or halt.", ("kind",), "s")
TASK_AGE = Metric("agentbook.oldest_task", "Age of the oldest task that no worker is executing.", unit="s")
DEAD_LETTERS = Metric("agentbook.dead_letters", "Messages that no engine could process.")
DEGRADED = Metric("agentbook.degraded_streams", "Streams with a faulty replica, or no leader.", ("reason", "server"))
TOKENS = Metric("agentbook.tokens", "Tokens that models reported.", ("model", "type"), is_counter=True)
COST = Metric("agentbook.cost", "Cost that models reported, in their currency.", ("model",), is_counter=True)
TAKEOVERS = Metric("agentbook.takeovers", "Turns that another holder continued after an interruption.", is_counter=True)

METRICS = (RUNS_BY_STATUS, HALTS, WAITS, WAIT_AGE, TASK_AGE, DEAD_LETTERS, DEGRADED, TOKENS, COST, TAKEOVERS)

Reading = dict[Metric, dict[tuple[str, ...], float]]
"""The values of each metric, by the values of its labels."""


class _Totals(BaseModel):
    """The counters up to journal sequence `upto`. They are stored with the memos, so a restart does not reset them."""

    upto: int
    takeovers: int = 0
    models: dict[str, dict[str, float]] = {}

    def add(self, stored: Stored) -> None:
        self.upto = stored.seq
        self.takeovers += TAKEOVER.encode() in stored.block
        record = decode(stored.data, stored.seq)
        usage = paid_usage(record)
        if usage is None:
            return
        model = model_in(record) or "other"
        if model not in self.models and len(self.models) >= _MAX_MODELS:
            model = "other"
        totals = self.models.setdefault(model, {})
        unsplit = usage.tokens if usage.input is None and usage.output is None else None
        amounts = {"input": usage.input, "output": usage.output, "other": unsplit, "cost": usage.cost}
        for name, amount in amounts.items():
            if amount is not None:
                totals[name] = totals.get(name, 0) + max(amount, 0)


@dataclass(slots=True)
class _OpenRun:
    """An unfinished run. `since` has the time of its oldest pending item of each kind, once that is read."""

    snapshot: RunSnapshot
    seq: int
    saved: str
    since: dict[str, str] | None = None

    @property
    def needs_reading(self) -> bool:
        may_have_call_in_flight = self.snapshot.unknown_steps and not self.since
        return self.since is None or may_have_call_in_flight or waits_unannounced(self.snapshot)


class MetricsReader:
    """Reads the metrics of a book. Use it on the service loop."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._lock = asyncio.Lock()
        self._statuses = Counter[str]()
        self._open: dict[str, _OpenRun] = {}

    async def read(self) -> Reading:
        """Return all metrics, or raise `JournalUnavailable`. After a timeout, the next reading continues the work."""
        faults = asyncio.create_task(replica_faults(self._connection))  # concurrently, because it mostly waits
        try:
            async with asyncio.timeout(_READ_SECONDS), self._lock:
                now = await self._connection.read_clock()
                await self._read_snapshots()
                reading = await self._counters() | await self._gauges(now)
                return reading | _degraded(await faults)
        except (TimeoutError, *SERVER_ERRORS) as error:
            cause = str(error) or f"the server did not deliver them within {_READ_SECONDS:g} s"
            raise JournalUnavailable(f"Cannot read the book's metrics: {cause}") from error
        finally:
            faults.cancel()
            await asyncio.gather(faults, return_exceptions=True)

    async def _read_snapshots(self) -> None:
        index = await RunIndex.read(self._connection)
        statuses = index.counts()
        runs: dict[str, _OpenRun] = {}
        for entry in await index.unfinished():
            snapshot = entry.snapshot
            known = self._open.get(entry.run)
            if snapshot is None:
                statuses["unreadable"] += 1
            elif known is not None and known.seq == entry.seq:
                runs[entry.run] = known
            elif snapshot.parent is None:
                runs[entry.run] = _OpenRun(snapshot.model_copy(update={"input": None}), entry.seq, entry.time)
        self._statuses = statuses
        self._open = runs

    async def _gauges(self, now: datetime) -> Reading:
        def age(since: str | None) -> float:
            if since is None:
                return 0
            return max(0, (now - datetime.fromisoformat(since)).total_seconds())

        unread = [run for run in self._open.values() if run.needs_reading]
        for start in range(0, len(unread), _BATCH):
            await asyncio.gather(*map(self._read_pending, unread[start : start + _BATCH]))
        kinds: list[str] = [kind for kind in get_args(WaitingKind) if kind != "key"]  # `pending_in` omits it
        pending = [run.since for run in self._open.values() if run.since]
        times: dict[str, list[str]] = {}
        for kind in kinds:
            times[kind] = [since[kind] for since in pending if kind in since]
        statuses = self._statuses
        return {
            RUNS_BY_STATUS: {(status,): statuses[status] for status in COUNTED},
            HALTS: {(kind,): len(times[kind]) + statuses[kind] for kind in kinds if kind not in ASKING},
            WAITS: {(kind,): len(times[kind]) for kind in ASKING},
            WAIT_AGE: {(kind,): age(min(times[kind], default=None)) for kind in kinds},
            TASK_AGE: {(): age(await self._oldest_task())},
            DEAD_LETTERS: {(): (await self._connection.state(DEAD))["messages"]},
        }

    async def _read_pending(self, run: _OpenRun) -> None:
        items = [item for item in await pending_in(self._connection, run.snapshot) if not item.repeats_original]
        run.since = {item.kind: item.since for item in sorted(items, key=lambda item: item.since, reverse=True)}

    async def _oldest_task(self) -> str | None:
        """Return when the oldest run without a holder was dispatched. The queue cannot tell that a holder has died."""
        due = [run for run in self._open.values() if run.snapshot.dispatchable]
        due = [run for run in due if run.snapshot.step.status == "running"]  # in the order in which they were saved
        for start in range(0, len(due), _BATCH):
            batch = due[start : start + _BATCH]
            asking = (ask_holder(self._connection, run.snapshot.run, run.snapshot.step_name) for run in batch)
            for run, holder in zip(batch, await asyncio.gather(*asking), strict=True):
                if not isinstance(holder, Holder):
                    return run.saved
        return None

    async def _counters(self) -> Reading:
        connection = self._connection
        subject = self._connection.names.memo("$book", "metrics")
        state = await self._connection.state(JOURNAL)
        totals = _Totals(upto=max(0, state["last_seq"] - _FIRST_RECORDS))
        memo = await connection.last(MEMO, subject)
        if memo is not None:
            with suppress(ValidationError):
                totals = _Totals.model_validate_json(memo.data)
        deadline = time.monotonic() + _COUNT_SECONDS
        async for stored in connection.read(JOURNAL, connection.names.journal("*", "*"), start=totals.upto + 1):
            with suppress(JournalError):  # a damaged record must not block the count
                totals.add(stored)
            if time.monotonic() > deadline:
                break
        if memo is None or memo.data != totals.model_dump_json().encode():
            # If this write fails or is overwritten by an older one, the next reading counts those records again.
            with suppress(PublishError):
                await connection.publish(subject, totals.model_dump_json().encode(), timeout=1.0)
        reading: Reading = {TOKENS: {}, COST: {}, TAKEOVERS: {(): totals.takeovers}}
        for model, amounts in totals.models.items():
            for name, amount in amounts.items():
                if name == "cost":
                    reading[COST][(model,)] = amount
                else:
                    reading[TOKENS][model, name] = amount
        return reading


def _degraded(faults: list[ReplicaFault]) -> Reading:
    streams: dict[tuple[str, ...], float] = {(kind, ""): 0 for kind in get_args(FaultKind)}
    for fault in faults:
        streams[fault.kind, fault.server] = len(fault.streams)
    return {DEGRADED: streams}


def report_to_opentelemetry(core: Core) -> None:
    """Register the metrics with the global meter provider. If they cannot be read, nothing is reported."""
    from opentelemetry.metrics import Observation, get_meter

    reader = MetricsReader(core.connection)
    reading: Reading = {}

    def observe(metric: Metric, _: object) -> list[Observation]:
        if metric not in reading:  # a collection asks for each metric once, and all share one reading
            reading.clear()
            try:
                if not core.service.closing:
                    reading.update(core.service.call(reader.read))
            except AgentbookError as error:
                notify(log, str(error))
            reading.update({other: {} for other in METRICS if other not in reading})
        values = reading.pop(metric).items()
        return [Observation(value, dict(zip(metric.labels, labels, strict=True))) for labels, value in values]

    # The SDK ignores a second instrument of the same name in one meter, and a process may open several books.
    meter = get_meter("agentbook", attributes={"agentbook.book": core.id})
    for metric in METRICS:
        create = meter.create_observable_counter if metric.is_counter else meter.create_observable_gauge
        create(metric.name, [partial(observe, metric)], metric.unit, metric.description)
