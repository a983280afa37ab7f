"""A run's card as one HTML file, with every reply that the card can ask for. `card_file.js` reads them.

Replies repeat each other: a table has most rows of the previous record's, and a model request has all earlier messages.
So each reply is cut into pieces, and each distinct piece is stored once.
"""

from __future__ import annotations

import gzip
import json
import re
from base64 import b64encode
from collections import defaultdict
from collections.abc import Iterable, Iterator
from hashlib import sha256
from html import escape
from itertools import pairwise
from typing import cast

from pydantic_core import PydanticSerializationError, to_json

from agentbook.base.file_writing import FileKind
from agentbook.durable.runs.run_index import Report, no_report
from agentbook.views import words
from agentbook.views.html import stylesheet
from agentbook.views.messages import Message
from agentbook.views.read_only_card import VIEW_SHEETS, WIDGET_SHEETS, ReadOnlyCard
from agentbook.views.timeline.run_timeline import Timeline
from agentbook.views.timeline.slider import Past, present_pages
from agentbook.views.widget_sources import module

EVERY_RECORD = 750
"""Up to this many records, the slider stops at each. The file lists all rows of a stop's table, on all its pages."""

EXPORTED_PAGE = FileKind("an exported page", r'(?s).*<meta name="generator" content="agentbook">', is_private=True)

_FEWEST_STOPS = 20
_AROUND_TAKEOVER = 5  # records on each side
# Where a reply's JSON is cut. This affects only the file's size.
_CUTS = (b"</tr>", b'<div class=\\"ab-message', b"<img ")
_PICTURE = re.compile(rb";base64,[\w+/=]+")

_Reply = tuple[list[str], Message]
"""A reply, with the keys that `replyKey` in `card_file.js` gives its requests."""

_PAGE = """<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="generator" content="agentbook">
<meta http-equiv="Content-Security-Policy" content="{policy}">
<meta http-equiv="X-DNS-Prefetch-Control" content="off">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{title}</title>
<link rel="icon" href="data:,">
<style>{style}</style>
</head>
<body>
{body}
</body>
</html>
"""
# The run's text is in base64, where it cannot end its element. Only the title is not.
_CARD = """\
<main>Loading the run… If this text stays, download the whole file, and open it in a browser with JavaScript.</main>
<script type="application/octet-stream" id="replies">{replies}</script>
<script type="module">{script}</script>"""
_POLICY = (
    "default-src 'none'; script-src '{}'; style-src 'unsafe-inline'; img-src data:; base-uri 'none'; form-action 'none'"
)


def render(card: ReadOnlyCard, report: Report = no_report) -> bytes:
    """Return the content of the file."""
    script = module("card_file.js")
    digest = b64encode(sha256(script.encode()).digest()).decode()
    page = _PAGE.format(
        policy=_POLICY.format(f"sha256-{digest}"),
        title=escape(words.joined(card.chat.frame.title, card.chat.frame.agent)),
        style=stylesheet(*VIEW_SHEETS) + "".join(map(module, [*WIDGET_SHEETS, "card_file.css"])),
        body=_CARD.format(replies=_packed(_replies(card, report)), script=script),
    )
    return page.encode()


def render_static(title: str, html: str) -> bytes:
    """Return the content of a file that shows a static view, and may run no script."""
    style = module("card_file.css")
    page = _PAGE.format(policy=_POLICY.format("none"), title=escape(title), style=style, body=f"<main>{html}</main>")
    return page.encode()


def _packed(replies: Iterable[_Reply]) -> str:
    """Store each reply as the differences between the indexes of its pieces, which compress better than the indexes."""
    pieces: dict[bytes, int] = defaultdict(lambda: len(pieces))
    steps: dict[str, list[int]] = {}
    for keys, reply in replies:
        indexes = [pieces[piece] for piece in _pieces_of(reply)]
        differences = [index - previous for previous, index in pairwise([0, *indexes])]
        steps |= dict.fromkeys(keys, differences)
    stored = json.dumps({"pieces": [piece.decode() for piece in pieces], "replies": steps}, separators=(",", ":"))
    return b64encode(gzip.compress(stored.encode(), compresslevel=6, mtime=0)).decode()


def _pieces_of(reply: Message) -> list[bytes]:
    """Cut a reply's JSON, which never has a null byte. One pattern for all cuts would be several times slower."""
    try:
        data = to_json(reply)
    except PydanticSerializationError:  # a lone surrogate, which only the slower encoder escapes
        data = json.dumps(reply).encode()
    for cut in _CUTS:
        data = data.replace(cut, cut + b"\0")
    return _PICTURE.sub(b"\\g<0>\0", data).split(b"\0")


def _replies(card: ReadOnlyCard, report: Report) -> Iterator[_Reply]:
    timeline = card.timeline
    past = Past(timeline)
    stops = _stops(timeline, [seq for seq, _ in past.stops])
    total = len(card.panels) + len(stops)
    page = card.answer({"type": "snapshot"})
    yield ["chat"], page
    while page["hidden"]:
        oldest = card.chat.layout[cast("int", page["hidden"])].entry.id
        page = card.answer({"type": "earlier", "before": oldest})
        yield [f"earlier {oldest}"], page
    for done, position in enumerate(card.panels):
        report("Exporting", done, total)
        yield [f"panel {position}"], card.answer({"type": "panel", "position": position})
    yield ["graph"], card.answer({"part": "graph"})
    slider: Message = {"records": len(stops)}
    if len(stops) < len(past.stops):
        slider["caption"] = words.joined(timeline.totals, f"this file's slider stops at {len(stops):,} of them")
    yield from _keyed("now", present_pages(timeline), slider)
    for stop, number in enumerate(stops, 1):
        report("Exporting", len(card.panels) + stop, total)
        yield from _keyed(str(stop), past.pages_at(number), {"record": stop, "records": len(stops)})


def _keyed(stop: str, pages: Iterable[Message], slider: Message) -> Iterator[_Reply]:
    default = [f"table {stop} default"]
    for table in pages:
        yield [*default, f"table {stop} {table['page']}"], table | slider
        default = []


def _stops(timeline: Timeline, seqs: list[int]) -> list[int]:
    """Return the numbers of the slider's records. A long run keeps evenly spaced ones, and those around takeovers."""
    count = len(seqs)
    if count <= EVERY_RECORD:
        return list(range(1, count + 1))
    half = max(EVERY_RECORD**2 // count, _FEWEST_STOPS) // 2
    spaced = [1 + (count - 1) * index // half for index in range(half + 1)]
    claims = [seqs.index(takeover.claim.seq) + 1 for part in timeline.tree() for takeover in part.history.takeovers]
    offsets = sorted(range(-_AROUND_TAKEOVER, _AROUND_TAKEOVER + 1), key=abs)
    around = [claim + offset for offset in offsets for claim in claims if 1 <= claim + offset <= count]
    return sorted({*spaced, *around[:half]})
