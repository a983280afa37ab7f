"""Deferred calls: tool calls that an agent returns to its caller for an approval or a result."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from agentbook import OperationRejected
from agentbook.adapters.api import AdapterCall, AgentSession, digest, warn

_RETURNED = "deferred/turn-"
_RESUMED = "deferred/resumed-"


class DeferredCalls:
    """Tracks the tool calls that an agent has deferred to its caller, so that each deferral is resumed at most once.

    Args:
        calls: the calls of the last reply in the history that the session received.
        settled: the ids of the calls whose results are in that history.

    Attributes:
        brought: True if the caller has supplied a decision or a result.
    """

    def __init__(self, session: AgentSession, calls: Collection[AdapterCall], settled: Collection[str]) -> None:
        self.brought = False
        self._session = session
        self._calls = calls
        self._settled = settled
        self._unrecorded: dict[str, tuple[str, list[str]]] = {}
        self._approved: set[str] = set()

    def continues(self) -> bool:
        """Return True if the session resumes deferred calls. Raise `OperationRejected` if they were resumed before."""
        returned = Counter[str]()
        for _, needs in self._session.values(_RETURNED, whole_run=True):
            returned.update(needs.keys())
        for _, (resumed, _) in self._session.values(_RESUMED, whole_run=True):
            if resumed in returned:
                returned[resumed] -= 1
        ids = [str(call.id) for call in self._calls if call.id in returned]
        twice = [id_ for id_ in ids if returned[id_] <= 0 and id_ not in self._settled]
        if twice:
            raise OperationRejected(
                f"Run {self._session.run_id} has already resumed call {twice[0]}, with another prompt or message "
                "history. Pass the same ones, or continue from the messages of its latest result. Under a new id, "
                "approved calls would be made again.",
                "run_conflict",
            )
        # Front ends send results as part of the history.
        self._unrecorded = {
            id_: _step("result", id_, None) for id_ in ids if returned[id_] > 0 and id_ in self._settled
        }
        return any(returned[id_] > 0 for id_ in ids)

    async def bring(self, decisions: Mapping[str, object], results: Mapping[str, object]) -> None:
        """Accept the caller's decisions and results, by call id.

        Raises:
            OperationRejected: (``run_conflict``) the run has acted on another decision about one of the calls.
        """
        self.brought = True
        self._approved = {id_ for id_, decision in decisions.items() if decision}
        run = self._session.run_id
        recorded = dict(self._session.values(_RESUMED))
        for id_, supplied in {**results, **decisions}.items():
            kind = "decision" if id_ in decisions else "result"
            name, value = _step(kind, id_, supplied)
            self._unrecorded[id_] = (name, value)
            if id_ in decisions and recorded.get(name, value) != value:
                raise OperationRejected(
                    f"Run {run} has continued with another decision about call {id_}, and that decision stands. Pass "
                    "the same decision. Under a new id, approved calls would be made again.",
                    "run_conflict",
                )
            if recorded.get(name, value) != value:  # not an error: an equal set may look different in another process
                warn(
                    f"Run {run} has continued with another result for call {id_}. The model's reply to that result is "
                    "replayed. A new id asks the model again, but also repeats unsafe calls."
                )
        for call in self._calls:
            if call.id in results:
                await self._session.skip(self._session.names.of_call(call))

    async def act_on(self, call: AdapterCall | None = None) -> None:
        """Record the caller's decision or result for one deferred call, or for all, before the agent acts on it."""
        ids = sorted(self._unrecorded) if call is None else [call.id]
        for id_ in ids:
            if id_ in self._unrecorded:
                await self._session.record(*self._unrecorded.pop(id_))

    def refuse_returned(self, call: AdapterCall) -> None:
        """Raise `OperationRejected` if an unsafe call would start in a turn that was recorded as deferring calls."""
        session = self._session
        returned = _RETURNED + session.names.place(call.turn)
        if call.policy.replay == "unsafe" and call.turn and session.is_recorded(returned):
            raise OperationRejected(
                f"Call {session.names.of_call(call)} was not started: run {session.run_id} has returned it to the "
                "caller, who may have approved or denied it since. Restore the tool's need for an approval.",
                "run_conflict",
            )

    def require_approved_tools(self, offered: Collection[str]) -> None:
        """Raise `OperationRejected` if the caller has approved a call that has not started, and whose tool is gone."""
        session = self._session
        if session.requests.last_recorded:
            return
        for call in self._calls:
            if call.id in self._approved and call.name not in offered and not session.started_step(call):
                raise OperationRejected(
                    f"Call {call.id} is approved, but the agent no longer has the tool {call.name}. The call has not "
                    f"run. Restore the tool, or deny the call, and continue run {session.run_id} again.",
                    "run_conflict",
                )

    def returned_for_approval(self, call: AdapterCall) -> bool:
        """Return True if an earlier execution of this session returned the call to the caller for an approval."""
        returned = dict(self._session.values(_RETURNED)).get(_RETURNED + self._session.names.place(call.turn), {})
        return returned.get(call.id) == "approval"

    async def hand_back(self, approvals: Collection[str], results: Collection[str]) -> None:
        """Record the ids of the deferred calls with which the session ends. Raises as `AgentSession.check_replayed`.

        Args:
            approvals: the calls that need an approval.
            results: the calls that need an external result.
        """
        await self._session.check_replayed()
        await self.act_on()
        needs = dict.fromkeys(approvals, "approval") | dict.fromkeys(results, "result")
        await self._session.record(_RETURNED + self._session.names.place(self._session.requests.turn), needs)


def _step(kind: str, id_: str, value: object) -> tuple[str, list[str]]:
    return f"{_RESUMED}{kind}-{digest(id_)[:8]}", [id_, digest(value)]
