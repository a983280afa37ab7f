"""Replace secrets with a visible placeholder before a record is written.

Secrets are found in strings, bytes and arrays: verbatim, in base64 or hexadecimal, and with any characters escaped as
in URLs, JSON, HTML or Python's `repr`.

A book's `Redactor` holds only what the book's owner has declared. A secret that comes from a request or from a model's
settings may have been chosen by a stranger, so it goes to the `LocalRedactor` of one run or block.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import html
import json
import logging
import os
import re
import threading
import traceback
from collections.abc import Callable, Collection, Generator, Iterable, Mapping
from contextvars import ContextVar
from typing import cast

from pydantic import JsonValue
from pydantic_core import from_json, to_json

from agentbook.base import system
from agentbook.base.codec.scalars import FROM_STORED, TAG, TYPES, Fields, bytes_to_text
from agentbook.base.errors import ConfigError
from agentbook.base.notices import local_redaction

log = logging.getLogger(__name__)

SHORTEST = 6
"""Minimum length of a secret. A shorter one would match ordinary text."""

_STRUCTURAL_FIELDS = frozenset(
    {
        "kind",
        "run",
        "step",
        "claim",
        "at",
        "name",
        "replay",
        "idempotency_key",
        "key",
        "action",
        "reason",
        "outcome",
        "mode",
        "code",
        "request",
        "subjects",
        "without",
        "id",
        "request_id",
        "inputs",
        "args",
        "wake_at",
        "wait",
        "classes",
        "asked",
        "saga",
        "within",
        "parts",
        "initial",
        "changed",
        "starts_from",
    }
)
"""Structural fields that identify records and calls. They hold no tool, model or user values."""

_CODEC_FIELDS = frozenset({TAG, "class", "kind", "zone", "dtype", "unset", "factory", TYPES})
"""Structural fields of a serialized value."""

_ERROR_FIELDS = frozenset({"error", "raised", "cause", "problem", "interrupted"})
_ENDING_FIELDS = _ERROR_FIELDS | {"output"}

_DATA_URL = re.compile(r"data:[^,]{0,200};base64,")
_MAYBE_TEXT_URL = re.compile(r'data:(?!image/|audio/|video/|application/pdf)[^,"]{0,200};base64,')
_WIDE_ENCODINGS = {"utf-16-le": 2, "utf-16-be": 2, "utf-32-le": 4, "utf-32-be": 4}
_BINARY = ("bytes", "bytearray", "numpy.array", "arrow.ipc")

_BLOCK = 2**20
_IS_ALPHANUMERIC = bytes(bytes([byte]).isalnum() for byte in range(256))
_LONGEST_SPELLING = 64
"""An upper bound for the bytes of one character, however it is escaped."""

_names_secrets = system.variable_check("AGENTBOOK_SECRETS")


class Redactor:
    """Holds a book's secrets and redacts them. Thread-safe.

    Example:
        >>> secrets = Redactor()
        >>> secrets.add("sk-12345678", "KEY")
        >>> secrets.value({"header": "Bearer sk-12345678"})
        {'header': 'Bearer «redacted: KEY»'}
    """

    def __init__(self, variables: Iterable[str] = (), environ: Mapping[str, str] | None = None) -> None:
        self._secrets: dict[str, _Secret] = {}
        self._adding = threading.RLock()  # reentrant: a finalizer can log at any moment, and logging redacts
        self._variables = tuple(variables)
        self._environ = os.environ if environ is None else environ
        self._too_short: set[str] = set()
        for name in self._variables:
            if self._environ.get(name):
                self.add(self._environ[name], name)

    def add(self, secret: str, name: str = "secret") -> None:
        """Redact `secret` from now on, showing `name` in its place. Records that are already written do not change.

        Raises `ConfigError` if the secret is shorter than `SHORTEST`.
        """
        if len(secret) < SHORTEST:
            raise ConfigError(
                f"{name} has {len(secret)} characters, but a secret needs at least {SHORTEST}. A shorter one would "
                "match ordinary text"
            )
        with self._adding:
            self._secrets = _longest_first({**self._secrets, secret: _secret(secret, name)})

    @property
    def of_book(self) -> Redactor:
        """The redactor that all runs of the book share."""
        return self

    def encoded(self, data: bytes) -> bytes:
        """Redact an encoded record. A record without secrets costs only a few substring searches per secret.

        Structural fields are never redacted, because a record without its kind, run or key could not be read.
        """
        return self._encoded(data, None)

    def _encoded(self, data: bytes, only: Collection[str] | None) -> bytes:
        if not self._refresh():
            return data
        text = data.decode()
        has_bytes = '"base64"' in text or _MAYBE_TEXT_URL.search(text)
        if not has_bytes and not any(secret.may_be_in(text) for secret in self._secrets.values()):
            return data
        fields = cast("Fields", from_json(data))
        clean = dict(fields)
        for name, value in fields.items():
            if name not in _STRUCTURAL_FIELDS and (only is None or name in only):
                clean[name] = self._walk(value)
        return data if clean == fields else to_json(clean)

    def value(self, value: JsonValue) -> JsonValue:
        return self._walk(value) if self._refresh() else value

    def text(self, text: str) -> str:
        return self._text(text) if self._refresh() else text

    def names_in(self, value: JsonValue) -> list[str]:
        """Return the names of the secrets that a serialized value contains."""
        if self.value(value) == value:
            return []
        return _names_in(value, self._secrets)

    def secret_in(self, pieces: Iterable[bytes]) -> str | None:
        """Return the name of a secret that some binary data contains as UTF-8 or UTF-32 text, or None."""
        if not self._refresh():
            return None
        secrets = self._secrets
        overlap = _LONGEST_SPELLING * max(map(len, secrets))
        shortest_word = b"\1" * min(secret.shortest_probe for secret in secrets.values())
        for data in pieces:
            # In blocks, so that a chance match of a probe costs little, and other threads can run in between.
            for start in range(0, len(data), _BLOCK):
                block = data[start : start + _BLOCK + overlap]
                # Most columns have no word that is as long as a probe, and one pass shows that for all probes.
                has_words = shortest_word in block.translate(_IS_ALPHANUMERIC)
                for secret in secrets.values():
                    if (has_words and secret.is_in_utf8(block)) or secret.is_in_utf32(block):
                        return secret.name
        return None

    def refuse_in_name(self, name: str) -> None:
        """Raise `ConfigError` if a name contains a secret. Names form keys, so they cannot be redacted."""
        if len(name) < SHORTEST:
            return
        redacted = self.text(name)
        if redacted != name:
            raise ConfigError(
                f"The name {redacted!r} contains a secret, and names are stored unredacted. Remove the secret from it."
            )

    def partial_match_length(self, text: str) -> int:
        """Return the length of the longest suffix of `text` that could be the start of a secret."""
        return max((secret.partial_match_length(text) for secret in self._secrets.values()), default=0)

    def _refresh(self) -> bool:
        """Add secrets from the environment, which a later cell may have changed. Return whether any secret is known."""
        if not self._variables and self._environ is os.environ and not _names_secrets():
            return bool(self._secrets)
        for name in (*self._variables, *self._environ.get("AGENTBOOK_SECRETS", "").replace(",", " ").split()):
            secret = self._environ.get(name)
            if secret and secret not in self._secrets and secret not in self._too_short:
                try:
                    self.add(secret, name)
                except ConfigError as error:
                    # Do not raise: the record being written may be the result of a payment.
                    self._too_short.add(secret)
                    log.warning("%s. It is not redacted. Use a longer secret, or keep it out of stored values.", error)
        return bool(self._secrets)

    def _text(self, text: str) -> str:
        if len(text) < SHORTEST:
            return text
        for secret in self._secrets.values():
            if secret.may_be_in(text):
                # Skip existing placeholders: stored values are redacted again for comparison.
                marks = "|".join(re.escape(known.mark) for known in self._secrets.values())
                pieces = re.split(f"({marks})", text)
                for index in range(0, len(pieces), 2):  # the placeholders are at the odd indexes
                    pieces[index] = secret.replaced(pieces[index])
                text = "".join(pieces)
        return text

    def _walk(self, value: JsonValue) -> JsonValue:
        match value:
            case str():
                return self._text(self._embedded(value))
            case list():
                return [self._walk(item) for item in value]
            case dict():
                # A conversation contains serialized values and is itself serialized, so the tag may be escaped.
                kind = value.get(TAG)
                if not kind and value.get(f"${TAG}") in ("str", *_BINARY):
                    kind = value[f"${TAG}"]
                if kind:
                    with contextlib.suppress(ValueError):  # user JSON that only resembles a serialized value
                        return self._redact_serialized(value, kind)
                return {self._text(key): self._walk(item) for key, item in value.items()}
            case _:
                return value

    def _embedded(self, text: str) -> str:
        """Redact the file in a data URL. A placeholder within its base64 would make the whole file unreadable."""
        head = _DATA_URL.match(text)
        if head is None or (not _MAYBE_TEXT_URL.match(text) and self._text(text) == text):
            return text
        try:
            data = base64.b64decode(text[head.end() :], validate=True)
        except ValueError:
            return text
        clean = self._bytes(data, None)
        return text if clean == data else head[0] + bytes_to_text(clean)

    def _redact_serialized(self, stored: Fields, kind: JsonValue) -> JsonValue:
        """Redact a serialized non-JSON value in a way that keeps it decodable."""
        if kind in ("UUID", "Decimal"):
            value = stored.get("value")
            redacted = self._walk(value)
            if redacted != value:
                return redacted
        clean: Fields = {}
        is_tagged = TAG in stored  # otherwise it may be arbitrary JSON, and every part is redacted
        for key, item in stored.items():
            if is_tagged and (key in _CODEC_FIELDS or (key == "name" and kind == "enum")):
                clean[key] = item
            elif is_tagged and key == "fields" and isinstance(item, dict):
                clean[key] = {name: self._walk(field) for name, field in item.items()}
            elif key == "escaped" and kind == "str":
                text = str(FROM_STORED["str"](stored))
                clean[key] = self._text(text).encode("unicode_escape").decode()
            elif key == "base64" and kind in _BINARY:
                data = base64.b64decode(str(item), validate=True)
                clean[key] = bytes_to_text(self._bytes(data, stored.get("dtype")))
            elif is_tagged:
                clean[key] = self._walk(item)
            else:
                clean[self._text(key)] = self._walk(item)
        return clean

    def _bytes(self, data: bytes, dtype: JsonValue) -> bytes:
        """Redact bytes. An array must keep its length, so its secrets are replaced with asterisks."""
        encoding = "utf-8", "surrogateescape"
        if str(dtype).startswith("<U"):
            encoding = "utf-32-le", "surrogatepass"
        text = data.decode(*encoding)
        if dtype is None:
            return self._wide_text(self._text(text).encode(*encoding))

        def asterisks(found: re.Match[str]) -> str:
            secret_size = len(found[0].encode(*encoding))
            asterisk_size = len("*".encode(*encoding))
            return "*" * (secret_size // asterisk_size)

        for secret in self._secrets.values():
            text = secret.replaced(text, asterisks)
        return text.encode(*encoding)

    def _wide_text(self, data: bytes) -> bytes:
        """Redact bytes as UTF-16 and UTF-32, in which a model reads them too."""
        if b"\0" not in data:
            return data
        for encoding, width in _WIDE_ENCODINGS.items():
            if any(secret.may_be_encoded_in(data, encoding) for secret in self._secrets.values()):
                end = len(data) - len(data) % width
                with contextlib.suppress(UnicodeDecodeError):  # it has another of these encodings
                    text = self._text(data[:end].decode(encoding, "surrogatepass"))
                    data = text.encode(encoding, "surrogatepass") + data[end:]
        return data


class LocalRedactor(Redactor):
    """Redacts a book's secrets, and those that one run or block has learned. Nothing else is affected by the latter.

    Args:
        parent: the book's redactor for a run, or the run's for a block.
    """

    def __init__(self, parent: Redactor) -> None:
        # Not `super().__init__`: the environment is the book's to read, and a process may host thousands of runs.
        self._parent = parent
        self._adding = parent._adding
        self._secrets = self._inherited = parent._secrets
        self._learned: dict[str, _Secret] = {}
        self._escaped: dict[frozenset[str], Redactor] = {}

    @property
    def of_book(self) -> Redactor:
        return self._parent.of_book

    @property
    def of_run(self) -> LocalRedactor:
        """This redactor if it is a run's, or that of the run around its block."""
        return self._parent if isinstance(self._parent, LocalRedactor) else self

    def add(self, secret: str, name: str = "secret") -> None:
        self.learn({secret: name})

    def learn(self, secrets: Mapping[str, str]) -> None:
        """Redact these secrets from now on. Each maps to its name. A known secret keeps its name."""
        new = [secret for secret in secrets if secret not in self._learned and len(secret) >= SHORTEST]
        if new:
            with self._adding:
                self._learned = self._learned | {secret: _secret(secret, secrets[secret]) for secret in new}
                self._merge()

    def for_caller(self) -> LocalRedactor:
        """Return the redactor of the block around the current code if that block is part of this run, or else self."""
        active = _active.get()
        return active if active is not None and active._parent is self else self

    def activate(self) -> None:
        """Make the rest of the current task part of this run or block, for its logs and for `for_caller`."""
        _activate(self)

    @contextlib.contextmanager
    def activated(self) -> Generator[None]:
        """Like `activate`, for a ``with`` block."""
        outer = _active.get()
        _activate(self)
        try:
            yield
        finally:
            _activate(outer)  # not a token: a generator may leave the block in another context

    def note_reply(self, text: str) -> None:
        """Keep a block's secrets that a reply quotes out of its run's errors and result: the code may pass it on."""
        self.of_run._note_escaped(self._quoted_in(text), _ENDING_FIELDS)

    def note_error(self, error: BaseException) -> None:
        """Keep the secrets that an error quotes out of the errors of the caller's run. Call it after the block."""
        quoted = self._quoted_in("".join(traceback.format_exception(error)))
        self.of_run._note_escaped(quoted, _ENDING_FIELDS)
        outer = _active.get()
        if outer is not None:
            outer._note_escaped(quoted, _ERROR_FIELDS)

    def encoded(self, data: bytes) -> bytes:
        data = self._encoded(data, None)
        for fields, escaped in self._escaped.items():
            data = escaped._encoded(data, fields)
        return data

    def names_in(self, value: JsonValue) -> list[str]:
        return super().names_in(value) or _names_in(value, self._own())

    def report(self, text: str) -> str:
        """Redact a log message or an error, which may also quote the secrets of a block that has ended."""
        text = self.text(text)
        for escaped in self._escaped.values():
            text = escaped.text(text)
        return text

    def _own(self) -> dict[str, _Secret]:
        own = dict(self._learned)
        for escaped in self._escaped.values():
            own |= escaped._secrets
        return own

    def _quoted_in(self, text: str) -> dict[str, _Secret]:
        return {value: secret for value, secret in self._own().items() if secret.replaced(text) != text}

    def _note_escaped(self, secrets: Mapping[str, _Secret], fields: frozenset[str]) -> None:
        if not secrets:
            return
        with self._adding:
            escaped = self._escaped.get(fields) or Redactor(environ={})
            escaped._secrets = _longest_first({**escaped._secrets, **secrets})
            self._escaped = self._escaped | {fields: escaped}

    def _refresh(self) -> bool:
        self._parent._refresh()
        if self._parent._secrets is not self._inherited:
            with self._adding:
                self._merge()
        return bool(self._secrets)

    def _merge(self) -> None:
        inherited = self._parent._secrets
        self._secrets = _longest_first(self._learned | inherited) if self._learned else inherited
        self._inherited = inherited


_active: ContextVar[LocalRedactor | None] = ContextVar("redactor", default=None)
"""The redactor of the run or block around the current code. It is no `Scope`, because journals are below those."""


def _activate(redactor: LocalRedactor | None) -> None:
    _active.set(redactor)
    local_redaction.set(None if redactor is None else redactor.report)


def _longest_first(secrets: Mapping[str, _Secret]) -> dict[str, _Secret]:
    """Sort secrets for redaction. One secret can contain another."""
    return dict(sorted(secrets.items(), key=lambda pair: -len(pair[0])))


def _names_in(value: JsonValue, secrets: Mapping[str, _Secret]) -> list[str]:
    names: set[str] = set()
    for text, secret in secrets.items():
        single = Redactor(environ={})
        single.add(text, secret.name)
        rest = single.value(value)
        if rest != value:
            names.add(secret.name)
        value = rest
    return sorted(names)


class _Secret:
    def __init__(self, secret: str, name: str) -> None:
        self.name = name
        self.mark = f"«redacted: {name}»"
        # A key read from a file is usually sent without its trailing newline.
        self._secret = secret.strip() if len(secret.strip()) >= SHORTEST else secret
        data = self._secret.encode("utf-8", "surrogateescape")
        self._plain = [self._secret, data.hex(), data.hex().upper()]
        # Base64 has three encodings, depending on alignment. Drop the edge characters, which depend on neighbors.
        self._base64: list[str] = []
        for offset in range(3):
            encoded = base64.b64encode(bytes(offset) + data).decode()
            start = (offset * 8 + 5) // 6
            end = (offset + len(data)) * 8 // 6
            self._base64.append(encoded[start:end])
        # Substrings for a fast pre-check. Escaping never changes letters or digits, and a base64 line break can split
        # only one of two short pieces.
        self._probes = [_longest_word(text) for text in self._plain]
        for word in (_longest_word(text)[:32] for text in self._base64):
            self._probes += [word[: len(word) // 2], word[len(word) // 2 :]]
        self.shortest_probe = min(map(len, self._probes))

    def may_be_in(self, text: str) -> bool:
        return any(map(text.__contains__, self._probes))

    def may_be_encoded_in(self, data: bytes, encoding: str) -> bool:
        return self._probes[0].encode(encoding) in data

    def is_in_utf8(self, data: bytes) -> bool:
        if not any(probe.encode() in data for probe in self._probes):
            return False
        return self._pattern.search(data.decode("utf-8", "surrogateescape")) is not None

    def is_in_utf32(self, data: bytes) -> bool:
        """Search the strings of a numpy array, which may start at any offset."""
        if self._probes[0].encode("utf-32-le").rstrip(b"\0") not in data:
            return False
        texts = ((data[offset:] + bytes(3)).decode("utf-32-le", "replace") for offset in range(4))
        return any(map(self._pattern.search, texts))

    def replaced(self, text: str, by: Callable[[re.Match[str]], str] | None = None) -> str:
        if not self.may_be_in(text):
            return text
        return self._pattern.sub(by or (lambda _: self.mark), text)

    def partial_match_length(self, text: str) -> int:
        first = max(0, len(text) - 12 * len(self._secret))
        initials = {way[0] for spelling in self._spellings for way in spelling[0]}
        starts = (
            at
            for at in range(first, len(text))
            if text[at] in initials and any(_ends_within(text, at, spelling) for spelling in self._spellings)
        )
        return len(text) - next(starts, len(text))

    @functools.cached_property
    def _spellings(self) -> list[list[tuple[str, ...]]]:
        """For each encoding, the possible escapes of each character."""
        spellings = [[_escapes(character) for character in text] for text in self._plain]
        for text in self._base64:
            spellings.append(_base64_spelling(text))
        return spellings

    @functools.cached_property
    def _pattern(self) -> re.Pattern[str]:
        return re.compile(
            "|".join(
                "".join(f"(?:{'|'.join(map(re.escape, ways))})" for ways in spelling) for spelling in self._spellings
            )
        )


_secret = functools.lru_cache(maxsize=64)(_Secret)
"""Builds the matcher for a secret. Cached, because a model's API key is added again whenever a run starts."""


def _longest_word(text: str) -> str:
    return max(re.split("[^A-Za-z0-9]", text), key=len)


def _base64_spelling(text: str) -> list[tuple[str, ...]]:
    """Return the ways to write each character of base64 text, which may be URL-safe or wrapped into lines."""
    url_safe = {"+": "-", "/": "_"}
    spelling: list[tuple[str, ...]] = []
    for index, character in enumerate(text):
        ways = _escapes(character)
        if character in url_safe:
            ways = (url_safe[character], *ways)
        if index > 0:
            ways = (*ways, f"\n{character}", f"\r\n{character}")
        spelling.append(ways)
    return spelling


def _escapes(character: str) -> tuple[str, ...]:
    if character.isascii() and character.isalnum():
        return (character,)
    data = character.encode("utf-8", "surrogateescape")
    number = ord(character)
    percent = "".join(f"%{byte:02X}" for byte in data)
    escaped = {json.dumps(character)[1:-1], ascii(character)[1:-1], repr(data)[2:-1], f"\\{character}"}
    escaped |= {f"\\u{number:04x}", f"\\u{number:04X}"}
    ways = {percent, percent.lower(), percent.replace("%", "%25")}
    if character == " ":
        ways |= {"+", "%2B"}
    ways |= {html.escape(character), f"&#{number};", f"&#x{number:X};", *escaped}
    for once in escaped:  # text may be escaped twice
        ways.add(json.dumps(once)[1:-1])
        ways.add(once.replace("\\", "\\\\"))
    return (*sorted(ways - {character}, key=len, reverse=True), character)


def _ends_within(text: str, start: int, spelling: list[tuple[str, ...]]) -> bool:
    reached = {start}
    for ways in spelling:
        following: set[int] = set()
        for at in reached:
            for way in ways:
                if len(text) - at < len(way) and way.startswith(text[at:]):
                    return True
                if text.startswith(way, at):
                    following.add(at + len(way))
        reached = following
        if not reached:
            break
    return False
