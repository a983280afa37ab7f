"""The command table and the entry point of the CLI.

A command's module is imported when the command is used, because most of them import the whole package.
"""

# Typer 0.36 deprecates `help=`, but Colab's version lacks its replacement.
# pyright: reportDeprecated=false

from __future__ import annotations

import io
import re
import sys
import warnings
from collections import defaultdict
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from importlib import import_module
from itertools import groupby
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup

import agentbook
from agentbook.base import system
from agentbook.base.notices import AgentbookWarning

_DECIDE = "Decide whether a call may run."

_COMMANDS: dict[str, tuple[str, str]] = {
    "demo": ("demo.demo", "Crash an agent, and watch it recover."),
    "lab": ("server.lab", "Open the tutorial in JupyterLab."),
    "runs": ("runs.runs", "List the runs."),
    "show": ("runs.show", "Show a run's timeline."),
    "pending": ("runs.pending", "List what waits for you, with the commands that settle it."),
    "approve": ("runs.approve", _DECIDE),
    "deny": ("runs.deny", _DECIDE),
    "keep": ("runs.keep", "Answer a try's call with the result of its earlier version."),
    "answer": ("runs.answer", "Answer a run's question."),
    "resolve": ("runs.resolve", "Record the outcome of a call, if it is unknown."),
    "resume": ("runs.resume", "Resume halted or interrupted runs."),
    "cancel": ("runs.cancel", "End a run now."),
    "worker": ("worker.worker", "Execute the runs of a module or notebook."),
    "serve": ("serve.serve", "Serve the book over HTTP, with a web page and an API."),
    "token": ("serve.token", "Create, list and revoke the access tokens for HTTP."),
    "doctor": ("server.doctor", "Check the server, and say why runs are stuck."),
}
"""The top-level commands. Each has its function, as ``module.attribute`` in this package, and its summary."""

_GROUPS: dict[str, tuple[dict[str, str], str]] = {
    "control": (
        {
            "steer": "runs.steer",
            "inputs": "runs.inputs",
            "withdraw": "runs.withdraw",
            "stop": "runs.stop",
            "retry": "runs.retry",
            "override": "runs.override",
            "allow-effects": "runs.allow_effects",
            "fail": "runs.fail",
            "purge": "runs.purge",
        },
        "Steer, stop, retry or delete a run.",
    ),
    "journal": (
        {
            "show": "runs.show_journal",
            "graph": "runs.graph",
            "export": "runs.export",
            "check": "runs.check",
        },
        "Read, export and audit what runs have recorded.",
    ),
    "effects": (
        {"list": "runs.effects", "resolve": "runs.resolve_key", "release": "runs.release"},
        "List, resolve and release effect keys (once=).",
    ),
    "proof": (
        {"create": "proofs.prove", "verify": "proofs.verify", "key": "proofs.key"},
        "Create and verify proofs that a call was part of a run.",
    ),
    "server": (
        {
            "up": "server.up",
            "down": "server.down",
            "status": "server.status",
            "backup": "backups.backup",
            "restore": "backups.restore",
            "dead-letters": "runs.dead_letters",
            "requeue": "runs.requeue",
        },
        "The book's NATS server: up, down, status and backups.",
    ),
}
"""The groups of rarer commands. Each has the functions of its commands, and its summary."""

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


_TAKE_VALUES = ("steer", "withdraw", "answer", "approve", "deny")
_OPTIONS: dict[str, dict[str, Any]] = {
    **{name: {"cls": _TakesValues} for name in _TAKE_VALUES},
    # Arguments after ``--`` are passed to JupyterLab.
    "lab": {"context_settings": {"allow_extra_args": True, "ignore_unknown_options": True}},
}


class _Commands(Mapping[str, Any]):
    """Commands and groups by name. Looking up a command imports its module."""

    def __init__(self, members: Mapping[str, str | TyperGroup]) -> None:
        self._members = members

    def __iter__(self) -> Iterator[str]:
        return iter(self._members)

    def __len__(self) -> int:
        return len(self._members)

    def __getitem__(self, name: str) -> Any:
        member = self._members[name]
        if isinstance(member, TyperGroup):
            return member

        from agentbook.cli.output import with_book

        module, _, attribute = member.partition(".")
        command = getattr(import_module(f"agentbook.cli.{module}"), attribute)
        single = typer.Typer(add_completion=False)
        single.command(name, **_OPTIONS.get(name, {}))(with_book(command))
        return typer.main.get_command(single)


class _CommandGroup(TyperGroup):
    """A group that answers an unknown name with the similar commands of all groups."""

    def __init__(self, members: Mapping[str, str | TyperGroup], **options: Any) -> None:
        options["commands"] = _Commands(members)
        super().__init__(**options)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        name = args[0]
        if name in list(self.commands) or ctx.resilient_parsing:
            return super().resolve_command(ctx, args)
        similar = " or ".join(f"`agentbook {command}`" for command in _similar_commands(name))
        advice = f" Did you mean {similar}?" if similar else ""
        if ctx.parent is not None:
            advice = f" `agentbook {self.name}` has {', '.join(self.commands)}.{advice}"
        return ctx.fail(f"No such command {name!r}.{advice}")


def _similar_commands(typed: str) -> list[str]:
    """Return the commands whose name, or whose function's name, is closest to `typed`."""
    by_name = defaultdict[str, list[str]](list)
    for name in (*_COMMANDS, *_GROUPS):
        by_name[name].append(name)
    for group, (functions, _) in _GROUPS.items():
        for name, function in functions.items():
            for word in {name, *name.split("-"), function.partition(".")[2]}:
                by_name[word].append(f"{group} {name}")
    closest = get_close_matches(typed, by_name, n=1, cutoff=0.7)
    return by_name[closest[0]] if closest else []


class _RootCommand(_CommandGroup):
    """The root command. Typer's own help would import every command, and would not fit on one screen."""

    def __init__(self, **options: Any) -> None:
        members: dict[str, str | TyperGroup] = {name: function for name, (function, _) in _COMMANDS.items()}
        for name, (functions, summary) in _GROUPS.items():
            members[name] = _CommandGroup(functions, name=name, help=summary, no_args_is_help=True)
        super().__init__(members, **options)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        del ctx, formatter  # Typer expects the help to be printed here
        options = " ".join(f"[{option.opts[0]}]" for option in self.params)
        typer.secho(f"Usage: agentbook {options} COMMAND", bold=True)
        typer.echo(self.help)
        for summary, names in groupby(_COMMANDS, key=lambda name: _COMMANDS[name][1]):
            typer.echo(f"  {', '.join(names):<15}{summary}")
        for name, (_, summary) in _GROUPS.items():
            typer.echo(f"  {name + ' ...':<15}{summary}")
        typer.echo(self.epilog)


app = typer.Typer(
    name="agentbook",
    cls=_RootCommand,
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
