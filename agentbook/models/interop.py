"""Public conversions between agentbook's models and those of Pydantic AI, on which `ProviderModel` is built.

Importing this module needs the ``models`` extra.
"""

from agentbook.base.prices import usage_of
from agentbook.models.context_window import MAX_RESULT_CHARACTERS, truncated
from agentbook.models.messages import arguments_of, well_formed
from agentbook.models.metering import Meter, http_clients
from agentbook.models.plain_values import readable
from agentbook.models.provider import has_remote_tools, parts_of_model
from agentbook.models.provider_client import keyless_model, on_this_loop, secrets_of
from agentbook.models.provider_messages import (
    CallSeparator,
    check_failure,
    check_stream_ended,
    content_of,
    failure_of,
    preview_activity,
    recordable_message,
    recordable_request,
    response_of,
    sendable,
    sent_of,
    text_of,
)

__all__ = [
    "MAX_RESULT_CHARACTERS",
    "CallSeparator",
    "Meter",
    "arguments_of",
    "check_failure",
    "check_stream_ended",
    "content_of",
    "failure_of",
    "has_remote_tools",
    "http_clients",
    "keyless_model",
    "on_this_loop",
    "parts_of_model",
    "preview_activity",
    "readable",
    "recordable_message",
    "recordable_request",
    "response_of",
    "secrets_of",
    "sendable",
    "sent_of",
    "text_of",
    "truncated",
    "usage_of",
    "well_formed",
]
