"""The ``serve`` and ``token`` commands: the HTTP gateway and its access tokens."""

# Typer 0.36 deprecates `help=`, but Colab's version lacks its replacement.
# pyright: reportDeprecated=false

from __future__ import annotations

import math
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Annotated

import typer

from agentbook import views
from agentbook.agents.authoring import Runnable
from agentbook.agents.worker.registry import startables_in
from agentbook.base.errors import ConfigError, ServerError, UsageError
from agentbook.base.notices import printable
from agentbook.book import Book
from agentbook.book.commands.typed_answers import current_user
from agentbook.book.waiting import breakpoints
from agentbook.cli import worker
from agentbook.cli.output import AsJson, Folder, Url, as_json, log_to_stderr, opened, say, say_lines
from agentbook.cli.worker import Stops
from agentbook.durable.runs import storage
from agentbook.gateway import require_extra, tokens
from agentbook.gateway.tokens import Grant
from agentbook.jetstream.server.folder import Folder as BookFolder
from agentbook.jetstream.server.folder import read_small, write_private

_HOST = "127.0.0.1"
_PORT = 8080
_DAYS = 30
_MAX_DAYS = 36_500


def serve(
    sources: Annotated[
        list[str] | None,
        typer.Argument(metavar="[MODULE_OR_NOTEBOOK]...", help="The sources of the agents, as for `agentbook worker`."),
    ] = None,
    host: Annotated[str, typer.Option(help="The bind address. Beyond loopback, TLS is required.")] = _HOST,
    port: Annotated[int, typer.Option(min=0, max=65_535, help="The port; 0 picks a free one.")] = _PORT,
    works: Annotated[bool, typer.Option("--worker/--no-worker", help="Also execute the agents' runs.")] = True,
    public_url: Annotated[list[str] | None, typer.Option(help="An external URL, such as that of a proxy.")] = None,
    allow_origin: Annotated[list[str] | None, typer.Option(help="An origin that may use the API (CORS).")] = None,
    certfile: Annotated[Path | None, typer.Option(help="The TLS certificate, as PEM.")] = None,
    keyfile: Annotated[Path | None, typer.Option(help="The certificate's private key.")] = None,
    max_body: Annotated[
        int | None, typer.Option(min=1, help="The request size limit in bytes.", show_default="16 MiB")
    ] = None,
    drain: Annotated[float, typer.Option(min=0, help="Seconds to wait for calls in flight on shutdown.")] = 20.0,
    access_log: Annotated[bool, typer.Option("--access-log", help="Print a line of JSON for each request.")] = False,
    folder: Folder = None,
    url: Url = None,
) -> None:
    """Serve the book over HTTP: a web page, an API, and a bridge for workers in any language.

    On a terminal, it prints a link with full access. Create restricted links with `agentbook token`. On SIGTERM or
    Ctrl-C, it drains like a worker.
    """
    require_extra()
    from agentbook.gateway import application, server

    server.check_tls(host, public_url or (), certfile, keyfile)
    agents = agents_in(sources or [])
    log_to_stderr()
    breakpoints.skip_without_keyboard()
    with server.listen(host, port) as listener, opened(folder, url, new=True) as book, Stops() as stops:
        urls = [*(public_url or ()), server.url_of(host, listener, tls=certfile is not None)]
        limit = max_body or application.MAX_BODY
        app = application.app(book, public_urls=urls, allow_origins=allow_origin or (), max_body=limit)
        if not works:
            book.core.service.call(book.core.worker.drain, 0)
        book.register(*agents.values())
        own, path = _own_token(book)
        book.core.call(storage.note_gateway_address, urls[0])
        worker.add_hooks(book)
        offered = ", ".join(sorted(agents)) or "the book"
        if not works:
            offered += " without a worker"
        _announce(offered, urls, own, path)
        log_access = say if access_log else None
        web = server.Server(app, certfile, keyfile, log_access)

        def stop_if_unexpected(_: object) -> None:
            if not web.should_exit:
                stops()

        # Uvicorn runs in a thread so that this one handles signals, and stops worker and web server together.
        with ThreadPoolExecutor(1, "agentbook-http") as thread:
            serving = thread.submit(web.run, [listener])
            serving.add_done_callback(stop_if_unexpected)
            try:
                worker.watch(book, stops, math.inf, say)
                worker.finish_turns(book, stops, drain, say)  # first, so that open streams receive the answers
            finally:
                web.should_exit = True
            serving.result()
        worker.close(book, stops)


def _announce(offered: str, urls: list[str], own_token: str, token_file: Path) -> None:
    text = f"serving {offered} on {urls[-1]} · stop it with Ctrl-C\n"
    if sys.stdout.isatty():  # any other output may be kept as a log
        text += f"\n    {_link(urls[0], own_token)}\n\nThis link has full access. "
    text += f"The owner's token is in {token_file}. For a colleague: agentbook token NAME --for talk"
    say_lines(text)


def agents_in(sources: list[str]) -> dict[str, Runnable]:
    everything: dict[str, Runnable] = {}
    for source in sources:
        found, lacking = worker.defined_in(source)
        for item in lacking:
            say(f"not served: {item}")
        everything |= {f"{source}:{name}": item for name, item in found.items()}
    return startables_in(everything)


def _own_token(book: Book) -> tuple[str, Path]:
    """Return the owner's token and its file. A new token is issued if the stored one is invalid or not private."""
    folder = BookFolder(book.settings.dir)
    name = "token"
    if not book.core.embedded or book.settings.namespace is not None:
        name += "-" + book.core.service.call(book.core.connection.book_id)
    folder.prepare()
    try:
        path = folder.private_folder() / name
        stored = read_small(path).decode("utf-8-sig", "replace").strip()
        own = read_small(path, secret=True).decode("utf-8-sig", "replace").strip()
        if stored and not own:  # other users could read it
            book.core.call(tokens.revoke_one, stored)
        if book.core.call(tokens.verify, own) is None:
            own = book.core.call(tokens.issue, Grant(name=current_user(), right="all"))
            write_private(path, own)
    except OSError as error:
        raise ServerError(f"Cannot store the token in {folder.path}: {error.strerror}", "store_unavailable") from None
    return own, path


def token(
    name: Annotated[str | None, typer.Argument(help="The token's owner. Omit it to list the tokens.")] = None,
    right: Annotated[
        tokens.Right | None,
        typer.Option(
            "--for",
            help="read; talk: also inputs and answers; run: also start, cancel, resolve, delete; work: the bridge; "
            "chat: one AG-UI thread, for a customer.",
            show_default="read",
        ),
    ] = None,
    days: Annotated[
        float | None, typer.Option(help="Days until expiry, or inf.", show_default=f"{_DAYS}; for work: inf")
    ] = None,
    run: Annotated[str | None, typer.Option(help="Restrict the token to this run.")] = None,
    agents: Annotated[
        list[str] | None,
        typer.Option("--agent", "--agents", help="Comma-separated agents to execute or chat with."),
    ] = None,
    revoke: Annotated[str | None, typer.Option(metavar="NAME", help="Revoke all tokens with this name.")] = None,
    json: AsJson = False,
    folder: Folder = None,
    url: Url = None,
) -> None:
    """Create a link for a colleague or a token for a program, list the tokens, or revoke them."""
    if revoke is not None and name is not None:
        raise ConfigError("NAME and --revoke cannot be combined.")
    if name is None and any(value is not None for value in (right, days, run, agents or None)):
        raise ConfigError("A new token needs a name: agentbook token ada --for talk. --revoke takes no other options.")
    if days is None:
        days = math.inf if right == "work" else _DAYS
    if not (0 < days <= _MAX_DAYS or days == math.inf):
        raise ConfigError(f"Invalid --days {days:g}: expected more than 0 and at most {_MAX_DAYS:,}, or inf.")
    with opened(folder, url) as book:
        if name is not None:
            now = book.core.service.call(book.core.connection.read_clock)
            expires = None if days == math.inf else now + timedelta(days=days)
            grant = Grant(name=name, right=right or "read", run=run, agents=_agent_names(agents), expires=expires)
            _issue(book, grant, json)
        elif revoke is None:
            _show(book.core.call(tokens.grants), "valid", json)
        else:
            revoked = book.core.call(tokens.revoke, revoke)
            if not revoked:
                raise UsageError(f"{revoke!r} has no token. List the tokens with `agentbook token`.")
            _show(revoked, "revoked", json)


def _agent_names(options: list[str] | None) -> tuple[str, ...] | None:
    if not options:
        return None
    return tuple(name.strip() for name in ",".join(options).split(","))


def _issue(book: Book, grant: Grant, json: bool) -> None:
    """Print a new link or worker token. Notes go to stderr, so that a shell can capture the token."""
    is_for_worker = grant.right == "work"
    has_wrong_scope = is_for_worker != bool(grant.agents) or bool(grant.agents and grant.run)
    if has_wrong_scope and not grant.is_customer:
        raise ConfigError("--for work and --agent require each other, and exclude --run: --for work --agent billing")
    earlier = book.core.call(tokens.grants)
    new = book.core.call(tokens.issue, grant)
    address = book.core.call(storage.gateway_address) or f"http://{_HOST}:{_PORT}"
    link = _link(address, new, grant.run)
    if json:
        as_json({**grant.model_dump(mode="json"), "token": new, "url": address, "link": link})
        return
    say(link if grant.may("read") else new)
    notes = ["{} may {}: {} · expires {} · it is shown only now".format(*_row(grant))]
    if any(other.name == grant.name for other in earlier):
        notes.append("Earlier tokens with this name stay valid; --revoke revokes them all.")
    if address.startswith("http:"):
        notes.append(f"{address} is only reachable from this machine. See --public-url of `agentbook serve`.")
    typer.echo(printable("\n".join(notes)), err=True)


def _show(grants: list[Grant], state: str, json: bool) -> None:
    if json:
        as_json(grants)
    elif grants:
        table = views.tables.text(("NAME", "FOR", "ON", "EXPIRES"), [_row(grant) for grant in grants])
        say_lines(f"{state}:\n{table}")
    else:
        say("No tokens. Create one with: agentbook token ada --for talk")


def _row(grant: Grant) -> tuple[str, ...]:
    on = f"run {grant.run}" if grant.run else ", ".join(grant.agents or ["all runs"])
    expires = f"{grant.expires:%Y-%m-%d %H:%M} UTC" if grant.expires else "never"
    return grant.name, grant.right, on, expires


def _link(address: str, token: str, run: str | None = None) -> str:
    route = f"/runs/{run}?" if run else ""
    return f"{address.rstrip('/')}/#{route}token={token}"
