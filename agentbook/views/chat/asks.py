"""The HTML of the requests that are about a call: an approval, an unknown outcome, and a refused call.

The first element is the title. The arguments follow in their exact form, because the user decides on them.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache
from html import escape
from itertools import islice

from pydantic import JsonValue

from agentbook.base.notices import printable
from agentbook.base.value_lines import escape_invisible, lines_of
from agentbook.durable.journal.approval_reasons import reason_text
from agentbook.durable.journal.approval_requests import approval_id, arguments_of, by_name
from agentbook.durable.journal.records import Question
from agentbook.durable.runs.pending_items import EarlierVersion, Waiting
from agentbook.history.positions import without_approval
from agentbook.history.run_history import History
from agentbook.views import values
from agentbook.views.chat.types import Ask
from agentbook.views.reads import with_code
from agentbook.views.tries import changes_between
from agentbook.views.untrusted_text import clipped, prose, visible

UNSAFE = '<span class="ab-unsafe" title="After a crash, this call is not started again.">unsafe</span>'
_IN_TURN = re.compile(r"(\A|/)\d+\.\d")
_COMPARED = 100_000  # characters of an argument
_LINE = 2_000
_LINES = 100
_BODY = 8_000
_TITLE = '<div class="ab-asked">'


def approval(item: Waiting, *, has_difference: bool = False) -> str:
    """Render the question, its reasons and the arguments. A `difference` replaces a reason that says no more."""
    if not item.tool:  # an older version has stored only the text
        title, *lines = printable(item.prompt).split("\n  ")
        return _title(title, item.unsafe) + "".join(map(_reason, lines))
    compared = (item.earlier.source,) if item.earlier and has_difference else None
    reasons = [reason.text for reason in item.reasons if reason.calls != compared or reason.kind != "earlier_try"]
    shown = _title(_question(item.tool), item.unsafe) + _reason(" ".join(reasons))
    if item.arguments:
        shown += _arguments(json.dumps(item.arguments), runs_code=item.runs_code)
    return shown + warning(item.mixed_scripts)


def _question(tool: str) -> str:
    return f"May {escape_invisible(tool)} run?"


@lru_cache(maxsize=32)  # live views poll the pending approvals
def _arguments(serialized: str, *, runs_code: bool) -> str:
    return values.exact(json.loads(serialized), runs_code=runs_code)


def difference(item: Waiting, earlier: EarlierVersion) -> str:
    """Render how the arguments of a call to approve differ from those of its earlier version."""
    name = visible(item.tool or "this tool", 60)
    changes = _changes(json.dumps(earlier.arguments), json.dumps(item.arguments))
    arguments = "other arguments:" if changes else "the same arguments."
    maker = earlier.maker[0].upper() + earlier.maker[1:]
    caption = f"{maker} has already called {name}, with {arguments}"
    return f'<div class="ab-difference"><b>{escape(caption)}</b>{changes}{_reason(earlier.remark)}</div>'


@lru_cache(maxsize=32)
def _changes(before: str, after: str) -> str:
    def texts(serialized: str) -> dict[str, str]:
        return {name: values.written(value, _COMPARED) for name, value in json.loads(serialized).items()}

    return "".join(change.html() for change in changes_between(texts(before), texts(after)))


def hint(text: str) -> str | None:
    """Render advice, in which an option to copy stands between backticks."""
    if not text:
        return None
    return f'<div class="ab-hint">{with_code(printable(text), "`")}</div>'


def provider_body(body: str) -> str | None:
    """Render the JSON of a provider's error, folded."""
    if not body:
        return None
    shown = values.text(prose(body, _BODY))
    return f'<details class="ab-disclosure"><summary>The provider’s response</summary>{shown}</details>'


def _reason(text: str) -> str:
    return f'<div class="ab-reason">{values.marked(text)}</div>' if text else ""


def warning(text: str) -> str:
    return f'<div class="ab-reason ab-warning">{escape(text)}</div>' if text else ""


def earlier_approval(question: Question) -> str:
    """Render an approval in the conversation. Its reason and arguments are folded, because it has been decided."""
    title = values.marked(_question(question.tool))
    reason = _reason(reason_text(question.tool, question.reasons))
    runs_code = question.code_tool is not None
    arguments = values.exact(by_name(arguments_of(question)), values.SAVED, runs_code=runs_code)
    return f'<details class="ab-disclosure"><summary>{title}</summary>{reason}{arguments}</details>'


def about_call(ask: Ask, fields: Mapping[str, JsonValue]) -> Ask:
    """Add to a halt the plain values that describe its calls."""
    html = _title(ask.title, unsafe=False)
    if not fields:
        return replace(ask, html=html)
    html += values.exact(dict(fields), values.LIVE)
    lines = (clipped(line, _LINE) for line in islice(lines_of(dict(fields), exact=True), _LINES + 1))
    shown = [ask.title, *lines]
    if len(shown) > _LINES + 1:
        shown[-1] = "… truncated"
    return replace(ask, html=html, lines="\n  ".join(shown))


def placed(ask: Ask, history: History) -> Ask:
    """Add the position of the call that an approval or a halt is about. Omit that of a step, which is its name."""
    if ask.html is None or ask.kind not in ("approval", "halt", "unknown"):
        return ask
    keys = (ask.subject, approval_id(ask.subject))
    found = (without_approval(call.position) for call in reversed(history.calls) if call.key in keys)
    position = ask.position or next(found, "")
    if not _IN_TURN.search(position):
        position = ""
    return replace(ask, position=position, html=with_position(ask.html, position))


def with_position(html: str, position: str) -> str:
    """Put a call's position before the title."""
    if not position:
        return html
    label = f'<bdi class="ab-position">{escape(visible(position))}</bdi> '
    return _TITLE + label + html.removeprefix(_TITLE)


def _title(title: str, unsafe: bool) -> str:
    tag = f" {UNSAFE}" if unsafe else ""
    return f'{_TITLE}<b class="ab-text">{values.marked(title)}</b>{tag}</div>'
