"""The right that each message of a view needs, from a gateway's token or from the visitor of an application.

A message that is not listed is refused. So an option that needs a higher right gets a message type of its own, as
``approve_for_run`` does.
"""

from __future__ import annotations

from typing import Literal

from agentbook.base.errors import UsageError
from agentbook.base.settings import VisitorRight

ViewRight = Literal["read", "talk", "run"]

RIGHTS: dict[str, ViewRight] = {
    "earlier": "read",
    "panel": "read",
    "compare": "read",
    "say": "talk",
    "withdraw": "talk",
    "withdraw_and_resume": "talk",
    "answer": "talk",
    "approve": "talk",
    "deny": "talk",
    "keep": "talk",
    "stop": "talk",
    "resolve": "run",
    "rule": "run",
    "dismiss": "run",
    "raise": "run",
    "resume": "run",
    "retry": "run",
    "fail": "run",
    "cancel": "run",
    "approve_for_run": "run",
    "allow_effects": "run",
    "edit_arguments": "run",
    "pretend": "run",
    "edit": "run",
    "fork": "run",
}
"""The messages of a run's card, in a notebook and on the web page."""

WIDGET_RIGHTS: dict[str, ViewRight] = {
    **RIGHTS,
    **dict.fromkeys(("here", "no_assets", "saved", "snapshot", "table", "graph", "hide"), "read"),
    **dict.fromkeys(("more", "find", "batch", "open", "try", "show_try", "show_newest"), "read"),
    **dict.fromkeys(("show_original", "show_fork", "run_again", "update", "resume_all", "cancel_all"), "run"),
    **dict.fromkeys(("keep_answer", "allow_hosts"), "run"),
    "export": "run",
    "abandoned": "run",
    **dict.fromkeys(("begin", "continue", "kill", "freeze", "take_over", "wake"), "run"),  # the crash laboratory
}
"""The messages of all widgets."""

OF_VISITOR: dict[VisitorRight, tuple[ViewRight, ...]] = {"talk": ("read", "talk"), "run": ("read", "talk", "run")}
"""The rights that each value of `Settings.visitor_right` includes."""


def check_visitor(right: VisitorRight, kind: str) -> None:
    """Raise `UsageError` unless a visitor with this right may send this type of message."""
    needed = WIDGET_RIGHTS.get(kind)
    if needed is None:
        raise UsageError(f"Invalid message type {kind!r:.40}. Reload the page.")
    if needed not in OF_VISITOR[right]:
        raise UsageError(
            f"A visitor may chat, steer, stop, approve and deny, but not send {kind!r}. The application's author can "
            "allow more with AGENTBOOK_VISITOR_RIGHT=run."
        )
