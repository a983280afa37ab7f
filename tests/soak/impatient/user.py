"""An impatient user of a real JupyterLab, and three checks that use no part of agentbook.

- No effect is repeated.
- A busy cell ends, or shows a question that the user can answer.
- A last Run All gives every answer that no later message has stopped.

A seed decides the notebook, the actions and the pauses between them, but not how far the agent gets in a pause.
"""

from __future__ import annotations

import json
import os
import random
import re
import subprocess
import sys
import time
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import NamedTuple

from playwright.sync_api import Browser, ElementHandle, Locator, Page
from playwright.sync_api import Error as BrowserError
from soak.impatient import shop
from support.deadlines import BROWSER_DEADLINE_MS
from support.git import commit_and_clone
from support.jupyter_lab import KERNEL, Lab, NotebookPage

_NAME = "shop.ipynb"
_NOTEBOOK = "jupyterapp.shell.currentWidget.content"
_HAS_ENDED = "window.lastCommand.hasEnded"
_WEIGHTS = {
    "run": 5, "edit": 4, "run_all": 4, "interrupt": 2, "restart": 1, "reload": 1, "clear_outputs": 1, "save": 1,
    "split": 2, "merge": 2, "move": 1, "nbstripout": 1, "clone": 1, "move_file": 1, "answer": 6,
}  # fmt: skip
_PAUSES = (0, 0, 0.2, 0.5, 1)  # seconds

_FIND_ANSWER = """(mayContinue) => {
    const buttons = [...document.querySelectorAll(".ab-answers:not([data-sending], .agentbook-saved *) button")]
        .filter((button) => button.checkVisibility() && !button.disabled)  // a dead kernel's card disables its buttons
        .filter((button) => mayContinue || button.textContent !== "Continue");
    const named = (label) => buttons.find((button) => button.textContent.startsWith(label));
    return buttons.find((button) => button.matches(".ab-primary")) ?? named("Keep the earlier") ?? named("Deny")
        ?? document.querySelector(".jp-Stdin input");
}"""
"""Returns the default button, or else Keep, or else Deny, or the input box that replaces a card that has not loaded."""

_CLICK_MS = 3000
_MOST_QUESTIONS = 50


class Cell(NamedTuple):
    position: int
    id: str
    source: str
    is_queued: bool
    answers: list[str]

    def __str__(self) -> str:
        return f"cell {self.position} (id {self.id[:4]}) {self.source if self.work else 'definitions'!r}"

    @property
    def is_turn(self) -> bool:
        return self.source.startswith("%%turn")

    @property
    def is_follow_up(self) -> bool:
        return self.source.startswith("%followup")

    @property
    def work(self) -> set[str]:
        """The effects that the cell asks for. They identify it across edits and new ids."""
        return {request.partition(" ")[2] for request in shop.requests_in(self.source)}


def _touched(user: User, action: str, cell: Cell) -> list[Cell]:
    return user.cells()[cell.position : cell.position + 2] if action == "merge" else [cell]


def splits_or_merges_and_rewords_before_a_save(user: User, action: str, cell: Cell) -> bool:
    """A cell that is split or merged, and also reworded, before the next save is not recognized."""
    others = {"split": ["edit"], "merge": ["edit"], "edit": ["split", "merge"]}.get(action, [])
    works = [work for each in _touched(user, action, cell) for work in each.work]
    return not user.unsaved.isdisjoint(product(others, works))


def runs_a_renumbered_follow_up_alone(user: User, action: str, cell: Cell) -> bool:
    """A follow-up with a new id is not recognized if it is run by hand, without its `%%turn` cell."""
    return action == "run" and cell.is_follow_up and user.answered_follow_up not in (cell.id, None)


def splits_or_merges_a_named_run(user: User, action: str, cell: Cell) -> bool:
    """The first cell of a `--run` sends a further message after a split or a merge."""
    return action in ("split", "merge") and any("--run" in each.source for each in _touched(user, action, cell))


def renumbers_a_reworded_and_moved_follow_up(user: User, action: str, cell: Cell) -> bool:
    """A follow-up with another text, another `%%turn` above it and another id is a new message."""
    return len(user.follow_up_changes | _changes_of_follow_up(user, action, cell)) == 3


def _changes_of_follow_up(user: User, action: str, cell: Cell) -> set[str]:
    if action == "nbstripout":
        return {"id"}
    if action == "edit" and cell.is_follow_up:
        return {"text"}
    if action == "move" and any(each.is_follow_up for each in user.cells()[cell.position : cell.position + 3]):
        return {"place"}
    return set()


LIMITS = (
    splits_or_merges_and_rewords_before_a_save,
    runs_a_renumbered_follow_up_alone,
    splits_or_merges_a_named_run,
    renumbers_a_reworded_and_moved_follow_up,
)
"""All that the user avoids. Add a limit only if docs/reference/cells.md states it."""


class User:
    """Acts on one notebook. Each action takes the cell that the user has selected, and some ignore it.

    Attributes:
        unsaved: The actions since the last save, each with an effect that its cell asks for.
        answered_follow_up: The id under which the follow-up has last run, if it has.
        follow_up_changes: Which of the follow-up's text, place and id the user has changed.
    """

    def __init__(self, page: Page, lab: Lab, seed: int, cells: list[str] | None = None) -> None:
        self.page = page
        self.lab = lab
        self.folder = lab.notebooks
        self.seed = seed
        self.chance = random.Random(seed)
        self.history: list[str] = []
        self.unsaved: set[tuple[str, str]] = set()
        self.answered_follow_up: str | None = None
        self.follow_up_changes: set[str] = set()
        self.has_sent_follow_up_by_hand = False
        self.has_new_kernel = True
        self._started = time.monotonic()
        # A save that the seed has not chosen would change what a reload brings back.
        settings = lab.folder / "settings/@jupyterlab/docmanager-extension/plugin.jupyterlab-settings"
        settings.parent.mkdir(parents=True, exist_ok=True)
        settings.write_text(json.dumps({"autosave": False}))
        lab.write(_NAME, cells or shop.new_cells(self.chance))
        page.on("dialog", lambda dialog: dialog.accept())  # "Leave site?"
        self.notebook = NotebookPage(page, lab, _NAME)

    def act_at_random(self, count: int) -> None:
        self.act("run_all", 0)
        self._await_question()
        for step in range(1, count):
            # A race may change how many numbers an action draws, which must not change the later actions.
            self.chance = random.Random(f"{self.seed} {step}")
            self.page.wait_for_timeout(1000 * self.chance.choice(_PAUSES))
            self.act(*self._choose())

    def act(self, action: str, position: int) -> None:
        cell = self.cells()[position]
        has_cell = action in ("run", "edit", "split", "merge", "move")
        self._note(f"{action} {cell}" if has_cell else action)
        self.unsaved.update((action, work) for work in cell.work)
        self.follow_up_changes |= _changes_of_follow_up(self, action, cell)
        getattr(self, action)(cell)
        self._check_effects()

    def _choose(self) -> tuple[str, int]:
        cells = self.cells()
        while True:
            (action,) = self.chance.choices(list(_WEIGHTS), list(_WEIGHTS.values()))
            possible = [cell for cell in cells[shop.AGENT_CELL :] if _makes_sense(action, cell, cells)]
            if not possible:
                continue
            cell = self.chance.choice(possible)
            if not any(limit(self, action, cell) for limit in LIMITS):
                return action, cell.position

    def run(self, cell: Cell) -> None:
        definitions = range(shop.FIRST_MESSAGE) if self.has_new_kernel else []
        for position in [*definitions, cell.position]:
            self._begin("notebook:run-cell", position)
        self.has_new_kernel = False
        self.has_sent_follow_up_by_hand |= cell.is_follow_up

    def edit(self, cell: Cell) -> None:
        """Reword a message, the instructions or a tool's result, and often run the cell at once."""
        words = shop.MESSAGE_WORDS if cell.work else self.chance.choice(shop.AGENT_WORDS)
        old = self.chance.choice([word for word in words if word in cell.source])
        new = self.chance.choice([word for word in words if word != old])
        self._note(f"  {old} -> {new}")
        self._type(cell.position, cell.source.replace(old, new, 1))
        if self.chance.random() < 0.5 and not any(limit(self, "run", cell) for limit in LIMITS):
            self._note("  and run it")
            self.run(cell)

    def run_all(self, _: Cell) -> None:
        self.notebook.run_all()
        self.has_new_kernel = False

    def interrupt(self, _: Cell) -> None:
        self._complete("notebook:interrupt-kernel")

    def restart(self, _: Cell) -> None:
        self._complete("notebook:restart-kernel")
        self.notebook.await_kernel()
        (self.folder / shop.BUSY).write_text("")
        self.has_new_kernel = True

    def reload(self, _: Cell) -> None:
        """Reload the page, which discards all that is not saved."""
        self.page.reload()
        self.page.wait_for_function(f"{KERNEL}?.connectionStatus === 'connected'")
        self.page.locator("#jupyterlab-splash").wait_for(state="detached")
        self.unsaved.clear()

    def clear_outputs(self, _: Cell) -> None:
        self._complete("notebook:clear-all-cell-outputs")

    def save(self, _: Cell) -> None:
        self._complete("docmanager:save")
        self.unsaved.clear()

    def split(self, cell: Cell) -> None:
        """Split a message before its last line, and make that line a `%%turn` too."""
        cursor = {"line": cell.source.count("\n"), "column": 0}
        editor = f"{_NOTEBOOK}.widgets[{cell.position}].editor"
        self.page.evaluate(f"(cursor) => {editor}.setCursorPosition(cursor)", cursor)
        self._complete("notebook:split-cell-at-cursor", cell.position)
        lines = cell.source.splitlines()
        self._type(cell.position + 1, f"{lines[0]}\n{lines[-1]}")

    def merge(self, cell: Cell) -> None:
        """Merge a `%%turn` with the one below, and delete the second magic, with or without the blank line."""
        self._complete("notebook:merge-cell-below", cell.position)
        merged = self.cells()[cell.position].source
        self._type(cell.position, re.sub(r"\n\n%%turn.*", self.chance.choice(["", "\n"]), merged))

    def move(self, cell: Cell) -> None:
        self._complete("notebook:move-cell-down", cell.position)

    def nbstripout(self, cell: Cell) -> None:
        """Do what a commit and a checkout do: strip the saved file, and load it again."""
        self.save(cell)
        subprocess.run([sys.executable, "-m", "nbstripout", self.folder / self.notebook.name], check=True)
        self._complete("docmanager:reload")

    def clone(self, cell: Cell) -> None:
        """Commit the notebook, and continue in a clone."""
        self._leave_book(cell, commit_and_clone)

    def move_file(self, cell: Cell) -> None:
        """Move the notebook into another folder, without its book."""
        self._leave_book(cell, lambda file, folder: os.renames(file, folder / _NAME))

    def _leave_book(self, cell: Cell, transfer: Callable[[Path, Path], None]) -> None:
        """Let the cells end, and reopen the saved notebook in a new folder, unless its outputs show no effect.

        Such a notebook cannot tell another book of any (docs/how-to/hand-over.md, What outputs cannot protect).
        """
        self._answer_until(self._is_idle, "Hang: a cell stays busy without a question", may_continue=True)
        if not self.page.locator(".agentbook-saved", has_text=shop.RECEIPT).count():
            self._note("  no output shows an effect, so the notebook stays")
            return
        self.save(cell)
        self.notebook.close()
        self.has_new_kernel = True
        folder = self.folder / f"copy-{len(self.history)}"
        transfer(self.folder / self.notebook.name, folder)
        self.notebook = NotebookPage(self.page, self.lab, f"{folder.name}/{_NAME}")

    def answer(self, _: Cell) -> None:
        self._await_question()
        self._press(may_continue=True)

    def finish(self) -> None:
        """Let the busy cells end, choose Run All, and answer its questions until each message has its answer."""
        self._note("answer until no cell is busy")
        self._answer_until(self._is_idle, "Hang: a cell stays busy without a question", may_continue=True)
        self._note("the last Run All")
        self._begin("notebook:run-all-cells")
        self._answer_until(
            lambda: self.page.evaluate(_HAS_ENDED), "Hang: the last Run All stays busy without a question"
        )
        self._answer_until(lambda: not self._lost_answers(), "Lost answer: the last Run All has not given it")

    def cells(self) -> list[Cell]:
        rows = self.page.evaluate(
            f"""{_NOTEBOOK}.widgets.map(({{ model, node }}, position) => [
                position, model.id, model.sharedModel.getSource(), model.executionState === "running",
                [...node.querySelectorAll(".ab-agent:not(.agentbook-saved *)")].map((answer) => answer.textContent),
            ])"""
        )
        cells = [Cell(*row) for row in rows]
        for cell in cells:
            if cell.is_follow_up and (cell.answers or (cell.is_queued and self.answered_follow_up is None)):
                self.answered_follow_up = cell.id
        return cells

    def describe(self) -> str:
        """Return the actions, and the cells with what they show."""
        lines = [f"Seed {self.seed}:", *self.history, f"Effects: {self._lines(shop.EFFECTS)}"]
        outputs = self.page.locator(".jp-Notebook .jp-Cell-outputArea").all_inner_texts()
        for cell, output in zip(self.cells(), outputs, strict=False):
            state = "busy" if cell.id in self._lines(shop.BUSY) else "queued" * cell.is_queued
            lines.append(f"{cell} {state}")
            lines.append(f"    {' '.join(output.split())[-900:]}")
        return "\n".join(lines)

    def _check_effects(self) -> None:
        effects = self._lines(shop.EFFECTS)
        repeated = {effect for effect in effects if effects.count(effect) > 1}
        assert not repeated, f"Repeated effect: {', '.join(repeated)}"

    def _lost_answers(self) -> list[Cell]:
        cells = self.cells()
        # Run All continues each answer before it sends the next message, so only a cell run by hand stops one.
        stopped = self._lines(shop.UNANSWERED) if self.has_sent_follow_up_by_hand else []
        expected = [cell for cell in cells[shop.FIRST_MESSAGE :] if shop.message_in(cell.source) not in stopped]
        agent = cells[shop.AGENT_CELL].source
        return [cell for cell in expected if shop.answer_to(cell.source, agent) not in " ".join(cell.answers)]

    def _is_idle(self) -> bool:
        # The page forgets that a cell is busy when its outputs are cleared, and after a reload.
        return not any(cell.is_queued for cell in self.cells()) and not self._lines(shop.BUSY)

    def _busy_cell(self) -> Locator:
        """Return the cell that the kernel is executing, or the whole notebook if that cell is gone."""
        busy = self._lines(shop.BUSY)
        for cell in self.cells():
            if cell.id in busy:
                return self.notebook.cells.nth(cell.position)
        return self.page.locator(".jp-Notebook")

    def _await_question(self) -> None:
        def is_idle_or_asks() -> bool:
            has_question = self._find_answer(may_continue=True) is not None
            return self._is_idle() or (
                has_question and self._busy_cell().locator(".agentbook-chat:visible").count() > 0
            )

        self._await(is_idle_or_asks, "Hang: a busy cell does not show what it waits for")

    def _answer_until(self, condition: Callable[[], bool], failure: str, *, may_continue: bool = False) -> None:
        for _ in range(_MOST_QUESTIONS):
            self._await(lambda: condition() or self._press(may_continue=may_continue), failure)
            if condition():
                return
        raise AssertionError(f"Hang: {_MOST_QUESTIONS} answers have not ended the questions")

    def _await(self, condition: Callable[[], bool], failure: str) -> None:
        deadline = time.monotonic() + BROWSER_DEADLINE_MS / 1000
        while not condition():
            self._check_effects()
            assert time.monotonic() < deadline, failure
            self.page.wait_for_timeout(150)
        self._check_effects()

    def _find_answer(self, *, may_continue: bool) -> ElementHandle | None:
        return self.page.evaluate_handle(_FIND_ANSWER, may_continue).as_element()

    def _press(self, *, may_continue: bool) -> bool:
        """Answer one question, and return whether that has worked."""
        control = self._find_answer(may_continue=may_continue)
        if control is None:
            return False
        label = control.text_content()
        question = control.evaluate("(node) => node.closest('.ab-ask, .jp-Stdin')?.innerText ?? ''")
        try:
            if label:
                self.page.mouse.move(0, 0)  # see `jupyter_lab.choose`
                control.click(timeout=_CLICK_MS)
            else:
                control.type("n\n", timeout=_CLICK_MS)
        except BrowserError:  # The question has vanished, or the page is slow. The user may try again.
            return False
        self._note(f"  answer {label or 'n'!r} to: {' '.join(question.split())[:300]}")
        if label == "Deny…":  # opens a form, whose default button denies
            self._press(may_continue=False)
        return True

    def _begin(self, command: str, position: int = 0) -> None:
        """Select a cell and start one of JupyterLab's commands, at once, because a card may take the focus."""
        self.page.evaluate(
            f"""() => {{
                {_NOTEBOOK}.deselectAll();
                {_NOTEBOOK}.activeCellIndex = {position};
                const command = (window.lastCommand = {{ hasEnded: false }});
                jupyterapp.commands.execute({command!r}).finally(() => (command.hasEnded = true));
            }}"""
        )

    def _complete(self, command: str, position: int = 0) -> None:
        """Execute a command to its end, and confirm its dialog."""
        self._begin(command, position)
        confirm = "document.querySelector('.jp-Dialog .jp-mod-accept')?.click()"
        self.page.wait_for_function(f"({confirm}, {_HAS_ENDED})", polling=50)

    def _type(self, position: int, source: str) -> None:
        self.page.evaluate(f"(source) => {_NOTEBOOK}.widgets[{position}].model.sharedModel.setSource(source)", source)

    def _lines(self, name: str) -> list[str]:
        path = self.folder / name
        return path.read_text().splitlines() if path.exists() else []

    def _note(self, line: str) -> None:
        self.history.append(
            f"{time.monotonic() - self._started:5.1f} s, {len(self._lines(shop.EFFECTS))} effects: {line}"
        )


def _makes_sense(action: str, cell: Cell, cells: list[Cell]) -> bool:
    """Return whether the action leaves a notebook that can run from top to bottom."""
    below = cells[cell.position + 1 : cell.position + 2]
    if action == "split":
        return cell.is_turn and len(cell.work) > 1
    if action == "merge":
        return cell.is_turn and any(each.is_turn for each in below)
    if action == "move":
        return bool(cell.work) and any(each.is_turn or cell.position > shop.FIRST_MESSAGE for each in below)
    return True


def play(browser: Browser, lab: Lab, seed: int, actions: int) -> None:
    """Play one seed in a lab without a book. If a check fails, print the actions and raise its `AssertionError`."""
    # JupyterLab renders only the outputs that are in sight.
    with browser.new_context(viewport={"width": 1100, "height": 3200}, reduced_motion="reduce") as context:
        context.set_default_timeout(BROWSER_DEADLINE_MS)
        user = User(context.new_page(), lab, seed)
        try:
            user.act_at_random(actions)
            user.finish()
        except Exception:
            print(user.describe())
            if folder := os.environ.get("AGENTBOOK_SHOTS"):
                user.page.screenshot(path=Path(folder, f"impatient-{seed}.png"))
            raise
