"""Which earlier calls an adapter's new tool call may repeat (README.md, and journal/README.md, Repetitions).

The gate knows the calls with an unknown outcome. This module adds the finished calls whose results the model of the new
call has not seen, because another conversation received them.
"""

# pyright: reportPrivateUsage=false

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import NamedTuple

from agentbook import codec
from agentbook.adapters.calls import AdapterCall
from agentbook.durable import gate
from agentbook.durable.code_execution import execution_of
from agentbook.durable.code_tasks import CodeTask
from agentbook.durable.other_runs import call_soon
from agentbook.durable.workflow_context import WorkflowContext
from agentbook.ids import step_key
from agentbook.journal.repeated_calls import RepeatCheck, calls_in_failed_sagas, calls_of_invocation
from agentbook.models.plain_values import as_json

_IGNORED_PARTS = ("model", "settings", "tools")
"""The parts of a request that say how the work is done, not what it is. A fallback may change them."""


class Invocation(NamedTuple):
    """One invocation of an agent loop.

    Attributes:
        scope: the prefix of the names of its steps.
        identity: the digest of its prompt and history.
        is_named: True if the user has named it, to separate it from other agents with the same prompt.
        label: returns a turn's label in the names of its steps.
    """

    scope: str
    identity: str
    is_named: bool
    label: Callable[[int], str]


def invocation_digest(agent: str | None, identity: str, number: int) -> str:
    """Identify an invocation in a larger run. `number` counts equal ones, from 1."""
    return codec.digest([agent, identity, number])


def note_request(
    caller: CodeTask, scope: str, kind: str, given: Mapping[str, str], recorded: Mapping[str, str] | None
) -> str | None:
    """Note a request of the invocation `scope`. Takes the arguments of `ShiftedCalls.shifted`, and returns the same."""
    work = sorted((name, digest) for name, digest in given.items() if name not in _IGNORED_PARTS)
    matched = execution_of(caller).matched
    matched.first_requests.setdefault(scope, (kind, *work))
    return matched.shifts.shifted(kind, given, recorded)


def note_failure(run: WorkflowContext, caller: CodeTask, agent: str, scope: str, identity: str) -> None:
    """Note that an invocation has raised: neither its caller nor the next model knows of its calls. Thread-safe."""
    execution, step = execution_of(caller), scope.removesuffix("/")

    def note() -> None:
        execution.failed_agents += ((scope, identity),)
        execution.unmatched.give_up(step)
        if any(calls_of_invocation(run._journal.writer.fold, scope, is_retried=False)):
            run._abandon([step], caller, agent)

    call_soon(execution, note)


async def approval_for(
    run: WorkflowContext, own: Invocation, call: AdapterCall, reason: str | None
) -> gate.AskApproval | None:
    """Return an approval request if a new unsafe call may repeat an earlier one, or if there is another `reason`."""
    fold, key = run._journal.writer.fold, partial(step_key, run.id, run._step_id)
    check = RepeatCheck(codec.encode(as_json(call.input)), frozenset(map(key, _same_reply(run, own, call))))
    new = gate.NewCall("tool", call.name, "unsafe", approval=reason, repeat_check=lambda: check)
    earlier = [*(await run._journal.gate_state(new)).earlier_calls, *calls_in_failed_sagas(fold, own.scope)]
    for scope, identity in run._execution.failed_agents:
        earlier += calls_of_invocation(fold, scope, is_retried=identity == own.identity)
    if of_other_cells := tuple(f"{step}/" for step in fold.facts.abandoned if f"{step}/" != own.scope):
        earlier += calls_of_invocation(fold, of_other_cells, is_retried=False)
    equal = list(_equal_invocations(run, own, call))
    if prefixes := (*(own.scope + name for name in call.repeats), *equal):
        earlier += calls_of_invocation(fold, prefixes, is_retried=True)
    is_own = re.compile("|".join(f"{re.escape(key(scope))}[^/]+" for scope in (own.scope, *equal))).fullmatch
    own_tools = {other.intent.name for other in earlier if other.intent and is_own(other.key)}
    removed = () if call.offered is None else own_tools.difference(call.offered)
    decision = gate.admit(new, gate.GateState(earlier_calls=earlier, removed_tools=removed))
    return decision if isinstance(decision, gate.AskApproval) else None


def _same_reply(run: WorkflowContext, own: Invocation, call: AdapterCall) -> list[str]:
    """Return the steps of a reply's other calls. Only these are known to be separate work; a loop's retry is not."""
    sibling = re.compile(rf"{re.escape(own.scope)}[^/]+-{own.label(call.turn)}\.(\d+)(·\d+)?")
    found = filter(None, map(sibling.fullmatch, run._named.facts.steps if isinstance(call.position, int) else ()))
    return [match[0] for match in found if int(match[1]) != call.position]


def _equal_invocations(run: WorkflowContext, own: Invocation, call: AdapterCall) -> Iterator[str]:
    """Yield the scopes of other invocations that had a call's conversation: in a retry, or before a cell was edited."""
    requests, steps = run._execution.matched.first_requests, run._named.facts.steps
    equal = (scope for scope, first in requests.items() if scope != own.scope and first == requests.get(own.scope))
    for scope in equal:
        # Invocations that start together are separate work, whichever of them makes its call first.
        reply, prompt = steps.get(f"{scope}model-1"), steps.get(own.scope.removesuffix("/"))
        if not (reply and reply.value and prompt and prompt.first_record.seq < reply.value.seq):
            yield scope
    unmatched = {name: step for name, step in steps.items() if name in run._execution.unmatched}
    for name, step in unmatched.items():
        role = step.marker and step.marker.role
        if role and not own.is_named and step.args == invocation_digest(role.agent, own.identity, 1):
            yield f"{name}/"
    scopes = {"".join(name.rpartition("/")[:2]) for name in unmatched}
    yield from sorted(scopes.intersection(call.equal_invocations) - {own.scope})
