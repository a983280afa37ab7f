"""Everyday edits of a ``book.run`` cell: old work happens once, new work happens once, or the cell says what to do."""

import ast
import textwrap

import pytest

FUNCTIONS = """
effects = []

def do(what):
    effects.append(what)
    return what

def read(value):
    return value
"""


class Notebook:
    """The cells of one run, in the module's kernel."""

    def __init__(self, kernel, run_id):
        self.kernel = kernel
        self.run_id = run_id
        self.execute(FUNCTIONS)

    def execute(self, code):
        assert self.kernel.execute(code).errors == []

    def block(self, *lines, cell="first"):
        """Execute lines in the run's block. Return what the cell printed, warned of and raised."""
        body = textwrap.indent("\n".join(lines), "    ")
        executed = self.kernel.execute(
            f"async with book.run({self.run_id!r}) as run:\n{body}", cellId=self.run_id + cell
        )
        errors = [output.content for output in executed.outputs if output.kind == "error"]
        return executed.text + "".join(f"{error['ename']}: {error['evalue']}" for error in errors)

    def operate(self, call):
        self.execute(f"book.get({self.run_id!r}).{call}")

    def __getitem__(self, variable):
        return ast.literal_eval(self.kernel.value(variable))


@pytest.fixture
def notebook(kernel, tmp_path):
    return Notebook(kernel, tmp_path.name)


PAY = "await run.step('pay', do, 'pay')"
MAIL = "await run.step('mail', do, 'mail')"
CLEAN = "value = await run.step('clean', clean, 10, replay='safe')"


def mails(people, name="mail"):
    return f"for person in {people!r}: await run.step(f{name!r}, do, person)"


def query(limit):
    return f"rows = await run.step('query', read, {limit}, replay='safe')"


def test_an_inserted_item_halts_until_it_is_declared_added(notebook):
    notebook.block(mails("ac"))
    output = notebook.block(mails("abc"))
    assert "StepMismatch" in output
    assert "added" in output
    assert notebook["effects"] == ["a", "c"]

    notebook.operate("override('added', 'mail')")
    assert notebook.block(mails("abc")) == ""
    assert notebook["effects"] == ["a", "c", "b"]


def test_an_inserted_item_with_its_own_name_is_handled(notebook):
    notebook.block(mails("ac", "mail-{person}"))
    assert notebook.block(mails("abc", "mail-{person}")) == ""
    assert notebook["effects"] == ["a", "c", "b"]


def test_the_real_list_can_follow_a_test_address(notebook):
    notebook.block(mails("t", "mail-{person}"))
    assert notebook.block(mails("ab", "mail-{person}")) == ""
    assert notebook["effects"] == ["t", "a", "b"]


def test_a_read_with_another_argument_runs_again(notebook):
    notebook.block(query(5))
    assert notebook.block(query(10)) == ""
    assert notebook["rows"] == 10


def test_another_argument_that_reaches_an_effect_halts_until_it_is_declared_added(notebook):
    save = "await run.step('save', do, rows)"
    notebook.block(query(5), save)
    output = notebook.block(query(10), save)
    assert "StepMismatch" in output
    assert "added" in output
    assert notebook["effects"] == [5]

    notebook.operate("override('added', 'save')")
    assert notebook.block(query(10), save) == ""
    assert notebook["effects"] == [5, 10]


def test_a_read_runs_again_after_its_global_has_changed(notebook):
    notebook.execute("RATE = 2\ndef clean(x): return x * RATE")
    notebook.block(CLEAN)
    notebook.execute("RATE = 3")
    notebook.block(CLEAN)
    assert notebook["value"] == 30


def test_an_edited_step_that_has_read_its_idempotency_key_keeps_its_result(notebook):
    notebook.execute("def clean(x): return [x - 1, run.key('clean')]")
    notebook.block(CLEAN)
    first = notebook["value"]
    notebook.execute("def clean(x): return [x + 1, run.key('clean')]")
    assert "recorded with other code" in notebook.block(CLEAN)
    assert notebook["value"] == first


def test_a_corrected_read_that_an_effect_followed_halts_until_it_is_declared_added(notebook):
    notebook.execute("def clean(x): return x - 1")
    notebook.block(CLEAN, PAY)
    notebook.execute("def clean(x): return x + 1")
    output = notebook.block(CLEAN, PAY)
    assert "StepMismatch" in output
    assert "'pay'" in output

    notebook.operate("override('added', 'clean')")
    assert notebook.block(CLEAN, PAY) == ""
    assert notebook["value"] == 11
    assert notebook["effects"] == ["pay"]


def test_a_read_that_raised_runs_again_after_its_fix(notebook):
    lines = MAIL, CLEAN, "await run.step('save', do, value)"
    notebook.execute("def clean(x): return {}[x]")
    assert "KeyError" in notebook.block(*lines)
    notebook.execute("def clean(x): return x")
    assert notebook.block(*lines) == ""
    assert notebook["effects"] == ["mail", 10]


def test_a_typo_between_steps_can_be_fixed(notebook):
    assert "AttributeError" in notebook.block(f"receipt = {PAY}", "await run.step('mail', do, receipt.uper())")
    assert notebook.block(f"receipt = {PAY}", "await run.step('mail', do, receipt.upper())") == ""
    assert notebook["effects"] == ["pay", "PAY"]


@pytest.mark.parametrize(("name", "failing", "retried"), [("mail", "bc", "mail"), ("mail-{person}", "b", "mail-b")])
def test_the_failed_items_of_a_batch_name_retry_and_run_after_it(notebook, name, failing, retried):
    batch = (
        "for person in 'abcd':",
        f"    try: await run.step(f{name!r}, send, person)",
        "    except ValueError: pass",
    )
    notebook.execute(f"invalid = set({failing!r})")
    notebook.execute("def send(person):\n    if person in invalid: raise ValueError(person)\n    do(person)")
    notebook.block(*batch)
    sent = notebook["effects"]

    notebook.execute("invalid.clear()")
    assert f"retry({retried!r})" in notebook.block(*batch)
    assert notebook["effects"] == sent

    notebook.operate(f"retry({retried!r})")
    assert notebook.block(*batch) == ""
    assert notebook["effects"] == [*sent, *failing]


def test_a_step_that_is_added_in_front_halts_until_it_is_declared_added(notebook):
    notebook.block(MAIL)
    assert "override('added', 'pay')" in notebook.block(PAY, MAIL)
    notebook.operate("override('added', 'pay')")
    assert notebook.block(PAY, MAIL) == ""
    assert notebook.block(PAY, MAIL) == ""
    assert notebook["effects"] == ["mail", "pay"]


def test_a_run_can_continue_in_a_second_cell(notebook):
    for _ in range(2):
        assert notebook.block(PAY) == ""
        assert notebook.block(MAIL, cell="second") == ""
    assert notebook["effects"] == ["pay", "mail"]


def test_a_step_that_is_added_to_a_completed_run_is_refused(notebook):
    notebook.block(PAY, "await run.complete(1)")
    assert "RunEnded" in notebook.block(PAY, MAIL, "await run.complete(1)")
    assert notebook["effects"] == ["pay"]


def test_an_equal_unsafe_step_halts_its_block(notebook):
    assert "repeat=True" in notebook.block(PAY, PAY)
    assert notebook["effects"] == ["pay"]
