"""Exceptions: what a step raised is raised again by a replay, with its class, text, attributes and cause.

An exception is made anew without the ``__init__`` of its class, which may want other arguments than the exception
keeps. What has no stored form (a response, a connection) is missing afterwards, live as well as in a replay: code must
not see more before a crash than after it.
"""

from __future__ import annotations

import inspect
from typing import Any, cast, get_args

from pydantic import JsonValue, ValidationError
from pydantic_core import PydanticCustomError
from pydantic_core.core_schema import ErrorType

from agentbook.codec.encoding import decode, encode
from agentbook.codec.scalars import Fields, Unstorable, class_name, find_class
from agentbook.errors import JournalError, ValueNotJournalable

_CAUSES = 8
"""How long a chain of causes is kept."""


def error_to_stored(error: BaseException, causes: int = _CAUSES) -> JsonValue:
    """The stored form of an exception. If its class cannot be found again, `error_from_stored` will say so."""
    kind, text = type(error), _text(error)
    try:
        stored: Fields = {"class": class_name(kind), "text": encode(text), **_parts(error, _attributes(error))}
        if _text(_from_parts(kind, stored)) != text:
            # Its text is made of something that has no stored form: that is kept as text, too.
            shown: dict[str, object] = {
                name: value if _is_storable(value) else str(value) for name, value in _attributes(error).items()
            }
            stored |= _parts(error, shown)
    except (Unstorable, TypeError):  # or an extension's class, which does not take its own `args`
        return {"class": f"{kind.__module__}:{kind.__qualname__}", "text": encode(text)}
    if causes and error.__cause__ is not None:
        stored["cause"] = error_to_stored(error.__cause__, causes - 1)
    return stored


def error_from_stored(stored: JsonValue) -> BaseException:
    """The exception of a stored form: a new one of the same class.

    Raises:
        JournalError: its class is not known here, or is no exception any more; the text says what to do.
    """
    fields = cast("Fields", stored)
    cls = cast("type[BaseException]", find_class(fields["class"], lambda cls: issubclass(cls, BaseException)))
    try:
        error = _from_parts(cls, fields)
        if "cause" in fields:
            error.__cause__ = error_from_stored(fields["cause"])
    except JournalError:
        raise
    except Exception as broken:
        raise JournalError(f"a recorded {cls.__qualname__} cannot be made again: {broken!r}") from broken
    return error


def _attributes(error: BaseException) -> dict[str, object]:
    """Return the attributes of an exception, with those in the slots of its class."""
    own = (each for cls in type(error).__mro__ if "__slots__" in vars(cls) for each in vars(cls).items())
    slots = [name for name, each in own if inspect.ismemberdescriptor(each) and hasattr(error, name)]
    return vars(error) | {name: getattr(error, name) for name in slots}


def _parts(error: BaseException, state: dict[str, object]) -> Fields:
    if isinstance(error, ValidationError):
        return {"title": error.title, "faults": [_fault_to_stored(each) for each in error.errors(include_url=False)]}
    args = error.args
    if isinstance(error, BaseExceptionGroup):
        group = cast("BaseExceptionGroup[BaseException]", error)  # pyright: ignore[reportUnnecessaryCast]
        errors = [error_to_stored(each) for each in group.exceptions]
        return {"message": encode(group.message), "errors": errors, "state": _storable(state)}
    if not hasattr(type(error).__init__, "__code__"):
        # Built-in code may keep what it was given elsewhere than in `args`, as OSError does with its file.
        _, args, *rest = cast("tuple[Any, ...]", error.__reduce__())
        state = cast("dict[str, object]", rest[0] if rest and rest[0] else {}) | state
    return {"args": _storable([*args]), "state": _storable(state)}


def _from_parts(cls: type[BaseException], stored: Fields) -> BaseException:
    if issubclass(cls, ValidationError):
        faults = cast("list[Any]", decode(stored["faults"]))
        return cls.from_exception_data(str(stored["title"]), [_fault_from_stored(each) for each in faults])
    if issubclass(cls, BaseExceptionGroup):
        errors = [error_from_stored(each) for each in cast("list[JsonValue]", stored["errors"])]
        error = cast("BaseException", cast(Any, BaseExceptionGroup).__new__(cls, decode(stored["message"]), errors))
        vars(error).update(cast("dict[str, object]", decode(stored["state"])))
        return error
    args = cast("list[object]", decode(stored["args"]))
    builtin = cast(Any, next(each for each in cls.__mro__ if each.__module__ == "builtins"))
    # The class of an extension module may have fields of its own, which only its `__new__` makes.
    new = next(filter(inspect.isbuiltin, (vars(each).get("__new__") for each in cls.__mro__)))
    error = cast("BaseException", new(cls, *args))
    builtin.__init__(error, *args)
    for name, value in cast("dict[str, object]", decode(stored["state"])).items():
        if inspect.ismemberdescriptor(slot := getattr(cls, name, None)):
            slot.__set__(error, value)
        else:
            vars(error)[name] = value
    if _text(error) != (text := decode(stored["text"])):
        error.args = (text,)  # its text was made of something that has no stored form
    return error


def _fault_to_stored(fault: Any) -> JsonValue:
    """The stored form of one fault that pydantic has found; what a validator raised is kept as its text."""
    kept = {**fault, "input": fault["input"] if _is_storable(fault["input"]) else None}
    if "ctx" in fault:
        kept["ctx"] = {name: value if _is_storable(value) else str(value) for name, value in fault["ctx"].items()}
    return encode(kept)


def _fault_from_stored(fault: Any) -> Any:
    if fault["type"] in get_args(ErrorType):
        return fault
    return {**fault, "type": PydanticCustomError(fault["type"], fault["msg"], fault.get("ctx"))}


def _text(error: BaseException) -> str:
    try:
        return str(error)
    except Exception as broken:  # noqa: BLE001 - user code
        return f"its text cannot be made: {type(broken).__name__}"


def _storable(parts: Any) -> JsonValue:
    """The stored form of a list or dictionary; what has none is None in a list, and left out of a dictionary."""
    try:
        return encode(parts)
    except ValueNotJournalable:
        if isinstance(parts, dict):
            named = cast("dict[str, object]", parts)
            return encode({name: value for name, value in named.items() if _is_storable(value)})
        return encode([value if _is_storable(value) else None for value in parts])


def _is_storable(value: object) -> bool:
    try:
        encode(value)
    except ValueNotJournalable:
        return False
    return True
