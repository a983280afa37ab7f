"""Span creation: disabled without a provider, errors are redacted, and signals are not errors."""

import asyncio
import subprocess
import sys
import textwrap

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import StatusCode

from agentbook.base import tracing
from agentbook.base.errors import Fenced, Sleeping
from agentbook.durable.journal.redaction import Redactor

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
CARRIED = f"00-{TRACE}-00f067aa0ba902b7-01"


@pytest.fixture
def spans(monkeypatch):
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
    return exporter.get_finished_spans


def plain(text):
    return text


def test_without_a_provider_no_span_is_created_and_the_sdk_is_not_imported():
    code = textwrap.dedent("""
        import sys
        from agentbook.base import tracing
        with tracing.span("chat", {}, str) as opened:
            assert not opened.is_recording()
            assert tracing.carried() is None and tracing.headers(None) is None
            tracing.answered("replayed", {})
            tracing.failed(opened, ValueError("no"), str)
        print("opentelemetry.sdk" in sys.modules)
    """)
    assert subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True).stdout == "False\n"


def test_importing_agentbook_does_not_import_opentelemetry():
    code = "import sys, agentbook; print(any(name.startswith('opentelemetry') for name in sys.modules))"
    assert subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True).stdout == "False\n"


def test_error_message_cause_and_stack_are_redacted(spans):
    redactor = Redactor()
    redactor.add("hunter22", "PASSWORD")
    error = RuntimeError("the password hunter22 was refused")
    error.__cause__ = ValueError("hunter22 is wrong")
    with pytest.raises(RuntimeError), tracing.span("execute_tool pay", {}, redactor.text):
        raise error
    (span,) = spans()
    assert span.status.status_code is StatusCode.ERROR
    assert span.status.description == "the password «redacted: PASSWORD» was refused"
    assert span.attributes["error.type"] == "RuntimeError"
    (event,) = span.events
    assert event.name == "exception"
    assert event.attributes["exception.type"] == "RuntimeError"
    assert "ValueError: «redacted: PASSWORD» is wrong" in event.attributes["exception.stacktrace"]
    assert "hunter22" not in span.to_json()


def test_secret_is_redacted_before_truncation(spans):
    redactor = Redactor()
    secret = "s3cret" * 20
    redactor.add(secret)
    error = ValueError("x" * 4090 + secret)
    with pytest.raises(ValueError, match="x"), tracing.span("step", {}, redactor.text):
        raise error
    assert "s3cret" not in spans()[0].to_json()
    assert len(spans()[0].status.description) == 4096


def test_unprintable_error_is_still_recorded(spans):
    class Broken(Exception):
        def __str__(self):
            raise KeyError("no text")

    for error in (Broken(), ValueError("half a \ud83d")):
        with pytest.raises(type(error)), tracing.span("step", {}, plain):
            raise error
    broken, half = spans()
    assert broken.status.description == "<str() raised KeyError>"
    assert half.status.description == "half a \\ud83d"


@pytest.mark.parametrize("signal", [Sleeping("r", "nap", "2030-01-01"), Fenced("r", "kernel 1", 3, "now")])
def test_signal_is_not_an_error(spans, signal):
    with pytest.raises(type(signal)), tracing.span("step", {}, plain):
        raise signal
    assert spans()[0].status.status_code is StatusCode.UNSET
    assert not spans()[0].events


def test_cancelled_call_is_recorded_as_cancelled(spans):
    with pytest.raises(asyncio.CancelledError), tracing.span("execute_tool", {}, plain):
        raise asyncio.CancelledError
    assert spans()[0].attributes["error.type"] == "CancelledError"


def test_span_continues_the_trace_of_its_message(spans):
    with tracing.span("turn", {}, plain, under=tracing.context(CARRIED)):
        assert tracing.carried().startswith(f"00-{TRACE}-")
        assert tracing.headers(tracing.carried()) == {"traceparent": tracing.carried()}
    assert format(spans()[0].parent.span_id, "016x") == "00f067aa0ba902b7"


@pytest.mark.parametrize("carried", [None, "", "nonsense"])
def test_missing_context_starts_a_new_trace(spans, carried):
    with (
        tracing.span("where the book was opened", {}, plain),
        tracing.span("turn", {}, plain, under=tracing.context(carried)),
    ):
        pass
    turn, opened = spans()
    assert turn.parent is None
    assert turn.context.trace_id != opened.context.trace_id


@pytest.mark.parametrize(
    ("name", "provider", "model"),
    [
        ("openai:gpt-5", "openai", "gpt-5"),
        ("google-vertex:gemini-3", "gcp.vertex_ai", "gemini-3"),
        ("ollama:llama3.2:latest", "ollama", "llama3.2:latest"),
        ("scripted", "scripted", "scripted"),
    ],
)
def test_model_attributes_follow_the_conventions(name, provider, model):
    assert tracing.of_model(name) == {"gen_ai.provider.name": provider, "gen_ai.request.model": model}


@pytest.mark.parametrize(
    ("usage", "told"),
    [
        ({"input_tokens": 12, "output_tokens": 3}, (12, 3)),
        ({"prompt_tokens": 12, "completion_tokens": 3, "details": {"cached": 1}}, (12, 3)),
        ({"input_tokens": "twelve"}, (None, None)),
        (None, (None, None)),
    ],
)
def test_token_attributes_follow_the_conventions(spans, usage, told):
    with tracing.span("chat", {}, plain) as opened:
        tracing.used(opened, usage)
    attributes = spans()[0].attributes
    assert (attributes.get("gen_ai.usage.input_tokens"), attributes.get("gen_ai.usage.output_tokens")) == told


@pytest.mark.rule("no-credential-in-an-error")
def test_a_span_has_no_credential_from_the_url_of_an_error(spans):
    error = OSError("429 for https://ada:sesame@search.example/?q=tea&key=made-up-5c1d9e07")
    with pytest.raises(OSError, match="429"), tracing.span("search", {}, plain):
        raise error
    (span,) = spans()
    assert span.status.description == "429 for https://«redacted: login»@search.example/?q=tea&«redacted: key»"
    assert "made-up" not in str(span.events[0].attributes)
