"""Decide whether an earlier `book.run` block is the executing one, and whether it was edited since.

An edit changes a block's text, so a block is identified by what surrounds it. The rules apply in this order:

1. Code that is still in another block of the same file or cell belongs to that block.
2. A block of the same file, or of the same function in a notebook, whose text is gone, has become this block.
3. Otherwise the script or the cell that executes the block decides. A cell that cannot be found may be this one.

`blocks/catch_up.py` decides what follows for the earlier block's steps.
"""

from __future__ import annotations

import sys
import traceback
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from types import CodeType, FrameType
from typing import Literal

from agentbook.base.optional_libraries import ipython_shell, kernel_request
from agentbook.cell_identity.block_source import parsed, short_digest, source_of
from agentbook.cell_identity.executed_cells import deleted_cells
from agentbook.cell_identity.origin import cell_named_in, is_unattended
from agentbook.cell_identity.saved_cells import SavedCell, cells_of, is_lasting, normalized
from agentbook.durable.journal.records import BlockRelation, BlockSite
from agentbook.durable.runs.snapshots import Origin

_Caller = Literal["same", "other", "lost", "unknown"]


@dataclass(frozen=True)
class _CellExecution:
    """One execution of a cell. All fields are empty in a script.

    Attributes:
        name: the front end's name for the cell, which is valid while `page` stays the same.
    """

    id: object
    name: str | None
    page: object
    source: str
    is_unattended: bool
    deleted: frozenset[str]

    @classmethod
    def executing(cls) -> _CellExecution:
        request = kernel_request()
        header = request.get("header", {})
        source = normalized(request.get("content", {}).get("code", ""))
        # `deleted_cells` is filled only while the extension is loaded.
        deleted = frozenset({*deleted_cells, *(request.get("metadata", {}).get("deletedCells") or ())})
        id_ = header.get("msg_id") or getattr(ipython_shell(), "execution_count", None)
        return cls(id_, cell_named_in(request), header.get("session"), source, is_unattended(), deleted)


class ExecutingBlock:
    """What can be observed of a block when its code enters it. Create it in that code's thread."""

    def __init__(self, origin: Origin | None) -> None:
        frame = _entering_frame()
        code = frame.f_code
        self._request = _CellExecution.executing()
        self._stack = _stack_of(frame)
        self._code = code
        self._line = frame.f_lineno
        self._is_in_shell = ipython_shell() is not None
        self._cell = origin.cell if origin else None
        self._text, self._statements, self._elsewhere = source_of(code).block_at(frame.f_lineno)
        self._place = code.co_filename
        # Each execution of a cell has a file name of its own, and all code of `exec` has the same one.
        if _is_cell(code.co_filename) or not source_of(code).is_known:
            self._place = "" if code.co_name == "<module>" else f"{code.co_qualname}()"

        self._program = origin.notebook if origin else ""
        self._caller = short_digest(self._request.source) if self._request.source else ""
        if not self._is_in_shell:
            script = _script_of(frame)
            self._program = script.co_filename
            self._caller = source_of(script).digest

    def site(self, code: CodeType | None, line: int, function: str) -> BlockSite:
        """Describe a step that this block calls at a line of `code`, which is None if a library calls the step."""
        source = source_of(code or self._code)
        return BlockSite(
            program=self._program,
            cell=self._cell,
            caller=self._caller,
            place=self._place,
            text=self._text,
            version=short_digest(source_of(self._code).digest + source.digest),
            statement=source.statement_at(line) if code else "",
            function=short_digest(function),
        )

    def contains(self, statement: str, code: CodeType | None, line: int) -> bool:
        """Return whether this block, or the helper that calls a step for it at a line of `code`, has a statement."""
        if statement in self._statements:
            return True
        return code is not None and code is not self._code and statement in source_of(code).in_function_at(line)

    def relation(self, earlier: BlockSite, now: BlockSite, seen: object) -> BlockRelation:
        """Compare the sites of an earlier step and of a new one.

        Args:
            seen: the block of `earlier`, if this process has executed it.
        """
        block = seen if isinstance(seen, ExecutingBlock) else None
        is_same_text = earlier.text == now.text
        is_elsewhere = not self._elsewhere.isdisjoint((earlier.text, earlier.statement))
        if not is_same_text and (is_elsewhere or earlier.version == now.version):
            return "other"
        is_same_place = _is_same_file(earlier.place, now.place)
        if is_same_place and now.place and not is_same_text:
            return "edited"
        if not is_same_place and Path(earlier.place).is_absolute() and earlier.place != earlier.program:
            return "other"  # it is in a module, which any program may use

        if block is not None and block._request.id == self._request.id and earlier.caller == now.caller:
            # The cell or the script is still running, and has called the earlier step itself.
            is_loop = block._stack == self._stack
            is_twin = earlier.version == now.version and block._line != self._line  # equal text at another line
            return "same" if is_same_text and not (is_loop or is_twin) else "other"

        caller = self._caller_of(earlier, block._request if block else None)
        if caller in ("other", "unknown"):
            return caller
        if (earlier.caller, earlier.version) != (now.caller, now.version) or not is_same_text:
            if caller == "lost":
                return "lost"
            return "edited" if is_same_place or earlier.caller != now.caller else "other"
        return "same"

    def _caller_of(self, earlier: BlockSite, seen: _CellExecution | None) -> _Caller:
        """Return whether the executing script or cell is the one that has executed an earlier block."""
        if not _is_same_file(earlier.program, self._program):
            return "other"
        if not self._is_in_shell:
            return "same"
        if earlier.cell in self._request.deleted:
            return "lost"
        if seen is not None and seen.name and self._request.name and seen.page == self._request.page:
            return "same" if seen.name == self._request.name else "other"
        if is_lasting(earlier.cell) and earlier.cell == self._cell:
            return "same"
        if earlier.caller == self._caller != "":
            twins = {cell.id for cell in self._saved if is_lasting(cell.id) and cell.source == self._request.source}
            return "other" if {earlier.cell, self._cell} <= twins else "same"
        if seen is not None and self._request.is_unattended:
            return "other"  # a program executes each cell once
        if self._has_other_id(earlier):
            return "other"

        # Ids tell nothing, so only a saved file that has this cell can show whether the earlier one is still there.
        if any(cell.source == self._request.source for cell in self._saved):
            others = (cell for cell in self._saved if cell.source != self._request.source)
            return "other" if any(_has_block(cell, earlier) for cell in others) else "lost"
        return "lost" if seen is None else "unknown"

    def _has_other_id(self, earlier: BlockSite) -> bool:
        """Return whether ids show that the executing cell is not that of an earlier block. Tools rewrite ids."""
        if self._cell is None:
            return False
        ids = {cell.id for cell in self._saved}
        if self._cell in ids:
            others = (cell for cell in self._saved if cell.id != self._cell)
            return any(
                _has_block(cell, earlier) or (is_lasting(cell.id) and cell.id == earlier.cell) for cell in others
            )
        notebook = Path(self._program)
        is_text_file = notebook.suffix != ".ipynb" and notebook.is_file()
        if None in ids or is_text_file:
            return False  # its cells get new ids whenever it is loaded
        return is_lasting(self._cell) and earlier.cell is not None

    @cached_property
    def _saved(self) -> tuple[SavedCell, ...]:
        return cells_of(Path(self._program))


def _has_block(cell: SavedCell, site: BlockSite) -> bool:
    if short_digest(cell.source) == site.caller:
        return True
    return not site.place and not parsed(cell.source).in_blocks.isdisjoint((site.text, site.statement))


def _is_same_file(earlier: str, now: str) -> bool:
    """Return whether two files have one name, as in two releases, or the earlier one may have been renamed."""
    before = Path(earlier)
    after = Path(now)
    if before.name == after.name:
        return True
    is_beside = before.is_absolute() and (before.parent, before.suffix) == (after.parent, after.suffix)
    return is_beside and after.exists() and not before.exists()


def _is_cell(file: str) -> bool:
    shell = ipython_shell()
    if shell is None:
        return False
    name_of = getattr(shell.compile, "format_code_name", None)  # missing in IPython 7
    return not Path(file).exists() or bool(name_of and name_of(file))  # a debugger saves cells as files


def _entering_frame() -> FrameType:
    """Return the frame of the ``async with`` statement. A context manager around `Book.run` is not the block."""
    frame = sys._getframe(1)  # pyright: ignore[reportPrivateUsage] - documented
    while frame.f_back is not None:
        is_library = _package_of(frame) in ("agentbook", "contextlib")
        is_manager = _package_of(frame.f_back) == "contextlib" and frame.f_back.f_code.co_name == "__aenter__"
        if not (is_library or is_manager):
            break
        frame = frame.f_back
    return frame


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _stack_of(frame: FrameType) -> list[tuple[CodeType, int]]:
    return [(caller.f_code, line) for caller, line in traceback.walk_stack(frame)]


def _script_of(frame: FrameType) -> CodeType:
    """Return the code of the script that is running. A thread's stack may lack it, and then has only the block's."""
    modules = (caller for caller, _ in traceback.walk_stack(frame) if caller.f_code.co_name == "<module>")
    scripts = (caller for caller in modules if caller.f_globals.get("__name__") == "__main__")
    return next(scripts, frame).f_code
