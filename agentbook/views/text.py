"""The timeline as plain text, for a terminal and for ``text/plain``."""

from __future__ import annotations

from collections.abc import Iterator

from rich.cells import cell_len, chop_cells

from agentbook.notices import printable
from agentbook.views.timeline_types import Block, Row, TimelineData, outer_rows, signs
from agentbook.views.untrusted_text import is_whole
from agentbook.views.words import KINDS, MARKS, STATES, joined, plural

WIDTH = 100
_NAME = 26
_WHERE = 6
_EDGE = 20
_EDGE_TURNS = 100


def render(timeline: TimelineData, *, width: int = WIDTH, commands: bool = False) -> str:
    """Render a timeline as text of at most `width` columns. In a long run, an uneventful turn takes one line.

    With `commands`, show the shell command that answers each open question.
    """
    head = timeline.head
    names = joined(head.run, head.agent, head.headline, head.check)
    lines = [*_wrapped(names, "", width), joined(head.detail, head.journal)]
    fold = not is_whole() and sum(bool(block.rows) for block in timeline.blocks) > 3
    hidden = 0 if is_whole() else len(timeline.blocks) - 2 * _EDGE_TURNS
    incidents = {block.id for block in [block for block in timeline.blocks if not block.quiet][-_EDGE_TURNS:]}
    skipped = 0
    for at, block in enumerate(timeline.blocks):
        if _EDGE_TURNS <= at < _EDGE_TURNS + hidden and block.id not in incidents:
            skipped += 1
            continue
        if skipped:
            lines.append(f"… {plural(skipped, 'more turn')} …")
            skipped = 0
        if fold and block.quiet and block is not timeline.blocks[-1]:
            lines += _wrapped(f"{block.title} · {block.line or block.headline}", "", width)
        else:
            lines += ["", *_block(block, width)]
            if commands:
                lines += [f"  To answer: {chip.command}" for row in block.rows for chip in row.chips if chip.command]
    return printable("\n".join(line.rstrip() for line in lines))


def legend(timeline: TimelineData) -> str:
    used = signs(timeline.blocks)
    known = (STATES | MARKS).items()
    return "\n".join(f"{word.sign} {word.word}: {word.meaning}" for sign, word in known if sign in used)


def _block(block: Block, width: int) -> Iterator[str]:
    yield from _wrapped(f"{block.title} · {block.headline}", "", width)
    if block.story is not None:
        yield from _wrapped(block.story, "  ", width)
    for row in block.rows if is_whole() else outer_rows(block, _EDGE):
        if row.fence is not None:
            yield from _wrapped(f"── {row.fence.text}", "     ", width, first="  ")
        yield from _row(block, row, width)


def _row(block: Block, row: Row, width: int) -> Iterator[str]:
    yield from _wrapped(f"{row.holder} · {row.note}", "    ", width, first="  ")
    hidden = 0 if is_whole() else len(row.chips) - 2 * _EDGE
    for at, chip in enumerate(row.chips):
        if hidden > 0 and _EDGE <= at < _EDGE + hidden:
            if at == _EDGE:
                yield f"        … {plural(hidden, 'more call')} …"
            continue
        where = block.columns[chip.column].position
        name = _padded(KINDS.get(chip.kind, "") + chip.name, _NAME)
        left = f"    {'' if where is None else where:>{_WHERE - 4}}  {name} {chip.declared or '':<7}"
        yield from _wrapped(f"{STATES[chip.state].sign} {chip.note}", " " * (cell_len(left) + 2), width, first=left)
        if chip.where is not None:
            yield from _wrapped(chip.where, " " * (_WHERE + 4), width)
    if row.mark is not None:
        yield from _wrapped(row.mark.text, " " * (_WHERE + 4), width, first=" " * (_WHERE + 2))


def _wrapped(text: str, indent: str, width: int, *, first: str | None = None) -> list[str]:
    """Wrap text to `width` terminal columns. `textwrap` counts characters, which may be two columns wide."""
    if "\n" in text:
        head, *rest = text.split("\n")
        following = (line for part in rest for line in _wrapped(part, indent, width))
        return [*_wrapped(head, indent, width, first=first), *following]
    line = indent if first is None else first
    room, empty, lines = max(width, cell_len(line) + 24), True, list[str]()
    for word in text.split():
        while True:
            space = 0 if empty else 1
            if cell_len(line) + space + cell_len(word) <= room:
                line, empty = line + " " * space + word, False
                break
            if not empty:
                lines.append(line)
                line, empty = indent, True
                continue
            fits = max(1, len(chop_cells(word, room - cell_len(line))[0]))
            lines.append(line + word[:fits])
            line, word = indent, word[fits:]
    return [*lines, line]


def _padded(text: str, width: int) -> str:
    if cell_len(text) <= width or is_whole():
        return text + " " * (width - cell_len(text))
    while cell_len(text) >= width:
        text = text[:-1]
    return text + "…" + " " * (width - 1 - cell_len(text))
