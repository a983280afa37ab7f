"""The timeline as static HTML, and the style of every static view.

It is what a reopened notebook, GitHub and nbconvert show: no script, nothing loaded. Everything that a model or a tool
chose is escaped: it is hostile. Without its style it is still a table whose columns are positions and whose rows are
holders; with it, the boxes of a row wrap. A plain round is a list of its calls.

The style is scoped to one class. Colours come from the front end where it has some: JupyterLab and VS Code say on
`body` whether their theme is dark, anything else follows the system.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from html import escape

from agentbook.views.timeline import Head, Timeline
from agentbook.views.timeline_types import Block, Chip, Fence, Row, outer_rows, own, signs
from agentbook.views.words import DECIDED_BY_DECLARATION, KINDS, MARKS, STATES, TERMS, plural

_SHOWN_IN_FULL = 3
_EDGE_ROWS = 10
_MAX_GRIDS = 24
_MAX_COLUMNS = 32
_MAX_LINES = 60
_TERM = re.compile(r"\b(claim|record|commit|fence|position|check)\b|\b(check)(?=ed\b)")

SCOPE = "agentbook-run"

_CLASS = re.compile(r"\bab-[\w-]+")

_LIGHT = (
    "--ab-bg:var(--jp-layout-color0,#fff);--ab-fg:var(--jp-ui-font-color0,#1b1f24);"
    "--ab-dim:color-mix(in srgb,var(--ab-fg) 70%,var(--ab-bg));--ab-line:var(--jp-border-color2,#d7dce2);"
    "--ab-soft:color-mix(in srgb,var(--ab-fg) 5%,var(--ab-bg));"
    "--ab-ran:#0b6e4f;--ab-ran-bg:#e3f4ec;--ab-rep:#2557a7;--ab-rep-bg:#e7eefb;--ab-int:#8f5200;--ab-int-bg:#fff1dc;"
    "--ab-unk:#9a1f4d;--ab-unk-bg:#fde8f0;--ab-fen:#666d76"
)
_DARK = (
    "--ab-bg:var(--jp-layout-color0,#15181c);--ab-fg:var(--jp-ui-font-color0,#e8eaed);"
    "--ab-dim:color-mix(in srgb,var(--ab-fg) 70%,var(--ab-bg));--ab-line:var(--jp-border-color2,#343a42);"
    "--ab-soft:color-mix(in srgb,var(--ab-fg) 8%,var(--ab-bg));"
    "--ab-ran:#5fd3a4;--ab-ran-bg:#173328;--ab-rep:#8db4ff;--ab-rep-bg:#1b2a45;--ab-int:#f2b25c;--ab-int-bg:#3a2a12;"
    "--ab-unk:#ff8fb5;--ab-unk-bg:#3d1a29;--ab-fen:#9aa1aa"
)
_RULES = """
{background:var(--ab-bg);color:var(--ab-fg);border:1px solid var(--ab-line);border-radius:8px;max-width:1180px;
 overflow:hidden;font:13px/1.4 system-ui,-apple-system,"Segoe UI",sans-serif;text-align:left;overflow-wrap:break-word}
 *{box-sizing:border-box}
 abbr[title]{text-decoration:underline dotted;text-decoration-thickness:1px;text-underline-offset:3px;cursor:help}
 .ab-head{display:flex;flex-wrap:wrap;gap:4px 14px;align-items:baseline;padding:9px 14px;background:var(--ab-soft);
 border-bottom:1px solid var(--ab-line)}
 .ab-head>*{min-width:0}
 .ab-head b{font-size:14px}
 .ab-state{font-weight:600;color:var(--ab-ran)}
 .ab-state.ab-tone-busy{color:var(--ab-rep)}
 .ab-state.ab-tone-quiet{color:var(--ab-dim)}
 .ab-state.ab-alarm,.ab-state.ab-tone-bad{color:var(--ab-unk)}
 .ab-state.ab-tone-you{color:var(--ab-int)}
 .ab-push{flex:1}
 .ab-dim,.ab-legend,.ab-words{color:var(--ab-dim)}
 .ab-head:last-child,.ab-turn:last-child{border-bottom:0}
 .ab-title{margin:0 0 4px;font-size:12.5px;font-weight:600;color:var(--ab-dim)}
 .ab-title em,summary em{font-style:normal;color:var(--ab-fg)}
 p.ab-story{margin:0 0 8px;max-width:860px;font-size:13px;line-height:1.45;color:var(--ab-fg)}
 summary{cursor:pointer;font-size:12.5px;color:var(--ab-dim)}
 .ab-argument{margin-top:4px;font:12.5px/1.5 var(--jp-code-font-family,monospace);white-space:pre-wrap;
 overflow-wrap:anywhere;unicode-bidi:isolate;direction:ltr}
 .ab-argument>summary{display:list-item;color:inherit}
 .ab-argument i{color:var(--ab-rep)}
 .ab-argument[open]>summary>span{display:none}
 .ab-argument[open]>summary:after{content:"fold";color:var(--ab-rep)}
 summary:focus-visible{outline:2px solid var(--ab-rep);outline-offset:2px}
 .ab-legend{display:flex;flex-wrap:wrap;gap:3px 16px;padding:6px 14px;font-size:12px;
 border-bottom:1px solid var(--ab-line)}
 .ab-legend i{font-style:normal;font-weight:600;color:var(--ab-fen)}
 .ab-legend i.ab-of-ran,.ab-legend i.ab-of-reran,.ab-legend i.ab-of-recorded{color:var(--ab-ran)}
 .ab-legend i.ab-of-replayed,.ab-legend i.ab-of-running{color:var(--ab-rep)}
 .ab-legend i.ab-of-interrupted{color:var(--ab-int)}
 .ab-legend i.ab-of-unknown,.ab-legend i.ab-of-error,.ab-legend i.ab-of-died,
 .ab-legend i.ab-of-gone{color:var(--ab-unk)}
 .ab-turn{padding:9px 14px 11px;border-bottom:1px solid var(--ab-line);margin:0}
 .ab-lines{margin:6px 0 0;padding:0 0 0 18px;list-style:none;font-size:12px;color:var(--ab-dim)}
 .ab-scroll{overflow-x:auto}
 table.ab-grid,table.ab-grid tbody{display:block;margin:0;border:0;font-size:13px;color:inherit}
 table.ab-grid tbody tr:nth-child(n){display:grid;gap:5px 9px;padding:0;background:none;
 grid-template-columns:repeat(auto-fill,minmax(clamp(170px,30%,230px),1fr))}
 table.ab-grid tr>*{text-align:left;padding:0;border:0;background:none;font-weight:400;max-width:none;min-width:0;
 white-space:normal;line-height:1.35}
 table.ab-grid .ab-who{grid-column:1/-1;border-left:3px solid var(--ab-fen);padding:0 8px;margin-top:4px}
 table.ab-grid .ab-who.ab-live{border-left-color:var(--ab-ran)}
 .ab-who b,.ab-chip b{font-weight:600}
 .ab-who small,.ab-pos{color:var(--ab-dim);font-size:11.5px}
 .ab-chip small{font-size:12px}
 .ab-pos,.ab-where,.ab-grid .ab-chip small{display:block}
 .ab-value,.ab-where{color:var(--ab-fg)}
 .ab-where{font:12px/1.5 ui-monospace,monospace}
 ul.ab-plain{display:flex;flex-wrap:wrap;align-items:flex-start;gap:5px 7px;margin:0;padding:0;list-style:none}
 .ab-plain small{display:inline-block;max-width:100%}
 .ab-turn .ab-chip{border:var(--ab-edge,1.5px solid);border-radius:6px;padding:3px 8px;min-width:0;margin:0}
 .ab-turn .ab-chip.ab-ran,.ab-turn .ab-chip.ab-reran{background:var(--ab-ran-bg);color:var(--ab-ran)}
 .ab-turn .ab-chip.ab-recorded{color:var(--ab-ran)}
 .ab-turn .ab-chip.ab-replayed{color:var(--ab-rep)}
 .ab-turn .ab-chip.ab-interrupted,.ab-turn .ab-chip.ab-waiting{background:var(--ab-int-bg);color:var(--ab-int)}
 .ab-turn .ab-chip.ab-unknown,.ab-turn .ab-chip.ab-error{color:var(--ab-unk);background:var(--ab-unk-bg)}
 .ab-turn .ab-chip.ab-running{color:var(--ab-rep);background:var(--ab-rep-bg)}
 .ab-chip.ab-reran{--ab-edge:3px double}
 .ab-chip.ab-replayed,.ab-chip.ab-unknown{--ab-edge:1.5px dashed}
 .ab-chip.ab-next,.ab-chip.ab-waiting,.ab-chip.ab-unanswered,.ab-chip.ab-fenced{--ab-edge:1.5px dotted;
 color:var(--ab-dim)}
 td.ab-cursor{box-shadow:0 0 0 3px color-mix(in srgb,var(--ab-rep) 40%,transparent)}
 td.ab-first{position:relative}
 td.ab-first:before{content:"";position:absolute;left:-8px;top:13px;border:6px solid transparent;
 border-left-color:currentColor;border-right:0}
 .ab-mark,.ab-more{align-self:center;min-width:0;font-size:12px;color:var(--ab-dim)}
 td.ab-mark.ab-commit{color:var(--ab-ran)}
 .ab-mark.ab-died,.ab-mark.ab-gone,.ab-mark.ab-cut,.ab-mark.ab-failed,.ab-mark.ab-fence-mark{color:var(--ab-unk)}
 td.ab-paused,td.ab-failed,td.ab-fence{grid-column:1/-1}
 table.ab-grid td.ab-fence{color:var(--ab-unk);font-size:12px;padding:9px 0 5px}
 table.ab-grid td.ab-fence.ab-closed{color:var(--ab-dim)}
 .ab-fence>span{display:flex;align-items:center;gap:8px}
 .ab-fence>span:before,.ab-fence>span:after{content:"";border-top:1.5px solid currentColor;flex:1 0 12px;
 opacity:.55}
 .ab-fence>span:before{flex:0 0 12px}
 .ab-turn.ab-heading{background:var(--ab-soft);padding:6px 14px}
 .ab-heading .ab-title{margin:0}
 .ab-words{padding:7px 14px;font-size:12px}
 .ab-words dl{margin:6px 0 0;display:grid;grid-template-columns:max-content 1fr;gap:2px 12px}
 .ab-words dt{font-weight:600;color:var(--ab-fg)}
 .ab-words dt,.ab-words dd{margin:0;padding:0;width:auto;float:none}
"""


_LISTS = """
 table.ab-list{border-collapse:collapse;border:0;margin:0 0 10px;font-size:13px;width:auto;table-layout:auto}
 table.ab-list tbody tr:nth-child(n){background:none}
 table.ab-list tr>*{padding:3px 14px 3px 0;border:0;border-bottom:1px solid var(--ab-line);text-align:right;
 vertical-align:top;font-weight:400;color:var(--ab-fg);white-space:normal;max-width:none;background:none}
 table.ab-list tr>*:first-child,table.ab-list tr>.ab-left{text-align:left}
 .ab-table{container-type:inline-size}
 table.ab-list bdi{display:inline-block;max-width:var(--ab-widest,30cqw);vertical-align:top}
 table.ab-list thead th{color:var(--ab-dim);font-size:12px}
 table.ab-list tfoot tr>*{font-weight:600;border-bottom:0}
"""


def render(timeline: Timeline, *, fold: bool | None = None, head: bool = True) -> str:
    """The timeline as one self-contained HTML fragment.

    Args:
        fold: fold turns without incident; None folds them in a run of more than three turns.
        head: with the line that says how the run stands.
    """
    fold = sum(bool(block.rows) for block in timeline.blocks) > _SHOWN_IN_FULL if fold is None else fold
    top = heading(timeline.head) if head else ""
    shown = "".join([top, *_turns(timeline.blocks, fold), _glossary(timeline.blocks)])
    who = f'<div class="{SCOPE}" role="figure" aria-label="Run {escape(timeline.head.run)}">'
    return f"{who}<style>{stylesheet(of=shown)}</style>{shown}</div>"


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
    terms = f'<details class="ab-words"><summary>what these words mean</summary><dl>{words}</dl></details>'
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
        kind, grid = ("ab-turn", _story(block) + _grid(block)) if block.rows else ("ab-turn ab-heading", "")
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
        summary = f"rounds {first.iteration + 1}–{last.iteration + 1} · <em>{plural(len(blocks), 'round')}</em> {how}"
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
    more = f"<li>… {plural(len(blocks) - 2 * half, 'round')} more …</li>"
    return "".join(
        more if block is None else f"<li>{escape(block.title)} · {escape(block.headline)} · {escape(block.line)}</li>"
        for block in shown
    )


def _story(block: Block) -> str:
    return "" if block.story is None else f'<p class="ab-story">{escape(block.story)}</p>'


def _grid(block: Block) -> str:
    if block.plain:
        return _list(block)
    columns, rows = _shown_columns(len(block.columns)), outer_rows(block, _EDGE_ROWS)
    return f'<table class="ab-grid"><tbody>{"".join(_row(block, row, columns) for row in rows)}</tbody></table>'


def _list(block: Block) -> str:
    """Each call once, as it stands, however often the round was paused."""
    newest = {chip.column: chip for row in block.rows for chip in row.chips if own(chip, row) or row.state == "said"}
    chips = [newest[column] for column in sorted(newest)]
    more = f'<li class="ab-more">… {len(chips) - _MAX_COLUMNS} more …</li>'
    items = [more if at is None else _chip(chips[at]) for at in _shown_columns(len(chips))]
    if (woken := block.rows[0].fence) is not None:
        items.insert(0, f'<li class="ab-mark">{escape(woken.text)}</li>')
    if (mark := block.rows[-1].mark) is not None and mark.remark is not None:
        items.append(f'<li class="ab-mark ab-{mark.kind}">{escape(mark.remark)}</li>')
    return f'<ul class="ab-plain">{"".join(items)}</ul>'


def _shown_columns(count: int) -> list[int | None]:
    """Column indexes, with None where the middle of a long turn is left out."""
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
    return (
        f'<tr><td class="ab-fence{closed}" colspan="{span}"><span><span>{explained(fence.text)}</span></span></td></tr>'
    )


def explained(text: str) -> str:
    """Escaped text in which the first use of each term says what it means."""
    said: set[str] = set()

    def explain(match: re.Match[str]) -> str:
        term = match[1] or match[2]
        if term in said:
            return term
        said.add(term)
        return f'<abbr title="{escape(TERMS[term])}">{term}</abbr>'

    return _TERM.sub(explain, escape(text))


def stylesheet(*, lists: bool = False, more: str = "", of: str | None = None) -> str:
    """The rules, each under the scope.

    Args:
        lists: those of plain tables too.
        more: those of a view of its own, one after the other.
        of: the HTML that they are for: rules that it has no use for are left out. None for all of them.
            A page may hold several such sheets, in any order: a rule that refines another one is the more specific.
    """
    scope = f".{SCOPE}"
    dark_theme = 'body:is([data-jp-theme-light="false"],.vscode-dark,.vscode-high-contrast)'
    light_theme = 'body:is([data-jp-theme-light="true"],.vscode-light)'
    rules = _scoped(_RULES + (_LISTS[1:] if lists else "") + more[1:], of)
    light, dark = (_colours(theme, rules, of) for theme in (_LIGHT, _DARK))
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
    for rule in rules.replace("\n ", "\n").strip().split("}\n"):
        selectors, _, body = rule.partition("{")
        kept = [
            one
            for one in selectors.replace("\n", "").split(",")
            if used is None or used.issuperset(_CLASS.findall(one))
        ]
        if kept:
            under = ",".join(f"div.{SCOPE} {one}" if one else f"div.{SCOPE}" for one in kept)
            found.append(f"{under}{{{body.replace(chr(10), '').removesuffix('}')}}}")
    return "".join(found)
