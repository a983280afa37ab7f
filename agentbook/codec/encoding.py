"""`encode` and `decode`: from a Python value to its stored form, and back.

The stored forms of each kind of type stand in scalars.py, objects.py and tables.py. A value that has none is refused
with its path, before anything is written.
"""

from __future__ import annotations

import functools
import inspect
import math
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, MappingView
from decimal import Decimal
from types import MappingProxyType, SimpleNamespace
from typing import Any, cast

from pydantic import ConfigDict, JsonValue, PydanticUserError, TypeAdapter, ValidationError

from agentbook.codec import objects, scalars, tables
from agentbook.codec.scalars import MAX_DEPTH, TAG, Fields, Part, Unstorable, Whole
from agentbook.codec.schemas import canonical
from agentbook.errors import FormatVersion, JournalError, ValueNotJournalable

_ATOMS: frozenset[object] = frozenset({bool, type(None)})
_LONG = 1 << 62
_kind = cast(Callable[[object], object], type)

COLLECTIONS: tuple[type, ...] = (Counter, OrderedDict, defaultdict, deque, MappingProxyType, SimpleNamespace)

WITH_STORED_FORM: frozenset[type] = frozenset(
    {type(None), bool, int, float, str, list, dict, tuple, set, frozenset, *COLLECTIONS, *scalars.TO_STORED}
)
"""The classes of Python itself whose values are stored."""

_FACTORIES: dict[str, Callable[[], object]] = {
    cls.__name__: cls
    for cls in cast("list[type]", [bool, int, float, str, list, dict, tuple, set, frozenset, Counter, deque, Decimal])
}
"""What a defaultdict may make its missing values with."""


def encode(value: object, path: str = "value") -> JsonValue:
    """The stored form of a value: JSON that `decode` turns into the same value of the same type.

    A value that is JSON through and through is given back as it is, not copied.

    Args:
        path: what errors call it, for example ``result``.

    Raises:
        ValueNotJournalable: the value, or a part of it, has no stored form. Its cause is what the
            value's own code raised, if that is why.

    Example:
        >>> from decimal import Decimal
        >>> encode({"price": Decimal("9.90"), "tags": ("a", "b")})
        {'price': {'$type': 'Decimal', 'value': '9.90'}, 'tags': {'$type': 'tuple', 'items': ['a', 'b']}}
    """
    if _is_plain(value, MAX_DEPTH):
        return cast(JsonValue, value)
    try:
        return _Encoder().encode(value, path, MAX_DEPTH)
    except RecursionError as error:
        raise ValueNotJournalable(path, "it is nested too deep for the Python stack") from error


# The one check that every value pays, so it is written for speed: scalars are looked at where they
# stand, because a call costs more than the check.
def _is_plain(value: Any, depth: int) -> bool:
    kind = _kind(value)
    if kind is dict:
        if depth == 0:
            return False
        for key, item in value.items():
            if type(key) is not str or key[:1] == "$" or not (key.isascii() or scalars.is_text(key)):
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
        # Long lists of one kind, such as embeddings, are checked without a Python loop.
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
    """Encodes one value; remembers which containers it is inside of."""

    def __init__(self) -> None:
        self._open: set[int] = set()

    def encode(self, value: object, path: str, depth: int) -> JsonValue:
        plain = _scalar(value)
        if plain is not _NONE:
            return cast(JsonValue, plain)
        if id(value) in self._open:
            raise ValueNotJournalable(path, "it contains itself")
        # The deepest form puts an object and a list around its parts.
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
            # The value's own code (a serialiser, a property, an equality) failed: that is what a person must see.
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
            # In an order of their own, so that one set has one stored form in every process.
            return {TAG: kind.__name__, "items": sorted((part(item, "{…}") for item in value), key=canonical)}
        elif kind in COLLECTIONS:
            return {TAG: kind.__name__, **_collection(value, part)}
        stored = (
            objects.to_stored(value, part)
            or scalars.library_time_to_stored(value)
            or tables.array_to_stored(value, part)
        )
        if stored is None:
            # A frame puts two levels more around its columns.
            stored = tables.frame_to_stored(value, lambda item, suffix: self.encode(item, path + suffix, depth - 4))
            if stored is None:
                raise Unstorable(_advice(value))
            tables.check_same(decode(stored), value)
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


def _collection(value: Any, part: Part) -> Fields:
    kind = _kind(value)
    if kind is deque:
        return {"items": part(list(value), ""), "maxlen": value.maxlen}
    stored: Fields = {"items": part(value.__dict__ if kind is SimpleNamespace else dict(value), "")}
    if kind is defaultdict and value.default_factory is not None:
        if value.default_factory not in _FACTORIES.values():
            raise Unstorable("the default_factory of this defaultdict is code, not a value; pass dict(value)")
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
    return f"[{key!r}]" if isinstance(key, str | int | float | bytes | None) else f"[{type(key).__name__}]"


def _short(path: str) -> str:
    return path if len(path) <= 80 else f"{path[:60]}…"


def _advice(value: object) -> str:
    kind = type(value)
    if inspect.isawaitable(value):
        return f"it is a {kind.__qualname__} that nobody awaited"
    if inspect.isroutine(value) or inspect.isclass(value):
        return f"{getattr(value, '__qualname__', kind.__qualname__)} is code, not a value"
    return advice(kind)


def advice(kind: type) -> str:
    """Say why the values of a class have no stored form, and what to use instead."""
    name = kind.__qualname__
    if objects.is_secret(kind):
        return (
            f"{name} has no stored form, because whoever reads the run could read the secret; keep it in an "
            "environment variable, and read that in the step or tool that needs it"
        )
    for base in (str, int, float, dict, list, tuple, set, frozenset, bytes):
        if base in kind.__mro__:
            return f"a {name} would come back as a plain {base.__name__}; pass {base.__name__}(value)"
    if hasattr(kind, "__next__") or hasattr(kind, "__anext__"):
        return f"{name} can be read only once; pass list(value)"
    if issubclass(kind, MappingView):
        return f"a {name} is a view of a dictionary; pass list(value)"
    if issubclass(kind, BaseException):
        return f"a {name} is an exception; raise it, or pass its text"
    full = name if kind.__module__ == "builtins" else f"{kind.__module__}.{name}"
    return f"{full} has no stored form; put what you need of it into a dict, a dataclass or a pydantic model"


def decode(stored: JsonValue, type: Any = None) -> object:  # noqa: A002 - the field's word for it
    """The value of a stored form: new containers, the same value and type that was encoded.

    Nothing is imported by a name that the data holds: a class is found only in modules
    that are imported already.

    Args:
        stored: what `encode` gave, read back from JSON.
        type: what the value must be, such as a return annotation: pydantic validates it. None: anything.

    Raises:
        JournalError: it is of a class that is not known here, or that has changed; the text says what to do.
        FormatVersion: it was written by a newer version.

    Example:
        >>> decode({"$type": "tuple", "items": [1, 2]})
        (1, 2)
    """
    value = _whole(stored)
    return value if type is None else _validated(value, type)


def _whole(stored: JsonValue) -> Any:
    if isinstance(stored, dict):
        if TAG in stored:
            return _tagged(stored)
        return {
            key[1:] if key[:1] == "$" else key: item if type(item) in _JSON_ATOMS else _whole(item)
            for key, item in stored.items()
        }
    elif isinstance(stored, list):
        return [item if type(item) in _JSON_ATOMS else _whole(item) for item in stored]
    return stored


_JSON_ATOMS = frozenset({str, int, float, bool, type(None)})


def _tagged(stored: Fields) -> object:
    tag = cast(str, stored[TAG])
    read = _READERS.get(tag)
    if read is None:
        raise FormatVersion(f"a stored value is of type {tag!r}, which this agentbook does not know: upgrade it.")
    try:
        return read(stored, _whole)
    except JournalError:
        raise
    except ImportError as error:
        raise JournalError(f"a stored {tag} needs {error.name}: pip install {error.name}, then resume.") from error
    except Exception as error:
        raise JournalError(f"a stored {tag} cannot be read: {error!r}") from error


def _items(stored: Fields, whole: Whole) -> list[Any]:
    return [whole(item) for item in cast(list[JsonValue], stored["items"])]


def _scalar_reader(read: Callable[[Any], object]) -> Callable[[Any, Whole], object]:
    return lambda stored, whole: read(stored)


_READERS: dict[str, Callable[[Any, Whole], object]] = {
    "tuple": lambda stored, whole: tuple(_items(stored, whole)),
    "set": lambda stored, whole: set(_items(stored, whole)),
    "frozenset": lambda stored, whole: frozenset(_items(stored, whole)),
    "dict": lambda stored, whole: {whole(key): whole(item) for key, item in stored["items"]},
    "Counter": lambda stored, whole: Counter(cast("dict[object, int]", whole(stored["items"]))),
    "OrderedDict": lambda stored, whole: OrderedDict(whole(stored["items"])),
    "defaultdict": lambda stored, whole: defaultdict(_FACTORIES.get(stored.get("factory")), whole(stored["items"])),
    "deque": lambda stored, whole: deque(whole(stored["items"]), stored["maxlen"]),
    "mappingproxy": lambda stored, whole: MappingProxyType(whole(stored["items"])),
    "SimpleNamespace": lambda stored, whole: SimpleNamespace(**whole(stored["items"])),
    **{tag: _scalar_reader(read) for tag, read in scalars.FROM_STORED.items()},
    **objects.FROM_STORED,
    **tables.ARRAYS_FROM_STORED,
    **tables.FRAMES_FROM_STORED,
}


def _validated(value: object, type: Any) -> object:  # noqa: A002 - as in `decode`
    try:
        adapter = _cached_adapter(type)
    except TypeError:  # an annotation may hold something that cannot be hashed
        adapter = _adapter(type)
    try:
        return adapter.validate_python(value)
    except ValidationError as error:
        raise JournalError(f"a stored value is not the {type!r} that the code expects: {error}") from error


def _adapter(type: Any) -> TypeAdapter[object]:  # noqa: A002 - as in `decode`
    try:
        return TypeAdapter(type)
    except PydanticUserError:
        # A class that pydantic knows nothing of, such as DataFrame, is checked by isinstance.
        return TypeAdapter(type, config=ConfigDict(arbitrary_types_allowed=True))


_cached_adapter = functools.lru_cache(maxsize=256)(_adapter)


def shown(stored: JsonValue) -> object:
    """The value of a stored form for somebody who only looks: as `plain` has it, if its class is not known here."""
    try:
        return decode(stored)
    except JournalError:
        return plain(stored)


def plain(stored: JsonValue) -> JsonValue:
    """The JSON that says the same without naming its classes, which need not be known here.

    Example:
        >>> plain({"$type": "dataclass", "class": "shop:Order", "fields": {"number": 42}})
        {'number': 42}
    """
    if isinstance(stored, list):
        return [plain(item) for item in stored]
    if not isinstance(stored, dict):
        return stored
    if TAG not in stored:
        return {name[1:] if name[:1] == "$" else name: plain(item) for name, item in stored.items()}
    for part in ("fields", "items", "dumped", "value", "name", "escaped"):
        if part in stored:
            return plain(stored[part])
    return stored
