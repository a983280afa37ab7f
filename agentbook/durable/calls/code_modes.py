"""`CodeMode`: how a run's code waits, halts and retries, on a worker or in a cell (internals/calls.md, Code modes).

The holder chooses one when it opens the run. A rule asks for the behavior that it depends on, and never compares modes.
"""

from __future__ import annotations

from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True, kw_only=True)
class CodeMode:
    """What the engine may assume about the code that makes a run's named calls.

    Attributes:
        pauses: a blocked call pauses the run, once its other calls have finished, and the code is suspended.
        waits_in_place: a blocked call waits under the run's claim, and a halt is raised as an error for the user. If
            the code neither pauses nor waits in place, a blocked call raises its signal.
        replays_timers: the code's own timeouts are recorded when they fire, and a replay fires them again. Otherwise
            only the calls that they cancel can be recorded, once an unsafe step or a question follows.
        detaches_steps: a step keeps running when its caller is cancelled, as by the stop button.
        has_own_loop: the code runs outside the run's event loop, and sends each call there, also from its threads.
        runs_in_blocks: the code is a series of blocks, which the user executes in any order and any number of times.
            So an execution need not reach every recorded call, and its end is not the end of the run.
        accepts_edits: the user edits the code while the run is held, and means the edit to apply to recorded steps.
        captures_globals: the globals that a lambda reads identify its step, because loop variables are globals.
        shows_output: the user watches the code, so the output of a step is displayed as well as recorded.
    """

    pauses: bool
    waits_in_place: bool
    replays_timers: bool
    detaches_steps: bool
    has_own_loop: bool
    runs_in_blocks: bool
    accepts_edits: bool
    captures_globals: bool
    shows_output: bool


ON_WORKER = CodeMode(
    pauses=True,
    waits_in_place=False,
    replays_timers=True,
    detaches_steps=False,
    has_own_loop=False,
    runs_in_blocks=False,
    accepts_edits=False,
    captures_globals=False,
    shows_output=False,
)
"""A workflow, a handler, or the calls that one of their tools makes through its `ToolCall`."""

WITHIN_TOOL = replace(ON_WORKER, pauses=False)
"""A call of a handler's own `WorkflowContext` inside a tool. It raises its signal, and the turn pauses for the tool."""

IN_CELL = CodeMode(
    pauses=False,
    waits_in_place=True,
    replays_timers=False,
    detaches_steps=True,
    has_own_loop=True,
    runs_in_blocks=True,
    accepts_edits=True,
    captures_globals=True,
    shows_output=True,
)
"""A `book.run` block or a `book.once` event, in a notebook or a script."""
