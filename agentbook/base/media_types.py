"""Recognizes the format of a document or a recording, and describes a file in a few words."""

from __future__ import annotations

import functools
import mimetypes
import re

from agentbook.base.text_decoding import decoded

UNKNOWN_TYPE = "application/octet-stream"

_SIGNATURES = {
    "application/pdf": rb"%PDF-",
    "audio/wav": rb"RIFF.{4}WAVE",
    "audio/mpeg": rb"ID3[\x02-\x04]\x00",
    "audio/ogg": rb"OggS\x00",
    "audio/flac": rb"fLaC[\x00\x80]",
    "audio/mp4": rb".{4}ftypM4A ",
    "video/mp4": rb".{4}ftyp(isom|mp4[12])",
}
_OFFICE = "application/vnd.openxmlformats-officedocument"
_EXTENSIONS = {
    ".docx": f"{_OFFICE}.wordprocessingml.document",
    ".xlsx": f"{_OFFICE}.spreadsheetml.sheet",
    ".pptx": f"{_OFFICE}.presentationml.presentation",
    ".md": "text/markdown",
    ".ogg": "audio/ogg",
    ".flac": "audio/flac",
    ".m4a": "audio/mp4",
}
"""The extensions that Python's own table lacks in some versions."""
_ALIASES = {
    "audio/mp3": "audio/mpeg",
    "audio/wave": "audio/wav",
    "audio/x-wav": "audio/wav",
    "audio/x-aiff": "audio/aiff",
    "audio/x-flac": "audio/flac",
    "audio/x-m4a": "audio/mp4",
    "image/jpg": "image/jpeg",
}
_DOCUMENT = re.compile(
    r"application/(pdf|rtf|msword|vnd\.(ms-excel|ms-powerpoint|openxmlformats-officedocument\..*|oasis\.opendocument\..*))"
)
_TEXT = re.compile(r"text/.*|application/(.*\+|x-)?(json|xml|yaml|toml|javascript|sql|sh|tex|latex)")


def type_of_data(data: bytes) -> str | None:
    """Return the media type that the first bytes of a document or a recording reveal."""
    return next((kind for kind, start in _SIGNATURES.items() if re.match(start, data, re.DOTALL)), None)


def type_of_name(name: str) -> str | None:
    """Return the media type of a file name's extension, which is the same on every machine."""
    return _types_by_extension().get("." + name.rpartition(".")[2].lower())


@functools.cache
def _types_by_extension() -> dict[str, str]:
    return mimetypes.MimeTypes().types_map[True] | _EXTENSIONS


def registered(media_type: str) -> str:
    """Return a media type in the spelling that providers accept, without its parameters."""
    bare = media_type.partition(";")[0].strip().lower()
    return _ALIASES.get(bare, bare)


def is_text(media_type: str) -> bool:
    return _TEXT.fullmatch(media_type) is not None


def may_be_text(media_type: str) -> bool:
    return is_text(media_type) or media_type == UNKNOWN_TYPE


def is_document(media_type: str) -> bool:
    """Return True for a type that some provider reads as a document. None reads an archive, a database or a program."""
    return is_text(media_type) or _DOCUMENT.fullmatch(media_type) is not None


def fault_in(data: bytes, media_type: str) -> str | None:
    """Return why no model can read a file's content as its type, and what to do about it."""
    if is_text(media_type):
        if decoded(data) is not None:
            return None
        return "its content is binary data, not text. Save it as text in UTF-8, or correct its extension"
    if not data:
        return "it is empty. Create or download it again"
    is_false_pdf = media_type == "application/pdf" and b"%PDF-" not in data[:1024]  # readers allow a preamble
    is_false_office_file = media_type.startswith(_OFFICE) and not data.startswith(b"PK")
    if is_false_pdf or is_false_office_file:
        return "its content is not of that type. Create or download it again, or correct its extension"
    return None


def described(name: str, media_type: str, size: int | None) -> str:
    """Describe a file as ``report.pdf, application/pdf, 12.3 kB``. `size` is in bytes."""
    kind = next((suffix[1:] for suffix, known in _EXTENSIONS.items() if known == media_type and _OFFICE in known), None)
    facts = [name[:120], kind or media_type[:60], "" if size is None else size_in_words(size)]
    return ", ".join(filter(None, facts))


def described_url(url: str, media_type: str, name: str) -> str:
    """Describe the file in a data URL, or at an address."""
    if url.startswith("data:"):
        return described(name, media_type, decoded_size(url.partition(",")[2]))
    return described(name or url, media_type, None)


def size_in_words(size: int) -> str:
    if size < 1_000:
        return "1 byte" if size == 1 else f"{size} bytes"
    if size < 999_950:
        return f"{size / 1_000:.1f} kB"
    return f"{size // 1_000_000:,}.{size // 100_000 % 10} MB"  # a forged size could overflow a float


def decoded_size(base64: str) -> int:
    return len(base64.rstrip("=")) * 3 // 4
