"""The HTTP bridge for workers in any language (see reference/gateway.md). The logic is in `remote.py`."""

import asyncio
import hmac
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Annotated, Any, Literal

from fastapi import APIRouter, Body, Depends, Path, Query, Request, Response
from pydantic import BaseModel, Field, JsonValue

from agentbook.base import codec
from agentbook.base.errors import JournalUnavailable
from agentbook.book import Book
from agentbook.durable.journal.records import InputPlaced
from agentbook.gateway import bodies, tokens
from agentbook.gateway.authorization import MayWork, one_per_app
from agentbook.gateway.bodies import Wait, WorkerRoute, record_json, seconds
from agentbook.gateway.bridge.remote import RemoteDelivery, RemoteTasks, TaskOver, Ticket, Work
from agentbook.gateway.bridge.remote_turn import (
    CallResult,
    CompleteTask,
    ContinueTask,
    FailTask,
    Instruction,
    Mode,
    Name,
    PauseTask,
    Position,
    RawRecord,
    RemoteBody,
    RemoteCall,
    RemoteTurn,
    TaskEnd,
    plain_state,
)
from agentbook.gateway.problems import Refused, refusals
from agentbook.gateway.tokens import Grant
from agentbook.jetstream.client.refusals import ApiError, Undecided
from agentbook.jetstream.client.streams import JOURNAL, RUNS, TASKS, exists

_SLOW = 1.0
"""After this many seconds, check that the streams exist: a turn would wait forever for a missing one."""

_LONGEST = 55.0
_DROP = "Drop the task, and poll for another."
_REFUSALS = {
    409: f"`fenced`, `cancelled`, `waiting` for a decision, `out_of_order` or `moved_on`. {_DROP}",
    410: f"`stale` or `committed`. {_DROP}",
    503: "`not_provisioned` or `unavailable`. Send the same request again.",
}


class PollRequest(RemoteBody):
    """The agents that a worker can execute."""

    agents: list[bodies.Name] = Field(min_length=1, max_length=32)


class JoinedInput(BaseModel):
    """An input to append to the conversation."""

    request_id: str
    mode: str
    content: JsonValue
    by: str | None


def _joined(placed: list[InputPlaced]) -> list[JoinedInput]:
    return [
        JoinedInput(request_id=record.request_id, mode=record.mode, content=codec.plain(record.content), by=record.by)
        for record in placed
    ]


class RemoteTask(BaseModel):
    """One turn of a run, assigned to one worker."""

    id: str
    agent: str
    run: str
    step: str
    iteration: int
    attempt: int
    input: JsonValue
    state: JsonValue = Field(description="The state committed by the previous turn; null in the first.")
    inputs: list[JoinedInput] = Field(description="After a retry, the inputs this turn had read. Append them first.")
    woken: Literal["timer", "input"] | None
    conversation: bool = Field(description="Whether the run waits for an input after a final answer.")
    heartbeat: float = Field(description="The heartbeat interval in seconds.")


class ModelCall(RemoteBody):
    """A model request in any JSON format. It is stored for `Call.request`, without headers and credentials."""

    request: JsonValue = None
    model: Name = "model"


class PartialOutput(RemoteBody):
    """A chunk of a running tool's output."""

    output: JsonValue


class InputsRequest(RemoteBody):
    """The mode of the inputs to read, and the number of the call that they precede."""

    mode: Mode
    n: Position


class Heartbeat(RemoteBody):
    """A heartbeat, with optional streamed text."""

    text: str = Field("", max_length=65_536, description="Model output since the last heartbeat, as a preview.")


class TaskJournal(BaseModel):
    """Stored records, and the sequence of the journal's last record."""

    records: list[dict[str, JsonValue]]
    tail: int


class TaskCheckpoint(BaseModel):
    """The state committed by the previous turn, and the sequence of that commit."""

    state: JsonValue
    source: Literal["journal", "none"]
    seq: int | None


class Bridge:
    """The gateway's access to the tasks of remote workers."""

    def __init__(self, book: Book) -> None:
        self.tasks = RemoteTasks(book.core.worker, book.core.service.loop)
        self._book = book
        self._key = b""

    async def signed(self, ticket: str, caller: Grant) -> str:
        """Return a task id that is valid only for this caller, at any gateway of the book."""
        if not self._key:
            self._key = await self._book.core.acall(tokens.signing_key)
        message = f"{ticket}.{caller.name}".encode()
        signature = hmac.digest(self._key, message, "sha256")[:16]
        return f"{ticket}.{signature.hex()}"

    async def answer[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the service loop, and translate its errors to the bridge's responses."""
        try:
            async with asyncio.timeout(_LONGEST):
                return await self._book.core.service.acall(self._provisioned(work))
        except TaskOver as over:
            status = 410 if over.why in ("stale", "committed") else 409
            raise Refused(status, over.why, str(over), _DROP) from None
        except (TimeoutError, ApiError, Undecided, JournalUnavailable) as error:
            detail = str(error) or "The book's server is not responding."
            raise Refused(503, "unavailable", detail, "Send the same request again.") from None

    async def _provisioned[T](self, work: Coroutine[Any, Any, T]) -> T:
        working = asyncio.create_task(work)
        try:
            await asyncio.wait([working], timeout=_SLOW)
            for stream in (JOURNAL, RUNS, TASKS):
                if not working.done() and not await exists(self._book.core.connection, stream):
                    hint = "Send the same request again. The book's owner can diagnose this with `agentbook doctor`."
                    raise Refused(503, "not_provisioned", f"The book's stream {stream} is missing.", hint)
            return await working
        finally:
            working.cancel()


TheBridge = Annotated[Bridge, Depends(one_per_app(Bridge))]


@dataclass(frozen=True)
class HeldTask:
    bridge: Bridge
    ticket: Ticket

    async def do[T](self, work: Work[T]) -> T:
        return await self.bridge.answer(self.bridge.tasks.do(self.ticket, work))

    async def claiming[T](self, work: Callable[[RemoteTurn], Awaitable[T]]) -> T:
        return await self.bridge.answer(self.bridge.tasks.do_with_claim(self.ticket, work))

    async def end(self, end: TaskEnd) -> None:
        await self.bridge.answer(self.bridge.tasks.end(self.ticket, end))


async def _held(task: str, caller: MayWork, bridge: TheBridge) -> HeldTask:
    packed = task.partition(".")[0]
    expected = await bridge.signed(packed, caller)
    if not hmac.compare_digest(task.encode(), expected.encode()):
        raise Refused(404, "no_task", "No such task was assigned to this token.", _DROP)
    ticket = Ticket.model_validate_json(urlsafe_b64decode(packed + "=="))
    _require_agent(caller, ticket.agent)
    return HeldTask(bridge, ticket)


def _require_agent(caller: Grant, agent: str) -> None:
    if not caller.works_for(agent) or caller.run is not None:
        hint = f"Ask the book's owner to create one with `agentbook token NAME --for work --agent {agent}`."
        raise Refused(403, "forbidden", f"Your token is not for the tasks of agent {agent}.", hint)


TheTask = Annotated[HeldTask, Depends(_held)]
Number = Annotated[int, Path(ge=0)]

router = APIRouter(prefix="/tasks", tags=["bridge"], route_class=WorkerRoute, responses=refusals(_REFUSALS))


@router.post("/poll", response_model=RemoteTask, responses={204: {"description": "No task is available."}})
async def poll_task(
    body: PollRequest, request: Request, caller: MayWork, bridge: TheBridge, wait: Wait = "0s"
) -> RemoteTask | Response:
    """Wait for a task. After the first poll, the agents can be started by name."""
    for agent in body.agents:
        _require_agent(caller, agent)
    polling = asyncio.create_task(bridge.answer(bridge.tasks.poll(caller.name, body.agents, seconds(wait))))
    hung_up = asyncio.ensure_future(request.receive())  # the body has been read, so only a disconnect can follow
    try:
        await asyncio.wait((polling, hung_up), return_when=asyncio.FIRST_COMPLETED)
    finally:
        polling.cancel()
        hung_up.cancel()
    assignment = polling.result() if polling.done() else None
    if assignment is None:
        return Response(status_code=204)
    ticket = assignment.ticket
    task = assignment.dispatch
    packed = urlsafe_b64encode(ticket.model_dump_json().encode()).decode().rstrip("=")
    return RemoteTask(
        id=await bridge.signed(packed, caller),
        agent=ticket.agent,
        run=task.run,
        step=task.step,
        iteration=task.iteration,
        attempt=task.attempt,
        input=assignment.input,
        state=assignment.state,
        woken=task.woken,
        conversation=assignment.conversation,
        inputs=_joined(assignment.inputs),
        heartbeat=ticket.ack_wait / 3,
    )


@router.put("/{task}/calls/{n}/model", response_model_exclude_unset=True)
async def begin_model_call(held: TheTask, n: Number, body: ModelCall) -> Instruction:
    """Ask whether to execute model call n or replay its result."""
    return await held.claiming(lambda turn: turn.model(n, body.model, body.request))


@router.put("/{task}/calls/{n}/tools", response_model_exclude_unset=True)
async def begin_tool_calls(held: TheTask, n: Number, body: list[RemoteCall]) -> list[Instruction]:
    """Ask whether to execute or replay the tool calls n, n + 1, …, which may run concurrently.

    Repeat this request only if its response was lost, or if it said `wait` and you have sent all other results. For a
    call in flight, it would say `run` again.
    """
    return await held.claiming(lambda turn: turn.tools(n, body))


@router.put("/{task}/calls/{n}/result", status_code=204)
async def end_call(held: TheTask, n: Number, body: CallResult) -> None:
    """Record the result of call n. The first result is final."""
    await held.bridge.answer(held.bridge.tasks.result(held.ticket, n, body))


@router.put("/{task}/calls/{n}/partial/{i}", status_code=204)
async def emit_partial_output(held: TheTask, n: Number, i: Number, body: PartialOutput) -> None:
    """Record chunk i of the output of call n, for a worker that takes over."""
    await held.claiming(lambda turn: turn.partial(n, i, body.output))


@router.post("/{task}/inputs")
async def place_inputs(held: TheTask, body: InputsRequest, request: Request) -> list[JoinedInput]:
    """Read the inputs that precede call n."""
    hung_up = asyncio.ensure_future(request.receive())

    async def place(turn: RemoteTurn) -> list[InputPlaced]:
        # A worker that abandoned this request may have retried it elsewhere, and would never see more inputs.
        if hung_up.done():
            return []
        return await turn.inputs(body.mode, body.n)

    try:
        return _joined(await held.claiming(place))
    finally:
        hung_up.cancel()


@router.post("/{task}/heartbeat", status_code=204)
async def send_heartbeat(held: TheTask, body: Heartbeat | None = None) -> None:
    """Extend the lease on the task, and check that it is still yours."""

    async def show(delivery: RemoteDelivery) -> None:
        if body is not None and body.text:
            delivery.turn.preview(body.text)

    await held.do(show)


@router.get("/{task}/checkpoint")
async def get_checkpoint(held: TheTask) -> TaskCheckpoint:
    """Read the state committed by the previous turn."""

    async def read(delivery: RemoteDelivery) -> TaskCheckpoint:
        fold = await delivery.fold()
        seq = fold.last_commit.seq if fold.last_commit else None
        source = "journal" if seq else "none"
        return TaskCheckpoint(state=plain_state(fold.state), source=source, seq=seq)

    return await held.do(read)


@router.get("/{task}/journal")
async def read_task_journal(held: TheTask, start: Annotated[int, Query(alias="from", ge=0)] = 1) -> TaskJournal:
    """Claim the journal and read it, to replay it yourself."""
    records, tail = await held.claiming(lambda turn: turn.records(start or 1))
    return TaskJournal(records=list(map(record_json, records)), tail=tail)


@router.put("/{task}/journal/{after}")
async def append_record(
    held: TheTask, after: Number, body: Annotated[RawRecord, Body(discriminator="kind")]
) -> dict[str, JsonValue]:
    """Append a call's record if the journal ends at sequence `after` (compare-and-swap)."""
    return record_json(await held.claiming(lambda turn: turn.append(after, body)))


@router.post("/{task}/complete", status_code=204)
async def complete_task(held: TheTask, body: CompleteTask) -> None:
    """End the run with its output."""
    await held.end(body)


@router.post("/{task}/continue", status_code=204)
async def continue_task(held: TheTask, body: ContinueTask) -> None:
    """Commit the turn, and schedule the next one."""
    await held.end(body)


@router.post("/{task}/fail", status_code=204)
async def fail_task(held: TheTask, body: FailTask) -> None:
    """End the run with an error."""
    await held.end(body)


@router.post("/{task}/pause", status_code=204)
async def pause_task(held: TheTask, body: PauseTask) -> None:
    """Pause in the middle of the turn, for a wait or until an operator resumes the run."""
    await held.end(body)
