"""The private names of nats-py, asyncio, ipykernel and IPython that the package uses, and why it needs each.

A library may rename these in any release. The tests fail if a listed name is missing from the installed version, or
if the package uses a name that is not listed. IPython's documented hooks, such as `_repr_html_`, are not private.
"""

from __future__ import annotations

import ast
import asyncio
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import NamedTuple

import pytest
from support.deadlines import NEVER

import agentbook
from agentbook.durable.calls.replay.code_tasks import is_sleep

PACKAGE = Path(agentbook.__file__).parent
TRANSPORT, LOADER = PACKAGE / "jetstream/client/transport.py", PACKAGE / "jetstream/client/nats_py.py"

NATS_PY = {
    "Client._server_info": "the server's full INFO; the public properties expose only a few fields",
    "Client._send_ping": "`flush` waits for its full timeout when the connection drops",
    "Client._subs": "`close` cancels the subscription tasks without awaiting them",
    "Client._reading_task": "like `_subs`: stopping the loop right after `close` would warn about pending tasks",
    "Client._ping_interval_task": "like `_reading_task`",
    "Client._flusher_task": "like `_reading_task`",
    "Client._reconnection_task": "like `_reading_task`",
    "Client._pending": "`publish` copies the message and leaves it to the flusher task",
    "Client._pending_data_size": "must be kept consistent with `_pending`",
    "Client._flush_pending": "overridden: every nats-py write ends here, and would wait for the flusher task",
    "Client._read_loop": "overridden: no hook sees incoming bytes before the parser",
    "Client._process_err": "overridden: nats-py does not reconnect after most server errors",
    "Client._connect_to_server": "overridden: nats-py believes a server's greeting before it has seen its certificate",
    "Client._transport_encrypted": "keeps nats-py from starting TLS a second time",
    "Client._process_op_err": "starts a reconnect",
    "Client._transport": "gives access to the socket's reader and writer",
    "Subscription._id": "incoming messages identify their subscription by this number",
    "Subscription._wait_for_msgs_task": "like `Client._subs`",
    "TcpTransport._io_reader": "receives the incoming bytes, which the fast path intercepts",
    "TcpTransport._io_writer": "exposes the size of the write buffer, and drains it",
}

ASYNCIO = {
    "asyncio._get_running_loop": "returns None in a thread, where `get_running_loop` raises an error",
    "EventLoop._asyncgen_finalizer_hook": "overridden: the task that closes a collected generator is not the code's",
    "StreamReader._buffer": "the transport takes over the bytes that have arrived, and `read` would wait for more",
    "Semaphore._value": "the crash lab copies a semaphore to another process, and no public name gives its count",
}

IPYTHON = {
    "Kernel._parent_ident": "addresses an input request to the cell's front end; `raw_input` would block the loop",
}


def nats_py_objects() -> dict[str, object]:
    from nats.aio.client import Client
    from nats.aio.subscription import Subscription
    from nats.aio.transport import TcpTransport

    return {"Client": Client(), "Subscription": Subscription(None), "TcpTransport": TcpTransport()}


def asyncio_objects() -> dict[str, object]:
    async def create() -> dict[str, object]:
        loop = asyncio.get_running_loop()
        instances = (
            asyncio.current_task(),
            asyncio.Event(),
            asyncio.Lock(),
            asyncio.Queue(),
            asyncio.Semaphore(),
            asyncio.StreamReader(),
            asyncio.TaskGroup(),
            asyncio.timeout(None),
            loop.call_later(0, bool),
        )
        return {"asyncio": asyncio, "EventLoop": loop, **{type(instance).__name__: instance for instance in instances}}

    return asyncio.run(create())


def ipython_objects() -> dict[str, object]:
    from ipykernel.ipkernel import IPythonKernel
    from ipykernel.kernelbase import Kernel
    from ipykernel.zmqshell import ZMQInteractiveShell

    # An instance of the last two would become the shell of the whole test process.
    return {"Kernel": Kernel(), "IPythonKernel": IPythonKernel, "ZMQInteractiveShell": ZMQInteractiveShell}


class Library(NamedTuple):
    """The private names of one library.

    Attributes:
        listed: the reason for each name in use, by ``Owner._name``.
        objects: returns the owners. They are instances, because most names are set in `__init__`.
        bases: how the names of the library's classes start where the package subclasses them.
        has_common_names: True to ignore a name in a module that defines it too, such as `_loop` or `_run`.
    """

    listed: dict[str, str]
    objects: Callable[[], dict[str, object]]
    bases: tuple[str, ...]
    has_common_names: bool = False


LIBRARIES = {
    "nats-py": Library(NATS_PY, cache(nats_py_objects), ("Client",)),
    "asyncio": Library(ASYNCIO, cache(asyncio_objects), ("asyncio.", "_Loop"), has_common_names=True),
    "IPython": Library(IPYTHON, cache(ipython_objects), ("Magics",)),
}


class Definition(NamedTuple):
    """The names in one top-level statement. `own` are those that it defines, or accesses on itself."""

    bases: list[str]
    own: set[str]
    foreign: set[str]
    imports: set[str]


def read_definition(statement: ast.stmt) -> Definition:
    bases = [ast.unparse(base) for base in getattr(statement, "bases", ())]
    found = Definition(bases, set(), set(), set())
    for node in ast.walk(statement):
        match node:
            case ast.Attribute(ast.Name("self" | "cls"), name) | ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
                found.own.add(name)
            case ast.Attribute(attr=name):
                found.foreign.add(name)
            case ast.Call(ast.Name("getattr" | "setattr" | "hasattr"), [_, ast.Constant(str(name)), *_]):
                found.foreign.add(name)
            case ast.Import(aliases):
                found.imports.update(alias.name for alias in aliases)
            case ast.ImportFrom(str(module)):
                found.imports.add(module)
    return found


@cache
def modules() -> dict[Path, list[Definition]]:
    return {path: [*map(read_definition, ast.parse(path.read_bytes()).body)] for path in PACKAGE.rglob("*.py")}


def candidates(module: list[Definition], library: Library) -> set[str]:
    """Return the names that a module accesses on other objects, and all those of its subclasses of the library."""
    inherited, own, foreign = set(), set(), set()
    for definition in module:
        foreign |= definition.foreign
        if any(base.startswith(library.bases) for base in definition.bases):
            inherited |= definition.own
        else:
            own |= definition.own
    return inherited | (foreign - own if library.has_common_names else foreign)


def uses_of(library: Library) -> dict[Path, set[str]]:
    """Return the private names of an installed library that each module uses."""
    names = {name for owner in library.objects().values() for name in dir(owner)}
    private = {name for name in names if name.startswith("_") and not name.endswith("_")}
    uses = {path: private & candidates(module, library) for path, module in modules().items()}
    return {path: used for path, used in uses.items() if used}


@pytest.mark.parametrize(("library", "name"), [(key, name) for key in LIBRARIES for name in LIBRARIES[key].listed])
def test_the_installed_library_has_each_private_name_that_is_used(library: str, name: str) -> None:
    owner, attribute = name.split(".")
    assert hasattr(LIBRARIES[library].objects()[owner], attribute), f"The installed {library} has no {name}"


@pytest.mark.parametrize("library", LIBRARIES)
def test_every_private_name_that_is_used_is_listed_and_no_other(library: str) -> None:
    uses = uses_of(LIBRARIES[library])
    listed = {name.partition(".")[2] for name in LIBRARIES[library].listed}
    assert set().union(*uses.values()) == listed, uses


def test_only_the_transport_uses_private_names_of_nats_py() -> None:
    assert set(uses_of(LIBRARIES["nats-py"])) == {TRANSPORT}


def test_nats_py_is_imported_by_its_loader_alone() -> None:
    importing = set()
    for path, module in modules().items():
        imported = {name.partition(".")[0] for definition in module for name in definition.imports}
        if "nats" in imported:
            importing.add(path)
    assert importing == {LOADER}


def test_a_sleep_is_told_from_a_timeout_by_the_private_callback_of_its_timer() -> None:
    callbacks = []

    class Loop(asyncio.SelectorEventLoop):
        def call_at(self, when, callback, *args, **options):
            callbacks.append(callback)
            return super().call_at(when, callback, *args, **options)

    async def sleep_within_a_timeout() -> None:
        async with asyncio.timeout(NEVER):
            await asyncio.sleep(0.001)

    with asyncio.Runner(loop_factory=Loop) as runner:
        runner.run(sleep_within_a_timeout())
        assert [is_sleep(callback) for callback in callbacks] == [False, True]
