"""The frame and the style sheet of all static views.

A reopened notebook, GitHub and nbconvert show this HTML, so it has no scripts and loads nothing. Text from models and
tools is untrusted and always escaped, and every view passes through `guarded`.

The rules in `widgets/view_*.css` are scoped to one class. Their colors come from `palette.py`.
"""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Sequence
from functools import cache
from html import escape
from itertools import chain

from agentbook.base.notices import NO_TYPESETTING
from agentbook.views.palette import color_rules
from agentbook.views.untrusted_text import prose
from agentbook.views.widget_sources import module

SCOPE = "agentbook-run"

_CLASS = re.compile(r"\bab-[\w-]+")
_LONG_TOKEN = re.compile(r"\S{25,}")
_BETWEEN_WORDS = re.compile(r"(?<=[(=/])|(?<=[.,:])(?=[^\W\d])")


def breakable(text: str) -> str:
    """Escape text, and let a line end between the words of a long token, such as ``refund_order(customer_id=42)``."""
    parts: list[str] = []
    start = 0
    for token in _LONG_TOKEN.finditer(text):
        for gap in _BETWEEN_WORDS.finditer(text, token.start() + 1, token.end()):
            parts.append(text[start : gap.start()])
            start = gap.start()
    return "<wbr>".join(map(escape, [*parts, text[start:]]))


def guarded(shown: str, *classes: str, attributes: str = "") -> str:
    """Wrap the HTML of a view in the element that keeps MathJax out, and escape its direction overrides.

    Notebooks hand every HTML output to MathJax. It would read the text between two dollar signs as TeX, in which a
    percent sign hides the rest, such as the amount of a payment.
    """
    html = f'<div class="{" ".join([*classes, *NO_TYPESETTING])}"{attributes}>{shown}</div>'
    return prose(html, len(html))


def figure(label: str, shown: str, *sheets: str, classes: Sequence[str] = (), role: str = "figure") -> str:
    """Frame the HTML `shown`, with the rules that it uses from the base sheet and from `sheets`."""
    style = stylesheet(*sheets, of=shown)
    attributes = f' role="{role}" aria-label="{escape(label)}"'
    # JupyterLab labels a folded output with the first line of its source.
    return " \n" + guarded(f"<style>{style}</style>{shown}", SCOPE, *classes, attributes=attributes)


def drawing(svg: str, label: str, description: str, *, min_width: int = 0) -> str:
    """Return an SVG document with light colors as an image that follows the theme. It needs the sheet ``graph``.

    Sanitizers would remove inline SVG, as JupyterLab's does in a notebook that it does not trust yet.
    """
    source = "data:image/svg+xml;base64," + b64encode(svg.encode()).decode()
    image = f'<img src="{source}" alt="{escape(description)}" style="min-width:{min_width}px">'
    return f'<div class="ab-drawing" role="group" aria-label="{escape(label)}" tabindex="0">{image}</div>'


def css(name: str) -> str:
    """Return the minified text of ``widgets/view_{name}.css``."""
    return module(f"view_{name}.css")


def stylesheet(*more: str, of: str | None = None) -> str:
    """Return the scoped CSS rules.

    Args:
        more: the names of additional sheets, as for `css`.
        of: the HTML to be styled; rules that it does not use are omitted. A page may hold several such subsets in any
            order, so a rule that overrides another must be more specific.
    """
    rules = _scoped(("base", *more), of)
    if "timeline" in more:
        rules += css("timeline_narrow")
    if "lists" in more:
        rules += css("narrow")
    return color_rules(f".{SCOPE}", None if of is None else rules) + rules


def _scoped(sheets: Sequence[str], of: str | None) -> str:
    used = None if of is None else set(_CLASS.findall(of))
    found: list[str] = []
    for selectors, body in chain.from_iterable(map(_rules, sheets)):
        kept = [selector for selector, classes in selectors if used is None or classes <= used]
        if kept:
            found.append(",".join(kept) + body)
    return "".join(found)


@cache
def _rules(sheet: str) -> list[tuple[list[tuple[str, set[str]]], str]]:
    """Return the rules of a sheet: their scoped selectors, each with the classes that it names, and their bodies."""
    return [
        ([(_scoped_selector(selector), set(_CLASS.findall(selector))) for selector in selectors.split(",")], body)
        for selectors, body in re.findall(r"(.+?)(\{.*?\})", css(sheet))
    ]


def _scoped_selector(selector: str) -> str:
    if selector == "&":
        return f"div.{SCOPE}"
    return f"div.{SCOPE} {selector}"
