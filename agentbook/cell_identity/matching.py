"""Decide whether an earlier cell is the executing one, another one, or gone (internals/notebook.md, A cell is a run).

Ordinary tools rewrite a cell's id: nbstripout numbers the cells, a file without ids gets new ones whenever it is
loaded, and JupyterLab gives a new id to a merged cell and to the top half of a split one. So a cell finds its run by
its text, unless that run is known to be another cell's. If a cell finds none, it inherits the effects of the *lost
runs*, whose cells may be gone or may be this one, and asks before it repeats one.

A kernel never sees the page. It can observe only the cells that it has executed, the deletions that JupyterLab
reports, and the saved file.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

from agentbook.base.ids import first_try, try_number
from agentbook.base.optional_libraries import kernel_request
from agentbook.cell_identity.executed_cells import Timing, deleted_cells, execution, sources, trail
from agentbook.cell_identity.origin import cell_named_in, here, is_unattended, whose
from agentbook.cell_identity.saved_cells import SavedCell, bare_lines, cells_of, is_lasting, lines_of_text_file
from agentbook.durable.runs.snapshots import Origin, RunSnapshot
from agentbook.reuse.earlier_runs import LostRun

_TURN = re.compile(r"""%%turn\b|['"]turn['"]""")


def executing_cell() -> Origin:
    return here() or Origin(notebook=str(Path.cwd()))


def name_in_kernel() -> str:
    """Return a name for the executing cell that needs no stable id, and is valid until the kernel restarts."""
    return cell_named_in(kernel_request()) or (trail[-1] if is_unattended() else execution.source)


@dataclass(frozen=True)
class Cell:
    """One execution of a cell, with what the kernel could observe of its notebook at that time.

    Attributes:
        name: its `name_in_kernel`.
        page: the front end's session, which changes when the browser reloads the page.
        number: how many cells the kernel had executed, including this one.
        saved: the cells of the notebook's file.
        saved_lines: the lines of that file instead, if jupytext has stored it as text.
    """

    origin: Origin
    name: str
    source: str
    page: object
    timing: Timing
    number: int
    saved: tuple[SavedCell, ...]
    saved_lines: frozenset[str]

    @classmethod
    def executing(cls, origin: Origin | None = None) -> Cell:
        origin = origin or executing_cell()
        page = kernel_request().get("header", {}).get("session")
        path = Path(origin.notebook)
        executed = name_in_kernel(), execution.source, page, execution.timing, len(sources)
        return cls(origin, *executed, cells_of(path), lines_of_text_file(path))

    @property
    def id(self) -> str | None:
        return self.origin.cell

    @property
    def has_lasting_id(self) -> bool:
        return is_lasting(self.id)

    @property
    def has_position_as_id(self) -> bool:
        return self.id is not None and not self.has_lasting_id

    @property
    def may_be_new(self) -> bool:
        """True if a checkout may have put this cell into the place of another one, whose id it then has."""
        return self.has_position_as_id and any(
            it == SavedCell(self.id, self.source) and not it.has_run for it in self.saved
        )

    @cached_property
    def _sources(self) -> dict[str | None, str]:
        """The sources of the saved cells by id, without those that have been deleted since."""
        return {cell.id: cell.source for cell in self.saved if cell.id and cell.id not in deleted_cells}

    @property
    def is_saved(self) -> bool:
        return self.id in self._sources

    @property
    def is_just_added(self) -> bool:
        """True if the file has the ids of the other cells, but not this one's."""
        return self.has_lasting_id and bool(self._sources) and not self.is_saved

    @property
    def file_stores_ids(self) -> bool:
        """False for a text file of jupytext, and for a notebook that is older than format 4.5."""
        is_notebook = self.origin.nameless or self.origin.notebook.endswith(".ipynb")
        return is_notebook and all(cell.id for cell in self.saved)

    def count_saved(self, source: str) -> int:
        return sum(cell.source == source and cell.id not in deleted_cells for cell in self.saved)

    def is_beside(self, earlier: Cell) -> bool:
        """Return whether a cell that this kernel has executed is another one, and is still on the page."""
        if earlier.name == self.name or earlier.page != self.page or earlier.id in deleted_cells:
            return False
        if not (self.count_saved(earlier.source) or bare_lines(earlier.source) <= self.saved_lines):
            was_unsaved = all(cell.source != earlier.source for cell in earlier.saved)
            is_unchanged = (earlier.saved, earlier.saved_lines) == (self.saved, self.saved_lines)
            return was_unsaved and is_unchanged  # a save since then would have included it
        if earlier.id is None or not self.is_saved:
            return True
        # The page may have loaded the file since, in which the earlier cell may have another id.
        is_renumbered = earlier.has_position_as_id and self._has_shifted_since(earlier)
        return self._sources.get(earlier.id) == earlier.source and not is_renumbered

    def _has_shifted_since(self, earlier: Cell) -> bool:
        known = {cell.source for cell in earlier.saved}
        changed = set(self.saved).difference(earlier.saved)
        return any(cell.source in known and not is_lasting(cell.id) for cell in changed)

    def source_of(self, other: str | None) -> str:
        """Return the saved source of the cell with another lasting id, or "" if the file has no such cell."""
        return self.saved_as(other).source if is_lasting(other) and other != self.id else ""

    def is_held_by(self, other: str | None, text: str) -> bool:
        """Return whether the cell with the id `other` is known to be another one, and to have `text` still."""
        if self.id is None or other in (None, self.id):
            return False
        return self.origin.nameless or text in self.source_of(other)  # Colab has no file, but keeps its ids

    @cached_property
    def other_turns(self) -> Counter[str]:
        """How many other cells of the file have each ``%%turn``, by `Origin.text`."""
        others = (cell for cell in self.saved if cell.id is None or cell.id not in (self.id, *deleted_cells))
        return Counter(cell.turn_text for cell in others if cell.turn_text)

    def saved_as(self, cell: str | None) -> SavedCell:
        """Return what the file has under an id, or an empty cell. An unsaved edit may have changed it since."""
        return SavedCell(cell, self._sources.get(cell, ""))

    @property
    def is_unique(self) -> bool:
        """True if the file has this cell as it is, and no equal one."""
        return self.saved_as(self.id).source == self.source and self.count_saved(self.source) == 1


first_cells: dict[str, Cell] = {}
"""For each conversation, by its first try, the latest execution of its ``%%turn`` cell in this kernel."""

starting_cells: dict[str, Cell] = {}
"""For each conversation, the execution in this kernel that has started its newest try."""


@dataclass(frozen=True, slots=True, eq=False)
class TryLine:
    """The tries of a conversation that a ``%%turn`` cell has opened, oldest first. Each has an origin.

    Attributes:
        equals: how many conversations of the notebook have its newest text, including this one.
    """

    tries: Sequence[RunSnapshot]
    equals: int = 1

    @property
    def id(self) -> str:
        return first_try(self.newest.run)

    @property
    def newest(self) -> RunSnapshot:
        return self.tries[-1]

    @property
    def origins(self) -> list[Origin]:
        return [run.origin for run in self.tries if run.origin]

    @property
    def text(self) -> str:
        return self.origins[-1].text

    @property
    def cell_ids(self) -> set[str | None]:
        """The ids of the cells that have started its tries, and of the one that this kernel has executed last."""
        executed = [first_cells[self.id].id] if self.id in first_cells else []
        return {*executed, *(origin.cell for origin in self.origins)}

    def has_cell_beside(self, cell: Cell) -> bool:
        """Return whether this kernel has executed the line's cell, which is another than `cell` and is still there."""
        return self.id in first_cells and cell.is_beside(first_cells[self.id])

    def has_saved_cell(self, cell: Cell, adopters: Iterable[str | None] = ()) -> bool:
        """Return whether the file has the id of the line's cell, or of one that has adopted the line, in a turn."""
        return any(_TURN.search(cell.source_of(other)) for other in {*adopters, *self.cell_ids})

    def is_in_file(self, cell: Cell) -> bool:
        """Return whether the other saved cells have the line's id, or its text often enough for all equal lines."""
        return self.has_saved_cell(cell) or cell.other_turns[self.text] >= self.equals

    def is_present(self, cell: Cell) -> bool:
        """Return whether the line's cell is known to be on the page, and to be another one than `cell`."""
        if self.has_cell_beside(cell):
            return True
        # Unless the file can show which cell this is, an unsaved one may be an edit of any saved cell.
        can_tell = (cell.id is not None and cell.file_stores_ids) or cell.count_saved(cell.source) > 0
        return can_tell and self.is_in_file(cell)


def lines_of(runs: Iterable[RunSnapshot], cell: Cell) -> list[TryLine]:
    """Group the tries of ``%%turn`` cells, and leave out those of other notebooks. The oldest line comes first."""
    tries: dict[str, list[RunSnapshot]] = {}
    for run in sorted(runs, key=lambda run: (try_number(run.run), run.created)):
        tries.setdefault(first_try(run.run), []).append(run)
    lines = [TryLine(found) for found in tries.values() if whose(found[-1].origin, cell.origin) != "other"]
    texts = Counter(line.text for line in lines)
    return [TryLine(line.tries, texts[line.text]) for line in lines]


def found_by_id(lines: Iterable[TryLine], cell: Cell, adopted: Collection[str]) -> list[TryLine]:
    """Return the lines that a cell with this id or name has started, executed or `adopted`."""
    found: list[TryLine] = []
    for line in lines:
        seen = first_cells.get(line.id)
        has_executed = seen is not None and (seen.name, seen.page) == (cell.name, cell.page)
        has_started = cell.id is not None and any(origin.cell == cell.id for origin in line.origins)
        if not (has_executed or has_started or line.id in adopted):
            continue
        has_other_text = line.text != cell.origin.text
        is_another = line.has_cell_beside(cell) or (has_other_text and (cell.may_be_new or line.is_in_file(cell)))
        if not (cell.has_position_as_id and is_another):
            found.append(line)
    return found


def found_by_text(
    lines: Iterable[TryLine], cell: Cell, adopters: Mapping[str, Collection[str | None]]
) -> list[TryLine]:
    """Return the lines that have had a cell's text, except those that are known to be another cell's.

    Args:
        adopters: by line, the ids of the cells that have found it by this text before.
    """
    texts = {cell.origin.text, cell.saved_as(cell.id).turn_text} - {""}
    equal = [line for line in lines if any(origin.text in texts for origin in line.origins)]
    if cell.id is None:
        return equal  # without ids, a cell is its text
    if cell.file_stores_ids:
        return [line for line in equal if not _is_another_cells(line, cell, adopters.get(line.id, ()))]
    # Such a file may have been loaded again on the same page, and the cell then looks like a copy of itself.
    beside = [line for line in equal if line.has_cell_beside(cell)]
    if cell.count_saved(cell.source) <= len(beside):
        beside = [line for line in beside if cell.timing.was_queued_with(first_cells[line.id].timing)]
    return [line for line in equal if line not in beside]


def _is_another_cells(line: TryLine, cell: Cell, adopters: Collection[str | None]) -> bool:
    if cell.origin.nameless:
        return any(cell.is_held_by(other, "") for other in (*adopters, *line.cell_ids))
    return line.has_cell_beside(cell) or line.has_saved_cell(cell, adopters)


def lost_runs(lines: Sequence[TryLine], cell: Cell, message: str | None, *, may_be_any: bool) -> list[LostRun]:
    """Return the runs whose effects a cell inherits with a message that none of its own runs has had.

    Args:
        lines: the other conversations of the cell's agent.
        message: the cell's message with its variables inserted, if that is a string.
        may_be_any: False if the cell is known to be an edit of its own run. It then inherits only from a run whose
            message it has, in whole or in part.
    """
    if is_unattended() or not kernel_request():
        return []  # a program executes each cell once, and a terminal has no cells to go back to
    lines = [line for line in lines if line.newest.status != "purged" and line.id not in execution.opened]
    lines = [line for line in lines if whose(line.newest.origin, cell.origin) == "own"]
    similar = [line for line in lines if _is_similar(line, cell, message)]
    missing = [line for line in lines if may_be_any and not line.is_present(cell)]
    lost = {line.id: line for line in (*similar, *missing)}
    for_good, recent = _settled([line for line in lines if line.id not in lost], cell)
    has_file = cell.origin.notebook.endswith(".ipynb") and Path(cell.origin.notebook).exists()
    found: list[LostRun] = []
    for line in lost.values():
        if line in similar:
            found.append(LostRun(line.newest))
        elif has_file and not line.is_in_file(cell):
            found.append(LostRun(line.newest, for_good | recent, is_gone=True))
        else:
            found.append(LostRun(line.newest, recent))
    return found


def _is_similar(line: TryLine, cell: Cell, message: str | None) -> bool:
    """Return whether a copy, a split or a merge may have made a message from a line's. None of them is reported."""
    if any(origin.message == cell.origin.message for origin in line.origins):
        return True
    sent = (run.input for run in line.tries if isinstance(run.input, str))
    saved = (cell.saved_as(other).message for other in line.cell_ids - {cell.id})
    return message is not None and any(_shares_lines(before, message) for before in {*sent, *saved} - {""})


def _shares_lines(before: str, after: str) -> bool:
    is_top_half = before.startswith(f"{after} ")  # the cursor was inside a line
    return is_top_half or bare_lines(before) <= bare_lines(after) or bare_lines(after) <= bare_lines(before)


def _settled(lines: Iterable[TryLine], cell: Cell) -> tuple[set[str], set[str]]:
    """Return what the answers in other cells have settled for good, and what they have settled in this kernel."""
    for_good: set[str] = set()
    recent: set[str] = set()
    for line in lines:
        settled = line.newest.as_try.settled if line.newest.as_try else {}
        start = starting_cells.get(line.id)
        # If this cell was already there, the user may have approved because this one is the lost cell.
        if start is not None and (cell.timing.was_queued_with(start.timing) or start.count_saved(cell.source)):
            continue
        for_good.update(item for item, was_gone in settled.items() if was_gone)
        recent.update(settled if start is not None else ())
    return for_good, recent


def has_run_down_from(first: Cell) -> bool:
    """Return whether the saved cells from `first` to the executing one have just run, in their order and alone."""
    cell = Cell.executing()
    executed = sources[first.number - 1 :]
    saved = [each for each in cell.saved if each.source]
    ends = [end for end, each in enumerate(saved, 1) if each.id in (None, cell.id)]
    return any([each.source for each in saved[:end]][-len(executed) :] == executed for end in ends)


def has_replaced(current: str, earlier: RunSnapshot, *, in_run_all: bool) -> bool:
    """Return whether the first cell of the conversation `current` stands where that of an `earlier` one stood."""
    seen = first_cells.get(first_try(current))
    if seen is None or earlier.origin is None:
        return False
    line = TryLine([earlier])
    now = replace(seen, saved=cells_of(Path(seen.origin.notebook)))
    if now.is_saved:
        return not line.is_present(now)
    has_just_run = line.id in first_cells and execution.timing.was_queued_with(first_cells[line.id].timing)
    return in_run_all and not has_just_run
