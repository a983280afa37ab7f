"""The timeline as static HTML, and the style sheet of all static views.

A reopened notebook, GitHub and nbconvert show this HTML, so it has no scripts and loads nothing. Text from models and
tools is untrusted and always escaped. Without styles it is still a readable table of holders and positions.

The rules in `widgets/view_*.css` are scoped to one class. The theme follows JupyterLab and VS Code, which declare
theirs on `body`, and otherwise the system.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from functools import cache
from html import escape

from agentbook.views.timeline_types import Block, Chip, Fence, Head, Row, TimelineData, outer_rows, own, signs
from agentbook.views.widget_sources import module
from agentbook.views.words import DECIDED_BY_DECLARATION, KINDS, MARKS, STATES, TERMS, plural

_SHOWN_IN_FULL = 3
_EDGE_ROWS = 10
_MAX_GRIDS = 24
_MAX_COLUMNS = 32
_MAX_LINES = 60
_TERM = re.compile(r"\b(claim|record|commit|fence|position|check)\b|\b(check)(?=ed\b)")

SCOPE = "agentbook-run"

_CLASS = re.compile(r"\bab-[\w-]+")


def render(timeline: TimelineData, *, fold: bool | None = None, head: bool = True) -> str:
    """Render a timeline as a self-contained HTML fragment.

    Args:
        fold: whether to collapse uneventful turns. By default they are collapsed in runs of more than three turns.
        head: whether to include the status line.
    """
    fold = sum(bool(block.rows) for block in timeline.blocks) > _SHOWN_IN_FULL if fold is None else fold
    top = heading(timeline.head) if head else ""
    shown = "".join([top, *_turns(timeline.blocks, fold), _glossary(timeline.blocks)])
    return figure(f"Run {timeline.head.run}", shown)


def figure(label: str, shown: str, *sheets: str) -> str:
    """Wrap the HTML `shown` with the rules that it uses, from the base sheet and from `sheets`."""
    style = stylesheet(*sheets, of=shown)
    return f'<div class="{SCOPE}" role="figure" aria-label="{escape(label)}"><style>{style}</style>{shown}</div>'


def heading(head: Head) -> str:
    agent = "" if head.agent is None else f'<span class="ab-dim"><bdi>{escape(head.agent)}</bdi></span> '
    check = f" · {escape(head.check)}" if head.check else ""
    return (
        f'<div class="ab-head"><b><bdi>{escape(head.title or head.run)}</bdi></b> {agent}'
        f'<span class="ab-state ab-tone-{head.tone}">● {explained(head.headline)}{check}</span>'
        f'<span class="ab-push"></span> <span class="ab-dim">{explained(head.detail)}</span></div>'
    )


def legend(used: Collection[str]) -> str:
    items = "".join(
        f'<span title="{escape(word.meaning)}"><i class="ab-of-{state}">{word.sign}</i> {word.word}</span> '
        for state, word in (STATES | MARKS).items()
        if state in used
    )
    return f'<div class="ab-legend">{items}</div>' if items else ""


def _glossary(blocks: Sequence[Block]) -> str:
    if all(block.plain for block in blocks):
        return ""
    words = "".join(f"<dt>{term}</dt><dd>{escape(meaning)}</dd>" for term, meaning in TERMS.items())
    terms = f'<details class="ab-words"><summary>Glossary</summary><dl>{words}</dl></details>'
    return legend(signs(blocks)) + terms


def _turns(blocks: Sequence[Block], fold: bool) -> Iterator[str]:
    grids = [block for block in blocks if block.rows and not (fold and block.quiet)]
    kept = {block.id for block in [*grids[-_MAX_GRIDS:], *blocks[-1:]]}
    folded: list[Block] = []
    for block in blocks:
        if block.id not in kept:
            folded.append(block)
            continue
        yield from _folded(folded)
        folded.clear()
        title = f"{escape(block.title)} · <em>{explained(block.headline)}</em>"
        story = "" if block.story is None else f'<p class="ab-story">{escape(block.story)}</p>'
        kind, grid = ("ab-turn", story + _grid(block)) if block.rows else ("ab-turn ab-heading", "")
        yield f'<section class="{kind}"><div class="ab-title">{title}</div>{grid}</section>'
    yield from _folded(folded)


def _folded(blocks: Sequence[Block]) -> Iterator[str]:
    if not blocks:
        return
    first, last = blocks[0], blocks[-1]
    if len(blocks) == 1:
        summary = f"{escape(first.title)} · <em>{escape(first.headline)}</em> · {escape(first.line)}"
    else:
        quiet = all(block.quiet for block in blocks)
        how = "without incident" if quiet else "folded; the newest incidents are shown"
        summary = f"turns {first.iteration + 1}–{last.iteration + 1} · <em>{plural(len(blocks), 'turn')}</em> {how}"
    if len(blocks) <= _SHOWN_IN_FULL:
        body = "".join(
            (f'<p class="ab-title">{escape(b.title)}</p>' if len(blocks) > 1 else "") + _grid(b) for b in blocks
        )
    else:
        body = f'<ol class="ab-lines">{_lines(blocks)}</ol>'
    yield f'<details class="ab-turn"><summary>{summary}</summary>{body}</details>'


def _lines(blocks: Sequence[Block]) -> str:
    half = _MAX_LINES // 2
    shown = blocks if len(blocks) <= _MAX_LINES else [*blocks[:half], None, *blocks[-half:]]
    more = f"<li>… {plural(len(blocks) - 2 * half, 'turn')} more …</li>"
    return "".join(
        more if block is None else f"<li>{escape(block.title)} · {escape(block.headline)} · {escape(block.line)}</li>"
        for block in shown
    )


def _grid(block: Block) -> str:
    if block.plain:
        return _list(block)
    columns, rows = _shown_columns(len(block.columns)), outer_rows(block, _EDGE_ROWS)
    return f'<table class="ab-grid"><tbody>{"".join(_row(block, row, columns) for row in rows)}</tbody></table>'


def _list(block: Block) -> str:
    """List each call once, in its latest state, however often the turn was paused."""
    newest = {
        chip.column: chip for row in block.rows for chip in row.chips if own(chip, row) or row.state == "operator"
    }
    chips = [newest[column] for column in sorted(newest)]
    more = f'<li class="ab-more">… {len(chips) - _MAX_COLUMNS} more …</li>'
    items = [more if at is None else _chip(chips[at]) for at in _shown_columns(len(chips))]
    if (woken := block.rows[0].fence) is not None:
        items.insert(0, f'<li class="ab-mark">{escape(woken.text)}</li>')
    if (mark := block.rows[-1].mark) is not None and mark.remark is not None:
        items.append(f'<li class="ab-mark ab-{mark.kind}">{escape(mark.remark)}</li>')
    return f'<ul class="ab-plain">{"".join(items)}</ul>'


def _shown_columns(count: int) -> list[int | None]:
    """Return the column indexes to show, with None for the omitted middle of a long turn."""
    if count <= _MAX_COLUMNS:
        return list(range(count))
    half = _MAX_COLUMNS // 2
    return [*range(half), None, *range(count - half, count)]


def _row(block: Block, row: Row, columns: Sequence[int | None]) -> str:
    fence = "" if row.fence is None else _fence(row.fence, len(columns) + 2)
    live = " ab-live" if row.state == "live" else ""
    who = f"<b><bdi>{escape(row.holder)}</bdi></b> <small>{explained(row.note)}</small>"
    return f'{fence}<tr><th class="ab-who{live}" scope="row">{who}</th>{"".join(_cells(block, row, columns))}</tr>'


def _cells(block: Block, row: Row, columns: Sequence[int | None]) -> Iterator[str]:
    chips = {chip.column: chip for chip in row.chips}
    end = max(chips, default=-1)
    for at, column in enumerate(columns):
        if column is None:
            hidden = (columns[at - 1] or 0, columns[at + 1] or 0)
            inside = sum(hidden[0] < chip.column < hidden[1] for chip in row.chips)
            yield f'<td class="ab-more">{f"… {inside} more …" if inside else ""}</td>'
        elif column > end:
            yield _mark(row, len(columns) + 1 - at)
            return
        else:
            yield _chip(chips[column], block.columns[column].label) if column in chips else "<td></td>"
    yield _mark(row, 1)


def _mark(row: Row, span: int) -> str:
    if row.mark is None:
        return ""
    kind = "fence-mark" if row.mark.kind == "fenced" else row.mark.kind
    return f'<td class="ab-mark ab-{kind}" colspan="{span}">{explained(row.mark.text)}</td>'


def _chip(chip: Chip, place: str | None = None) -> str:
    word = STATES[chip.state]
    tag, label = ("li", "") if place is None else ("td", f'<span class="ab-pos">{explained(place)}</span> ')
    values = (chip.call or "").removeprefix(chip.name) + (f" → {chip.result}" if chip.result else "")
    declared = f" · {chip.declared}" if chip.declared and chip.state in DECIDED_BY_DECLARATION else ""
    where = f' <span class="ab-where">{escape(chip.where)}</span>' if chip.where else ""
    cursor = (" ab-cursor" if chip.cursor else "") + (" ab-first" if chip.live else "")
    record = "" if chip.seq is None else f"Record {chip.seq}. "
    key = "" if chip.key is None else f" Key: {chip.key}"
    return (
        f'<{tag} class="ab-chip ab-{chip.state}{cursor}" title="{escape(record + word.meaning + key)}">{label}'
        f'{KINDS.get(chip.kind, "")}<b><bdi>{escape(chip.name)}</bdi></b><wbr><bdi class="ab-value">{escape(values)}'
        f"</bdi>{declared} <small>{word.sign} {escape(chip.note)}</small>{where}</{tag}>"
    )


def _fence(fence: Fence, span: int) -> str:
    closed = " ab-closed" if fence.closed else ""
    text = f"<span><span>{explained(fence.text)}</span></span>"
    return f'<tr><td class="ab-fence{closed}" colspan="{span}">{text}</td></tr>'


def explained(text: str) -> str:
    """Escape text, and add a tooltip to the first use of each glossary term."""
    seen: set[str] = set()

    def explain(match: re.Match[str]) -> str:
        term = match[1] or match[2]
        if term in seen:
            return term
        seen.add(term)
        return f'<abbr title="{escape(TERMS[term])}">{term}</abbr>'

    return _TERM.sub(explain, escape(text))


@cache
def css(name: str) -> str:
    """Return the text of ``widgets/view_{name}.css`` without comments, and with each rule on one line."""
    return re.sub(r"(?s)/\*.*?\*/|\n +", "", module(f"view_{name}.css"))


def stylesheet(*more: str, of: str | None = None) -> str:
    """Return the scoped CSS rules.

    Args:
        more: the names of additional sheets, as for `css`.
        of: the HTML to be styled; rules that it does not use are omitted. A page may hold several such subsets in any
            order, so a rule that overrides another must be more specific.
    """
    scope = f".{SCOPE}"
    dark_theme = 'body:is([data-jp-theme-light="false"],.vscode-dark,.vscode-high-contrast)'
    light_theme = 'body:is([data-jp-theme-light="true"],.vscode-light)'
    rules = _scoped("".join(map(css, ("base", *more))), of)
    light, dark = (_colours(theme, rules, of) for theme in re.findall(r"\{(.*)\}", css("colours")))
    return (
        f"{scope}{{{light}}}"
        f"@media (prefers-color-scheme:dark){{:root:not(:has({light_theme})) {scope}{{{dark}}}}}"
        f"{dark_theme} {scope}{{{dark}}}{rules}"
    )


def _colours(theme: str, rules: str, of: str | None) -> str:
    return ";".join(one for one in theme.split(";") if of is None or f"var({one.partition(':')[0]})" in rules)


def _scoped(rules: str, of: str | None) -> str:
    used = None if of is None else set(_CLASS.findall(of))
    found: list[str] = []
    for selectors, body in re.findall(r"(.+?)(\{.*\})", rules):
        kept = [one for one in selectors.split(",") if used is None or used.issuperset(_CLASS.findall(one))]
        if kept:
            found.append(",".join(f"div.{SCOPE}" if one == "&" else f"div.{SCOPE} {one}" for one in kept) + body)
    return "".join(found)
