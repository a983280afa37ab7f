"""Offload large values to the object store, and keep a digest in the record (the claim-check pattern).

This applies to records above 256 KiB. Readers fetch the values and verify them against the digest.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, cast

from pydantic import JsonValue
from pydantic_core import from_json, to_json

from agentbook.base.errors import JournalTruncated, JournalUnavailable, PayloadTooLarge
from agentbook.base.failpoints import failpoint
from agentbook.durable.journal.records import Record, from_fields
from agentbook.jetstream.client.refusals import StreamFull, Undecided

if TYPE_CHECKING:  # views import `is_blob` without the NATS client
    from agentbook.jetstream.client.connection import Connection

log = logging.getLogger(__name__)

INLINE_BYTES = 256 * 1024
"""Records larger than this, or than half of the server's message limit, spill values to the object store."""

FIELDS = ("response", "sent", "output", "input", "state", "content", "value", "raised", "shown", "mutated")
"""Record fields whose values can move to the object store. So can an interrupted call's partial output."""

_INTERRUPTED = "interrupted"

Json = dict[str, object]


def is_blob(value: object) -> bool:
    """Return whether a value is an object store reference. The codec escapes user keys that start with ``$``."""
    return isinstance(value, dict) and cast("Json", value).keys() == {"$blob"}


async def spill(connection: Connection, run: str, data: bytes, what: str) -> bytes:
    """Move a record's largest values to the object store until it fits, and return the record with references.

    Raises:
        PayloadTooLarge: the object store is full.
        JournalUnavailable: the server did not confirm the write before the append deadline.
    """
    limit = min(INLINE_BYTES, connection.max_payload // 2)
    if len(data) <= limit:
        return data
    fields = cast("Json", from_json(data))
    if fields["kind"] == "question":  # its prompt and its reasons have types that cannot hold a reference
        if "tool" in fields:
            fields["content"] = fields.pop("reasons", [])
        else:
            fields["content"] = fields["prompt"]
            fields["prompt"] = "(This question is stored as a large value.)"
    sizes = {name: len(to_json(fields[name])) for name in FIELDS if name in fields}
    for name in sorted(sizes, key=lambda name: -sizes[name]):
        if len(data) <= limit:
            break
        fields[name] = {"$blob": await store_value(connection, run, to_json(fields[name]), what)}
        data = to_json(fields)
    interrupted = cast("Json | None", fields.get("interrupted"))
    if len(data) > limit and interrupted is not None:
        blob = await store_value(connection, run, to_json(interrupted["partial"]), what)
        interrupted["partial"] = [{"$blob": blob}]
        data = to_json(fields)
    failpoint("after_spill", cast("int", fields["iteration"]))
    return data


async def spilled(connection: Connection, run: str, value: JsonValue, what: str) -> JsonValue:
    """Return a small value unchanged, or store a large one and return a reference. Raises as `spill` does."""
    data = to_json(value)
    if len(data) <= min(INLINE_BYTES, connection.max_payload // 2):
        return value
    return cast("JsonValue", {"$blob": await store_value(connection, run, data, what)})


async def unspilled(connection: Connection, run: str, value: JsonValue) -> JsonValue:
    return from_json(await fetch_value(connection, run, value)) if is_blob(value) else value


async def store_value(connection: Connection, run: str, value: bytes, what: str, *, name: str | None = None) -> Json:
    """Store a value under `name` or its digest, unless it exists. Return its digest and size. Raises as `spill`."""
    digest = hashlib.sha256(value).hexdigest()
    object_name = f"{run}/{name or digest}"
    try:
        if name is not None or await connection.blobs.size(object_name) != len(value):
            await connection.blobs.put(object_name, value)
    except StreamFull as error:
        advice = "make room in the object store: purge ended runs (`agentbook control purge RUN`) or raise its limit"
        limit = min(INLINE_BYTES, connection.max_payload // 2)
        raise PayloadTooLarge(f"{what} (the object store is full: {error})", len(value), limit, advice) from None
    except Undecided as error:
        raise JournalUnavailable(f"The server did not confirm {what} of run {run} in time: {error}") from None
    return {"sha256": digest, "size": len(value)}


async def fetch_value(connection: Connection, run: str, blob: object, *, name: str | None = None) -> bytes:
    """Fetch and verify a value, with one retry. Raises `JournalTruncated` if it is missing or damaged."""
    ref = cast("dict[str, Json]", blob)["$blob"]
    object_name = f"{run}/{name or ref['sha256']}"
    for _ in range(2):
        data = await connection.blobs.get(object_name)
        if data is not None and hashlib.sha256(data).hexdigest() == ref["sha256"]:
            return data
    raise JournalTruncated(
        f"A value of run {run} ({ref['size']:,} bytes, object {object_name}) is missing from the object store or "
        "damaged. The run cannot resume safely without it."
    )


def references(record: Record) -> dict[str, str]:
    """Map the digest of each value that a record keeps in the object store to the field that refers to it."""
    return {blob["$blob"]["sha256"]: name for name, blob in _blobs(record).items()}


def _blobs(record: Record) -> dict[str, Any]:
    """Return a record's references to the object store, by field."""
    values = {name: getattr(record, name) for name in filter(record.model_fields_set.__contains__, FIELDS)}
    if record.kind == "tool.result" and record.interrupted is not None and len(record.interrupted.partial) == 1:
        values[_INTERRUPTED] = record.interrupted.partial[0]
    return {name: value for name, value in values.items() if is_blob(value)}


async def fetch_values(connection: Connection, record: Record) -> dict[str, bytes]:
    """Fetch the values that a record keeps in the object store, by digest. Raises as `fetch_value` does."""
    blobs = {blob["$blob"]["sha256"]: blob for blob in _blobs(record).values()}
    return {digest: await fetch_value(connection, record.run, blob) for digest, blob in blobs.items()}


async def filled[R: Record](connection: Connection, record: R) -> R:
    """Return the record with its large values loaded from the object store. Raises as `fetch_value` does."""
    return filled_from(await fetch_values(connection, record), record)


async def filled_to_show(connection: Connection, record: Record) -> Record:
    """Load a record's large values for display, unless they are only its state. Log a missing value."""
    if set(_blobs(record)) <= {"state"}:
        return record
    try:
        return await filled(connection, record)
    except JournalTruncated as error:
        log.warning("Showing record %d without its large value, which only a backup can restore: %s", record.seq, error)
        return record


def filled_from[R: Record](values: Mapping[str, bytes], record: R) -> R:
    blobs = _blobs(record)
    if not blobs:
        return record
    fields = cast("Json", from_json(record.encode()))
    for name, blob in blobs.items():
        value = from_json(values[blob["$blob"]["sha256"]])
        if name == _INTERRUPTED:
            cast("Json", fields[name])["partial"] = value
        else:
            fields[name] = value
    if record.kind == "question":
        fields["reasons" if "tool" in fields else "prompt"] = fields.pop("content")
    return cast("R", from_fields(fields, record.seq))
