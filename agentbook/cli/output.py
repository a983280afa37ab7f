"""Options, exit codes, printing and book access shared by the commands."""

# Typer 0.36 deprecates `help=`, but Colab's version lacks its replacement.
# pyright: reportDeprecated=false

from __future__ import annotations

import asyncio
import functools
import inspect
import json
import logging
import shlex
import traceback
from collections.abc import AsyncGenerator, Callable, Collection, Generator, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import asdict, is_dataclass
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any

import typer
from pydantic import BaseModel
from rich.console import Console
from rich.text import Text

from agentbook.base.errors import AgentbookError, ConfigError, UsageError
from agentbook.base.notices import ESCAPES, one_message, printable, redacted
from agentbook.base.settings import DEFAULT_FOLDER, Settings, server_url
from agentbook.book import Book, Run
from agentbook.book import open as open_book
from agentbook.book.commands.options import Options
from agentbook.book.runtime import code_loading
from agentbook.book.second_book import other_book, with_checked_folder
from agentbook.durable.runs.backups import check_book
from agentbook.jetstream.client.connection import Connection, connect, parse
from agentbook.jetstream.server import embedded
from agentbook.jetstream.server.folder import Folder as EmbeddedFolder

BAD_NEWS = 1
"""Exit code: the command found a problem, such as a damaged journal."""

NOT_DONE = 2
"""Exit code: the command could not run. The argument parser uses the same code."""

_JSON_ESCAPES = {code: f"\\u{code:04x}" for code in ESCAPES}

Folder = Annotated[Path | None, typer.Option("--dir", help="Folder of the embedded server.", show_default=".agentbook")]
Url = Annotated[
    str | None,
    # Prefer the variable: other users of the machine can read a password on the command line.
    typer.Option("--url", help="The URL of an external NATS server.", show_default="AGENTBOOK_URL"),
]
AsJson = Annotated[bool, typer.Option("--json", help="Print JSON.")]
RunId = Annotated[str, typer.Argument(metavar="RUN", help="The run's id.", show_default=False)]

console = Console(highlight=False, soft_wrap=True)
_errors = Console(stderr=True, highlight=False, soft_wrap=True)


def error_text(error: Exception) -> str:
    """Return the message of an `AgentbookError`, or the traceback of any other error."""
    if isinstance(error, AgentbookError):
        return str(error)
    first = frames = error.__traceback__
    while frames is not None:
        if frames.tb_frame.f_globals.get("__name__") == code_loading.__name__:
            first = frames.tb_next  # the user's module has raised, so the frames that led to it are noise
        frames = frames.tb_next
    return "".join(traceback.format_exception(type(error), error, first)).strip()


def log_to_stderr() -> None:
    """Print the warnings and errors of a service, unless the code that it has loaded has set up logging."""
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s", datefmt="%Y-%m-%dT%H:%M:%S%z")


def say(text: object = "", style: str = "") -> None:
    """Print a line. Continuation lines are marked, so that untrusted text cannot imitate the CLI's output."""
    say_lines(str(text).replace("\n", "\n    │ "), style)


def say_lines(text: object, style: str = "") -> None:
    """Print multi-line text, with control codes escaped and without interpreting markup."""
    shown = printable(str(text))
    if style:
        console.print(Text(shown, style=style))
    else:
        typer.echo(shown)  # rich would take seconds for the lines of a long journal


def fail(text: str) -> None:
    _errors.print(Text.assemble(("error: ", "bold red"), one_message(redacted(text))))


def bad_news(text: object) -> typer.Exit:
    """Print a problem that the command found, and return the exception to exit with."""
    fail(str(text))
    return typer.Exit(BAD_NEWS)


def as_json(value: object) -> None:
    text = json.dumps(value, indent=2, default=_plain, ensure_ascii=False)
    typer.echo(printable(text.translate(_JSON_ESCAPES)))


def _plain(value: object) -> object:
    if isinstance(value, BaseModel):
        return value.model_dump(mode="json")
    if is_dataclass(value) and not isinstance(value, type):
        return asdict(value)
    return str(value)


def short_duration(time: timedelta) -> str:
    """Format a duration in its largest unit: ``40 s``, ``5 min``, ``3 h``, ``12 d``."""
    seconds = max(int(time.total_seconds()), 0)
    for size, unit in ((86_400, "d"), (3_600, "h"), (60, "min")):
        if seconds >= size:
            return f"{seconds // size} {unit}"
    return f"{seconds} s"


def settings_for(folder: Path | None) -> Settings:
    if folder is None:
        return Settings().with_environment()
    settings = Settings(dir=folder).with_environment()
    # Also accept the parent folder, which contains the user's notebooks.
    name = DEFAULT_FOLDER.name
    with suppress(ConfigError):  # the option wins over an invalid AGENTBOOK_DIR
        name = Settings().with_environment().dir.name
    for within in (settings.dir / name, settings.dir / DEFAULT_FOLDER):
        if EmbeddedFolder(within).holds_book():
            return settings.replace(dir=within)
    return settings


def url_for(folder: Path | None, url: str | None) -> str | None:
    """Return the server's URL, or None for the embedded server. Options override ``AGENTBOOK_URL``."""
    return server_url(url or None, settings_for(folder))


def book_for(folder: Path | None, url: str | None, *, new: bool = False) -> tuple[Settings, str | None]:
    """Return the settings and the URL of a command's book.

    Raises:
        UsageError: The folder has no book, and `new` is not set.
        ConfigError: The command would create a second book in a project.
    """
    settings = settings_for(folder)
    url = url_for(folder, url)
    if url is not None:
        return settings, url
    if not (new or EmbeddedFolder(settings.dir).holds_book()):
        raise UsageError(f"No book found in {EmbeddedFolder(settings.dir).path}. {how_to_find_book(settings)}")
    return with_checked_folder(settings, is_command=True), None


def how_to_find_book(settings: Settings) -> str:
    """Return the advice for a command whose folder has no book."""
    other = other_book(settings)
    if other is not None:
        return f"This project has one in {other}. To use it, add `--dir {shlex.quote(str(other))}`."
    nearby = sorted(EmbeddedFolder(settings.dir).path.parent.glob(f"*/{DEFAULT_FOLDER}"))
    example = f" (such as {nearby[0].parent})" if nearby else ""
    return (
        f"Change to the folder of your notebook or script{example}, or pass --dir. A book is created by the first "
        "run, or by `agentbook server up`."
    )


@asynccontextmanager
async def connected(settings: Settings, url: str | None) -> AsyncGenerator[tuple[Connection, str]]:
    """Yield a connection to `url` or the embedded server, and a description of its location."""
    async with AsyncExitStack() as held:
        if url is None:
            lease = embedded.acquire(settings)
            held.callback(lease.release)
            target = lease.target
            place = str(lease.dir)
        else:
            target = parse(url)
            place = target.url
        connection = await connect(target, settings)
        held.push_async_callback(connection.close)
        yield connection, place


async def require_book(settings: Settings, url: str | None) -> None:
    """Raise `UsageError` if the server has no book in the namespace. Opening it would create an empty one."""
    async with connected(settings, url) as (connection, place):
        await check_book(connection, place)


@contextmanager
def opened(folder: Path | None, url: str | None, *, new: bool = False) -> Generator[Book]:
    """Open the book for a command. Unless `new` is set, raise `UsageError` if it does not exist."""
    settings, url = book_for(folder, url, new=new)
    with ExitStack() as held:
        if url is None:  # so that the server does not stop between the two connections
            held.callback(embedded.acquire(settings).release)
        if not new:
            asyncio.run(require_book(settings, url))
        yield held.enter_context(open_book(url, settings=settings))


def with_book(command: Callable[..., None]) -> Callable[..., None]:
    """Add ``--dir`` and ``--url`` to a command whose first parameter is a `Book` or a `Run`, and open that for it.

    A `Run` becomes the argument ``RUN``. The fields of a parameter ``options`` become the command's options. Any other
    command is returned as it is.
    """
    first, *rest = inspect.signature(command, eval_str=True).parameters.values()  # noqa: TID251 - needs the types
    if first.annotation not in (Book, Run):
        return command
    annotations = {parameter.name: parameter.annotation for parameter in rest}
    options: type[Options] | None = annotations.get("options")

    @functools.wraps(command)
    def call(folder: Path | None, url: str | None, **values: Any) -> None:
        if options is not None:
            values["options"] = options.parse({name: values.pop(name) for name in options.model_fields})
        with opened(folder, url) as book:
            if first.annotation is Book:
                command(book, **values)
            else:
                run = book.get(values.pop(first.name))
                command(run, **values)

    parameters: list[inspect.Parameter] = []
    if first.annotation is Run:
        parameters.append(first.replace(annotation=RunId))
    for parameter in rest:
        if parameter.name == "options":
            parameters += _options_of(parameter.annotation)
        else:
            parameters.append(parameter)
    _declare_parameters(call, [*parameters, _keyword("folder", Folder), _keyword("url", Url)])
    return call


def _options_of(options: type[Options]) -> Iterator[inspect.Parameter]:
    for name, field in options.model_fields.items():
        is_number = name in options.numbers()  # `Options.parse` reads it, because Typer would take 1.000 for 1
        option = typer.Option(f"--{name.replace('_', '-')}", help=field.description, metavar="N" if is_number else None)
        yield _keyword(name, Annotated[str | None if is_number else field.annotation, option], field.default)


def _keyword(name: str, annotation: object, default: object = None) -> inspect.Parameter:
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)


def _declare_parameters(command: Callable[..., None], parameters: Collection[inspect.Parameter]) -> None:
    """Tell Typer the arguments and options of a command that takes them as ``**keywords``."""
    vars(command)["__signature__"] = inspect.Signature(list(parameters))
    command.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
