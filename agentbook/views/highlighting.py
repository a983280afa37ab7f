"""Renders code with its keywords, strings, numbers and comments in color.

Code is untrusted. Pygments only splits it into tokens, and all markup is written here. A lexer can take quadratic time
on hostile text, so only a few lexers are used, and only on text of a limited size.
"""

from __future__ import annotations

import re
from functools import cache, lru_cache
from html import escape
from importlib import import_module
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pygments.lexer import Lexer

_CHARACTERS = 10_000
_LINE = 500

_NAMES = {
    "python": "python py python3 ipython",
    "sql": "sql sqlite postgres postgresql mysql duckdb",
    "bash": "bash sh shell zsh",
    "json": "json jsonl",
    "javascript": "javascript js",
    "typescript": "typescript ts",
    "toml": "toml",
    "yaml": "yaml yml",
}
_LANGUAGES = {name: language for language, names in _NAMES.items() for name in names.split()}
_ARGUMENTS = {"sql": "sql", "python": "python", "bash": "bash", "shell": "bash", "cmd": "bash", "command": "bash"}
_SQL = re.compile(
    r"\s*(?:SELECT\s|WITH\s+(?:RECURSIVE\s+)?\w+\s+AS\s*\(|INSERT\s+INTO\s|UPDATE\s+\S+\s+SET\s|DELETE\s+FROM\s"
    r"|(?:CREATE|ALTER|DROP)\s+(?:TABLE|VIEW|INDEX)\s)"
)
_SQL_IN_ANY_CASE = re.compile(_SQL.pattern, re.IGNORECASE)
_PYTHON = re.compile(r"^(?:import [\w.]+(?: as \w+)?$|from [\w.]+ import |(?:async )?def \w+\(|print\()", re.MULTILINE)

_CLASSES = {
    "Token.Comment": "ab-comment",
    "Token.Keyword": "ab-keyword",
    "Token.Operator.Word": "ab-keyword",
    "Token.Name.Builtin": "ab-keyword",
    "Token.Name.Tag": "ab-keyword",
    "Token.Literal.String": "ab-string",
    "Token.Literal.Number": "ab-numeral",
}


def language_of(name: str, text: str, *, runs_code: bool = False) -> str | None:
    """Return the language of a string from the name of its field and from how it starts; None if it is not code."""
    if runs_code:
        return "python"
    last_word = name.lower().rpartition("_")[2]
    if last_word in _ARGUMENTS:
        return _ARGUMENTS[last_word]
    start = text[:1_000]
    # "Select a plan" is not SQL, so lower case needs the name as a second sign.
    sql = _SQL_IN_ANY_CASE if last_word in ("query", "statement", "code") else _SQL
    if sql.match(start):
        return "sql"
    if start.startswith(("#!/bin/", "#!/usr/bin/env bash")):
        return "bash"
    if last_word in ("code", "script", "source") and "\n" in start.strip():
        return "python"
    if "\n" in start and _PYTHON.match(start):
        return "python"
    return None


def highlighted(code: str, language: str | None) -> str:
    """Render code as a `<pre>` whose text is exactly `code`. Long code, or an unknown language, gets no colors."""
    shown = "".join(colored(escape(text), kind) for kind, text in tokens(code, language))
    if code.startswith("\n"):
        shown = f"\n{shown}"  # an HTML parser drops the first line break of a <pre>
    return listing(shown)


def listing(html: str) -> str:
    return f'<pre class="ab-listing" tabindex="0">{html}</pre>'


def colored(html: str, kind: str) -> str:
    return f'<span class="{kind}">{html}</span>' if kind else html


def tokens(code: str, language: str | None) -> tuple[tuple[str, str], ...]:
    """Split code into pairs of a CSS class, which may be empty, and a text. The texts add up to `code`."""
    known = _LANGUAGES.get((language or "").lower())
    if known is None or len(code) > _CHARACTERS or max(map(len, code.split("\n"))) > _LINE:
        return (("", code),)
    return _tokens(code, known)


@lru_cache(maxsize=256)
def _tokens(code: str, language: str) -> tuple[tuple[str, str], ...]:
    # `get_tokens` would change line breaks and tabs. Lexers expect a last line break.
    lexed = [(_class(str(kind)), text) for _, kind, text in _lexer(language).get_tokens_unprocessed(f"{code}\n")]
    merged = [(kind, "".join(text for _, text in run)) for kind, run in groupby(lexed, itemgetter(0))]
    if "".join(text for _, text in merged) != f"{code}\n":
        return (("", code),)
    kind, last = merged.pop()
    if last != "\n":
        merged.append((kind, last[:-1]))
    return tuple(merged)


@cache
def _class(kind: str) -> str:
    return next((name for prefix, name in _CLASSES.items() if kind.startswith(prefix)), "")


@cache
def _lexer(language: str) -> Lexer:
    return import_module("pygments.lexers").get_lexer_by_name(language)  # lazy: most views have no code
