"""A script's block is edited and run again: it halts if it has dropped one of its own unsafe steps, and only then."""

import runpy
import subprocess
import sys
import textwrap

import pytest
from support.processes import environment

from agentbook import StepMismatch
from agentbook.blocks.runtime import _BlockMatcher
from agentbook.durable.calls.named.step_matching import StepMatcher
from agentbook.live_views.chat_actions import act

pytestmark = [pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")]

HEAD = """
import asyncio, contextlib
def pay(what): effects.append(f"pay {what}")
def bill(what): effects.append(f"bill {what}")
def ship(what): effects.append(f"ship {what}")
"""

PAY = "await run.step('pay', pay, 1)"
BILL = "await run.step('bill', bill, 2)"
SHIP = "await run.step('ship', ship, 1)"
MAIL = "await run.step('mail', ship, 'mail')"


def indented(*lines):
    return textwrap.indent("\n".join(lines), "    ")


def block(*lines, opener="book.run('r')"):
    return f"async with {opener} as run:\n{indented(*lines)}"


def function(signature, *lines):
    return f"async def {signature}:\n{indented(*lines)}\n"


def main(*lines, name="main"):
    return function(f"{name}()", *lines) + f"asyncio.run({name}())\n"


class Script:
    """Executes each version of a file with a book of its own, which knows only the journal."""

    def __init__(self, new_book, folder):
        self.effects = []
        self.book = None
        self._new_book = new_book
        self._folder = folder

    def run(self, source, file="job.py", **variables):
        if self.book is not None:
            self.book.close()
        self.book = self._new_book()
        path = self._folder / file
        path.write_text(HEAD + source)
        runpy.run_path(str(path), {"book": self.book, "effects": self.effects, **variables}, "__main__")


@pytest.fixture
def script(new_book, tmp_path):
    return Script(new_book, tmp_path)


HELPER = function("do(name, fn, what)", block("await run.step(name, fn, what)"))
MANAGER = "@contextlib.asynccontextmanager\n" + function("order()", block("yield run"))
BRANCHES = function(
    "handle(n)", block("if n % 2: await run.step(f'pay {n}', pay, n)", "else: await run.step(f'ship {n}', ship, n)")
)


def items(numbers, *more):
    return main(f"for n in {numbers}:", indented(block("await run.step(f'pay {n}', pay, n)", *more)))


DROPPING = {
    "name, function and arguments": (main(block(PAY)), main(block(BILL))),
    "name and arguments": (main(block(PAY)), main(block("await run.step('bill', pay, 2)"))),
    "the block's function too": (main(block(PAY)), "\n\n" + main(block(BILL), name="checkout")),
    "below a new block": (main(block(PAY)), main(block("pass"), block(BILL))),
    "one of two blocks": (main(block(PAY), block(MAIL)), main(block(BILL), block(MAIL))),
    "after a kept step": (main(block(MAIL, PAY)), main(block(MAIL, BILL))),
    "in a function that it calls": (
        function("checkout(run)", PAY) + main(block("await checkout(run)")),
        function("checkout(run)", BILL) + main(block("await checkout(run)")),
    ),
    "in the helper's caller": (HELPER + main("await do('pay', pay, 1)"), HELPER + main("await do('bill', bill, 2)")),
    "behind a context manager": (
        MANAGER + main(block(PAY, opener="order()")),
        MANAGER + main(block(BILL, opener="order()")),
    ),
    "another branch": tuple(main(block(f"if {flag}: {PAY}", f"else: {BILL}")) for flag in (True, False)),
    "into a saga": (
        main(block(PAY)),
        main(block("async with run.saga() as saga: await saga.do('bill', bill, 2, undo=lambda: None)")),
    ),
    "inserted in front": (main(block(PAY)), main(block(BILL, PAY))),
}

CORRECT = {
    "appended": ([main(block(PAY)), main(block(PAY, SHIP))], ["pay 1", "ship 1"]),
    "a block in front": ([main(block(PAY)), main(block(SHIP), block(PAY))], ["pay 1", "ship 1"]),
    "appended to both blocks": (
        [main(block(PAY), block(SHIP)), main(block(PAY, BILL), block(SHIP, MAIL))],
        ["pay 1", "ship 1", "bill 2", "ship mail"],
    ),
    "a block that does not run": (
        [main(block(PAY)), function("first()", block(PAY)) + main(block(SHIP))],
        ["pay 1", "ship 1"],
    ),
    "beside a recorded step": (
        [main(block(PAY)), main(block("await asyncio.gather(run.step('ship', ship, 1), run.step('pay', pay, 1))"))],
        ["pay 1", "ship 1"],
    ),
    "other items": (
        [items([1], "await run.step(f'ship {n}', ship, n)"), items([2], "await run.step(f'ship {n}', ship, n)")],
        ["pay 1", "ship 1", "pay 2", "ship 2"],
    ),
    "appended for each item": (
        [items([1, 2]), items([1, 2], "await run.step(f'ship {n}', ship, n)")],
        ["pay 1", "pay 2", "ship 1", "ship 2"],
    ),
    "items that branch": (
        [BRANCHES + main("await handle(1)"), BRANCHES + main("await handle(1)", "await handle(2)")],
        ["pay 1", "ship 2"],
    ),
    "a loop of functions": (
        [HELPER + main("for fn in (pay, ship): await do(fn.__name__, fn, 1)")],
        ["pay 1", "ship 1"],
    ),
    "two blocks of a context manager": (
        [MANAGER + main(block(PAY, opener="order()"), block(SHIP, opener="order()"))],
        ["pay 1", "ship 1"],
    ),
    "an effect key": (
        [
            main(block("await run.step('pay', pay, 1, once='k')")),
            main(block("await run.step('bill', bill, 1, once='k')", SHIP)),
        ],
        ["pay 1", "ship 1"],
    ),
    "a failed step": (
        [
            main("with contextlib.suppress(TypeError):", indented(block("await run.step('pay', pay)"))),
            main(block(BILL)),
        ],
        ["bill 2"],
    ),
}


@pytest.mark.rule("changed-code-halts")
@pytest.mark.parametrize("edit", DROPPING)
def test_a_block_that_drops_its_step_halts_before_a_new_one(script, edit):
    before, after = DROPPING[edit]
    script.run(before)
    effects = list(script.effects)
    with pytest.raises(StepMismatch, match="'pay' is recorded, and this code asks for 'bill'"):
        script.run(after)
    assert script.effects == effects


@pytest.mark.parametrize("edit", CORRECT)
def test_a_correct_edit_does_not_halt(script, edit):
    versions, effects = CORRECT[edit]
    for source in (*versions, versions[-1]):
        script.run(source)
    assert script.effects == effects


def test_a_script_that_is_not_edited_may_take_another_branch(script):
    for number in (1, 2):
        script.run(BRANCHES + main("await handle(number)"), number=number)
    assert script.effects == ["pay 1", "ship 2"]


def test_another_script_is_another_block_unless_it_was_renamed(script, tmp_path):
    script.run(main(block(PAY)))
    script.run(main(block(SHIP)), "ship.py")
    (tmp_path / "job.py").unlink()
    with pytest.raises(StepMismatch, match="'pay' is recorded"):
        script.run(main(block(BILL)), "bill.py")


def test_a_helper_that_gets_another_name_and_function_halts_for_equal_arguments(script):
    with pytest.raises(StepMismatch):
        script.run(HELPER + main("await do('pay', pay, 1)", "await do('bill', bill, 1)"))
    assert script.effects == ["pay 1"]


@pytest.mark.parametrize(("ruling", "effects"), [("renamed", []), ("added", ["bill 2"]), ("removed", ["bill 2"])])
def test_each_button_settles_the_halt_for_good(script, ruling, effects):
    script.run(main(block(PAY)))
    with pytest.raises(StepMismatch, match=f"override\\('{ruling}', "):
        script.run(main(block(BILL)))
    run = script.book.get("r")
    (ask,) = run.chat.asks
    message = {"type": "rule", "ruling": ruling, "subject": ask.subject, "since": ask.since}
    script.book.core.service.call(act, run, message, "ada")
    for _ in range(2):
        script.run(main(block(BILL)))
    assert script.effects == ["pay 1", *effects]


def test_a_step_that_was_recorded_without_its_block_is_not_taken_for_dropped(script, monkeypatch):
    with monkeypatch.context() as old_version:
        old_version.setattr(_BlockMatcher, "match", StepMatcher.match)
        script.run(main(block(PAY)))
    script.run(main(block(BILL)))
    assert script.effects == ["pay 1", "bill 2"]


def test_a_safe_step_records_its_block_in_its_only_record(script):
    script.run(main(block("await run.step('look', str, 1, replay='safe')")))
    (record,) = [record for record in script.book.get("r").journal() if record.kind.startswith("step.")]
    assert record.block.place.endswith("job.py")


def test_a_program_without_a_file_tells_its_blocks_apart(book):
    def execute(source):
        program = f"import agentbook\nbook = agentbook.open()\neffects = []\n{HEAD}{source}"
        command = [sys.executable, "-c", program]
        return subprocess.run(command, env=environment(book.settings), capture_output=True, text=True, check=False)

    assert execute(function("other()", block(MAIL)) + main(block(PAY), block(SHIP), "await other()")).stderr == ""
    assert "StepMismatch" in execute(main(block(BILL))).stderr
