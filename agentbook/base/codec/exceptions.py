"""Serializes exceptions, so that replay raises a step's error with the same class, message, attributes and cause.

Exceptions are restored without calling ``__init__``, whose parameters may differ from `args`. An HTTP response becomes
a `RecordedResponse`, and any other unserializable attribute becomes a `DroppedAttribute`. This happens in the first
execution too, because code must not see more before a crash than after it.
"""

from __future__ import annotations

import inspect
import json
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, NoReturn, Self, cast, get_args

from pydantic import JsonValue, ValidationError
from pydantic_core import PydanticCustomError
from pydantic_core.core_schema import ErrorType

from agentbook.base.codec.class_names import find_class, known_class
from agentbook.base.codec.encoding import decode, encode, error_table
from agentbook.base.codec.scalars import TAG, Fields, Unstorable
from agentbook.base.codec.untrusted_files import MOST_EXPANSION
from agentbook.base.credentials import CredentialFinder, names_credential
from agentbook.base.errors import JournalError, ValueNotJournalable
from agentbook.base.notices import redacted

_MAX_NESTING = 8
_MAX_BODY_CHARS = 16_000


class DroppedAttribute:
    """Replaces an attribute of a step's exception that could not be serialized. Using it raises `AttributeError`."""

    def __init__(self, name: str) -> None:
        self.__name = name

    def __repr__(self) -> str:
        return (
            f"<{self.__name} was not recorded: an exception that leaves a step keeps only attributes that can be "
            "serialized. Read it inside the step, and return or raise what you need>"
        )

    def _refuse(self, *_: object) -> NoReturn:
        raise AttributeError(repr(self)[1:-1])

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):  # `copy` and `pickle` probe an empty instance
            raise AttributeError(name)
        self._refuse()

    __bool__ = __call__ = __float__ = __getitem__ = __int__ = __iter__ = __len__ = _refuse


class _RecordedMessage:
    """A mixin for a restored exception whose own `__str__` needs an attribute that was dropped."""

    _recorded_message: str

    def __str__(self) -> str:
        return self._recorded_message


class _StandIn:
    """A mixin for a restored exception whose class was not found. It derives from the nearest importable classes."""


def stand_in_advice(error: BaseException) -> str | None:
    """Return what the user should know if a restored exception lacks its own class, and otherwise None."""
    if not isinstance(error, _StandIn):
        return None
    kind = type(error)
    bases = " and ".join(base.__name__ for base in _nearest_importable(kind))
    effect = f"so a replay raises it as {bases}, which `except {kind.__name__}` does not catch"
    if "<locals>" in kind.__qualname__:
        advice = "Move it to the top level of its module or cell, under the same name."
        return f"{kind.__name__} is defined inside a function, {effect}. {advice}"
    return f"{kind.__name__} cannot be found under its name, {effect}. Catch a base class, or catch it inside the step."


class RecordedHeaders(Mapping[str, str]):
    """HTTP headers of a step's exception, with case-insensitive names."""

    def __init__(self, headers: Mapping[str, str]) -> None:
        self._headers = {name.lower(): value for name, value in headers.items()}

    def __getitem__(self, name: str) -> str:
        return self._headers[name.lower()]

    def __iter__(self) -> Iterator[str]:
        return iter(self._headers)

    def __len__(self) -> int:
        return len(self._headers)

    def __repr__(self) -> str:
        return repr(self._headers)


@dataclass
class RecordedResponse:
    """The HTTP response of a step's exception. `text` is the start of the body, if the client had read it."""

    status_code: int
    headers: RecordedHeaders
    text: str

    @property
    def status(self) -> int:
        return self.status_code

    @property
    def content(self) -> bytes:
        return self.text.encode()

    def json(self) -> Any:
        return json.loads(self.text)

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(repr(DroppedAttribute(f"response.{name}"))[1:-1])


def http_status(holder: object) -> int | None:
    for path in ("status_code", "status", "errcode", "http_status", "response.status_code", "response.status"):
        with suppress(Exception):  # a client's property may raise anything
            status = attrgetter(path)(holder)
            if isinstance(status, int):
                return int(status)
    return None


class _NestedErrors:
    """The exceptions inside one exception. Each is stored once, and refers to earlier ones by their index.

    Attributes:
        enclosing: the ids of the exceptions that are being serialized, from the outermost inwards.
        expansion: the size that the references read so far would have as copies. A message may quote each of them.
    """

    def __init__(self) -> None:
        self.stored: list[JsonValue] = []
        self.enclosing: list[int] = []
        self.expansion = 0
        self._indexes: dict[int, int] = {}
        self._errors_and_sizes: list[tuple[BaseException, int]] = []

    def __enter__(self) -> Self:
        self._token = error_table.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        error_table.reset(self._token)

    def index_of(self, error: BaseException) -> int:
        if id(error) in self._indexes:
            return self._indexes[id(error)]
        if id(error) in self.enclosing or len(self.enclosing) > _MAX_NESTING:
            raise Unstorable("it contains itself, or is nested too deeply")
        self.enclosing.append(id(error))
        try:
            stored = _to_stored(error)
        finally:
            self.enclosing.pop()
        stored["ancestors"] = [_name_of(cls) for cls in type(error).__mro__[1:] if issubclass(cls, BaseException)]
        self._errors_and_sizes.append((_from_stored(stored), 1))  # if that fails, the error counts as unserializable
        self._indexes[id(error)] = len(self.stored)
        self.stored.append(stored)
        return self._indexes[id(error)]

    def error_at(self, index: int) -> BaseException:
        error, size = self._errors_and_sizes[index]
        self.expansion += size
        if self.expansion > MOST_EXPANSION:
            raise JournalError("The exceptions inside a stored exception refer to each other too often.")
        return error

    def restore(self, stored: Any, warn: Callable[[str], None] | None) -> None:
        if stored["class"].partition(":")[0] not in sys.modules:
            # Only the step has imported the module, such as a database driver, and a replay does not execute the step.
            bases = [name for name in stored["ancestors"] if known_class(name)]
            stored = stored | {"bases": bases, "shadowed": False}
        before = self.expansion
        error = _from_stored(stored)
        self._errors_and_sizes.append((error, len(str(stored)) + self.expansion - before))
        if warn and isinstance(error, _StandIn):
            warn(
                f"A recorded error contains a {stored['class']}, which `isinstance` matches only by its base classes. "
                "Import or define that class at the top level of your module or cell."
            )


def error_to_stored(error: BaseException) -> JsonValue:
    """Serialize an exception. If its class cannot be restored, `error_from_stored` reports that later."""
    with _NestedErrors() as nested:
        nested.enclosing.append(id(error))
        stored = _to_stored(error)
    if nested.stored:
        stored["nested"] = nested.stored
    return stored


def error_from_stored(stored: JsonValue, warn: Callable[[str], None] | None = None) -> BaseException:
    """Restore a serialized exception. Raises `JournalError` if its class is missing or cannot be instantiated."""
    fields = dict(cast("Fields", stored))
    with _NestedErrors() as nested:
        try:
            for inner in cast("list[JsonValue]", fields.pop("nested", [])):
                nested.restore(inner, warn)
            return _from_stored(fields)
        except JournalError:
            raise
        except Exception as cause:
            raise JournalError(f"Cannot restore a recorded {fields['class']}: {cause!r}") from cause


def _nested() -> _NestedErrors:
    return cast("_NestedErrors", error_table.get())


def _to_stored(error: BaseException) -> Fields:
    kind = type(error)
    text = _text(error)
    if isinstance(error, _RecordedMessage):
        kind = kind.__bases__[1]
    stored: Fields = {"class": _name_of(kind), "text": encode(text)}
    try:
        parts = _parts(error, _attributes(error))
        if _text(_from_parts(kind, stored | parts)) != text:
            # The message depends on unserializable attributes, so store those that it shows as strings. Others,
            # such as a request, may hold credentials.
            shown = _shown_attributes(error, text)
            parts = _parts(error, _attributes(error) | shown)
    except TypeError:  # an extension class that does not accept its own `args`
        return stored
    if not _is_importable(kind):
        stored["bases"] = [_name_of(base) for base in _nearest_importable(kind)]
        stored["shadowed"] = known_class(_top_level(stored["class"])) is not None
    if error.__cause__ is not None:
        with suppress(ValueNotJournalable):  # a cause that cannot be restored must not halt the replay
            stored["cause"] = encode(error.__cause__)
    return stored | parts


def _from_stored(fields: Any) -> BaseException:
    if fields.keys() == {"class", "text"}:
        raise JournalError(f"Exception class {fields['class']} cannot be restored: it is not serializable.")
    cls = _class_of(fields)
    error = _from_parts(cls, fields)
    text = decode(fields["text"])
    if _text(error) != text and "state" in fields:
        names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__, "_recorded_message": text}
        with suppress(TypeError):  # the class cannot be subclassed, so only its message is lost
            error = _from_parts(type(cls.__name__, (_RecordedMessage, cls), names), fields)
    if "cause" in fields:
        read = decode if TAG in fields["cause"] else _from_stored  # version 0.1.0 stored a cause in place
        error.__cause__ = cast("BaseException", read(fields["cause"]))
    return error


def _name_of(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _is_importable(kind: type) -> bool:
    return known_class(_top_level(_name_of(kind))) is kind


def _nearest_importable(kind: type) -> list[type]:
    nearest: list[type] = []
    for base in kind.__mro__:
        is_covered = any(issubclass(found, base) for found in nearest)
        if issubclass(base, BaseException) and not is_covered and _is_importable(base):
            nearest.append(base)
    return nearest


def _find_exception_class(name: JsonValue) -> type[BaseException]:
    return find_class(_top_level(name), lambda cls: issubclass(cls, BaseException))


def _class_of(stored: Fields) -> type[BaseException]:
    """Return the class of a serialized exception, or a stand-in that derives from its nearest importable classes."""
    name = str(stored["class"])
    if "bases" not in stored:
        return _find_exception_class(name)
    is_importable = not stored["shadowed"] and known_class(_top_level(name)) is not None
    if is_importable:
        return _find_exception_class(name)

    bases = [_find_exception_class(base) for base in cast("list[JsonValue]", stored["bases"])]
    # Libraries generate and rename classes. A function, however, defines a new class in each execution.
    if "<locals>" not in name:
        namesakes = {
            cls for cls in _subclasses(bases[0]) if _name_of(cls) == name and _nearest_importable(cls) == bases
        }
        if len(namesakes) == 1:
            return namesakes.pop()

    module, _, qualname = name.partition(":")
    names = {"__module__": module, "__qualname__": qualname}
    return type(qualname.rpartition(".")[2], (*bases, _StandIn), names)


def _subclasses(base: type[BaseException]) -> Iterator[type[BaseException]]:
    for cls in base.__subclasses__():
        if not issubclass(cls, _StandIn | _RecordedMessage):
            yield cls
            yield from _subclasses(cls)


def _top_level(name: JsonValue) -> str:
    """Return the name that a class has once it is moved out of the function that defines it."""
    module, _, qualname = str(name).partition(":")
    return f"{module}:{qualname.rpartition('<locals>.')[2]}"


def _attributes(error: BaseException) -> dict[str, object]:
    attributes = dict(vars(error))
    for cls in type(error).__mro__:
        if "__slots__" not in vars(cls):
            continue
        for name, member in vars(cls).items():
            if inspect.ismemberdescriptor(member) and hasattr(error, name):
                attributes[name] = getattr(error, name)
    return attributes


def _shown_attributes(error: BaseException, message: str) -> dict[str, str]:
    shown: dict[str, str] = {}
    for name, value in _attributes(error).items():
        is_kept = _is_storable(value) or _http_to_stored(name, value)
        if not is_kept and _text(value) in message:
            shown[name] = str(value)
    return shown


def _parts(error: BaseException, state: dict[str, object]) -> Fields:
    if isinstance(error, ValidationError):
        return {"title": error.title, "faults": [_detail_to_stored(item) for item in error.errors(include_url=False)]}
    args = error.args
    if isinstance(error, BaseExceptionGroup):
        group = cast("BaseExceptionGroup[BaseException]", error)  # pyright: ignore[reportUnnecessaryCast]
        errors: list[JsonValue] = [_to_stored(item) for item in group.exceptions]
        return {"message": encode(group.message), "errors": errors, **_state_to_stored(state)}
    if not hasattr(type(error).__init__, "__code__"):
        # Built-in exceptions may keep arguments outside `args`, such as OSError's filename.
        _, args, *rest = cast("tuple[Any, ...]", error.__reduce__())
        if rest and rest[0]:
            state = cast("dict[str, object]", rest[0]) | state
    storable_args = [item if _is_storable(item) else None for item in args]
    return {"args": encode(storable_args), **_state_to_stored(state)}


def _state_to_stored(state: dict[str, object]) -> Fields:
    dropped = {name: _http_to_stored(name, value) for name, value in state.items() if not _may_keep(name, value)}
    stored = {"state": encode({name: value for name, value in state.items() if name not in dropped})}
    if dropped:
        stored["replaced"] = encode(dropped)
    return stored


def _may_keep(name: str, value: object) -> bool:
    """Return whether to store an attribute. Code may have wrapped an exception in order to hide its credentials."""
    if not _is_storable(value):
        return False
    finder = CredentialFinder(guesses=False)
    if len(_nested().enclosing) > 1:
        finder.body({name: encode(value)})
    return not finder.secrets


def _state_from_stored(owner: type, stored: Fields) -> dict[str, object]:
    state = cast("dict[str, object]", decode(stored["state"]))
    for name, http in cast("dict[str, Any]", decode(stored.get("replaced", {}))).items():
        if http is None:
            state[name] = DroppedAttribute(f"{owner.__name__}.{name.lstrip('_')}")
        elif "status" in http:
            state[name] = RecordedResponse(http["status"], RecordedHeaders(http["headers"]), http["text"])
        else:
            state[name] = RecordedHeaders(http["headers"])
    return state


def _http_to_stored(name: str, value: Any) -> dict[str, object] | None:
    with suppress(AttributeError, TypeError, ValueError):
        if name in ("headers", "hdrs"):
            headers = {str(key): str(item) for key, item in value.items()}
            return {"headers": {key: item for key, item in headers.items() if not names_credential(key)}}
        status = http_status(value)
        if status is not None:
            text = _body_of(value)
            stored_headers = _http_to_stored("headers", value.headers) or {"headers": {}}
            return {"status": status, "text": text, **stored_headers}
    return None


def _body_of(response: object) -> str:
    # The public properties of httpx, requests and aiohttp may read from the connection.
    attributes = vars(response)
    bodies = (attributes.get(name) for name in ("_content", "_body", "content", "text"))
    body = next((item for item in bodies if isinstance(item, bytes | str)), "")
    if isinstance(body, bytes):
        body = body.decode("utf-8", "replace")
    # Redacted first: truncation could leave half of a secret, which would not be recognized.
    text = redacted(body)
    if len(text) > _MAX_BODY_CHARS:
        return f"{text[:_MAX_BODY_CHARS]}… (truncated)"
    return text


def _from_parts(cls: type[BaseException], stored: Fields) -> BaseException:
    if issubclass(cls, ValidationError):
        faults = cast("list[Any]", decode(stored["faults"]))
        return cls.from_exception_data(str(stored["title"]), [_detail_from_stored(item) for item in faults])
    if issubclass(cls, BaseExceptionGroup):
        errors = [_from_stored(item) for item in cast("list[JsonValue]", stored["errors"])]
        error = cast("BaseException", cast(Any, BaseExceptionGroup).__new__(cls, decode(stored["message"]), errors))
        vars(error).update(_state_from_stored(type(error), stored))
        return error
    expansion = _nested().expansion
    args = cast("list[object]", decode(stored["args"]))
    args_hold_errors = _nested().expansion > expansion
    builtin = cast(Any, next(item for item in cls.__mro__ if item.__module__ == "builtins"))
    # An extension class may have C-level fields that only its own `__new__` initializes.
    new = next(filter(inspect.isbuiltin, (vars(item).get("__new__") for item in cls.__mro__)))
    error = cast("BaseException", new(cls, *args))
    builtin.__init__(error, *args)
    for name, value in _state_from_stored(cls, stored).items():
        slot = getattr(cls, name, None)
        if inspect.ismemberdescriptor(slot):
            slot.__set__(error, value)
        else:
            vars(error)[name] = value
    text = decode(stored["text"])
    if _text(error) != text and not args_hold_errors:
        error.args = (text,)  # the message depended on something unserializable
    return error


def _detail_to_stored(detail: Any) -> JsonValue:
    """Serialize one pydantic validation error. An unserializable part of its context is stored as a string."""
    kept = {**detail}
    if not _is_storable(detail["input"]):
        kept["input"] = None
    if "ctx" in detail:
        kept["ctx"] = {name: value if _is_storable(value) else str(value) for name, value in detail["ctx"].items()}
    return encode(kept)


def _detail_from_stored(detail: Any) -> Any:
    if detail["type"] in get_args(ErrorType):
        return detail
    return {**detail, "type": PydanticCustomError(detail["type"], detail["msg"], detail.get("ctx"))}


def _text(value: object) -> str:
    try:
        return str(value)
    except Exception as cause:  # noqa: BLE001 - user code
        return f"<str() raised {type(cause).__name__}>"


def _is_storable(value: object) -> bool:
    if isinstance(value, RecordedResponse | RecordedHeaders | DroppedAttribute):
        return False
    try:
        encode(value)
    except ValueNotJournalable:
        return False
    return True
