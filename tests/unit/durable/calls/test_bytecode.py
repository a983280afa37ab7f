"""The digest of a function depends on its code, and not on the module around it."""

import pytest

from agentbook.durable.calls.bytecode import compiled

FUNCTION = """
def root(number, base):
    class Result:
        value: float

    def rounded(value: float | None, digits: list[int] = (2,)) -> float:
        return round(value, base)

    check(number)
    try:
        return rounded(math.sqrt(number), base)
    except ValueError:
        return None
"""


def summary(source):
    module = compile(source, "<cell>", "exec")
    [code] = [constant for constant in module.co_consts if getattr(constant, "co_name", None) == "root"]
    return compiled(code)


@pytest.mark.parametrize("above", ["import math", "\n\n"])
def test_the_lines_above_a_function_do_not_change_it(above):
    assert summary(above + FUNCTION) == summary(FUNCTION)


def test_postponed_annotations_do_not_change_a_function():
    source = FUNCTION.replace("value: float\n", "pass\n")  # Python 3.14 compiles such a class in two ways
    assert summary("from __future__ import annotations" + source) == summary(source)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("    check(number)\n    try:", "    try:\n        check(number)"),
        ("root(number, base)", "root(base, number)"),
        ("list[int]", "list[str]"),
        ("math.sqrt", "math.exp"),
    ],
)
def test_an_edit_changes_the_digest(old, new):
    assert summary(FUNCTION.replace(old, new)).digest != summary(FUNCTION).digest
