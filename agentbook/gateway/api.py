"""The API for programs: runs, inputs, answers and journals. A route's name and docstring are those in OpenAPI."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from fastapi import APIRouter, Path, Query, Response
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import PlainTextResponse

from agentbook.book.export import exported
from agentbook.errors import MissingExtra, RunEnded
from agentbook.gateway import bodies, operations
from agentbook.gateway.access import PUBLIC, MayRead, MayRun, MayTalk, TheBook, require
from agentbook.gateway.bodies import InputState, RunState, Wait, seconds
from agentbook.gateway.problems import Refused, refusals
from agentbook.runs import control, inputs
from agentbook.runs.snapshots import Status

router = APIRouter(route_class=bodies.JsonRoute)

RunId = Annotated[str, Path(pattern=r"^[A-Za-z0-9_~-]{1,512}$")]
Step = Annotated[str, Path(description="`agent` of an agent, `main` of a workflow or a handler.")]
Subject = Annotated[str, Path(min_length=1, description="The `subject` of what is pending.")]
PageSize = Annotated[int, Query(ge=1, le=1000)]

_INPUTS = "/runs/{run}/steps/{step}/inputs"
_MOVED_ON = refusals({409: "`moved_on`: the run has another revision. Or its state does not allow this."})
_FULL = refusals({429: "`inputs_full`: too many inputs are queued."})
_FIRST_STANDS = _FULL | refusals({409: "`already_answered` otherwise, `answer_too_late`, or the run has `ended`."})
_TEXT = {"schema": {"type": "string"}}


@router.get("/agents", tags=["runs"])
async def list_agents(book: TheBook, _: MayRun) -> bodies.AgentList:
    """List what can be started."""
    found = await run_in_threadpool(book.agents)
    return bodies.AgentList(agents=[bodies.AgentSummary(name=name, kind=kind) for name, kind in found.items()])


@router.post(
    "/runs", tags=["runs"], status_code=201, response_description="The run is new.",
    responses={
        200: {"model": RunState, "description": "The same run was started before."},
        **refusals({404: "No such agent.", 409: "`run_conflict`: the id has another agent or input. `ended`: purged."}),
    },
)  # fmt: skip
async def start_run(body: bodies.StartRequest, response: Response, book: TheBook, caller: MayRun) -> RunState:
    """Start a run, once for each `run_id`."""
    require(caller, "run", body.run_id)
    response.status_code = 201 if await operations.start(book, body) else 200
    response.headers["Location"] = f"runs/{body.run_id}"
    return await operations.state(book, body.run_id)


@router.get("/runs", tags=["runs"])
async def list_runs(
    book: TheBook,
    caller: MayRead,
    status: Status | None = None,
    agent: str | None = None,
    label: Annotated[str | None, Query(description="`name` or `name=value`.")] = None,
    limit: PageSize = 50,
    after: Annotated[str | None, Query(pattern=r"^[0-9T:.-]+Z_", description="The `next` of the page before.")] = None,
) -> bodies.RunPage:
    """List runs, the newest first. Runs that begin meanwhile do not shift the pages."""
    return await operations.runs(
        book, status=status, agent=agent, label=label, limit=limit, after=after, only=caller.run
    )


@router.get("/runs/{run}", tags=["runs"])
async def get_run(run: RunId, book: TheBook, _: MayRead, wait: Wait = "0s") -> RunState:
    """Read a run: once it has ended or needs a person, or when the wait is over."""
    return await operations.state(book, run, seconds(wait))


@router.post("/runs/{run}/cancel", tags=["runs"], status_code=202, responses=_MOVED_ON)
async def cancel_run(
    run: RunId, book: TheBook, caller: MayRun, body: bodies.CancelRequest = bodies.CancelRequest()  # noqa: B008 - frozen
) -> RunState:  # fmt: skip
    """End a run now; a saga is rolled back first. A run that has ended stays as it is."""
    await operations.cancel(book, run, body.reason, caller.name, body.revision)
    return await operations.state(book, run)


@router.post("/runs/{run}/resume", tags=["runs"], status_code=202, responses=_MOVED_ON)
async def resume_run(run: RunId, body: bodies.ResumeRequest, book: TheBook, _: MayRun) -> RunState:
    """Have a run go on where it stands, with the code as it is now and the bounds that are named."""
    if await run_in_threadpool((await operations.handle(book, run)).resume, **dict(body)) == "ended":
        raise RunEnded(f"run {run} has ended, and cannot go on: start another, under a new run_id")
    return await operations.state(book, run)


@router.post("/runs/{run}/retry", tags=["runs"], status_code=202, responses=_MOVED_ON)
async def retry_run(run: RunId, body: bodies.RetryRequest, book: TheBook, _: MayRun) -> RunState:
    """Begin the halted turn again, as a new attempt: safe calls run again, unsafe ones do not."""
    await run_in_threadpool((await operations.handle(book, run)).retry, revision=body.revision)
    return await operations.state(book, run)


@router.delete("/runs/{run}", tags=["runs"], status_code=204, responses=refusals({409: "It has not ended."}))
async def delete_run(run: RunId, book: TheBook, _: MayRun) -> None:
    """Remove an ended run for good. Its id stays taken for 30 days."""
    await run_in_threadpool(book.purge, run)


@router.post(
    _INPUTS, tags=["inputs"], status_code=201, response_description="The input is new.",
    responses={
        200: {"model": InputState, "description": "The original of this `request_id`; see `differs`."},
        **refusals({409: "`ended`: the run takes no more inputs."}), **_FULL,
    },
)  # fmt: skip
async def submit_input(
    run: RunId, step: Step, body: bodies.InputRequest, response: Response, book: TheBook, caller: MayTalk
) -> InputState:
    """Say something to a run, whether it works or waits."""
    found, new = await operations.submit(book, run, step, body, caller.name)
    response.status_code = 201 if new else 200
    return found


@router.get(_INPUTS + "/{request_id:path}", tags=["inputs"])
async def get_input(
    run: RunId, step: Step, request_id: str, book: TheBook, _: MayRead, wait: Wait = "0s"
) -> InputState:
    """Read an input: once it is done, unanswered or withdrawn, or when the wait is over."""
    return await operations.input_state(book, run, step, request_id, seconds(wait))


@router.delete(
    _INPUTS + "/{request_id:path}", tags=["inputs"], status_code=204,
    response_description="It was not placed, and never will be.", responses=refusals({409: "`placed`: too late."}),
)  # fmt: skip
async def withdraw_input(run: RunId, step: Step, request_id: str, book: TheBook, _: MayTalk) -> None:
    """Take back an input that nobody has read."""
    now = await book.service.acall(inputs.withdraw(book.connection, run, step, request_id))
    if now.state not in ("withdrawn", "unanswered") or now.iteration is not None:
        detail = f"Input {request_id!r} of run {run} is read already, or about to be."
        raise Refused(409, "placed", detail, "Send another input that corrects it.")


@router.get("/pending", tags=["answers"])
async def list_pending(book: TheBook, caller: MayRead) -> bodies.PendingList:
    """List the questions, approvals and halts that wait for a person."""
    return bodies.PendingList(pending=await operations.pending(book, caller.run))


@router.post("/runs/{run}/answers/{question:path}", tags=["answers"], responses=_FIRST_STANDS)
async def answer_question(
    run: RunId, question: Subject, body: bodies.AnswerRequest, book: TheBook, caller: MayTalk
) -> InputState:
    """Answer a question. The first answer stands, and the same one again is fine."""
    return await operations.answer(book, run, question, body.value, caller.name, body.reason)


@router.post("/runs/{run}/approvals/{call:path}", tags=["answers"], responses=_FIRST_STANDS)
async def approve_call(
    run: RunId, call: Subject, body: bodies.ApprovalRequest, book: TheBook, caller: MayTalk
) -> InputState:
    """Approve or deny a call. The first answer stands, and the same one again is fine."""
    return await operations.approve(book, run, call, body.approved, caller.name, body.reason)


@router.post(
    "/runs/{run}/resolutions/{call:path}", tags=["answers"],
    responses=refusals({409: "`already_resolved` otherwise, `not_halted`, `halt_too_young`, or `moved_on`."}),
)  # fmt: skip
async def resolve_call(
    run: RunId, call: Subject, body: bodies.ResolutionRequest, book: TheBook, caller: MayRun
) -> RunState:
    """Say how a halted call ended. The first answer stands, and the same one again is fine."""
    found = await operations.handle(book, run)
    await book.service.acall(control.as_seen(book.connection, run, body.revision))
    said: dict[str, Any] = {
        "happened": {"value": body.value},
        "failed": {"error": body.error or "it failed"},
        "did_not_happen": {"did_not_happen": True},
    }[body.outcome]
    await run_in_threadpool(found.resolve, call, **said, evidence=body.evidence, by=caller.name, min_age=body.min_age)
    return await operations.state(book, run)


@router.get("/runs/{run}/steps/{step}/journal", tags=["journal"])
async def read_journal(
    run: RunId,
    step: Step,
    book: TheBook,
    _: MayRead,
    first: Annotated[int, Query(alias="from", ge=0, description="The first sequence wanted.")] = 1,
    limit: PageSize = 100,
) -> bodies.JournalPage:
    """Read a page of a run's records. With `follow=1` the answer is the stream of `…/journal/events`."""
    return await operations.journal(book, run, step, first, limit)


@router.get(
    "/runs/{run}/graph", tags=["journal"], response_class=PlainTextResponse,
    responses={200: {"content": {"image/svg+xml": _TEXT}}, **refusals({409: "`missing_extra`: no Graphviz here."})},
)  # fmt: skip
async def get_graph(
    run: RunId,
    book: TheBook,
    _: MayRead,
    form: Annotated[Literal["mermaid", "dot", "svg", "text"], Query(alias="format")] = "mermaid",
) -> Response:
    """Draw what happened in a run and its sub-agents."""
    graph = await run_in_threadpool((await operations.handle(book, run)).graph)
    draw = {"mermaid": graph.to_mermaid, "dot": graph.to_dot, "svg": graph.to_svg, "text": graph.__str__}[form]
    if (drawn := await run_in_threadpool(draw)) is None:
        raise MissingExtra("drawing a graph", "serve")
    return Response(drawn, media_type="image/svg+xml" if form == "svg" else "text/plain")


@router.get("/runs/{run}/check", tags=["journal"])
async def check_run(run: RunId, book: TheBook, _: MayRead) -> bodies.Audit:
    """Audit the journals of a run and its sub-agents."""
    report = await run_in_threadpool((await operations.handle(book, run)).check)
    found = [bodies.Finding.model_validate(each) for each in report.violations]
    return bodies.Audit(ok=bool(report), records=report.records, violations=found)


@router.get("/runs/{run}/costs", tags=["journal"])
async def get_costs(run: RunId, book: TheBook, _: MayRead) -> bodies.RunCosts:
    """Sum up what the models of a run and its sub-agents reported."""
    return bodies.RunCosts.model_validate(await run_in_threadpool((await operations.handle(book, run)).costs))


@router.get(
    "/runs/{run}/export", tags=["journal"], response_class=Response,
    responses={200: {"content": {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}}},
)  # fmt: skip
async def export_run(run: RunId, book: TheBook, _: MayRead) -> Response:
    """Download a run with its sub-agents, as the lines of JSON that `agentbook.load` reads."""
    found = await operations.handle(book, run)
    tree = await book.service.acall(found._tree())  # pyright: ignore[reportPrivateUsage] - of one package
    headers = {"Content-Disposition": f'attachment; filename="{run}.jsonl"'}
    return Response(await run_in_threadpool(exported, tree), headers=headers, media_type="application/octet-stream")


@router.head("/healthz", dependencies=[PUBLIC], include_in_schema=False)
@router.get("/healthz", tags=["gateway"], dependencies=[PUBLIC], responses=refusals({503: "It does not."}))
async def get_health(book: TheBook) -> bodies.Health:
    """Tell a load balancer whether the gateway reaches its book. It needs no token."""
    if not book.connection.connected or book.connection.trouble:
        raise Refused(503, "unavailable", "The book's server cannot serve now.", "`agentbook status` says why.")
    return bodies.Health(ok=True)
