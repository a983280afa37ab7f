"""Renders untrusted Markdown. Embedded HTML is shown as text, and no external resource is loaded.

Formulas become MathML, which browsers typeset. A notebook's MathJax never gets them: TeX can define macros, links and
styles for the whole page.
"""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Iterator
from functools import lru_cache
from html import escape, unescape
from itertools import pairwise
from xml.etree.ElementTree import Element

from markdown_it import MarkdownIt
from markdown_it.rules_block import StateBlock
from markdown_it.rules_inline import StateInline
from markdown_it.token import Token
from pydantic import JsonValue

from agentbook.views import values
from agentbook.views.highlighting import highlighted
from agentbook.views.untrusted_text import prose

_WIDE = '<div class="ab-md-table" tabindex="0">'
_EXCERPT = 2000  # characters that are parsed for an excerpt
_ADDRESS = re.compile("https?://|mailto:", re.IGNORECASE)
_SITE = re.compile("https?:/+(?P<user>[^/?#]*@)?(?P<host>[^/?#]*)|mailto:(?P<mailbox>[^?]*)", re.IGNORECASE)

_DISPLAYED = re.compile(r"\$\$([^$]{1,1000})\$\$|\\\[((?:(?!\\\[).){1,1000}?)\\\]", re.DOTALL)
# Thai, Chinese, Japanese and Korean put no space between a word and a formula.
_UNSPACED = r"[\u0e01-\u0e4f\u3001-\u9fff\uac00-\ud7af\uff01-\uff0f\uff1a-\uff1f]"
# As in Pandoc, dollars must touch their formula, and no digit may follow. So "$5 and $6" are prices.
_OPENING = rf"(?:(?<!\w)\$|(?<={_UNSPACED})\$(?!{_UNSPACED}))(?![\s,.)])"
_CLOSING = rf"(?<![\s(*/-])(?:\$(?!\w)|(?<!{_UNSPACED})\$(?={_UNSPACED}))"
_INLINE = re.compile(_OPENING + r"([^$`\n]{1,300})" + _CLOSING + r"|\\\((.{1,300}?)\\\)")
_DEFINITION = re.compile(r"\\(def|newcommand|newenvironment|DeclareMathOperator)")  # macros can expand exponentially
_COMMENT = re.compile(r"(?<!\\)(\\\\)*%")  # it would hide the rest of its line
_MISREAD = re.compile(r"\\tag|\\\\\[|&#|&\w+;")  # a label, a row's height or an entity would become a factor
_COMMAND = re.compile(r"\\(begin|end)\s*\{\w+\*?\}(\s*\{[lcr ]+\})?|\\[a-zA-Z]+|\\.")
_MATH_TAGS = re.compile("m(frac|i|n|o|over|root|sqrt|sub|subsup|sup|table|td|text|tr|under|underover)")
_MATH_ATTRIBUTES = ("accent", "linethickness", "stretchy")
_OPERANDS = {"mfrac": 2, "mroot": 2, "msub": 2, "msup": 2, "mover": 2, "munder": 2, "msubsup": 3, "munderover": 3}

_LITERAL = re.compile(r"_+|(?<=[\w)/])\*+(?=[\w(/])", re.ASCII)  # as in __init__.py, a*b*c and src/**/a
_CLEAR_MARKS = ("**", "`", "```", "##", "###")
_CLEAR_TYPES = ("link_open", "table_open")
_INDENTED = re.compile(r"\n(  |\t)")


def _inline_formula(state: StateInline, silent: bool) -> bool:
    found = _DISPLAYED.match(state.src, state.pos, state.posMax) or _INLINE.match(state.src, state.pos, state.posMax)
    if found is None:
        return False
    if not silent:
        token = state.push("html_inline", "", 0)
        token.content = _formula(found[1] or found[2], "inline")
        token.meta["source"] = found[0]
    state.pos = found.end()
    return True


def _block_formula(state: StateBlock, line: int, end: int, silent: bool) -> bool:
    found = _DISPLAYED.match(state.src, state.bMarks[line] + state.tShift[line], state.eMarks[end - 1])
    if found is None:
        return False
    last = line + found[0].count("\n")
    if state.src[found.end() : state.eMarks[last]].strip():
        return False
    if not silent:
        tex = state.getLines(line, last + 1, state.blkIndent, keepLastLF=False).strip()[2:-2]
        token = state.push("html_block", "", 0)
        token.content = f"{_WIDE}{_formula(tex, 'block')}</div>"
        token.meta["source"] = found[0]
        state.line = last + 1
    return True


@lru_cache(maxsize=512)
def _formula(tex: str, display: str) -> str:
    from latex2mathml.converter import convert_to_element  # lazy: it reads its table of symbols

    source = f"<code>{escape(tex)}</code>"
    if _DEFINITION.search(tex) or _COMMENT.search(tex) or _MISREAD.search(tex):
        return source
    try:
        formula = convert_to_element(tex.replace("{aligned}", "{align*}"), display=display)[0]
        typeset = _mathml(formula)
    except Exception:  # noqa: BLE001 - the library's errors have no common base
        return source
    omitted = _symbols(_COMMAND.sub("", tex)) - _symbols(unescape("".join(formula.itertext())))
    if omitted or not all(map(_keeps_meaning, formula.iter())):
        return source
    # Where a sanitizer removes MathML's tags, the annotation shows what the remaining symbols mean.
    annotation = f"<annotation> ({escape(tex)})</annotation>"
    return f'<math display="{display}"><semantics>{typeset}{annotation}</semantics></math>'


def _symbols(text: str) -> Counter[str]:
    return Counter(filter(str.isalnum, unicodedata.normalize("NFKD", text)))


def _keeps_meaning(element: Element) -> bool:
    """Return whether `_mathml` can show an element as TeX does. It cannot hide, strike out or overlay anything."""
    if "\\" in (element.text or ""):  # a command that the library does not know
        return False
    if element.get("linebreak") or element.get("mathvariant") in ("double-struck", "fraktur", "script"):
        return False
    if element.tag in _OPERANDS:  # with another number of them, a browser puts all on one line
        return len(element) == _OPERANDS[element.tag]
    is_frame = element.get("notation") == "box" or element.get("width", "").startswith("+")
    return is_frame or element.tag in ("mrow", "mspace", "mstyle") or bool(_MATH_TAGS.fullmatch(element.tag))


def _mathml(element: Element) -> str:
    """Serialize a formula. The library's own serializer escapes no text, and keeps links and styles."""
    if element.tag == "mspace":
        return "<mrow></mrow>" if element.get("width", "").startswith("negative") else "<mtext>&nbsp;</mtext>"
    tag = element.tag if _MATH_TAGS.fullmatch(element.tag) else "mrow"
    attributes = "".join(f' {name}="{escape(value)}"' for name, value in element.items() if name in _MATH_ATTRIBUTES)
    content = escape(unescape(element.text or "")) + "".join(map(_mathml, element))
    return f"<{tag}{attributes}>{content}</{tag}>"


def _literal_marks(state: StateInline, silent: bool) -> bool:
    found = _LITERAL.match(state.src, state.pos, state.posMax)
    if found is None:
        return False
    if not silent:
        state.pending += found[0]
    state.pos = found.end()
    return True


class _Parser(MarkdownIt):
    def validateLink(self, url: str) -> bool:  # noqa: N802 - the library's name
        return _ADDRESS.match(url) is not None


def _new_parser() -> MarkdownIt:
    # Images are disabled, because an image URL could exfiltrate what the model has read. Nesting is limited as in
    # CommonMark mode, because each level costs another pass over a string of brackets.
    parser = _Parser("js-default", {"html": False, "breaks": True, "maxNesting": 20}).disable("image")
    parser.inline.ruler.before("escape", "formula", _inline_formula)
    parser.block.ruler.before("fence", "formula", _block_formula, {"alt": ["paragraph"]})
    return parser


_parser = _new_parser()
# A field may hold data, from which these rules would drop characters, as from C:\.cache, &lt; and "> 5 mm".
_field_parser = _new_parser().disable(["escape", "entity", "blockquote", "code", "lheading", "reference"])
_field_parser.inline.ruler.before("emphasis", "literal", _literal_marks)
_excerpt_parser = _Parser("js-default", {"maxNesting": 20})  # it leaves formulas as they are written


@lru_cache(maxsize=512)
def render(text: str) -> str:
    """Render Markdown, which may be incomplete, as HTML. A JSON object or array is shown as fields."""
    structure = values.structure_in(text)
    if structure is not None:
        return render_typed(structure, values.LIVE)
    # Small models open a code block before a tool call, which leaves the block empty.
    return _html([token for token in _parser.parse(text) if token.type != "fence" or token.content.strip()])


def render_typed(answer: JsonValue, limits: values.DisplayLimits) -> str:
    """Render a serialized answer that has fields or items. Only its strings that are clearly Markdown are formatted."""
    return values.answer(answer, limits, _render_field)


def _render_field(text: str) -> str | None:
    tokens = _parse_field(text)
    for token in tokens:
        if token.type == "list_item_open" and token.info:
            token.attrs["value"] = token.info  # a browser would number the items itself
    return _html(tokens) if tokens else None


def _parse_field(text: str) -> list[Token]:
    """Parse a string of a typed answer. Return no tokens unless it has a mark that data seldom has.

    A single line has no blocks, so that "# of days" is no heading.
    """
    tokens = _field_parser.parse(text) if "\n" in text.strip() else _field_parser.parseInline(text)
    bullets = [token.markup for token in tokens if token.type == "list_item_open"]
    is_diff = "+" in bullets
    is_code = any(_INDENTED.search(token.content) for token in tokens if token.type == "inline")
    if is_diff or is_code:
        return []
    nested = [child for token in tokens for child in token.children or ()]
    has_mark = any(token.markup in _CLEAR_MARKS or token.type in _CLEAR_TYPES for token in tokens + nested)
    return tokens if has_mark or len(bullets) > 1 else []


def _html(tokens: list[Token]) -> str:
    for token in tokens:
        _fit(token)
    _keep_dates_whole(tokens)
    html: str = _parser.renderer.render(tokens, _parser.options, {})
    html = html.replace("<table>", f"{_WIDE}<table>").replace("</table>", "</table></div>")
    # A character entity may have encoded a direction mark.
    return prose(html, len(html))


def excerpt(text: str) -> str:
    """Return the beginning of a Markdown text without its marks. The result is not escaped."""
    if values.structure_in(text) is not None:
        return text
    return _words(_excerpt_parser.parse(text[:_EXCERPT])) or text


@lru_cache(maxsize=20_000)  # the filter of a batch reads every cell
def field_excerpt(text: str) -> str:
    """Return a short string of a typed answer without the marks that `render_typed` would format."""
    return _words(_parse_field(text)) or text


def _words(tokens: list[Token]) -> str:
    blocks: list[str] = []
    for token in tokens:
        if token.type == "list_item_open" and token.info:  # the number may be the answer
            blocks.append(token.info + token.markup)
        blocks.append("".join(_unmarked(token.children)) if token.children else token.meta.get("source", token.content))
    return " ".join(" ".join(blocks).split())


def _unmarked(tokens: list[Token]) -> Iterator[str]:
    """Yield the text of inline tokens. Emphasis that opens inside a word keeps its marks: ``2*3*4`` is not 234."""
    closing: list[str] = []
    text = ""
    for token in tokens:
        if token.type in ("em_open", "strong_open"):
            text = token.markup if text[-1:].isalnum() else ""
            closing.append(text)
        elif token.type in ("em_close", "strong_close"):
            text = closing.pop()
        else:
            text = " " if token.tag == "br" else token.meta.get("source", token.content)
        yield text


def _with_sites(tokens: list[Token]) -> Iterator[Token]:
    """Show the site after each link, unless the text is the address: any other text could pose as another site."""
    address = text = ""
    for token in tokens:
        yield token
        if token.type == "link_open":
            address = str(token.attrs["href"])
            text = ""
        text += token.content
        if token.type != "link_close":
            continue
        site = _SITE.match(address)
        if site:
            name = site["host"] or site["mailbox"] or ""
            if text != name and (text != address or site["user"]):
                yield Token("text", "", 0, content=f" ({name})")


def _fit(token: Token) -> None:
    if token.type == "inline":
        token.children = list(_with_sites(token.children or []))
    elif token.type in ("heading_open", "heading_close"):
        level = token.tag[1]
        token.tag = "p"  # a heading would appear in the notebook's table of contents
        if token.nesting > 0:
            token.attrs = {"class": f"ab-md-heading ab-md-h{level}", "role": "heading", "aria-level": level}
    elif token.type in ("fence", "code_block"):
        # The language is not put in the HTML, because front ends render some, such as Mermaid.
        language = token.info.strip().partition(" ")[0]
        token.type = "html_block"
        token.content = highlighted(token.content.removesuffix("\n"), language)
    elif "style" in token.attrs:
        style = token.attrs.pop("style")
        token.attrs["class"] = f"ab-md-{str(style).removeprefix('text-align:')}"


def _keep_dates_whole(tokens: list[Token]) -> None:
    """Keep a cell such as ``2015-11-14`` on one line. A browser would break it at its hyphens to narrow the column."""
    for cell, inline in pairwise(tokens):
        if cell.type == "td_open" and "-" in inline.content and " " not in inline.content:
            cell.attrJoin("class", "ab-md-whole")
