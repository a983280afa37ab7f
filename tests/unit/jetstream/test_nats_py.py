"""Every private nats-py name in use is listed with a reason, and exists in the installed version."""

from __future__ import annotations

import ast
from functools import cache
from importlib.metadata import version
from pathlib import Path

import pytest
from nats.aio.client import Client
from nats.aio.subscription import Subscription
from nats.aio.transport import TcpTransport

import agentbook
from agentbook.jetstream.client.transport import NATS_PY_PRIVATE

PACKAGE = Path(agentbook.__file__).parent
TRANSPORT, LOADER = PACKAGE / "jetstream/client/transport.py", PACKAGE / "jetstream/client/nats_py.py"


@cache
def objects() -> dict[str, object]:
    """Return an instance of each class, because most names are set in `__init__`."""
    return {"Client": Client(), "Subscription": Subscription(None), "TcpTransport": TcpTransport()}


@cache
def private_names() -> set[str]:
    """The private names of the installed nats-py."""
    return {name for each in objects().values() for name in dir(each) if name[:1] == "_" and name[:2] != "__"}


def used_in(path: Path) -> set[str]:
    """Return the nats-py names that a module accesses or overrides."""
    found: set[str] = set()
    tree = ast.parse(path.read_text())
    for part in tree.body:
        client = isinstance(part, ast.ClassDef) and "Client" in map(ast.unparse, part.bases)
        for each in ast.walk(part):
            if isinstance(each, ast.Attribute) and (client or ast.unparse(each.value) not in ("self", "cls")):
                found.add(each.attr)
            elif client and isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef):
                found.add(each.name)
    return found & private_names()


@pytest.mark.parametrize("name", NATS_PY_PRIVATE)
def test_installed_nats_py_has_each_private_name_that_is_used(name: str) -> None:
    owner, attribute = name.split(".")
    assert hasattr(objects()[owner], attribute), f"nats-py {version('nats-py')} has no {name}"


def test_every_private_name_that_is_used_is_listed_and_no_other() -> None:
    assert used_in(TRANSPORT) == {name.partition(".")[2] for name in NATS_PY_PRIVATE}


def test_no_other_module_uses_a_private_name_of_nats_py() -> None:
    used = {str(path.relative_to(PACKAGE)): used_in(path) for path in PACKAGE.rglob("*.py") if path != TRANSPORT}
    assert {path: names for path, names in used.items() if names} == {}


def test_nats_py_is_imported_by_its_loader_alone() -> None:
    importing = set()
    for path in PACKAGE.rglob("*.py"):
        for each in ast.walk(ast.parse(path.read_text())):
            names = [alias.name for alias in each.names] if isinstance(each, ast.Import) else []
            names += [each.module or ""] if isinstance(each, ast.ImportFrom) else []
            if any(name.partition(".")[0] == "nats" for name in names):
                importing.add(path)
    assert importing == {LOADER}
