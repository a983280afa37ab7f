"""`Chat`, and its rendering as the card of its run: as static HTML, as text, and as messages to its widget.

The HTML has no scripts and loads nothing. All text from models, tools and users is escaped.

| from the widget | reply |
|---|---|
| ``{type: "snapshot", id}`` when a view opens | ``{type: "snapshot", id, chat, hidden, drafts}`` |
| ``{type: "earlier", id, before}``: the entries before that one | ``{type: "earlier", id, entries, hidden}`` |
| ``{type: "panel", id, position}`` when a call opens | ``{type: "panel", id, title, tabs}`` |
| a command | ``{type: "done", id}`` once it is stored |
| any request, immediately | ``{type: "heard", id}``; until then, the kernel is busy with a cell |
| any request that fails | ``{type: "error", id, message}`` |

The commands are those of `live_views/chat_actions.py`. A command for a halt carries its ``subject`` and ``since``, so
that a duplicate cannot resolve the next halt. A notebook's card also accepts these, after which all its views get a
snapshot of another run: ``show_try`` with the ``run`` of a try, ``show_newest``, ``show_original``, ``show_fork``,
``update``, and ``run_again`` with the ``position`` of a call whose panel has ``again``. The last two are ignored
unless their ``shown`` is the card's present run.

The reply to ``compare`` has the ``comparison`` with the previous try or a fork's original, as HTML. The reply to
``edit`` has the ``field`` of an entry's value, and the reply to ``fork`` has the fork's ``run``, which the card shows.
The reply to ``export``, which only a notebook accepts, has the ``name`` and the ``text`` of the run's page.

Every view also receives an initial snapshot without an id, and idempotent updates:

- ``{type: "entry", entry}`` replaces or adds an entry, at the place that its ``parent`` and ``after`` name.
- ``head``, ``frame``, ``queue``, ``asks`` and ``box`` replace that part of the chat.
- ``{type: "draft", draft, at}`` replaces a draft's HTML from the UTF-16 offset `at` onwards.
- ``{type: "drafts", ids}`` lists the drafts that remain.
- ``{type: "exporting", text}`` is the progress of a slow ``export``.
- ``{type: "alive"}`` is a heartbeat, sent every few seconds while the run is running.

Messages to and from the other tabs have ``part: "timeline"`` or ``part: "graph"``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from html import escape
from itertools import pairwise

from pydantic import JsonValue

from agentbook.base.differences import common_prefix_length
from agentbook.base.ids import CELL_REQUEST, OPENING
from agentbook.base.notices import printable
from agentbook.durable.runs.status_words import BETWEEN_ANSWERS
from agentbook.views import markdown, model_activity, values, words
from agentbook.views.card import Frame
from agentbook.views.chat.asks import UNSAFE
from agentbook.views.chat.call_panel import Panel
from agentbook.views.chat.layout import PlacedEntry, arrange, exchange_starts
from agentbook.views.chat.left_out import LeftOut
from agentbook.views.chat.types import YOU, Ask, Box, Draft, Entry, InputStatus
from agentbook.views.html import breakable, figure
from agentbook.views.messages import Message, to_json
from agentbook.views.run_head import Head
from agentbook.views.state import line_html, line_text
from agentbook.views.tries import TryFacts
from agentbook.views.untrusted_text import clipped, visible
from agentbook.views.words import plural

_LINE_CHARACTERS = 100
_VALUE_LINES = 6
_NOTHING = '<p class="ab-dim">No messages yet</p>'
_INSIDE = '<div class="ab-inside">'
_MESSAGES = ("person", "agent", "question", "handover")

_SAVED_PANELS = 30
_PANEL_CHARACTERS = 300_000
_TEXT_CHARACTERS = 1_000_000
_PICTURE_CHARACTERS = 3_000_000
_ACTIVITY_CHARACTERS = 1_000_000
_ACTIVITY_OMITTED = '<div class="ab-label">Omitted here: see call.reasoning and call.provider_calls.</div>'
_OMITTED = '<div class="ab-label">Its tables and images are omitted here.</div>'

SHOWN = 200
"""The number of entries in a snapshot, and in each page of earlier entries."""


@dataclass(frozen=True, repr=False)
class Chat:
    """A run as a conversation.

    Attributes:
        rows: the `entries`, and one for each model request.
        finished_at: the sequence of the record that has ended the latest finished exchange; -1 if there is none.
        stopped_at: the sequences of the commits that have ended a stopped answer.
    """

    head: Head
    rows: tuple[Entry, ...]
    queue: tuple[InputStatus, ...] = ()
    asks: tuple[Ask, ...] = ()
    box: Box = field(default_factory=Box)
    frame: Frame = field(default_factory=Frame)
    tries: TryFacts | None = field(default=None, compare=False)
    finished_at: int = field(default=-1, compare=False)
    stopped_at: tuple[int, ...] = field(default=(), compare=False)
    left_out: LeftOut | None = field(default=None, compare=False)

    @property
    def is_asking(self) -> bool:
        """Whether the run cannot continue without the user."""
        return any(ask.blocks for ask in self.asks)

    @cached_property
    def layout(self) -> list[PlacedEntry]:
        """The rows and their counted lines, from top to bottom."""
        return arrange(self.rows, self.finished_at)

    @cached_property
    def exchanges(self) -> dict[str, tuple[Entry, ...]]:
        """The rows from each cell's message up to the next one's, in order, by the message's request id."""
        starts = {OPENING: 0}
        for at in exchange_starts(self.rows):
            request = self.rows[at].request
            if request and request.startswith(CELL_REQUEST):
                starts.setdefault(request, at)
        parts = (self.rows[start:end] for start, end in pairwise([*starts.values(), len(self.rows)]))
        return dict(zip(starts, parts, strict=True))

    @property
    def entries(self) -> tuple[Entry, ...]:
        """The messages, tool calls and steps, and the requests in which a model did more or less than answer.

        Halts that the run has got past, and approvals that were granted unchanged, are only in the timeline.
        """
        shown = (entry for entry in self.rows if entry.kind != "model" or entry.did or entry.unfinished or entry.error)
        # Only a card has a cell above it, so the message that it hides for that reason is still an entry.
        return tuple(entry for entry in shown if not entry.is_hidden or (entry.kind == "person" and not entry.approval))

    def to_json(self) -> Message:
        parts: Message = to_json(self)
        parts["entries"] = parts.pop("rows")
        return parts

    def __str__(self) -> str:
        return render_text(self)

    def __repr__(self) -> str:
        count = len(self.entries)
        noun = "entry" if count == 1 else "entries"
        return f"<chat of {self.head.run}: {count:,} {noun}>"

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        return {"text/html": render_html(self), "text/plain": str(self)}


def render_html(chat: Chat, tabs: Mapping[str, str] | None = None, *, has_cell: bool = True) -> str:
    """Render a chat as a self-contained HTML fragment of bounded size. A long chat omits its earlier calls first.

    Args:
        tabs: the HTML of the card's other tabs, by name. Without scripts, each tab is a section that can be folded.
        has_cell: False if the reader cannot run the card's cell again.
    """
    frame = chat.frame
    advises_rerun = has_cell and tabs is not None and chat.head.word not in BETWEEN_ANSWERS
    shown = _html_top(frame) + _html_news(frame, advises_rerun=advises_rerun)
    sections = {"chat": conversation_html(chat), **(tabs or {})}
    for name, content in sections.items():
        if name == "chat" and frame.tab == "chat":
            shown += content
            continue
        state = " open" if name == frame.tab else ""
        shown += f'<details class="ab-saved-tab"{state}><summary>{name.title()}</summary>{content}</details>'
    sheets = ["chat", "graph", "timeline"] if "timeline" in sections else ["chat", "graph"]
    return figure(f"Run: {frame.title}", shown, *sheets, classes=["agentbook-chat", "ab-card"], role="group")


def _html_top(frame: Frame) -> str:
    top = (
        f'<span class="ab-named"><b><bdi>{escape(frame.title)}</bdi></b> '
        f'<bdi class="ab-dim">{escape(frame.agent)}</bdi></span> '
    )
    if frame.tries:
        top += f'<span class="ab-tries">{frame.tries.position}</span> '
    state = words.joined(frame.state, frame.recorded and words.instant(frame.recorded))
    top += f'<span class="ab-state ab-tone-{frame.tone}">● {escape(state)}</span>'
    return f'<div class="ab-top">{top}</div>'


def _html_news(frame: Frame, *, advises_rerun: bool) -> str:
    sentences: list[str] = []
    if frame.lead:
        sentences.append(f"<b>{escape(frame.lead)}</b>")
    if frame.news:
        sentences.append(escape(frame.news))
    if advises_rerun and frame.ended is None and frame.tone != "ok":
        sentences.append(words.SAVED_BEFORE_END)
    classes = "ab-news" if sentences else "ab-news ab-why"
    if frame.reads and frame.reads.html:
        sentences.append(frame.reads.html)
    if frame.tries and frame.tries.html:
        sentences.append(frame.tries.html)
    if frame.left_out:
        sentences.append(f'<div class="ab-left-out">{escape(frame.left_out)}</div>')
    if not sentences:
        return ""
    return f'<div class="{classes}">{" ".join(sentences)}</div>'


def conversation_html(chat: Chat, *, has_panels: bool = True) -> str:
    """Render the entries and requests of a chat, for a figure that has the sheet ``chat``."""
    saved = _saved_entries(chat)
    entries = [placed.entry for placed in saved if placed.entry.kind not in ("stretch", "figures")]
    hidden = len(chat.rows) - len(entries)
    parts: list[str] = []
    if hidden:
        parts.append(f'<p class="ab-dim ab-earlier">… {hidden:,} earlier calls and messages omitted …</p>')
    parts.append(_html_tree(saved, _html_entries(saved, _saved_panels(entries) if has_panels else {})))
    parts += [_html_input(message) for message in chat.queue if message.unread]
    parts += [_html_ask(ask) for ask in chat.asks]
    effects = chat.frame.tries.effects_html() if chat.frame.tries else ""
    return f'<div class="ab-talk">{"".join(parts) or _NOTHING}</div>{effects}'


def _saved_entries(chat: Chat) -> list[PlacedEntry]:
    """Return what a static copy has room for: the newest page, after the earlier messages without their calls."""
    newest, hidden = _page(chat.layout, len(chat.layout))
    earlier = chat.layout[:hidden]
    messages = [placed for placed in earlier if placed.parent is None and placed.entry.kind in _MESSAGES]
    saved: list[PlacedEntry] = []
    room = _TEXT_CHARACTERS
    for placed in reversed([*messages[-SHOWN:], *newest]):
        room -= len(_html_entry(placed))
        if room < 0:
            break
        saved.append(placed)
    return saved[::-1]


def _page(layout: Sequence[PlacedEntry], end: int) -> tuple[list[PlacedEntry], int]:
    """Return about `SHOWN` entries before `end` and the rows that contain them, and the number of earlier entries."""
    start = max(0, end - SHOWN)
    if start == 0:
        return list(layout[:end]), 0
    above: list[PlacedEntry] = []
    parent = layout[start].parent
    for at in reversed(range(start)):
        if parent is None:
            break
        placed = layout[at]
        if placed.entry.id != parent:
            continue
        parent = placed.parent
        if not above and (at == start - 1 or placed.entry.kind == "stretch"):
            start = at  # include the row just above, and never start inside a counted line
        else:
            above.append(placed)
    return [*reversed(above), *layout[start:end]], start


def _html_tree(layout: Sequence[PlacedEntry], rendered: Sequence[str]) -> str:
    """Join rendered entries, each inside its parent. An entry whose parent is omitted stands at the top."""
    ids = {placed.entry.id for placed in layout}
    inside: dict[str | None, list[str]] = defaultdict(list)
    for placed, shown in zip(reversed(layout), reversed(rendered), strict=True):
        children = "".join(reversed(inside.pop(placed.entry.id, [])))
        parent = placed.parent if placed.parent in ids else None
        inside[parent].append(shown.replace(_INSIDE, _INSIDE + children))
    return "".join(reversed(inside[None]))


def _saved_panels(entries: Sequence[Entry]) -> dict[str, str]:
    """Render the panels of the newest calls, by entry. Without scripts, every tab but the first is a folded section."""
    panels: dict[str, str] = {}
    room = _PANEL_CHARACTERS
    candidates = [(entry.id, entry.panel) for entry in entries if entry.panel and not entry.panel.is_repeated]
    for id_, panel in reversed(candidates[-_SAVED_PANELS:]):
        shown = ""
        for at, tab in enumerate(panel.saved()):
            state = " open" if at == 0 else ""
            shown += f'<details class="ab-section"{state}><summary>{escape(tab.label)}</summary>'
            shown += f'<div class="ab-pane" tabindex="0">{tab.html}</div></details>'
        if shown and len(shown) <= room:
            panels[id_] = f'<div class="ab-panel">{shown}</div>'
            room -= len(shown)
    return panels


def _html_entries(layout: Sequence[PlacedEntry], panels: Mapping[str, str]) -> list[str]:
    """Render entries without their children. If their tables and images exceed the limit, only the newest have them."""
    rendered: list[str] = []
    room = _PICTURE_CHARACTERS
    activity_room = _ACTIVITY_CHARACTERS
    for placed in reversed(layout):
        entry = placed.entry
        pictures = entry.panel.figures if entry.panel else entry.attachments or ""
        if entry.has_figures_below:
            pictures = ""
        tables = entry.panel.tables if entry.panel and entry.kind != "figures" else ""
        is_newest = room == _PICTURE_CHARACTERS  # one picture that a model has drawn may exceed the limit
        room -= len(pictures) + len(tables)
        if (pictures or tables) and room < 0 and not is_newest:
            pictures, tables = "", _OMITTED
        opened = panels.get(entry.id, "")
        if entry.did and entry.panel:
            activity = entry.panel.activity if activity_room > 0 else _ACTIVITY_OMITTED
            activity_room -= len(activity)
            opened = _div("ab-lead", activity) + opened
        rendered.append(_html_entry(placed, pictures, tables, opened))
    return rendered[::-1]


def _html_entry(placed: PlacedEntry, pictures: str = "", tables: str = "", panel: str = "") -> str:
    entry = placed.entry
    if entry.is_hidden:
        return ""
    classes = f"ab-entry ab-{entry.kind}"
    if entry.past:
        classes += " ab-past"
    if entry.kind == "stretch":
        return f'<div class="{classes}">{_html_counted_line(entry)}</div>'
    if entry.kind == "figures":
        caption = f'<bdi class="ab-position">{escape(entry.shown_position)}</bdi> <bdi>{escape(entry.who)}</bdi>'
        return f'<div class="{classes}">{pictures}{tables}{_div("ab-label", caption)}</div>'
    if entry.panel:
        if placed.is_finished:
            classes += " ab-finished"
        if placed.is_folded:
            classes += " ab-hides-calls"
        return f'<div class="{classes}">{_html_call(placed, pictures, tables, panel)}</div>'
    if entry.kind in ("note", "handover"):
        remark = f' <span class="ab-quiet">{escape(entry.remark)}</span>' if entry.remark else ""
        return f'<div class="{classes} ab-{entry.tone}">{escape(words.joined(entry.text, entry.note))}{remark}</div>'
    text = _html_message(entry)
    if placed.decision:
        classes += " ab-settled"
        text = _div("ab-requested", text) + _html_decision(placed.decision)
    if entry.note:
        classes += " ab-steer"
    if entry.is_delegated:
        classes += " ab-delegated"
    text += _div("ab-delivery", escape(entry.note or entry.remark or ""))
    return f'<div class="{classes}">{_html_speaker(entry.who, _byline(entry))}{text}{tables}{pictures}</div>'


def _html_decision(decision: Entry) -> str:
    speaker = _html_speaker(decision.who, _byline(decision))
    return f'<div class="ab-decision">{speaker}{values.lines(decision.text)}</div>'


def _html_counted_line(line: Entry) -> str:
    row = (
        f'<span class="ab-tally">{escape(line.text)}</span> '
        f'<span class="ab-called"><bdi>{escape(line.where)} · {escape(line.who)}</bdi></span> '
        f'<span class="ab-how ab-{line.tone}">{escape(line.note)}</span>'
    )
    return f'<details class="ab-counted"><summary class="ab-called-row">{row}</summary>{_INSIDE}</div></details>'


def _html_call(placed: PlacedEntry, pictures: str, tables: str, panel: str) -> str:
    """Render a call as a line that opens. Until its exchange has finished, a tool's work also stands below it."""
    entry = placed.entry
    lead = entry.panel.lead if entry.panel else ""
    outcome = _html_output(entry) + tables
    changed = line_html(entry.changed) if entry.changed else ""
    is_in_progress = not placed.is_finished and entry.kind == "call"

    offer = ""
    if entry.panel and entry.panel.direct_call:
        offer = entry.panel.direct_call.html(entry.panel.call)
    if is_in_progress:
        opened = _div("ab-lead", lead + offer)
        below = lead + outcome + changed + pictures
    else:
        opened = _div("ab-lead", lead + changed + offer) + _div("ab-outcome", outcome)
        below = pictures
    if entry.panel:
        opened += panel or entry.panel.brief
    row = _html_call_row(placed)
    shown = f'<details class="ab-opens"><summary class="ab-called-row">{row}</summary>{opened}</details>'
    shown += _div("ab-remark", escape(entry.remark or ""))
    shown += _div("ab-inline", below)
    if placed.inside:
        shown += f"{_INSIDE}</div>"
    return shown


def _div(classes: str, html: str) -> str:
    return f'<div class="{classes}">{html}</div>' if html else ""


def _html_output(entry: Entry) -> str:
    shown = ""
    if entry.output:
        shown += f'<pre class="ab-output" tabindex="0">{escape(entry.output)}</pre>'
    if entry.listings and entry.error:
        shown += f'<pre class="ab-output ab-output-error" tabindex="0">{escape(entry.error)}</pre>'
    return shown


def _html_message(entry: Entry) -> str:
    if entry.fields:
        return entry.fields
    if entry.sourced:
        return entry.sourced.html()
    if entry.kind == "agent":
        return f'<div class="ab-md">{markdown.render(entry.text)}</div>'
    return values.lines(entry.text)


def _html_speaker(who: str, by: str | None) -> str:
    classes = "ab-by" if by else "ab-spoken"
    return f'<div class="{classes}"><b><bdi>{escape(by or who)}</bdi>:</b></div>'


def _byline(entry: Entry) -> str | None:
    """Return the visible line above a message. None if its side of the chat already says who speaks."""
    remarks: list[str] = []
    if entry.unfinished:
        remarks.append(entry.unfinished)
    if entry.past:
        remarks.append(words.FROM_FAILED_ATTEMPT)
    is_other_person = entry.kind == "person" and entry.who != YOU
    if remarks or is_other_person or entry.is_delegated:
        return " · ".join([entry.who, *remarks])
    return None


def _html_call_row(placed: PlacedEntry) -> str:
    entry = placed.entry
    is_listed_below = entry.listings and not placed.is_finished  # then the row need not repeat its code and output
    called = f'<bdi class="ab-gist">{breakable(entry.who if is_listed_below else entry.call or "")}</bdi>'
    if entry.returned and not is_listed_below:
        called += f' <bdi class="ab-gist ab-gives">→ {breakable(entry.returned)}</bdi>'
    if entry.did:
        called += f' <bdi class="ab-gist ab-did">{escape(entry.did)}</bdi>'
    if entry.declared == "unsafe":
        called += f" {UNSAFE}"
    if placed.is_folded:
        called += f' <span class="ab-tally">{plural(placed.inside, "call")}</span>'
    row = f'<bdi class="ab-position">{escape(entry.shown_position)}</bdi> <span class="ab-called">{called}</span>'

    marks = (f'<span class="ab-{tone}">{escape(text)}</span>' for text, tone in entry.marks)
    how = words.joined(escape(entry.note), *marks, words.FROM_FAILED_ATTEMPT if entry.past else "")
    if how:
        row += '<span class="ab-spoken"> · </span>'  # for screen readers, and for viewers that strip styles
    meaning = words.ORIGINS[entry.origin or "ran"].meaning
    row += f'<span class="ab-how ab-{entry.tone}" title="{escape(meaning)}">{how}</span>'
    error = entry.error
    if error and entry.listings:  # the whole traceback follows the code
        error = _without_traceback(error) if placed.is_finished else None
    if error:
        row += f' <span class="ab-raised">{escape(error)}</span>'
    return row


def _without_traceback(error: str) -> str:
    """Return the line of an error that names the exception. Its message may have further lines."""
    return next((line for line in error.split("\n") if not line.startswith((" ", "Traceback ("))), "")


def _html_ask(ask: Ask) -> str:
    detail = "".join(values.lines(text) for text in (ask.refusal, ask.detail) if text)
    labels = " · ".join(button.label.removesuffix("…") for button in ask.buttons)
    answers = values.lines(labels) if labels else ""
    title = ask.html or f'<b class="ab-text">{escape(ask.title)}</b>'
    more = ask.difference or ask.body or ""
    return f'<div class="ab-ask ab-ask-{ask.kind}" role="group">{title}{detail}{more}{answers}</div>'


def _html_input(message: InputStatus) -> str:
    delivery = f'<div class="ab-delivery">{escape(message.delivery)}</div>'
    text = values.lines(message.text)
    return f'<div class="ab-entry ab-person ab-said">{_html_speaker(YOU, message.by)}{text}{delivery}</div>'


def render_text(chat: Chat) -> str:
    """Render a chat as text: the newest entries, the pending requests, and the unread messages."""
    head = chat.head
    tries = chat.frame.tries
    position = tries.position if tries else None
    recorded = chat.frame.recorded and words.instant(chat.frame.recorded)
    lines = [words.joined(chat.frame.title, chat.frame.agent, position, head.headline, head.check, recorded)]
    reads = chat.frame.reads.text if chat.frame.reads else ""
    news = " ".join(filter(None, [chat.frame.lead, chat.frame.news, reads]))
    if news:
        lines.append(news)
    if tries:
        lines += tries.lines()
    if chat.frame.left_out:
        lines.append(chat.frame.left_out)
    hidden = len(chat.entries) - SHOWN
    if hidden > 0:
        lines += ["", f"… {plural(hidden, 'earlier message')} …"]
    margins: dict[str | None, str] = {}  # by parent
    for entry in chat.entries:
        margins[entry.id] = margins.get(entry.parent, "") + "    "
    for entry in chat.entries[-SHOWN:]:
        margin = margins.get(entry.parent, "    " if entry.is_delegated else "")
        lines += ["", *(margin + line for line in _text_entry(entry))]
    for ask in chat.asks:
        lines += ["", *_text_ask(ask)]
    if tries:
        lines += tries.effect_lines()
    waiting = [queued for queued in chat.queue if queued.open or queued.state == "refused"]
    if waiting:
        lines += ["", "not read yet:"]
        lines += [
            f"  {queued.mode.replace('_', '-')} “{_one_line(queued.text)}” {queued.sign} {queued.delivery}"
            for queued in waiting
        ]
    return printable("\n".join(line.rstrip() for line in lines))


def _text_entry(entry: Entry) -> Iterator[str]:
    past = f" · {words.FROM_FAILED_ATTEMPT}" if entry.past else ""
    marks = [mark.text for mark in entry.marks]
    match entry.kind:
        case "call":
            title = f"  {entry.shown_position} {entry.who}"
            if entry.declared:
                title += f" {entry.declared}"
            yield words.joined(title, entry.note, *marks) + past
            yield from (f"      {line}" for line in _text_call(entry))
        case "model" if entry.panel:
            yield words.joined(f"  {entry.shown_position} {entry.call}", entry.did, entry.note, *marks) + past
            yield from (f"      {line}" for line in model_activity.lines(entry.panel.call.events[-1].activity))
            if entry.error:
                yield from _text_value("      →", entry.error)
        case "note" | "handover":
            yield f"── {words.joined(entry.text, entry.note)}{past}".replace("\n", "\n    │ ")
            if entry.remark:
                yield f"   {entry.remark}"
        case _:
            yield words.joined(entry.who, entry.where, entry.unfinished) + past
            text = entry.sourced.plain() if entry.sourced else entry.text
            text = "\n".join(filter(None, [text, entry.files]))
            yield from (f"    {line}" for line in text.split("\n"))
            if entry.note:
                yield f"    ✓ {entry.note}"
            if entry.remark:
                yield f"    ({entry.remark})"


def _text_call(entry: Entry) -> Iterator[str]:
    is_sole_listing = bool(entry.listings) and not entry.listings[0][0]
    if is_sole_listing:
        yield from (f"│ {line}" for line in entry.listings[0][1].split("\n"))
    elif entry.arguments not in (None, "null", "{}"):
        yield from _text_value("with", entry.arguments or "", is_whole=bool(entry.listings))
    output = "\n".join(filter(None, [entry.output, entry.error])) if entry.listings else ""
    if output:
        yield from (f"→ {line}" for line in output.split("\n"))
    elif entry.result is not None:
        yield from _text_value("→", entry.result)
    direct = entry.panel.direct_call if entry.panel else None
    if direct and 0 < len(direct.code) <= _LINE_CHARACTERS:
        yield from (f">>> {line}" for line in direct.code.split("\n"))
    if entry.changed:
        yield line_text(entry.changed)
    if entry.remark:
        yield entry.remark


def _text_value(sign: str, text: str, *, is_whole: bool = False) -> Iterator[str]:
    """Yield the lines of a value, aligned after `sign`. Unless `is_whole`, yield only the start of its first lines."""
    lines = text.split("\n")
    if not is_whole:
        more = [f"… {plural(len(lines) - _VALUE_LINES, 'more line')}"] if len(lines) > _VALUE_LINES else []
        lines = [clipped(line, _LINE_CHARACTERS) for line in lines[:_VALUE_LINES]] + more
    yield f"{sign} {lines[0]}"
    yield from (f"{' ' * len(sign)} {line}" for line in lines[1:])


def _text_ask(ask: Ask) -> Iterator[str]:
    if ask.lines:
        yield f"‖ {ask.lines}".replace("\n", "\n  ")
    else:
        yield f"‖ {ask.title}".replace("\n", "\n    │ ")
    if ask.refusal and not ask.lines:
        yield from (f"    {line}" for line in ask.refusal.split("\n"))
    if ask.detail:
        yield from (f"    {line}" for line in ask.detail.split("\n"))
    if ask.do:
        yield from (f"    {line}" for line in ask.do.split("\n"))


def _one_line(text: str) -> str:
    return clipped(" ".join(text.split()), _LINE_CHARACTERS)


def snapshot(chat: Chat, drafts: Sequence[Draft], request: str | None = None) -> Message:
    """Return a snapshot with the newest entries, for the view that sent `request` or for all views."""
    page, hidden = _page(chat.layout, len(chat.layout))
    newest: Message = {**replace(chat, rows=()).to_json(), "entries": _entries_to_send(page)}
    request_id: Message = {} if request is None else {"id": request}
    return {
        "type": "snapshot",
        **request_id,
        "chat": newest,
        "hidden": hidden,
        "drafts": [to_json(draft) for draft in drafts],
    }


def _entries_to_send(layout: Sequence[PlacedEntry]) -> list[JsonValue]:
    sent: list[JsonValue] = []
    for placed, shown in zip(layout, _html_entries(layout, {}), strict=True):
        entry = placed.entry
        place = {"id": entry.id, "parent": placed.parent, "after": placed.after}
        opens = entry.is_follow_up
        position = None if entry.panel and entry.panel.is_repeated else entry.position  # by which a row loads its panel
        sent.append({**place, "kind": entry.kind, "position": position, "opens": opens, "html": shown})
    return sent


def earlier(chat: Chat, before: str, request: str) -> Message:
    ids = [placed.entry.id for placed in chat.layout]
    page, hidden = _page(chat.layout, ids.index(before) if before in ids else 0)
    return {"type": "earlier", "id": request, "entries": _entries_to_send(page), "hidden": hidden}


def panel(opened: Panel, request: str) -> Message:
    """Return the tabs of a call's panel. Rendering them may take a while, so call this in a thread."""
    call = opened.call
    title = call.position if call.position == call.name else f"{call.position} {call.name}"
    tabs: JsonValue = [[*tab] for tab in opened.live()]
    return {"type": "panel", "id": request, "title": visible(title, 200), "tabs": tabs}


def done(request: str) -> Message:
    return {"type": "done", "id": request}


def changes(old: Chat, new: Chat) -> list[Message]:
    """Return the update messages that turn `old` into `new`."""
    known = {placed.entry.id: placed for placed in old.layout}
    changed = [placed for placed in new.layout if known.get(placed.entry.id) != placed]
    removed = known.keys() - {placed.entry.id for placed in new.layout}  # by a new try of a block
    if removed or len(changed) > SHOWN:  # a takeover changes the origin of every step of a workflow
        return [snapshot(new, ())]
    found: list[Message] = [{"type": "entry", "entry": entry} for entry in _entries_to_send(changed)]
    for part in ("head", "frame", "queue", "asks", "box"):
        if getattr(old, part) != getattr(new, part):
            found.append({"type": part, part: to_json(getattr(new, part))})
    return found


def drafted(old: Sequence[Draft], new: Sequence[Draft]) -> list[Message]:
    """Return the widget messages that update the streaming responses from `old` to `new`."""
    known = {draft.id: draft for draft in old}
    found: list[Message] = []
    for draft in new:
        before = known.get(draft.id)
        if before == draft:
            continue
        shown = before.text if before is not None else ""
        kept = shown[: common_prefix_length(shown, draft.text)]
        # JavaScript counts UTF-16 code units.
        at = len(kept.encode("utf-16-le", "surrogatepass")) // 2
        found.append({"type": "draft", "draft": to_json(replace(draft, text=draft.text[len(kept) :])), "at": at})
    if known.keys() - {draft.id for draft in new}:
        found.append({"type": "drafts", "ids": [draft.id for draft in new]})
    return found
