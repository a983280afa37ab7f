# pyright: basic
"""Reads the inputs of a batch as the rows of a table: an empty cell is None, and a row of empty cells is left out."""

from __future__ import annotations

import csv
import math
from collections.abc import Iterable, Mapping
from copy import copy
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from agentbook.base.errors import ConfigError
from agentbook.base.optional_libraries import loaded_class, require_pandas
from agentbook.models.messages import well_formed

if TYPE_CHECKING:
    import pandas as pd

_CSV_READERS = (csv.DictReader, type(csv.reader([])))


class InputRow(NamedTuple):
    """One input of a batch.

    Attributes:
        label: Names the row for the user.
        passed: The input as the caller has passed it.
        value: The input that a run gets. It is the object `passed`, unless a cell had to be replaced.
    """

    label: object
    passed: object
    value: object
    is_empty: bool


def read_table(inputs: Any) -> tuple[list[InputRow], pd.Index]:
    """Return the inputs of `Book.map`, with their index."""
    require_pandas("book.map()")
    values, index = _values_and_index(inputs)
    labeled = zip(index.tolist(), values, strict=True)
    if isinstance(inputs, _CSV_READERS):
        return [_csv_row(label, value) for label, value in labeled], index
    is_column = type(inputs).__module__.partition(".")[0] in ("pandas", "polars", "pyarrow")
    return [input_row(label, value, is_cell=is_column) for label, value in labeled], index


def _values_and_index(inputs: Any) -> tuple[list[object], pd.Index]:
    import pandas as pd

    if isinstance(inputs, str | bytes) or not isinstance(inputs, Iterable):
        raise ConfigError(f"Invalid inputs {inputs!r:.80}: expected a list, a dict, a Series or a DataFrame.")
    table = cast("Any", inputs)
    if hasattr(table, "to_dicts"):  # polars, whose DataFrame iterates over its columns
        table = pd.DataFrame(table.to_dicts(), dtype=object)
    if isinstance(table, pd.DataFrame):
        if table.columns.has_duplicates or (len(table) and table.columns.empty):
            raise ConfigError(f"Invalid columns {list(table.columns)}: expected at least one, with distinct names.")
        return [*table.to_dict("records")], table.index
    if isinstance(inputs, Mapping):
        return list(table.values()), pd.Index(well_formed(list(table)))
    values = table.tolist() if hasattr(table, "tolist") else list(table)
    values = [_without_numpy_scalar(value) for value in values]
    if isinstance(inputs, pd.Series):
        return values, table.index
    return values, pd.RangeIndex(len(values))


def _without_numpy_scalar(value: Any) -> object:
    if getattr(value, "shape", None) == ():
        return value.item()
    return value


def input_row(label: object, passed: object, *, is_cell: bool = False) -> InputRow:
    """Read one input. Unless it `is_cell` of a column, a lone None or blank string is an input like any other."""
    cells = _cells_of(passed)
    is_empty = is_blank(passed) and (is_cell or bool(cells) or _is_missing(passed))
    return InputRow(label, passed, with_none(passed), is_empty)


def _csv_row(label: object, passed: Any) -> InputRow:
    """Read a row of the module `csv`, which has an empty string for an empty cell, and no cell for an empty line."""
    cells = _cells_of(passed)
    value = _with_cells(passed, [cell or None for cell in cells]) if "" in cells else passed
    return InputRow(label, passed, value, all(map(is_blank, cells)))


def with_none(value: Any) -> Any:
    """Return a cell or a row with None for NaN, NaT and `pandas.NA`. Without these, return the same object."""
    if _is_missing(value):
        return None
    cells = _cells_of(value)
    if not any(map(_is_missing, cells)):
        return value
    return _with_cells(value, [None if _is_missing(cell) else cell for cell in cells])


def is_blank(value: object) -> bool:
    """Return True for a cell that is missing or has only spaces, and for a row of such cells."""
    return all(map(_is_blank_cell, _cells_of(value) or [value]))


def _is_blank_cell(cell: object) -> bool:
    if isinstance(cell, list) and cell:  # `csv.DictReader` lists the cells beyond its header
        return all(isinstance(each, str) and not each.strip() for each in cell)
    return cell is None or _is_missing(cell) or (isinstance(cell, str) and not cell.strip())


def _is_missing(cell: Any) -> bool:
    if isinstance(cell, (float, loaded_class("numpy", "floating"))):
        return math.isnan(cell)
    if isinstance(cell, (loaded_class("numpy", "datetime64"), loaded_class("numpy", "timedelta64"))):
        return str(cell) == "NaT"
    return any(isinstance(cell, loaded_class("pandas.api.typing", name)) for name in ("NAType", "NaTType"))


def _cells_of(row: Any) -> list[object]:
    if isinstance(row, dict):
        return list(row.values())
    if isinstance(row, (list, tuple, loaded_class("pandas", "Series"))):
        return list(row)
    return []


def _with_cells(row: Any, cells: list[object]) -> object:
    if isinstance(row, dict):
        changed = copy(row)
        for key, cell in zip(row, cells, strict=True):
            changed[key] = cell
        return changed
    if isinstance(row, loaded_class("pandas", "Series")):
        return type(row)(cells, index=row.index, name=row.name, dtype=object)
    return getattr(row, "_make", type(row))(cells)  # a named tuple takes its fields one by one
