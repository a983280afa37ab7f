"""Validation of run ids and names, and the keys derived from them."""

from __future__ import annotations

import functools
import hashlib
import os
import re
import time
import uuid
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple, cast
from urllib.parse import quote, unquote

from agentbook.base.errors import ConfigError, FormatVersion

_ROOT = re.compile(r"[A-Za-z0-9_-]{1,64}(--try\d{1,9})?\Z")
_ANY_RUN = re.compile(r"[A-Za-z0-9_~-]{1,512}\Z")
_TYPE = re.compile(r"[A-Za-z0-9_-]{1,64}\Z")
_NAME_RULE = "1 to 64 ASCII letters, digits, '-' or '_'"
_ROW_RESTART = re.compile(r"\A([\w-]+-[0-9a-f]{20})--again(\d+)(?=[.~]|--try|\Z)")
_LATER_TRY = re.compile(r"(.+)--try([2-9]|[1-9]\d{1,8})")
_VERSION = re.compile(r"[A-Za-z0-9.+!]{1,64}")
_ESCAPED_STEP = re.compile(r"(?P<journal>[^.]+\.[^.]+\.)(?P<name>%40.*)")
_MOST_RESTARTS = 100

FORMAT_VERSION = 10
"""The storage format version of books, messages, backups and exported runs."""

OTHER_RUN = "start of another run"
"""The name of the step that records that a workflow or a block has started or entered another run."""

CELL_REQUEST = "cell:"
"""The prefix of the request id of a message that a notebook cell has sent."""

OPENING = ""
"""Stands for a run's input among the request ids of its messages."""

OPERATOR = "$operator"
"""Stands for the run of an effect that an operator has recorded, and names the folder that holds its result."""

CELL_RECEIPTS = "$cells"
"""The folder of the object store that records which run each notebook cell has addressed. It outlives those runs."""

AGENT_STEP = "agent"
"""The ``{step}`` in the subjects, keys and URLs of an agent's run."""

BLOCK_CODE = "cell"
"""The `Claim.code` of a run that a block executes."""

SEAL_OBJECT = "seal"
"""The name under which a run's seal (its signed Merkle tree) is kept in the object store."""

BOOK_PREFIX = r"[0-9a-f]{16}\."
"""Matches the book id that `outside_key` prepends to a key."""


@functools.cache
def this_version() -> str:
    """Return the version of agentbook, which books, backups, exports and recordings store as their writer."""
    from importlib.metadata import version

    return version("agentbook")


def other_format(what: str, found: object, writer: object = None, *, readable: int = FORMAT_VERSION) -> FormatVersion:
    """Return the refusal of data in the format `found`. `writer` is what the data names as its writer, if anything."""
    if isinstance(writer, str) and _VERSION.fullmatch(writer):
        advice = f"It was written by agentbook {writer}. Install that version to read it."
    elif isinstance(found, int) and found > readable:
        advice = "It was written by a newer agentbook. Upgrade agentbook to read it."
    else:
        advice = "It was written before agentbook stored its version with its data. Use the code that wrote it."
    stored = "no format version" if found is None else f"format version {found!r}"
    return FormatVersion(
        f"{what} has {stored}, but agentbook {this_version()} reads only version {readable}. {advice} "
        "Nothing was changed."
    )


def listed_names(option: str, value: object, *, accepts_one: bool = False) -> tuple[str, ...]:
    """Return the strings that an option lists, or raise `ConfigError`. It names only types: a value may be a secret."""
    if accepts_one and isinstance(value, str):
        return (value,)
    kind = type(value).__name__
    if isinstance(value, str | bytes | Mapping) or not isinstance(value, Iterable):
        raise ConfigError(f"Invalid {option}= of type {kind}: expected a list of strings, as in {option}=['…'].")
    names = tuple(cast("Iterable[object]", value))
    for name in names:
        if not isinstance(name, str):
            raise ConfigError(f"Invalid {option}=: each name must be a string, but one has type {type(name).__name__}.")
    return cast("tuple[str, ...]", names)


def check_run_id(run: object) -> str:
    """Return `run` if it is a valid id for a root run, and raise `ConfigError` otherwise."""
    if not isinstance(run, str) or not _ROOT.match(run):
        raise ConfigError(
            f"Invalid run id {run!r}: {_not_ascii(run)}expected {_NAME_RULE} ('~' is reserved for sub-agents). "
            "Put free text in title=… or labels=…"
        )
    return run


def check_any_run_id(run: object) -> str:
    if not isinstance(run, str) or not _ANY_RUN.match(run):
        raise ConfigError(f"Invalid run id {run!r}: expected ASCII letters, digits, '-', '_' and, in child runs, '~'.")
    return run


def check_name(what: str, name: str, advice: str = "") -> str:
    """Return `name` if it is valid as a subject token, and raise `ConfigError` otherwise. `what` labels the error."""
    if not _TYPE.match(name):
        raise ConfigError(f"Invalid {what} name {name!r}: {_not_ascii(name)}expected {_NAME_RULE}.{advice}")
    return name


def _not_ascii(name: object) -> str:
    """Return a clause about the first character that is not ASCII, which may well be a letter, or an empty string."""
    return next((f"{character!r} is not ASCII; " for character in str(name) if not character.isascii()), "")


def text_token(text: str) -> str:
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()[:32]


def new_run_id() -> str:
    """Return a UUIDv7, which sorts by creation time (RFC 9562, section 5.7)."""
    milliseconds = time.time_ns() // 1_000_000  # noqa: TID251 - no decision depends on it
    value = (milliseconds << 80) | int.from_bytes(os.urandom(10), "big")
    value = value & ~(0xF << 76) | (0x7 << 76)
    value = value & ~(0x3 << 62) | (0x2 << 62)
    return str(uuid.UUID(int=value))


def is_generated_id(run: str) -> bool:
    return re.fullmatch(r"[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}", run) is not None


def next_run_of_row(run: str) -> str:
    """Return the id under which the failed row of a batch starts again, as the same try."""
    restart = _ROW_RESTART.match(run)
    restarted = f"{first_try(run)}--again1" if restart is None else f"{restart[1]}--again{int(restart[2]) + 1}"
    return try_id(restarted, try_number(run))


def row_of(run: str) -> str:
    """Return the id of a row's very first run, given that of any of its tries and restarts."""
    return first_try(first_run_of_row(run)) if "--" in run else run


def first_run_of_row(run_or_key: str) -> str:
    """Undo `next_run_of_row` in a run id, or at the start of a key."""
    return _ROW_RESTART.sub(r"\1", run_or_key)


def earlier_runs_of_row(run: str) -> Iterator[str]:
    """Yield the ids that a restarted row has had in the same try, newest first."""
    restart = _ROW_RESTART.match(run)
    if restart is None:
        return
    # The user may have chosen this id, and with it any number.
    for number in range(min(int(restart[2]), _MOST_RESTARTS) - 1, 0, -1):
        yield try_id(f"{restart[1]}--again{number}", try_number(run))
    yield first_run_of_row(run)


def first_try(run: str) -> str:
    """Return the id of a cell's first try, given that of any of its tries."""
    later = _LATER_TRY.fullmatch(run)
    return later[1] if later else run


def try_number(run: str) -> int:
    """Return the position of a run among the tries of its cell, from 1."""
    later = _LATER_TRY.fullmatch(run)
    return int(later[2]) if later else 1


def try_id(run: str, number: int) -> str:
    """Return the id of another try of a run's cell: ``order`` for the first, and ``order--try2`` for the second."""
    first = first_try(run)
    return first if number == 1 else f"{first}--try{number}"


def child_id(key: str) -> str:
    """Derive a child run's id from the key of the call that starts it: ``{run}~{step}~{iteration}~{call}``."""
    return key.replace(".", "~")


def named_child_id(run: str, step: str, name: str) -> str:
    """Derive the id of a `run.agent` child from the call's journaled name: ``{run}~{step}~agent~{name}``."""
    if not _TYPE.match(name):
        readable = re.sub(r"[^A-Za-z0-9_-]", "-", name)
        name = f"{readable[:40]}-{text_token(name)[:12]}"
    return f"{run}~{step}~agent~{name}"


def root_of(run: str) -> str:
    return run.partition("~")[0]


def depth_of(run: str) -> int:
    return run.count("~") // 3


def run_of(subject: str) -> str:
    return subject.partition(".")[0]


def new_claim_id() -> str:
    return os.urandom(16).hex()


def call_key(run: str, step: str, iteration: int, call: int) -> str:
    """Return a book-wide unique key for a call, from its position in the turn (internals/journal.md, Envelope)."""
    return f"{run}.{step}.{iteration}.{call}"


def call_position(turn: int, index: int | str, attempt: int = 1) -> str:
    """Return the position by which people name a call: ``2.1`` in turn 2, or ``2.1·3`` in that turn's third attempt."""
    return f"{turn}.{index}" if attempt == 1 else f"{turn}.{index}·{attempt}"


def step_key(run: str, step: str, name: str) -> str:
    """Return the key of a named step, unique within its book (internals/calls.md, step)."""
    return f"{run}.{step}.@{name}"


def is_own_reply(step: str) -> bool:
    """Return whether text from a named step, or from none (""), is the reply of the run's own agent.

    An adapter names that step ``{agent}/model-{turn}``. Agents inside tools and hooks have longer paths.
    """
    return not step or re.fullmatch(r"([^/.]+/)?model-[^/.]+", step) is not None


class KeyPrefix(NamedTuple):
    """What a journal's first claim has fixed about its idempotency keys.

    Attributes:
        book: the id that starts each key, since two books may share a run id.
        escapes: True if a key that does not fit into an HTTP header is escaped. Version 0.3.0 escaped none.
    """

    book: str = ""
    escapes: bool = False

    def __str__(self) -> str:
        return self.book


NO_PREFIX = KeyPrefix()


def outside_key(prefix: KeyPrefix, key: str) -> str:
    """Return the idempotency key for external services. With `NO_PREFIX`, return `key` unchanged.

    A restarted row keeps the keys of its first run, because its safe calls may be safe only with those.

    Example:
        >>> outside_key(KeyPrefix("8b3540ca6c07aa53", escapes=True), "may.main.@charge·2")
        '8b3540ca6c07aa53.may.main.%40charge%C2%B72'
    """
    if not prefix.book:
        return key
    outside = f"{prefix.book}.{first_run_of_row(key)}"
    if prefix.escapes and not fits_header(outside):
        # This escapes the "@" too, so the key differs from that of a step which is really named "charge%C2%B72".
        return quote(outside, errors="surrogatepass")
    return outside


def fits_header(key: str) -> bool:
    """Return True if a key is printable ASCII without a space at its end, which HTTP would refuse or strip."""
    return key.isascii() and key.isprintable() and not key.endswith(" ")


def subject_of(typed: str, run: str) -> str:
    """Strip the optional book id from a key that the user typed, giving the key as the journal stores it."""
    if not isinstance(typed, str):  # pyright: ignore[reportUnnecessaryIsInstance] - the caller may be untyped
        raise ConfigError(f"Expected a string, such as the position '2.1' or item.subject, not {typed!r:.80}.")
    root = root_of(run)
    outside = rf"\A(approve:|){BOOK_PREFIX}{re.escape(first_run_of_row(root))}(?=[.~])"
    subject = re.sub(outside, lambda found: found[1] + root, typed)
    escaped = _ESCAPED_STEP.fullmatch(subject)
    if escaped is None or subject == typed:
        return subject
    return escaped["journal"] + unquote(escaped["name"])


def plain_id(message: str) -> str:
    """Return the request id of a cell's message without the suffix that it gets when it is sent again."""
    return message.partition(".")[0]
