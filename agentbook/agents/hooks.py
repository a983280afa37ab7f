"""Hooks that are called when a run needs the user, and the webhook (docs/operations/monitoring.md).

Each hook name has a durable consumer of the run snapshots, which all processes with that hook share. A snapshot is
acknowledged once the hook has accepted all its pending items. A memo lists them, because they may outlast the snapshot.
"""

from __future__ import annotations

import asyncio
import base64
import hmac
import json
import logging
from collections.abc import Callable
from dataclasses import dataclass, replace
from urllib.parse import unquote, urlsplit

from agentbook.agents.worker.event_loops import Loops
from agentbook.base.clock import SystemClock
from agentbook.base.concurrency import nap
from agentbook.base.errors import ConfigError
from agentbook.base.ids import text_token
from agentbook.base.notices import notify
from agentbook.durable.calls.named.step_functions import call
from agentbook.durable.journal.effect_ledger import has_holder
from agentbook.durable.runs import storage
from agentbook.durable.runs.consumer import Consumer, ConsumerSource
from agentbook.durable.runs.drivers import needs_caller, waits_unannounced
from agentbook.durable.runs.pending import pending_in
from agentbook.durable.runs.pending_items import ASKING, Waiting
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.history.stored_calls import with_positions
from agentbook.jetstream.client.reading import Delivery
from agentbook.jetstream.client.streams import MEMO, RUNS

__all__ = ["Notification", "Webhook"]

log = logging.getLogger(__name__)

_HOOK_SECONDS = 30.0
_HTTP_SECONDS = 10.0
_POLL_SECONDS = 2.0
_MAX_BACKOFF = 60.0

_NEEDS = {
    "approval": "needs an approval",
    "question": "has a question",
    "unknown": "has a call with an unknown outcome",
}


@dataclass(frozen=True, slots=True)
class Notification:
    """The argument of a hook: a question, approval, halt or unknown outcome. See `Book.on_pending`.

    Attributes:
        id: Identifies the item. It is the same in every delivery, so use it to drop duplicates.
        agent: The name of the run's agent or workflow.
        url: The run's page, without a token. None if ``agentbook serve`` has never served this book.
        item: The item as `Book.pending` lists it. Its text may come from a model, so treat it as untrusted.
    """

    id: str
    agent: str
    url: str | None
    item: Waiting

    def __str__(self) -> str:
        # Only validated names: text from a model could mention a whole chat channel, or disguise a link.
        needs = _NEEDS.get(self.item.kind, f"is halted ({self.item.kind})")
        return f"Run {self.item.run} of {self.agent} {needs}: {self.url or 'see `agentbook pending`'}"


class Webhook:
    """A hook that posts each `Notification` as JSON. A Slack incoming webhook accepts the body as it is.

    Args:
        url: The receiver's URL. It is never logged. A user and password in it are sent as basic authentication.
        secret: A key in base64, with the optional prefix ``whsec_``. If it is given, requests are signed as the
            Standard Webhooks specification describes.

    Raises:
        ConfigError: The URL or the secret is invalid.

    Example:
        >>> book.on_pending("slack", Webhook(os.environ["SLACK_WEBHOOK_URL"]))
    """

    def __init__(self, url: str, secret: str | None = None) -> None:
        if not _is_http_url(url):
            raise ConfigError("Invalid webhook URL: expected https://HOST/PATH, in ASCII and without spaces.")
        try:
            self._key = base64.b64decode((secret or "").removeprefix("whsec_"), validate=True)
        except ValueError:
            raise ConfigError("Invalid webhook secret: expected base64, as from `openssl rand -base64 32`.") from None
        parts = urlsplit(url)
        login, _, host = parts.netloc.rpartition("@")
        self._url = parts._replace(netloc=host).geturl()
        self._headers = {"Content-Type": "application/json", "User-Agent": "agentbook"}
        if login:
            self._headers["Authorization"] = f"Basic {base64.b64encode(unquote(login).encode()).decode()}"

    def __call__(self, notification: Notification) -> None:
        """Post a notification. Raises `OSError` unless the receiver responds with a 2xx status."""
        from urllib import request

        now = str(int(SystemClock().now().timestamp()))
        body = _json_body(notification)
        headers = self._headers | {"webhook-id": notification.id, "webhook-timestamp": now}
        if self._key:
            signature = hmac.digest(self._key, f"{notification.id}.{now}.".encode() + body, "sha256")
            headers["webhook-signature"] = f"v1,{base64.b64encode(signature).decode()}"
        # The default opener would follow a redirect with a GET, which succeeds without delivering the body.
        opener = request.OpenerDirector()
        for handler in (request.ProxyHandler, request.HTTPHandler, request.HTTPSHandler):
            opener.add_handler(handler())
        with opener.open(request.Request(self._url, body, headers), timeout=_HTTP_SECONDS) as response:  # noqa: S310 - the scheme is checked
            if not 200 <= response.status < 300:
                raise ConnectionError(f"the receiver responded with status {response.status}")


def _is_http_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname or parts.port == 0:
            return False
    except ValueError:
        return False
    return url.isascii() and url.isprintable() and " " not in url


def _json_body(notification: Notification) -> bytes:
    item = notification.item
    fields = {
        "type": "run.pending",
        "id": notification.id,
        "text": str(notification),
        "url": notification.url,
        "run_id": item.run,
        "agent": notification.agent,
        "until": item.until or None,
        "kind": item.kind,
        "subject": item.subject,
        "name": item.name,
        "since": item.since,
        "prompt": item.prompt,
        "cause": item.cause,
    }
    return json.dumps(fields).encode()


class HookRunner:
    """Delivers notifications to one hook, one at a time, until `stop`. Create it on the service loop."""

    def __init__(self, loops: Loops, name: str, hook: Callable[[Notification], object]) -> None:
        self.hook = hook
        self._loops = loops
        self._connection = loops.service
        self._name = name
        self._stopping = asyncio.Event()
        self._one_at_a_time = asyncio.Lock()
        self._task = asyncio.create_task(self._serve(), name=f"hook {name}")

    async def stop(self) -> None:
        self._stopping.set()
        await self._task

    async def _serve(self) -> None:
        connection = self._connection
        source = ConsumerSource(RUNS, f"hook-{self._name}", connection.names.run("*"), -1)
        while not self._stopping.is_set():
            try:
                consumer = Consumer(connection, source, connection.settings.ack_wait, self._process, self._stopping)
                # In its own task, for the same reason as in `Engine.run`.
                await asyncio.create_task(consumer.serve(lambda: None))
            except Exception as error:  # noqa: BLE001 - without this loop, no further notification would be sent
                notify(log, f"Hook {self._name} cannot read the runs, and will retry: {error!r}")
                await nap(self._stopping, _POLL_SECONDS)

    async def _process(self, run_id: str, delivery: Delivery) -> None:
        delay = None
        with storage.unless_unreadable(run_id):
            run = storage.decode_snapshot(delivery.data, run_id)
            # A sub-agent's items are listed under its root, and the user knows of a pause.
            if run.parent is None and run.unfinished and not run.step.paused:
                may_have_call_in_flight = run.ended and await has_holder(self._connection, run.run)
                async with self._one_at_a_time:
                    delivered = await self._deliver(run, delivery.seq)
                if not delivered:
                    delay = min(2 ** min(delivery.delivered - 1, 16), _MAX_BACKOFF)
                elif may_have_call_in_flight:
                    delay = _POLL_SECONDS
                elif waits_unannounced(run):
                    delay = _MAX_BACKOFF if await needs_caller(self._connection, run) else _POLL_SECONDS
        if delay is None:
            await delivery.ack()
        else:
            await delivery.nak(delay)

    async def _deliver(self, run: RunSnapshot, seq: int) -> bool:
        """Call the hook with each pending item that it has not accepted yet. Return whether it has accepted all."""
        connection = self._connection
        items = [item for item in await pending_in(connection, run) if not item.repeats_original]
        pending = {await self._id_of(run, item): item for item in items}
        if not pending:
            return True
        current = await storage.load(connection, run.run)
        if current is None or current.seq != seq:
            return True  # a newer snapshot has its own delivery
        subject = connection.names.memo(run.run, f"$hook-{self._name}")
        memo = await connection.last(MEMO, subject)
        accepted: set[str] = set()
        if memo:
            accepted = pending.keys() & memo.data.decode().split()
        for id_, item in pending.items():
            if id_ in accepted:
                continue
            notification = await self._notification(id_, run, item)
            if await self._call(notification):
                accepted.add(id_)
                await storage.store(connection, subject, " ".join(accepted).encode(), what="a sent notification")
        return len(accepted) == len(pending)

    async def _notification(self, id_: str, run: RunSnapshot, item: Waiting) -> Notification:
        address = await storage.gateway_address(self._connection)
        url = f"{address.rstrip('/')}/#/runs/{run.run}" if address else None
        (item,) = await with_positions(self._connection, [item])
        redact = self._loops.redactor.text
        item = replace(item, prompt=redact(item.prompt), cause=redact(item.cause))
        if item.tool:  # its text is made of these fields
            arguments = self._loops.redactor.value(item.arguments)
            reasons = tuple(replace(reason, text=redact(reason.text)) for reason in item.reasons)
            item = replace(item, input=arguments, reasons=reasons, hint=redact(item.hint))
        return Notification(id_, run.shown_type, url, item)

    async def _id_of(self, run: RunSnapshot, item: Waiting) -> str:
        # A run that is resumed and halts again is news, but a question that stays open across dispatches is not.
        halt = "" if item.kind in (*ASKING, "unknown") else f"{run.step.dispatch} {item.cause}"
        return text_token(f"{await self._connection.book_id()} {item.run} {item.subject} {item.since} {halt}")

    async def _call(self, notification: Notification) -> bool:
        async def guarded() -> BaseException | None:
            try:
                async with asyncio.timeout(_HOOK_SECONDS):
                    await call(self.hook, (notification,), {})
            except BaseException as error:  # noqa: BLE001 - even `SystemExit` must not stop the loop that executes runs
                return error
            return None

        error = await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(guarded(), self._loops.user_loop))
        if error is not None:
            notify(log, f"Hook {self._name} failed for run {notification.item.run}, and will be retried: {error!r}")
        return error is None
