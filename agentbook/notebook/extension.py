# pyright: basic
"""Loading and unloading of the extension. IPython's shell is untyped."""

from __future__ import annotations

from typing import TYPE_CHECKING

from IPython.core.getipython import get_ipython
from IPython.display import clear_output

from agentbook.base.errors import StepMismatch
from agentbook.book import book, run
from agentbook.book.reading.live_display import live_views
from agentbook.notebook import debug_magic, loading_card
from agentbook.notebook.cell_requests import is_new_in_vs_code, note_cell, trail
from agentbook.notebook.completion import register_completer, unregister_completer
from agentbook.notebook.live_widgets import widget_of
from agentbook.notebook.magic_lines import await_magics, keep_question_marks
from agentbook.notebook.magics import MAGICS
from agentbook.notebook.tool_output import capture, release
from agentbook.notebook.widgets import RunCard, cards_of_cell, find_card, save_after_wait

if TYPE_CHECKING:
    from IPython.core.interactiveshell import ExecutionInfo, ExecutionResult, InteractiveShell


def load(shell: InteractiveShell) -> None:
    unload(shell)
    shell.register_magics(*MAGICS)
    register_completer(shell)
    shell.input_transformers_post.append(await_magics)
    shell.input_transformers_cleanup.append(keep_question_marks)
    if not trail[-1]:
        for text in getattr(shell.history_manager, "input_hist_raw", ()):
            note_cell(text)
    # First, so that it does not clear what another callback prints, such as an error of `%autoreload`.
    shell.events.callbacks["pre_run_cell"].insert(0, _before_cell)
    shell.events.register("post_run_cell", _after_cell)
    shell.events.register("post_run_cell", _define_book)
    live_views.update(widget=widget_of, waited=save_after_wait, find_card=find_card)
    loading_card.enable_in_cell()  # the cell that loads the extension may also start a run
    capture(shell)
    debug_magic.extend(shell)


def unload(shell: InteractiveShell) -> None:
    if keep_question_marks in shell.input_transformers_cleanup:
        shell.input_transformers_post.remove(await_magics)
        shell.input_transformers_cleanup.remove(keep_question_marks)
        shell.events.unregister("pre_run_cell", _before_cell)
        shell.events.unregister("post_run_cell", _after_cell)
        shell.events.unregister("post_run_cell", _define_book)
    for magics in MAGICS:
        for kind, names in magics.magics.items():
            for name in names:
                shell.magics_manager.magics[kind].pop(name, None)
    unregister_completer(shell)
    live_views.clear()
    release(shell)
    debug_magic.restore(shell)


def _before_cell(info: ExecutionInfo) -> None:
    if is_new_in_vs_code():
        # VS Code keeps a cell's old outputs if an earlier cell's card is updated just as this one is sent.
        clear_output()
    note_cell(info.raw_cell or "")
    cards_of_cell.clear()
    loading_card.enable_in_cell()


def _define_book(_: object) -> None:
    """Assign the open book to `book`, which every hint refers to, unless the user has a variable of that name."""
    shell = get_ipython()
    if shell is None or not book.open_books:
        return
    # IPython lists the variables that the user has not defined in `user_ns_hidden`.
    ours = shell.user_ns_hidden.get("book")
    is_stale = ours is not None and ours is shell.user_ns.get("book") and ours not in book.open_books
    if is_stale or "book" not in shell.user_ns:
        shell.push({"book": book.current()}, interactive=False)


def _after_cell(result: ExecutionResult | None) -> None:
    """If a `StepMismatch` ended the cell, show the run's card, which offers the overrides."""
    if result is None:
        return
    refused = _refused_runs(result.error_in_exec)
    for open_book in book.open_books:
        for run_id in refused.intersection(open_book.core.cells.refused):
            RunCard(run.Run(open_book, run_id)).show()


def _refused_runs(error: object) -> set[str]:
    if isinstance(error, BaseExceptionGroup):
        return set().union(*map(_refused_runs, error.exceptions))
    return {error.run} if isinstance(error, StepMismatch) else set()
