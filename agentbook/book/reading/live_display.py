"""How a notebook displays a run, a book or a batch: as a live widget if it can, and otherwise as a static view."""

from __future__ import annotations

from collections.abc import Callable
from importlib.util import find_spec
from types import SimpleNamespace
from typing import Any

from agentbook.base import displays
from agentbook.cell_identity.marimo_cells import in_marimo_page

live_views: dict[str, Callable[..., Any]] = {}
"""What IPython's extension provides: ``waited``, ``find_card`` and ``keep_card``. Empty without it."""


def live_widget(subject: object) -> Any:
    """Return a new widget for `subject`, or None if the caller's front end shows none."""
    if live_views or (in_marimo_page() and find_spec("anywidget")):  # marimo loads no extensions
        return displays.new_widget(subject)
    return None


class LiveDisplay:
    """Gives a class the display hooks of IPython and marimo. Its ``_repr_mimebundle_`` is the fallback."""

    __slots__ = ()

    def _live_widget(self) -> Any:
        return live_widget(self)

    def _ipython_display_(self) -> None:
        widget = self._live_widget()
        if widget is None:
            raise NotImplementedError  # IPython then asks for the static view
        widget.show()

    def _display_(self: Any) -> object:
        widget = self._live_widget()
        if widget is None:
            return SimpleNamespace(_repr_mimebundle_=self._repr_mimebundle_)
        return widget.as_output()
