"""The rule that a timeout never hides the result of an unsafe call (durable/README.md, Timeouts).

A timeout or a cancellation never interrupts an unsafe step. Python delivers the late result through a direct ``await``
or a single task, but `asyncio.gather` and `asyncio.TaskGroup` drop it, and `asyncio.wait` and `asyncio.shield` stop
waiting for it. A `gather` or `TaskGroup` that raises may drop the results that it has collected. A cell that gets a
halt has no result either, nor has the caller of an agent that fails after an unsafe call. The code's next unsafe call
may then be a fallback for a payment that went through, so the gate halts the run.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Literal, cast

from agentbook.durable.code_tasks import CodeTask, coroutine_code, logical_time
from agentbook.durable.replay_catch_up import may_have_effect
from agentbook.durable.step_functions import StepCall, identity
from agentbook.journal.fold import Facts
from agentbook.journal.records import StepAbandoned

Fate = Literal["delivered", "undecided", "abandoned"]

_Group = asyncio.Future[Any] | asyncio.TaskGroup
"""What collects the results of several tasks: the future of an `asyncio.gather` call, or a `TaskGroup`."""

_Members = Mapping[_Group, asyncio.Task[Any]]
"""The groups through which a result passes, each with the task from which it receives that result."""

_DEFAULT_NAME = "agent"
"""The name of an adapter's agent that the user has not named. Two such agents need not be the same."""


@dataclass(slots=True, eq=False)
class _WatchedCall:
    """An unsafe call that is in flight, or whose result may not have reached the code.

    Attributes:
        cancellations: how often its caller had been cancelled before the call.
        is_iterated: True for a step of `as_completed`, whose caller does not wait for it when it is cancelled.
        receivers: after a cancellation, the tasks that pass its result on, innermost first. None while it is in flight.
        agent: as in `StepAbandoned`.
        gathers: the futures of the `asyncio.gather` calls above its caller when it started.
        groups: the `_groups` of its caller when it started.
        work: in a group, its function and the digest of its arguments.
        is_bare: True if the step itself was an argument of `gather`, so that no other code can read its result.
        was_dropped: True if it ended while `is_dropped`, and nothing else has abandoned it.
    """

    name: str
    caller: CodeTask
    cancellations: int
    is_iterated: bool = False
    started: int = field(default_factory=logical_time)
    receivers: tuple[asyncio.Task[Any], ...] | None = None
    agent: str | None = None
    gathers: Sequence[asyncio.Future[Any]] = ()
    groups: _Members | None = None
    work: Hashable = None
    is_bare: bool = False
    was_dropped: bool = False

    @property
    def is_dropped(self) -> bool:
        """True if a `gather` above its caller has raised, and no task waits in place of that `gather`."""
        if not any(gather.done() for gather in self.gathers):
            return False
        outermost = _receivers(self.caller.asyncio_task, cancelled=False)[-1:]
        return any(gather.done() for gather in _gathers(outermost))

    def is_awaited(self) -> bool:
        """Return True if it is in flight, and nothing above it is cancelled or has raised. Quicker than `fate`."""
        task = self.caller
        while task is not None:
            if task.asyncio_task is not None and task.asyncio_task.cancelling():
                return False
            task = task.parent
        for gather in self.gathers:
            if gather.done():
                return False
        return self.receivers is None

    def fate(self, asker: CodeTask) -> Fate:
        """Return whether the result is delivered, abandoned or still undecided when the task `asker` makes a call."""
        if self.receivers is None:
            task = self.caller.asyncio_task
            is_cancelled = task is not None and task.cancelling() > self.cancellations
            # A `TaskGroup` passes the cancellation of its task on to its children in a later loop iteration.
            above = (each for each in self.caller.lineage() if each.asyncio_task and each.asyncio_task.cancelling())
            is_cancelled |= any(each is not self.caller and each not in asker.lineage() for each in above)
            return "undecided" if is_cancelled else "delivered"
        for task in self.receivers:
            # `asyncio.timeout` takes its cancellation back, and `wait_for` of Python 3.11 cancels only the inner task.
            if task is asker.asyncio_task or not task.cancelling():
                return "delivered"
            if not task.done():
                return "undecided"
            if task.cancelled():
                break
        return "abandoned"

    def concerns(self, asker: CodeTask) -> bool:
        """Return whether `asker` may be reacting to this call: it is the caller, an ancestor, or their later task."""
        earlier = next((task for task in asker.lineage() if task.started < self.started), None)
        return any(task is earlier for task in self.caller.lineage())

    def is_of_other_item(self, asker: CodeTask) -> bool:
        """Return whether this call and `asker` belong to two tasks of one group that run the same code."""
        if not self.groups:
            return False
        pairs = ((task, self.groups.get(group, task)) for group, task in _groups(asker.asyncio_task).items())
        return any(one is not other and coroutine_code(one) is coroutine_code(other) for one, other in pairs)

    def is_left_with(self, new: _WatchedCall) -> bool:
        """Return whether `new`, which a failed `gather` has left running, is of this `gather` or an earlier block."""
        (*_, own_root), (*_, new_root) = self.caller.lineage(), new.caller.lineage()
        return new_root.started < own_root.started or any(each.done() for each in new.gathers if each in self.gathers)


class AbandonedCalls:
    """Follows the unsafe steps of one execution, or of all blocks of a cell's run. Names are those of the journal."""

    __slots__ = ("_calls", "_collected", "_in_cell", "_interrupted", "_timed_out")

    def __init__(self, *, in_cell: bool) -> None:
        self._in_cell = in_cell
        self._calls: dict[str, list[_WatchedCall]] = {}
        self._collected: dict[_Group, dict[str, _WatchedCall]] = {}  # the finished calls of open and failed groups
        self._interrupted: set[CodeTask] = set()
        self._timed_out: dict[_WatchedCall, asyncio.Task[Any]] = {}  # each with the task that stopped waiting for it

    def __bool__(self) -> bool:
        """Return whether a timeout, a cancellation or a group's error has affected any watched call."""
        has_failed_group = self._collected and "abandoned" in map(_fate_of, list(self._collected))
        return bool(self._interrupted or self._timed_out or has_failed_group)

    def restore(self, facts: Facts, root: CodeTask) -> None:
        """Load from the journal the steps that a cell abandoned earlier, or that were in flight when it crashed."""
        for name, step in facts.steps.items():
            role = step.marker and step.marker.role
            # A model is told about its own call, and the gate then guards against a repetition.
            is_told = role and role.on_unknown not in (None, "halt")
            if name in facts.abandoned:
                self.abandon([name], root, facts.abandoned[name].agent)
            elif step.outcome_unknown and not is_told:
                self.abandon([name], root)

    def abandon(self, names: Iterable[str], caller: CodeTask, agent: str | None = None) -> None:
        """Record that `caller` continues without the results of some steps. `agent` is as in `StepAbandoned`."""
        for name in names:
            self._calls[name] = [_WatchedCall(name, caller, 0, receivers=(), agent=agent)]
            self._interrupted.add(caller)

    def caller_left(self, caller: CodeTask) -> None:
        """Record that `caller` no longer waits for its calls in flight, as after a notebook's stop button."""
        for call in (call for calls in self._calls.values() for call in calls):
            if call.caller is caller and call.receivers is None:
                call.receivers = ()
                self._interrupted.add(caller)

    def forget(self, name: str) -> None:
        """Record that the code has received the result of an abandoned step after all."""
        self._calls.pop(name, None)
        self._forget_collected(name)

    def _forget_collected(self, name: str) -> None:
        for group, calls in list(self._collected.items()):
            calls.pop(name, None)
            if not calls or _fate_of(group) == "delivered":
                del self._collected[group]

    def unrecorded(self, facts: Facts, root: CodeTask) -> list[StepAbandoned]:
        """Return the `StepAbandoned` records that a cell's journal lacks. An undecided step counts as abandoned."""
        calls = (call for calls in self._calls.values() for call in calls)
        lost = {call.name: call for call in calls if call in self._timed_out or call.fate(root) != "delivered"}
        new = (lost[name] for name in sorted(lost.keys() - facts.abandoned.keys()) if needs_override(facts, name))
        return [
            *(StepAbandoned(name=call.name, agent=call.agent) for call in new),
            *(StepAbandoned(name=name, received=True) for name in facts.abandoned if name not in lost),
        ]

    def calls_started(
        self, names: Iterable[str], caller: CodeTask, steps: Sequence[StepCall] = (), *, is_iterated: bool = False
    ) -> None:
        """Start watching unsafe steps for `caller`. Calling an abandoned step again clears its abandoned state."""
        cancellations = 0 if caller.asyncio_task is None else caller.asyncio_task.cancelling()
        gathers = () if caller.parent is None else _gathers(_receivers(caller.asyncio_task, cancelled=False))
        groups = None if caller.parent is None else _groups(caller.asyncio_task)
        work = {step.name: _work_of(step) for step in steps} if groups else {}
        for name in names:
            if self._collected:
                self._forget_collected(name)
            calls, block = self._calls.get(name, ()), caller.execution
            in_flight = [call for call in calls if call.receivers is None and call.caller.execution is block]
            new = _WatchedCall(name, caller, cancellations, is_iterated, gathers=gathers)
            if groups:
                new.groups, new.work, new.is_bare = groups, work.get(name), _is_bare(caller.asyncio_task)
            self._calls[name] = [*(call for call in in_flight if not call.is_dropped), new]

    def timeout_fired(self, owner: asyncio.Task[Any] | None) -> None:
        """Record that a timeout of `owner` fires. A cell calls this on its kernel's thread."""
        for call in [call for calls in list(self._calls.values()) for call in calls]:
            waiting = _receivers(call.caller.asyncio_task, cancelled=False) if call.receivers is None else ()
            is_block = self._in_cell and call.caller.parent is None  # its asyncio task is not known
            if call.is_iterated and (is_block or owner in waiting):
                call.receivers = ()
                self._interrupted.add(call.caller)
            elif owner and owner in waiting[1:]:
                self._timed_out[call] = owner

    def calls_ended(
        self, names: Iterable[str], caller: CodeTask, *, returned: bool, cancelled: bool, halted: bool = False
    ) -> None:
        """Record that a task has stopped waiting for some unsafe steps.

        It has received their outcomes (`returned`) or a `ResumeHalt` (`halted`), and may have been `cancelled`.
        """
        for call, owner in list(self._timed_out.items()) if self._timed_out else ():
            if call.receivers is None and owner in _receivers(call.caller.asyncio_task, cancelled=False):
                del self._timed_out[call]  # it waits again, as a loop that polls does
        for name in names:
            calls = self._calls.get(name, [])
            for call in [watched for watched in calls if watched.caller is caller and watched.receivers is None]:
                for group in call.groups or ():
                    if _fate_of(group) == "undecided":
                        self._collected.setdefault(group, {})[name] = call
                timed_out = self._timed_out.pop(call, None)
                if (cancelled and not (returned and caller.parent is None)) or timed_out or halted:
                    call.receivers = _receivers(caller.asyncio_task, cancelled=True) if cancelled and returned else ()
                    self._interrupted.add(caller)
                elif call.gathers and call.is_dropped:
                    call.receivers, call.was_dropped = (), True
                    self._interrupted.add(caller)
                else:
                    calls.remove(call)
            if not calls:
                self._calls.pop(name, None)

    def predates(self, facts: Facts, asker: CodeTask, name: str) -> bool:
        """Return whether a step was called before anything was abandoned, so that it cannot be a fallback."""
        if name in facts.steps and facts.steps[name].outcome_unknown:
            return True  # it has started before, and its reconciler must be asked
        own = [call for call in self._calls.get(name, ()) if call.caller is asker]
        return any(call in self._timed_out or call.fate(asker) != "delivered" for call in own)

    def blocking(self, facts: Facts, asker: CodeTask, new: StepCall | None = None) -> tuple[str, Fate] | None:
        """Return a step that keeps `asker` from starting an unsafe call, and its fate. `new` is set for a step."""
        is_cleanup = asker.parent is not None and asker.asyncio_task is not None and asker.asyncio_task.cancelling()
        sees_later_calls, undecided = self._in_cell or asker.children or asker in self._interrupted, None
        # A task that a `gather` has left running knows nothing of that error, so it does not fall back because of it.
        own = self._calls.get(new.name, ()) if new else ()
        left = next((call for call in own if call.caller is asker and call.is_dropped), None)
        for calls in self._calls.values():
            if not sees_later_calls and calls[0].started > asker.started:
                break  # this one and all later ones are of siblings
            for call in calls:
                if call.is_awaited() and call not in self._timed_out:
                    continue  # in a cell, each step of a batch checks all earlier ones
                fate = "undecided" if call in self._timed_out else call.fate(asker)
                if call.was_dropped or (fate == "delivered" and call.receivers is None and call.is_dropped):
                    if (left is not None and call.is_left_with(left)) or not self._sees_group(call, asker):
                        continue
                    fate = "abandoned" if call.was_dropped else "undecided"
                # A cell cannot tell which task started which.
                if fate == "delivered" or not (self._in_cell or call.concerns(asker)):
                    continue
                if new is not None and call.agent is not None and _may_follow(call.agent, new):
                    continue
                if fate == "undecided" and not is_cleanup:
                    undecided = call.name, fate
                elif fate == "abandoned" and needs_override(facts, call.name):
                    return call.name, fate
        return undecided or (self._dropped_by_group(facts, asker, new) if self._collected else None)

    def _sees_group(self, call: _WatchedCall, asker: CodeTask) -> bool:
        """Return whether `asker` may be reacting to the error of a call's group."""
        return not call.is_of_other_item(asker) if self._in_cell else call.concerns(asker)

    def _dropped_by_group(self, facts: Facts, asker: CodeTask, new: StepCall | None) -> tuple[str, Fate] | None:
        """Return a finished step of a group that has raised, and its fate. The group's own tasks may continue.

        Unless the step is bare, the code may have kept its result. Then only a repetition of its work is refused.
        """
        for group, calls in self._collected.items():
            if _fate_of(group) != "abandoned" or group in _groups(asker.asyncio_task):
                continue
            work = new and _work_of(new)
            for name, call in calls.items():
                is_lost = call.is_bare and group is next(iter(call.groups or ()))
                may_replace = is_lost or (work is not None and call.work == work)
                if may_replace and self._sees_group(call, asker) and needs_override(facts, name):
                    # In a retry, a sibling may still call that step again.
                    has_siblings = asker.parent is not None and asker.execution.tasks.difference(asker.lineage())
                    return name, "undecided" if has_siblings else "abandoned"
        return None


def _may_follow(agent: str, new: StepCall) -> bool:
    """Return whether a step invokes `agent` or one that only reads, or is part of an admitted adapter's invocation."""
    if new.described is not None:
        return bool(new.described.role.form) or new.described.role.agent == agent != _DEFAULT_NAME
    return new.agent is not None and (new.agent.name == agent or new.agent.read_only)


def needs_override(facts: Facts, name: str) -> bool:
    """Return whether an abandoned step may have had an effect, and the user has not allowed a call since it started."""
    if not may_have_effect(facts, name):
        return False
    step = facts.steps[name]
    assert step.marker is not None, "it was started"
    if step.marker.child and step.error is not None and not step.error.partial:
        return False
    return step.marker.seq > facts.added_at(None)


def _receivers(task: asyncio.Task[Any] | None, *, cancelled: bool) -> tuple[asyncio.Task[Any], ...]:
    found: list[asyncio.Task[Any]] = []
    seen: set[asyncio.Future[Any]] = set()
    while task is not None and task not in found:
        found.append(task)
        task = _receiver(task, seen, cancelled=cancelled)
    return tuple(found)


def _receiver(
    future: asyncio.Future[Any], seen: set[asyncio.Future[Any]], *, cancelled: bool
) -> asyncio.Task[Any] | None:
    """Return the task that waits for the result of a future.

    asyncio has no public way to tell, so this reads the future's callbacks. A test of each form notices if a new
    version of Python arranges them differently.
    """
    seen.add(future)
    for callback in _callbacks(future):
        if isinstance(waiting := getattr(callback, "__self__", None), asyncio.Task):
            # Code that cancels a task itself and then awaits it only waits for its end.
            if not (cancelled and isinstance(future, asyncio.Task)) or waiting.cancelling():
                return cast("asyncio.Task[Any]", waiting)
            continue
        # `wait_for` passes its own future as an argument. `gather`, `wait` and `shield` keep theirs in a closure, and
        # drop the result of a cancelled task.
        for outer in (*getattr(callback, "args", ()), *(() if cancelled else _held_by(callback))):
            is_waiter = asyncio.isfuture(outer) and not (isinstance(outer, asyncio.Task) or outer.done())
            if is_waiter and outer not in seen and (found := _receiver(outer, seen, cancelled=cancelled)):
                return found
    return None


def _gathers(tasks: Iterable[asyncio.Task[Any]]) -> list[asyncio.Future[Any]]:
    """Return the futures of the `asyncio.gather` calls that collect the results of some tasks."""
    return [group for group in _direct_groups(tasks) if not isinstance(group, asyncio.TaskGroup)]


def _groups(task: asyncio.Task[Any] | None) -> _Members:
    """Return the groups above a task, innermost first."""
    found = {group: each for each in _receivers(task, cancelled=False) for group in _direct_groups([each])}
    for group in [group for group in found if isinstance(group, asyncio.TaskGroup)]:
        found.update(_groups(vars(group)["_parent_task"]))
    return found


def _is_bare(task: asyncio.Task[Any] | None) -> bool:
    """Return whether `gather` has created a task, which it marks as its own, for a coroutine of this library."""
    frame = getattr(task and task.get_coro(), "cr_frame", None)
    is_library = frame is not None and str(frame.f_globals.get("__name__")).startswith("agentbook.")
    return is_library and not getattr(task, "_log_destroy_pending", True)


def _work_of(call: StepCall) -> Hashable:
    return identity(call.function), call.digest


def _fate_of(group: _Group) -> Fate:
    """Return what has become of the results that a group has collected."""
    if isinstance(group, asyncio.TaskGroup):
        state = vars(group)
        has_ended = state["_exiting"] and not state["_tasks"]
        return "abandoned" if state["_aborting"] else "delivered" if has_ended else "undecided"
    if not group.done():
        return "undecided"
    return "abandoned" if group.cancelled() or group.exception() is not None else "delivered"


def _direct_groups(tasks: Iterable[asyncio.Task[Any]]) -> list[_Group]:
    passed: set[asyncio.Future[Any]] = set()
    for task in tasks:
        _receiver(task, passed, cancelled=False)
    callbacks = (callback for future in passed for callback in _callbacks(future))
    held = (each for callback in callbacks for each in _held_by(callback))
    return [each for each in held if isinstance(each, asyncio.TaskGroup) or type(each).__name__ == "_GatheringFuture"]


def _callbacks(future: asyncio.Future[Any]) -> list[Any]:
    return [callback for callback, _ in cast("list[tuple[Any, object]]", getattr(future, "_callbacks", None) or ())]


def _held_by(callback: Any) -> Iterator[Any]:
    """Yield what a callback has captured. A queue, as in `asyncio.as_completed`, stands for its readers' futures."""
    owner = getattr(callback, "__self__", None)
    captured = [owner, getattr(owner, "_done", None)]
    for cell in getattr(callback, "__closure__", None) or ():
        with suppress(ValueError):  # the variable is not assigned yet
            captured.append(cell.cell_contents)
    for held in captured:
        yield from list(vars(cast("object", held))["_getters"]) if isinstance(held, asyncio.Queue) else (held,)
