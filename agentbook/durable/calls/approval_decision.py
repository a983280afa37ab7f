"""The one decision whether a call that the gate holds asks the user, for tool calls, adapters and steps."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from agentbook.durable.calls import effect_keys
from agentbook.durable.calls.effect_naming import Effect
from agentbook.durable.calls.gate import AskApproval
from agentbook.durable.calls.journal_port import JournalPort
from agentbook.durable.journal.approval_requests import CallToApprove, approval_id


async def decide_approval(
    journal: JournalPort, key: str, call: CallToApprove, held: AskApproval, effect: Callable[[], Effect | None]
) -> CallToApprove | effect_keys.Duplicate:
    """Return the approval to ask for or, if the call's effect key is done, the outcome that replaces the call.

    The caller must record that very outcome. If it started the call instead, a key that has just been released would
    let the call run without an approval.

    Args:
        key: the key of the call.
        call: the call, without reasons.
        effect: returns the call's effect, if it has an effect key. That may run the user's code, and raise.
    """
    is_asked = approval_id(key) in journal.writer.fold.facts.questions  # a replay must follow the user's answer
    asks_always = bool(journal.services.holds)
    if not (is_asked or asks_always):
        duplicate = await _done_before(journal, effect)
        if duplicate is not None:
            return duplicate
    return call._replace(reasons=held.reasons, may_replace=held.may_replace)


async def _done_before(journal: JournalPort, effect: Callable[[], Effect | None]) -> effect_keys.Duplicate | None:
    with suppress(Exception):  # a call without a valid key fails after its approval
        keyed = effect()
        if keyed is not None:
            return await effect_keys.if_done(journal.writer, keyed)
    return None
