"""`encode` and `decode`, which convert between Python values and their JSON representation.

scalars.py, objects.py, pandas_and_numpy.py and arrow_and_images.py define the representations of individual types.
"""

from __future__ import annotations

import functools
import inspect
import math
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, MappingView
from contextvars import ContextVar
from decimal import Decimal
from types import MappingProxyType, SimpleNamespace
from typing import Any, Protocol, cast, get_args, get_origin

from pydantic import ConfigDict, JsonValue, PydanticUserError, TypeAdapter, ValidationError

from agentbook.base.codec import arrow_and_images, buffers, objects, pandas_and_numpy, scalars, untrusted_files
from agentbook.base.codec.canonical_json import canonical
from agentbook.base.codec.class_names import with_current_classes
from agentbook.base.codec.scalars import MAX_DEPTH, TAG, Fields, Part, Reader, Unstorable
from agentbook.base.errors import FormatVersion, JournalError, ValueNotJournalable

_ATOMS: frozenset[object] = frozenset({bool, type(None)})
_LONG = 1 << 62
_TABULAR = (
    "pandas.DataFrame",
    "pandas.Series",
    "pandas.Index",
    "pandas.RangeIndex",
    "pandas.MultiIndex",
    "numpy.array",
    arrow_and_images.ARROW,
)
_kind = cast(Callable[[object], object], type)

COLLECTIONS: tuple[type, ...] = (Counter, OrderedDict, defaultdict, deque, MappingProxyType, SimpleNamespace)

SERIALIZABLE: frozenset[type] = frozenset(
    {type(None), bool, int, float, str, list, dict, tuple, set, frozenset, *COLLECTIONS, *scalars.TO_STORED}
)
"""The standard library types that can be serialized."""

_FACTORIES: dict[str, Callable[[], object]] = {
    cls.__name__: cls
    for cls in cast("list[type]", [bool, int, float, str, list, dict, tuple, set, frozenset, Counter, deque, Decimal])
}
"""The supported values of a defaultdict's `default_factory`."""


class ErrorTable(Protocol):
    """Numbers the exceptions inside an exception while exceptions.py converts it. No other value can hold one."""

    def index_of(self, error: BaseException) -> int: ...
    def error_at(self, index: int) -> BaseException: ...


error_table: ContextVar[ErrorTable | None] = ContextVar("error_table", default=None)


class Encoded:
    """A value that is already serialized. `encode` returns it unchanged, so its classes need not be importable."""

    def __init__(self, stored: JsonValue) -> None:
        self.stored = stored


def encode(value: object, path: str = "value", *, stable: bool = False) -> JsonValue:
    """Serialize a value to JSON from which `decode` restores the same value and type.

    A value that is already plain JSON is returned without copying.

    Args:
        path: The name of the value in error messages, such as ``result``.
        stable: Reject Arrow tables and images, whose bytes can differ for equal contents. Use it to identify a value.

    Raises:
        ValueNotJournalable: The value or one of its parts is not serializable. If the value's own code raised an
            exception, that exception is the cause.

    Example:
        >>> from decimal import Decimal
        >>> encode({"price": Decimal("9.90"), "tags": ("a", "b")})
        {'price': {'$type': 'Decimal', 'value': '9.90'}, 'tags': {'$type': 'tuple', 'items': ['a', 'b']}}
    """
    if _is_plain(value, MAX_DEPTH):
        return cast(JsonValue, value)
    if type(value) is Encoded:
        return value.stored
    try:
        return _Encoder(stable).encode(value, path, MAX_DEPTH)
    except RecursionError as error:
        raise ValueNotJournalable(path, "it is nested too deeply for the Python stack") from error


# Every value passes through here, so scalars are checked inline: a function call costs more than the check.
def _is_plain(value: Any, depth: int) -> bool:
    kind = _kind(value)
    if kind is dict:
        if depth == 0:
            return False
        for key, item in value.items():
            if type(key) is not str or not (key.isidentifier() or (key[:1] != "$" and scalars.is_text(key))):
                return False
            kind = _kind(item)
            if kind is str:
                if not (item.isascii() or scalars.is_text(item)):
                    return False
            elif kind is int:
                if not (-_LONG < item < _LONG or scalars.is_short(item)):
                    return False
            elif kind is float:
                if not math.isfinite(item):
                    return False
            elif kind not in _ATOMS and not _is_plain(item, depth - 1):
                return False
        return True
    elif kind is list:
        return depth > 0 and _is_plain_list(value, depth - 1)
    elif kind is str:
        return value.isascii() or scalars.is_text(value)
    elif kind is int:
        return -_LONG < value < _LONG or scalars.is_short(value)
    elif kind is float:
        return math.isfinite(value)
    return kind in _ATOMS


def _is_plain_list(items: list[Any], depth: int) -> bool:
    if len(items) > 4:
        # Check long homogeneous lists, such as embeddings, without a Python loop.
        kinds = set(map(type, items))
        if kinds == {float}:
            return all(map(math.isfinite, items))
        elif kinds == {str}:
            return all(map(str.isascii, items)) or all(map(scalars.is_text, items))
    for item in items:  # noqa: SIM110 - a generator in all() costs more than the check
        if not _is_plain(item, depth):
            return False
    return True


class _Encoder:
    def __init__(self, stable: bool) -> None:
        self._stable = stable
        self._open: set[int] = set()

    def encode(self, value: object, path: str, depth: int) -> JsonValue:
        plain = _scalar(value)
        if plain is not _NONE:
            return cast(JsonValue, plain)
        if id(value) in self._open:
            raise ValueNotJournalable(path, "it contains itself")
        # A tagged container adds two JSON levels: an object and a list.
        if depth < 2:
            raise ValueNotJournalable(_short(path), f"it is nested deeper than {MAX_DEPTH} levels of JSON")
        self._open.add(id(value))
        try:
            stored = self._compound(value, path, depth)
        except (ValueNotJournalable, RecursionError):
            raise
        except Unstorable as reason:
            raise ValueNotJournalable(path, str(reason)) from reason.__cause__
        except Exception as error:
            # User code (a serializer, property or __eq__) failed, so report its error.
            raise ValueNotJournalable(path, f"{type(error).__name__}: {error}") from error
        finally:
            self._open.discard(id(value))
        return stored

    def _compound(self, value: Any, path: str, depth: int) -> JsonValue:
        kind = type(cast(object, value))
        if kind is list:
            return [self.encode(item, f"{path}[{index}]", depth - 1) for index, item in enumerate(value)]
        elif kind is dict:
            return self._dict(value, path, depth)
        elif kind in scalars.TO_STORED:
            return scalars.TO_STORED[kind](value)

        def part(item: object, suffix: str) -> JsonValue:
            return self.encode(item, path + suffix, depth - 2)

        if kind is tuple:
            return {TAG: "tuple", "items": [part(item, f"[{index}]") for index, item in enumerate(value)]}
        elif kind is set or kind is frozenset:
            # Sorted, so that every process serializes a set identically.
            with buffers.out_of_band(None):  # the numbers of buffers would follow the set's own order
                return {TAG: kind.__name__, "items": sorted((part(item, "{…}") for item in value), key=canonical)}
        elif kind in COLLECTIONS:
            return {TAG: kind.__name__, **_collection(value, part)}
        errors = error_table.get()
        if errors is not None and isinstance(value, BaseException):
            return {TAG: "nested_error", "index": errors.index_of(value)}
        stored = (
            objects.to_stored(value, part)
            or scalars.library_time_to_stored(value)
            or pandas_and_numpy.array_to_stored(value, part)
        )
        if stored is None and not self._stable:
            stored = arrow_and_images.to_stored(value)
        if stored is None:
            # A DataFrame adds two more levels around its columns.
            stored = pandas_and_numpy.frame_to_stored(
                value, lambda item, suffix: self.encode(item, path + suffix, depth - 4)
            )
            if stored is None:
                raise Unstorable(_advice(value))
            binary = buffers.current()
            if binary is None:
                pandas_and_numpy.check_same(decode(stored), value)
            else:
                binary.checks.append(functools.partial(_check_sample, value, path, binary.limit))
        return stored

    def _dict(self, value: dict[object, object], path: str, depth: int) -> JsonValue:
        if all(type(key) is str and (key.isascii() or scalars.is_text(key)) for key in value):
            return {
                _escaped(cast(str, key)): self.encode(item, path + _step(key), depth - 1) for key, item in value.items()
            }
        # Three levels: the object, the list of pairs, and the pair.
        pairs: list[JsonValue] = [
            [self.encode(key, f"{path}.keys()", depth - 3), self.encode(item, path + _step(key), depth - 3)]
            for key, item in value.items()
        ]
        return {TAG: "dict", "items": pairs}


def _check_sample(value: object, path: str, limit: int) -> None:
    sample = pandas_and_numpy.sample_of(value)
    if sample is None:
        return
    try:
        with buffers.out_of_band(buffers.Buffers(limit)):
            pandas_and_numpy.check_same(decode(encode(sample, path)), sample)
    except (Unstorable, JournalError) as reason:
        raise ValueNotJournalable(path, str(reason)) from reason.__cause__


def _collection(value: Any, part: Part) -> Fields:
    kind = _kind(value)
    if kind is deque:
        return {"items": part(list(value), ""), "maxlen": value.maxlen}
    items = value.__dict__ if kind is SimpleNamespace else dict(value)
    stored: Fields = {"items": part(items, "")}
    if kind is defaultdict and value.default_factory is not None:
        if value.default_factory not in _FACTORIES.values():
            raise Unstorable("a defaultdict with a custom default_factory is not serializable; pass dict(value)")
        stored["factory"] = value.default_factory.__name__
    return stored


_NONE = object()


def _scalar(value: Any) -> object:
    kind = type(cast(object, value))
    if kind in _ATOMS:
        return value
    elif kind is str:
        return value if value.isascii() else scalars.text_to_stored(value)
    elif kind is int:
        return value if scalars.is_short(value) else {TAG: "int", "hex": hex(value)}
    elif kind is float:
        return value if math.isfinite(value) else {TAG: "float", "value": repr(value)}
    return _NONE


def _escaped(key: str) -> str:
    return f"${key}" if key.startswith("$") else key


def _step(key: object) -> str:
    if type(key) is str and key.isidentifier():
        return f".{key}"
    if isinstance(key, str | int | float | bytes | None):
        return f"[{key!r}]"
    return f"[{type(key).__name__}]"


def _short(path: str) -> str:
    return path if len(path) <= 80 else f"{path[:60]}…"


def _advice(value: object) -> str:
    kind = type(value)
    if inspect.isawaitable(value):
        return f"it is a {kind.__qualname__} that was never awaited"
    if inspect.isroutine(value) or inspect.isclass(value):
        return f"{getattr(value, '__qualname__', kind.__qualname__)} is code, not a value"
    return advice(kind)


def advice(kind: type) -> str:
    name = kind.__qualname__
    if objects.is_secret(kind):
        return (
            f"{name} is not serializable, because anyone who can read the run could read the secret; keep it in an "
            "environment variable, and read that in the step or tool that needs it"
        )
    for base in (str, int, float, dict, list, tuple, set, frozenset, bytes):
        if base in kind.__mro__:
            return f"a {name} would be restored as a plain {base.__name__}; pass {base.__name__}(value)"
    if hasattr(kind, "__next__") or hasattr(kind, "__anext__"):
        return f"{name} can be read only once; pass list(value)"
    if issubclass(kind, MappingView):
        return f"a {name} is a view of a dictionary; pass list(value)"
    if issubclass(kind, BaseException):
        return f"a {name} is an exception; raise it, or pass its message"
    full = name if kind.__module__ == "builtins" else f"{kind.__module__}.{name}"
    return f"{full} is not serializable; copy the data that you need into a dict, a dataclass or a pydantic model"


def decode(stored: JsonValue, type: Any = None) -> object:  # noqa: A002 - the standard term
    """Restore a value that `encode` serialized. The result shares no containers with `stored`.

    Classes are looked up only in modules that are already imported: stored data can never trigger an arbitrary import.
    Decode the contents of a file inside `untrusted`.

    Args:
        stored: The output of `encode`.
        type: If given, a type that pydantic validates the result against, such as a return annotation.

    Raises:
        JournalError: The value's class is missing or has changed incompatibly.
        FormatVersion: A newer version of agentbook wrote the value.

    Example:
        >>> decode({"$type": "tuple", "items": [1, 2]})
        (1, 2)
    """
    value = _decode(stored)
    return value if type is None else _validated(value, type)


def _decode(stored: JsonValue) -> Any:
    if isinstance(stored, dict):
        if TAG in stored:
            return _tagged(stored)
        return {
            key.removeprefix("$"): item if type(item) in _JSON_ATOMS else _decode(item) for key, item in stored.items()
        }
    elif isinstance(stored, list):
        return [item if type(item) in _JSON_ATOMS else _decode(item) for item in stored]
    return stored


_JSON_ATOMS = frozenset({str, int, float, bool, type(None)})


def _tagged(stored: Fields) -> object:
    tag = str(stored[TAG])
    read = _READERS.get(tag)
    if read is None:
        raise FormatVersion(f"Unknown serialized type {tag!r}. Upgrade agentbook to read this value.")
    try:
        if tag in objects.FROM_STORED and untrusted_files.must_stay_plain(stored):
            return _decode(next(stored[part] for part in ("fields", "dumped", "value") if part in stored))
        return read(stored, _decode)
    except JournalError:
        raise
    except ImportError as error:
        if error.name is None:  # the library has raised it, as pandas does for strings that need pyarrow
            raise JournalError(f"Reading a stored {tag} needs a missing package: {error}") from error
        raise JournalError(
            f"Reading a stored {tag} needs {error.name}. Run `pip install {error.name}`, then resume."
        ) from error
    except Exception as error:
        raise JournalError(f"A stored {tag} cannot be read: {error!r}") from error


def _items(stored: Fields, read: Reader) -> list[Any]:
    return [read(item) for item in cast(list[JsonValue], stored["items"])]


def _range(stored: Any, _: Reader) -> range:
    numbers = range(stored["start"], stored["stop"], stored["step"])
    untrusted_files.expect_items((numbers.stop - numbers.start) // numbers.step)
    return numbers


def _nested_error(stored: Any, _: Reader) -> BaseException | None:
    errors = error_table.get()  # there is none when a fork only checks the values in a stored exception
    return None if errors is None else errors.error_at(stored["index"])


def _scalar_reader(read: Callable[[Any], object]) -> Callable[[Any, Reader], object]:
    return lambda stored, _: read(stored)


_READERS: dict[str, Callable[[Any, Reader], object]] = {
    "tuple": lambda stored, read: tuple(_items(stored, read)),
    "range": _range,
    "nested_error": _nested_error,
    "set": lambda stored, read: set(_items(stored, read)),
    "frozenset": lambda stored, read: frozenset(_items(stored, read)),
    "dict": lambda stored, read: {read(key): read(item) for key, item in stored["items"]},
    "Counter": lambda stored, read: Counter(cast("dict[object, int]", read(stored["items"]))),
    "OrderedDict": lambda stored, read: OrderedDict(read(stored["items"])),
    "defaultdict": lambda stored, read: defaultdict(_FACTORIES.get(stored.get("factory")), read(stored["items"])),
    "deque": lambda stored, read: deque(read(stored["items"]), stored["maxlen"]),
    "mappingproxy": lambda stored, read: MappingProxyType(read(stored["items"])),
    "SimpleNamespace": lambda stored, read: SimpleNamespace(**read(stored["items"])),
    **{tag: _scalar_reader(read) for tag, read in scalars.FROM_STORED.items()},
    **objects.FROM_STORED,
    **arrow_and_images.FROM_STORED,
    **pandas_and_numpy.ARRAYS_FROM_STORED,
    **pandas_and_numpy.FRAMES_FROM_STORED,
}


def _validated(value: object, type: Any) -> object:  # noqa: A002 - as in `decode`
    try:
        adapter = _cached_adapter(type)
        is_builtin = _is_builtin(type)
    except TypeError:  # the annotation may be unhashable
        adapter = _adapter(type)
        is_builtin = False
    rejection = validated = None
    try:
        validated = adapter.validate_python(value)
        if validated is value or is_builtin:
            return validated
    except ValidationError as error:
        if "matplotlib." in repr(type):
            return value  # a figure is restored as an `Image`
        rejection = error
    # A function keeps the class that its annotation named, even after that class's cell has run again.
    current = with_current_classes(type)
    if current != type:
        return _validated(value, current)
    if rejection is not None:
        raise JournalError(f"A stored value does not match the expected type {type!r}: {rejection}") from rejection
    return validated


def _adapter(type: Any) -> TypeAdapter[object]:  # noqa: A002 - as in `decode`
    try:
        return TypeAdapter(type)
    except PydanticUserError:
        # Fall back to isinstance checks for classes that pydantic does not support, such as DataFrame.
        return TypeAdapter(type, config=ConfigDict(arbitrary_types_allowed=True))


_cached_adapter = functools.lru_cache(maxsize=256)(_adapter)


@functools.lru_cache(maxsize=256)
def _is_builtin(hint: Any) -> bool:
    """Return True if an annotation names no class that a cell could define again."""
    module = getattr(get_origin(hint) or hint, "__module__", None)
    return module in ("builtins", "typing") and all(map(_is_builtin, get_args(hint)))


def shown(stored: JsonValue) -> object:
    """Decode a value for display, falling back to `plain` if its class is unavailable."""
    try:
        return decode(stored)
    except JournalError:
        return plain(stored)


def is_tabular(stored: object) -> bool:
    """Return True for a serialized table, column or array, whose cells only its library can read."""
    return isinstance(stored, dict) and cast("Fields", stored).get(TAG) in _TABULAR


def plain(stored: JsonValue) -> JsonValue:
    """Strip the type information from a serialized value. Its classes need not be importable. Tables stay serialized.

    Example:
        >>> plain({"$type": "dataclass", "class": "shop:Order", "fields": {"number": 42}})
        {'number': 42}
    """
    if isinstance(stored, list):
        return [plain(item) for item in stored]
    if not isinstance(stored, dict):
        return stored
    if TAG not in stored:
        return {name.removeprefix("$"): plain(item) for name, item in stored.items()}
    for part in ("fields", "items", "dumped", "value", "name", "escaped"):
        if part in stored and not (part == "name" and is_tabular(stored)):
            return plain(stored[part])
    return stored
