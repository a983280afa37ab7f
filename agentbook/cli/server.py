"""The ``server up``, ``server down``, ``server status``, ``doctor`` and ``lab`` commands."""

# Typer 0.36 deprecates `help=`, but Colab's version lacks its replacement.
# pyright: reportDeprecated=false

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from dataclasses import asdict
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

import typer

import agentbook
from agentbook.base import system
from agentbook.base.errors import ConfigError, MissingExtra, ServerError, UsageError
from agentbook.base.file_writing import FileKind, user_file
from agentbook.base.ids import text_token
from agentbook.base.settings import DEFAULT_FOLDER, Settings
from agentbook.book.monitoring.diagnosis import count_runs, examine_runs
from agentbook.cli.backups import existing_book
from agentbook.cli.output import (
    BAD_NEWS,
    AsJson,
    Folder,
    Url,
    as_json,
    book_for,
    how_to_find_book,
    opened,
    require_book,
    say,
    settings_for,
    url_for,
)
from agentbook.durable.runs.status_words import status_word
from agentbook.jetstream import doctor as jetstream_doctor
from agentbook.jetstream.client.connection import Connection, parse
from agentbook.jetstream.server import embedded
from agentbook.jetstream.server.folder import Folder as EmbeddedFolder

_SIGNS = {"ok": ("✓", "green"), "warn": ("!", "yellow"), "fail": ("✗", "bold red")}

_INDEX = "00_start_here.ipynb"
_PACKAGE = Path(agentbook.__file__).parent


def up(folder: Folder = None, url: Url = None) -> None:
    """Start the embedded nats-server and create its streams. The server exits after a period without clients.

    With an external server, only create the streams.
    """
    with opened(folder, url, new=True) as book:
        if not book.core.embedded:
            say(f"up: the external server {book.core.target.url} has agentbook's streams")
            return
        grace = book.settings.server_grace
        say(f"up: {book.core.target.url}, durability {book.settings.durability}, in {book.settings.dir}")
    say(f"The server exits {grace:g} s after its last client disconnects (AGENTBOOK_SERVER_GRACE).")


def down(
    folder: Folder = None,
    force: Annotated[bool, typer.Option("--force", help="Stop it even if it is in use.")] = False,
) -> None:
    """Stop the embedded nats-server."""
    settings = settings_for(folder)
    if url_for(folder, None) is not None:
        raise UsageError(
            "AGENTBOOK_URL names an external server, which agentbook does not stop. To stop an embedded server, "
            f"specify its folder: agentbook server down --dir {settings.dir}"
        )
    if embedded.down(settings, force=force):
        say(f"stopped the server in {settings.dir}; opening the book starts it again")
    else:
        say(f"no server runs in {settings.dir}")


def status(folder: Folder = None, url: Url = None, json: AsJson = False) -> None:
    """Show the server's state, its clients, the runs by status, and why runs are not progressing.

    Exit 1 if a run is halted or a check fails, or 2 if there is no book or the external server is unreachable.
    """
    counts: dict[str, int] = {}

    async def examine(connection: Connection) -> list[jetstream_doctor.Check]:
        counts.update(await count_runs(connection))
        return await examine_runs(connection)

    settings, url = book_for(folder, url)
    checks = asyncio.run(jetstream_doctor.doctor(settings, url, more=examine))
    failed = {check.name for check in checks if check.verdict == "fail"}
    facts: dict[str, object] = {}
    lines: list[str] = []
    if url is not None:
        facts = {"url": parse(url).url}
        if "connection" in failed:
            raise ServerError(_trouble_in(checks))
        lines = [f"{facts['url']}  external server, reachable; run `agentbook doctor` for details"]
    elif "supervisor" not in failed:
        facts, lines = _embedded_status(settings)
    if lines and not (failed or counts):  # the server responds, but may lack the streams
        asyncio.run(require_book(settings, url))
    if not lines and not failed:
        lines = [f"no server runs in {settings.dir}; `agentbook server up` starts it, and so does opening a book"]
        checks += _examine_offline(settings, examine)
    if any(counts.values()) or (counts and facts):
        facts["runs"] = counts
        by_status = ", ".join(f"{count:,} {status_word(name)}" for name, count in counts.items() if count)
        lines.append(f"runs: {by_status or 'none'}")
    trouble = _trouble_in(checks)
    if trouble:
        facts["trouble"] = trouble
    if json:
        as_json(facts or None)
    else:
        for line in lines:
            say(line)
        _say_checks([check for check in checks if _needs_attention(check)])
    if trouble or counts.get("halted"):
        raise typer.Exit(BAD_NEWS)


def _trouble_in(checks: list[jetstream_doctor.Check]) -> str:
    return "; ".join(f"{check.found}: {check.advice}" for check in checks if check.verdict == "fail")


def _embedded_status(settings: Settings) -> tuple[dict[str, object], list[str]]:
    """Describe the embedded server as data and as lines of text. Both are empty if it is not running."""
    found = embedded.status(settings)
    if found is None:
        return {}, []
    users = ", ".join(map(str, found.leases)) or "nobody"
    server = found.server_pid or "stopped"
    lines = [
        f"{found.url}  durability {found.durability}  in {found.dir}",
        f"supervisor {found.supervisor_pid}  server {server}  restarts {found.restarts}  used by {users}",
    ]
    return asdict(found), lines


def _needs_attention(check: jetstream_doctor.Check) -> bool:
    return check.verdict == "fail" or (check.name == "runs" and check.verdict == "warn")


def _examine_offline(settings: Settings, examine: jetstream_doctor.Examine) -> list[jetstream_doctor.Check]:
    """Return the failed checks of a book whose server is not running: its runs may still need an operator."""

    async def failures() -> list[jetstream_doctor.Check]:
        async with existing_book(settings.dir, None) as (connection, _):
            return [check for check in await examine(connection) if check.verdict == "fail"]

    try:
        return asyncio.run(failures())
    finally:
        with suppress(UsageError):  # another process has opened the book meanwhile
            embedded.down(settings)


def doctor(folder: Folder = None, url: Url = None, json: AsJson = False) -> None:
    """Check the machine, the folder, the server, its streams and the runs.

    Exit 1 if a check fails, or if the folder has no book.
    """
    settings = settings_for(folder)
    checks = asyncio.run(jetstream_doctor.doctor(settings, url_for(folder, url), more=examine_runs))
    is_stopped = any(check.name == "supervisor" and check.verdict == "warn" for check in checks)
    book = EmbeddedFolder(settings.dir)
    if is_stopped and book.holds_book():
        checks = _check_offline(settings)
    elif is_stopped:
        checks = [check for check in checks if check.name != "supervisor"]
        advice = how_to_find_book(settings)
        checks.append(jetstream_doctor.Check("book", "fail", f"No book found in {book.path}", advice))
    if json:
        as_json(checks)
    else:
        _say_checks(checks)
    if any(check.verdict == "fail" for check in checks):
        raise typer.Exit(BAD_NEWS)


def _check_offline(settings: Settings) -> list[jetstream_doctor.Check]:
    """Start a book's server only for the checks: a stopped server is no problem if every run has ended."""
    try:
        return asyncio.run(jetstream_doctor.doctor(settings, start=True, more=examine_runs))
    finally:
        with suppress(UsageError):  # another process has opened the book meanwhile
            embedded.down(settings)


def _say_checks(checks: list[jetstream_doctor.Check]) -> None:
    for check in checks:
        sign, style = _SIGNS[check.verdict]
        line = f"{sign} {check.name}: {check.found}"
        if check.advice:
            line += f" — {check.advice}"
        say(line, style)


def lab(
    context: typer.Context,
    folder: Annotated[Path | None, typer.Option("--notebooks", help="Folder of the notebooks.")] = None,
    browser: Annotated[bool, typer.Option(help="Open a browser.")] = True,
    port: Annotated[int | None, typer.Option(help="The port. By default, JupyterLab chooses one.")] = None,
) -> None:
    """Open the tutorial notebooks in JupyterLab.

    An installed package first copies them to ./agentbook-notebooks, without overwriting existing files.
    """
    if find_spec("jupyterlab") is None:
        raise MissingExtra("agentbook lab", "lab")
    from jupyter_core.paths import jupyter_runtime_dir

    has_only_lessons = folder is None or not any(folder.rglob("*.ipynb"))
    place = prepared(folder)
    if has_only_lessons:
        _reserve_books(place)
    runtime = Path(jupyter_runtime_dir())
    runtime.mkdir(mode=0o700, parents=True, exist_ok=True)
    system.activate_environment(runtime / f"agentbook-{text_token(sys.executable)}")
    say(f"JupyterLab on {place}; stop it with Ctrl-C")
    command = [sys.executable, "-m", "jupyterlab", f"--ServerApp.root_dir={place}", "--ServerApp.ip=127.0.0.1"]
    if (place / _INDEX).exists():
        command.append(f"--LabApp.default_url=/lab/tree/{_INDEX}")
    if not browser:
        command.append("--no-browser")
    if port is not None:
        command.append(f"--ServerApp.port={port}")
    if system.is_root():
        command.append("--allow-root")
    sys.stdout.flush()
    system.exec_program([*command, *context.args])


def prepared(folder: Path | None) -> Path:
    """Return the folder to open, after copying the tutorial notebooks into it."""
    checkout = _PACKAGE.parent / "notebooks"
    shipped = _PACKAGE / "_notebooks"
    if folder is None and not shipped.is_dir() and checkout.is_dir():
        return checkout
    if not shipped.is_dir():
        if folder is not None and folder.is_dir():
            return folder.absolute()
        raise ConfigError("This installation has no example notebooks. Specify an existing folder with --notebooks.")
    place = (folder or Path("agentbook-notebooks")).absolute()
    for source in sorted(shipped.rglob("*")):
        copy = place / source.relative_to(shipped)
        is_bytecode = source.suffix == ".pyc"  # pip compiles the examples' modules
        if source.is_dir() or is_bytecode or copy.exists() or copy.is_symlink():
            continue
        copy.parent.mkdir(parents=True, exist_ok=True)
        with user_file(copy, FileKind("a tutorial's file")) as file:
            file.write(source.read_bytes())
        if source.suffix == ".ipynb":
            _trust(copy)
    return place


def _reserve_books(place: Path) -> None:
    """Give each folder of lessons a default book of its own, even if a folder above it has one."""
    for notebook in (*place.glob("*.ipynb"), *place.glob("[!.]*/*.ipynb")):
        with suppress(ServerError):  # opening the book reports that
            EmbeddedFolder(notebook.parent / DEFAULT_FOLDER).prepare()


def _trust(notebook: Path) -> None:
    """Sign a tutorial notebook. JupyterLab strips the styles from the saved outputs of untrusted notebooks."""
    import nbformat
    from nbformat.sign import NotebookNotary

    NotebookNotary().sign(nbformat.read(notebook, as_version=4))  # pyright: ignore[reportUnknownMemberType] - untyped
