"""Identifiers: what a run or step may be called, and the keys derived from them."""

from __future__ import annotations

import hashlib
import os
import re
import time
import uuid

from agentbook.errors import ConfigError, FormatVersion

_ROOT = re.compile(r"[A-Za-z0-9_-]{1,64}\Z")
_ANY_RUN = re.compile(r"[A-Za-z0-9_~-]{1,512}\Z")
_TYPE = re.compile(r"[A-Za-z0-9_-]{1,64}\Z")

FORMAT_VERSION = 3
"""The version of the stored format: of a book and each message in it, a backup and an exported run."""

AGENT_STEP = "agent"
"""The ``{step}`` in the subjects, keys and URLs of an agent's run."""

BOOK_PREFIX = r"[0-9a-f]{16}\."
"""The pattern of what `outside_key` puts before a key."""


def other_format(what: str, found: object, advice: str = "") -> FormatVersion:
    return FormatVersion(
        f"{what} has format version {found}, but this agentbook reads only version {FORMAT_VERSION}. "
        f"Use the version of agentbook that wrote it{advice}. Nothing was changed."
    )


def check_run_id(run: object) -> str:
    """Accept the id of a root run, or say what is allowed.

    Raises:
        ConfigError: the id is empty, too long or holds another character.
    """
    if not isinstance(run, str) or not _ROOT.match(run):
        raise ConfigError(
            f"run id {run!r} is not usable: 1 to 64 letters, digits, '-' and '_' "
            "('~' is reserved for sub-agents). Put free text in title=… or labels=…"
        )
    return run


def check_any_run_id(run: object) -> str:
    """Accept the id of a root or child run.

    Raises:
        ConfigError: the id cannot be one.
    """
    if not isinstance(run, str) or not _ANY_RUN.match(run):
        raise ConfigError(f"run id {run!r} is not usable: letters, digits, '-', '_' and, in child runs, '~'")
    return run


def check_name(what: str, name: str) -> str:
    """Accept the name of an agent, workflow, handler or step as one subject token.

    Raises:
        ConfigError: it holds a character that is not allowed.
    """
    if not _TYPE.match(name):
        raise ConfigError(f"{what} name {name!r} is not usable: 1 to 64 letters, digits, '-' and '_'")
    return name


def text_token(text: str) -> str:
    """The subject token of a text that a person or a model chose: 32 hexadecimal digits."""
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()[:32]


def new_run_id() -> str:
    """A UUIDv7: unique, and in order of creation (RFC 9562, section 5.7)."""
    milliseconds = time.time_ns() // 1_000_000  # noqa: TID251 - nothing is decided by it
    value = (milliseconds << 80) | int.from_bytes(os.urandom(10), "big")
    value = value & ~(0xF << 76) | (0x7 << 76)
    value = value & ~(0x3 << 62) | (0x2 << 62)
    return str(uuid.UUID(int=value))


def is_made_up(run: str) -> bool:
    """True for an id of `new_run_id`."""
    return re.fullmatch(r"[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}", run) is not None


def child_id(key: str) -> str:
    """The id of the run that a call starts, from the call's key: ``{run}~{step}~{iteration}~{call}``."""
    return key.replace(".", "~")


def named_child_id(run: str, step: str, name: str) -> str:
    """The id of the run that `run.agent` starts, from the call's name in the journal: ``{run}~{step}~agent~{name}``."""
    plain = name if _ROOT.match(name) else f"{re.sub(r'[^A-Za-z0-9_-]', '-', name)[:40]}-{text_token(name)[:12]}"
    return f"{run}~{step}~agent~{plain}"


def root_of(run: str) -> str:
    return run.partition("~")[0]


def depth_of(run: str) -> int:
    return run.count("~") // 3


def run_of(subject: str) -> str:
    return subject.partition(".")[0]


def new_claim_id() -> str:
    """A claim's identity: 128 random bits in hexadecimal."""
    return os.urandom(16).hex()


def call_key(run: str, step: str, iteration: int, call: int) -> str:
    """The key of a positional call within its book (journal/README.md, Envelope)."""
    return f"{run}.{step}.{iteration}.{call}"


def step_key(run: str, step: str, name: str) -> str:
    """The key of a named step within its book (durable/README.md, step)."""
    return f"{run}.{step}.@{name}"


def outside_key(book: str, key: str) -> str:
    """The idempotency key that other services are given: two books may each have a run ``order-1``.

    Args:
        book: the id in the journal's first record. Without one, the key is returned as it is.
    """
    return f"{book}.{key}" if book else key


def subject_of(typed: str, run: str) -> str:
    """What a person names in a run's tree, as the journal knows it: a key may be typed with its book's id."""
    return re.sub(rf"\A(approve:)?{BOOK_PREFIX}(?={re.escape(root_of(run))}[.~])", r"\1", typed)
