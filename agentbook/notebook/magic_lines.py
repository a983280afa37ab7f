"""Parsing of a magic's arguments."""

from __future__ import annotations

import argparse
import json
import keyword
import re
import shlex
from collections.abc import Callable, Mapping
from functools import partial
from itertools import pairwise
from typing import NoReturn, cast

from IPython.core.error import UsageError

from agentbook.base import system
from agentbook.base.typed_values import MistypedValue, read_limit, read_value
from agentbook.book.commands.options import Options

# A quote after a letter opens nothing, and an apostrophe before one closes nothing: O'Brien, 'don't go', 5".
_QUOTED = re.compile(r"""(?<!\w)(?:'(?:[^']|'(?=\w))*+'|"(?:\\.|[^"\\])*"|"[^"]*")""")
_OPEN_QUOTE = re.compile(r"""(?<!\w)['"]""")
_OPEN_BRACKET = re.compile(r"(?<![^\s=])[{\[]")
_STRING_OR_BRACKET = re.compile(r""""(?:\\.|[^"\\])*"|[][{}]""")

_FREE_TEXT = ("TEXT", "VALUE", "NAME=VALUE")


class Arguments(argparse.ArgumentParser):
    """A parser that raises `UsageError`, which IPython shows as one line.

    Args:
        usage: The arguments in usage syntax: ``[RUN] CALL [--wait] [--by NAME] [--format auto|svg]``. An option that
            ends in ``…`` may be repeated. A word is read as in a shell, unless `_READERS` has the name of its value.
        hint: A sentence to append to errors.
    """

    def __init__(self, magic: str, usage: str = "", *, hint: str = "") -> None:
        # `-h` would raise SystemExit in the cell. The help is `%magic?`.
        super().__init__(prog="magic", add_help=False, allow_abbrev=False, exit_on_error=False)
        self.magic = magic  # not `prog`: argparse treats its % as a format character
        self.usage_hint = hint
        self.set_defaults(parser=self)
        self.register("type", None, _shell_word)
        self._takes_run = "[RUN]" in usage
        self._text_options: set[str] = set()
        for part in re.findall(r"\[[^]]+\]|\S+", usage):
            self._add(part)

    def _add(self, part: str) -> None:
        name, _, value = part.strip("[]").partition(" ")
        metavar = value.removesuffix("…")
        if metavar in _FREE_TEXT:
            self._text_options.add(name)
        if name.endswith("..."):
            self.add_argument(name[:-3].lower(), metavar=name[:-3], nargs="*")
        elif not name.startswith("-"):
            nargs = None if part == name else "?"
            self.add_argument(name.lower(), metavar=name, nargs=nargs, type=_READERS.get(name, _shell_word))
        elif name == "-o":
            self.add_argument(name, metavar=value, type=_variable_name)
        elif not value:
            self.add_argument(name, action="store_true")
        elif "|" in value:
            self.add_argument(name, choices=value.split("|"))
        else:
            action = "append" if value.endswith("…") else "store"
            self.add_argument(name, metavar=metavar, action=action, type=_READERS.get(metavar, _shell_word))

    def read(self, line: str) -> argparse.Namespace:
        """Parse a magic's line, or raise `UsageError`."""
        try:
            words = _words(line)
            if self._takes_run:
                self._refuse_cut_text(words)
            return self.parse_intermixed_args(words)
        except (argparse.ArgumentTypeError, argparse.ArgumentError) as error:
            self.error(str(error))

    def _refuse_cut_text(self, words: list[str]) -> None:
        """Refuse ``%cancel --reason bad run``, whose last word may be part of the reason, or the run to cancel."""
        for before, (word, following) in zip(["", *words], pairwise(words), strict=False):
            option = word.partition("=")[0] if word.startswith("--") else before
            is_text = option in self._text_options and word != option
            if is_text and not word.endswith(("'", '"', "}", "]")) and not following.startswith("-"):
                self.error(
                    f"{following!r} may be part of {option}, or name a run. Put a text of several words in double "
                    "quotes, and name the run first"
                )

    def error(self, message: str) -> NoReturn:
        usage = " ".join([self.magic, *self.format_usage().split()[2:]])
        if self.usage_hint:
            usage += f". {self.usage_hint}"
        raise UsageError(f"{message.removesuffix('.')}. Usage: {usage}")


def _words(line: str) -> list[str]:
    """Split a line at the spaces outside quotes and JSON's brackets. Each word stays as it was typed."""
    words: list[str] = []
    start = position = 0
    while position < len(line):
        if line[position].isspace():
            words.append(line[start:position])
            start = position + 1
        position = _end_of_part(line, position)
    words.append(line[start:])
    return [word for word in words if word]


def _end_of_part(line: str, position: int) -> int:
    """Return the end of the quoted text, the JSON object or list, or the character that starts at a position."""
    if _OPEN_QUOTE.match(line, position):
        quoted = _QUOTED.match(line, position)
        if quoted is None:
            raise argparse.ArgumentTypeError("No closing quotation")
        return quoted.end()
    if _OPEN_BRACKET.match(line, position):
        depth = 0
        for token in _STRING_OR_BRACKET.finditer(line, position):
            depth += {"{": 1, "[": 1, "}": -1, "]": -1}.get(token[0], 0)
            if depth == 0:
                return token.end()
        raise argparse.ArgumentTypeError(f"No closing bracket in {line[position:]!r:.80}")
    return position + (2 if line[position] == system.SHELL_ESCAPE else 1)


def _shell_word(word: str) -> str:
    """Remove a word's quotes and escapes, as a shell does."""
    lexer = shlex.shlex(word, posix=True)
    lexer.whitespace_split = True
    lexer.whitespace = lexer.commenters = ""
    lexer.escape = system.SHELL_ESCAPE
    try:
        return "".join(lexer)
    except ValueError as error:  # an open quote, or a backslash at the end
        raise argparse.ArgumentTypeError(f"{error} in {word}") from None


def _text(word: str) -> str:
    """Remove the quotes around a text. Apostrophes and backslashes stay, except the one before an inner quote."""
    parts: list[str] = _QUOTED.findall(word)
    if "".join(parts) == word:
        return "".join(part[1:-1].replace('\\"', '"') if part[0] == '"' else part[1:-1] for part in parts)
    if "\\ " in word and not _OPEN_BRACKET.match(word):
        raise argparse.ArgumentTypeError(f"put {word} in double quotes, because a backslash is part of the text")
    return word


class _DoubleQuoted(str):
    """A ``VALUE`` or ``NAME=VALUE`` whose value was typed in double quotes. It still has them."""

    __slots__ = ()


def _value(word: str) -> str:
    """Return a value for the reader of typed values. Double quotes are JSON's, and single quotes the shell's."""
    return _DoubleQuoted(word) if word.startswith('"') else _text(word)


def _named_value(word: str) -> str:
    name, equals, value = word.partition("=")
    if word.startswith(("'", '"')) or not equals:
        return _text(word)
    return _DoubleQuoted(word) if value.startswith('"') else f"{name}={_text(value)}"


def as_message(value: str) -> str:
    """Return a ``VALUE`` as the text of a message, which is no JSON, and so loses its double quotes."""
    return _text(value) if isinstance(value, _DoubleQuoted) else value


def without_needless_quotes(arguments: Mapping[str, object]) -> dict[str, object]:
    """Return parsed arguments in which ``"ok"`` is spelled ``ok``, so that both are one request. ``"7"`` is not 7."""
    return {name: _plain(value) for name, value in arguments.items()}


def _plain(value: object) -> object:
    if isinstance(value, list):
        return [_plain(item) for item in cast("list[object]", value)]
    if not isinstance(value, _DoubleQuoted):
        return value
    start = value.index('"')
    content = _text(value[start:])
    try:
        json.loads(content)
    except ValueError:
        return value[:start] + content
    return value


def _variable_name(word: str) -> str:
    text = _shell_word(word)
    if not text.isidentifier() or keyword.iskeyword(text):
        raise argparse.ArgumentTypeError(f"expected a variable's name, not {text!r}")
    return text


def _number(read: Callable[..., object]) -> Callable[[str], object]:
    def checked(word: str) -> object:
        try:
            return read(_text(word), name="number")
        except MistypedValue as error:
            raise argparse.ArgumentTypeError(str(error)) from None  # so that argparse names the option

    return checked


_READERS: dict[str, Callable[[str], object]] = {
    "TEXT": _text,
    "VALUE": _value,
    "INPUT": _value,
    "NAME=VALUE": _named_value,
    "N": _number(partial(read_value, schema={"type": "integer"})),
    **dict.fromkeys(("LIMIT", "COST", "SECONDS"), _number(read_limit)),
}


def usage_of(options: type[Options]) -> str:
    """Return a command's options in the usage syntax of `Arguments`."""
    parts: list[str] = []
    for name, field in options.model_fields.items():
        metavar = "LIMIT" if name in options.numbers() else name.upper()
        value = "" if field.annotation is bool else f" {field.title or metavar}"
        parts.append(f"[--{name.replace('_', '-')}{value}]")
    return " ".join(parts)
