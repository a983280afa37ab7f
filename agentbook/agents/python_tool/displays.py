"""Collects the tables and pictures that the code shows to the user, and announces the output that is not shown."""

# pyright: basic, reportPrivateUsage=true

from __future__ import annotations

import contextlib
import sys
from base64 import b64encode
from typing import Any

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.codec.arrow_and_images import IMAGE_CLASS
from agentbook.base.errors import ValueNotJournalable
from agentbook.base.optional_libraries import loaded_class

BACKEND = f"module://{__package__}.matplotlib_backend"

_FIGURE = "(The user sees a figure.)"
_IMAGE = "(The user sees an image.)"
_NOT_SHOWN = "(This HTML or interactive output is not shown to the user. Use matplotlib or a table, or save a file.)"
_ONLY_TEXT = "(Its HTML form is not shown to the user.)"
_TEXTS = ("text/markdown", "text/plain", "text/latex")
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

hidden: list[str] = []
"""The texts of its outputs of which the user sees no more than one line."""


def present(value: Any) -> str | None:
    """Show a table, a figure or an image to the user, and return the text for the model. None for any other value."""
    if any(isinstance(value, loaded_class(*table)) for table in _TABLES):
        head = value.head(_ROWS) if hasattr(value, "head") else value.slice(0, _ROWS)
        caption = f"(The table has {len(value):,} rows. The first {_ROWS} are recorded.)" if len(value) > _ROWS else ""
        return _show(head, _text_of_table(value), caption)
    if isinstance(value, loaded_class("PIL.Image", "Image")):
        return _show(value, _IMAGE)
    if isinstance(value, (loaded_class("matplotlib.figure", "Figure"), loaded_class("matplotlib.axes", "Axes"))):
        _show_figure(value.figure.figure)
        return ""
    return "" if _is_part_of_figure(value) else None


def _text_of_table(table: Any) -> str:
    """Return a table's `repr`, with the names of all columns if that leaves some out."""
    text = repr(table)
    if len(table.shape) == 1:
        return text
    columns = table.column_names if isinstance(table, loaded_class("pyarrow", "Table")) else table.columns
    names = [str(column) for column in columns if not isinstance(column, tuple)]
    if all(name in text for name in names):
        return text
    return f"{text}\nAll columns: {', '.join(names)}"


def present_bundle(bundle: dict[str, Any]) -> str:
    """Show the picture in one of IPython's MIME bundles, if it has one, and return the text for the model.

    HTML is never shown, because even in a sandboxed frame its scripts can send data away.
    """
    for kind in ("image/png", "image/jpeg"):
        if kind in bundle:
            data = bundle[kind] if isinstance(bundle[kind], str) else b64encode(bundle[kind]).decode()
            fields: JsonValue = {"url": f"data:{kind};base64,{''.join(data.split())}"}
            return _show(codec.Encoded({"$type": "pydantic", "class": IMAGE_CLASS, "fields": fields}), _IMAGE)
    text = next((str(bundle[kind]) for kind in _TEXTS if kind in bundle), "")
    if all(kind in _TEXTS for kind in bundle):
        return text
    if "\n" in text.strip():  # such as the table of a query
        captions.append((_ONLY_TEXT, "(Its HTML form is not shown.)"))
        return f"{text.rstrip()}\n{_ONLY_TEXT}"
    hidden.append(text)
    if len(hidden) > 1 and not text:  # a chart may come in several bundles
        return ""
    captions.append((_NOT_SHOWN, ""))
    return f"{text}\n{_NOT_SHOWN}".lstrip()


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
