"""The secrets with which a book, its supervisor and its server recognize each other.

A port proves nothing, because any local user can listen on it as soon as its process has died. So each start of the
supervisor or the server has new secrets, and a client sends nothing of value before the other side has proved itself
(internals/storage.md, What the folder is trusted with).
"""

from __future__ import annotations

import hashlib
import hmac
import json
import secrets
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Literal, NamedTuple

from agentbook.base import system
from agentbook.jetstream.server.folder import Folder, json_object, read_small, write_private

CONTACT_FILE = "supervisor.key"


@dataclass(frozen=True, slots=True)
class Contact:
    """How to reach a running supervisor. It is stored in the book's private folder.

    Attributes:
        lock: The identity of the folder and its lock file, which a copy or an archive cannot reproduce.
    """

    pid: int
    port: int
    lock: str
    key: str = field(repr=False)

    @classmethod
    def create(cls, folder: Folder, pid: int, port: int) -> Contact:
        return cls(pid, port, _lock_identity(folder), secrets.token_hex(32))

    @classmethod
    def find(cls, folder: Folder) -> Contact | None:
        """Return the contact that this user's latest supervisor has left for this very folder, or None."""
        for place in folder.private_folders():
            match json_object(read_small(place / CONTACT_FILE, secret=True)):
                case {"pid": int(pid), "port": int(port), "lock": str(lock), "key": str(key)}:
                    if lock and lock == _lock_identity(folder):
                        return cls(pid, port, lock, key)
                case _:
                    pass
        return None

    def save(self, private: Path) -> None:
        write_private(private / CONTACT_FILE, json.dumps(asdict(self)))

    def proof(self, sender: Literal["client", "supervisor"]) -> str:
        """Return what `sender` shows. A program that receives the client's proof cannot derive the supervisor's."""
        return hmac.new(self.key.encode(), sender.encode(), "sha256").hexdigest()

    def is_from(self, sender: Literal["client", "supervisor"], message: dict[str, object]) -> bool:
        proof = message.get("proof")
        return isinstance(proof, str) and proof.isascii() and hmac.compare_digest(proof, self.proof(sender))


def _lock_identity(folder: Folder) -> str:
    try:
        place = folder.path.stat()
        lock = folder.lock_file.lstat()
    except OSError:
        return ""
    return f"{place.st_dev}:{place.st_ino}:{lock.st_ino}:{system.birth(folder.lock_file)}"


class Certificate(NamedTuple):
    """A self-signed certificate for one start of the server.

    Attributes:
        pem: The certificate and its private key.
        fingerprint: The certificate's SHA-256 digest, in hexadecimal.
    """

    pem: str
    fingerprint: str


def new_certificate() -> Certificate:
    """Create a certificate. Clients compare its fingerprint, so its name and dates mean nothing."""
    # Imported lazily: only the supervisor needs these, and they cost 50 ms.
    from datetime import UTC, datetime

    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "agentbook")])
    builder = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=datetime(2000, 1, 1, tzinfo=UTC),
        not_valid_after=datetime(9999, 12, 31, tzinfo=UTC),
    )
    certificate = builder.sign(key, hashes.SHA256())
    pem = certificate.public_bytes(Encoding.PEM) + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return Certificate(pem.decode(), hashlib.sha256(certificate.public_bytes(Encoding.DER)).hexdigest())
