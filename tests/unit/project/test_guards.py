"""The table of guards is in step with the code; `make guards` runs it."""

import ast
from functools import cache
from pathlib import Path

import pytest
from guards.table import GUARDS, rows

import agentbook

TESTS = Path(__file__).parents[2]


@cache
def functions_in(path):
    nodes = ast.walk(ast.parse(path.read_text()))
    return [node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]


@pytest.mark.parametrize("guard", GUARDS, ids=lambda guard: guard.name)
def test_each_guard_stands_once_in_the_code_and_its_test_is_there(guard):
    text = (Path(agentbook.__file__).parent / guard.file).read_text()
    assert text.count(guard.code) == 1
    ast.parse(text.replace(guard.code, guard.without))
    path, _, name = guard.test.partition("::")
    assert name.partition("[")[0] in functions_in(TESTS / path)


def test_no_guard_is_named_twice():
    assert len({guard.name for guard in GUARDS}) == len(GUARDS)


def test_the_crash_tests_page_lists_every_guard():
    """Else: paste what `rows()` gives."""
    assert rows() in (TESTS / "crash" / "README.md").read_text()
