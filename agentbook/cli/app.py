"""The command table and the entry point of the CLI.

A command's module is imported when the command is used, because most of them import the whole package.
"""

from __future__ import annotations

import io
import re
import sys
import warnings
from collections.abc import Iterator, Mapping
from importlib import import_module
from itertools import chain
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup

import agentbook
from agentbook.base import system
from agentbook.base.notices import AgentbookWarning

_COMMON: dict[str, str] = {
    "demo.demo": "Crash an agent, and watch it recover.",
    "server.lab": "Open the tutorial in JupyterLab.",
    "runs.runs": "List the runs.",
    "runs.show": "Show a run's timeline.",
    "runs.pending": "List what waits for you, with the commands that settle it.",
    "runs.resume": "Resume halted or interrupted runs.",
    "worker.worker": "Execute the runs of a module or notebook.",
    "server.doctor": "Check the server, and say why runs are stuck.",
}
"""The commands that ``agentbook --help`` describes, each as ``module.attribute`` in this package."""

_BY_TOPIC: dict[str, list[str]] = {
    "Inspect": ["calls.calls", "runs.graph", "runs.inputs", "runs.attach", "runs.compare", "runs.export"],
    "Respond": [
        "runs.answer",
        "runs.approve",
        "runs.deny",
        "runs.resolve",
        "runs.steer",
        "runs.followup",
        "runs.withdraw",
    ],
    "Control": [
        "runs.retry",
        "runs.override",
        "runs.stop",
        "runs.fail",
        "runs.cancel",
        "runs.purge",
        "runs.prune",
        "runs.fork",
    ],
    "Effects": ["runs.effects", "runs.resolve_key", "runs.release"],
    "Audit": ["runs.journal", "proofs.prove", "proofs.verify", "proofs.key"],
    "Deploy": ["serve.serve", "serve.token"],
    "Server": ["server.up", "server.down", "server.status", "backups.backup", "backups.restore", "runs.dead"],
}
"""The other commands, which ``agentbook --help`` only names."""

_OPTION = re.compile(r"--?[A-Za-z][\w-]*(?==|$)")
_with_place = warnings.formatwarning


class _TakesValues(TyperCommand):
    """A command whose arguments may start with a dash, such as ``-5``. Mistyped options are still rejected."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        known: set[str] = set()
        for parameter in self.get_params(ctx):
            known.update(parameter.opts)
        ctx.ignore_unknown_options = all(found[0] in known for found in map(_OPTION.match, args) if found)
        return super().parse_args(ctx, args)


_TAKE_VALUES = ("fork", "steer", "followup", "withdraw", "answer", "approve", "deny")
_OPTIONS: dict[str, dict[str, Any]] = {
    **{name: {"cls": _TakesValues} for name in _TAKE_VALUES},
    # Arguments after ``--`` are passed to JupyterLab.
    "lab": {"context_settings": {"allow_extra_args": True, "ignore_unknown_options": True}},
}


def _name_of(path: str) -> str:
    return path.partition(".")[2].replace("_", "-")


class _Commands(Mapping[str, object]):
    """The commands by name. Looking one up imports its module."""

    def __init__(self) -> None:
        self._paths = {_name_of(path): path for path in chain(_COMMON, *_BY_TOPIC.values())}

    def __iter__(self) -> Iterator[str]:
        return iter(self._paths)

    def __len__(self) -> int:
        return len(self._paths)

    def __getitem__(self, name: str) -> object:
        module, _, attribute = self._paths[name].partition(".")
        command = getattr(import_module(f"agentbook.cli.{module}"), attribute)
        if isinstance(command, typer.Typer):
            return typer.main.get_group(command)

        from agentbook.cli.output import with_book

        single = typer.Typer(add_completion=False)
        single.command(name, **_OPTIONS.get(name, {}))(with_book(command))
        return typer.main.get_command(single)


class _Overview(TyperGroup):
    """The root command, whose help fits on one screen."""

    def __init__(self, **options: Any) -> None:
        options["commands"] = _Commands()
        super().__init__(**options)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        del ctx, formatter  # Typer expects the help to be printed here
        typer.secho("Usage: agentbook COMMAND [ARGS]...", bold=True)
        typer.echo(f"{self.help}\n")
        for path, summary in _COMMON.items():
            typer.echo(f"  {_name_of(path):<12}{summary}")
        typer.secho("\nMore commands (see `agentbook COMMAND --help`):", bold=True)
        for topic, paths in _BY_TOPIC.items():
            typer.echo(f"  {topic + ':':<12}{', '.join(map(_name_of, paths))}")
        options = [option.opts[0] for option in self.params]
        typer.echo(f"\nOptions: {', '.join(options)}\n{self.epilog}")


app = typer.Typer(
    name="agentbook",
    cls=_Overview,
    help="Durable agents on NATS JetStream: inspect, resume and audit their runs.",
    epilog="Exit codes: 0 success, 1 a problem was found, 2 the command could not run.",
    no_args_is_help=True,
    add_completion=True,
    pretty_exceptions_enable=False,
)


def _version(requested: bool) -> None:
    if requested:
        typer.echo(agentbook.__version__)
        raise typer.Exit


@app.callback()
def _root(  # pyright: ignore[reportUnusedFunction] - typer calls it
    version: bool = typer.Option(False, "--version", callback=_version, is_eager=True, help="Show the version."),
) -> None:
    pass


def _set_up_process() -> None:
    system.collect_garbage_rarely()
    warnings.formatwarning = _warning_line
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):  # Windows would write to a pipe in a code page without ✓.
            stream.reconfigure(encoding="utf-8", errors=stream.errors)


def _warning_line(
    message: Warning | str, category: type[Warning], filename: str, lineno: int, line: str | None = None
) -> str:
    """Format a warning, omitting the source location of agentbook's own."""
    if category is AgentbookWarning:
        return f"warning: {message}\n"
    return _with_place(message, category, filename, lineno, line)


def main() -> None:
    """Run the CLI. An `AgentbookError` is printed without a traceback."""
    _set_up_process()
    try:
        # Otherwise Windows would expand an answer such as "*" or "~" to paths.
        app(windows_expand_args=False)
    except Exception as error:  # noqa: BLE001 - Python's own exit code would say that something was found
        from agentbook.cli.output import NOT_DONE, error_text, fail

        fail(error_text(error))
        sys.exit(NOT_DONE)
    except KeyboardInterrupt:
        sys.exit(130)
