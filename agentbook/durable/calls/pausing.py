"""How a run pauses for a sleep, an answer or a resolution (internals/calls.md, Waiting).

A block waits in place. Anywhere else the run pauses: it holds no claim and no worker, and its code is suspended
(`TurnJournal.suspend`). A pause is the holder's last record, so the run pauses only after all other calls have finished
and are recorded. `PauseCoordinator` writes one pause for all blocked calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import datetime

from agentbook.base.errors import ConfigError, HaltSignal, Paused, ResumeHalt, RollingBack, RunEnded, Sleeping
from agentbook.durable.calls.journal_port import JournalPort
from agentbook.durable.calls.replay.code_tasks import CodeTask, active_task, running_steps
from agentbook.durable.calls.replay.code_timers import CodeTimers
from agentbook.durable.calls.replay.replay_order import yield_to_loop
from agentbook.durable.calls.run_services import RunServices
from agentbook.durable.calls.scopes import running_tool
from agentbook.durable.journal.records import Commit, timestamp
from agentbook.durable.journal.unknown_outcomes import Halted, unpaused_halt

_SOON = 0.05
"""The run does not pause if a timer is due within this many seconds."""

_POLL = 0.5
"""Seconds between checks whether a wait is over, while another call keeps the run from pausing."""


class PauseCoordinator:
    """Tracks the active calls of a run or of one tool call, and pauses the run when all of them are blocked.

    Attributes:
        slot: a tool call's concurrency slot, which is released while the call waits.
    """

    __slots__ = (
        "_blocked",
        "_calls",
        "_closed",
        "_in_flight",
        "_nested_halts",
        "_outer",
        "_pausing",
        "_rechecks",
        "_signal",
        "_timers",
        "_waits",
        "_watching",
        "journal",
        "slot",
    )

    def __init__(
        self,
        journal: JournalPort,
        in_flight: Collection[str] = (),
        timers: CodeTimers | None = None,
        outer: PauseCoordinator | None = None,
    ) -> None:
        """Create a coordinator.

        Args:
            in_flight: the names of the running steps, whose callers may have gone.
            outer: for a tool call, the coordinator of its run, which pauses on its behalf.
        """
        self.journal = journal
        self.slot: asyncio.Semaphore | None = None
        self._in_flight = in_flight
        self._outer = outer
        self._waits = 0
        self._timers: list[CodeTimers] = [] if timers is None else [timers]
        if outer is not None:
            outer._timers += self._timers
        self._calls = self._rechecks = 0
        self._blocked: list[Sequence[Paused]] = []
        self._nested_halts: list[Halted] = []
        self._watching: list[asyncio.Future[None]] = []
        self._pausing: asyncio.Task[None] | None = None
        self._signal: Paused | None = None
        self._closed = False

    def active_call(self) -> ActiveCall:
        """Return the context manager that encloses a durable call. During a halt, only nested calls can enter it."""
        return ActiveCall(self)

    async def enter_call(self, *, is_nested: bool) -> None:
        """Count a call as active, once the run lets it start. A nested call is part of one that is active already."""
        if self._outer is not None:
            await self._outer.admitted()
        elif not is_nested and (self._closed or self._blocked or self._signal or self._pausing):
            await self._admit()
        self._calls += 1

    async def exit_call(self, raised: BaseException | None, *, is_nested: bool) -> None:
        """Stop counting a call, after pausing the run for halted steps inside it. `raised` is the call's exception."""
        try:
            can_pause = raised is None or (isinstance(raised, Paused) and not self._signal)
            if self._nested_halts and can_pause and not is_nested:
                await self.wait()
        finally:
            self._calls -= 1
            self.changed()

    async def wait(self, *signals: Paused) -> None:
        """Pause the run for a blocked call, once no other call is active. Call it inside `active_call`.

        Return when the run resumes for any reason, so the caller must check its condition again. If the code cannot be
        suspended, raise the signal after the pause is stored.
        """
        if self._outer is not None:
            async with self._waiting_in_tool():
                signal = await self._outer.pause_for(signals)
                if signal is not None:
                    await self.journal.suspend(signal)
            return
        self._calls -= 1
        try:
            signal = await self.pause_for(signals)
            paused = None if signal is None else self.journal.suspend(signal)
        finally:
            self._calls += 1
        del signals, signal  # thousands of runs may be suspended here for days
        if paused is not None:
            await paused

    @asynccontextmanager
    async def _waiting_in_tool(self) -> AsyncGenerator[None]:
        """Count a call inside a tool as waiting, and release the tool's slot meanwhile."""
        self._waits += 1
        if self._waits == 1 and self.slot is not None:
            self.slot.release()
        self.changed()
        try:
            yield
        finally:
            self._waits -= 1
            if self._waits == 0 and self.slot is not None:
                await self.slot.acquire()

    @property
    def is_active(self) -> bool:
        """True while the worker is not stopping the run, so a cancellation can only come from the code itself."""
        host = self.journal.services.host
        if host is None or host.gone:
            return False
        return not self._closed and not self.journal.stopped

    @property
    def quiet(self) -> bool:
        return not self._calls and not self._blocked and not self._in_flight

    @property
    def live(self) -> bool:
        """True while a call is blocked, waiting or running: the code awaits a result that is not recorded yet."""
        return bool(self._blocked or self._waits or self._in_flight)

    @property
    def only_waits(self) -> bool:
        """True while every active call of a tool is waiting."""
        return 0 < self._waits == self._calls and not self._in_flight

    async def admitted(self) -> None:
        """Wait until the run is not paused, so that an active call may write."""
        if self._outer is not None:
            await self._outer.admitted()
            return
        while self._signal is not None or self._pausing is not None:
            if self._signal is None:
                await self.next_change()
            elif self.journal.cancelled:
                raise asyncio.CancelledError("the run was cancelled")  # nothing would resume it
            else:
                await self.journal.suspend(self._signal, early=True)

    async def pause_for(self, signals: Sequence[Paused]) -> Paused | None:
        """Pause the run for blocked calls, which need not be inside `active_call`: a handler's tool calls are not.

        Return the signal to raise once the pause is stored, or None if the caller should check its condition again.
        """
        inside = running_steps(self.journal)
        if inside and signals:
            raise ConfigError(
                f"Cannot wait inside step {inside[-1]!r}. Wait before or after the step, in the run's own code."
            )
        rechecks = self._rechecks
        self._blocked.append(signals)
        self.changed()
        try:
            # Calls that were created together with this one may not have started yet.
            await yield_to_loop()
            is_halt = any(isinstance(signal, ResumeHalt | HaltSignal) for signal in signals)
            poll_interval = None if is_halt else _POLL
            while True:
                try:
                    async with asyncio.timeout(poll_interval):
                        await self.idle()
                except TimeoutError:
                    return None
                # The call that has just finished may have ended the run, and the code needs time to report that.
                await yield_to_loop()
                if self._closed:
                    raise asyncio.CancelledError("the turn has ended")
                if self._signal is None and rechecks != self._rechecks:
                    return None
                if self._signal is None and await self._fires_soon():
                    continue
                if self._signal is None and self._busy:
                    continue
                if self._signal is None:
                    # In its own task, so that the run pauses even if this caller is cancelled.
                    self._pausing = self._pausing or asyncio.create_task(self._pause())
                    await asyncio.shield(self._pausing)
                assert self._signal is not None, "the run is paused"
                return self._signal
        finally:
            self._blocked.remove(signals)
            self.changed()

    def recheck(self) -> None:
        """Make the blocked calls check again before the run pauses: what they wait for may have been cancelled."""
        self._rechecks += 1

    def add_nested_halt(self, halted: Halted) -> None:
        """Remember that a nested step has halted. The run pauses for it once the enclosing step has ended."""
        self._nested_halts.append(halted)

    def release_memory(self, signal: Paused) -> None:
        """Replace this run's pause signal by `signal`, which all suspended runs share, to save memory."""
        self._signal = signal

    def resume(self) -> None:
        self._signal = None
        self.recheck()  # a call that never saw the pause still holds the reason for which it was blocked
        self._nested_halts.clear()
        for timers in self._timers:
            timers.release()
        self.changed()

    def close(self) -> None:
        """Disable pausing, because the turn ends in another way. Blocked and new calls are cancelled."""
        self._closed = True
        if self._outer is not None:
            self._outer._timers = [timers for timers in self._outer._timers if timers not in self._timers]
        self.changed()

    def changed(self) -> None:
        if self._watching:
            watching = self._watching
            self._watching = []
            for waiter in watching:
                if not waiter.done():
                    waiter.set_result(None)
        if self._outer is not None:
            self._outer.changed()

    async def next_change(self) -> None:
        """Wait for the next `changed`. This uses less memory than an `asyncio.Event` for each suspended run."""
        change: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._watching.append(change)
        await change

    async def idle(self) -> None:
        while self._busy:
            await self.next_change()

    async def ended(self) -> None:
        """Wait until every call has finished. If the run pauses meanwhile, suspend the code or raise `Paused`."""
        while True:
            while self._busy or self._blocked:
                await self.next_change()
            if self._signal is None:
                return
            await self.journal.suspend(self._signal)

    @property
    def _busy(self) -> bool:
        if self._calls or self._in_flight or any(timers.replaying for timers in self._timers):
            return True
        return self._outer is None and self.journal.busy

    async def _admit(self) -> None:
        """Delay a new call while the run is pausing or paused. Raise `Paused` if the code cannot be suspended."""
        if self._closed:
            raise asyncio.CancelledError("the turn has ended")
        while True:
            while self._pausing is not None or self._halted:
                await self.next_change()
            if self._signal is None:
                return
            # The run is paused, but the code has work to do.
            await self.journal.suspend(self._signal, early=True)

    @property
    def _halted(self) -> bool:
        return any(isinstance(signal, ResumeHalt) for signal in self._signals())

    def _signals(self) -> list[Paused]:
        signals: list[Paused] = []
        for blocked in self._blocked:
            signals.extend(blocked)
        return signals

    async def _fires_soon(self) -> bool:
        """Wait for a timer of the code that is due sooner than a pause could be recorded. Return False if none is."""
        due = self._next_timer()
        left = None if due is None else (due - self.journal.writer.clock.now()).total_seconds()
        if left is None or left > _SOON or self._halted:  # no timer is recorded while a call is halted
            return False
        if left < -_SOON:
            for timers in self._timers:
                timers.rearm()  # the loop's clock has fallen behind, for example while the machine slept
        with suppress(TimeoutError):
            async with asyncio.timeout(max(left, 0.0) + _SOON):
                await self.next_change()
        return True

    async def _pause(self) -> None:
        try:
            nested = [unpaused_halt(halt, brief=True) for halt in self._nested_halts]
            signals = [*self._signals(), *nested]
            due = self._next_timer()
            if due is not None:
                signals.append(Sleeping(self.journal.writer.place.run, "a timer of the code", timestamp(due)))
            signal = await self.journal.block(signals)
            self.journal.writer.end(signal)
            for timers in self._timers:
                timers.hold()
            self._signal = signal
        finally:
            self._pausing = None
            self.changed()

    def _next_timer(self) -> datetime | None:
        return min((timers.earliest for timers in self._timers if timers.earliest is not None), default=None)


class ActiveCall:
    """The context manager of `PauseCoordinator.active_call`. Every step uses it, and a generator would be slower."""

    __slots__ = ("_caller", "_nested", "_pausing")

    def __init__(self, pausing: PauseCoordinator) -> None:
        self._pausing = pausing
        self._nested = bool(running_steps(pausing.journal) or running_tool(pausing.journal.writer))

    async def __aenter__(self) -> None:
        self._caller = caller = active_task.get()
        if caller is not None:
            caller.callbacks = 0
            if caller.overdue:
                raise_overdue(caller)
        active_task.set(None)  # until the call ends, the running code is the library's and not the caller's
        try:
            await self._pausing.enter_call(is_nested=self._nested)
        except BaseException:
            active_task.set(caller)
            raise

    async def __aexit__(self, kind: object, raised: BaseException | None, trace: object) -> None:
        try:
            await self._pausing.exit_call(raised, is_nested=self._nested)
            if not self._nested:
                await self._pausing.journal.return_to_code(raised)
        finally:
            active_task.set(self._caller)


def raise_overdue(caller: CodeTask) -> None:
    """Raise `CancelledError` for a timeout that expired during the task's unsafe step, unless its block has exited."""
    overdue = caller.overdue
    caller.overdue = False
    task = asyncio.current_task()
    if overdue and task is not None and task.cancelling():
        raise asyncio.CancelledError("a timeout expired while an unsafe step was in flight")


class UsageChecks:
    """The checks that reject a call before anything is written."""

    __slots__ = ("_journal", "_services")

    def __init__(self, journal: JournalPort, services: RunServices) -> None:
        self._journal = journal
        self._services = services

    @property
    def ended(self) -> bool:
        """True once the run has ended. Recorded steps still return their values, but no new call starts."""
        closed = self._journal.writer.fold.closed_by
        return bool(self._services.ended) or (isinstance(closed, Commit) and closed.advancing)

    def not_inside(self, what: str, name: str) -> None:
        """Raise ConfigError inside a step's function or an unsafe tool: a replay does not execute those again."""
        where = self.unreplayed_call()
        if where:
            raise ConfigError(
                f"Cannot use {what} {name!r} inside {where}, which is not executed again in a replay. Move it before "
                "or after, into the run's own code."
            )

    def unreplayed_call(self) -> str:
        """Name the step or the unsafe tool that encloses the current code, in which the run cannot pause."""
        steps = running_steps(self._journal)
        if steps:
            return f"step {steps[-1]!r}"
        if self._services.unsafe_tool:
            return f"unsafe tool {self._services.unsafe_tool!r}"
        tool = running_tool(self._journal.writer)
        if tool is not None and tool.replay == "unsafe":
            return f"unsafe tool {tool.name!r}"
        return ""

    def not_ended(self) -> None:
        if self.ended:
            run = self._journal.writer.place.run
            raise RunEnded(
                f"Run {run} is {self._services.ended or 'completed'}. Its recorded steps still return their values, "
                "but no new call can start. Use another run id for new work."
            )

    def not_rolling_back(self, what: str, name: str) -> None:
        if self._services.undoing is not None:
            run = self._journal.writer.place.run
            raise RollingBack(f"Cannot wait for {what} {name!r}: run {run} is being rolled back.")
