"""The ``demo`` command: crash a process in the middle of a turn, and recover the run."""

from __future__ import annotations

import tempfile
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from agentbook.base.errors import ConfigError, UsageError
from agentbook.base.settings import Settings
from agentbook.cli.output import BAD_NEWS, console, say_lines
from agentbook.crashlab import failpoints, parse_fault
from agentbook.crashlab.demo import Effect, Outcome, play
from agentbook.jetstream.server.embedded import down
from agentbook.views.timeline.text import legend

_DEFAULT_FAULT = "inside_tool:refund"


def demo(
    crash: Annotated[
        str | None,
        typer.Option(
            metavar="FAILPOINT[@ITERATION][:TOOL]",
            help=f"Where the first process is killed: {', '.join(failpoints())}.",
            show_default=_DEFAULT_FAULT,
        ),
    ] = None,
    no_crash: Annotated[bool, typer.Option("--no-crash", help="Run it without a crash.")] = False,
    keep: Annotated[
        Path | None, typer.Option(help="Keep the store in FOLDER/store, to inspect with `--dir FOLDER/store`.")
    ] = None,
) -> None:
    """Kill an agent's process right after a refund, resume the run, and count the calls that ran.

    Exit 1 if any guarantee failed.
    """
    if no_crash and crash is not None:
        raise ConfigError("--crash and --no-crash cannot be combined.")
    fault = None if no_crash else parse_fault(crash or _DEFAULT_FAULT)
    if keep is not None and (keep / "store").exists():
        raise ConfigError(f"{keep} contains the store of an earlier demo. Choose another folder.")
    place = tempfile.TemporaryDirectory(prefix="agentbook-demo-") if keep is None else nullcontext(str(keep))
    with place as folder:
        settings = replace(Settings.from_environment(), server_grace=2.0, ack_wait=3.0)
        try:
            outcome = play(Path(folder), fault, settings, say_lines)
        finally:
            if keep is None:
                with suppress(UsageError):  # if the server is still leased, it exits after its grace period
                    down(replace(settings, dir=Path(folder) / "store"), force=True)
    _print_outcome(outcome)
    if keep is not None:
        say_lines(f"\nInspect the run: agentbook show order-42 --dir {keep / 'store'}")
    if not outcome.held:
        raise typer.Exit(BAD_NEWS)


def _line(effect: Effect) -> str:
    return f"process {effect.pid}  {effect.kind:<5}  {effect.name:<13}  {effect.key}"


def _print_outcome(outcome: Outcome) -> None:
    say_lines("\nThe timeline", "bold")
    say_lines(str(outcome.timeline))
    say_lines(legend(str(outcome.timeline)), "dim")
    say_lines("\nCalls that actually started, counted in a file outside the journal", "bold")
    for effect in outcome.effects:
        say_lines(f"  {_line(effect)}")
    # Mermaid source is only useful to a program.
    if not console.is_terminal:
        say_lines("\nThe call graph (Mermaid)", "bold")
        say_lines(outcome.graph.to_mermaid())
    say_lines("\nGuarantees", "bold")
    for guarantee in outcome.guarantees:
        text = f"{guarantee.text}: {guarantee.figures}"
        if guarantee.held:
            say_lines(f"  ✓ {text}", "green")
        else:
            say_lines(f"  ✗ {text}", "bold red")
