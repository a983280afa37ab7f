"""The commands of ``agentbook`` and how their errors look."""

from __future__ import annotations

import io
import sys
import traceback
import warnings

import typer

import agentbook
from agentbook.cli import backups, demo, runs, serve, server, worker
from agentbook.cli.output import NOT_DONE, fail
from agentbook.errors import AgentbookError
from agentbook.notices import AgentbookWarning

_with_place = warnings.formatwarning

app = typer.Typer(
    name="agentbook",
    help="Durable agents on a local NATS JetStream: look at their runs, resume them, audit their journals.",
    epilog="Exit codes: 0 all is well; 1 what was found is bad (a damaged journal, a failed run); "
    "2 the command could not be done (no such run, no server, a wrong argument).",
    no_args_is_help=True,
    add_completion=True,
    pretty_exceptions_enable=False,
)
demo.add_to(app)
server.add_lab(app)
server.add_server(app)
runs.add_runs(app)
runs.add_inputs(app)
runs.add_people(app)
runs.add_journal(app)
worker.add_worker(app)
serve.add_serve(app)
backups.add_backups(app)
runs.add_prune(app)
runs.add_dead_letters(app)


def _version(asked: bool) -> None:
    if asked:
        typer.echo(agentbook.__version__)
        raise typer.Exit


@app.callback()
def _root(  # pyright: ignore[reportUnusedFunction] - typer calls it
    version: bool = typer.Option(False, "--version", callback=_version, is_eager=True, help="Show the version."),
) -> None:
    pass


def _warning_line(
    message: Warning | str, category: type[Warning], filename: str, lineno: int, line: str | None = None
) -> str:
    """Format a warning. Of one of agentbook's, the text says all that whoever types a command needs."""
    ours = category is AgentbookWarning
    return f"warning: {message}\n" if ours else _with_place(message, category, filename, lineno, line)


def main() -> None:
    """Run the command line. An error of ours is one message, without a traceback."""
    warnings.formatwarning = _warning_line
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):  # Into a pipe Windows would write its code page, which has no ✓.
            stream.reconfigure(encoding="utf-8", errors=stream.errors)
    try:
        # Without patterns: on Windows the answer "*" would become the names of files, and "~" a folder.
        app(windows_expand_args=False)
    except AgentbookError as error:
        fail(str(error))
        sys.exit(NOT_DONE)
    except Exception:  # noqa: BLE001 - Python's own exit code would say that something was found
        fail(traceback.format_exc().rstrip())
        sys.exit(NOT_DONE)
    except KeyboardInterrupt:
        sys.exit(130)
