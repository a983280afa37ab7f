"""A cell's block is edited, or another cell is added: the kernel tells the two apart, with and without cell ids."""

import json

import pytest
from support.kernels import Kernel

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded

SETUP = """
import agentbook
book = agentbook.open()
def pay(what): return what
def bill(what): return what
def ship(what): return what
"""

PAY = "await run.step('pay', pay, 1)"
BILL = "await run.step('bill', bill, 2)"
SHIP = "await run.step('ship', ship, 1)"
LOOK = "await run.step('look', str, 1, replay='safe')"


class Notebook:
    def __init__(self, folder):
        self.path = folder / "orders.ipynb"
        self.kernel = Kernel(folder, JPY_SESSION_NAME=str(self.path))

    def start(self):
        assert self.kernel.start().execute(SETUP).errors == []

    def restart(self):
        self.kernel.execute("book.close()")
        self.kernel.stop()
        self.start()

    def save(self, *cells):
        """Save cells, each of which is a source and an id."""
        saved = [{"cell_type": "code", "source": source, "id": id_} for source, id_ in cells]
        self.path.write_text(json.dumps({"cells": saved}))

    def halts(self, source, id_=None, **metadata):
        errors = self.kernel.execute(source, **metadata, **({"cellId": id_} if id_ else {})).errors
        assert all("StepMismatch" in error for error in errors), errors
        return bool(errors)


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    notebook = Notebook(tmp_path_factory.mktemp("blocks"))
    try:
        notebook.start()
        yield notebook
    finally:
        notebook.kernel.stop()
        embedded.down(Settings(dir=notebook.kernel.folder / "store"), force=True)


@pytest.fixture
def notebook(started):
    started.path.unlink(missing_ok=True)
    return started


def block(run, *lines):
    return "\n        ".join([f"async with book.run({run!r}) as run:", *lines])


@pytest.mark.rule("changed-code-halts")
def test_a_cell_with_an_id_halts_for_its_own_steps_only(notebook):
    assert not notebook.halts(block("ids", PAY), "first-cell")
    assert not notebook.halts(block("ids", SHIP), "second-cell")
    assert notebook.halts(block("ids", BILL), "first-cell")
    assert notebook.halts(block("ids", BILL), "third-cell", deletedCells=["first-cell"])


def test_a_cell_keeps_a_step_that_another_cell_has_called_again(notebook):
    assert not notebook.halts(block("copy", PAY), "first-cell")
    assert not notebook.halts(block("copy", PAY, SHIP), "second-cell")
    assert notebook.halts(block("copy", BILL), "first-cell")


@pytest.mark.parametrize("edited", ["block", "callee"])
def test_an_edited_function_halts(notebook, edited):
    def define(step):
        body = block(edited, step) if edited == "block" else step
        assert not notebook.halts(f"async def checkout(run=None):\n    {body}", "definition")

    call = "await checkout()" if edited == "block" else block(edited, "await checkout(run)")
    define(PAY)
    assert not notebook.halts(call, "first-cell")
    define(BILL)
    assert notebook.halts(call, "second-cell" if edited == "block" else "first-cell")


def test_cells_may_share_a_helper(notebook):
    assert not notebook.halts("async def do(name, fn):\n    " + block("helper", "await run.step(name, fn, 1)"))
    assert not notebook.halts("await do('pay', pay)", "first-cell")
    assert not notebook.halts("await do('ship', ship)", "second-cell")


def test_the_saved_file_tells_cells_without_ids_apart(notebook):
    first, second, edited = (block("saved", step) for step in (PAY, SHIP, BILL))
    notebook.save((first, None), (second, None))
    assert not notebook.halts(first)
    assert not notebook.halts(second)
    notebook.save((edited, None), (second, None))
    assert notebook.halts(edited)


def test_an_unsaved_cell_without_an_id_halts_for_equal_arguments_or_a_shared_step(notebook):
    assert not notebook.halts(block("unsaved", LOOK, PAY))
    assert notebook.halts(block("unsaved", "await run.step('bill', bill, 1)"))
    assert notebook.halts(block("unsaved", LOOK, BILL))
    assert not notebook.halts(block("unsaved", BILL))


def test_a_program_that_executes_a_notebook_edits_no_cell(notebook):
    assert not notebook.halts(block("unattended", PAY), allow_stdin=False)
    assert not notebook.halts(block("unattended", SHIP), allow_stdin=False)


@pytest.mark.rule("changed-code-halts")
def test_an_edit_is_told_from_another_cell_after_a_restart(notebook):
    ids = {"kept": ("first-cell", "first-cell"), "none": (None, None), "rewritten": ("old-cell-id", "0")}
    for run, (before, _) in ids.items():
        assert not notebook.halts(block(run, PAY), before)
    notebook.restart()

    for run, (_, after) in ids.items():
        other = after and "second-cell"
        notebook.path.unlink(missing_ok=True)
        assert notebook.halts(block(run, BILL), after), run
        notebook.save((block(run, PAY), after))
        assert notebook.halts(block(run, BILL), after), f"{run}, not saved"
        notebook.save((block(run, BILL), after))
        assert notebook.halts(block(run, BILL), after), f"{run}, saved"
        notebook.save((block(run, PAY), after), (block(run, SHIP), other))
        assert not notebook.halts(block(run, SHIP), other), run


LOCK = "await run.step('lock', door.append, 'locked')"
UNLOCK = "await run.step('unlock', door.append, 'open')"


@pytest.mark.rule("an-equal-step-halts")
@pytest.mark.parametrize("form", ["cells", "helper", "one cell"])
@pytest.mark.parametrize(
    ("answer", "door"), [("'added'", ["locked", "open", "locked"]), ("'renamed', 'lock'", ["locked", "open"])]
)
def test_a_third_block_does_not_leave_the_door_unlocked(notebook, form, answer, door):
    name = f"door-{form[0]}-{len(door)}"
    helper = "async def turn(name, state):\n    " + block(name, "await run.step(name, door.append, state)")
    assert not notebook.halts(f"door = []\n{helper}")
    cells = [block(name, step) for step in (LOCK, UNLOCK, LOCK)]
    if form == "helper":
        cells = ["await turn('lock', 'locked')", "await turn('unlock', 'open')", "await turn('lock', 'locked')"]
    elif form == "one cell":
        cells = ["\n".join(cells)]

    def run_all():
        return [notebook.halts(cell, f"{name}-cell-{number}") for number, cell in enumerate(cells)]

    assert run_all() == [False] * (len(cells) - 1) + [True]
    assert not notebook.halts(f"book.get({name!r}).override({answer}, 'lock')")
    assert not any(run_all() + run_all())
    assert notebook.kernel.value("door") == repr(door)


@pytest.mark.parametrize("layout", [[[LOCK], [UNLOCK], [LOCK]], [[LOCK], [UNLOCK, LOCK]], [[LOCK, UNLOCK], [LOCK]]])
def test_repeat_in_another_cell_asks_too(notebook, layout):
    name = "repeat-" + "".join(str(len(steps)) for steps in layout)
    cells = [block(name, *steps) for steps in layout]
    assert not notebook.halts("door = []")
    assert [notebook.halts(cell, f"{name}-{n}") for n, cell in enumerate(cells)][-2:] == [False, True]
    cells[-1] = cells[-1].replace("'locked'", "'locked', repeat=True")
    assert notebook.halts(cells[-1], f"{name}-{len(cells) - 1}")
    assert not notebook.halts(f"book.get({name!r}).override('added', 'lock')")
    assert not any(notebook.halts(cell, f"{name}-{n}") for n, cell in [*enumerate(cells)] * 2)
    assert notebook.kernel.value("door") == "['locked', 'open', 'locked']"


@pytest.mark.parametrize(("answer", "locks"), [("'added', 'lock'", 4), ("'renamed', 'lock·2', 'lock'", 2)])
def test_one_answer_covers_a_loop_with_repeat(notebook, answer, locks):
    name = f"twice-{locks}"
    twice = block(name, "for _ in range(2):", "    " + LOCK.replace("'locked'", "'locked', repeat=True"))
    cells = [(cell, f"{name}-{number}") for number, cell in enumerate((twice, block(name, UNLOCK), twice))]
    assert not notebook.halts("door = []")
    assert [notebook.halts(*cell) for cell in cells] == [False, False, True]
    assert not notebook.halts(f"book.get({name!r}).override({answer})")
    assert not any(notebook.halts(*cell) for cell in cells * 2)
    assert notebook.kernel.value("door.count('locked')") == str(locks)


def test_a_loop_over_another_cells_steps_asks_at_most_once(notebook):
    def loop(*steps):
        return block(
            "loop",
            "for name in 'abc':",
            *(f"    await run.step({step!r}, door.append, {step!r} + name)" for step in steps),
        )

    assert not notebook.halts("door = []")
    assert not notebook.halts(loop("x"), "loop-first")
    assert not notebook.halts(loop("x", "y"), "loop-second")
    assert notebook.halts(loop("x", "z"), "loop-third")
    assert not notebook.halts("book.get('loop').override('renamed', 'x', 'x')")
    for _ in range(2):
        assert not notebook.halts(loop("x", "z"), "loop-third")
    assert notebook.kernel.value("''.join(door)") == "'xaxbxcyaybyczazbzc'"


def test_the_saved_file_tells_equal_cells_apart_after_a_restart(notebook):
    cells = [(block("twins", step), f"twin-{number}") for number, step in enumerate((PAY, SHIP, PAY))]
    notebook.save(*cells)
    assert not any(notebook.halts(*cell) for cell in cells[:2])
    notebook.restart()
    assert [notebook.halts(*cell) for cell in reversed(cells)] == [True, False, False]


def test_a_cell_that_repeats_earlier_cells_gets_their_results(notebook):
    assert not notebook.halts("door = []")
    cells = [(LOCK,), (LOCK, UNLOCK), (LOCK, UNLOCK), (LOCK, UNLOCK, PAY), (SHIP,)]
    for number, steps in [*enumerate(cells), *enumerate(cells[:2])]:
        assert not notebook.halts(block("growing", *steps), f"growing-cell-{number}")
    assert not notebook.halts(block("growing", "await run.complete()"))
    assert not notebook.halts(block("growing", UNLOCK), "after-the-end")
    assert notebook.kernel.value("door") == "['locked', 'open']"


REPEAT = pytest.mark.parametrize(
    "lock", [LOCK, LOCK.replace("'locked'", "'locked', repeat=True")], ids=["plain", "repeat"]
)


@REPEAT
def test_a_cell_that_calls_the_same_helper_gets_its_results(notebook, lock):
    name = f"shared-{len(lock)}"
    assert not notebook.halts(f"door = []\nasync def visit(run):\n    {lock}\n    {UNLOCK}")
    assert not notebook.halts(block(name, "await visit(run)"), f"{name}-first")
    assert not notebook.halts(block(name, "await visit(run)", SHIP), f"{name}-second")
    assert notebook.kernel.value("door") == "['locked', 'open']"


@REPEAT
def test_a_copy_of_the_notebook_gets_the_results_of_the_original(notebook, lock):
    name = f"saved-as-{len(lock)}"
    cells = [(block(name, step), f"{name}-{number}") for number, step in enumerate((lock, UNLOCK))]
    notebook.save(*cells)
    assert not any(notebook.halts(*cell) for cell in [("door = []", None), *cells])
    copy = notebook.path.with_name("copy.ipynb")
    copy.write_bytes(notebook.path.read_bytes())
    kernel = Kernel(notebook.path.parent, JPY_SESSION_NAME=str(copy))
    notebook.restart()  # which releases the run
    try:
        assert kernel.start().execute(f"{SETUP}door = []").errors == []
        assert [kernel.execute(source, cellId=id_).errors for source, id_ in cells] == [[], []]
        assert kernel.value("door") == "[]"
    finally:
        kernel.stop()


def test_a_cell_that_calls_one_of_two_helpers_again_asks(notebook):
    assert not notebook.halts(f"door = []\nasync def lock(run):\n    {LOCK}\nasync def unlock(run):\n    {UNLOCK}")
    assert not notebook.halts(block("helpers", "await lock(run)", "await unlock(run)"), "helpers-first")
    assert notebook.halts(block("helpers", "await lock(run)"), "helpers-second")
