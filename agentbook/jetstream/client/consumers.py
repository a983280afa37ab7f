"""Creates durable consumers, and replaces those that cannot deliver (internals/storage.md, Durable consumers).

A consumer stores only delivery state. Its messages stay in the stream when it is deleted, so several processes can
replace it without coordination: at worst, a message is delivered once more.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import cast

from agentbook.base.errors import ServerError
from agentbook.base.notices import notify
from agentbook.jetstream.client.refusals import (
    CONSUMER_EXISTS,
    CONSUMER_NOT_FOUND,
    NO_LEADER,
    STREAM_NOT_FOUND,
    ApiError,
    ConsumerGone,
    Json,
    TooLarge,
    Undecided,
)
from agentbook.jetstream.client.requests import Api

log = logging.getLogger(__name__)

_LEADERLESS_SECONDS = 15.0
"""How long a consumer gets to elect a leader. The servers start an election every 4 to 9 seconds."""

_CHECK_SECONDS = 2.0


@dataclass(slots=True)
class _Leaderless:
    """A period in which a consumer had no leader although its stream had one, in monotonic time."""

    since: float
    last_seen: float


class DurableConsumer:
    """A durable pull consumer. A connection keeps one for each name, because a repair can outlast a `Puller`."""

    def __init__(self, api: Api, stream: str, name: str) -> None:
        self.stream = stream
        self.name = name
        self._api = api
        self._leaderless: _Leaderless | None = None

    async def ensure(self, subject: str, ack_wait: float) -> float:
        """Create the consumer if it is missing, corrupt or stays without a leader. Return its ack wait in seconds."""
        config: Json = {
            "durable_name": self.name,
            "filter_subject": subject,
            "ack_policy": "explicit",
            "deliver_policy": "all",
            "ack_wait": round(ack_wait * 1e9),
            "max_deliver": -1,
            # With the default, delivery stops while 1,000 messages are unacknowledged.
            "max_ack_pending": -1,
        }
        actual = await self._retry_with_repair("CREATE", partial(self._create_or_read, config))
        return cast("int", actual["ack_wait"]) / 1e9

    async def info(self) -> Json | None:
        """Return the consumer's state, or None if it does not exist or was deleted for lack of a leader."""
        try:
            return await self._retry_with_repair("INFO", self._read_info)
        except ConsumerGone as gone:
            if gone.code != CONSUMER_NOT_FOUND:
                raise
            return None

    async def _retry_with_repair(self, verb: str, request: Callable[[float], Awaitable[Json]]) -> Json:
        """Retry a request that only the consumer's leader can answer. `request` receives its timeout."""

        async def attempt(seconds_left: float) -> Json:
            try:
                return await request(min(5.0, seconds_left))
            except Undecided:
                if self._api.outages.clustered:
                    with suppress(ConsumerGone):
                        await self.check()
                raise

        answer = await self._api.decided(attempt, self._operation(verb))
        self.mark_responsive()
        return answer

    async def _create_or_read(self, config: Json, timeout: float) -> Json:
        """Return the configuration of the new or existing consumer. Raises `Undecided` if the caller must retry."""
        body: Json = {"stream_name": self.stream, "config": config, "action": "create"}
        try:
            created = await self._api.once(self._operation("CREATE"), body, timeout)
        except ApiError as error:
            if "creating store" in str(error) or "unsupported" in str(error):
                raise self._unloadable(error) from None
            if error.code not in CONSUMER_EXISTS:
                raise
        else:
            return cast("Json", created["config"])

        try:
            info = await self._read_info(timeout)
        except ConsumerGone as gone:  # Another process is replacing it.
            raise Undecided(str(gone)) from None
        existing = cast("Json", info["config"])
        if existing.get("filter_subject") != config["filter_subject"]:  # The server does not checksum this file.
            log.warning("Consumer %s has the wrong subject filter; recreating it", self.name)
            await delete_consumer(self._api, self.stream, self.name)
            raise Undecided(f"consumer {self.name} has the wrong subject filter")
        return existing

    def mark_responsive(self) -> None:
        """Record a reply that only the consumer's leader can send."""
        self._leaderless = None

    async def check(self) -> None:
        """Examine a consumer that failed to answer, and delete it if it has had no leader for too long.

        Raises:
            ConsumerGone: The consumer does not exist, and the caller must `ensure` it.
        """
        has_majority = self._api.outages.clustered and await self._stream_has_leader()
        # Ask this last, so that a consumer which another process has just recreated is not deleted again.
        if not await self._reports_no_leader():
            return
        if not has_majority:
            self._leaderless = None  # Without a majority, a new consumer could not elect a leader either.
            return
        self._api.outages.mark_leaderless(self.name)
        if self._extend_leaderless() < _LEADERLESS_SECONDS:
            return
        self._leaderless = None
        notify(log, f"Recreating consumer {self.name}, which cannot elect a leader. No run is lost.")
        await delete_consumer(self._api, self.stream, self.name)

    def _extend_leaderless(self) -> float:
        """Record that the consumer has no leader now, and return how many seconds that has lasted."""
        now = time.monotonic()
        # After a long gap between two checks, this may be another election.
        if self._leaderless is None or now - self._leaderless.last_seen > _LEADERLESS_SECONDS:
            self._leaderless = _Leaderless(since=now, last_seen=now)
        self._leaderless.last_seen = now
        return now - self._leaderless.since

    async def _reports_no_leader(self) -> bool:
        """Return whether a server says that the consumer has no leader. A timeout may only mean a slow server."""
        try:
            await self._read_info(_CHECK_SECONDS)
        except ConsumerGone:
            self._leaderless = None
            raise
        except (ApiError, Undecided, TooLarge) as error:
            return error.code == NO_LEADER
        self._leaderless = None
        return False

    async def _stream_has_leader(self) -> bool:
        try:
            return await has_leader(self._api, self.stream)
        except (ApiError, Undecided, TooLarge):
            return False

    async def _read_info(self, timeout: float) -> Json:
        try:
            return await self._api.once(self._operation("INFO"), timeout=timeout)
        except ApiError as error:
            if error.code in (CONSUMER_NOT_FOUND, STREAM_NOT_FOUND):
                raise ConsumerGone(f"consumer {self.name} of {self.stream} no longer exists", error.code) from None
            raise

    def _operation(self, verb: str) -> str:
        return f"CONSUMER.{verb}.{self.stream}.{self.name}"

    def _unloadable(self, error: ApiError) -> ServerError:
        return ServerError(
            f"The server cannot load consumer {self.name} ({error}). If its disk is writable, stop the server, "
            f"delete streams/{self.stream}/obs/{self.name} in its store, and restart it. No runs will be lost.",
            "store_unavailable",
        )


async def has_leader(api: Api, stream: str) -> bool:
    """Return whether a stream of a cluster has a leader. Without one, any replica answers."""
    info = await api.once(f"STREAM.INFO.{stream}")
    cluster = cast("Json", info.get("cluster", {}))
    return bool(cluster.get("leader"))


async def delete_consumer(api: Api, stream: str, name: str) -> None:
    """Ask once to delete a consumer, and ignore a failure. A consumer without a leader is deleted without a reply."""
    with suppress(ApiError, Undecided):
        await api.once(f"CONSUMER.DELETE.{stream}.{name}", timeout=1.0)
