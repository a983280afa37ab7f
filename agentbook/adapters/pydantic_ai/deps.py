"""What tools change in ``ctx.deps``: stored with their results, and repeated in a replay (reference/pydantic-ai.md)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakValueDictionary

from agentbook.adapters import api


@dataclass(eq=False)
class SharedDeps:
    """The ``deps=`` of a `PydanticAgent`, which outlives each answer.

    Attributes:
        calls: the calls whose changes it has received. It may have changed again since, also in another run.
        gaps: the run and the description of each change that it has failed to receive, until the user accepts that.
    """

    deps: object
    calls: set[tuple[str, str]] = field(default_factory=set[tuple[str, str]])
    gaps: list[tuple[str, str]] = field(default_factory=list[tuple[str, str]])

    @classmethod
    def of(cls, deps: object) -> SharedDeps:
        return _shared.setdefault(id(deps), cls(deps))


_shared: WeakValueDictionary[int, SharedDeps] = WeakValueDictionary()


class DepsChanges:
    """Records and restores the changes of one agent's tools, and of the agents that it calls.

    Attributes:
        has_failed_call: True once a call has raised an error after a change.
    """

    def __init__(self, session: api.AgentSession, deps: object) -> None:
        self.has_failed_call = False
        shared = _shared.get(id(deps))
        # The next execution does not try to restore shared deps again, and must still ask about them.
        self._gaps = shared.gaps if shared else []
        self._session = session
        self._changes = api.ContextChanges(session.redactor, session.recorded_changes)

    @staticmethod
    def snapshot(deps: object) -> api.ContextSnapshot:
        return api.ContextSnapshot({"deps": deps})

    def since(self, before: api.ContextSnapshot) -> dict[str, object]:
        """Return the fields to add to the payload of a call that has just ended."""
        changes = self._changes.since(before)
        if not changes:
            return {}
        fields: dict[str, object] = {"changes": changes, "is_shared": id(before.roots["deps"]) in _shared}
        self.note(fields, before.roots["deps"])
        return fields

    def note(self, payload: Mapping[str, Any], deps: object) -> bool:
        """Note that deps have a call's changes. Return False if they are shared, and have had them before."""
        shared = _shared.get(id(deps))
        if shared is None or "changes" not in payload:
            return True
        call = self._session.run_id, api.digest([{**change, "value": None} for change in payload["changes"]])
        is_new = call not in shared.calls
        shared.calls.add(call)
        return is_new

    def restore(self, tool: str, payload: Mapping[str, Any], deps: object) -> None:
        """Repeat the changes of a call that has not run. Call it if `note` has returned True."""
        gap = self._changes.restore(tool, payload, {"deps": deps}, api.warn)
        if gap is not None:
            self._gaps.append((self._session.run_id, gap))

    async def settle_gaps(self) -> None:
        """As `Rereads.settle_gaps`, including the missing changes."""
        gaps = [(run, gap) for run, gap in self._gaps if run == self._session.run_id]
        for _, gap in gaps:
            self._session.rereads.note_gap(gap)
        await self._session.rereads.settle_gaps(owns_run=self._session.owns_run)
        if gaps and api.Checking.innermost() is None:  # a check only reports them
            self._gaps[:] = [gap for gap in self._gaps if gap not in gaps]

    @staticmethod
    def are_ahead_of_check(deps: object) -> bool:
        """Return True if the caller is a check, and its shared deps already have the changes of recorded calls.

        A check replays a finished run from its start. A read that ran again would see the later changes in such deps,
        and make its own change a second time, so the check must not run it.
        """
        shared = _shared.get(id(deps))
        return shared is not None and bool(shared.calls) and api.Checking.innermost() is not None

    def restore_earlier_answers(self, deps: object) -> None:
        """Give shared deps the changes of a conversation's earlier answers, which a follow-up does not replay."""
        if id(deps) not in _shared or not self._session.is_started_agent:
            return
        for tool, payload in self._session.recorded_changes(of_others=True):
            if payload.get("is_shared") and self.note(payload, deps):
                self.restore(tool, payload, deps)
