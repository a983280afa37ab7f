"""Truncates and sanitizes text from models, tools and users for display.

Control characters could move a terminal's cursor, and direction marks could reverse the surrounding text. Use `visible`
for names and other single lines, and `prose` for multi-line text. Neither escapes HTML.
"""

from __future__ import annotations

import re
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar

from agentbook.base.notices import ESCAPES, printable

_LABEL = 80
_whole: ContextVar[bool] = ContextVar("whole", default=False)
_KEPT_IN_PROSE = "\u061c\u200e\u200f\u2028\u2029"
"""The marks that Arabic and Hebrew need, and line separators. They affect only one paragraph."""
_ESCAPED_IN_PROSE = re.compile(f"[{''.join(chr(code) for code in ESCAPES if chr(code) not in _KEPT_IN_PROSE)}]")
PROSE = 20_000


@contextmanager
def whole() -> Generator[None]:
    """Disable the truncation of text in all views that are built and rendered inside this ``with`` block."""
    token = _whole.set(True)
    try:
        yield
    finally:
        _whole.reset(token)


def is_whole() -> bool:
    return _whole.get()


def sentence(text: str, limit: int) -> str:
    """Like `visible`, but truncate at the end. Inside `whole`, keep all lines and mark each continuation."""
    if is_whole():
        return "\n│ ".join(visible(line) for line in text.split("\n") if line.strip()) or visible(text)
    if len(text) > limit:
        text = f"{text[: limit - 1].rstrip()}…"
    return visible(text, limit)


def clipped(text: str, limit: int) -> str:
    """Truncate text to `limit` characters, with an ellipsis. This escapes nothing, and also applies inside `whole`."""
    if len(text) <= limit:
        return text
    return f"{text[: limit - 1]}…"


def gist(text: str, limit: int) -> str:
    """Return the first line of a halt's cause. The other lines hold advice and details."""
    if not is_whole():
        text = text.partition("\n")[0]
    return sentence(text, limit)


def visible(text: str, limit: int = _LABEL) -> str:
    """Return untrusted text on one line, with control characters, direction marks and lone surrogates escaped.

    Long text keeps its start and its end, where names tend to differ. Empty text becomes ``(empty)``.
    """
    if not text:
        return "(empty)"
    if len(text) > limit and not is_whole():
        tail = limit // 3
        text = f"{text[: limit - tail - 1]}…{text[-tail:]}"
    shown = printable(text).replace("\n", "\\n").replace("\t", "\\t").strip()
    return shown or "(blank)"


def prose(text: str, limit: int = PROSE) -> str:
    """Return untrusted multi-line text with control characters escaped, and a note if it was truncated."""
    shown = _ESCAPED_IN_PROSE.sub(lambda found: printable(found[0]), text[:limit])
    shown = shown.encode("utf-8", "backslashreplace").decode()
    if len(text) > limit:
        shown += f"… truncated: {len(text):,} characters in total"
    return shown
