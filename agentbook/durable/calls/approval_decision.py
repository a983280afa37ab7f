"""Whether a call that the gate holds asks the user, and whether changed code may leave such a call out."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from agentbook.base.errors import JournalError
from agentbook.base.halt_messages import handle_code
from agentbook.base.ids import root_of
from agentbook.durable.calls import effect_keys
from agentbook.durable.calls.effect_naming import Effect
from agentbook.durable.calls.gate import AskApproval
from agentbook.durable.calls.journal_port import JournalPort
from agentbook.durable.journal.approval_requests import CallToApprove, approval_id, verdict
from agentbook.durable.journal.records import Mismatch
from agentbook.durable.journal.workflow_records import NamedRecords

NO_TOOL = "no longer has that tool"


class DroppedCall(JournalError):
    """Changed code can no longer make a call that has an approval. `mismatch` lets views offer the override."""

    reason = "replay_mismatch"

    def __init__(self, message: str, mismatch: Mismatch) -> None:
        super().__init__(message)
        self.mismatch = mismatch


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


async def halt_if_approval_is_dropped(journal: JournalPort, key: str, tool: str, why: str = NO_TOOL) -> None:
    """Halt the run if a call that the code can no longer start is approved, or still waits for its approval.

    Otherwise the run would continue without the call, and the approver would believe that it was made.

    Args:
        key: the key of a call that has not started. An operator gives the call up with a ``removed`` override of it.
        why: completes "the agent …".
    """
    facts = journal.writer.fold.facts
    id_ = approval_id(key)
    if id_ not in facts.questions or id_ in facts.closed:
        return
    if any(override.ruling == "removed" and override.name == key for override in facts.rulings):
        return
    answer = facts.answers.get(id_) or await journal.services.answers(id_)
    if answer is not None and verdict(answer.value) != "approved":
        return
    status = "waits for an approval"
    if answer is not None:
        status = "is approved"
        # Record the answer here, because no call will. Otherwise views would still show an open question.
        await NamedRecords(journal.writer).store_answer(id_, answer.value, answer.by, answer.reason)
    handle = handle_code(root_of(journal.writer.place.run))
    raise DroppedCall(
        f"A call of {tool} {status}, but the agent {why}. The call has not run.\n"
        f"To make the call, restore the old code and call {handle}.resume().\n"
        f"To let the model continue without it: {handle}.override('removed', {key!r})",
        Mismatch(recorded=key, attempted="", dropped=tool),
    )
