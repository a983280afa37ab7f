"""Refuses a Pydantic AI tool whose metadata asks for a safeguard, if its agent runs without agentbook.

A plain ``agent.run`` never calls agentbook, so ``metadata={"agentbook": {"once": …}}`` would be ignored. The library
has no hook for all agents, so this module wraps the method through which every tool call passes.

``import agentbook`` imports this module. It must not import Pydantic AI, which takes a second, or even `typing`.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from importlib import import_module

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any

_MODULE = "pydantic_ai.tool_manager"

_SAFEGUARDS = ("once", "approve", "state", "state_only")
"""The options that a plain call would bypass. The others only describe a call, or say what follows a crash."""


def guard() -> None:
    """Check the tool calls of every Pydantic AI agent, from now on or once the library is imported."""
    sys.meta_path.insert(0, _Finder())
    if _MODULE in sys.modules:
        _wrap_validation(import_module(_MODULE))  # waits if another thread is still importing it


class _Finder:
    """Lets the other finders locate the library's module, and gives it a `_Loader`."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname != _MODULE:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        for finder in later:
            spec: Any = finder.find_spec(fullname, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None:
                spec.loader = _Loader(spec.loader)
                return spec
        return None


class _Loader:
    """Executes the module with its own loader, and then wraps its method."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        _wrap_validation(module)


def _wrap_validation(module: ModuleType) -> None:
    """Wrap the validation of a call, which precedes its approval, its hooks and the other calls of its reply."""
    from functools import wraps

    manager: Any = getattr(module, "ToolManager", None)
    validate = getattr(manager, "validate_tool_call", None)
    if validate is None:
        return  # a version that agentbook does not support must still be importable

    @wraps(validate)
    async def validate_tool_call(*args: Any, **kwargs: Any) -> Any:
        validated = await validate(*args, **kwargs)
        if validated.args_valid and _has_safeguard(validated.tool.tool_def.metadata):
            from agentbook.adapters.pydantic_ai.durable import refuse_in_plain_run

            refuse_in_plain_run(validated.ctx, validated.tool.tool_def)
        return validated

    manager.validate_tool_call = validate_tool_call


def _has_safeguard(metadata: Mapping[str, Any] | None) -> bool:
    options: Mapping[str, object] = (metadata or {}).get("agentbook", {})
    if not isinstance(options, Mapping):  # pyright: ignore[reportUnnecessaryIsInstance] - user code
        return True  # it is refused as invalid
    return any(options.get(option) not in (None, False) for option in _SAFEGUARDS)
