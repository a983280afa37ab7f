"""In the core, no class uses a private name of another of our classes.

Pyright checks that where it knows the type. These checks keep it switched on, and also cover untyped values.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CORE = ("adapters", "agents", "durable")

NOT_OF_OUR_CLASSES = {
    "named tuples": {"_asdict", "_fields", "_make", "_replace"},
    "asyncio": {"_asyncgen_finalizer_hook", "_get_running_loop"},
    "os": {"_exit"},
    "sys": {"_getframe"},
    "threading": {"_register_atexit"},
    "aiohttp": {"_headers", "_middlewares", "_raw_headers"},
    "pydantic_ai": {"_utils"},
    "requests": {"_content_consumed"},
    "the wrapper of a library's tool": {"_journaled"},
}
ALLOWED = {name for names in NOT_OF_OUR_CLASSES.values() for name in names}

PRIVATE = re.compile(r"_(?!\w*__$)\w+")
BY_STRING = ("delattr", "getattr", "hasattr", "setattr")


@cache
def core_modules() -> dict[str, str]:
    paths = (path for package in CORE for path in (ROOT / "agentbook" / package).rglob("*.py"))
    return {path.relative_to(ROOT).as_posix(): path.read_text("utf-8") for path in sorted(paths)}


@cache
def core_trees() -> dict[str, ast.Module]:
    return {name: ast.parse(text) for name, text in core_modules().items()}


@cache
def core_classes() -> dict[str, ast.ClassDef]:
    return {node.name: node for tree in core_trees().values() for node in tree.body if isinstance(node, ast.ClassDef)}


def access(node: ast.AST) -> tuple[str, str] | None:
    """The object and the private name, if a node is `x._name` or `getattr(x, "_name")`."""
    match node:
        case ast.Attribute(owner, name) if PRIVATE.fullmatch(name):
            return ast.unparse(owner), name
        case ast.Call(ast.Name(function), [owner, ast.Constant(str(name)), *_]) if function in BY_STRING:
            return (ast.unparse(owner), name) if PRIVATE.fullmatch(name) else None
    return None


def members(definition: ast.ClassDef) -> set[str]:
    """The names that a class defines in its body, assigns to `self`, or inherits."""
    names: set[str] = set()
    for base in map(ast.unparse, definition.bases):
        if base in core_classes() and base != definition.name:
            names |= members(core_classes()[base])
    for statement in definition.body:
        match statement:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.AnnAssign(ast.Name(name)):
                names.add(name)
    for node in ast.walk(definition):
        match node:
            case ast.Attribute(ast.Name("self"), name, ast.Store()):
                names.add(name)
    return names


def intrusions(node: ast.AST, own: frozenset[str] = frozenset()) -> Iterator[str]:
    """Each use of a private name that the enclosing class does not have, as `line: object.name`."""
    if isinstance(node, ast.ClassDef):
        own |= members(node)
    found = access(node)
    if found is not None:
        owner, name = found
        if owner not in ("self", "cls", "super()") and name not in own and name not in ALLOWED:
            yield f"{node.lineno}: {owner}.{name}"
    for child in ast.iter_child_nodes(node):
        yield from intrusions(child, own)


def switches_off(line: str) -> bool:
    """Whether a line has a comment that keeps pyright from reporting one of our private names."""
    if re.search(r"# pyright: (basic|standard)", line):
        return "reportPrivateUsage=true" not in line
    is_ignored = re.search(r"# pyright:.*reportPrivateUsage|# pyright: ignore(?!\[)|# type: ignore", line)
    return bool(is_ignored) and ALLOWED.isdisjoint(re.findall(r"\.(\w+)", line))


def test_no_class_uses_a_private_name_of_another() -> None:
    found = [f"{name}:{use}" for name, tree in core_trees().items() for use in intrusions(tree)]
    assert found == []


def test_no_module_switches_off_the_check_of_private_names() -> None:
    lines = ((name, line) for name, text in core_modules().items() for line in text.splitlines())
    assert [f"{name}: {line.strip()}" for name, line in lines if switches_off(line)] == []


@pytest.mark.parametrize(
    ("statement", "found"),
    [
        ("run._journal", True),
        ("self._own._journal", True),
        ("cast('Any', run)._journal", True),
        ("getattr(run, '_journal')", True),
        ("self._inherited", False),
        ("other._own", False),
        ("call._replace()", False),
        ("run.__dict__", False),
    ],
)
def test_an_intrusion_is_told_from_a_use_of_an_own_name(statement: str, found: bool) -> None:
    source = f"class A:\n    def f(self):\n        self._own = 1\n        {statement}"
    assert any(intrusions(ast.parse(source))) is found


@pytest.mark.parametrize(
    ("line", "found"),
    [
        ("# pyright: basic", True),
        ("# pyright: reportPrivateUsage=false", True),
        ("run._journal  # pyright: ignore[reportPrivateUsage]", True),
        ("run._journal  # pyright: ignore", True),
        ("# pyright: basic, reportPrivateUsage=true", False),
        ("sys._getframe()  # pyright: ignore[reportPrivateUsage]", False),
        ("run.journal  # pyright: ignore[reportReturnType]", False),
    ],
)
def test_a_comment_that_switches_off_the_check_is_recognized(line: str, found: bool) -> None:
    assert switches_off(line) is found
