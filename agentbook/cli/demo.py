"""The ``demo`` command: crash a process in the middle of a turn, and recover the run."""

# Typer 0.36 deprecates `help=`, but Colab's version lacks its replacement.
# pyright: reportDeprecated=false

from __future__ import annotations

import tempfile
import textwrap
from collections import Counter
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Annotated

import typer

from agentbook.base.errors import ConfigError, UsageError
from agentbook.base.settings import Settings
from agentbook.cli.output import BAD_NEWS, say_lines
from agentbook.crashlab import failpoints, parse_fault
from agentbook.crashlab.demo import Outcome, play
from agentbook.jetstream.server.embedded import down

_DEFAULT_FAULT = "inside_tool:refund"
_WIDTH = 80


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
        settings = Settings(server_grace=2.0, ack_wait=3.0, heartbeat=None, replicas=1).with_environment()
        try:
            outcome = play(Path(folder), fault, settings, _say)
        finally:
            if keep is None:
                with suppress(UsageError):  # if the server is still leased, it exits after its grace period
                    down(settings.replace(dir=Path(folder) / "store"), force=True)
    _print_outcome(outcome)
    if keep is not None:
        say_lines(f"Inspect the run: agentbook show order-42 --dir {keep / 'store'}")
    if not outcome.held:
        raise typer.Exit(BAD_NEWS)


def _say(text: str, style: str = "") -> None:
    say_lines(textwrap.fill(text, _WIDTH, subsequent_indent="  "), style)


def _print_outcome(outcome: Outcome) -> None:
    say_lines("")
    _print_calls(outcome)
    _say("The starts are counted in a file, independently of the journal.", "dim")
    say_lines("")
    _say(f"Answer: {outcome.answer}")
    say_lines("")
    for guarantee in outcome.guarantees:
        text = f"{guarantee.text}: {guarantee.figures}"
        if guarantee.held:
            _say(f"✓ {text}", "green")
        else:
            _say(f"✗ {text}", "bold red")


def _print_calls(outcome: Outcome) -> None:
    """Print what each process did with each call. The full timeline would not fit the screen."""
    rows = [row for row in outcome.timeline.rows() if row.position]
    processes = sorted({process for row in rows for process in row.cells})
    starts = Counter(effect.position for effect in outcome.effects)
    headings = "".join(f"process {process:<14}" for process in processes)
    say_lines(f"{'call':<24}{headings}starts", "bold")
    for row in rows:
        call = f"{row.position}  {row.label.partition('(')[0]}"
        if row.unsafe:
            call += " [unsafe]"
        marks = {process: mark.text for process, mark in row.cells.items()}
        cells = "".join(marks.get(process, "").ljust(22) for process in processes)
        say_lines(f"{call:<24}{cells}{starts[row.position]}", "yellow" if row.unsafe else "")
