"""The REST API: runs, inputs, answers and journals. Route names and docstrings appear in the OpenAPI document."""

from __future__ import annotations

from datetime import timedelta
from types import SimpleNamespace
from typing import Annotated, Any, cast

from fastapi import APIRouter, Depends, Path, Query, Response
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import PlainTextResponse

from agentbook.base.errors import ConfigError, RunEnded, UsageError
from agentbook.book import Run
from agentbook.book.commands import operations
from agentbook.book.commands.options import ResumeFilters
from agentbook.book.commands.typed_answers import TypedText
from agentbook.book.monitoring import metrics
from agentbook.book.reading.export import exported
from agentbook.durable.runs.filters import RunFilter
from agentbook.durable.runs.snapshots import Status
from agentbook.gateway import bodies, resources, tokens
from agentbook.gateway.authorization import PUBLIC, MayRead, MayRun, MayTalk, TheBook, one_per_app, require
from agentbook.gateway.bodies import InputState, RunState, Wait, seconds
from agentbook.gateway.problems import Refused, refusals
from agentbook.gateway.resources import execute
from agentbook.views.graph.formats import Direction, Format

router = APIRouter(route_class=bodies.JsonRoute)

RunId = Annotated[str, Path(pattern=r"^[A-Za-z0-9_~-]{1,512}$")]
Step = Annotated[str, Path(description="`agent` for an agent, `main` for a workflow or a handler.")]
Subject = Annotated[str, Path(min_length=1, description="The `subject` of the pending item.")]
PageSize = Annotated[int, Query(ge=1, le=1000)]

_INPUTS = "/runs/{run}/steps/{step}/inputs"
_MOVED_ON = refusals({409: "`moved_on`: the run has a different revision. Or its status does not allow this."})
_FULL = refusals({429: "`inputs_full`: too many inputs are queued."})
_ALREADY_ANSWERED = _FULL | refusals(
    {409: "`already_answered` with a different value, `answer_too_late`, or the run has `ended`."}
)
_CUSTOMER = "customer:"
"""The prefix of a chat token's name, so that a back end can neither impersonate nor revoke a member of staff."""
_METRICS_READER = one_per_app(lambda book: metrics.MetricsReader(book.core.connection))
_TEXT = {"schema": {"type": "string"}}


async def _readable(run: RunId, book: TheBook, _: MayRead) -> Run:
    return await resources.handle(book, run)


ReadableRun = Annotated[Run, Depends(_readable)]


@router.get("/agents", tags=["runs"])
async def list_agents(book: TheBook, _: MayRun) -> bodies.AgentList:
    """List the agents, workflows and handlers that can be started."""
    found = await run_in_threadpool(book.agents)
    return bodies.AgentList(agents=[bodies.AgentSummary(name=name, kind=kind) for name, kind in found.items()])


@router.post(
    "/runs",
    tags=["runs"],
    status_code=201,
    response_description="The run is new.",
    responses={
        200: {"model": RunState, "description": "The same run was started before."},
        **refusals({404: "No such agent.", 409: "`run_conflict`: the id has another agent or input. `ended`: purged."}),
    },
)
async def start_run(body: bodies.StartRequest, response: Response, book: TheBook, caller: MayRun) -> RunState:
    """Start a run, once for each `run_id`."""
    require(caller, "run", body.run_id)
    is_new = await resources.start(book, body)
    response.status_code = 201 if is_new else 200
    response.headers["Location"] = f"runs/{body.run_id}"
    return await resources.state(book, body.run_id)


@router.get("/runs", tags=["runs"])
async def list_runs(
    book: TheBook,
    caller: MayRead,
    status: Status | None = None,
    agent: str | None = None,
    label: Annotated[str | None, Query(description="`name` or `name=value`.")] = None,
    batch: Annotated[str | None, Query(description="The name of a batch.")] = None,
    since: Annotated[str | None, Query(description="The earliest start: RFC 3339, or an age such as `7d`.")] = None,
    until: Annotated[str | None, Query(description="Only runs that started before this time.")] = None,
    limit: PageSize = 50,
    after: Annotated[
        str | None, Query(pattern=r"^[0-9T:.-]+Z_", description="The `next` of the previous page.")
    ] = None,
) -> bodies.RunPage:
    """List runs, newest first. New runs do not shift the pages."""
    now = book.core.connection.clock.now()
    try:
        wanted = RunFilter.of(now, status=status, label=label, agent=agent, batch=batch, since=since, until=until)
    except UsageError as error:
        raise ConfigError(str(error)) from error  # an invalid request, not a conflict
    return await resources.runs(book, wanted, limit, after, only=caller.run)


@router.post("/resume-all", tags=["runs"])
async def resume_all_runs(body: ResumeFilters, book: TheBook, caller: MayRun) -> operations.ResumeReport:
    """Resume every stopped run that matches the filters. No unknown outcome, approval or question is settled."""
    require(caller, "run", "*")
    return await book.core.service.acall(operations.resume_all(book.core, body, remote=True))


@router.get("/runs/{run}", tags=["runs"])
async def get_run(run: RunId, book: TheBook, _: MayRead, wait: Wait = "0s") -> RunState:
    """Read a run, waiting up to `wait` for it to end or to need a decision."""
    return await resources.state(book, run, seconds(wait))


@router.post("/runs/{run}/cancel", tags=["runs"], status_code=202, responses=_MOVED_ON)
async def cancel_run(
    run: RunId,
    book: TheBook,
    caller: MayRun,
    body: bodies.CancelRequest = bodies.CancelRequest(),  # noqa: B008 - frozen
) -> RunState:
    """End a run now; a saga is rolled back first. An ended run is left unchanged."""
    await execute(book, run, operations.cancel, body.reason, by=caller.name, revision=body.revision)
    return await resources.state(book, run)


@router.post("/runs/{run}/stop", tags=["runs"], status_code=202, responses=_MOVED_ON)
async def stop_answer(run: RunId, book: TheBook, caller: MayTalk) -> RunState:
    """Stop a conversation's current answer, if there is one. The conversation then waits for its next message."""
    await execute(book, run, operations.stop, by=caller.name)
    return await resources.state(book, run)


@router.post("/runs/{run}/resume", tags=["runs"], status_code=202, responses=_MOVED_ON)
async def resume_run(run: RunId, body: bodies.ResumeRequest, book: TheBook, _: MayRun) -> RunState:
    """Resume a run with the current code, and with the limits in the request."""
    result = await execute(
        book, run, operations.resume, dict(body), force=body.force, revision=body.revision, remote=True
    )
    if result.value == "ended":
        raise RunEnded(f"Run {run} has ended and cannot be resumed. A new run_id repeats all of its calls.")
    return await resources.state(book, run)


@router.post("/runs/{run}/retry", tags=["runs"], status_code=202, responses=_MOVED_ON)
async def retry_run(run: RunId, body: bodies.RetryRequest, book: TheBook, caller: MayRun) -> RunState:
    """Start a new attempt of the halted turn. Safe calls run again; unsafe calls do not, except for a given `step`."""
    await execute(book, run, operations.retry, body.step, revision=body.revision, remote=True, by=caller.name)
    return await resources.state(book, run)


@router.post(
    "/runs/{run}/forks",
    tags=["runs"],
    status_code=201,
    response_description="The fork is new.",
    responses={
        200: {"model": RunState, "description": "The same fork was started before."},
        **refusals({409: "`run_conflict`: the id belongs to another run. Or the run cannot be forked at this call."}),
    },
)
async def fork_run(run: RunId, body: bodies.ForkRequest, response: Response, book: TheBook, caller: MayRun) -> RunState:
    """Start a fork of a run, once for each `run_id`. Its new tool calls and steps wait for approvals."""
    require(caller, "run", body.run_id)
    is_new = await resources.fork(book, run, body)
    response.status_code = 201 if is_new else 200
    response.headers["Location"] = f"../{body.run_id}"
    return await resources.state(book, body.run_id)


@router.delete("/runs/{run}", tags=["runs"], status_code=204, responses=refusals({409: "It has not ended."}))
async def delete_run(run: RunId, book: TheBook, _: MayRun) -> None:
    """Delete an ended run permanently. Its id cannot be used again."""
    await book.core.service.acall(operations.purge(book.core, run))


@router.post(
    _INPUTS,
    tags=["inputs"],
    status_code=201,
    response_description="The input is new.",
    responses={
        200: {"model": InputState, "description": "The original of this `request_id`; see `differs`."},
        **refusals({409: "`ended`: the run takes no more inputs."}),
        **_FULL,
    },
)
async def submit_input(
    run: RunId, step: Step, body: bodies.InputRequest, response: Response, book: TheBook, caller: MayTalk
) -> InputState:
    """Send a message to a running or waiting run."""
    found, new = await resources.submit(book, run, step, body, caller.name)
    response.status_code = 201 if new else 200
    return found


@router.get(_INPUTS + "/{request_id:path}", tags=["inputs"])
async def get_input(
    run: RunId, step: Step, request_id: str, book: TheBook, _: MayRead, wait: Wait = "0s"
) -> InputState:
    """Read an input, waiting up to `wait` for it to be done, unanswered or withdrawn."""
    return await resources.input_state(book, run, step, request_id, seconds(wait))


@router.delete(
    _INPUTS + "/{request_id:path}",
    tags=["inputs"],
    status_code=204,
    response_description="The input is withdrawn.",
    responses=refusals({409: "`placed`: too late."}),
)
async def withdraw_input(run: RunId, step: Step, request_id: str, book: TheBook, caller: MayTalk) -> None:
    """Withdraw an input that the run has not read."""
    result = await book.core.service.acall(operations.withdraw(book.core, run, request_id, step, caller.name))
    if not result.ok:
        raise Refused(409, "placed", result.text, "Send another input that corrects it.")


@router.get("/pending", tags=["answers"])
async def list_pending(book: TheBook, caller: MayRead) -> bodies.PendingList:
    """List the questions, approvals and halts that need a decision."""
    return bodies.PendingList(pending=await resources.pending(book, caller.run))


@router.post("/runs/{run}/answers/{question:path}", tags=["answers"], responses=_ALREADY_ANSWERED)
async def answer_question(
    run: RunId, question: Subject, body: bodies.AnswerRequest, book: TheBook, caller: MayTalk
) -> InputState:
    """Answer a question. The first answer is final, and repeating it has no effect."""
    result = await execute(book, run, operations.answer, question, by=caller.name, **dict(body))
    return await resources.answered(book, result)


@router.post("/runs/{run}/approvals/{call:path}", tags=["answers"], responses=_ALREADY_ANSWERED)
async def approve_call(
    run: RunId, call: Subject, body: bodies.CallDecision, book: TheBook, caller: MayTalk
) -> InputState:
    """Approve or deny a call, or keep its earlier version. The first answer is final, and may be repeated."""
    if body.keep:
        return await resources.answered(book, await execute(book, run, operations.keep, call, by=caller.name))
    amendment = body.model_dump(include={"arguments", "value"}, exclude_unset=True)
    if body.for_run:
        amendment["for_run"] = True
    if amendment:
        require(caller, "run", run)
    result = await execute(
        book, run, operations.decide, call, body.approved, by=caller.name, reason=body.reason, **amendment
    )
    return await resources.answered(book, result)


@router.post("/runs/{run}/allowed-effects/{call:path}", tags=["answers"])
async def allow_effects(run: RunId, call: Subject, book: TheBook, caller: MayRun) -> RunState:
    """Let a notebook's effects run in this book, although its call says that another book has had them."""
    require(caller, "run", "*")  # the answer also approves the calls of other runs
    await execute(book, run, operations.allow_effects, call, by=caller.name)
    return await resources.state(book, run)


@router.post(
    "/runs/{run}/resolutions/{call:path}",
    tags=["answers"],
    responses=refusals(
        {
            403: "`shared_key`: the token is for one run, and another run shares the call's effect key.",
            409: "`already_resolved` differently, `not_halted`, `halt_in_flight`, `halt_too_young`, "
            "`has_returned` or `moved_on`.",
        }
    ),
)
async def resolve_call(
    run: RunId, call: Subject, body: bodies.ResolutionRequest, book: TheBook, caller: MayRun
) -> RunState:
    """Record the outcome of a halted call. The first answer is final, and repeating it has no effect."""
    await execute(
        book,
        run,
        operations.resolve,
        call,
        **operations.outcome_arguments(body.outcome, body.value, body.error),
        evidence=body.evidence,
        by=caller.name,
        min_age=body.min_age,
        only=caller.run,
        revision=body.revision,
    )
    return await resources.state(book, run)


@router.get("/runs/{run}/steps/{step}/journal", tags=["journal"])
async def read_journal(
    run: RunId,
    step: Step,
    book: TheBook,
    _: MayRead,
    first: Annotated[int, Query(alias="from", ge=0, description="The first sequence to return.")] = 1,
    limit: PageSize = 100,
) -> bodies.JournalPage:
    """Read a page of a run's records. With `follow=1` the response is the stream of `…/journal/events`."""
    return await resources.journal(book, run, step, first, limit)


@router.get(
    "/runs/{run}/graph",
    tags=["journal"],
    response_class=PlainTextResponse,
    responses={200: {"content": {"image/svg+xml": _TEXT}}, **refusals({409: "`missing_extra`: no Graphviz here."})},
)
def get_graph(
    run: ReadableRun,
    form: Annotated[Format, Query(alias="format")] = "mermaid",
    direction: Direction = "TB",
    folded: bool | None = None,
) -> Response:
    """Render the call graph of a run and its sub-agents."""
    drawn = run.graph(folded=folded, direction=direction).to_format(form)
    media_type = "image/svg+xml" if form in ("graphviz", "svg") else "text/plain"
    return Response(drawn, media_type=media_type)


@router.get("/runs/{run}/check", tags=["journal"])
async def check_run(run: ReadableRun) -> bodies.Audit:
    """Audit the journals of a run and its sub-agents."""
    report = await run_in_threadpool(run.check)
    found = [bodies.Finding.model_validate(violation) for violation in report.violations]
    return bodies.Audit(ok=bool(report), records=report.records, violations=found, seal=report.seal)


@router.get("/runs/{run}/costs", tags=["journal"])
async def get_costs(run: ReadableRun) -> bodies.RunCosts:
    """Sum the model usage and costs of a run and its sub-agents."""
    return bodies.RunCosts.model_validate(await run_in_threadpool(run.costs))


@router.get(
    "/runs/{run}/export",
    tags=["journal"],
    response_class=Response,
    responses={200: {"content": {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}}},
)
async def export_run(run: ReadableRun) -> Response:
    """Download a run and its sub-agents as JSON Lines, for `agentbook.load`."""
    data = await run.book.core.acall(exported, run.id)
    headers = {"Content-Disposition": f'attachment; filename="{run.id}.jsonl"'}
    return Response(data, headers=headers, media_type="application/octet-stream")


@router.get(
    "/runs/{run}/proof",
    tags=["journal"],
    response_class=PlainTextResponse,
    responses=refusals({409: "No call or several match, there is no signing key, or the run differs from its seal."}),
)
async def prove_call(
    run: RunId,
    book: TheBook,
    _: MayRead,
    call: Annotated[
        str | None, Query(description="The call's position, key or name. Omit it for the run's end.")
    ] = None,
) -> Response:
    """Download the proof of one call, for `agentbook proof verify`. The run is sealed first, unless it already is."""
    selector = None if call is None else TypedText(call)
    result = await execute(book, run, operations.prove, selector, remote=True)
    proof = result.value
    return PlainTextResponse(proof.data, headers={"Content-Disposition": f'attachment; filename="{proof.filename}"'})


@router.post("/chat-tokens", tags=["gateway"], status_code=201, responses=refusals({404: "No such agent."}))
async def create_chat_token(body: bodies.ChatTokenRequest, book: TheBook, caller: MayRun) -> bodies.ChatToken:
    """Create a token with which a customer can chat in one AG-UI thread, and do nothing else."""
    require(caller, "run", body.thread)
    await resources.check_agent(book, body.agent, body.thread)
    expires = book.core.connection.server_clock.now() + timedelta(seconds=body.expires_in)
    expires = min(expires, caller.expires or expires)
    name = _CUSTOMER + body.customer
    grant = tokens.Grant(name=name, right="chat", run=body.thread, agents=(body.agent,), expires=expires)
    token = await book.core.acall(tokens.issue, grant)
    return bodies.ChatToken(token=token, expires=expires)


@router.delete("/chat-tokens/{customer}", tags=["gateway"], status_code=204)
async def revoke_chat_tokens(customer: str, book: TheBook, caller: MayRun) -> None:
    """Revoke all chat tokens of a customer, and close their streams."""
    require(caller, "run", "*")
    await book.core.acall(tokens.revoke, _CUSTOMER + customer)


@router.get("/metrics", tags=["gateway"], response_class=PlainTextResponse)
async def get_metrics(
    book: TheBook, caller: MayRead, reader: Annotated[metrics.MetricsReader, Depends(_METRICS_READER)]
) -> Response:
    """Read the metrics of the whole book, in Prometheus's text format. Every gateway reports the same values."""
    from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

    require(caller, "read", "*")
    families: list[CounterMetricFamily | GaugeMetricFamily] = []
    readings = await book.core.service.acall(reader.read())
    for metric, values in readings.items():
        family_type = CounterMetricFamily if metric.is_counter else GaugeMetricFamily
        name = metric.name.replace(".", "_")
        unit = "seconds" if metric.unit == "s" else metric.unit
        family = family_type(name, metric.description, labels=metric.labels, unit=unit)
        for labels, value in values.items():
            family.add_metric(labels, value)
        families.append(family)
    registry = cast("Any", SimpleNamespace(collect=lambda: families))
    return Response(generate_latest(registry), media_type=CONTENT_TYPE_LATEST)


@router.head("/healthz", dependencies=[PUBLIC], include_in_schema=False)
@router.get(
    "/healthz", tags=["gateway"], dependencies=[PUBLIC], responses=refusals({503: "The server is unavailable."})
)
async def get_health(book: TheBook) -> bodies.Health:
    """Report whether the gateway can reach its book. A cluster's election is not a failure. No token is required."""
    if not book.core.connection.healthy:
        raise Refused(
            503, "unavailable", "The book's server is unavailable.", "See `agentbook server status` for the cause."
        )
    return bodies.Health(ok=True)
