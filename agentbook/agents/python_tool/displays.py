"""Collects the tables and figures that the code shows to the user."""

# pyright: basic, reportPrivateUsage=true

from __future__ import annotations

import contextlib
import io
import sys
from typing import Any

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.errors import ValueNotJournalable
from agentbook.base.optional_libraries import loaded_class

BACKEND = f"module://{__package__}.matplotlib_backend"

_FIGURE = "(The user sees a figure.)"
_ROWS = 100
_MOST_SHOWN = 21
"""One more than a call keeps, so that the call says that it has left some out."""

_TABLES = (
    ("pandas", "DataFrame"),
    ("pandas", "Series"),
    ("polars", "DataFrame"),
    ("polars", "Series"),
    ("pyarrow", "Table"),
)

shown: list[JsonValue] = []
"""The serialized values of the running call."""

captions: list[tuple[str, str]] = []
"""Its `Reply.captions`."""


def display(*values: object) -> None:
    """Print values, and show the user those that are tables, figures or images."""
    for value in values:
        text = present(value)
        if text:
            print(text)  # noqa: T201


def present(value: Any) -> str:
    """Show a value to the user if it is a table, a figure or an image. Return the text for the model."""
    if any(isinstance(value, loaded_class(*table)) for table in _TABLES):
        head = value.head(_ROWS) if hasattr(value, "head") else value.slice(0, _ROWS)
        caption = f"(The table has {len(value):,} rows. The first {_ROWS} are recorded.)" if len(value) > _ROWS else ""
        return _show(head, repr(value), caption)
    if isinstance(value, loaded_class("PIL.Image", "Image")):
        return _show(value, "(The user sees an image.)")
    if isinstance(value, (loaded_class("matplotlib.figure", "Figure"), loaded_class("matplotlib.axes", "Axes"))):
        _show_figure(value.figure.figure)
        return ""
    if _is_part_of_figure(value):
        return ""
    return repr(value)


def show_open_figures() -> None:
    pyplot = sys.modules.get("matplotlib.pyplot")
    if pyplot is None:
        return
    try:
        for number in pyplot.get_fignums():
            _show_figure(pyplot.figure(number))
    finally:
        pyplot.close("all")


def _show_figure(figure: Any) -> None:
    if "matplotlib.pyplot" in sys.modules:
        sys.modules["matplotlib.pyplot"].close(figure)
    if len(shown) >= _MOST_SHOWN:
        return
    picture = codec.encode(figure)
    if picture not in shown:
        shown.append(picture)
        captions.append((_FIGURE, ""))
        print(_FIGURE)  # noqa: T201


def _show(value: object, text: str, caption: str = "") -> str:
    """Show a value to the user, and return its `text` for the model."""
    if len(shown) < _MOST_SHOWN:
        with contextlib.suppress(ValueNotJournalable):  # such as a column of functions; the user still has its text
            shown.append(codec.encode(value))
            captions.append((text, caption))
    return text


def is_scaffolding(value: object) -> bool:
    """Return True for what ``fig, ax = plt.subplots()`` or ``with open(…) as f`` leave. No model expects to keep it."""
    if isinstance(value, io.IOBase):
        return value.closed
    return _is_part_of_figure(value)


def _is_part_of_figure(value: Any, depth: int = 2) -> bool:
    kinds = (
        loaded_class("matplotlib.artist", "Artist"),
        loaded_class("matplotlib.container", "Container"),
        loaded_class("matplotlib.colorbar", "Colorbar"),
        loaded_class("seaborn.axisgrid", "Grid"),
    )
    if isinstance(value, kinds):
        return True
    if depth == 0 or "matplotlib" not in sys.modules:
        return False
    if isinstance(value, dict):
        value = [item for item in value.values() if not isinstance(item, list) or item]
    elif isinstance(value, loaded_class("numpy", "ndarray")) and value.dtype == object:
        value = list(value.flat)
    return (
        isinstance(value, list | tuple) and bool(value) and all(_is_part_of_figure(item, depth - 1) for item in value)
    )
