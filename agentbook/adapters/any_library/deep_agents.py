"""The hooks for deepagents, which gives an agent tools that its user never holds, and so cannot wrap.

See internals/any-library.md, Built-in tools.
"""

# pyright: basic, reportPrivateUsage=true

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from agentbook.adapters.any_library.context import current_block
from agentbook.adapters.any_library.library_contexts import classes_of
from agentbook.adapters.any_library.tools import journaled_built_in

_READ_ONLY = ("ls", "read_file", "glob", "grep")


def targets() -> list[tuple[Any, str, Callable[[Any], Any]]]:
    """Return each class and method to hook, with its hook. There are none unless deepagents is installed."""
    if "deepagents" not in sys.modules and find_spec("deepagents") is None:
        return []
    tool_class = import_module("langchain_core.tools").StructuredTool
    found: list[Any] = [(tool_class, "run", _journaling), (tool_class, "arun", _journaling)]
    # Importing this module would take seconds in every process, whichever library it uses.
    middleware = getattr(sys.modules.get("deepagents.middleware.summarization"), "SummarizationMiddleware", None)
    if hasattr(middleware, "_get_session_id"):
        found.append((middleware, "_get_session_id", _naming_history))
    return found


def _journaling(run: Callable[..., Any]) -> Callable[..., Any]:
    if inspect.iscoroutinefunction(run):

        async def async_hook(tool: Any, /, *args: Any, **kwargs: Any) -> Any:
            return await run(_for_block(tool), *args, **kwargs)

        return functools.wraps(run)(async_hook)

    def hook(tool: Any, /, *args: Any, **kwargs: Any) -> Any:
        return run(_for_block(tool), *args, **kwargs)

    return functools.wraps(run)(hook)


def _for_block(tool: Any) -> Any:
    """Wrap a file or shell tool, unless its files are in the graph's state, which a replay builds again."""
    is_built_in = getattr(tool.func, "__module__", None) == "deepagents.middleware.filesystem"
    is_wrapped = "_run" in vars(tool)
    if current_block.get() is None or not is_built_in or is_wrapped:
        return tool
    middleware = inspect.getclosurevars(inspect.unwrap(tool.func)).nonlocals.get("self")
    if classes_of(getattr(middleware, "backend", None))[0] == "deepagents.StateBackend":
        return tool
    return journaled_built_in(tool, read_only=tool.name in _READ_ONLY)


def _naming_history(session_id: Callable[..., str]) -> Callable[..., str]:
    """Replace the random name of the file with a summarized history. Every later request has that name."""

    @functools.wraps(session_id)
    def hook(middleware: object, state: Any) -> str:
        block = current_block.get()
        name = session_id(middleware, state)
        if block is None or name == state.get("_summarization_session_id"):
            return name
        conversation = [message.content for message in state.get("messages", ())]
        session = block.journal.session
        return f"session_{session.fingerprint([session.run_id, conversation])[:32]}"

    return hook
