"""The private names of other libraries and of the standard library that the package uses, and why it needs each.

A library may rename these in any release. The tests fail if the package uses a name that is not listed, or no longer
uses a listed one, or if its library lacks one. Names that also end with an underscore, such as `_repr_html_`, are
documented hooks.
"""

from __future__ import annotations

import ast
import asyncio
import contextvars
import dataclasses
import inspect
import os
import queue
import re
import runpy
import threading
from collections import Counter
from collections.abc import Iterable
from functools import cache
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import NamedTuple

import pytest
from support.deadlines import NEVER

import agentbook
from agentbook.durable.calls.replay.code_tasks import UserLoop, is_sleep
from agentbook.jetstream.client.transport import DirectClient

PACKAGE = Path(agentbook.__file__).parent
TRANSPORT, LOADER = PACKAGE / "jetstream/client/transport.py", PACKAGE / "jetstream/client/nats_py.py"
ADAPTER = str(PACKAGE / "adapters/pydantic_ai/__init__.py")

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

DOCUMENTED = {
    "BaseTool._run": "the method that a tool's class implements in LangChain and CrewAI",
    "BaseTool._arun": "like `_run`",
    "AnyWidget._css": "the attribute that a widget's class sets for its style",
    "AnyWidget._esm": "like `_css`, for its script",
    "NamedTuple._asdict": "part of the interface of named tuples",
    "NamedTuple._field_defaults": "like `_asdict`",
    "NamedTuple._fields": "like `_asdict`",
    "NamedTuple._make": "like `_asdict`",
    "NamedTuple._replace": "like `_asdict`",
    "os._exit": "ends a process without its exit handlers",
    "sys._current_frames": "shows where a blocked loop is",
    "sys._getframe": "finds the caller's line and globals",
}

HTTP_CLIENTS = {
    "aiohttp.ClientSession._request": "hooked: every request passes here, and an existing session takes no middleware",
    "aiohttp.ClientSession._middlewares": "a request's middlewares replace the session's, which must be kept",
    "aiohttp.ClientResponse._headers": "a replayed response has no connection from which to read its headers",
    "aiohttp.ClientResponse._raw_headers": "like `_headers`",
    "aiohttp.BaseProtocol._reading_paused": "the reader of a replayed body asks its protocol for this",
    "requests.Response._content_consumed": "tells whether a body can still be streamed",
    "httpx.Response._content": "an error's response is stored with the body that it has, without reading one",
    "aiohttp.ClientResponse._body": "like `_content`",
    "httpcore.ConnectionPool._connections": "the crash lab copies a client to another process without its sockets",
    "httpcore.ConnectionPool._requests": "like `_connections`",
    "genai.Client._api_client": "Google's client has no public accessor for its key and its HTTP client",
    "genai.BaseApiClient._http_options": "like `_api_client`, for its headers",
}

STANDARD_LIBRARY = {
    "threading._register_atexit": "runs before the interpreter waits for thread pools; `atexit` runs after that",
    "_contextvars": "the crash lab copies a context variable, whose class is named after this module",
    "_thread": "like `_contextvars`, for locks",
    "_thread._local": "like `_contextvars`, for `threading.local`",
    "_queue": "the module by which a recorded `queue.Empty` is named",
    "_strptime": "the module whose frames a traceback of `datetime.strptime` has",
    "_winapi": "has the constants of Windows for files, and ends a process with a chosen exit code",
    "os.environ._data": "a miss in `os.environ` is slow, and one variable is checked for each record",
    "subprocess.Popen._handle": "Windows needs a process's handle to add the process to a job",
    "sys._base_executable": "on Windows, the `python` of a virtual environment only launches this interpreter",
}

PYDANTIC_AI = {
    "BaseDurabilityCapability._capability_declarations": "has the function that runs a sub-agent",
    "BaseDurabilityCapability._handles_deferred_tool_calls": "overridden: says whether the user settles deferred calls",
    "BaseDurabilityCapability._invoke_capability_operation": "overridden: keeps a sub-agent out of a durable unit",
    "BaseDurabilityCapability._models_by_id": "`register_model` would share a model among all agents",
    "BaseDurabilityCapability._prepare_workspace": "overridden: accepts the workspace that a sub-agent inherits",
    "pydantic_ai._utils": "has the only switch with which a cancelled run does not wait for a tool's thread",
    "pydantic_ai._utils.abandon_threads_on_cancel": "that switch",
    "BinaryContent._identifier": "the field that holds a file's name, if the user has given one",
    "FileUrl._media_type": "like `_identifier`, for the type",
    "EvaluatorContext._span_tree": "the only way to give an evaluator the spans of a recorded run",
    "harness.Skills._read_skill_file": "identifies a tool of the harness that has no effects",
    "harness._compact_context": "like `_read_skill_file`",
    "harness._prune_tool_result": "like `_read_skill_file`",
    "harness._non_empty_summary": "identifies the harness's agent that writes summaries",
}

OTHERS = {
    "IPython._exit_code": "a variable that IPython sets after a shell command, and that is not saved",
    "dateutil.tzfile._filename": "the only place that has the name of this kind of time zone",
    "ipywidgets.DOMWidget._dom_classes": "`add_class` would send one more message for each widget",
    "marimo._runtime": "no public name gives the notebook's file, or tells a cell from a callback",
    "matplotlib._pylab_helpers": "lists the open figures without importing pyplot or activating a figure",
    "opentelemetry.trace._TRACER_PROVIDER": "`get_tracer_provider` is slow while no provider is set",
}

OURS = {
    "_agentbook_changes",
    "_agentbook_usage",
    "_as_sent",
    "_events",
    "_for_provider",
    "_in_state",
    "_journaled",
    "_origins_of",
}
OURS |= {"_read_for_card", "_read_only_card", "_reported_reasons", "_stopped_ms", "_stream", "_worked_ms"}
"""The package's own names that are used where no class of the module defines them."""

NO_NAMES = {"_before", "_duckdb", "_media_types", "_notebooks", "_sha256", "_widgets"}
"""Suffixes and folders, and the module of a database's errors."""

PRIVATE = re.compile(r"_+[a-z]\w*[a-z0-9]")


def names_of(*tables: dict[str, str]) -> set[str]:
    return {name.rpartition(".")[2] for table in tables for name in table}


ALL = NATS_PY | ASYNCIO | IPYTHON | DOCUMENTED | HTTP_CLIENTS | STANDARD_LIBRARY | PYDANTIC_AI | OTHERS
LISTED = names_of(ALL)


class Names:
    """The names in a module.

    Attributes:
        defined: its classes' constants, and their methods with no decorator but `override`. They may override a base's.
        members: those, and all other methods and attributes of its classes.
        on_self: what it reads on `self` and `cls`.
        on_super: what it reads on `super()`.
        on_others: what it uses on any other object, passes as a keyword, imports, or spells in a string.
    """

    def __init__(self, source: str | bytes) -> None:
        self.defined = Counter()
        self.members, self.imports = set(), set()
        self.on_self, self.on_super, self.on_others = set(), set(), set()
        nodes = [ast.parse(source)]
        while nodes:
            node = nodes.pop()
            match node:
                case ast.Name():  # the most frequent node
                    pass
                case ast.Call(ast.Attribute(owner, "endswith" | "removesuffix")):  # its argument is no whole name
                    nodes.append(owner)
                case _:
                    self.note(node)
                    nodes += ast.iter_child_nodes(node)

    def note(self, node: ast.AST) -> None:
        match node:
            case ast.ClassDef(body=body):
                for statement in body:
                    self.note_member(statement)
            case ast.Attribute(ast.Name("self" | "cls"), name, context):
                (self.members if isinstance(context, ast.Store) else self.on_self).add(name)
            case ast.Attribute(ast.Call(ast.Name("super")), name):
                self.on_super.add(name)
            case ast.Attribute(attr=name) | ast.keyword(str(name)):
                self.on_others.add(name)
            case ast.Constant(str(text)) if re.fullmatch(r"[\w.]+", text):
                self.on_others.update(text.split("."))
            case ast.Import(aliases):
                self.note_imports([alias.name for alias in aliases])
            case ast.ImportFrom(str(module), aliases) if not module.startswith("agentbook"):
                self.note_imports([f"{module}.{alias.name}" for alias in aliases])

    def note_member(self, statement: ast.stmt) -> None:
        match statement:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.Assign([ast.Name(name)]):
                self.members.add(name)
                decorators = {ast.unparse(each) for each in getattr(statement, "decorator_list", ())}
                if decorators <= {"override"}:
                    self.defined[name] += 1
            case ast.AnnAssign(ast.Name(name)):
                self.members.add(name)

    def note_imports(self, paths: list[str]) -> None:
        self.imports.update(path.partition(".")[0] for path in paths)
        self.on_others.update(".".join(paths).split("."))


@cache
def modules() -> dict[Path, Names]:
    return {path: Names(path.read_bytes()) for path in PACKAGE.rglob("*.py")}


def private(names: set[str]) -> set[str]:
    return set(filter(PRIVATE.fullmatch, names))


def foreign_names(package: dict[Path, Names]) -> dict[Path, set[str]]:
    """Return the private names that each module uses, but that are not the package's own."""
    members = set().union(*(module.members for module in package.values()))
    used = set().union(*(module.on_self | module.on_others for module in package.values()))
    definitions = Counter(name for module in package.values() for name in module.defined.elements())
    found = {}
    for path, module in package.items():
        inherited = (module.on_self - members) | {name for name in module.on_super if definitions[name] < 2}
        overridden = module.defined.keys() - used  # only a base class can use these
        found[path] = private((module.on_others - module.members) | inherited | overridden) - OURS - NO_NAMES
    return found


def having(names: Iterable[str]) -> SimpleNamespace:
    return SimpleNamespace(**dict.fromkeys(names))


def names_in(module: str) -> Names:
    """Read a library's source, for a name that exists only on Windows, or only once the user has set it."""
    return Names(inspect.getsource(import_module(module)))


@cache
def installed() -> dict[str, object]:
    """Return the owners that cannot be imported by their name. Most are instances, whose `__init__` sets the names."""
    import aiohttp
    import anywidget.widget
    import httpcore2
    import httpx2
    import matplotlib.backend_bases
    import pydantic_ai.durable_exec
    import requests
    from aiohttp.base_protocol import BaseProtocol
    from dateutil import tz
    from google import genai
    from ipykernel.kernelbase import Kernel
    from nats.aio.client import Client
    from nats.aio.subscription import Subscription
    from nats.aio.transport import TcpTransport
    from pydantic_evals.evaluators import EvaluatorContext

    from agentbook import Durable

    async def create() -> dict[str, object]:
        objects = (Client(), Subscription(None), TcpTransport(), Kernel(), asyncio.Semaphore(), asyncio.StreamReader())
        loop = asyncio.get_running_loop()
        async with aiohttp.ClientSession() as session:
            owners = {"aiohttp.ClientSession": session, "aiohttp.BaseProtocol": BaseProtocol(loop), "EventLoop": loop}
        return owners | {type(o).__name__: o for o in objects}

    capability = Durable.__new__(Durable)
    pydantic_ai.durable_exec.BaseDurabilityCapability.__init__(capability)
    google = genai.Client(api_key="key")
    private_classes = (contextvars.ContextVar, type(threading.Lock()), queue.Empty, resolve_name("_strptime:TimeRE"))
    return asyncio.run(create()) | {
        "": having({cls.__module__ for cls in private_classes} | names_in("subprocess").imports),
        "AnyWidget": having(value for value in vars(anywidget.widget).values() if isinstance(value, str)),
        "BaseDurabilityCapability": having([*dir(Durable.__base__), *vars(capability)]),
        "BinaryContent": pydantic_ai.BinaryContent(b"", media_type="text/plain"),
        "EvaluatorContext": having(field.name for field in dataclasses.fields(EvaluatorContext)),
        "FileUrl": pydantic_ai.ImageUrl("https://example.com/chart.png"),
        "IPython": having(names_in("IPython.core.interactiveshell").on_others),
        "NamedTuple": NamedTuple("Empty", []),
        "dateutil.tzfile": tz.gettz("Europe/Berlin"),
        "genai.BaseApiClient": getattr(google, "_api_client", None),
        "genai.Client": google,
        "httpcore.ConnectionPool": httpcore2.ConnectionPool(),
        "httpx.Response": httpx2.Response(200, content=b"body"),
        "matplotlib": matplotlib,
        "requests.Response": requests.Response(),
        "subprocess.Popen": having(names_in("subprocess").members),
    }


def functions_of_harness() -> SimpleNamespace:
    folder = Path(import_module("pydantic_ai_harness").__file__).parent
    source = "\n".join(path.read_text(encoding="utf-8") for path in folder.rglob("*.py"))
    return having(re.findall(r"^(?:async )?def (\w+)", source, re.MULTILINE))


IN_SOAKS = [
    ("libraries", "harness", functions_of_harness),
    ("libraries", "harness.Skills", lambda: resolve_name("pydantic_ai_harness.skills:Skills")),
    ("libraries", "BaseTool", lambda: resolve_name("langchain_core.tools:BaseTool")),
    ("libraries", "httpcore.ConnectionPool", lambda: import_module("httpcore").ConnectionPool()),
    ("libraries", "httpx.Response", lambda: import_module("httpx").Response(200, content=b"body")),
    ("crewai", "BaseTool", lambda: resolve_name("crewai.tools:BaseTool")),
    ("front_ends", "marimo", lambda: import_module("marimo")),
]
"""The owners that the test environment lacks, each with the environment of tests/soak/soak.mk that has it."""

ONLY_IN_SOAKS = {owner for _, owner, _ in IN_SOAKS} - {"httpcore.ConnectionPool", "httpx.Response"}
"""The test environment has the successors of the other two, httpcore2 and httpx2."""


def owner_of(name: str) -> str:
    return name.rpartition(".")[0]


def test_every_private_name_that_is_used_is_listed() -> None:
    unlisted = {path: names - LISTED for path, names in foreign_names(modules()).items()}
    assert {path: names for path, names in unlisted.items() if names} == {}


def test_every_listed_name_is_used() -> None:
    used = set().union(*(module.members | module.on_self | module.on_others for module in modules().values()))
    assert (LISTED | OURS | NO_NAMES) - used == set()


def test_no_private_name_of_an_agent_library_is_used_to_journal_it() -> None:
    found = [names for path, names in foreign_names(modules()).items() if "any_library" in path.parts]
    assert set().union(*found) - names_of(DOCUMENTED, HTTP_CLIENTS) == {"_register_atexit"}


@pytest.mark.parametrize(
    "use",
    [
        "tool._x1 = 1",
        "getattr(tool, '_x1')",
        "config['_x1']",
        "replace(tool, _x1=1)",
        "import library._x1",
        "from library import _x1",
        "class A(Base):\n def _x1(self): ...",
        "class A(Base):\n @override\n def _x1(self): ...",
        "class A(Base):\n def f(self): self._x1",
        "class A(Base):\n def _x1(self): super()._x1(self._x1)",
    ],
)
def test_each_way_to_use_a_private_name_is_found(use: str) -> None:
    assert foreign_names({PACKAGE: Names(use)}) == {PACKAGE: {"_x1"}}


@pytest.mark.parametrize("name", [name for name in ALL if owner_of(name) not in ONLY_IN_SOAKS])
def test_the_installed_library_has_each_private_name_that_is_used(name: str) -> None:
    owner, _, attribute = name.rpartition(".")
    assert hasattr(installed()[owner] if owner in installed() else resolve_name(owner), attribute)


@pytest.mark.parametrize(("environment", "owner", "get"), IN_SOAKS)
def test_the_library_of_a_soak_has_each_private_name_that_is_used(environment: str, owner: str, get) -> None:
    makefile = (Path(__file__).parents[1] / "soak/soak.mk").read_text(encoding="utf-8")
    assert f"$(call PRIVATE_NAMES,{environment})" in makefile
    if environment not in os.environ.get("AGENTBOOK_REQUIRE", "").split(","):
        pytest.skip(f"tests/soak/soak.mk runs it in build/{environment}")
    attributes = {name.rpartition(".")[2] for name in ALL if owner_of(name) == owner}
    assert attributes
    assert attributes - set(dir(get())) == set()


def test_each_private_method_of_pydantic_ai_that_is_overridden_is_listed() -> None:
    from agentbook import Durable

    overridden = private(set(vars(Durable))) & set(dir(Durable.__base__))
    assert {name for name in overridden if callable(getattr(Durable, name))} <= names_of(PYDANTIC_AI)


@pytest.mark.parametrize("name", [name for name, reason in ALL.items() if reason.startswith("overridden:")])
def test_a_library_without_an_overridden_method_is_refused(name: str, monkeypatch) -> None:
    from agentbook import Durable

    library, base, use = {
        "BaseDurabilityCapability": ("pydantic-ai-slim", Durable.__base__, lambda: runpy.run_path(ADAPTER)),
        "Client": ("nats-py", DirectClient.__base__, DirectClient),
        "EventLoop": ("Python", UserLoop.__base__, lambda: runpy.run_path(inspect.getfile(UserLoop))),
    }[owner_of(name)]
    method = name.rpartition(".")[2]
    for cls in base.__mro__:
        if method in vars(cls):
            monkeypatch.delattr(cls, method)
    with pytest.raises(agentbook.ConfigError, match=rf"Cannot use {library} \d.*\.{method}, .* Install {library} \d"):
        use()


def test_an_aiohttp_that_would_ignore_the_headers_of_a_replay_is_refused(monkeypatch) -> None:
    from agentbook.adapters.any_library.hooks import hooks

    monkeypatch.delattr("aiohttp.ClientResponse._headers")
    with pytest.raises(agentbook.ConfigError, match=r"aiohttp \d.* ClientResponse\._headers"), hooks(None):
        pass


def test_a_client_of_google_whose_key_cannot_be_redacted_is_refused(monkeypatch) -> None:
    from pydantic_ai.models.google import GoogleModel
    from pydantic_ai.providers.google import GoogleProvider

    from agentbook.models.provider_client import secrets_of

    provider = GoogleProvider(api_key="key")
    model = GoogleModel("gemini-2.5-flash", provider=provider)
    monkeypatch.delattr(provider.client, "_api_client")
    with pytest.raises(agentbook.ConfigError, match=r"google-genai \d.* Client\._api_client"):
        secrets_of(model)


def test_only_the_transport_uses_private_names_of_nats_py_and_assigns_no_unlisted_one() -> None:
    theirs = private({name for owner in ("Client", "Subscription", "TcpTransport") for name in dir(installed()[owner])})
    theirs -= names_of(STANDARD_LIBRARY)
    assert [path for path, names in foreign_names(modules()).items() if names & theirs] == [TRANSPORT]
    assert private(modules()[TRANSPORT].members) & set(dir(installed()["Client"])) <= names_of(NATS_PY)


def test_nats_py_is_imported_by_its_loader_alone() -> None:
    assert [path for path, module in modules().items() if "nats" in module.imports] == [LOADER]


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
