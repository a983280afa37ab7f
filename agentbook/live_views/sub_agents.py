"""Reads the sub-agents of a displayed run. They are polled, because a run can have thousands of them."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from agentbook.base.errors import AgentbookError
from agentbook.book.reading.live_facts import facts
from agentbook.book.runtime.core import Core
from agentbook.durable.journal.payloads import filled_to_show
from agentbook.durable.journal.records import TERMINAL, Record, SagaCompensated, decode
from agentbook.durable.runs import storage
from agentbook.history.run_history import History
from agentbook.jetstream.client.streams import JOURNAL
from agentbook.views.run_facts import RunFacts
from agentbook.views.timeline.run_timeline import Timeline, TimelineBuilder

log = logging.getLogger(__name__)


@dataclass
class _SubAgentTimeline:
    builder: TimelineBuilder = field(default_factory=lambda: TimelineBuilder(History()))
    facts: RunFacts = field(default_factory=RunFacts)
    timeline: Timeline | None = None  # as built since the last read
    read_at: object = None  # what its parent had recorded about it by then


class FollowedSubAgents:
    """The sub-agents of one run, at every depth.

    Attributes:
        records: how many records they have together.
    """

    def __init__(self, core: Core, add: Callable[[History, Record], None]) -> None:
        self.records = 0
        self._add = add
        self._core = core
        self._known: dict[str, _SubAgentTimeline] = {}

    async def read(self, history: History, root_status: str) -> None:
        """Read the new records of each sub-agent below `history` that may have some."""
        calls = {call.child: call for call in history.calls if call.child}
        compensated = {event.record.of for event in history.rollbacks if isinstance(event.record, SagaCompensated)}
        for run, call in calls.items():
            if run not in self._known:
                self._known[run] = _SubAgentTimeline()
            agent = self._known[run]
            # A sub-agent that has ended gets more records only if it is called again, or by a rollback.
            rollback = (root_status, compensated.isdisjoint(call.seqs)) if history.rollbacks else None
            read_at = call.events[-1].seq, rollback
            if agent.facts.status in TERMINAL and call.end and agent.read_at == read_at:
                continue
            try:
                await self._read_one(run, agent)
            except AgentbookError as error:
                log.debug("sub-agent %s: could not be read, will retry: %s", run, error)
                return
            await self.read(agent.builder.history, root_status)
            agent.read_at = read_at

    def timeline(self, run: str, *, no_holder: bool) -> Timeline | None:
        """Return a sub-agent's timeline. It is executed by the holder of its root, so `no_holder` is the root's."""
        agent = self._known.get(run)
        if agent is None or agent.facts.status is None:
            return None
        built = agent.timeline
        if built is None or built.facts.no_holder != no_holder:
            built = agent.timeline = agent.builder.build(replace(agent.facts, no_holder=no_holder))
        return Timeline(built.head, built.history, built.facts)  # another thread may be reading the children of `built`

    async def _read_one(self, run: str, agent: _SubAgentTimeline) -> None:
        connection = self._core.connection
        versioned = await storage.load(connection, run)
        if versioned is None:
            return
        history = agent.builder.history
        agent.timeline = None
        start = next(reversed(history.records), 0) + 1
        async for stored in connection.read(JOURNAL, connection.names.journal(run, "*"), start=start):
            with storage.unless_unreadable(run):
                self._add(history, await filled_to_show(connection, decode(stored.data, stored.seq)))
                self.records += 1
        agent.facts = facts(self._core, versioned.snapshot, RunFacts())
