"""Durable agents for notebooks and services: after a crash, a run resumes without repeating an unsafe call.

Example:
    >>> from agentbook import Agent, ScriptedModel, ToolCall, tool
    >>> @tool(replay="safe")
    ... def search(query: str) -> list[str]:
    ...     '''Search the orders.'''
    ...     return ["Order 42 was delivered."]
    >>> model = ScriptedModel([ToolCall("search", {"query": "42"}), "It was delivered."])
    >>> agent = Agent("clerk", model=model, tools=[search])

    Run it with ``agentbook.open().start(agent, "Where is order 42?", run_id="order-42").wait()``.

The public API is what ``dir(agentbook)`` lists, and the modules `agentbook.adapters`, `agentbook.crashlab`,
`agentbook.gateway`, `agentbook.hooks` and `agentbook.testing`. All other modules are internal, and may change in any
release.

Names are loaded on first use, so ``import agentbook`` takes a few milliseconds.
"""

from __future__ import annotations

from importlib import import_module

from agentbook import errors
from agentbook.errors import *

TYPE_CHECKING = False  # importing `typing` would take most of the time of ``import agentbook``
if TYPE_CHECKING:
    from agentbook.adapters.any_library.block import FunctionAgent, journaled
    from agentbook.adapters.any_library.tools import journaled_tools
    from agentbook.adapters.pydantic_ai.agent import PydanticAgent as PydanticAgent
    from agentbook.adapters.pydantic_ai.durable import Durable as Durable
    from agentbook.authoring import Agent, Tool, handler, sub_agent, tool, workflow
    from agentbook.book import Book, Run, current, load
    from agentbook.book import open as open  # noqa: A004 - called as `agentbook.open`, like `gzip.open`
    from agentbook.clock import Clock, SettableClock
    from agentbook.durable.parallel import TasksFailed
    from agentbook.durable.reconcilers import did_not_happen, happened, unknown
    from agentbook.durable.step_functions import Task
    from agentbook.durable.tool_call_types import ToolCall
    from agentbook.durable.workflow_context import WorkflowContext
    from agentbook.experiments.compare import compare
    from agentbook.history.calls import Call
    from agentbook.mcp import mcp_tools
    from agentbook.models import Image, ModelReply, ModelRequest, ProviderModel, ScriptedModel
    from agentbook.notices import AgentbookWarning
    from agentbook.proofs.verification import verify
    from agentbook.recordings.recorded_model import RecordedModel
    from agentbook.recordings.recording import record
    from agentbook.runs.budgets import Budget
    from agentbook.runs.limits import LoopBounds
    from agentbook.runs.retries import RetryPolicy
    from agentbook.runs.timers import MemoryWaker, Waker
    from agentbook.settings import Settings
    from agentbook.worker.task_context import Journal, TaskContext

    __version__: str

__all__ = [
    "Agent", "AgentbookWarning", "Book", "Budget", "Call", "Clock", "FunctionAgent", "Image", "Journal", "LoopBounds",
    "MemoryWaker", "ModelReply", "ModelRequest", "ProviderModel", "RecordedModel", "RetryPolicy", "Run",
    "ScriptedModel", "SettableClock", "Settings", "Task", "TaskContext", "TasksFailed", "Tool", "ToolCall", "Waker",
    "WorkflowContext", "compare", "current", "did_not_happen", "handler", "happened", "journaled", "journaled_tools",
    "load", "mcp_tools", "record", "sub_agent", "tool", "unknown", "verify", "workflow",
]  # fmt: skip
__all__ += errors.__all__
# Public, but left out of a star import: `open` would hide the builtin. `Durable` and `PydanticAgent` need Pydantic AI.

_NAMES = {
    "agentbook.adapters.any_library.block": ["FunctionAgent", "journaled"],
    "agentbook.adapters.any_library.tools": ["journaled_tools"],
    "agentbook.authoring": ["Agent", "Tool", "handler", "sub_agent", "tool", "workflow"],
    "agentbook.book": ["Book", "Run", "current", "load", "open"],
    "agentbook.clock": ["Clock", "SettableClock"],
    "agentbook.durable.reconcilers": ["did_not_happen", "happened", "unknown"],
    "agentbook.durable.tool_call_types": ["ToolCall"],
    "agentbook.durable.workflow_context": ["WorkflowContext"],
    "agentbook.durable.step_functions": ["Task"],
    "agentbook.durable.parallel": ["TasksFailed"],
    "agentbook.experiments.compare": ["compare"],
    "agentbook.history.calls": ["Call"],
    "agentbook.mcp": ["mcp_tools"],
    "agentbook.models": ["Image", "ModelReply", "ModelRequest", "ProviderModel", "ScriptedModel"],
    "agentbook.notebook": ["load_ipython_extension", "unload_ipython_extension"],
    "agentbook.notices": ["AgentbookWarning"],
    "agentbook.adapters.pydantic_ai.agent": ["PydanticAgent"],
    "agentbook.adapters.pydantic_ai.durable": ["Durable"],
    "agentbook.proofs.verification": ["verify"],
    "agentbook.recordings.recorded_model": ["RecordedModel"],
    "agentbook.recordings.recording": ["record"],
    "agentbook.runs.budgets": ["Budget"],
    "agentbook.runs.limits": ["LoopBounds"],
    "agentbook.runs.retries": ["RetryPolicy"],
    "agentbook.runs.timers": ["MemoryWaker", "Waker"],
    "agentbook.settings": ["Settings"],
    "agentbook.worker.task_context": ["Journal", "TaskContext"],
}
_HOME = {name: module for module, names in _NAMES.items() for name in names}

BUILTIN_WRAPPERS = {"pydantic_ai.agent:AbstractAgent": "agentbook.adapters.pydantic_ai.agent:wrapper_of"}
"""Wrappers for other libraries' agents, keyed by agent class. They seed the registry in `wrappers.py`."""


def __getattr__(name: str) -> object:
    if name == "__version__":
        from importlib.metadata import version

        value: object = version("agentbook")
    elif name in ("gateway", "hooks"):  # public modules, which are not listed
        value = import_module(f"agentbook.{name}")
    elif name in _HOME:
        value = getattr(import_module(_HOME[name]), name)
    else:
        raise AttributeError(f"module 'agentbook' has no attribute {name!r}")
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    from importlib.util import find_spec

    # `help` and `inspect` get every listed name, and these two raise `MissingExtra` without Pydantic AI.
    return sorted([*__all__, "open", *(["Durable", "PydanticAgent"] if find_spec("pydantic_ai") else [])])
