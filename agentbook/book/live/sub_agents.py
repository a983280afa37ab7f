"""Reads the sub-agents of a displayed run. They are polled, because a run can have thousands of them."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from agentbook.base.errors import JournalError
from agentbook.book.reading.live_facts import facts
from agentbook.book.runtime.core import Core
from agentbook.durable.journal.records import TERMINAL, Record, decode
from agentbook.durable.runs import storage
from agentbook.history.run_history import History
from agentbook.jetstream.client.streams import JOURNAL
from agentbook.views.run_facts import RunFacts
from agentbook.views.timeline.run_timeline import Timeline, TimelineBuilder

log = logging.getLogger(__name__)


@dataclass
class _SubAgent:
    builder: TimelineBuilder = field(default_factory=lambda: TimelineBuilder(History()))
    facts: RunFacts = field(default_factory=RunFacts)
    root_status: str = ""


class SubAgents:
    """The sub-agents of one run, at every depth."""

    def __init__(self, core: Core, add: Callable[[History, Record], None]) -> None:
        self._add = add
        self._core = core
        self._known: dict[str, _SubAgent] = {}

    async def read(self, history: History, root_status: str) -> None:
        """Read the new records of each sub-agent below `history` that may have some."""
        for run in dict.fromkeys(call.child for call in history.calls if call.child):
            if run not in self._known:
                self._known[run] = _SubAgent()
            agent = self._known[run]
            # A rollback of the root also writes to sub-agents that have ended.
            if agent.facts.status in TERMINAL and agent.root_status == root_status:
                continue
            try:
                await self._read_one(run, agent)
            except JournalError as error:
                log.debug("sub-agent %s: could not be read, will retry: %s", run, error)
                return
            await self.read(agent.builder.history, root_status)
            agent.root_status = root_status

    def timeline(self, run: str, *, no_holder: bool) -> Timeline | None:
        """Return a sub-agent's timeline. It is executed by the holder of its root, so `no_holder` is the root's."""
        agent = self._known.get(run)
        if agent is None or agent.facts.status is None:
            return None
        return agent.builder.build(replace(agent.facts, no_holder=no_holder))

    async def _read_one(self, run: str, agent: _SubAgent) -> None:
        connection = self._core.connection
        versioned = await storage.load(connection, run)
        if versioned is None:
            return
        history = agent.builder.history
        start = next(reversed(history.records), 0) + 1
        async for stored in connection.read(JOURNAL, connection.names.journal(run, "*"), start=start):
            with storage.unless_unreadable(run):
                self._add(history, decode(stored.data, stored.seq))
        agent.facts = facts(self._core, versioned.snapshot, RunFacts())
