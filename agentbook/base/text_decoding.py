"""Turn bytes into text.

Only foreign data, such as a tool's bytes or an attached file, has its encoding guessed, by `decoded`. A file in one of
agentbook's own formats is UTF-8, and a Python file is whatever Python reads. Their readers accept what editors add:
a byte order mark, other line ends and empty lines. They refuse any other encoding.
"""

from __future__ import annotations

import tokenize
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from agentbook.base.errors import ConfigError, JournalError

NOT_UTF8 = "is not in UTF-8. Save it as UTF-8: Windows PowerShell's `>`, for example, writes UTF-16"
"""Follows the name of a file in a refusal."""

_UNICODE = ("utf-8", "utf-8-sig", "utf-16", "utf-32")
"""The last two are chardet's names for data with a byte order mark."""


class DecodedText(NamedTuple):
    """Text, and the name of its encoding if that is a guess, which the user and the model must be told."""

    text: str
    guess: str | None

    @property
    def notice(self) -> str:
        return f"not UTF-8, read as {self.guess}"


def decoded(data: bytes) -> DecodedText | None:
    """Decode text in any encoding that is in use today. Return None for binary data.

    Raises:
        ConfigError: The process has imported an earlier chardet.

    Example:
        >>> decoded(b"12 \\x80")
        DecodedText(text='12 €', guess='Windows-1252')
    """
    with suppress(UnicodeDecodeError):  # valid UTF-8 needs no guess
        text = data.decode("utf-8-sig")
        if "\0" not in text:
            return DecodedText(text, None)

    import chardet  # lazy: it takes 0.1 s

    if not hasattr(chardet, "EncodingEra"):  # Colab brings version 5, which `requests` imports
        raise ConfigError(f"chardet {chardet.__version__} was imported before pip upgraded it. Restart the kernel.")
    encoding = chardet.detect(
        data,
        encoding_era=chardet.EncodingEra.MODERN_WEB,
        max_bytes=len(data) + 1,  # the only accent of a table may be in its last row
        prefer_superset=True,
        no_match_encoding=None,
    )["encoding"]
    if encoding is None:
        return None
    text = data.decode(encoding, "replace")  # only the last character can be invalid, if the data is truncated
    return DecodedText(text, None if encoding.lower() in _UNICODE else encoding)


def utf8_text(data: bytes, name: str) -> str:
    """Decode a file with a key or a setting. Raises `ConfigError`, which starts with `name` and quotes no content."""
    text = data.decode("utf-8-sig", "replace")
    if "\ufffd" in text or "\0" in text:
        raise ConfigError(f"{name} {NOT_UTF8}.")
    return text


def json_lines(path: Path) -> Iterator[tuple[int, str]]:
    """Yield the lines of a JSON Lines file that are not blank, with their numbers. Raises `JournalError`."""
    try:
        with path.open(encoding="utf-8-sig") as file:
            for number, line in enumerate(file, start=1):
                if line.strip():
                    yield number, line
    except UnicodeDecodeError as error:
        if error.reason == "unexpected end of data":
            raise JournalError(f"{path} is truncated: it ends within a character. Copy the file again.") from None
        raise JournalError(f"{path} is damaged, or {NOT_UTF8}.") from None


def python_source(path: Path) -> str:
    """Read a Python file as Python does. Raises `ConfigError` if its encoding is neither UTF-8 nor declared."""
    try:
        with tokenize.open(path) as file:
            return file.read()
    except (SyntaxError, UnicodeDecodeError):
        raise ConfigError(f"{path} {NOT_UTF8}.") from None
