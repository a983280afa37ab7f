"""The public formats of transparency logs: RFC 6962 Merkle trees, C2SP checkpoints and C2SP proof files.

The parsers accept exactly one encoding of each value, so a file with a changed byte is never the same proof. They raise
`ValueError`. See https://c2sp.org/tlog-checkpoint and https://c2sp.org/tlog-proof.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Sequence
from hashlib import sha256
from typing import NamedTuple

HEADER = "c2sp.org/tlog-proof@v1\n"

_NUMBER = "0|[1-9][0-9]{0,18}"
_HASH = "[A-Za-z0-9+/]{43}="
_CHECKPOINT = re.compile(rf"(.+)\n({_NUMBER})\n({_HASH})\n((?:.+\n){{0,16}})")
_PROOF = re.compile(rf"{re.escape(HEADER)}extra (.+)\nindex ({_NUMBER})\n((?:{_HASH}\n){{0,64}})\n")


def to_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def from_base64(text: str) -> bytes:
    """Decode canonical base64. Python's decoder alone ignores the unused bits of the last character."""
    data = base64.b64decode(text)
    if to_base64(data) != text:
        raise ValueError("invalid base64")
    return data


def leaf_hash(leaf: bytes) -> bytes:
    return sha256(b"\x00" + leaf).digest()


def _node_hash(left: bytes, right: bytes) -> bytes:
    return sha256(b"\x01" + left + right).digest()


def _split(size: int) -> int:
    """Return the size of the left subtree: the largest power of two below `size`."""
    return 1 << ((size - 1).bit_length() - 1)


def root_hash(hashes: Sequence[bytes]) -> bytes:
    """Return the root of the tree with these leaf hashes (RFC 6962, section 2.1)."""
    if not hashes:
        return sha256().digest()
    if len(hashes) == 1:
        return hashes[0]
    left = _split(len(hashes))
    return _node_hash(root_hash(hashes[:left]), root_hash(hashes[left:]))


def audit_path(hashes: Sequence[bytes], index: int) -> list[bytes]:
    """Return the hashes of a leaf's siblings, from the leaf up to the root (RFC 6962, section 2.1.1)."""
    if len(hashes) == 1:
        return []
    left = _split(len(hashes))
    if index < left:
        return [*audit_path(hashes[:left], index), root_hash(hashes[left:])]
    return [*audit_path(hashes[left:], index - left), root_hash(hashes[:left])]


def root_from_path(leaf: bytes, index: int, size: int, path: Sequence[bytes]) -> bytes | None:
    """Return the root that a leaf hash and its audit path imply, or None if they do not fit a tree of `size` leaves."""
    if index == 0 and size == 1 and not path:
        return leaf
    if size <= 1 or not path:
        return None
    left = _split(size)
    if index < left:
        subtree = root_from_path(leaf, index, left, path[:-1])
        return _node_hash(subtree, path[-1]) if subtree else None
    subtree = root_from_path(leaf, index - left, size - left, path[:-1])
    return _node_hash(path[-1], subtree) if subtree else None


class Checkpoint(NamedTuple):
    """The text that a seal signs: the name of a tree, its number of leaves, its root, and extension lines."""

    origin: str
    size: int
    root: bytes
    extensions: tuple[str, ...] = ()

    def encode(self) -> str:
        return "".join(f"{line}\n" for line in (self.origin, self.size, to_base64(self.root), *self.extensions))

    @classmethod
    def decode(cls, text: str) -> Checkpoint:
        match = _CHECKPOINT.fullmatch(text)
        if match is None:
            raise ValueError("the signed text is not a checkpoint")
        origin, size, root, extensions = match.groups()
        return cls(origin, int(size), from_base64(root), tuple(extensions.split("\n")[:-1]))


class InclusionProof(NamedTuple):
    """A proof file: a leaf (on the ``extra`` line), its position, its audit path and a signed checkpoint."""

    leaf: bytes
    position: int
    path: Sequence[bytes]
    note: str

    def encode(self) -> bytes:
        path = "".join(f"{to_base64(sibling)}\n" for sibling in self.path)
        return f"{HEADER}extra {to_base64(self.leaf)}\nindex {self.position}\n{path}\n{self.note}".encode()

    @classmethod
    def decode(cls, data: bytes) -> InclusionProof:
        text = data.decode(errors="replace")
        if text.startswith("\ufeff") or text.encode() != data:
            raise ValueError("it is not UTF-8 without a byte order mark. Copy the original as a binary file")
        if "\r" in text:
            raise ValueError("its line endings were changed to CRLF or CR. Copy the original as a binary file")
        if text.lstrip().startswith(HEADER[:-1]) and text != f"{text.strip()}\n":
            raise ValueError(
                "it is truncated, or an editor has changed the white space around it. It must start with its header, "
                "and end with exactly one line break"
            )
        if not text.startswith(HEADER):
            raise ValueError(f"it lacks the header {HEADER[:-1]}")
        match = _PROOF.match(text)
        if match is None:
            raise ValueError("the lines before the checkpoint are truncated or malformed")
        leaf = from_base64(match[1])
        position = int(match[2])
        path = [from_base64(sibling) for sibling in match[3].split()]
        return cls(leaf, position, path, note=text[match.end() :])

    def is_included_in(self, checkpoint: Checkpoint) -> bool:
        return root_from_path(leaf_hash(self.leaf), self.position, checkpoint.size, self.path) == checkpoint.root
