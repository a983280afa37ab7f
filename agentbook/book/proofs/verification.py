"""The `Proof` and `Statement` types, and `verify`, which checks a proof file against a public key offline."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from os import PathLike
from pathlib import Path
from typing import Any, Literal, cast

from pydantic import BaseModel, ConfigDict, JsonValue, ValidationError

from agentbook.base import codec
from agentbook.base.errors import ConfigError, InvalidProof
from agentbook.base.file_writing import FileKind, user_file
from agentbook.book.proofs.keys import open_note, public_keys
from agentbook.book.proofs.tlog import HEADER, Checkpoint, InclusionProof
from agentbook.views.untrusted_text import visible

FORMAT = "agentbook-statement/1"
SEALED = "sealed "
"""The prefix of the checkpoint line that records when the run was sealed."""

MAX_BYTES = 32 * 2**20
"""The size limit of a proof file. Statements are limited to half of this, to leave room for base64 encoding."""

_SHOWN = 1000
_PROOF = FileKind("a proof", re.escape(HEADER.rstrip()))

Arguments = Sequence[object] | Mapping[str, object]


class Statement(BaseModel):
    """The leaf that a proof discloses: a call, an answer or a run's end. See docs/concepts/proofs.md for the fields."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, defer_build=codec.DEFER_BUILD)

    salt: str = ""
    format: Literal["agentbook-statement/1"]
    run: str
    run_status: str
    kind: Literal["model", "tool", "step", "question", "approval", "sleep", "input", "answer", "end"]
    name: str
    position: str | None = None
    key: str | None = None
    permission: str | None = None
    status: str
    started: str | None = None
    ended: str | None = None
    input: JsonValue = None
    input_sha256: str | None = None
    output: JsonValue = None
    output_sha256: str | None = None
    error: str | None = None
    by: str | None = None
    reason: str | None = None
    resolved_by: str | None = None
    source: str | None = None
    compensated: bool = False
    experiment: bool = False
    fork_of: str | None = None


@dataclass(frozen=True, slots=True, repr=False)
class Proof:
    """A verified proof, as returned by `Run.prove` and `verify`. It displays as a summary.

    Attributes:
        statement: what is proved: its `run`, `kind`, `name`, `status`, `input`, `output` and more.
        key: the public key that signed it.
        origin: the name of the signed tree, which starts with the ids of the book and the run.
        sealed: when the run was sealed, by the signer's clock (RFC 3339). Earlier changes cannot be detected.
        data: the contents of the proof file.
    """

    statement: Statement
    key: str
    origin: str
    sealed: str | None
    data: bytes

    @property
    def filename(self) -> str:
        """A file name for the proof, such as ``order-42-charge.tlog-proof``. It is safe in paths and HTTP headers."""
        statement = self.statement
        call = statement.kind if statement.kind in ("end", "approval", "model") else statement.name
        return re.sub(r"[^A-Za-z0-9_-]+", "-", f"{statement.run[:100]}-{call[:60]}") + ".tlog-proof"

    def save(self, path: str | PathLike[str] | None = None) -> Path:
        """Write the proof to `path` or `filename`, and return the path. Only an earlier proof is replaced."""
        path = Path(path or self.filename)
        with user_file(path, _PROOF) as file:
            file.write(self.data)
        return path

    def __repr__(self) -> str:
        statement = self.statement
        subject = "the end of" if statement.kind == "end" else f"{statement.kind} {_quoted(statement.name)} in"
        headline = f"✓ {subject} run {visible(statement.run, _SHOWN)}: {visible(statement.status)}"
        if statement.experiment:
            headline += " (an experiment, not a real run)"
        rows = [f"  {label:<14}{visible(text, 2 * _SHOWN)}" for label, text in self._rows()]
        return "\n".join([headline, *rows])

    def _rows(self) -> Iterator[tuple[str, str]]:
        statement = self.statement
        omitted = {"salt", "format", "run", "run_status", "kind", "name", "status", "experiment"}
        for name, value in statement.model_dump(exclude_defaults=True, exclude=omitted).items():
            text = value if name in ("key", "started", "ended") else _quoted(value)
            yield name.replace("_", " "), text
        if statement.source or statement.resolved_by:
            yield "note", "this outcome was supplied for the call, not returned by its function"
        yield "sealed", f"{self.sealed or 'at an unknown time'}, when the run was {statement.run_status}"
        yield "", "changes to the journal before that time cannot be detected"
        yield "origin", self.origin
        yield "signed by", self.key


def _quoted(value: object) -> str:
    """Return a value as JSON, so that its content cannot pass for another part of the summary."""
    text = json.dumps(value, ensure_ascii=False)
    if len(text) > _SHOWN:
        text = f"{text[:_SHOWN]}… ({len(text):,} characters in all)"
    return visible(text, 2 * _SHOWN)


def verify(
    proof: str | PathLike[str] | bytes, key: str | Iterable[str], *, arguments: Arguments | None = None
) -> Proof:
    """Verify a proof offline, and return what it states. No server, book or network is needed.

    Args:
        proof: the path of a file written by `Proof.save`, or its contents.
        key: the signer's public key, or several of which one must have signed. Get it from the signer (`Book.key`),
            not from the sender of the proof.
        arguments: also verify that a step was called with these arguments, of which the proof has only a digest.
            Pass a list, or ``{"args": [...], "kwargs": {...}}``.

    Raises:
        InvalidProof: the proof cannot be read, or does not hold. Its `reason` says which.
        ConfigError: `key` or `arguments` is invalid.

    Example:
        >>> proof = agentbook.verify("refund.tlog-proof", book.key())
        >>> proof.statement.run, proof.statement.name, proof.statement.output
        ('order-42', 'refund', 'refunded')
    """
    trusted = public_keys(key)
    data = proof if isinstance(proof, bytes) else _read(Path(proof))
    try:
        if len(data) > MAX_BYTES:
            raise ValueError(f"it is larger than {MAX_BYTES // 2**20} MiB")
        inclusion = InclusionProof.decode(data)
        text, signer = open_note(inclusion.note, trusted)
        checkpoint = Checkpoint.decode(text)
        if not inclusion.is_included_in(checkpoint):
            raise InvalidProof("The statement is not in the signed tree: the proof was changed.", "not_included")
        # Only now is the leaf authenticated, so only now is it parsed.
        statement = Statement.model_validate_json(inclusion.leaf)
    except ValidationError:
        raise InvalidProof(f"The signed leaf is not an {FORMAT}. Upgrade agentbook.", "unreadable") from None
    except ValueError as error:
        raise InvalidProof(f"The file is not a complete proof: {error}.", "unreadable") from None
    if arguments is not None:
        _check_arguments(statement, arguments)
    sealed = next((line.removeprefix(SEALED) for line in checkpoint.extensions if line.startswith(SEALED)), None)
    return Proof(statement, str(signer), checkpoint.origin, sealed, data)


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(MAX_BYTES + 1)
    except (OSError, ValueError) as error:
        problem = getattr(error, "strerror", error)
        raise InvalidProof(f"Cannot read the proof {visible(str(path), 200)}: {problem}.", "unreadable") from None


def _check_arguments(statement: Statement, arguments: Arguments) -> None:
    if not isinstance(arguments, Mapping):
        arguments = {"args": arguments}
    named = cast("Mapping[str, Any]", arguments)
    args = named.get("args", [])
    kwargs = named.get("kwargs", {})
    if named.keys() - {"args", "kwargs"} or (type(args), type(kwargs)) not in ((list, dict), (tuple, dict)):
        raise ConfigError('Invalid arguments: expected a list, or {"args": [...], "kwargs": {...}}.')
    if statement.kind != "step" or statement.input_sha256 is None:
        raise ConfigError(f"This proof has no digest of a step's arguments: it is of kind {statement.kind}.")
    if codec.digest(codec.encode([[*args], kwargs], "arguments")) != statement.input_sha256:
        raise InvalidProof(
            "The proof is authentic, but the step's digest is not that of these arguments. Pass them as the step "
            "received them, by position or by keyword. The digest of a closure also covers its variables.",
            "wrong_arguments",
        )
