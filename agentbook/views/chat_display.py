"""`Chat`, and its rendering as the card of its run: as static HTML, as text, and as messages to its widget.

The HTML has no scripts and loads nothing. All text from models, tools and users is escaped.

| from the widget | reply |
|---|---|
| ``{type: "snapshot", id}`` when a view opens | ``{type: "snapshot", id, chat, hidden, drafts, words}`` |
| ``{type: "earlier", id, before}``: the entries before that one | ``{type: "earlier", id, entries, hidden}`` |
| ``{type: "panel", id, entry}`` when a call opens | ``{type: "panel", id, tabs}``: names, labels and HTML |
| a command | ``{type: "done", id}`` once it is stored |
| any request, immediately | ``{type: "heard", id}``; until then, the kernel is busy with a cell |
| any request that fails | ``{type: "error", id, message}`` |

The commands are those of `live/chat_actions.py`. A command for a halt carries its ``subject`` and ``since``, so that a
duplicate cannot resolve the next halt. A cell's card also accepts ``new_run``, and ``show_try`` and ``cancel_try`` with
the ``run`` of one of the cell's tries. All its views then get a snapshot. The reply to ``compare_try`` has the
``comparison`` of that run with the card's, as HTML. The reply to ``edit`` has the ``field`` of an entry's value, and
the reply to ``fork`` has the fork's ``run``. The card then shows that fork, until ``show_original``.

Every view also receives an initial snapshot without an id, and idempotent updates:

- ``{type: "entry", entry}`` replaces or adds an entry.
- ``head``, ``frame``, ``queue``, ``asks`` and ``box`` replace that part of the chat.
- ``{type: "draft", draft, at}`` replaces a draft's HTML from the UTF-16 offset `at` onwards.
- ``{type: "drafts", ids}`` lists the drafts that remain.
- ``{type: "alive"}`` is a heartbeat, sent every few seconds while the run is running.

Messages to and from the embedded timeline (`views/timeline.py`) have ``part: "timeline"``.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from html import escape
from os.path import commonprefix

from agentbook.notices import printable
from agentbook.views import html, markdown, words
from agentbook.views.card import Frame
from agentbook.views.cell_changes import CellFacts
from agentbook.views.chat_types import YOU, Ask, Box, Draft, Entry, InputStatus
from agentbook.views.html import SCOPE, stylesheet
from agentbook.views.tables import approval
from agentbook.views.timeline import Message, Timeline, error
from agentbook.views.timeline_types import Head, kept, to_json
from agentbook.views.untrusted_text import clipped
from agentbook.views.words import STATES, plural, vocabulary

_INLINE = 100
_NOTHING = '<p class="ab-dim">No messages yet</p>'
_NOT_SAVED = '<div class="ab-label">Display the run in a live notebook to see this.</div>'

_SAVED_PANELS = 30
_SAVED_CHARACTERS = 3_000_000

SHOWN = 200
"""The number of entries in a snapshot, and in each page of earlier entries."""


@dataclass(frozen=True, slots=True, repr=False)
class Chat:
    """A run as a conversation. `rows` has the `entries`, and one for each model request."""

    head: Head
    rows: tuple[Entry, ...]
    queue: tuple[InputStatus, ...] = ()
    asks: tuple[Ask, ...] = ()
    box: Box = field(default_factory=Box)
    frame: Frame = field(default_factory=Frame)

    @property
    def entries(self) -> tuple[Entry, ...]:
        """The messages, tool calls and steps."""
        return tuple(entry for entry in self.rows if entry.kind != "model")

    def to_json(self) -> Message:
        return {"entries" if name == "rows" else name: part for name, part in to_json(self).items()}

    def __str__(self) -> str:
        return render_text(self)

    def __repr__(self) -> str:
        count = len(self.entries)
        return f"<chat of {self.head.run}: {count:,} {'entry' if count == 1 else 'entries'}>"

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        return {"text/html": render_html(self), "text/plain": str(self)}


def render_html(chat: Chat, timeline: Timeline | None = None) -> str:
    """Render a chat as a self-contained HTML fragment, with `timeline` collapsed below it.

    A long chat keeps all its messages, but only the newest calls.
    """
    frame = chat.frame
    entries = [entry for entry in chat.rows[:-SHOWN] if entry.kind not in ("call", "model", "note")]
    entries += chat.rows[-SHOWN:]
    hidden = len(chat.rows) - len(entries)
    panels = _saved_panels(entries)
    talk = [
        f'<p class="ab-dim ab-earlier">… {plural(hidden, "earlier call")} omitted …</p>' if hidden else "",
        *(_html_entry(entry, panels.get(entry.id)) for entry in entries if not entry.asked),
        *(_html_input(message) for message in chat.queue if message.unread),
        *map(_html_ask, chat.asks),
    ]
    saved = words.SAVED_BEFORE_END if timeline is not None and frame.ended is None and frame.tone != "ok" else ""
    news = " ".join(filter(None, (frame.lead and f"<b>{escape(frame.lead)}</b>", escape(frame.news), saved)))
    cell = frame.cell or CellFacts()
    shown = (
        f'<div class="ab-top"><b><bdi>{escape(frame.title)}</bdi></b> '
        + (cell.position and f'<span class="ab-tries">{cell.position}</span> ')
        + f'<span class="ab-state ab-tone-{frame.tone}">● {escape(frame.state)}</span></div>{cell.html()}'
        + (news and f'<div class="ab-news">{news}</div>')
        + f'<div class="ab-talk">{"".join(talk) or _NOTHING}</div>'
    )
    style = stylesheet("chat", of=f"{shown} ab-foot")
    if timeline is not None:
        below = f"<summary>{escape(frame.summary)}</summary>{html.render(timeline, head=False)}"
        shown += f'<details class="ab-foot"{" open" if frame.unfolded else ""}>{below}</details>'
    # Stop MathJax from reading the text between two dollar amounts as a formula.
    kind = f"{SCOPE} agentbook-chat ab-card tex2jax_ignore mathjax_ignore"
    label = f"Run: {escape(frame.title)}"
    return f'<div class="{kind}" role="group" aria-label="{label}"><style>{style}</style>{shown}</div>'


def _saved_panels(entries: Sequence[Entry]) -> dict[str, str]:
    """Render the panels of the newest calls, by entry. Without scripts, every tab but the first is a folded section."""
    panels: dict[str, str] = {}
    room = _SAVED_CHARACTERS
    for id_, panel in [(entry.id, entry.panel) for entry in entries if entry.panel][: -_SAVED_PANELS - 1 : -1]:
        shown = "".join(
            f'<details class="ab-section"{" open" * (not at)}><summary>{escape(tab.label)}</summary>'
            f'<div class="ab-pane">{tab.html}</div></details>'
            for at, tab in enumerate(panel.saved())
        )
        if shown and len(shown) <= room:
            panels[id_], room = f'<div class="ab-panel">{shown}</div>', room - len(shown)
    return panels


def _html_entry(entry: Entry, panel: str | None) -> str:
    kind = f"ab-entry ab-{entry.kind}{' ab-past' if entry.past else ''}"
    if entry.kind in ("call", "model"):
        inside = f"<summary>{_called(entry)}</summary>{panel or ''.join(_details(entry)) or _NOT_SAVED}"
        return f'<details class="{kind} ab-opens"{" open" * entry.opens}>{inside}</details>'
    if entry.kind == "note":
        return f'<div class="{kind} ab-is-{entry.state}">{_sign(entry)}{escape(entry.text)}</div>'
    text = f'<div class="ab-md">{markdown.render(entry.text)}</div>' if entry.kind == "agent" else _lines(entry.text)
    return f'<div class="{kind}">{_speaker(entry.who, _by(entry))}{text}{entry.attachments or ""}</div>'


def _lines(text: str) -> str:
    """Render text with explicit line breaks, which survive where styles are stripped."""
    return f'<div class="ab-text">{"<br>".join(escape(text).splitlines())}</div>'


def _speaker(who: str, by: str | None) -> str:
    return f'<div class="{"ab-by" if by else "ab-spoken"}"><b><bdi>{escape(by or who)}</bdi>:</b></div>'


def _by(entry: Entry) -> str | None:
    more = ["truncated"] * entry.id.endswith(".cut") + [words.FROM_FAILED_ATTEMPT] * entry.past
    return " · ".join([entry.who, *more]) if more or (entry.kind == "person" and entry.who != YOU) else None


def _how(entry: Entry) -> str:
    if entry.state == "ran":
        how = "ran" if entry.ms is None else words.duration(entry.ms)
    elif entry.state == "replayed":
        how = "not repeated" + ("" if entry.ms is None or entry.error else f" · {words.duration(entry.ms)}")
    elif entry.state == "error" and entry.error and entry.note.startswith("failed"):
        how = f"{_sign(entry)}failed"
    else:
        how = _sign(entry) + entry.note
    how = f"printed {plural(entry.printed, 'line')} · {how}" if entry.printed else how
    return f"{how} · {words.FROM_FAILED_ATTEMPT}" if entry.past else how


def _called(entry: Entry) -> str:
    title = "" if entry.state is None else f' title="{escape(STATES[entry.state].meaning)}"'
    raised = f' <span class="ab-raised">{escape(entry.error)}</span>' if entry.error else ""
    return (
        f'<bdi class="ab-called">{escape(entry.call or entry.who)}</bdi><span class="ab-spoken"> · </span>'
        f'<span class="ab-how ab-is-{entry.state}"{title}>{escape(_how(entry))}</span>{raised}'
    )


def _details(entry: Entry) -> Iterator[str]:
    for label, text in (("Arguments", entry.arguments), ("Result", entry.result)):
        if text is not None:
            yield f'<div class="ab-label">{label}</div><pre>{escape(text)}</pre>'


def _sign(entry: Entry) -> str:
    return f"{STATES[entry.state].sign} " if entry.state is not None else ""


def _html_ask(ask: Ask) -> str:
    choices = " · ".join(label for label, _ in ask.choices)
    more = "".join(map(_lines, filter(None, (ask.detail, choices))))
    has_rows = ask.kind in ("approval", "mismatch")
    title = approval(ask.title) if has_rows else f'<b class="ab-text">{escape(ask.title)}</b>'
    return f'<div class="ab-ask ab-ask-{ask.kind}" role="group">{title}{more}</div>'


def _html_input(message: InputStatus) -> str:
    delivery = f'<div class="ab-delivery">{escape(message.delivery)}</div>'
    return f'<div class="ab-entry ab-person ab-said">{_speaker(YOU, message.by)}{_lines(message.text)}{delivery}</div>'


def render_text(chat: Chat) -> str:
    """Render a chat as text: the newest entries, the pending requests, and the unread messages."""
    head, cell = chat.head, chat.frame.cell or CellFacts()
    lines = [words.joined(chat.frame.title, head.agent, cell.position, head.headline, head.check)]
    lines += cell.lines()
    lines += filter(None, [f"{chat.frame.lead} {chat.frame.news}".strip()])
    hidden = len(chat.entries) - SHOWN
    if hidden > 0:
        lines += ["", f"… {plural(hidden, 'earlier message')} …"]
    for entry in chat.entries[-SHOWN:]:
        lines += [] if entry.asked and (entry.state == "error" or entry.kind == "model") else ["", *_text_entry(entry)]
    for ask in chat.asks:
        lines += ["", *_text_ask(ask)]
    waiting = [queued for queued in chat.queue if queued.open or queued.state == "refused"]
    if waiting:
        lines += ["", "not read yet:"]
        lines += [
            f"  {queued.mode.replace('_', '-')} “{_one_line(queued.text)}” {queued.sign} {queued.delivery}"
            for queued in waiting
        ]
    return printable("\n".join(line.rstrip() for line in lines))


def _text_entry(entry: Entry) -> Iterator[str]:
    sign = _sign(entry)
    past = f" · {words.FROM_FAILED_ATTEMPT}" if entry.past else ""
    match entry.kind:
        case "call":
            declared = f" {entry.declared}" if entry.declared else ""
            yield f"  {entry.who}{declared} · {sign}{entry.note}{past}"
            if entry.arguments not in (None, "null", "{}"):
                yield f"      with {_one_line(entry.arguments or '')}"
            if entry.result is not None:
                yield f"      → {_one_line(entry.result)}"
        case "note":
            yield f"── {sign}{entry.text}{past}".replace("\n", "\n    │ ")
        case _:
            yield words.joined(entry.who, entry.where) + past
            yield from (f"    {line}" for line in entry.text.split("\n"))
            if entry.note:
                yield f"    ✓ {entry.note}"


def _text_ask(ask: Ask) -> Iterator[str]:
    yield f"‖ {ask.title}".replace("\n", "\n    │ ")
    if ask.detail:
        yield from (f"    {line}" for line in ask.detail.split("\n"))
    if ask.do:
        yield f"    {ask.do}"


def _one_line(text: str) -> str:
    return clipped(" ".join(text.split()), _INLINE)


def snapshot(chat: Chat, drafts: Sequence[Draft], request: str | None = None) -> Message:
    """Return a snapshot with the newest entries, for the view that sent `request` or for all views."""
    newest: Message = {**replace(chat, rows=()).to_json(), "entries": [*map(_sent, chat.rows[-SHOWN:])]}
    asked: Message = {} if request is None else {"id": request}
    return {
        "type": "snapshot", **asked, "chat": newest, "hidden": max(0, len(chat.rows) - SHOWN),
        "drafts": [to_json(draft) for draft in drafts], "words": vocabulary(),
    }  # fmt: skip


def _sent(entry: Entry) -> Message:
    more = {
        "html": entry.kind == "agent" and markdown.render(entry.text),
        "how": entry.kind in ("call", "model") and _how(entry),
        "by": _by(entry),
        "forks": entry.kind == "person" and not entry.where.endswith("approval"),
    }
    return to_json(entry) | {name: value for name, value in more.items() if value}


def earlier(chat: Chat, before: str, request: str) -> Message:
    ids = [entry.id for entry in chat.rows]
    end = ids.index(before) if before in ids else 0
    hidden = max(0, end - SHOWN)
    return {"type": "earlier", "id": request, "entries": [*map(_sent, chat.rows[hidden:end])], "hidden": hidden}


def panel(chat: Chat, entry: str, request: str) -> Message:
    """Return the tabs of a call's panel. Rendering them may take a while, so call this in a thread."""
    found = next((row.panel for row in reversed(chat.rows) if row.id == entry), None)
    if found is None:
        return error(request, "This call is not in the run.")
    return {"type": "panel", "id": request, "tabs": [[*tab] for tab in found.live()]}


def done(request: str) -> Message:
    return {"type": "done", "id": request}


def changes(old: Chat, new: Chat) -> list[Message]:
    """Return the update messages that turn `old` into `new`."""
    same = kept(old.rows, new.rows)
    known = {entry.id: entry for entry in old.rows[same:]}
    found: list[Message] = [
        {"type": "entry", "entry": _sent(entry)} for entry in new.rows[same:] if known.get(entry.id) != entry
    ]
    for part in ("head", "frame", "queue", "asks", "box"):
        if getattr(old, part) != getattr(new, part):
            found.append({"type": part, part: to_json(getattr(new, part))})
    return found


def drafted(old: Sequence[Draft], new: Sequence[Draft]) -> list[Message]:
    """Return the widget messages that update the streaming responses from `old` to `new`."""
    known, found = {draft.id: draft for draft in old}, list[Message]()
    for draft in new:
        before = known.get(draft.id)
        if before == draft:
            continue
        shown = before.text if before is not None and before.where == draft.where else ""
        kept = commonprefix([shown, draft.text])  # noqa: RUF071 - these are not paths
        # JavaScript counts UTF-16 code units.
        at = len(kept.encode("utf-16-le", "surrogatepass")) // 2
        found.append({"type": "draft", "draft": to_json(replace(draft, text=draft.text[len(kept) :])), "at": at})
    if known.keys() - {draft.id for draft in new}:
        found.append({"type": "drafts", "ids": [draft.id for draft in new]})
    return found
