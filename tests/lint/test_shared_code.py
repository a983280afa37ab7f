"""Nothing imports a test file. What tests share is in tests/support or in a conftest.py."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SOURCES = sorted([*ROOT.glob("tests/**/*.py"), *ROOT.glob("notebooks/*.py")])
TEST_MODULES = {path.stem for path in SOURCES if path.name.startswith("test_")}

# Code for a kernel or a child process, or a module's name, as in `python -m NAME` and `NAME:attribute`.
IN_A_STRING = re.compile(r"\b(?:import |from |\w+\.)(test_\w+)\b(?!\\?\.py)")


def mentioned_names(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.ImportFrom(module=module):
            yield from (module or "").split(".")
        case ast.alias(name=name):
            yield from name.split(".")
        case ast.Constant(value=str(text)):
            yield from IN_A_STRING.findall(text)


def imported_test_modules(source: str) -> set[str]:
    return {name for node in ast.walk(ast.parse(source)) for name in mentioned_names(node)} & TEST_MODULES


def test_nothing_imports_a_test_file() -> None:
    imported = {path.relative_to(ROOT).as_posix(): imported_test_modules(path.read_text("utf-8")) for path in SOURCES}
    assert {name: modules for name, modules in imported.items() if modules} == {}


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("from crash.{} import start", True),
        ("from crash import {}", True),
        ("from . import {} as waits", True),
        ("def helper():\n    import crash.{}", True),
        ("kernel.execute('from crash import {}')", True),
        ("run([python, '-m', 'crash.{}'])", True),
        ("place = 'crash.{}:start'", True),
        ("'See tests/crash/{}.py.'", False),
        ("from support.fleet_runs import start", False),
    ],
)
def test_an_import_is_found_in_code_and_in_strings(source: str, is_found: bool) -> None:
    assert bool(imported_test_modules(source.format("test_waits"))) is is_found
