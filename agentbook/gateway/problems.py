"""The mapping from exceptions to ``application/problem+json`` responses (RFC 9457)."""

from __future__ import annotations

import logging
import re
import secrets
from http import HTTPStatus
from typing import Any

from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field
from starlette.exceptions import HTTPException
from starlette.types import Scope

from agentbook.base import errors
from agentbook.base.notices import one_message, printable, redacted
from agentbook.book.commands.options import MalformedOptions
from agentbook.gateway.tokens import CALLER
from agentbook.jetstream.client.refusals import ApiError, ShortRead, Undecided

log = logging.getLogger(__name__)

MEDIA_TYPE = "application/problem+json"

_STATUSES: dict[type, int] = {
    errors.NotFound: 404,
    errors.AgentbookError: 409,
    errors.PayloadTooLarge: 413,
    errors.ConfigError: 422,
    errors.InvalidInput: 422,
    errors.ValueNotJournalable: 422,
    errors.JournalUnavailable: 503,
    errors.JournalFull: 507,
}
_CODES: dict[type, str] = {
    errors.UsageError: "conflict",
    errors.ConfigError: "invalid_request",
    MalformedOptions: "invalid_request",
}
_HINTS = {
    "run_not_found": "GET /runs lists the runs.",
    "run_conflict": "Repeat the original request. Choose another run_id only for new work.",
    "moved_on": "Read the run again. If the request still applies, send it with the new revision.",
    "inputs_full": "Send the same request again later.",
    "journal_unavailable": "Send the same request again.",
    "wrong_answer": "Send a `value` that matches the question's schema; see GET /pending.",
}
_FOR_END_USERS = {
    "unauthorized": "Please sign in.",
    "invalid_token": "Your session has ended. Please sign in again.",
    "forbidden": "You are not allowed to do this.",
    "unsupported_content": "Only text and images can be sent.",
    "empty_message": "This message is empty.",
    "payload_too_large": "This message is too large.",
    "too_many_messages": "Too many messages were sent at once. Please reload the conversation.",
    "invalid_input": "This message does not have the expected form.",
    "wrong_answer": "This answer does not have the expected form.",
    "already_answered": "This question has already been answered.",
    "answer_too_late": "It is too late to answer this question.",
    "differs": "A message cannot be changed after it was sent. Please send the correction as a new message.",
    "inputs_full": "Too many messages are waiting. Please wait for an answer.",
    "not_stoppable": "This cannot be stopped or skipped.",
    "ended": "This conversation has ended. Please start a new one.",
    "halted": "This conversation is on hold until someone has looked at it.",
    "unavailable": "The service is unavailable. Please try again shortly.",
}
_SERVER_FAULTS = (Undecided, ApiError, ShortRead)
_HEADERS = {401: {"WWW-Authenticate": "Bearer"}, 503: {"Retry-After": "1"}}


class Problem(BaseModel):
    """An error response."""

    status: int
    title: str
    code: str = Field(description="A machine-readable code, such as `run_conflict`.")
    detail: str = Field(description="A human-readable description.")
    hint: str = Field(description="The suggested next step; empty if `detail` includes it.")


class Refused(Exception):
    """Raised by a route to respond with a `Problem`."""

    def __init__(self, status: int, code: str, detail: str, hint: str = "") -> None:
        super().__init__(f"{detail} {hint}".strip())
        detail = printable(redacted(detail))
        hint = printable(redacted(hint))
        self.problem = Problem(status=status, title=HTTPStatus(status).phrase, code=code, detail=detail, hint=hint)


def stopping() -> Refused:
    return Refused(
        503, "unavailable", "The gateway is stopping, or is disconnected from its book.", "Send the request again."
    )


def too_large(max_body: int) -> Refused:
    hint = "Send less, or start the gateway with a higher --max-body."
    return Refused(413, "payload_too_large", f"The request body exceeds the limit of {max_body:,} bytes.", hint)


def problem_of(error: Exception) -> Problem:
    match error:
        case Refused():
            return error.problem
        case errors.OperationRejected():
            status = {"shared_key": 403, "wrong_answer": 422, "inputs_full": 429}.get(error.reason, 409)
            return Refused(status, error.reason, str(error), _HINTS.get(error.reason, "")).problem
        case errors.ServerError():
            return Refused(503, error.reason, str(error)).problem
        case errors.AgentbookError():
            status = next(_STATUSES[kind] for kind in type(error).__mro__ if kind in _STATUSES)
            code = _CODES.get(type(error)) or re.sub(r"\B(?=[A-Z])", "_", type(error).__name__).lower()
            return Refused(status, code, str(error), _HINTS.get(code, "")).problem
        case _ if isinstance(error, _SERVER_FAULTS):
            return problem_of(errors.JournalUnavailable(f"The book's server is unavailable: {error}"))
        case RequestValidationError():
            faults = _describe_faults(error)
            return Refused(422, "invalid_request", faults, "See /openapi.json for this request's schema.").problem
        case HTTPException():
            status = error.status_code
            code = HTTPStatus(status).name.lower()
            return Refused(status, code, error.detail, "See /openapi.json for the available endpoints.").problem
        case _:
            return Refused(500, "internal_error", "Internal gateway error.", "See the gateway's log.").problem


def _describe_faults(error: RequestValidationError) -> str:
    faults: list[str] = []
    for fault in error.errors()[:10]:
        location = ".".join(map(str, fault["loc"]))
        faults.append(f"{location}: {fault['msg']}")
    return "; ".join(faults)


def for_end_user(error: Exception, thread: str | None = None) -> Problem:
    """Return a problem with a fixed text and a reference, and log the details under that reference.

    No part of the error's own text is passed on, because it may name source code, paths, servers or other agents.
    """
    problem = problem_of(error)
    hint = ""
    if problem.status != 401:  # anyone could fill the log with these
        hint = f"Reference: {secrets.token_hex(4)}"
        where = f" in run {thread}" if thread else ""
        details = one_message(f"{problem.code}{where}: {problem.detail} {problem.hint}")
        unexpected = error if problem.code == "internal_error" else None
        log.warning("%s · %s", hint, details, exc_info=unexpected)
    code = "unavailable" if problem.status == 503 else problem.code
    detail = _FOR_END_USERS.get(code, "Something went wrong.")
    return problem.model_copy(update={"detail": detail, "hint": hint})


def response_to(error: Exception, scope: Scope) -> JSONResponse:
    caller = scope.get(CALLER)
    path = scope["path"].removeprefix(scope.get("root_path", ""))
    if path.startswith("/agui/") or (caller and caller.is_customer):
        thread = caller.run if caller else None
        problem = for_end_user(error, thread)
    else:
        problem = problem_of(error)
    headers = error.headers if isinstance(error, HTTPException) else _HEADERS.get(problem.status)
    return JSONResponse(problem.model_dump(), problem.status, headers, MEDIA_TYPE)


def answer_with_problems(app: FastAPI) -> None:
    """Install the exception handlers, and document their responses in OpenAPI."""

    async def handle(request: Request, error: Exception) -> JSONResponse:
        # After a 409, a worker would drop a task that another gateway can serve.
        if app.state.book.core.service.closing:
            error = stopping()
        elif isinstance(error, HTTPException) and error.status_code == 413:  # raised by Starlette's body limit
            error = too_large(app.state.max_body)
        return response_to(error, request.scope)

    for kind in (Refused, errors.AgentbookError, *_SERVER_FAULTS, RequestValidationError, HTTPException, Exception):
        app.add_exception_handler(kind, handle)
    describe = app.openapi
    app.openapi = lambda: _with_problems(describe())


def refusals(meanings: dict[int, str]) -> dict[int | str, dict[str, Any]]:
    """Convert a mapping of status codes to descriptions into the `responses` argument of a FastAPI route."""
    return {status: {"description": meaning} for status, meaning in meanings.items()}


def _with_problems(document: dict[str, Any]) -> dict[str, Any]:
    schemas = document["components"]["schemas"]
    schemas["Problem"] = Problem.model_json_schema()
    for name in ("HTTPValidationError", "ValidationError"):
        schemas.pop(name, None)
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            _document_problems(path, method, operation)
    return document


def _document_problems(path: str, method: str, operation: dict[str, Any]) -> None:
    responses = operation["responses"]
    needs_token = "security" in operation
    has_body = "requestBody" in operation
    is_validated = bool(responses.pop("422", None))
    for status, applies, meaning in (
        ("400", True, "The body is not JSON, or the `Host` is not allowed."),
        ("401", needs_token, "The token is missing, wrong, expired or revoked."),
        ("403", needs_token, "The token does not allow this."),
        ("404", "{" in path, "The resource does not exist."),
        ("409", "{run}" in path, "The run's stored data is damaged, or has a newer format."),
        ("413", has_body, "The body is too large."),
        ("422", is_validated, "A value is invalid; `detail` names the field."),
        ("503", needs_token, "The book is unavailable. Send the same request again."),
        ("507", method != "get", "The book's store is full."),
    ):
        if applies:
            responses.setdefault(status, {"description": meaning})
    for status, response in responses.items():
        if status >= "400":
            response["content"] = {MEDIA_TYPE: {"schema": {"$ref": "#/components/schemas/Problem"}}}
    operation["responses"] = dict(sorted(responses.items()))
