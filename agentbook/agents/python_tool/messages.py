"""What the worker and a kernel say to each other. A message is JSON, followed by raw objects.

    kernel: Ready, once        worker: CodeRequest    kernel: ClassWanted*, Phase("started"), Phase("finished"), Reply

The worker answers each `ClassWanted` with `Definition`. The model's code can write to the pipe, so the worker validates
what it reads, and nothing in it is a pickle that the worker loads.
"""

from __future__ import annotations

import struct
from collections.abc import Collection
from typing import IO, Annotated, Literal

from pydantic import BaseModel, Field, JsonValue, TypeAdapter

from agentbook.base.state.folders import MOST_BYTES
from agentbook.base.state.values import Values

_HEADER = struct.Struct("!4sQI")
_LENGTH = struct.Struct("!Q")
_MARK = b"\0abk"


class Manifest(BaseModel):
    """What a run's state says about its kernel, under the name `folders.KERNEL`.

    Attributes:
        history: a digest of all calls so far. So two states are equal only after equal code, whatever a library holds.
        unstored: the variables and files that exist only in the kernel.
        folders: the empty ones.
        modules: those that the code has imported from the run's files.
        sources: a digest of their files. A restore imports no file that another tool has changed since.
        told: the sub-agents that know of the last restart, as long as the root agent does not.
        gone: what these were told is gone.
    """

    history: str = ""
    unstored: list[str] = []
    folders: list[str] = []
    modules: list[str] = []
    sources: str = ""
    told: list[str] = []
    gone: list[str] = []


class Ready(BaseModel):
    type: Literal["ready"] = "ready"
    pid: int


class CodeRequest(BaseModel):
    """Code to execute. Its objects are those of the values `to_load`.

    Attributes:
        environment: the variables that the user has named.
        folders: the empty ones to create.
        modules: those of the run's files that may be imported without the code asking for them.
        known: the digests of all objects of the state, which the reply leaves out.
        sent: the digests of the message's objects, in their order.
    """

    type: Literal["request"] = "request"
    code: str
    environment: dict[str, str]
    values: Values
    to_load: list[str]
    folders: list[str]
    modules: list[str]
    known: list[str]
    sent: list[str]


class ClassWanted(BaseModel):
    """Stored data names a class that the kernel lacks, such as a dataclass of the user's notebook."""

    type: Literal["class"] = "class"
    name: str


class Definition(BaseModel):
    """Its object is the pickle of the wanted class. It has none if the worker lacks the class too."""

    type: Literal["definition"] = "definition"


class Phase(BaseModel):
    """The code has started or finished. Only the time between the two counts for its timeout."""

    type: Literal["started", "finished"]


class Reply(BaseModel):
    """The outcome of the code. Its objects are those of `packed` that the state lacks.

    Attributes:
        value: the `repr` of the last expression.
        error: the name of the exception and its traceback.
        shown: serialized values for the user.
        captions: the texts that the model gets for those values, each with what the user reads in its place.
        notes: what the model should know about values that could not be loaded or kept.
        has_hidden_output: True if the user sees nothing of an HTML or interactive output.
        manifest: the fields that a kernel knows. None if the changes cannot be stored, so that the kernel must end.
    """

    type: Literal["reply"] = "reply"
    value: str = ""
    error: tuple[str, str] | None = None
    shown: list[JsonValue] = []
    captions: list[tuple[str, str]] = []
    packed: Values = {}
    deleted: list[str] = []
    notes: list[str] = []
    has_hidden_output: bool = False
    manifest: Manifest | None = None


Message = Ready | CodeRequest | ClassWanted | Definition | Phase | Reply

_MESSAGE: TypeAdapter[Message] = TypeAdapter(Annotated[Message, Field(discriminator="type")])


def send(pipe: IO[bytes], message: Message, objects: Collection[bytes] = ()) -> None:
    body = message.model_dump_json().encode()
    pipe.write(_HEADER.pack(_MARK, len(body), len(objects)))
    pipe.write(body)
    for data in objects:
        pipe.write(_LENGTH.pack(len(data)))
        pipe.write(data)
    pipe.flush()


def receive(pipe: IO[bytes]) -> tuple[Message, list[bytes]]:
    """Raises `EOFError` if the other process has ended, and `ValueError` if it has written something else."""
    mark, length, count = _HEADER.unpack(_read(pipe, _HEADER.size))
    if mark != _MARK:
        raise ValueError("this is no message")
    message = _MESSAGE.validate_json(_read(pipe, length))
    objects: list[bytes] = []
    for _ in range(count):
        (length,) = _LENGTH.unpack(_read(pipe, _LENGTH.size))
        objects.append(_read(pipe, length))
    return message, objects


def _read(pipe: IO[bytes], length: int) -> bytes:
    if length > MOST_BYTES:
        raise ValueError("a message is too long")
    data = pipe.read(length)
    if len(data) < length:
        raise EOFError
    return data
