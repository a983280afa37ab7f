"""Renders a journal as rows, text, HTML and graphs, without I/O and independently of any front end.

Attributes such as ``views.costs`` are imported lazily, so a process that only runs agents does not load them.

This package is internal. Import public names from `agentbook`.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from agentbook.views import call_list, card_file, costs, dashboard, events, read_only_card, run_facts, state, tables
    from agentbook.views.chat import asks, buttons, forms, left_out, transcript
    from agentbook.views.chat import types as chat_types
    from agentbook.views.graph import run_graph
    from agentbook.views.timeline import run_timeline

__all__ = [
    "asks",
    "buttons",
    "call_list",
    "card_file",
    "chat_types",
    "costs",
    "dashboard",
    "events",
    "forms",
    "left_out",
    "read_only_card",
    "run_facts",
    "run_graph",
    "run_timeline",
    "state",
    "tables",
    "transcript",
]

_IN_SUBPACKAGES = {
    "asks": "chat.asks",
    "buttons": "chat.buttons",
    "chat_types": "chat.types",
    "forms": "chat.forms",
    "left_out": "chat.left_out",
    "run_graph": "graph.run_graph",
    "run_timeline": "timeline.run_timeline",
    "transcript": "chat.transcript",
}


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module 'agentbook.views' has no attribute {name!r}")
    module = import_module(f"agentbook.views.{_IN_SUBPACKAGES.get(name, name)}")
    globals()[name] = module
    return module
