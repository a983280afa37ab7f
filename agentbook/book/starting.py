"""`book.start()` and `book.register()`: how a run begins, and which agents this book's worker works on."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, cast

from pydantic import JsonValue

from agentbook import codec, tracing
from agentbook.authoring import Agent, Handler, Runnable, StepSpec, SubAgent, Workflow, WorkflowFunction
from agentbook.book.loop_thread import refuse_on_our_loops
from agentbook.book.run import Run
from agentbook.errors import ConfigError, MissingExtra, ValueNotJournalable
from agentbook.ids import check_run_id, new_run_id
from agentbook.jetstream.connection import Connection
from agentbook.journal.records import timestamp_now
from agentbook.journal.redaction import Redactor
from agentbook.models.model import RemoteModel, answering
from agentbook.runs import control, storage
from agentbook.runs.control import start
from agentbook.runs.limits_and_retries import Budget
from agentbook.runs.snapshots import AGENT_STEP, RunSnapshot, StepSnapshot
from agentbook.runs.timers import now_of
from agentbook.worker.registry import registrations_of

if TYPE_CHECKING:
    from agentbook.book.book import Book

Startable = Runnable | Workflow
"""What can be started."""


class Serving:
    """What a book has for serving agents, handlers and workflows."""

    _registered: dict[str, object]

    def register(self, *what: Startable) -> None:
        """Let this book's worker work on the runs of these agents, handlers and workflows.

        Raises:
            ConfigError: something else; or a model's key is not set.
            MissingExtra: what a model needs is not installed.
        """
        book = self._open_book()
        for each in what:
            check_startable(each)
            prepare(each, book.redactor)
            for registration in registrations_of(each):
                if self._registered.get(registration.type) is not registration.task:
                    book.service.call(book.worker.register, registration)
                    self._registered[registration.type] = registration.task

    def _serves(self, what: Startable) -> bool:
        """True if this book's worker works on its runs."""
        return all(self._registered.get(each.type) is each.task for each in registrations_of(what))

    def renew(self, kind: str, *, begin: bool = False) -> None:
        """Work on the runs of an agent, handler or workflow with its newest definition in the notebook or script.

        If there is none there, it goes on with the one that is registered.

        Args:
            kind: its name.
            begin: even if this book leaves its runs to others so far.
        """
        refuse_on_our_loops("book.renew()")
        defined = [value for name, value in list(vars(sys.modules["__main__"]).items()) if not name.startswith("_")]
        for value in reversed(defined):
            if isinstance(value, Agent | Handler | Workflow | WorkflowFunction) and value.name == kind:
                newest = cast("Startable", value)
                if begin or any(each.type in self._registered for each in registrations_of(newest)):
                    self.register(newest)
                return
        if (known := self._registered.get(kind)) is not None:
            # Its models may have another key by now.
            prepare(cast("Startable", known), self._open_book().redactor)

    def unregister(self, *what: Startable) -> None:
        """Leave their runs to other processes from now on. What is in hand goes on; `register` takes them up again.

        Raises:
            ConfigError: something else.
        """
        book = self._open_book()
        for each in what:
            check_startable(each)
            for registration in registrations_of(each):
                book.service.call(book.worker.unregister, registration.type)
                self._registered.pop(registration.type, None)

    def _open_book(self) -> Book:
        book = cast("Book", self)
        book._check_open()  # pyright: ignore[reportPrivateUsage] - the book's own part
        return book


class Starting(Serving):
    """What a book has for starting runs."""

    def start(
        self,
        what: Startable,
        input: object = None,  # noqa: A002 - the field's word for it
        *,
        run_id: str | None = None,
        conversation: bool = False,
        saga: bool = False,
        budget: Budget | None = None,
        labels: dict[str, str] | None = None,
        title: str | None = None,
    ) -> Run:
        """Start a run, or attach to the one that has this id.

        With a `run_id` this is idempotent: the same id and input attach to the run, also
        after a crash of this process, and a run that has ended returns its recorded answer.

        Args:
            what: the agent, handler or workflow; it is registered with this book's worker.
            input: what it is given, an agent as its first message; any value that can be journaled.
            run_id: 1 to 64 letters, digits, '-' and '_'; None for a new one.
            conversation: an agent goes on after a final answer: it waits, without a worker, until somebody says
                something (`Run.follow_up`), and answers that with all that was said before.
            saga: an agent whose run is undone if it ends otherwise than completed: each call that was made, the latest
                first, by the `compensate` of its tool. An unsafe call that fails ends it; one of which nobody knows
                halts it.
            budget: what the run of an agent may spend on models, in place of what its agent may; to attach with a
                higher one raises it.
            labels: free text, to find it by.
            title: free text, for people.

        Raises:
            RunConflict: the id is taken by a run of another agent or input.
            RunEnded: the run of this id was purged.
            ValueNotJournalable: the input has no stored form.
            ConfigError: the id cannot be used.
        """
        book = self._open_book()
        with self._first(what, input, run_id, conversation, saga, budget, labels, title) as first:
            book.service.call(self._start, first)
        return Run(book, first.run)

    async def astart(
        self,
        what: Startable,
        input: object = None,  # noqa: A002 - as in `start`
        *,
        run_id: str | None = None,
        conversation: bool = False,
        saga: bool = False,
        budget: Budget | None = None,
        labels: dict[str, str] | None = None,
        title: str | None = None,
    ) -> Run:
        """Start a run as `start` does, without blocking the loop: for async code, and for many runs at once.

        Args and errors are those of `start`. Who is cancelled meanwhile leaves a run that begins all the same.

        Example:
            >>> async def answer(book, agent, question):
            ...     return await (await book.astart(agent, question))
            >>> async def answers(book, agent, questions):
            ...     return await asyncio.gather(*(answer(book, agent, each) for each in questions))
        """
        book = self._open_book()
        check_startable(what, conversation=conversation, saga=saga, budget=budget)
        if not self._serves(what):
            with suppress(ConfigError, MissingExtra):  # `_first` tells them, unless the run has ended
                await asyncio.to_thread(self.register, what)
        with self._first(what, input, run_id, conversation, saga, budget, labels, title) as first:
            # Shielded: cut between its two writes, the run would be there, and nobody would work on it.
            await asyncio.shield(asyncio.wrap_future(book.service.submit(self._start(first))))
        return Run(book, first.run)

    @contextmanager
    def _first(
        self,
        what: Startable,
        given: object,
        run_id: str | None,
        conversation: bool,
        saga: bool,
        budget: Budget | None,
        labels: dict[str, str] | None,
        title: str | None,
    ) -> Generator[RunSnapshot]:
        """What a run begins with, within the span of its start."""
        book = self._open_book()
        run = check_run_id(run_id) if run_id is not None else new_run_id()
        check_startable(what, conversation=conversation, saga=saga, budget=budget)
        # First of all, since it tells which keys must not be written, also in what follows.
        try:
            self.register(what)
        except (ConfigError, MissingExtra):
            # Its models cannot be asked; nor need they be, if the run has ended and only gives its answer again.
            if run_id is None or not book.service.call(has_ended, book.connection, run):
                raise
        encoded = book.redactor.value(codec.encode(given, "input"))
        named = {self._written("labels", name): self._written("labels", text) for name, text in (labels or {}).items()}
        called = None if title is None else self._written("title", title)
        traced: dict[str, tracing.Attribute] = {"agentbook.run": run}
        with tracing.span(f"start {what.name}", traced, book.redactor.text, kind=tracing.SpanKind.PRODUCER):
            yield first_snapshot(
                what,
                run,
                encoded,
                book=book.id,
                title=called,
                labels=named,
                trace=tracing.carried(),
                conversation=conversation,
                created=now_of(book.connection),
                saga=saga,
                budget=budget,
            )

    async def _start(self, first: RunSnapshot) -> None:
        book = self._open_book()
        run, created = await start(book.connection, first, book.redactor)
        if created:
            book.engine.keep(run)
            return
        if first.budget is not None:
            await control.allow(book.connection, first.run, first.budget, only_more=True)
        await control.resume(book.connection, first.run, code=first.code_of)

    def _written(self, field: str, text: object) -> str:
        """A text as it is written: without secrets, and only if UTF-8 can carry it."""
        if not isinstance(text, str):
            raise ConfigError(f"{field}: {text!r:.80} is no text")
        try:
            text.encode()
        except UnicodeEncodeError:
            raise ValueNotJournalable(field, "it holds half of a surrogate pair, which UTF-8 cannot carry") from None
        return self._open_book().redactor.text(text)


def check_startable(
    what: object, *, conversation: bool = False, saga: bool = False, budget: Budget | None = None
) -> None:
    """Refuse what cannot be started, or not in this way, with what to write.

    Raises:
        ConfigError: it is neither an agent, a handler nor a workflow; or is asked for what only agents are.
    """
    if not isinstance(what, Agent | Handler | Workflow | WorkflowFunction):
        raise ConfigError(
            f"{what!r} is neither an Agent, a handler nor a Workflow: write Agent('name', model=…, tools=[…]), "
            "or decorate an async function with @handler('name') or @workflow()"
        )
    if conversation and not isinstance(what, Agent):
        raise ConfigError("conversation=True is for an Agent: a handler waits by ctx.continue_(until_input=True)")
    if budget is not None and not isinstance(what, Agent):
        raise ConfigError(
            "budget= is for an Agent: give the agents of a workflow budgets of their own, Agent(…, budget=…)"
        )
    if saga and not isinstance(what, Agent):
        raise ConfigError(
            "saga=True is for an Agent: a workflow has sagas of its own, `async with run.saga() as saga:` around the "
            "steps that are undone together"
        )


def first_snapshot(
    what: Startable,
    run: str,
    given: JsonValue,
    *,
    book: str,
    title: str | None = None,
    labels: dict[str, str] | None = None,
    trace: str | None = None,
    conversation: bool = False,
    created: str | None = None,
    saga: bool = False,
    budget: Budget | None = None,
) -> RunSnapshot:
    """The snapshot that a run begins with.

    Args:
        run: its id.
        given: its input, encoded.
        book: the id of the book that starts it.
        created: this instant, by the clock by which it waits; the machine's, if left out.
    """
    match what:
        case Agent():
            kind, steps = "agent", {AGENT_STEP: _step(what)}
        case Handler():
            kind, steps = "handler", {"main": _step(what)}
        case WorkflowFunction():
            kind, steps = "workflow", {"main": _step(what)}
        case Workflow():
            kind = "steps"
            steps = {spec.name: _planned(spec) for spec in what.steps}
    return RunSnapshot(
        run=run, title=title, labels=labels or {}, what=kind, type=what.name, code=what.code, input=given,
        created=created or timestamp_now(), steps=steps, book=book, trace=trace, conversation=conversation,
        saga=saga, budget=budget,
    )  # fmt: skip


def _step(task: Runnable) -> StepSnapshot:
    return StepSnapshot(retry=task.retry, timeout=task.timeout, loop=task.loop)


def _planned(spec: StepSpec) -> StepSnapshot:
    later = bool(spec.after)
    return StepSnapshot(
        status="pending" if later else "running", dispatch=0 if later else 1, task=spec.task.name, code=spec.task.code,
        after=list(spec.after), retry=spec.retry, timeout=spec.timeout, loop=spec.loop,
    )  # fmt: skip


def prepare(what: Runnable | Workflow, redactor: Redactor) -> None:
    """Make sure that its models can be asked, and that their keys are written nowhere.

    Raises:
        MissingExtra, ConfigError: what one of them raises that cannot be; the text says what to install or set.
    """
    for agent in _agents(what):
        if isinstance(asked := answering(agent.model), RemoteModel):
            asked.check()
        if isinstance(agent.model, RemoteModel):
            for name, secret in agent.model.secrets().items():
                redactor.add(secret, name)


async def has_ended(connection: Connection, run: str) -> bool:
    """True if there is such a run, and it gives its answer without asking anybody."""
    existing = await storage.load(connection, run)
    return existing is not None and existing.snapshot.ended


def _agents(what: Runnable | Workflow) -> Iterator[Agent]:
    """The agents that take part, those below others too."""
    if isinstance(what, Workflow):
        for task in {spec.task.name: spec.task for spec in what.steps}.values():
            yield from _agents(task)
    elif isinstance(what, Agent):
        yield what
        for tool in what.tools:
            if isinstance(tool, SubAgent):
                yield from _agents(tool.agent)
