"""Loads the front-end modules from the wheel, or from beside the package in a checkout.

A widget is sent to the front end as one string, which cannot import modules by path, so its imports are inlined.
Saved notebooks store that string, so it has no type annotations or lines of comments, and a style sheet has no layout.
"""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import agentbook
from agentbook.base.errors import ConfigError

_IMPORT = re.compile(r'^import \{[^}]*\} from "\./([\w-]+\.js)";\n', re.MULTILINE)
_EXPORT = re.compile(r"^export (?!default\b)", re.MULTILINE)
# A JSDoc comment on lines of its own, or before a cast. Only the type checker reads them.
_JSDOC = re.compile(r"^ */\*\*(?:(?!\*/).)*\*/\n|/\*\* @type (?:(?!\*/).)*\*/ ", re.MULTILINE | re.DOTALL)
_COMMENT_LINE = re.compile(r"^ *// .*\n", re.MULTILINE)
_CSS_COMMENT = re.compile(r"/\*.*?\*/", re.DOTALL)
# A quoted string, which is kept, or the spaces around punctuation. A space before a colon is part of a selector.
_CSS_LAYOUT = re.compile(r'("[^"]*")| ?([{};,>]) ?|([:(]) | (\))')


@cache
def module(name: str) -> str:
    """Return the source of a style sheet, or of a module such as ``timeline.js`` after the modules that it imports.

    The modules share one scope, so top-level names must be unique and must not be renamed on import.

    Raises:
        ConfigError: a module is missing, or the imports are circular.
    """
    if name.endswith(".css"):
        return _minified_css(_text(name))
    return "\n".join(_with_imports(name, []).values())


def _minified_css(text: str) -> str:
    one_line = " ".join(_CSS_COMMENT.sub("", text).split())
    return _CSS_LAYOUT.sub(r"\1\2\3\4", one_line).replace(";}", "}")


def _with_imports(name: str, importers: list[str]) -> dict[str, str]:
    text = _COMMENT_LINE.sub("", _JSDOC.sub("", _text(name)))
    found: dict[str, str] = {}
    for imported in _IMPORT.findall(text):
        if imported in [*importers, name]:
            raise ConfigError(f"Circular import of front-end modules: {' → '.join([*importers, name, imported])}")
        found |= _with_imports(imported, [*importers, name])
    text = _EXPORT.sub("", _IMPORT.sub("", text))
    if importers:
        text = text.replace("\nexport default ", "\nvoid ")
    return {**found, name: text}


def folder() -> Path:
    package = Path(agentbook.__file__).parent
    packaged = package / "_widgets"
    if packaged.is_dir():
        return packaged
    return package.parent / "widgets"


def _text(name: str) -> str:
    file = folder() / name
    if not file.is_file():
        raise ConfigError(f"The front-end module {name} is missing from this installation. Reinstall agentbook.")
    return file.read_text("utf-8")
