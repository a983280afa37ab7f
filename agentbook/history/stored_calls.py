"""Converts between the positions that people use and the keys that a journal stores, by reading that journal."""

from __future__ import annotations

from agentbook.history.calls import Call
from agentbook.history.run_history import History, call_tree
from agentbook.ids import AGENT_STEP, root_of, run_of, subject_of
from agentbook.jetstream.connection import Connection
from agentbook.journal.approval_requests import APPROVAL_PREFIX, key_of_approval
from agentbook.journal.reader import read_journal
from agentbook.runs import storage


async def key_at(connection: Connection, run: str, typed: str) -> str:
    """Return the key of the call at a position. Any other reference, such as a key, is returned unchanged."""
    subject = subject_of(typed, run).removeprefix(APPROVAL_PREFIX)
    is_key = subject.count(".") >= 2 and root_of(run_of(subject)) == root_of(run)
    if is_key:
        return typed
    calls = {call.position: call for call in await _read_calls(connection, run)}
    # A call that waits for its approval has no record of its own yet.
    call = calls.get(typed) or calls.get(f"{typed}/approval")
    if call is None:
        return typed
    return key_of_approval(call.key) or call.key


async def position_of(connection: Connection, key: str) -> str:
    """Return the position of the latest call with this key in its root run, or the key if there is no such call."""
    calls = await _read_calls(connection, root_of(run_of(key)))
    return next((call.position for call in reversed(calls) if call.key == key and call.start), key)


async def _read_calls(connection: Connection, run: str) -> list[Call]:
    snapshot = (await storage.require(connection, run)).snapshot
    histories: dict[str, History] = {}
    runs = [run]
    for each in runs:  # the list grows during the loop
        if each not in histories:
            step = snapshot.step_name if each == run else AGENT_STEP
            histories[each] = History(await read_journal(connection, each, step))
            runs += [call.child for call in histories[each].calls if call.child]
    return call_tree(histories[run], histories.get)
