"""Renders untrusted Markdown. Embedded HTML is shown as text, and no external resource is loaded."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from html import escape

from markdown_it import MarkdownIt
from markdown_it.token import Token
from pydantic_core import from_json

from agentbook.views.untrusted_text import prose

_ADDRESS = re.compile("https?://|mailto:", re.IGNORECASE)
_SITE = re.compile("https?:/+(?P<user>[^/?#]*@)?(?P<host>[^/?#]*)|mailto:(?P<mailbox>[^?]*)", re.IGNORECASE)


class _Parser(MarkdownIt):
    def validateLink(self, url: str) -> bool:  # noqa: N802 - the library's name
        return _ADDRESS.match(url) is not None


# Images are disabled, because an image URL could exfiltrate what the model has read. Nesting is limited as in
# CommonMark mode, because each level costs another pass over a string of brackets.
_parser = _Parser("js-default", {"html": False, "breaks": True, "maxNesting": 20}).disable("image")


@lru_cache(maxsize=512)
def render(text: str) -> str:
    """Render Markdown, which may be incomplete, as HTML. A JSON object or array is shown verbatim."""
    if _is_json(text):
        return f"<pre>{escape(text)}</pre>"
    # Small models open a code block before a tool call, which leaves the block empty.
    tokens = [token for token in _parser.parse(text) if token.type != "fence" or token.content.strip()]
    for token in tokens:
        _fit(token)
    html: str = _parser.renderer.render(tokens, _parser.options, {})
    html = html.replace("<table>", '<div class="ab-md-table"><table>').replace("</table>", "</table></div>")
    # A character entity may have encoded a direction mark.
    return prose(html, len(html))


def _with_sites(tokens: list[Token]) -> Iterator[Token]:
    """Show the site after each link, unless the text is the address: any other text could pose as another site."""
    address = text = ""
    for token in tokens:
        yield token
        if token.type == "link_open":
            address, text = str(token.attrs["href"]), ""
        text += token.content
        if token.type == "link_close" and (site := _SITE.match(address)):
            name = site["host"] or site["mailbox"] or ""
            if text != name and (text != address or site["user"]):
                yield Token("text", "", 0, content=f" ({name})")


def _fit(token: Token) -> None:
    if token.type == "inline":
        token.children = list(_with_sites(token.children or []))
    elif token.type in ("heading_open", "heading_close"):
        token.tag = "p"  # a heading would appear in the notebook's table of contents
        token.attrs = {"class": "ab-md-heading"} if token.nesting > 0 else {}
    elif token.type == "fence":
        token.info = ""  # front ends render some languages, such as Mermaid
    elif style := token.attrs.pop("style", None):
        token.attrs["class"] = f"ab-md-{str(style).removeprefix('text-align:')}"


def _is_json(text: str) -> bool:
    try:
        return isinstance(from_json(text), dict | list)
    except ValueError:
        return False
