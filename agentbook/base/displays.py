"""The displays that a class offers although a package above it draws them.

`agentbook/__init__.py` lies above all packages, and assigns these functions. Each imports its view at the first call.
"""

from __future__ import annotations

TYPE_CHECKING = False  # every `import agentbook` loads this module, so avoid importing `typing`
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

new_widget: Callable[[object], Any]
"""Return a live widget for a run, a book, a batch or a list of pending items."""

agent_graph: Callable[[Any, Any], Any]
"""Return the graph of an agent's definition, in a given direction."""

agent_html: Callable[[Any], str]
"""Render an agent's definition as HTML."""
