"""Files, batches and other objects that a provider keeps. Unlike a model's reply, they change after being recorded."""

# pyright: basic, reportPrivateUsage=true

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Awaitable, Callable

from agentbook.adapters.any_library.formats import Json
from agentbook.adapters.any_library.matching import LoopJournal, Outgoing, RequestFailed
from agentbook.adapters.any_library.routes import HttpRequest
from agentbook.adapters.any_library.wire import json_object
from agentbook.adapters.api import AdapterReply, digest

Work = Callable[[], Awaitable[AdapterReply]]

_PENDING = re.compile(
    r"(\w+_state_|state_)?(queued|pending|validating|in_progress|processing|running|finalizing|cancell?ing)",
    re.IGNORECASE,
)
_MISSING = re.compile(r"not.found|not exist|no such|expired|deleted", re.IGNORECASE)


class ProviderResources:
    """Passes a block's requests to its journal, but keeps a replay from returning a state that no longer holds."""

    def __init__(self, journal: LoopJournal) -> None:
        self._journal = journal
        self._replayed_ids: set[str] = set()
        self._uploads: defaultdict[str, dict[str, str]] = defaultdict(dict)

    def uploaded_parts(self, http: HttpRequest) -> dict[str, str] | None:
        """Note a part of an upload to Google. Return the digests of that upload's parts so far, by offset."""
        offset = http.headers.get("x-goog-upload-offset")
        if http.upload_id is None or offset is None:
            return None
        parts = self._uploads[http.upload_id]
        parts[offset] = http.content_digest()
        return parts

    async def request(self, method: str, outgoing: Outgoing, work: Work) -> AdapterReply | RequestFailed:
        """Return the recorded outcome of a request, or let `work` send it."""
        if outgoing.former is not None and await self._journal.is_known(outgoing.former):
            outgoing = outgoing.former
        if method == "GET":
            outcome = await self._poll(outgoing, work)
        elif method == "POST" and outgoing.request.is_auxiliary:
            outcome = await self._create(outgoing, work)
        else:
            outcome = await self._journal.request(outgoing, work)
        if isinstance(outcome, RequestFailed) and method != "DELETE":
            await self._note_missing(outcome)
        return outcome

    async def _poll(self, outgoing: Outgoing, work: Work) -> AdapterReply | RequestFailed:
        """Record only the reply that finds a job finished. A replay then neither waits again, nor waits forever."""
        if await self._journal.is_known(outgoing):
            return await self._journal.request(outgoing, work)
        try:
            reply = await work()
        except RequestFailed as failure:
            return failure
        if is_pending(reply):
            return reply

        async def received() -> AdapterReply:
            return reply

        return await self._journal.request(outgoing, received)

    async def _create(self, outgoing: Outgoing, work: Work) -> AdapterReply | RequestFailed:
        """Pass over the recorded objects that the provider has since reported as missing."""
        while await self._journal.has_reply(outgoing):
            outcome = await self._journal.request(outgoing, work)
            id_ = _id_in(outcome)
            if not id_:
                return outcome
            if not self._journal.session.values(_missing_step(id_)):
                self._replayed_ids.add(id_)
                return outcome
        return await self._journal.request(outgoing, work)

    async def _note_missing(self, failure: RequestFailed) -> None:
        if failure.status not in (400, 403, 404, 410) or not _MISSING.search(failure.body):
            return
        missing = self._replayed_ids.intersection(re.findall(r"[\w-]+", failure.body))
        self._replayed_ids -= missing
        for id_ in sorted(missing):
            await self._journal.session.record(_missing_step(id_), None)
            self._journal.warn(
                f"The provider no longer has {id_}, which an earlier execution of this block created. Run the block "
                "again to create a new one."
            )


def _missing_step(id_: str) -> str:
    return f"missing-{digest(id_)[:16]}"


def _id_in(outcome: AdapterReply | RequestFailed) -> str:
    if isinstance(outcome, RequestFailed):
        return ""
    match json_object(outcome.payload["body"]):
        case {"id": str(name)} | {"name": str(name)} | {"file": {"name": str(name)}}:
            return name.rpartition("/")[2]
        case _:
            return ""


def is_pending(reply: AdapterReply) -> bool:
    """Return True if the reply to a poll finds its job unfinished."""
    return _is_pending(json_object(reply.payload["body"]))


def _is_pending(job: Json) -> bool:
    if re.search(r"(^|/)operations/", str(job.get("name"))):
        return not job.get("done")
    states = [job.get("status"), job.get("processing_status"), job.get("state")]
    match job:
        case {"metadata": {"@type": _, "state": state}}:
            states.append(state)
        case {"data": list(listed)}:
            return any(_is_pending(item) for item in listed if isinstance(item, dict))
    return any(_PENDING.fullmatch(str(state)) for state in states)
