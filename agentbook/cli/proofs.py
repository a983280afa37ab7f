"""The ``proof`` commands. Only ``proof create`` needs a server."""

# Typer 0.36 deprecates `help=`, but Colab's version lacks its replacement.
# pyright: reportDeprecated=false

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from agentbook.base.errors import InvalidProof, UsageError
from agentbook.base.typed_values import read_value
from agentbook.book import Run
from agentbook.book.commands import operations
from agentbook.book.commands.typed_answers import TypedText
from agentbook.book.proofs import keys, verification
from agentbook.book.run import execute
from agentbook.cli.output import AsJson, Folder, as_json, bad_news, book_for, say, say_lines, settings_for

_CALL = "The call's position, key or name. Without it, the end of the run is proved."
_ARGUMENTS = 'Also verify a step\'s arguments: a JSON list, or {"args": [...], "kwargs": {...}}.'
_ARGUMENTS_MATCH = "\n✓ the step had these arguments"


def prove(
    run: Run,
    call: Annotated[str | None, typer.Argument(metavar="[CALL]", help=_CALL, show_default=False)] = None,
    output: Annotated[
        Path | None, typer.Option("--output", "-o", help="The file to write.", show_default="RUN-CALL.tlog-proof")
    ] = None,
) -> None:
    """Write a proof that a call was part of a run, with its outcome. It discloses no other call."""
    typed = None if call is None else TypedText(call)
    result = execute(run, operations.prove, typed)
    path = result.value.save(output)
    say_lines(result.text)
    say(f"Wrote {path}")


def verify(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The proof.", show_default=False)],
    key: Annotated[list[str], typer.Option("--key", help="The signer's public key. It can be repeated.")],
    arguments: Annotated[str | None, typer.Option(metavar="JSON", help=_ARGUMENTS)] = None,
    json: AsJson = False,
) -> None:
    """Verify a proof offline. Exit 0 if it holds, 1 if it does not, and 2 if it cannot be read."""
    parsed = _parse_arguments(arguments)
    try:
        proof = verification.verify(file, key, arguments=parsed)
    except InvalidProof as error:
        if json:
            as_json({"valid": False, "reason": error.reason, "message": str(error)})
        if error.reason == "unreadable":
            raise
        raise bad_news(error) from None
    if json:
        facts = {name: getattr(proof, name) for name in ("statement", "key", "origin", "sealed")}
        as_json({"valid": True, **facts})
    elif arguments is None:
        say_lines(proof)
    else:
        say_lines(f"{proof}{_ARGUMENTS_MATCH}")


def _parse_arguments(arguments: str | None) -> Any:
    if arguments is None:
        return None
    return read_value(arguments, {"type": ["array", "object"]}, name="--arguments")


def key(
    new: Annotated[bool, typer.Option("--new", help="Create another signing key. Earlier keys stay trusted.")] = False,
    name: Annotated[str | None, typer.Option(help="The name of a new key, such as example.com/billing.")] = None,
    every: Annotated[bool, typer.Option("--all", help="Print the earlier public keys too, oldest first.")] = False,
    folder: Folder = None,
) -> None:
    """Print the public key that verifies this book's proofs. The signing key is created on first use."""
    settings = settings_for(folder)
    if new or not keys.Keyring.load(settings).trusted:
        settings, _ = book_for(folder, None, new=new or not every)  # `--all` alone only reads
        path = keys.create_key(settings, name or keys.DEFAULT_NAME)
        typer.echo(f"Created the signing key {path}. Keep it secret. Runs are now sealed as they end.", err=True)
    elif name is not None:
        raise UsageError("A signing key exists already. Add --new to create another with this name.")
    if not every:
        say(keys.signing_key(settings).public)
        return
    for public in keys.Keyring.load(settings).trusted:
        say(public)
