"""The ``server backup`` and ``server restore`` commands. They do not open a book, whose engine would advance runs."""

# Typer 0.36 deprecates `help=`, but Colab's version lacks its replacement.
# pyright: reportDeprecated=false

from __future__ import annotations

import asyncio
import shlex
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from typing import Annotated

import typer

from agentbook.base.errors import UsageError
from agentbook.base.settings import Settings
from agentbook.book.lifecycle import settle_copy
from agentbook.cli.output import Folder, Url, book_for, connected, say
from agentbook.durable.runs import backups
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.streams import REPLICAS
from agentbook.jetstream.server import embedded
from agentbook.views.words import plural

File = Annotated[Path, typer.Argument(metavar="FILE", help="The backup, a zip file.", show_default=False)]
Replace = Annotated[bool, typer.Option("--replace", help="Permanently delete the book at the destination.")]
Replicas = Annotated[
    int | None, typer.Option(help="The number of replicas of each stream.", show_default="3 on a cluster")
]


def backup(file: File, folder: Folder = None, url: Url = None) -> None:
    """Write the whole book to a new file. Runs can continue during the backup."""

    async def work() -> backups.Contents:
        async with existing_book(folder, url) as (connection, place):
            return await backups.backup(connection, file, place)

    contents = asyncio.run(work())
    say(f"{plural(len(contents.trees), 'run')} of {contents.place} in {file} ({file.stat().st_size / 1e3:,.0f} kB)")
    say(f"To restore them: agentbook server restore {shlex.quote(str(file))}", "dim")


def restore(
    file: File, folder: Folder = None, url: Url = None, replicas: Replicas = None, overwrite: Replace = False
) -> None:
    """Restore a backup to a folder or a server. Unfinished runs are suspended until you resume them."""
    contents = backups.contents_of(file)
    settings, server = book_for(folder, url, new=True)
    if settings.namespace != contents.namespace:
        raise UsageError(
            f"The backup has a different namespace. Set AGENTBOOK_NAMESPACE={contents.namespace or ''} to restore it."
        )

    async def work() -> list[str]:
        async with _destination(settings, server, replicas) as (connection, _):
            await backups.begin_restore(connection, replace=overwrite)
        with nullcontext(settings) if server else embedded.one_sync(settings) as for_upload:
            async with _destination(for_upload, server, replicas) as (connection, _):
                await backups.upload_streams(connection, file, contents)
        async with _destination(settings, server, replicas) as (connection, place):
            unfinished = await backups.finish_restore(connection, contents)
            say(f"{plural(len(contents.trees), 'run')} restored to {place}, as of {contents.made}")
            return unfinished

    unfinished = asyncio.run(work())
    if unfinished:
        there = _place_option(folder, url)
        count = plural(len(unfinished), "run")
        say(f"Unfinished and suspended: {count}. Calls that they made after the backup may be repeated.")
        say(f"    agentbook pending{there}  lists them")
        say(f"    agentbook resume --all --reason suspended{there}  resumes them; stop the old book first")


def _place_option(folder: Path | None, url: str | None) -> str:
    if url:
        return " --url URL"
    if folder:
        return f" --dir {shlex.quote(str(folder))}"
    return ""


@asynccontextmanager
async def existing_book(folder: Path | None, url: str | None) -> AsyncGenerator[tuple[Connection, str]]:
    settings, url = book_for(folder, url)
    async with connected(settings, url) as (connection, place):
        await backups.check_book(connection, place)
        if url is None:
            await settle_copy(connection)
        yield connection, place


@asynccontextmanager
async def _destination(
    settings: Settings, url: str | None, replicas: int | None
) -> AsyncGenerator[tuple[Connection, str]]:
    async with connected(settings, url) as (connection, place):
        if replicas is None:
            replicas = (settings.replicas or REPLICAS) if "cluster" in connection.server_info else 1
        connection.settings = settings.replace(replicas=replicas)
        if replicas != 1:
            place += f" ({replicas} replicas)"
        yield connection, place
