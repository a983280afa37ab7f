"""OpenTelemetry spans for turns, model calls, tool calls and steps. Tracing is off until you set a provider.

Install ``opentelemetry-sdk`` and an exporter, and set the provider before you open a book:

    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter

    provider = TracerProvider()
    provider.add_span_processor(BatchSpanProcessor(ConsoleSpanExporter()))
    trace.set_tracer_provider(provider)

All spans of a run, in any process, belong to the trace in which the run was started. Its snapshot, dispatches and
events carry the W3C trace context.

    start billing                   the call to `book.start`
    ├─ invoke_agent billing         one per attempt at a turn (`process` for a handler)
    │  ├─ chat scripted             a model request
    │  ├─ execute_tool refund       a tool call, and the parent of any spans that the tool creates
    │  └─ step fetch                a named step
    └─ invoke_agent billing         the next turn, or the same turn after a crash

A turn's `agentbook.outcome` is its final event, such as `step.completed`, or the signal or error that interrupted it,
such as `Fenced`. A replayed call does not execute, so it appears as an event on the turn (such as `agentbook.replayed`)
instead of a span. There is no span for the whole run, because a span cannot stay open across processes, and none for
the engine, which runs no user code.

Names follow OpenTelemetry's semantic conventions for generative AI and messaging, and otherwise start with
``agentbook.``. Spans never contain inputs, outputs or model messages. Error messages are redacted as in the journal.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Generator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace import INVALID_SPAN as INVALID_SPAN
from opentelemetry.trace import Span as Span
from opentelemetry.trace import SpanKind as SpanKind
from opentelemetry.trace import Status, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from agentbook.base import system
from agentbook.base.credentials import without_url_credentials
from agentbook.base.errors import Signal
from agentbook.base.notices import redacted

HEADER = "traceparent"
"""The header that carries the W3C trace context."""

Attribute = str | int | float | bool
Redact = Callable[[str], str]

NO_SPAN = nullcontext(INVALID_SPAN)

_propagator = TraceContextTextMapPropagator()

_LONGEST_TEXT = 4096

_names_provider = system.variable_check("OTEL_PYTHON_TRACER_PROVIDER")

_PROVIDERS = {
    "azure": "azure.ai.openai",
    "bedrock": "aws.bedrock",
    "google": "gcp.gen_ai",
    "google-cloud": "gcp.vertex_ai",
    "google-gla": "gcp.gemini",
    "google-vertex": "gcp.vertex_ai",
    "grok": "x_ai",
    "mistral": "mistral_ai",
    "moonshotai": "moonshot_ai",
    "openai-chat": "openai",
    "openai-responses": "openai",
    "xai": "x_ai",
}
"""The conventional provider names, where they differ from the prefix of ``provider:name``."""

_TOKENS = {
    "input_tokens": "gen_ai.usage.input_tokens",
    "prompt_tokens": "gen_ai.usage.input_tokens",
    "output_tokens": "gen_ai.usage.output_tokens",
    "completion_tokens": "gen_ai.usage.output_tokens",
}
"""Maps providers' usage keys to the conventional attribute names."""


class TurnSpan:
    """Holds the current turn's span. Code that resumes after a wait continues under the next turn's span."""

    __slots__ = ("span",)

    def __init__(self) -> None:
        self.span: Span = INVALID_SPAN


turn: ContextVar[TurnSpan | None] = ContextVar("turn", default=None)
"""The turn that the current code belongs to."""


def _current() -> Span:
    """Return the current span, or the turn's span if the current one ended during a wait."""
    current = trace.get_current_span()
    turn_span = turn.get()
    if turn_span is None or current.is_recording():
        return current
    return turn_span.span


def span(
    name: str,
    attributes: Mapping[str, Attribute],
    redact: Redact,
    *,
    kind: SpanKind = SpanKind.INTERNAL,
    under: Context | None = None,
) -> AbstractContextManager[Span]:
    """Open a span around a block, under the current span by default. Any exception but a `Signal` fails it."""
    return _span(name, attributes, redact, kind, under) if _enabled() else NO_SPAN


@contextmanager
def _span(
    name: str, attributes: Mapping[str, Attribute], redact: Redact, kind: SpanKind, under: Context | None
) -> Generator[Span]:
    if under is None:
        under = trace.set_span_in_context(_current())
    attributes = _without_secrets(attributes, redact)
    # OpenTelemetry's own exception recording is disabled, because it would not redact secrets.
    with trace.get_tracer("agentbook").start_as_current_span(
        redact(name), under, kind, attributes, record_exception=False, set_status_on_exception=False
    ) as opened:
        try:
            yield opened
        except Signal:
            raise
        except BaseException as error:
            failed(opened, error, redact)
            raise


def failed(on: Span, error: BaseException | str, redact: Redact) -> None:
    if not on.is_recording():
        return
    kind, text, stack = _parts(error)
    message = _shortened(without_url_credentials(redact(text)))
    trace_text = _shortened(without_url_credentials(redact(stack)))
    details = {"exception.type": kind, "exception.message": message, "exception.stacktrace": trace_text}
    on.add_event("exception", details)
    on.set_attribute("error.type", kind)
    on.set_status(Status(StatusCode.ERROR, message))


def answered(how: str, attributes: Mapping[str, Attribute]) -> None:
    """Add the span event ``agentbook.{how}`` for a call that did not execute, for example because it was replayed."""
    current = _current()
    if current.is_recording():
        current.add_event(f"agentbook.{how}", _without_secrets(attributes, redacted))


def of_model(name: str) -> dict[str, Attribute]:
    """Return the span attributes for ``provider:name``. A custom model's name is also used as its provider."""
    provider, _, model = name.partition(":")
    return {"gen_ai.provider.name": _PROVIDERS.get(provider, provider), "gen_ai.request.model": model or name}


def model_span(name: str, more: Mapping[str, Attribute], redact: Redact) -> AbstractContextManager[Span]:
    attributes = {"gen_ai.operation.name": "chat", **of_model(name), **more}
    return span(f"chat {attributes['gen_ai.request.model']}", attributes, redact, kind=SpanKind.CLIENT)


def tool_span(name: str, call_id: str, more: Mapping[str, Attribute], redact: Redact) -> AbstractContextManager[Span]:
    attributes = {"gen_ai.operation.name": "execute_tool", "gen_ai.tool.name": name, "gen_ai.tool.call.id": call_id}
    return span(f"execute_tool {name}", {**attributes, **more}, redact)


def used(on: Span, usage: Mapping[str, object] | None) -> None:
    for name, count in (usage or {}).items():
        if name in _TOKENS and isinstance(count, int):
            on.set_attribute(_TOKENS[name], count)


def context(carried: str | None) -> Context:
    """Parse a `traceparent` value. None gives an empty context, which starts a new trace."""
    if carried is None:
        return Context()
    return _propagator.extract({HEADER: carried}, Context())


def carried() -> str | None:
    """Return the current `traceparent` value to send with a message, or None if tracing is off."""
    current = _current()
    if current is INVALID_SPAN:
        return None
    carrier: dict[str, str] = {}
    _propagator.inject(carrier, trace.set_span_in_context(current))
    return carrier.get(HEADER)


def headers(carried: str | None) -> dict[str, str] | None:
    return None if carried is None else {HEADER: carried}


def _without_secrets(attributes: Mapping[str, Attribute], redact: Redact) -> dict[str, Attribute]:
    return {name: redact(value) if isinstance(value, str) else value for name, value in attributes.items()}


def _parts(error: BaseException | str) -> tuple[str, str, str]:
    if isinstance(error, str):
        return "Error", error, ""
    kind = type(error).__name__
    try:
        return kind, str(error), "".join(traceback.format_exception(error, limit=-8))
    except Exception as cause:  # noqa: BLE001 - a failing `__str__` must not hide the original error
        return kind, f"<str() raised {type(cause).__name__}>", ""


def _shortened(text: str) -> str:
    return text[:_LONGEST_TEXT].encode("utf-8", "backslashreplace").decode()


def _enabled() -> bool:
    """Return whether a tracer provider is set. Without one, even no-op spans are skipped."""
    if getattr(trace, "_TRACER_PROVIDER", True) is None and not _names_provider():
        return False  # same result as `get_tracer_provider`, without its slow environment lookup
    return not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)
