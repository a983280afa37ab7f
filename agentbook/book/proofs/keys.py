"""Ed25519 keys and signed notes (https://c2sp.org/signed-note), and where a process keeps its keys.

Keys are written as by Go's ``sumdb/note``. `cryptography` takes 30 ms to import, so each function imports it on use.
"""

from __future__ import annotations

import hmac
import logging
import os
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from agentbook.base.errors import ConfigError, InvalidProof, ServerError
from agentbook.base.file_writing import FileKind, user_file
from agentbook.base.notices import notify
from agentbook.base.settings import Settings
from agentbook.base.text_decoding import utf8_text
from agentbook.book.proofs.tlog import from_base64, to_base64
from agentbook.jetstream.server.folder import Folder, ignore_in_git, read_small

log = logging.getLogger(__name__)

VARIABLE = "AGENTBOOK_KEY"
DEFAULT_NAME = "agentbook"

_PRIVATE = "PRIVATE+KEY+"
_ED25519 = b"\x01"
_NAME = r"[^\s+\x00-\x1f]+"
_KEY = re.compile(rf"({_NAME})\+([0-9a-f]{{8}})\+(A[A-Za-z0-9+/]{{43}})")
_SIGNATURE = re.compile(rf"— ({_NAME}) (\S{{8,}})")
_MAX_SIGNATURES = 100


@dataclass(frozen=True, slots=True)
class PublicKey:
    name: str
    raw: bytes

    @property
    def id(self) -> bytes:
        return sha256(self.name.encode() + b"\n" + _ED25519 + self.raw).digest()[:4]

    def __str__(self) -> str:
        return f"{self.name}+{self.id.hex()}+{to_base64(_ED25519 + self.raw)}"

    def has_signed(self, text: str, signature: bytes) -> bool:
        from cryptography.exceptions import InvalidSignature
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

        try:
            Ed25519PublicKey.from_public_bytes(self.raw).verify(signature, text.encode())
        except InvalidSignature:
            return False
        return True


@dataclass(frozen=True, slots=True)
class PrivateKey:
    name: str
    seed: bytes = field(repr=False)

    @property
    def public(self) -> PublicKey:
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        return PublicKey(self.name, Ed25519PrivateKey.from_private_bytes(self.seed).public_key().public_bytes_raw())

    def encode(self) -> str:
        return f"{_PRIVATE}{self.name}+{self.public.id.hex()}+{to_base64(_ED25519 + self.seed)}"

    def derive(self, purpose: str) -> bytes:
        """Return a secret that depends on this key and on `purpose`, and reveals nothing about the key."""
        return hmac.digest(self.seed, purpose.encode(), "sha256")

    def sign(self, text: str) -> str:
        """Return `text` as a signed note."""
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        signature = Ed25519PrivateKey.from_private_bytes(self.seed).sign(text.encode())
        return f"{text}\n— {self.name} {to_base64(self.public.id + signature)}\n"


def _parse_key(text: str) -> PublicKey | PrivateKey | None:
    match = _KEY.fullmatch(text.removeprefix(_PRIVATE))
    if match is None or not text.isprintable():
        return None
    name, key_id, encoded = match.groups()
    raw = from_base64(encoded)
    if not raw.startswith(_ED25519):
        return None
    key_class = PrivateKey if text.startswith(_PRIVATE) else PublicKey
    key = key_class(name, raw.removeprefix(_ED25519))
    if _public(key).id.hex() != key_id:
        return None
    return key


def _entries(text: str) -> list[str]:
    """Split a list of keys. One that was read from a file, as with ``$(cat FILE)``, may have its byte order mark."""
    return text.replace("\ufeff", " ").split()


def _public(key: PublicKey | PrivateKey) -> PublicKey:
    return key.public if isinstance(key, PrivateKey) else key


def public_keys(texts: str | Iterable[str]) -> list[PublicKey]:
    """Parse public keys. Raises `ConfigError`, which never repeats the text: it might be a private key."""
    keys: list[PublicKey] = []
    try:
        joined = texts if isinstance(texts, str) else " ".join(texts)
    except TypeError:
        raise ConfigError(f"Invalid public key of type {type(texts).__name__}: expected the key as text.") from None
    for text in _entries(joined):
        key = _parse_key(text)
        if not isinstance(key, PublicKey):
            problem = "This is a private key. Keep it secret" if _PRIVATE in text else "Invalid public key"
            raise ConfigError(f"{problem}: expected NAME+ID+KEY, as printed by `agentbook proof key`.")
        keys.append(key)
    if not keys:
        raise ConfigError("The public key is empty. Ask the signer for the output of `agentbook proof key`.")
    return keys


def open_note(note: str, trusted: Sequence[PublicKey]) -> tuple[str, PublicKey]:
    """Return the text of a signed note, and the trusted key that signed it. Other keys' signatures are ignored.

    Raises:
        ValueError: the note is malformed.
        InvalidProof: no trusted key has signed it, or the signature of one is invalid.
    """
    text, signatures = _parse_note(note)
    signers: list[PublicKey] = []
    for name, signature in signatures:
        for key in trusted:
            if (key.name, key.id) == (name, signature[:4]):
                if not key.has_signed(text, signature[4:]):
                    raise InvalidProof("The signature is invalid: the checkpoint was changed.", "bad_signature")
                signers.append(key)
    if not signers:
        expected = " or ".join(f"{key.name}+{key.id.hex()}" for key in trusted)
        raise InvalidProof(f"It is not signed by the key {expected}. Ask its owner for earlier keys.", "wrong_key")
    return text, signers[0]


def _parse_note(note: str) -> tuple[str, list[tuple[str, bytes]]]:
    """Return the signed text of a note, and each signature with the name of its key."""
    text, separator, footer = note.rpartition("\n\n")
    lines = footer.removesuffix("\n").split("\n", _MAX_SIGNATURES)
    matches = [_SIGNATURE.fullmatch(line) for line in lines]
    is_complete = separator != "" and note.endswith("\n") and all(matches)
    has_control_character = re.search(r"[\0-\t\v-\x1f]", note) is not None
    if not is_complete or has_control_character:
        raise ValueError("the signed checkpoint is truncated or malformed")
    signatures = [(match[1], from_base64(match[2])) for match in matches if match]
    return f"{text}\n", signatures


class Keyring(NamedTuple):
    """The keys of a process: those in ``AGENTBOOK_KEY``, or else the files in the folder ``keys`` of its book.

    Attributes:
        signer: the last private key, which signs new seals. A file that other users can open signs nothing: it may
            have come from a repository or an archive, so its key is no secret.
        trusted: the public keys of all entries, oldest first.
    """

    signer: PrivateKey | None
    trusted: list[PublicKey]

    @classmethod
    def load(cls, settings: Settings) -> Keyring:
        """Read the keys. Without any, this costs one failed system call. Raises `ConfigError` for an invalid key."""
        variable = os.environ.get(VARIABLE, "").strip()
        sources = [_Source(VARIABLE, variable, is_exposed=False)] if variable else _read_files(settings)
        signer = None
        trusted: list[PublicKey] = []
        exposed = None
        for source in sources:
            for text in _entries(source.text):
                key = _parse_key(text)
                if key is None:
                    raise ConfigError(f"Invalid key in {source.name}: expected {_PRIVATE}NAME+ID+KEY or NAME+ID+KEY.")
                trusted.append(_public(key))
                if isinstance(key, PrivateKey) and source.is_exposed:
                    exposed = source.name
                elif isinstance(key, PrivateKey):
                    signer = key
                    exposed = None
        if exposed is not None:
            _warn_once(exposed)
        return cls(signer, trusted)


class _Source(NamedTuple):
    name: str
    text: str
    is_exposed: bool


def _read_files(settings: Settings) -> list[_Source]:
    files = _key_files(settings)
    if not files:
        return []
    folder = Folder(settings.dir)
    sources: list[_Source] = []
    try:
        folder.check_owner()
        folder.check_entry(_folder(settings))
        for file in files:
            is_exposed = folder.is_exposed(folder.check_entry(file))
            text = utf8_text(read_small(file), f"The key file {file}")
            if not text.strip():
                raise ConfigError(f"The key file {file} is empty or unreadable. Restore it, or remove it.")
            sources.append(_Source(str(file), text, is_exposed))
    except ServerError as error:
        raise ConfigError(f"Cannot read the signing keys: {error}.") from None
    return sources


@cache
def _warn_once(file: str) -> None:
    notify(
        log,
        f"Other users can open the signing key {file}, so it signs no more runs. If only you have ever had it, run "
        "`chmod 600` on it. Otherwise run `agentbook proof key --new`.",
    )


def secrets_in_environment() -> list[str]:
    """Return the secret parts of the private keys in ``AGENTBOOK_KEY``, so that they can be redacted."""
    return re.findall(rf"{re.escape(_PRIVATE)}{_NAME}\+\w+\+(\S{{44}})", os.environ.get(VARIABLE, ""))


def signing_key(settings: Settings) -> PrivateKey:
    """Return the key that signs new seals, and create one if there is none. Raises as `create_key`."""
    while True:
        signer = Keyring.load(settings).signer
        if signer is not None:
            return signer
        create_key(settings)


def _folder(settings: Settings) -> Path:
    name = f"keys-{settings.namespace}" if settings.namespace else "keys"
    return Folder(settings.dir).path / name


def _key_files(settings: Settings) -> list[Path]:
    with suppress(FileNotFoundError, NotADirectoryError):
        return sorted(file for file in _folder(settings).iterdir() if file.suffix == ".key")
    return []


def create_key(settings: Settings, name: str = DEFAULT_NAME) -> Path:
    """Write a new signing key to a file that only this user can read, and return its path. Earlier keys are kept.

    Raises:
        ConfigError: the name is invalid, or ``AGENTBOOK_KEY`` is set, so that the file would be ignored.
        ServerError: the book's folder is unusable, or another user controls it.
    """
    if not re.fullmatch(_NAME, name) or not name.isprintable() or name == "PRIVATE":
        raise ConfigError(f"Invalid key name {name!r}: expected no spaces and no '+', such as example.com/billing.")
    if os.environ.get(VARIABLE, "").strip():
        raise ConfigError(f"Cannot create a signing key while {VARIABLE} is set. Add a private key to it, or unset it.")
    key = PrivateKey(name, os.urandom(32))
    folder = _folder(settings)
    book_folder = Folder(settings.dir)
    book_folder.prepare()
    with suppress(FileExistsError):
        folder.mkdir(mode=0o700)
    book_folder.check_entry(folder)
    ignore_in_git(folder)
    # Each key has its own file, so two processes that create one at the same time cannot lose either.
    prefixes = [file.name[:4] for file in _key_files(settings)]
    last = max((int(prefix) for prefix in prefixes if prefix.isdecimal()), default=0)
    path = folder / f"{last + 1:04}-{key.public.id.hex()}.key"
    with user_file(path, FileKind("this key", is_private=True)) as file:
        file.write(f"{key.encode()}\n".encode())
    return path
