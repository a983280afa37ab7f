"""The adapter for Pydantic AI (reference/pydantic-ai.md). It is imported only when such an agent is used."""

from agentbook.adapters.api import MissingExtra, require_private_names

try:
    from pydantic_ai.durable_exec import BaseDurabilityCapability
except ImportError as error:
    raise MissingExtra("an agent of Pydantic AI", "models") from error

# `Durable` overrides these. Every route to a durable agent imports this package before it writes anything.
require_private_names(
    "pydantic-ai-slim",
    BaseDurabilityCapability,
    "_handles_deferred_tool_calls",
    "_invoke_capability_operation",
    "_prepare_workspace",
)
