"""`Worker` executes task messages, up to its concurrency limit. One `PullLoop` per type fetches them."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Collection, Iterable
from contextlib import asynccontextmanager
from contextvars import Context
from functools import partial

from pydantic import ValidationError

from agentbook.agents.authoring import Runnable
from agentbook.agents.worker.event_loops import Loops, Within
from agentbook.agents.worker.task_delivery import TaskDelivery, end_waiting
from agentbook.agents.worker.task_message import TaskMessage
from agentbook.agents.worker.time_limits import has_unsafe_call
from agentbook.agents.worker.who_executes_a_run import KnownCode, Owner
from agentbook.base.concurrency import stop_tasks
from agentbook.base.errors import FormatVersion
from agentbook.base.settings import Settings
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.runs import storage
from agentbook.durable.runs.events import Dispatch
from agentbook.durable.runs.liveness import Superseded
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.messages import Message
from agentbook.jetstream.client.reading import Delivery, Puller
from agentbook.jetstream.client.streams import TASKS
from agentbook.jetstream.client.transport import Subscription

log = logging.getLogger(__name__)

_IDLE_SECONDS = 30.0
_TURN_SECONDS = 0.25
_STOP_SECONDS = 2.0

_TIME_SLICE = 1.0
"""Seconds after which a run on a full worker goes to the back of the queue, once its turn has ended."""

_MAX_TASK_SECONDS = 60.0
"""Seconds after which a run gets a new task, once its turn has ended.

An unacknowledged task holds back its queue's ack floor, and the reconciler detects a lost task only below that floor.
"""

_MAX_BATCH = 16
_MORE_SECONDS = 0.05
_OVERDUE = 10.0
"""Seconds past its own timeout after which a fetch counts as hung."""

_MIN_BACKOFF = 0.2
_MAX_BACKOFF = 5.0


class Worker:
    """Executes the tasks of its registered types. Use it on the service loop.

    Attributes:
        name: The display name, such as ``kernel 4188``.
        grace: Seconds that `stop` waits for unsafe calls in flight.
    """

    def __init__(self, loops: Loops, settings: Settings, name: str) -> None:
        self.name = name
        self.grace = settings.grace_period
        self.loops = loops
        self._settings = settings
        self._slots = asyncio.Semaphore(settings.concurrency)
        self.known = KnownCode(loops.book)
        self._pulling: dict[str, PullLoop] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._registering = asyncio.Lock()
        self._deliveries: dict[TaskDelivery, asyncio.Task[None]] = {}
        self._without_slot: Counter[TaskDelivery] = Counter()  # the count is the number of runs being awaited
        self._announcements: Subscription | None = None
        self._offers: dict[str, list[Subscription]] = {}

    @property
    def healthy(self) -> bool:
        if any(task.done() for task in self._tasks.values()):
            return False
        return all(loop.healthy for loop in self._pulling.values())

    @property
    def errors(self) -> dict[str, BaseException]:
        return {kind: loop.error for kind, loop in self._pulling.items() if loop.error is not None}

    @property
    def broken_for(self) -> float:
        return max((loop.broken_for for loop in self._pulling.values()), default=0.0)

    @property
    def types(self) -> list[str]:
        return sorted(self._pulling)

    @property
    def holding(self) -> list[str]:
        """The runs whose tasks are in progress. Thread-safe."""
        return sorted(delivery.run for delivery in list(self._deliveries))

    def writers(self) -> list[Writer]:
        """Return the writers of the turns in progress. Thread-safe."""
        writers: list[Writer] = []
        for delivery in list(self._deliveries):
            writers += delivery.writers()
        return writers

    async def start(self) -> None:
        service = self.loops.service
        await service.subscribe(service.names.owner(self.loops.book), self._answer_as_owner, wait=False)
        await service.subscribe(service.names.any_book(), self._answer_as_successor, wait=False)
        self._announcements = await service.subscribe(service.names.cancel("*"), self._announced)

    async def _answer_as_owner(self, question: Message) -> None:
        started = self.known.runs.get(question.data.decode())
        answer: Owner = "gone"
        if started is not None and self._pulls(started.what.name):
            has_slot = not self._slots.locked() or self._idle_loop() is not None
            is_free = has_slot and await self._user_loop_is_free()
            answer = "free" if is_free else "busy"
        await self.loops.service.respond(question, answer.encode())

    def _idle_loop(self) -> PullLoop | None:
        return next((loop for loop in self._pulling.values() if loop.is_idle), None)

    async def _user_loop_is_free(self) -> bool:
        turned = asyncio.run_coroutine_threadsafe(asyncio.sleep(0), self.loops.user_loop)
        done, _ = await asyncio.wait([asyncio.wrap_future(turned)], timeout=_TURN_SECONDS)
        return bool(done)

    async def _answer_as_successor(self, question: Message) -> None:
        if not self._pulling:
            return
        current = await storage.load(self.loops.service, question.data.decode())
        if current is None:
            return
        run = current.snapshot
        if self._pulls(run.type) and (self.known.successor(run) or self.known.exported_for(run)):
            await self._answer_as_worker(question)

    async def _answer_as_worker(self, question: Message) -> None:
        await self.loops.service.respond(question, self.loops.book.encode())

    def _pulls(self, kind: str) -> bool:
        return kind in self._tasks and not self._tasks[kind].done()

    async def register(self, task: Runnable) -> None:
        """Serve runs of this code from any process, replacing any object registered under the same name."""
        self.known.registered[task.name] = task
        await self._withdraw([task.name])
        if self.known.serves_all(task) and not self.loops.draining.is_set():
            service = self.loops.service
            subjects = [service.names.serving(task.name, code) for code in (task.code, task.version) if code]
            self._offers[task.name] = [await service.subscribe(subject, self._answer_as_worker) for subject in subjects]
        await self.pull(task.name)

    async def _withdraw(self, kinds: Iterable[str]) -> None:
        """Stop answering `find_worker`, so that workers with other code may take over the runs of these types."""
        offers: list[Subscription] = []
        for kind in list(kinds):
            offers += self._offers.pop(kind, ())
        for offer in offers:
            await offer.close()

    async def pull(self, kind: str) -> None:
        async with self._registering:
            await self._pull(kind)

    async def _pull(self, kind: str) -> None:
        if kind in self._pulling or self.loops.draining.is_set():
            return
        loop = PullLoop(self.loops, self._settings, kind, self._slots, self._fetch_seconds, self._take)
        # Use a fresh context: the caller may be another run's code, and every task would inherit that run.
        task = asyncio.create_task(loop.run(), name=f"pull {kind}", context=Context())
        await loop.serving()
        self._pulling[kind] = loop
        self._tasks[kind] = task

    async def unregister(self, kind: str) -> None:
        """Stop taking tasks of a type. Tasks in progress continue."""
        async with self._registering:
            if kind in self._pulling:
                del self._pulling[kind]
                await stop_tasks(self._tasks.pop(kind))
                await self._withdraw([kind])
                self.known.forget(kind)

    async def drain(self, timeout: float) -> bool:
        """Stop taking tasks for good, and wait up to `timeout` seconds for those in progress. True if all finished.

        A run in progress is released after its turn, or before its next unsafe call (internals/runs.md, Draining).
        """
        self.loops.draining.set()
        await self._withdraw(self._offers)
        await stop_tasks(*self._tasks.values())
        for delivery in self._deliveries:
            if delivery.remote:
                delivery.stop()  # the remote worker continues through another gateway
        tasks = list(self._deliveries.values())
        if tasks:
            await asyncio.wait(tasks, timeout=timeout)
        return not self._deliveries

    async def stop(self) -> None:
        if self._announcements is not None:
            await self._announcements.close()
        await self._withdraw(self._offers)
        await stop_tasks(*self._tasks.values())
        for delivery in list(self._deliveries):
            delivery.stop(0 if delivery.remote else self.grace)
        tasks = list(self._deliveries.values())
        if tasks:
            refusing = await wait_for_stop(tasks, self.writers(), self.grace)
            # A tool is not ending. Without heartbeats, the task is redelivered after the ack wait.
            await stop_tasks(*refusing)

    def _fetch_seconds(self) -> float:
        """Return how long one fetch may occupy a concurrency slot: less if the task types must share few slots."""
        return _IDLE_SECONDS if len(self._pulling) < self._settings.concurrency else _TURN_SECONDS

    async def take_over(self, data: bytes) -> bool:
        """Accept a task that another process handed over, if this worker has its code and a free slot."""
        try:
            message = self.loops.service.decode_delivery(data)
            Dispatch.decode(message.data)
        except (ValueError, FormatVersion) as error:
            log.warning("Cannot decode a handed-over task: %s", error)
            return False
        kind = message.subject.split(".")[-4]
        if not self._pulls(kind):
            return False
        if not self._slots.locked():
            await self._slots.acquire()
        elif idle := self._idle_loop():
            idle.give_up_slot()
        else:
            return False
        self._take(message, self._pulling[kind].heartbeat, handed=True)
        return True

    def _take(self, message: Delivery, heartbeat: float, *, handed: bool = False) -> None:
        may_continue = partial(self._may_continue, time.monotonic())
        try:
            task = TaskMessage(self.loops.service, message)
        except (ValueError, FormatVersion) as error:
            # Leave the message for redelivery to a worker that understands its format.
            log.warning("Cannot decode task %s: %s", message.subject, error)
            self._slots.release()
            return
        delivery = TaskDelivery(self.loops, self._settings, self.name, self.known, task, may_continue)
        self._begin(delivery, heartbeat, handed)

    async def _may_continue(self, taken_at: float, delivery: TaskDelivery, code: Runnable, run: RunSnapshot) -> bool:
        """Return True if a delivery may keep its run for another turn. The user loop calls this, so it only reads."""
        if self.loops.draining.is_set() or run.type not in self._pulling or delivery in self._without_slot:
            return False
        held_for = time.monotonic() - taken_at
        if held_for > _MAX_TASK_SECONDS:
            return False
        has_used_slice = held_for > _TIME_SLICE
        if has_used_slice and self._slots.locked() and await self._has_other_tasks():
            return False
        return self.known.is_current(code, run)

    async def _has_other_tasks(self) -> bool:
        """Return True if the queue has more than one task. A consumer's backlog would leave out the redeliveries."""
        state = await self.loops.user.state(TASKS)
        return state["messages"] > 1

    def host(self, delivery: TaskDelivery, *, handed: bool) -> asyncio.Task[None]:
        """Start executing a remote worker's task. It does not count toward this worker's concurrency limit."""
        self._without_slot[delivery] += 1
        return self._begin(delivery, self._settings.heartbeat_every, handed)

    def _begin(self, delivery: TaskDelivery, heartbeat: float, handed: bool) -> asyncio.Task[None]:
        task = asyncio.create_task(self._execute(delivery, heartbeat, handed), name=f"execute {delivery.run}")
        self._deliveries[delivery] = task
        task.add_done_callback(lambda _: self._ended(delivery))
        return task

    async def _execute(self, delivery: TaskDelivery, heartbeat: float, handed: bool) -> None:
        try:
            await delivery.execute(heartbeat, handed=handed)
        except Exception:
            # The unsettled message is redelivered after the ack wait.
            log.exception("Run %s: abandoned this delivery", delivery.run)

    def _ended(self, delivery: TaskDelivery) -> None:
        del self._deliveries[delivery]
        if self._without_slot.pop(delivery, None) is None:
            self._slots.release()

    def make_room(self, within: Within | None) -> TaskDelivery | None:
        if within is None:
            return None
        for delivery in reversed(self._deliveries):
            if within == (self.loops.book, delivery.run):
                if delivery not in self._without_slot:
                    self._slots.release()
                self._without_slot[delivery] += 1
                return delivery
        return None

    @asynccontextmanager
    async def room_for_others(self, within: Within | None) -> AsyncGenerator[None]:
        """Free the calling run's concurrency slot during the block, and reacquire it unless the block raises."""
        delivery = self.make_room(within)
        yield
        if delivery is None or delivery not in self._without_slot:
            return
        self._without_slot[delivery] -= 1
        if not self._without_slot[delivery]:
            await self._slots.acquire()
            if self._without_slot.get(delivery) == 0:
                del self._without_slot[delivery]
            else:
                self._slots.release()  # the delivery has ended meanwhile, or is waiting again

    async def _announced(self, announcement: Message) -> None:
        run = announcement.subject.rpartition(".")[2]
        try:
            superseded = Superseded.model_validate_json(announcement.data)
        except ValidationError:
            superseded = None
        if superseded is None:
            self.known.release(run)
            if run in self.loops.waiting:
                asyncio.run_coroutine_threadsafe(end_waiting(self.loops, run), self.loops.user_loop)
        for delivery in list(self._deliveries):
            if delivery.run != run:
                continue
            if superseded is not None:
                await delivery.supersede(superseded)
            else:
                delivery.cancel()


async def wait_for_stop(
    tasks: Collection[asyncio.Future[None]], writers: list[Writer], grace: float
) -> set[asyncio.Future[None]]:
    """Wait for tasks to stop, longer if they have unsafe calls or unsaved results. Return the unfinished tasks."""
    if has_unsafe_call(writers):
        await asyncio.wait(tasks, timeout=grace)
    stored = True
    while True:
        _, left = await asyncio.wait(tasks, timeout=_STOP_SECONDS)
        before = stored
        stored = not any(writer.has_unsaved_outcomes for writer in writers)
        if not left or (before and stored):
            return left


async def ensure_queue(connection: Connection, kind: str, ack_wait: float) -> float:
    """Create the consumer shared by all workers of a type, if needed. Return its ack wait in seconds."""
    tasks = connection.names.task(kind, "*", "*", "*")
    return await connection.ensure_consumer(TASKS, f"w-{kind}", subject=tasks, ack_wait=ack_wait)


class PullLoop:
    """Pulls the tasks of one type and passes each to `take`, which must release its slot.

    Attributes:
        heartbeat: Seconds between heartbeats for these tasks.
        error: The current failure, or None.
    """

    def __init__(
        self,
        loops: Loops,
        settings: Settings,
        kind: str,
        slots: asyncio.Semaphore,
        fetch_seconds: Callable[[], float],
        take: Callable[[Delivery, float], None],
    ) -> None:
        self.kind = kind
        self.heartbeat = settings.heartbeat_every
        self.error: BaseException | None = None
        self.loops = loops
        self._settings = settings
        self._slots = slots
        self._fetch_seconds = fetch_seconds
        self._take = take
        self._fetching: float | None = None
        self._idle: asyncio.Timeout | None = None
        self._served: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._broken_since: float | None = None

    @property
    def healthy(self) -> bool:
        hanging = self._fetching is not None and time.monotonic() - self._fetching > self._fetch_seconds() + _OVERDUE
        return self.error is None and not hanging

    @property
    def broken_for(self) -> float:
        return 0.0 if self._broken_since is None else time.monotonic() - self._broken_since

    @property
    def is_idle(self) -> bool:
        """True if the loop occupies a slot only to wait for a task."""
        return self._idle is not None

    def give_up_slot(self) -> None:
        """End the fetch of an idle loop, and pass its slot to the caller.

        The server serves the oldest pull request first, so a worker's own fetch may never receive the task that other
        books are trying to hand over to it.
        """
        assert self._idle is not None
        self._idle.reschedule(0)
        self._idle = None

    async def run(self) -> None:
        pause = _MIN_BACKOFF
        while True:
            try:
                await self._serve()
            except Exception as error:
                # Catch everything: a worker that looks alive but pulls nothing is worse than a dead one.
                if not self._served.done():
                    self._served.set_exception(error)
                    return
                log.warning("Restarting the pull loop of type %s", self.kind, exc_info=error)
                pause = _MIN_BACKOFF if self.error is None else min(pause * 2, _MAX_BACKOFF)
                self.error = error
                self._broken_since = self._broken_since or time.monotonic()
                await asyncio.sleep(pause)

    async def serving(self) -> None:
        """Wait until the consumer exists. If creating it fails, the loop ends and this raises the error."""
        await asyncio.shield(self._served)

    async def _serve(self) -> None:
        durable = f"w-{self.kind}"
        service = self.loops.service
        ack_wait = await ensure_queue(service, self.kind, self._settings.ack_wait)
        # The consumer may be older than this book: its own ack wait sets the pace.
        self.heartbeat = min(self._settings.heartbeat_every, ack_wait / 3)
        puller = await service.pull(TASKS, durable)
        if not self._served.done():
            self._served.set_result(None)
        try:
            batch = 1
            while True:
                found = await self._fetch(puller, await self._room(batch))
                if found is None:
                    # The request is still open on the server, and would receive a task for which there is no slot.
                    await puller.close()
                    puller = await service.pull(TASKS, durable)
                    found = []
                for message in found:
                    self._take(message, self.heartbeat)
                # An idle loop occupies one slot. With a backlog, the batch size doubles.
                batch = min(2 * len(found), _MAX_BATCH) or 1
        finally:
            await puller.close()

    async def _room(self, batch: int) -> int:
        await self._slots.acquire()
        room = 1
        while room < batch and not self._slots.locked():
            await self._slots.acquire()
            room += 1
        return room

    async def _fetch(self, puller: Puller, room: int) -> list[Delivery] | None:
        """Return up to `room` tasks, and release the other slots. Return None after `give_up_slot`."""
        deliveries: list[Delivery] = []
        self._idle = interruption = asyncio.timeout(None)
        try:
            async with interruption:
                await self._wait_for_user_loop()
                self._fetching = time.monotonic()
                # A batch fetch times out quickly, so that it does not starve other types of slots.
                seconds = self._fetch_seconds() if room == 1 else _MORE_SECONDS
                deliveries = await puller.fetch(room, seconds)
            self.error = self._broken_since = None
        except TimeoutError:
            if not interruption.expired():
                raise
        finally:
            has_given_up = not self.is_idle
            self._idle = self._fetching = None
            used = 1 if has_given_up else len(deliveries)
            for _ in range(room - used):
                self._slots.release()
        if not has_given_up:
            return deliveries
        for delivery in deliveries:
            await delivery.nak()  # it arrived just before the interruption
        return None

    async def _wait_for_user_loop(self) -> None:
        """Wait until the user loop is responsive. While user code blocks it, other workers should take the tasks."""
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(asyncio.sleep(0), self.loops.user_loop))
