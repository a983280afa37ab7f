"""The command table and the entry point of the CLI."""

from __future__ import annotations

import sys
from collections.abc import Callable
from itertools import chain
from typing import Any

import typer
from typer.core import TyperGroup

import agentbook
from agentbook.cli import backups, calls, check_deploy, demo, proofs, runs, serve, server, worker
from agentbook.cli.output import NOT_DONE, TakesValues, error_text, fail, say, say_lines, set_up_process, with_book

_Command = Callable[..., None]

_COMMON: dict[_Command, str] = {
    demo.demo: "Crash an agent, and watch it recover.",
    server.lab: "Open the tutorial in JupyterLab.",
    runs.runs: "List the runs.",
    runs.show: "Show a run's timeline.",
    runs.pending: "List what waits for you, with the commands that settle it.",
    runs.resume: "Resume halted or interrupted runs.",
    worker.worker: "Execute the runs of a module or notebook.",
    server.doctor: "Check the server, and say why runs are stuck.",
}
"""The commands that ``agentbook --help`` describes."""

_BY_TOPIC: dict[str, list[_Command | typer.Typer]] = {
    "Inspect": [calls.calls, runs.graph, runs.inputs, runs.attach, runs.compare],
    "Respond": [runs.answer, runs.approve, runs.deny, runs.resolve, runs.steer, runs.followup, runs.withdraw],
    "Control": [runs.retry, runs.override, runs.stop, runs.fail, runs.cancel, runs.purge, runs.prune, runs.fork],
    "Effects": [runs.effects, runs.resolve_key, runs.release],
    "Audit": [runs.journal, proofs.prove, proofs.verify, proofs.key],
    "Deploy": [serve.serve, serve.token, check_deploy.check_deploy],
    "Server": [server.up, server.down, server.status, backups.backup, backups.restore, runs.dead],
}
"""The other commands, which ``agentbook --help`` only names."""


def _name_of(command: _Command | typer.Typer) -> str:
    if isinstance(command, typer.Typer):
        return str(command.info.name)
    return command.__name__.replace("_", "-")


class _Overview(TyperGroup):
    """The root command, whose help fits on one screen."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        del ctx, formatter  # Typer expects the help to be printed here
        say("Usage: agentbook COMMAND [ARGS]...", "bold")
        say_lines(f"{self.help}\n")
        for command, summary in _COMMON.items():
            say(f"  {_name_of(command):<12}{summary}")
        say_lines("\nMore commands (see `agentbook COMMAND --help`):", "bold")
        for topic, commands in _BY_TOPIC.items():
            say(f"  {topic + ':':<12}{', '.join(map(_name_of, commands))}")
        options = [option.opts[0] for option in self.params]
        say_lines(f"\nOptions: {', '.join(options)}\n{self.epilog}")


app = typer.Typer(
    name="agentbook",
    cls=_Overview,
    help="Durable agents on NATS JetStream: inspect, resume and audit their runs.",
    epilog="Exit codes: 0 success, 1 a problem was found, 2 the command could not run.",
    no_args_is_help=True,
    add_completion=True,
    pretty_exceptions_enable=False,
)

_TAKE_VALUES = (runs.fork, runs.steer, runs.followup, runs.withdraw, runs.answer, runs.approve, runs.deny)
_OPTIONS: dict[object, dict[str, Any]] = {
    **{command: {"cls": TakesValues} for command in _TAKE_VALUES},
    # Arguments after ``--`` are passed to JupyterLab.
    server.lab: {"context_settings": {"allow_extra_args": True, "ignore_unknown_options": True}},
}
for command in chain(_COMMON, *_BY_TOPIC.values()):
    if isinstance(command, typer.Typer):
        app.add_typer(command)
    else:
        app.command(**_OPTIONS.get(command, {}))(with_book(command))


def _version(requested: bool) -> None:
    if requested:
        typer.echo(agentbook.__version__)
        raise typer.Exit


@app.callback()
def _root(  # pyright: ignore[reportUnusedFunction] - typer calls it
    version: bool = typer.Option(False, "--version", callback=_version, is_eager=True, help="Show the version."),
) -> None:
    pass


def main() -> None:
    """Run the CLI. An `AgentbookError` is printed without a traceback."""
    set_up_process()
    try:
        # Otherwise Windows would expand an answer such as "*" or "~" to paths.
        app(windows_expand_args=False)
    except Exception as error:  # noqa: BLE001 - Python's own exit code would say that something was found
        fail(error_text(error))
        sys.exit(NOT_DONE)
    except KeyboardInterrupt:
        sys.exit(130)
