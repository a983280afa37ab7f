"""`File`: a document, a recording or a video for a model. It travels in a conversation as an `Image` does."""

from __future__ import annotations

import re
from base64 import b64decode, urlsafe_b64decode
from pathlib import Path
from typing import Any, cast
from urllib.parse import urlsplit

from pydantic import BaseModel, ConfigDict, model_validator

from agentbook.base import codec, media_types
from agentbook.base.text_decoding import decoded
from agentbook.durable.journal.error_locations import warn
from agentbook.models.messages import PYDANTIC_AI, AssistantMessage, Image, data_url, image_type

_REMOTE_URL = re.compile(r"(https?|gs|s3)://")
_DATA_URL = re.compile(r"data:([^,]*);base64,")


class File(BaseModel):
    """A PDF, another document, audio or video in a prompt or a tool result.

    The journal stores the URL, and a file that is read from disk is embedded in a data URL. A model receives a text
    file as text, and a picture as an `Image`.

    Attributes:
        url: ``https://…``, a bucket's ``gs://…`` or ``s3://…``, or ``data:application/pdf;base64,…``.
        media_type: Defaults to the type in a data URL, or else to that of the URL's extension, or else to PDF.
        name: The name that views show.

    Raises:
        ValueError: `url` has another form.

    Example:
        >>> File(url="https://example.org/terms.pdf")
        File(https://example.org/terms.pdf, application/pdf)
    """

    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=codec.DEFER_BUILD)

    url: str
    media_type: str = ""
    name: str = ""

    @model_validator(mode="before")
    @classmethod
    def _with_media_type(cls, fields: Any) -> Any:
        if not isinstance(fields, dict):
            return fields
        given = cast("dict[str, Any]", fields)
        url = str(given.get("url"))
        embedded = _DATA_URL.match(url)
        if embedded:
            inferred = embedded[1] or media_types.UNKNOWN_TYPE
        elif _REMOTE_URL.match(url):
            inferred = type_of_url(url) or "application/pdf"
        else:
            raise ValueError("Invalid file URL: expected https://… or a data URL. For a path, use File.read(path).")
        return {**given, "media_type": media_types.registered(str(given.get("media_type") or inferred))}

    @classmethod
    def read(cls, path: str | Path) -> File:
        """Load a file. Its first bytes decide its type if they are a known signature, and otherwise its extension.

        A text file that is not in Unicode causes an `AgentbookWarning`, which names the encoding that a model reads.

        Raises:
            OSError: The file cannot be read.
        """
        path = Path(path)
        data = path.read_bytes()
        kind = media_types.type_of_data(data) or media_types.type_of_name(path.name) or media_types.UNKNOWN_TYPE
        warn_of_guess(path.name, data, kind)
        return cls(url=data_url(kind, data), name=path.name)

    @property
    def data(self) -> bytes | None:
        """The embedded content, or None if the file is elsewhere. Raises `ValueError` if the URL is damaged."""
        if not self.url.startswith("data:"):
            return None
        return b64decode(self.url.partition(",")[2] + "==")  # the padding may be missing

    @property
    def fault(self) -> str | None:
        """Why no model can read the embedded content, if that is so. Raises as `data`.

        :meta private:
        """
        data = self.data
        return None if data is None else media_types.fault_in(data, self.media_type)

    def __str__(self) -> str:
        return media_types.described_url(self.url, self.media_type, self.name)

    def __repr__(self) -> str:
        return f"File({self})"


Attachment = Image | File
"""What a model receives beside the text of a message."""


def warn_of_guess(name: str, data: bytes, media_type: str) -> None:
    """Tell the user if a model will read data as text in a guessed encoding."""
    found = decoded(data) if media_types.may_be_text(media_type) else None
    if found is not None and found.guess:
        warn(f"{name} is not UTF-8. A model reads it as {found.guess}, which is a guess. To be sure, save it as UTF-8.")


def attachments_in(reply: AssistantMessage) -> list[Attachment]:
    """Return the pictures and other files that a provider's model has made."""
    if reply.provider is None or reply.provider.adapter != PYDANTIC_AI:
        return []
    parts = cast("list[dict[str, Any]]", reply.provider.response["parts"])
    attachments: list[Attachment] = []
    for content in (part["content"] for part in parts if part.get("part_kind") == "file"):
        data = urlsafe_b64decode(content["data"] + "==")  # the padding may be missing
        kind = image_type(data)
        if kind is None:
            attachments.append(File(url=data_url(media_types.UNKNOWN_TYPE, data), media_type=content["media_type"]))
        else:
            attachments.append(Image(url=data_url(kind, data)))
    return attachments


def type_of_url(url: str) -> str | None:
    return media_types.type_of_name(urlsplit(url).path)
