"""What tells one agent, handler or workflow from another of its name, in any process (runs/README.md, Whose code)."""

from __future__ import annotations

import dis
import functools
import inspect
import linecache
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from types import CodeType, FunctionType
from typing import cast

from pydantic import JsonValue

from agentbook import codec
from agentbook.codec.encoding import COLLECTIONS
from agentbook.durable.agent_calls import if_declared
from agentbook.errors import ValueNotJournalable


class Declared:
    """Something that a person declares, and that runs depend on: an agent, a tool, a handler, a workflow."""

    @property
    def made_of(self) -> list[object]:
        """What it runs: plain values, functions, models, other declarations, and lists of these."""
        raise NotImplementedError

    @functools.cached_property
    def fingerprint(self) -> Fingerprint:
        """What it was made of when it was first used."""
        reading = _Reading()
        reading.found.code = codec.digest(reading.part(self))
        reading.found.origin = codec.digest(reading.origins)[:16]
        return reading.found

    @functools.cached_property
    def code(self) -> str:
        """Digest of what it runs, the same in every process that has the same code. Each claim records it."""
        return self.fingerprint.code

    @property
    def pin(self) -> str:
        """Its code and origin, as the snapshot of a run names them."""
        return f"{self.code}@{self.fingerprint.origin}"


@dataclass(slots=True)
class Fingerprint:
    """What can be told of a declaration from outside.

    Attributes:
        code: digest of the sources of its functions, of those of their modules that they call, and of `held`.
        origin: digest of where these are defined, and of the plain values in the lists and objects that they hold.
            Equal sources in two modules or notebooks may mean other globals.
        whole: False if it holds something that neither digest tells all about, such as a connection.
        sources: the source of each function, by its full name.
        held: digests of the values that its functions bring along: closures, defaults, partials, `self`.
    """

    code: str = ""
    origin: str = ""
    whole: bool = True
    sources: dict[str, JsonValue] = field(default_factory=dict[str, JsonValue])
    held: dict[str, str] = field(default_factory=dict[str, str])

    def mends(self, old: Fingerprint) -> bool:
        """Return True if a function of another one is written anew here, and holds the same values."""
        rewritten = any(old.sources.get(name, text) != text for name, text in self.sources.items())
        return rewritten and all(old.held.get(name, value) == value for name, value in self.held.items())


class _Reading:
    """One walk through all that a declaration is made of."""

    def __init__(self) -> None:
        self.found = Fingerprint()
        self.origins: list[JsonValue] = []
        self._seen: dict[int, object] = {}

    def part(self, part: object) -> JsonValue:
        if isinstance(part, list):
            return [self.part(each) for each in cast("list[object]", part)]
        if part is None or isinstance(part, str | int | float):
            return ascii(part)
        if id(part) in self._seen:
            return list(self._seen).index(id(part))
        self._seen[id(part)] = part
        if isinstance(part, Declared):
            return self.part(part.made_of)
        if isinstance(part, FunctionType):
            return self._function(part)
        return self._other(part)

    def _other(self, part: object) -> JsonValue:
        if isinstance(given := part, functools.partial):
            fixed = {**dict(enumerate(given.args)), **given.keywords}
            held = {str(name): self._held(f"partial {name}", value) for name, value in fixed.items()}
            return [self.part(cast("object", given.func)), held]
        if inspect.ismethod(part):
            return [self.part(part.__func__), self._held("self", part.__self__)]
        if inspect.isbuiltin(part):
            return [source(part), self._held("self", part.__self__)]
        return [source(part), self._held(type(part).__qualname__, part)]

    def _function(self, function: FunctionType) -> JsonValue:
        code, module = function.__code__, function.__module__
        name = f"{module}.{code.co_qualname}"
        text, used = _read(code, id(code))
        if code.co_name != "<lambda>":
            self.found.sources[name] = text
        self.origins.append(code.co_filename if module == "__main__" else module)
        held = {each: self._held(f"{name} {each}", value) for each, value in _brought_along(function)}
        called = [
            value
            for value in (if_declared(function.__globals__.get(each)) for each in used)
            if isinstance(value, Declared) or (isinstance(value, FunctionType) and value.__module__ == module)
        ]
        return [text, held, self.part(called)]

    def _held(self, name: str, value: object) -> JsonValue:
        value = if_declared(value)
        if isinstance(value, (Declared, FunctionType, functools.partial)) or inspect.ismethod(value):
            return self.part(cast("object", value))
        if inspect.isclass(value) or inspect.ismodule(value):
            return value.__name__
        # What a function may fill itself says nothing of which code it is.
        if type(value) not in (list, dict, set, bytearray, *COLLECTIONS):
            with suppress(ValueNotJournalable):
                self.found.held[name] = digest = codec.digest(codec.encode(value))
                return digest
        self.found.whole = False
        self.origins.append(_plain_values(value))
        return None


def _brought_along(function: FunctionType) -> Iterator[tuple[str, object]]:
    """Yield the values of a function's closure, and its defaults, which a loop may have set."""
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable has no value yet
            yield name, cell.cell_contents
    yield from ((str(place), value) for place, value in enumerate(function.__defaults__ or ()))
    yield from (function.__kwdefaults__ or {}).items()


def _plain_values(value: object) -> JsonValue:
    """Return the texts and whole numbers at the top of a collection or an object."""
    inner = cast("dict[object, object] | list[object]", getattr(value, "__dict__", value))
    values = inner.values() if isinstance(inner, dict) else inner if type(inner) in (list, set, tuple) else ()
    return [*sorted(ascii(each) for each in list(values) if isinstance(each, str | int))]


def source(subject: object) -> JsonValue:
    """Return the text of a function or of an object's class; else its bytecode, or its name."""
    if isinstance(subject, FunctionType):
        return _read(subject.__code__, id(subject.__code__))[0]
    if inspect.isbuiltin(subject):
        return f"{subject.__module__}:{subject.__qualname__}"
    kind = type(subject)
    if kind.__module__.startswith("agentbook."):
        return kind.__qualname__  # an upgrade of ours is no change of the user's code
    # By its methods: the source of a class that a cell defines cannot be found.
    return [kind.__qualname__, *(source(each) for each in vars(kind).values() if isinstance(each, FunctionType))]


@functools.lru_cache(maxsize=1024)
def _read(code: CodeType, _identity: int) -> tuple[JsonValue, list[str]]:
    """Return the source of code and the globals that it uses. Kept: a service makes an agent for each request."""
    try:
        text = _source_of(code)
    except OSError:
        text = _bytecode(code)
    return text, sorted(set(_globals_of(code)))


def _source_of(code: CodeType) -> str:
    """As `inspect.getsource`, which first looks up the file of every module: 20 ms of a process's first run."""
    linecache.checkcache(code.co_filename)
    lines = linecache.getlines(code.co_filename)[code.co_firstlineno - 1 :]
    begins = lines and lines[0].lstrip().startswith(("def ", "async def ", "@"))
    return "".join(inspect.getblock(lines)) if begins else inspect.getsource(code)


def _globals_of(code: CodeType) -> Iterator[str]:
    yield from (each.argval for each in dis.get_instructions(code) if each.opname == "LOAD_GLOBAL")
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _globals_of(inner)


def _bytecode(code: CodeType) -> JsonValue:
    return [code.co_code.hex(), list(code.co_names), [_constant(constant) for constant in code.co_consts]]


def _constant(constant: object) -> JsonValue:
    if isinstance(constant, CodeType):
        return _bytecode(constant)
    if isinstance(constant, frozenset):
        # The order of a set of text differs from process to process.
        return [*sorted(repr(item) for item in cast(frozenset[object], constant))]
    return repr(constant)
