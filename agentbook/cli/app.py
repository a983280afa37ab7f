"""The command table and the entry point of the CLI."""

from __future__ import annotations

import sys
from typing import Any

import typer

import agentbook
from agentbook.cli import backups, check_deploy, demo, proofs, runs, serve, server, worker
from agentbook.cli.output import NOT_DONE, TakesValues, error_text, fail, set_up_process, with_book

app = typer.Typer(
    name="agentbook",
    help="Durable agents on NATS JetStream: inspect, resume and audit their runs.",
    epilog="Exit codes: 0 success; 1 a problem was found (a damaged journal, a failed run); 2 the command could "
    "not run (unknown run, no server, bad argument).",
    no_args_is_help=True,
    add_completion=True,
    pretty_exceptions_enable=False,
)
_PANELS = {
    "Get started": [demo.demo, server.lab],
    "Inspect runs": [runs.runs, runs.pending, runs.show, runs.calls, runs.graph, runs.inputs, runs.effects],
    "Answer and send messages": [
        runs.answer, runs.approve, runs.deny, runs.resolve, runs.steer, runs.followup, runs.withdraw,
    ],
    "Control runs": [
        runs.attach, runs.resume, runs.retry, runs.override, runs.stop, runs.fail, runs.cancel, runs.purge, runs.prune,
        runs.release,
    ],
    "Experiment": [runs.fork, runs.compare],
    "Audit": [proofs.prove, proofs.verify, proofs.key],
    "Deploy": [worker.worker, serve.serve, serve.token, check_deploy.check_deploy],
    "Manage the server": [
        server.up, server.down, server.status, server.doctor, backups.backup, backups.restore,
    ],
}  # fmt: skip
"""The commands, under their headings in ``agentbook --help``."""

_TAKE_VALUES = (runs.fork, runs.steer, runs.followup, runs.withdraw, runs.answer, runs.approve, runs.deny)
_OPTIONS: dict[object, dict[str, Any]] = {
    **{command: {"cls": TakesValues} for command in _TAKE_VALUES},
    # Arguments after ``--`` are passed to JupyterLab.
    server.lab: {"context_settings": {"allow_extra_args": True, "ignore_unknown_options": True}},
}
for panel, commands in _PANELS.items():
    for command in commands:
        app.command(rich_help_panel=panel, **_OPTIONS.get(command, {}))(with_book(command))
app.add_typer(runs.journal, name="journal", rich_help_panel="Audit")
app.add_typer(runs.dead, name="dead", rich_help_panel="Manage the server")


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
