"""What a model wrote, as HTML. It is hostile: its own HTML is shown as text, and nothing is loaded from anywhere."""

from __future__ import annotations

import re
from functools import lru_cache
from html import escape

from markdown_it import MarkdownIt
from markdown_it.token import Token
from pydantic_core import from_json

from agentbook.views.untrusted_text import prose

_ADDRESS = re.compile("https?://|mailto:", re.IGNORECASE)


class _Parser(MarkdownIt):
    def validateLink(self, url: str) -> bool:  # noqa: N802 - the library's name
        return _ADDRESS.match(url) is not None


# An image stays a link: its address could carry off what the model has read.
# Each level of nesting is one more pass over a text of brackets: so no more than in CommonMark mode.
_parser = _Parser("js-default", {"html": False, "breaks": True, "maxNesting": 20}).disable("image")


@lru_cache(maxsize=512)
def render(text: str) -> str:
    """Return Markdown as HTML; a JSON object or array as it is written. The text may end anywhere."""
    if _is_json(text):
        return f"<pre>{escape(text)}</pre>"
    tokens = _parser.parse(text)
    for token in tokens:
        _fit(token)
    html: str = _parser.renderer.render(tokens, _parser.options, {})
    html = html.replace("<table>", '<div class="ab-md-table"><table>').replace("</table>", "</table></div>")
    # An entity may have spelled a direction mark.
    return prose(html, len(html))


def _fit(token: Token) -> None:
    if token.type in ("heading_open", "heading_close"):
        token.tag = "p"  # a heading would stand in the notebook's table of contents
        token.attrs = {"class": "ab-md-heading"} if token.nesting > 0 else {}
    elif token.type == "fence":
        token.info = ""  # front ends draw some languages
    elif style := token.attrs.pop("style", None):
        token.attrs["class"] = f"ab-md-{str(style).removeprefix('text-align:')}"


def _is_json(text: str) -> bool:
    try:
        return isinstance(from_json(text), dict | list)
    except ValueError:
        return False
