"""A plain run on a real server, its holders one after the other, and what really happened outside its journal."""

import asyncio
from contextlib import contextmanager

from agentbook.base import failpoints
from agentbook.blocks.runtime import BlockRuntime
from agentbook.durable.calls.named.workflow_context import WorkflowContext
from agentbook.durable.calls.named.workflow_runtime import WorkflowRuntime
from agentbook.durable.calls.replay.code_tasks import active_task, tracked_task
from agentbook.durable.calls.run_services import RunServices
from agentbook.durable.journal.records import StepAttempt, StepError, StepValue
from support.journal_steps import Step

RUNTIMES = {"in_place": BlockRuntime, "pauses": WorkflowRuntime}


class Dies(BaseException):
    """The process of a holder dies here."""


@contextmanager
def dies_at(failpoint, subject=None, nth=1):
    """What reaches a failpoint (None: any) for the nth time dies there; nothing of it is recorded any more."""
    left = nth

    def hook(reached):
        nonlocal left
        if failpoint in (None, reached.name) and subject in (None, reached.subject):
            left -= 1
            if left == 0:
                raise Dies

    failpoints.set_hook(hook)
    try:
        yield
    finally:
        failpoints.set_hook(None)


class Work:
    """Counts its start, then returns or raises. What it holds does not tell it from other work of its name."""

    def __init__(self, starts, name, result, entered=None, go=None):
        self.starts, self.name, self.result, self.entered, self.go = starts, name, result, entered, go
        self.__qualname__ = f"Work.{name}"

    async def __call__(self, *args, **kwargs):
        self.starts.append(self.name)
        if self.entered is not None:
            self.entered.set()
            await self.go.wait()
        if isinstance(self.result, BaseException):
            raise self.result
        return self.name if self.result is None else self.result


class Cells:
    """A held run as cells use it: each call is that of a cell of its own, which runs from its top."""

    def __init__(self, run):
        self.run = run

    def __getattr__(self, name):
        block = self.run._runtime.new_try()
        block.left = True  # nothing follows the call, so the next cell may retry it
        active_task.set(block.root)
        return getattr(self.run, name)


class Runs:
    """One run and its holders.

    Attributes:
        starts: the names of the functions that really started, in order.
    """

    def __init__(self, connection):
        self.step = Step(connection)
        self.id = self.step.run
        self.starts = []
        self.dispatch = 0
        self.run = None
        self.journal = None

    async def holder(self, waiting="in_place", iteration=0, attempt=1, **more):
        """A new holder, as after a death: a claim of the next dispatch."""
        active_task.set(None)
        asyncio.get_running_loop().set_task_factory(tracked_task)
        self.dispatch += 1
        self.journal = await self.step.open(
            iteration, attempt, dispatch=self.dispatch, worker=f"kernel {self.dispatch}"
        )
        run = WorkflowContext(RUNTIMES[waiting](self.journal, RunServices(**more)))
        self.run = Cells(run) if waiting == "in_place" else run
        return self.run

    def does(self, name, result=None):
        """An async function that counts its start, then returns or raises; the same work whatever comes of it."""
        return Work(self.starts, name, result)

    def held(self, name, entered, go, result=None):
        """The same, which goes on when it is let."""
        return Work(self.starts, name, result, entered, go)

    def key(self, name):
        return f"{self.id}.agent.@{name}"

    async def told(self, name):
        """What the journal holds of a step: start, value, or how it ended without one."""
        return [
            "start" if isinstance(record, StepAttempt) else "value" if isinstance(record, StepValue) else record.outcome
            for record in await self.step.records()
            if isinstance(record, StepAttempt | StepValue | StepError) and record.name == name
        ]


async def outcome(awaitable):
    """What it returns, or whatever it raises; not in a task: one that raises KeyboardInterrupt ends its loop."""
    try:
        return await awaitable
    except BaseException as raised:  # noqa: BLE001 - signals and deaths too
        return raised


def same(one, other):
    """True if code cannot tell two exceptions apart: it is given what is recorded of the one that was raised."""
    return type(one) is type(other) and str(one) == str(other) and vars(one) == vars(other)


async def until(condition):
    """Wait until something holds."""
    while not condition():  # noqa: ASYNC110 - of what a journal holds there is no event
        await asyncio.sleep(0.001)


async def cancelled(task):
    """Cancel a task; what it ends with."""
    task.cancel()
    (result,) = await asyncio.gather(task, return_exceptions=True)
    return result
