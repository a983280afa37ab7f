"""Which files a provider's model accepts, and what it receives in place of the others.

A file in a message that the model has not yet answered is refused, because the user can still withdraw it. Any other
becomes a note for the model: a tool has already had its effect, and an earlier message cannot be taken back.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import takewhile
from typing import get_args

from pydantic_ai.messages import DocumentMediaType
from pydantic_ai.models import Model

from agentbook.base.errors import ModelError
from agentbook.base.media_types import is_document
from agentbook.models.files import Attachment, File
from agentbook.models.messages import Message, ModelRequest, ToolMessage, UserMessage
from agentbook.models.plain_values import files_in, refusal_of, replace_attachments

_FLAGS = {
    "image": "supports_image_input",
    "audio": "supports_audio_file_input",
    "video": "supports_video_input",
    "document": "supports_document_input",
}
_KNOWN_DOCUMENTS = frozenset(get_args(DocumentMediaType))
_NOT_ABOUT_CONTENT = (401, 402, 403, 404, 429)


def accepts(model: Model, file: File) -> bool:
    """Return False if its content or a model's profile rules a file out. A provider may still reject it otherwise."""
    candidates: list[Model] = getattr(model, "models", [])  # a `FallbackModel` has no profile of its own
    if candidates:
        return any(accepts(candidate, file) for candidate in candidates)
    kind = file.media_type.partition("/")[0]
    if kind not in _FLAGS:
        kind = "document"
    if file.fault or not model.profile.get(_FLAGS[kind], True):
        return False
    listed: frozenset[str] | None = model.profile.get(f"supported_{kind}_media_types")
    if listed is None or listed == _KNOWN_DOCUMENTS:  # the profile says nothing
        return kind != "document" or is_document(file.media_type)
    return file.media_type in listed


def with_accepted_files(request: ModelRequest, model: Model, name: str) -> ModelRequest:
    """Return a request with notes for the files that a model rules out. Raises `ModelError` for the user's new ones."""
    for message in _unanswered(request):
        for file in files_in(message.content):
            if not accepts(model, file):
                raise ModelError(refusal_of(name, file))

    def note(file: File) -> str | None:
        if accepts(model, file):
            return None
        reason = (file.fault or "you cannot read this type").partition(". ")[0]
        return f"(file not sent, because {reason}: {file})"

    return request.model_copy(update={"messages": [_with_notes(message, note) for message in request.messages]})


def without_rejected_files(request: ModelRequest, error: ModelError) -> ModelRequest | None:
    """Return a request with notes for the files that may have caused an error, or None if there are none.

    Profiles know neither size limits nor local models, and a provider does not say which file it has rejected.
    """
    if error.retriable or error.status in _NOT_ABOUT_CONTENT:
        return None

    def note(file: File) -> str:
        return f"(file not sent, because the provider has rejected it, perhaps for its type or size: {file})"

    kept = set(map(id, _unanswered(request)))
    messages = [message if id(message) in kept else _with_notes(message, note) for message in request.messages]
    if all(new is old for new, old in zip(messages, request.messages, strict=True)):
        return None
    return request.model_copy(update={"messages": messages})


def _unanswered(request: ModelRequest) -> list[UserMessage]:
    since_reply = takewhile(lambda message: message.role != "assistant", reversed(request.messages))
    return [message for message in since_reply if isinstance(message, UserMessage)]


def _value_of(message: Message) -> object:
    if isinstance(message, UserMessage):
        return message.content
    return message.output if isinstance(message, ToolMessage) else None


def _with_notes(message: Message, note: Callable[[File], str | None]) -> Message:
    def noted(attachment: Attachment) -> object:
        text = note(attachment) if isinstance(attachment, File) else None
        return text or attachment

    value = _value_of(message)
    if not files_in(value):
        return message
    field = "content" if isinstance(message, UserMessage) else "output"
    return message.model_copy(update={field: replace_attachments(value, noted)})
