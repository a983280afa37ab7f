"""The suite that Pydantic AI ships for durable engines, with nothing declared limited, refused or broken."""

import asyncio
import itertools
import uuid

import pytest
from pydantic_ai.durable_exec import conformance
from support.delegation import calling_agent

import agentbook
from agentbook import Durable, Settings
from agentbook.durable.journal.records import StepAttempt, StepError, StepValue


class Engine:
    """Each recovery is another book's, which takes the run over. Units are read from the journal."""

    name = "agentbook"

    def __init__(self, *books):
        self.books = itertools.cycle(books)
        self.asked, self.journals = {}, {}

    def durability(self):
        return Durable()

    async def run(self, agent, prompt):
        id_ = uuid.uuid4().hex
        self.asked[id_] = agent, prompt
        run, self.journals[id_] = await self._run(id_, id_, [])
        return run

    async def recover(self, run, *, after=None):
        records = self.journals[run.id]
        if after is None:
            return (await self._run(run.id, run.id, []))[0]
        kept = [each for each in records if each.name in run.units[:after]]
        return (await self._run(run.id, uuid.uuid4().hex, kept))[0]

    async def _run(self, id_, run_id, kept):
        agent, prompt = self.asked[id_]
        if kept:
            async with (book := next(self.books)).run(run_id):
                await asyncio.wrap_future(book.core.user.submit(copy(kept, book.core.block_runs.held[run_id])))
        book = next(self.books)
        # The suite attaches `Durable` before a run has its id, so its agent runs inside another one.
        async with book.run(run_id, takeover=True) as run, calling_agent(book, run_id):
            try:
                output = (await agent.run(prompt)).output
            except Exception as error:  # noqa: BLE001 - the suite judges it
                output = error
        records = [each for each in run.handle.journal() if isinstance(each, StepAttempt | StepValue | StepError)]
        units, failed = ([each.name for each in records if type(each) is kind] for kind in (StepValue, StepError))
        assert any("/model-" in name for name in units)
        return conformance.EngineRun(id_, output, units=units, failed=failed), records


async def copy(records, cell):
    for record in records:
        await (await cell.turn.journal()).writer.append(record)


class TestDurable(conformance.DurableEngineSuite):
    @pytest.fixture(scope="class")
    @staticmethod
    def engine(server):
        settings = Settings(namespace="conformance", dir=server.dir, server_grace=2.0, durability="process")
        with agentbook.open(settings=settings) as one, agentbook.open(settings=settings) as other:
            yield Engine(one, other)
