"""Groups the calls of a conversation by the message that they answer."""

from __future__ import annotations

from collections.abc import Iterable

from agentbook.base.ids import CELL_REQUEST, OPENING
from agentbook.history.calls import Call

Exchanges = dict[str, list[Call]]
"""Calls in order, by the request id of a cell's follow-up, which is the first of them, or by `OPENING`."""


def is_follow_up(call: Call) -> bool:
    return call.kind == "input" and call.name == "follow_up" and call.parent is None


def by_answer(calls: Iterable[Call]) -> list[list[Call]]:
    """Split calls at the follow-ups, from a cell or not. Those that the model reads together stay together."""
    exchanges: list[list[Call]] = [[]]
    has_reply = False
    for call in calls:
        if has_reply and is_follow_up(call):
            exchanges.append([])
            has_reply = False
        if call.kind == "model" and call.parent is None:
            has_reply = True
        exchanges[-1].append(call)
    return exchanges


def by_message(calls: Iterable[Call]) -> Exchanges:
    exchanges: Exchanges = {OPENING: []}
    message = OPENING
    for call in calls:
        if is_follow_up(call) and call.key.startswith(CELL_REQUEST):
            message = call.key
        exchanges.setdefault(message, []).append(call)
    return exchanges


def counterpart(message: str, own: Exchanges, other: Exchanges) -> str | None:
    """Find a message of `own` in another try. If `other` lacks it, return the message at the same index."""
    if message in other:
        return message
    return dict(zip(own, other, strict=False)).get(message)
