"""The steps of one invocation of an agent loop: how they are named, and how they reach the run."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, cast

from agentbook.adapters import as_steps
from agentbook.adapters.as_steps import SAFE, named_step
from agentbook.adapters.calls import AdapterCall, digest, on_loop, returning
from agentbook.adapters.waits import UserWaits
from agentbook.base.errors import ToolError
from agentbook.book.waiting.enclosing_runs import EnteredBlock
from agentbook.durable.calls.call_policy import CallPolicy
from agentbook.durable.calls.named.step_functions import StepCall
from agentbook.durable.calls.named.workflow_runtime import WorkflowRuntime
from agentbook.durable.calls.provenance import Provenance
from agentbook.durable.calls.step_roles import WithRole
from agentbook.durable.journal.approval_requests import CallToApprove
from agentbook.durable.journal.block_steps import REJECTED
from agentbook.durable.journal.records import Answer, Role
from agentbook.durable.journal.redaction import LocalRedactor

type Work[T] = Callable[[], Awaitable[T]]


class StepNames:
    """Gives each step of a session its name in the journal, such as ``clerk/refund-2r1.1·2``. The names are stored.

    Attributes:
        scope: the prefix of all names (``clerk/``). It is final once the invocation has begun.
        retries: how many replies of each turn a retry has discarded (``r1``).
    """

    def __init__(self, scope: str) -> None:
        self.scope = scope
        self.retries: Counter[int] = Counter()
        self._taken: Counter[str] = Counter()

    def label(self, turn: int) -> str:
        return as_steps.turn_label(turn, self.retries[turn])

    def place(self, turn: int, position: int | str | None = None) -> str:
        """Return the suffix of a step name: ``2`` for turn 2, or ``2.1`` for the first tool call of that turn."""
        if position is None:
            return self.label(turn)
        return f"{self.label(turn)}.{position}"

    def of_call(self, call: AdapterCall) -> str:
        """Return the name of a call's step, without its scope and its number."""
        return call.step or f"{call.name}-{self.place(call.turn, call.position)}"

    def of_rejection(self, call: AdapterCall) -> str:
        """Return the name of the step that notes a rejected call. It lacks the tool's name, which may be invented."""
        return f"{REJECTED}-{self.place(call.turn, call.position)}"

    def numbered(self, what: str, number: int) -> str:
        if number == 1:
            return self.scope + what
        return f"{self.scope}{what}·{number}"

    def peek(self, what: str, *, skip: int = 0) -> str:
        """Return the full name that the next step called `what` will have, or the one `skip` steps after it."""
        return self.numbered(what, self._taken[what] + 1 + skip)

    def peek_call(self, call: AdapterCall) -> str:
        return self.peek(self.of_call(call))

    def take(self, what: str) -> str:
        """Return the full name of the next step called `what`, and count that step."""
        self._taken[what] += 1
        return self.numbered(what, self._taken[what])

    def local(self, name: str) -> str:
        """Return a full name without the scope."""
        return name.removeprefix(self.scope)

    def owns(self, name: str) -> bool:
        """Return whether a step belongs to this invocation, or to an agent that is nested in it."""
        if self.scope:
            return name.startswith(self.scope)
        return not name.startswith(f"{as_steps.OWN}·")


class SessionSteps:
    """Makes a session's steps and questions in its run.

    The run of a block lives on the book's event loop, and the library's code on its caller's. Each step
    therefore goes to the run's loop, and its function comes back to `loop`.

    Attributes:
        block: the block through which the caller holds the run; None on a worker.
        loop: the event loop that opened the session.
        replied_seq: the sequence of the last reply that an earlier execution recorded. The model has seen the errors
            before it, so a replay raises them again instead of retrying.
        has_failed: True if a step has raised an error other than `ToolError` since the latest reply.
    """

    def __init__(
        self, run: WorkflowRuntime, block: EnteredBlock | None, redactor: LocalRedactor, waits: UserWaits
    ) -> None:
        self.run = run
        self.block = block
        self.redactor = redactor
        self.names = StepNames(run.services.prefix)
        self.loop = asyncio.get_running_loop()
        self.replied_seq = 0
        self.has_failed = False
        self._waits = waits
        self._in_flight: dict[asyncio.Task[Any], asyncio.Event] = {}
        self._closed = False

    async def perform(
        self,
        name: str,
        work: WithRole[[], Any],
        policy: CallPolicy = SAFE,
        *,
        recorded: Mapping[str, object] | None = None,
        **fields: Any,
    ) -> Any:
        """Run the step with the full name `name`. Replay matches it by that alone, ignoring its arguments.

        Args:
            recorded: further fields of a safe step's record.
            fields: further fields of its `StepCall`.
        """
        bound = replace(work, function=on_loop(self.loop, work.function), role=self._with_code(work.role, policy))
        fields.setdefault("pinned_before", self.replied_seq)
        call = named_step(name, digest(name), bound)._replace(policy=policy, **fields)
        try:
            _, value = await self.perform_call(lambda: call, recorded)
        except Exception as error:  # not a cancellation, which delivers no outcome
            self.has_failed = not isinstance(error, ToolError)
            raise
        return value

    def _with_code(self, role: Role, policy: CallPolicy) -> Role:
        code = self.run.journal.services.code
        if code is None or role.kind not in ("model", "tool"):
            return role
        if role.kind == "model":
            recorded = code.for_model()
        else:
            recorded = code.for_tool(role.name, read_only=policy.read_only, cache=policy.cache)
        return role.model_copy(update={"code": recorded})

    async def perform_call(
        self, make: Callable[[], StepCall], recorded: Mapping[str, object] | None = None
    ) -> tuple[str, object]:
        """Run the step that `make` builds on the run's loop. Return its name in the journal, and its value."""

        async def perform() -> tuple[str, object]:
            call = self.run.match(make())
            if recorded:
                call = call.with_metadata(**recorded)
            return call.name, await self.run.runner.perform(call)

        task = cast("asyncio.Task[Any]", asyncio.current_task())
        if self._closed:
            raise asyncio.CancelledError
        cancellations = task.cancelling()
        self._in_flight[task] = asyncio.Event()
        try:
            return await self.on_run_loop(perform)
        finally:
            self._in_flight.pop(task).set()
            if task.cancelling() > cancellations:
                raise asyncio.CancelledError  # an unsafe step ran to its end meanwhile

    async def safe_step[T](self, name: str, work: Work[T], operation: str, made_by: Provenance | None = None) -> T:
        """Run the next internal step called `name`. The arguments are as for `AgentSession.step`."""
        name = self.names.take(name)
        if self.run.checks.ended and name not in self.run.facts.steps:
            return await work()  # it cannot change an ended run, and must not keep the caller from its answer
        role = Role(kind="internal", name=operation)
        return cast("T", await self.perform(name, WithRole(work, role), made_by=made_by))

    async def record[T](self, name: str, value: T) -> T:
        return await self.safe_step(name, returning(value), operation="")

    async def ask(self, id_: str, prompt: str | CallToApprove, schema: object) -> Answer:
        """Wait for the answer to a question. If the caller holds the run, prompt its user meanwhile."""
        ask = partial(self.run.waits.ask, id_, prompt, schema, raw=True)
        if self.block is None:
            return cast("Answer", await ask())
        return cast("Answer", await self._waits.wait(self.block.handle, id_, partial(self.on_run_loop, ask)))

    async def is_new_try(self, name: str, pinned_before: int) -> bool:
        """Return whether a failed step would run again, instead of raising its recorded error."""
        since = self.run.execution.since
        return not self.run.checks.ended and self.run.facts.error_of_same_try(name, since, pinned_before) is None

    async def on_run_loop[**P, T](self, method: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T:
        with self.redactor.activated():
            if self.block is not None:
                # Not detached: tools use what the caller holds open, such as the connection to an MCP server.
                return await self.block.make(partial(method, *args, **kwargs), can_detach=False)
            return await method(*args, **kwargs)

    async def run_loop(self) -> asyncio.AbstractEventLoop:
        """Return the event loop to which the run's connection belongs."""

        async def running() -> asyncio.AbstractEventLoop:
            return asyncio.get_running_loop()

        return await self.on_run_loop(running)

    async def close(self) -> None:
        """Start no further step, cancel the safe ones in flight, and wait for the unsafe ones."""
        self._closed = True
        in_flight = dict(self._in_flight)
        for task in in_flight:
            task.cancel()
        for ended in in_flight.values():
            await ended.wait()
