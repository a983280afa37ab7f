"""Renders a journal as rows, text, HTML and graphs, without I/O and independently of any front end.

Attributes such as ``views.timeline`` are imported lazily, so a process that only runs agents does not load them.

This package is internal. Import public names from `agentbook`.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from agentbook.views import (
        agent_outline,
        call_list,
        chat,
        chat_types,
        costs,
        dashboard,
        events,
        forms,
        graph,
        run_facts,
        tables,
        timeline,
    )

__all__ = [
    "agent_outline",
    "call_list",
    "chat",
    "chat_types",
    "costs",
    "dashboard",
    "events",
    "forms",
    "graph",
    "run_facts",
    "tables",
    "timeline",
]


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module 'agentbook.views' has no attribute {name!r}")
    return import_module(f"agentbook.views.{name}")
