"""The adapter for Pydantic AI (reference/pydantic-ai.md). It is imported only when such an agent is used."""

from agentbook.adapters.api import MissingExtra

try:
    import pydantic_ai.durable_exec  # noqa: F401  # pyright: ignore[reportUnusedImport]
except ImportError as error:
    raise MissingExtra("an agent of Pydantic AI", "models") from error
