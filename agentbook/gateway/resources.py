"""The resources shared by the API and AG-UI: runs, inputs and journals. Callers check authorization.

Values arrive as JSON and leave through `codec.plain`, so no request can name a class.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Any, cast
from urllib.parse import quote

from fastapi.concurrency import run_in_threadpool
from pydantic import JsonValue

from agentbook.agents.authoring import WorkflowFunction
from agentbook.base import codec
from agentbook.base.codec import schemas
from agentbook.base.errors import InvalidInput, NotFound, RunNotFound
from agentbook.base.ids import check_any_run_id, root_of
from agentbook.base.typed_values import MistypedValue, read_value
from agentbook.book import Book, Input, Run
from agentbook.book.commands import operations
from agentbook.book.forks import forking
from agentbook.book.listings import RunList, listed
from agentbook.book.reading import outcome
from agentbook.book.reading.earlier_versions import with_earlier_versions
from agentbook.durable.journal.payloads import filled_to_show, unspilled
from agentbook.durable.journal.reader import read_journal
from agentbook.durable.runs import inputs, storage
from agentbook.durable.runs.budgets import Budget
from agentbook.durable.runs.filters import RunFilter
from agentbook.durable.runs.pending import list_pending, waiting_in
from agentbook.durable.runs.pending_items import AnswerName, PermittedAnswer, Waiting
from agentbook.gateway import bodies
from agentbook.gateway.bodies import InputState, JournalPage, Pending, RunPage, RunState
from agentbook.jetstream.client.connection import Connection
from agentbook.reuse.forks import ForkChange

_PAGE_BYTES = 8 * 1024 * 1024
_SETTLED_AT = {
    "question": "answers/{}",
    "approval": "approvals/{}",
    "halt": "resolutions/{}",
    "unknown": "resolutions/{}",
    "unreadable": "cancel",
}
_REQUESTS: dict[AnswerName, tuple[str, dict[str, Any]]] = {
    "approve": ("approvals/{}", {"approved": True}),
    "approve_for_run": ("approvals/{}", {"approved": True, "for_run": True}),
    "edit_arguments": ("approvals/{}", {"approved": True, "arguments": {}}),
    "pretend": ("approvals/{}", {"approved": True, "value": None}),
    "allow_effects": ("allowed-effects/{}", {}),
    "keep": ("approvals/{}", {"approved": False, "keep": True}),
    "deny": ("approvals/{}", {"approved": False}),
    "answer": ("answers/{}", {}),
    "happened": ("resolutions/{}", {"outcome": "happened"}),
    "did_not_happen": ("resolutions/{}", {"outcome": "did_not_happen"}),
    "failed": ("resolutions/{}", {"outcome": "failed"}),
    "raise": ("resume", {}),
    "resume": ("resume", {}),
    "retry": ("retry", {}),
    "stop": ("stop", {}),
    "cancel": ("cancel", {}),
}
"""The path below the run, and the body, of each answer that one request of the API can give."""


async def start(book: Book, request: bodies.StartRequest, *, is_message: bool = False) -> bool:
    """Start a run as `Book.start` does. Return False if it already existed.

    Args:
        is_message: The input is a chat's message, which stays text unless a workflow declares another type.
    """
    run_input = request.input
    flow = book.core.worker.known.registered.get(request.agent)
    if isinstance(run_input, str) and (request.typed or is_message):
        schema = await run_in_threadpool(flow.input_schema) if isinstance(flow, WorkflowFunction) else None
        if request.typed or not schemas.takes_text(schemas.alternatives(schema)):
            run_input = _typed_input(run_input, schema)
    if isinstance(flow, WorkflowFunction):
        run_input = await run_in_threadpool(flow.input_from_json, run_input)
    run = await book.astart(
        request.agent,
        run_input,
        run_id=request.run_id,
        conversation=request.conversation,
        saga=request.saga,
        budget=_budget(request.budget),
        labels=request.labels,
        title=request.title,
    )
    return run.is_new


def _typed_input(text: str, schema: JsonValue) -> JsonValue:
    bodies.check_values(text.encode())
    try:
        return read_value(text, schema, name="input", keeps_quotes=bool(schema), in_words=True)
    except MistypedValue as error:
        raise InvalidInput(str(error)) from None


async def check_agent(book: Book, agent: str, run: str) -> None:
    """Raise `NotFound` unless `run` is a run of `agent`, or this gateway could start one."""
    existing = await book.core.acall(storage.load, run)
    if existing is None or existing.snapshot.shown_type != agent:
        await book.core.service.acall(book.core.definitions.by_name(agent))


async def fork(book: Book, run: str, request: bodies.ForkRequest) -> bool:
    """Start a fork as `Run.fork` does. Return False if it already existed."""
    options = {name: getattr(request, name) for name in request.model_fields_set - {"agent", "budget"}}
    change = ForkChange(**options, code=request.agent, budget=_budget(request.budget))
    result = await execute(book, run, forking.fork, change, elsewhere=True)
    _, is_new = result.value
    return is_new


def _budget(limits: bodies.BudgetLimits | None) -> Budget | None:
    if limits is None:
        return None
    values = limits.model_dump(exclude_none=True)
    return Budget(**values) if values else None


async def handle(book: Book, run: str) -> Run:
    """Return a run's handle. Raise `RunNotFound` if the run is unknown or purged."""
    await book.core.acall(_load, run)
    return Run(book, run)


async def execute[**P, T](
    book: Book, run: str, command: operations.Command[P, T], *args: P.args, **kwargs: P.kwargs
) -> T:
    await handle(book, run)
    return await book.core.service.acall(command(book.core, run, *args, **kwargs))


async def _load(connection: Connection, run: str) -> storage.Versioned:
    current = await storage.load(connection, check_any_run_id(run))
    if current is None:
        raise RunNotFound(f"Run {run!r} not found in this book")
    if current.snapshot.status == "purged":
        raise RunNotFound(f"Run {run!r} not found in this book: it was purged")
    return current


async def state(book: Book, run: str, wait: float = 0.0) -> RunState:
    """Return a run once it has ended or needs a decision, or after `wait` seconds."""
    return await book.core.acall(_state, check_any_run_id(run), wait)


async def _state(connection: Connection, run: str, wait: float) -> RunState:
    if wait:
        with suppress(TimeoutError):
            await asyncio.wait_for(outcome.until_done_or_asking(connection, run), wait)
    current = await _load(connection, run)
    shown = await inputs.effective_snapshot(connection, current.snapshot)
    output = None
    if outcome.resting(current.snapshot) and await outcome.is_idle(connection, current.snapshot):
        output = await outcome.newest_answer(connection, current.snapshot, codec.plain)
    elif outcome.resting(current.snapshot) and await _load(connection, run) != current:
        return await _state(connection, run, 0)  # the run has woken meanwhile
    elif shown.status == "completed":
        output = await storage.output_of(connection, shown, codec.plain)
    info = await outcome.info_now(connection, shown)
    run_input = codec.plain(await unspilled(connection, run, shown.input))
    pending_items: list[Pending] = []
    if not shown.ended:
        waiting = [item async for item in waiting_in(connection, current.snapshot)]
        pending_items = [_pending(item) for item in await with_earlier_versions(connection, waiting)]
    return RunState(
        **_summary(info),
        revision=current.seq,
        conversation=shown.conversation,
        step=bodies.StepState(name=shown.step_name, **dict(shown.step)),
        input=run_input,
        output=output,
        pending=pending_items,
    )


def _summary(info: outcome.RunInfo) -> dict[str, Any]:
    return asdict(info) | {"run_id": info.id, "labels": dict(info.labels)}


async def runs(book: Book, wanted: RunFilter, limit: int, after: str | None, only: str | None) -> RunPage:
    """Return the page of runs that follows the cursor `after`. If `only` is a run id, all other runs are excluded."""
    if after is not None:
        created, _, run = after.partition("_")
        wanted = replace(wanted, after=(created, run))
    if only is None:
        found = await book.core.acall(listed, wanted, limit)
    else:
        found = await book.core.service.acall(_listed_alone(book, only, wanted))
    page = [bodies.RunSummary(**_summary(info)) for info in found]
    if not found.truncated:
        return RunPage(runs=page, next=None)
    last = page[-1]
    return RunPage(runs=page, next=f"{last.created}_{last.run_id}")


async def _listed_alone(book: Book, run: str, wanted: RunFilter) -> RunList:
    current = await storage.load(book.core.connection, run)
    if current is None or not wanted.matches(current.snapshot):
        return RunList()
    info = await outcome.info_now(book.core.connection, current.snapshot)
    if wanted.words and info.status_text not in wanted.words:
        return RunList()
    return RunList([info])


async def pending(book: Book, only: str | None = None) -> list[Pending]:
    """Return the questions, approvals and halts that need a decision. If `only` is a run id, return only that run's."""
    found = await book.core.acall(list_pending)
    found = [item for item in found if only in (None, item.run) and item.kind != "key"]
    return [_pending(item) for item in await book.core.acall(with_earlier_versions, found)]


def _pending(waiting: Waiting) -> Pending:
    return Pending(
        kind=waiting.kind,
        run_id=waiting.run,
        subject=waiting.subject,
        path=_path(waiting, _SETTLED_AT.get(waiting.kind, "resume")),
        answers=[_pending_answer(waiting, answer) for answer in waiting.answers],
        name=waiting.name,
        since=waiting.since,
        until=waiting.until or None,
        prompt=waiting.prompt,
        schema=waiting.schema,
        cause=waiting.cause,
        tool=waiting.tool,
        input=codec.plain(cast("Any", waiting.input)),
        key=waiting.key,
        parameters=waiting.parameters,
        runs_code=waiting.runs_code,
        unknown=[_pending(call) for call in waiting.unknown],
    )


def _pending_answer(waiting: Waiting, answer: PermittedAnswer) -> bodies.PendingAnswer:
    request = _REQUESTS.get(answer.name)
    if answer.name == "retry" and waiting.in_doubt is not None:
        request = "retry", {"step": waiting.in_doubt.id}
    return bodies.PendingAnswer(
        name=answer.name,
        label=answer.label,
        is_default=answer.is_default,
        may_repeat=answer.may_repeat,
        path=_path(waiting, request[0]) if request else None,
        body=request[1] if request else {},
    )


def _path(waiting: Waiting, where: str) -> str:
    subject = quote(waiting.subject, safe="")
    return f"/runs/{root_of(waiting.run)}/{where.format(subject)}"


async def submit(book: Book, run: str, step: str | None, sent: bodies.InputRequest, by: str) -> tuple[InputState, bool]:
    """Queue an input, and return ``(state, created)``. A repeated request id returns the original input's state."""
    result = await execute(book, run, operations.send, sent.mode, sent.content, sent.request_id, by, step)
    return await _input_state(book, result.stored, differs=bool(result.warning)), result.created


async def input_state(book: Book, run: str, step: str | None, request_id: str, wait: float = 0.0) -> InputState:
    """Return an input once it is settled, or after `wait` seconds."""
    found = await book.core.acall(inputs.find, run, step, request_id)
    if found is None:
        raise NotFound(f"Run {run} has no input {request_id!r}: it was never sent, or settled over seven days ago.")
    if wait:
        found = await book.core.acall(inputs.outcome, found, wait)
    return await _input_state(book, found)


async def _input_state(book: Book, stored: inputs.StoredInput, *, differs: bool = False) -> InputState:
    content = codec.plain(await book.core.acall(inputs.content_of, stored))
    public_state = "queued" if stored.unread else stored.state
    fields = {"run_id": stored.run, "content": content, "state": public_state}
    return InputState.model_validate({**dict(stored), **fields, "differs": differs})


async def answered(book: Book, result: operations.Result[Input]) -> InputState:
    return await input_state(book, result.value.run, result.value.step, result.value.request_id)


async def journal(book: Book, run: str, step: str, first: int, limit: int) -> JournalPage:
    """Return records from sequence `first` on. A page of large records has fewer than `limit`."""
    return await book.core.acall(_journal, run, step, first, limit)


async def _journal(connection: Connection, run: str, step: str, first: int, limit: int) -> JournalPage:
    await _load(connection, run)
    # Read this before the records: a run that ends in between has more of them.
    snapshot, _ = await inputs.run_and_step(connection, run, step)
    shown = await inputs.effective_snapshot(connection, snapshot)
    found = await read_journal(connection, run, step, start=max(first, 1), limit=limit + 1)
    page: list[bodies.JournalRecord] = []
    size = 0
    for stored in found[:limit]:
        record = await filled_to_show(connection, stored)
        page.append(bodies.JournalRecord(**bodies.record_json(record)))
        size += len(record.encode())
        if size > _PAGE_BYTES:
            break
    next_seq = page[-1].seq + 1 if page else first
    return JournalPage(records=page, next=next_seq, ended=shown.ended and len(page) == len(found))
