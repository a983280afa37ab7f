"""A notebook that is edited, saved and executed as VS Code does it, with the messages of its Jupyter extension."""

from __future__ import annotations

import json
import secrets
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from support.kernels import Cell, Heard, Kernel


def uri_of(notebook: Path, number: int) -> str:
    digits = str(number % 7)
    while number >= 7:
        number //= 7
        digits = f"{number % 7}{digits}"
    return f"vscode-notebook-cell:{notebook}#{'WXYZ'[len(digits) - 1]}{digits}sZmlsZQ%3D%3D"


@dataclass(eq=False)
class EditorCell:
    source: str
    number: int
    id: str = field(default_factory=lambda: secrets.token_hex(4))


class Document:
    """The cells in the editor. The file changes only with `save`, and the kernel learns no cell's id."""

    def __init__(self, kernel: Kernel, name: str, *, has_ids: bool = True) -> None:
        self.kernel = kernel
        self.path = kernel.folder / name
        self.cells: list[EditorCell] = []
        self._has_ids = has_ids  # older notebooks have none
        self._numbers = count()
        self.save()

    def attach(self) -> None:
        assert not self.kernel.execute(f"__vsc_ipynb_file__ = {str(self.path)!r}").errors

    def add(self, source: str, at: int | None = None) -> EditorCell:
        cell = EditorCell(source, next(self._numbers))
        self.cells.insert(len(self.cells) if at is None else at, cell)
        return cell

    def save(self) -> None:
        cells = []
        for cell in self.cells:
            saved = {"cell_type": "code", "source": cell.source.splitlines(keepends=True)}
            cells.append({**saved, "id": cell.id} if self._has_ids else saved)
        written = self.path.with_suffix(".tmp")
        written.write_text(json.dumps({"cells": cells}), encoding="utf-8")
        written.replace(self.path)

    def renumber(self) -> None:
        """Close and open the notebook, which also ends its kernel."""
        self._numbers = count()
        for cell in self.cells:
            cell.number = next(self._numbers)

    def begin(self, cell: EditorCell) -> Cell:
        return self.kernel.begin(cell.source, allow_stdin=True, cellId=uri_of(self.path, cell.number))

    def run(self, cell: EditorCell, source: str | None = None) -> Cell:
        """Execute a cell, after an edit if `source` is given."""
        cell.source = source or cell.source
        return self.begin(cell).wait()


def kept_outputs(*executions: Cell) -> list[Heard]:
    """Return a cell's outputs if, as each execution was sent, a display update for another cell has arrived.

    VS Code then omits to clear the cell.
    """
    kept: list[Heard] = []
    for execution in executions:
        for output in execution.outputs:
            if output.kind == "clear_output":
                kept.clear()
            elif output.kind != "update_display_data":
                kept.append(output)
    return kept
