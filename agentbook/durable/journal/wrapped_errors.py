"""Find the errors that an error wraps, and keep the credentials in their URLs out of records (operations/secrets.md).

An HTTP client's error quotes its URL, with the key. What is found in an error, or in one that it wraps, is redacted in
that whole error. It is not redacted in any other value, because a stranger may have chosen the URL.
"""

from __future__ import annotations

import traceback
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from types import ModuleType
from typing import cast

from pydantic import JsonValue
from pydantic_core import to_json

from agentbook.base.codec.exceptions import error_to_stored
from agentbook.base.codec.scalars import Fields
from agentbook.base.credentials import credentials_in_urls
from agentbook.base.notices import redacted
from agentbook.durable.journal.redaction import LocalRedactor, Redactor

_MOST_CHARACTERS = 10_000
"""Limits the credentials of one error. Each is slow to compile, and an error may hold a web page of signed links."""

_INNER_ERRORS = ("nested", "errors")
"""The fields of a serialized error that list other serialized errors."""

_CLASS_NAMES = ("class", "ancestors", "bases")
"""The fields that are never redacted. A stranger may have chosen the URL, and a replay must still find the classes."""


def serialized_error(error: BaseException) -> JsonValue:
    """Serialize an error for a record, without the credentials in its URLs."""
    stored = cast("Fields", error_to_stored(error))
    return _redact_stored(stored, redactor_for(error, to_json(stored).decode()))


def error_text(error: BaseException | str) -> str:
    """Return an error's message for a record or a model, without the credentials in its URLs."""
    return redactor_for(error).text(str(error))


def redactor_for(error: BaseException | str, *other_texts: str) -> Redactor:
    """Return a redactor for the credentials in the URLs that an error, the errors inside it or `other_texts` quote."""
    texts = [error] if isinstance(error, str) else _texts_of(error)
    texts += other_texts
    found: dict[str, str] = {}
    for text in texts:  # one by one, so that the links in a response cannot use up the room before the error's own URL
        # The writer redacts known secrets. It would miss one, such as a whole URL, if a part of it were replaced here.
        found |= credentials_in_urls(redacted(text))
    redactor = LocalRedactor(Redactor(environ={}))
    room = _MOST_CHARACTERS
    for secret, name in found.items():
        if len(secret) <= room:
            redactor.add(secret, name)
            room -= len(secret)
    return redactor


def _texts_of(error: BaseException) -> list[str]:
    texts: list[str] = []
    with suppress(Exception):  # user code: whatever an attribute raises must not hide the error itself
        for link in chain_of(error):
            texts += traceback.format_exception_only(link)
    return texts


def _redact_stored(stored: Fields, redactor: Redactor) -> Fields:
    clean = dict(stored)
    for name, part in stored.items():
        if name in _INNER_ERRORS:
            clean[name] = [_redact_stored(inner, redactor) for inner in cast("list[Fields]", part)]
        elif name not in _CLASS_NAMES:
            clean[name] = redactor.value(part)
    return clean


def chain_of(
    error: BaseException, stop_at: Callable[[BaseException], bool] = lambda _: False
) -> Iterator[BaseException]:
    """Yield an error and every error that it wraps or has as context, once each, even after ``from None``."""
    seen: set[int] = set()
    pending: list[BaseException | None] = [error]
    while pending:
        link = pending.pop()
        if link is None or id(link) in seen:
            continue
        seen.add(id(link))
        yield link
        if not stop_at(link):
            held = _errors_among(value for _, value in contents_of(link))
            pending += [link.__context__, *wrapped_by(link), *held]


def contents_of(error: BaseException, depth: int = 4) -> Iterator[tuple[object, object]]:
    """Yield the name and value of what an error holds, such as a response, or a list with the error of each attempt.

    The search goes `depth` levels into collections and objects, but not into other errors.
    """
    level: list[tuple[object, object]] = [*enumerate(error.args), *vars(error).items()]
    seen: set[int] = set()
    for _ in range(depth):
        yield from level
        holders = {id(value): value for _, value in level if id(value) not in seen}
        seen.update(holders)
        level = []
        for holder in holders.values():
            level += _fields(holder)


def _fields(holder: object) -> list[tuple[object, object]]:
    with suppress(Exception):  # it has no attributes, or is a proxy that may raise anything
        if isinstance(holder, list | tuple | set | deque):
            return list(enumerate(cast("Iterable[object]", holder)))
        if isinstance(holder, int | float | str | BaseException | ModuleType | type):
            return []
        if isinstance(holder, dict):
            return list(cast("dict[object, object]", holder).items())
        return list(vars(holder).items())
    return []


def wrapped_by(error: BaseException) -> list[BaseException]:
    return _errors_among((error.__cause__, *members_of(error), *error.args, *vars(error).values()))


def _errors_among(values: Iterable[object]) -> list[BaseException]:
    # Not `isinstance`, which asks a proxy for its class. A proxy whose object is gone would raise.
    return [cast("BaseException", value) for value in values if issubclass(type(value), BaseException)]


def members_of(error: BaseException) -> tuple[BaseException, ...]:
    if not isinstance(error, BaseExceptionGroup):
        return ()
    return cast("BaseExceptionGroup[BaseException]", error).exceptions  # pyright: ignore[reportUnnecessaryCast]
