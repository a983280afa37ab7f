"""Fingerprints: digests that distinguish agents, handlers or workflows of the same name, in any process."""

from __future__ import annotations

import ast
import functools
import hashlib
import inspect
import linecache
import re
import tokenize
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from types import CellType, CodeType, FunctionType
from typing import cast

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.codec.encoding import COLLECTIONS
from agentbook.base.errors import ValueNotJournalable
from agentbook.base.lazy_names import variable_of
from agentbook.base.optional_libraries import as_written
from agentbook.base.wrappers import try_wrap_foreign
from agentbook.durable.calls.bytecode import compiled
from agentbook.durable.calls.data_copies import digest_without_secrets

_CLASS_MODULE = re.compile(rb'("\$type":"\w+","class":")[\w.]+:')
"""The module in a serialized object, which is ``__main__`` in a script and the file's name on a worker."""

EMPTY_CELL = CellType()


class Declared:
    """A user's definition that runs depend on: an agent, a tool, a handler or a workflow."""

    version: str | None = None

    @property
    def made_of(self) -> dict[str, object]:
        """The parts of the definition by name: plain values, functions, models, other definitions, and lists."""
        raise NotImplementedError

    @property
    def tool_code(self) -> Mapping[str, object]:
        """Each tool's code and what the model reads about it, by name, so that a change can name its tool."""
        return {}

    @property
    def model_code(self) -> object:
        """All that decides the reply to a request: a try reuses a reply only while this has the same provenance."""
        return self.made_of.get("model")

    @property
    def model_settings(self) -> object:
        """The settings of its model. They affect its results, but not which worker may continue its runs."""
        return None

    @functools.cached_property
    def fingerprint(self) -> Fingerprint:
        builder = _FingerprintBuilder()
        parts = builder.part(self)
        versioned: JsonValue = parts if self.version is None else [parts, self.version]
        builder.found.code = codec.digest(versioned)
        builder.found.origin = codec.digest(builder.origins)[:16]
        return builder.found

    @functools.cached_property
    def code(self) -> str:
        """The digest of its code, which is equal in every process with the same code. Each claim records it."""
        return self.fingerprint.code

    @property
    def pin(self) -> str:
        """The code and origin digests as ``code@origin``, the form that a run's snapshot stores."""
        return f"{self.code}@{self.fingerprint.origin}"


class DeclaredModel:
    """One of agentbook's own models, which lists its parts for a provenance."""

    @property
    def made_of(self) -> list[object]:
        """What decides its replies, apart from its settings: plain values, functions, other models, and lists."""
        raise NotImplementedError


@dataclass(slots=True)
class Fingerprint:
    """The digests of a definition.

    Attributes:
        code: of its functions' sources, of the functions of the same modules that they call, and of `held`.
        origin: of where those functions are defined, and of the plain values in the lists and objects that they
            capture. Equal sources in two modules or notebooks may read different globals.
        is_complete: False if it captures something that the digests do not fully cover, such as a connection.
        sources: the source of each function, by qualified name.
        held: the digests of captured values: closures, defaults, partials and `self`.
    """

    code: str = ""
    origin: str = ""
    is_complete: bool = True
    sources: dict[str, JsonValue] = field(default_factory=dict[str, JsonValue])
    held: dict[str, str] = field(default_factory=dict[str, str])

    def is_fix_of(self, old: Fingerprint) -> bool:
        """Return whether this redefines a function of `old` and captures the same values."""
        rewritten = any(old.sources.get(name, text) != text for name, text in self.sources.items())
        return rewritten and self.captures_same(old)

    def captures_same(self, old: Fingerprint) -> bool:
        """Return whether the values that both definitions capture are equal."""
        return all(old.held.get(name, value) == value for name, value in self.held.items())


class _FingerprintBuilder:
    """Collects the digests of a definition's parts for one `Fingerprint`."""

    def __init__(self) -> None:
        self.found = Fingerprint()
        self.origins: list[JsonValue] = []
        self._seen: dict[int, object] = {}

    def part(self, part: object) -> JsonValue:
        if isinstance(part, list):
            return [self.part(item) for item in cast("list[object]", part)]
        if part is None or isinstance(part, str | int | float):
            return ascii(part)
        if id(part) in self._seen:
            return list(self._seen).index(id(part))
        self._seen[id(part)] = part
        if isinstance(part, Declared):
            return self.part(list(part.made_of.values()))
        if isinstance(part, FunctionType):
            return self._function(part)
        return self._other(part)

    def _other(self, part: object) -> JsonValue:
        if isinstance(part, functools.partial):
            wrapper = cast("functools.partial[object]", part)
            fixed = {**dict(enumerate(wrapper.args)), **wrapper.keywords}
            held = {str(name): self._held(f"partial {name}", value) for name, value in fixed.items()}
            return [self.part(wrapper.func), held]
        if inspect.ismethod(part):
            return [self.part(part.__func__), self._held("self", part.__self__)]
        if inspect.isbuiltin(part):
            return [source(part), self._held("self", part.__self__)]
        return [source(part), self._held(type(part).__qualname__, part)]

    def _function(self, function: FunctionType) -> JsonValue:
        code = function.__code__
        module = function.__module__
        name = f"{module}.{code.co_qualname}"
        text = _read(code, id(code))
        if code.co_name != "<lambda>":
            self.found.sources[name] = text
        origin = code.co_filename if module == "__main__" else module
        self.origins.append(origin)
        captured = captured_values(function).items()
        held = {variable: self._held(f"{name} {variable}", value) for variable, value in captured}
        called: list[object] = []
        for variable in compiled(code).globals:
            value = try_wrap_foreign(variable_of(function.__globals__, variable))
            if isinstance(value, Declared) or (isinstance(value, FunctionType) and value.__module__ == module):
                called.append(value)
        return [text, held, self.part(called)]

    def _held(self, name: str, value: object) -> JsonValue:
        value = try_wrap_foreign(value)
        if isinstance(value, (Declared, FunctionType, functools.partial)) or inspect.ismethod(value):
            return self.part(cast("object", value))
        if inspect.isclass(value) or inspect.ismodule(value):
            return value.__name__
        # The function itself may fill a mutable collection, so its content does not identify the code.
        if type(value) not in (list, dict, set, bytearray, *COLLECTIONS):
            with suppress(ValueNotJournalable):
                stored = _CLASS_MODULE.sub(rb"\1", codec.canonical(codec.encode(value, stable=True)))
                self.found.held[name] = digest = hashlib.sha256(stored).hexdigest()
                return digest
        self.found.is_complete = False
        self.origins.append(_plain_values(value))
        return None


def captured_values(function: FunctionType) -> dict[str, object]:
    """Return a function's closure variables that have a value, and its defaults, by name."""
    code = function.__code__
    cells = zip(code.co_freevars, function.__closure__ or (), strict=True)
    found = {name: cell.cell_contents for name, cell in cells if cell != EMPTY_CELL}
    found.update(zip(code.co_varnames[: code.co_argcount][::-1], (function.__defaults__ or ())[::-1], strict=False))
    return found | (function.__kwdefaults__ or {})


def _plain_values(value: object) -> JsonValue:
    inner = cast("dict[object, object] | list[object]", getattr(value, "__dict__", value))
    if isinstance(inner, dict):
        values = list(inner.values())
    elif type(inner) in (list, set, tuple):
        values = list(inner)
    else:
        return []
    return [*sorted(ascii(item) for item in values if isinstance(item, str | int))]


def source(subject: object) -> JsonValue:
    """Return the source of a function or of an object's class; failing that, a bytecode digest or a name."""
    if isinstance(subject, FunctionType):
        return _read(subject.__code__, id(subject.__code__))
    if inspect.isbuiltin(subject):
        return f"{subject.__module__}:{subject.__qualname__}"
    kind = type(subject)
    if kind.__module__.startswith("agentbook."):
        return kind.__qualname__  # upgrading agentbook does not change the user's code
    # Use the methods, because the source of a class that a cell defines cannot be found.
    return [kind.__qualname__, *(source(member) for member in vars(kind).values() if isinstance(member, FunctionType))]


@functools.lru_cache(maxsize=1024)
def _read(code: CodeType, _identity: int) -> JsonValue:
    """Return a code object's source, or else its bytecode digest. Cached: a service may create an agent per request."""
    try:
        return _source_of(code)
    except OSError:
        return compiled(code).digest


def _source_of(code: CodeType) -> str:
    """Return the source like `inspect.getsource`, but without its scan of all modules, which takes 20 ms once."""
    linecache.checkcache(code.co_filename)
    lines = linecache.getlines(code.co_filename)[code.co_firstlineno - 1 :]
    is_definition = lines and lines[0].lstrip().startswith(("def ", "async def ", "@"))
    return "".join(inspect.getblock(lines)) if is_definition else inspect.getsource(code)


def source_digest(code: CodeType) -> str | None:
    """Return a digest of a function's source that is equal in all versions of Python, or None if it has no source."""
    return _source_digest(code, id(code))


@functools.lru_cache(maxsize=4096)
def _source_digest(code: CodeType, _identity: int) -> str | None:
    lines = linecache.getlines(code.co_filename)[code.co_firstlineno - 1 :]
    if not lines:
        return None
    if code.co_name == "<lambda>":  # its lines are often no complete statement
        last = max(end or 0 for _, end, _, _ in code.co_positions())
        text = "".join(line.strip() for line in lines[: max(last - code.co_firstlineno, 0) + 1])
        return digest_without_secrets(text)
    try:
        block = "".join(inspect.getblock(lines))
        tree = ast.parse(f"if True:\n{block}" if block[0].isspace() else block)
    except (SyntaxError, ValueError, tokenize.TokenError):  # the file has changed since it was imported
        return None
    definitions = (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))
    definition = next(definitions, None)
    if definition is None or as_written(definition.name) != as_written(code.co_name):
        return None
    return digest_without_secrets(_outline(definition.body))


def _outline(node: object) -> str:
    """Like `ast.dump`, but without docstrings, and without empty fields, to which each version of Python adds some."""
    if isinstance(node, list):
        return " ".join(filter(None, map(_outline, cast("list[object]", node))))
    if isinstance(node, ast.Constant):
        return hex(node.value) if type(node.value) is int else ascii(node.value)
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
        return ""
    if not isinstance(node, ast.AST):
        return str(node)
    fields = [f"{name}={_outline(value)}" for name, value in ast.iter_fields(node) if value]
    return f"{type(node).__name__}({', '.join(fields)})"
