"""The hosts that run perturbed programs: the real worker and durable code, on a server in memory and a simulated clock.

To add a host, subclass `Process`, implement `declare` (or `run`, if no worker runs it), and list the class in `HOSTS`.
"""

import asyncio
import contextvars
import re
from contextlib import asynccontextmanager, nullcontext
from datetime import UTC, datetime, timedelta
from fnmatch import fnmatchcase
from functools import cache
from types import SimpleNamespace
from unittest.mock import patch

from pydantic_ai import ToolFailed

from agentbook import Agent, RetryPolicy, ToolCall, WorkflowContext, handler, sub_agent, tool, workflow
from agentbook.agents.worker.event_loops import Loops
from agentbook.agents.worker.task_delivery import TaskDelivery
from agentbook.agents.worker.task_message import TaskMessage
from agentbook.agents.worker.who_executes_a_run import KnownCode
from agentbook.base.errors import AgentbookError, OperationRejected, ResumeHalt, RunHalted, Signal
from agentbook.base.ids import root_of
from agentbook.base.settings import Settings
from agentbook.book import Book
from agentbook.book.runtime.block_runs import BlockRuns
from agentbook.book.runtime.core import Core
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.book.starting import Starter
from agentbook.book.waiting.enclosing_runs import enclosing_run
from agentbook.durable.calls.replay.code_tasks import UserLoop
from agentbook.durable.journal.records import decode, timestamp
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.journal.resolutions import StatedOutcome
from agentbook.durable.runs import answers, control, idempotent_start, storage
from agentbook.durable.runs.dispatching import dispatch_of, halts_of
from agentbook.durable.runs.events import decode as decode_event
from agentbook.durable.runs.timers import now_of, timers_of
from agentbook.durable.runs.transitions import Accepted, Arrival, advance
from agentbook.gateway.bridge.remote_turn import (
    CallResult,
    CompleteTask,
    ContinueTask,
    PauseTask,
    RemoteCall,
    RemoteTurn,
)
from agentbook.jetstream.client.refusals import Ack, Stored, WrongLastSequence
from agentbook.jetstream.client.streams import HISTORY, Names
from agentbook.reuse.earlier_runs import EarlierRuns
from support import perturbed_programs as programs
from support.agent_hosts import HostedTool, with_pydantic_ai
from support.perturbed_programs import NEW_TRY, Bank, PaymentFailed, Plan, Script, charge, compiled, current

RUN = "run"
SETTINGS = Settings(restart_limit=99, ack_wait=3000, catch_up_timeout=1.0)

_TIME_LIMIT = 2000
"""Simulated seconds after which a process counts as hanging."""

_TURN_TIMEOUT = 300
"""Simulated seconds after which an agent's turn is retried. Only a call that stalls on purpose takes this long."""

_TRIES = 5
"""New tries after which the user gives up: replay raises an error again if an unsafe step has followed it."""

_RETRY = RetryPolicy(max_attempts=_TRIES + 1, backoff="fixed")

_OWN_ERRORS = ("PaymentFailed", "ExceptionGroup", "Stalled")


class LeapingLoop(UserLoop):
    """The loop that a book runs workflows on, with simulated time: where it would wait, it leaps ahead."""

    def __init__(self):
        super().__init__()
        self.now, select = 0.0, self._selector.select

        def leap(timeout):
            ready = select(timeout and 0)
            self.now += 0 if ready else timeout
            return ready

        self._selector.select = leap

    def time(self):
        return self.now


class _OneTry:
    """The attempts of a request to a server that never fails."""

    def __init__(self, deadline):
        self.deadline, self.error = deadline, None

    async def __aiter__(self):
        yield self.deadline


class World:
    """What survives a crash: the server's messages, the bank and the time. It acts as a connection and a clock."""

    settings, names, max_payload, server_instance = SETTINGS, Names(None), 1 << 20, ""
    outages = SimpleNamespace(recent=False, newcomer=False)
    effect_salt = b"salt"
    notebook = ""
    has_jumped, lost = False, staticmethod(lambda: 0.0)

    def __init__(self, stored=(), bank=None, started=datetime(2026, 1, 1, tzinfo=UTC), deliveries=0):
        self.stored, self.bank, self.started, self.deliveries = list(stored), bank or Bank(), started, deliveries
        self.api = self.clock = self.server_clock = self
        self.on_record = lambda: None
        self._listeners, self._subscribed = {}, {}

    def after_crash(self):
        """Return a copy of the world as the next process finds it if this one dies now."""
        return World(self.stored, self.bank.after_crash(), self.now(), self.deliveries)

    def journals(self):
        """Return the records of each journal."""
        journals = {}
        for message in self._matching("journal.>"):
            journals.setdefault(message.subject, []).append(decode(message.data, message.seq))
        return list(journals.values())

    def now(self):
        return self.started + timedelta(seconds=asyncio.get_running_loop().time())

    async def wait_until(self, instant):
        await asyncio.sleep((instant - self.now()).total_seconds() + 0.001)

    def _matching(self, subject):
        if "*" in subject or ">" in subject:
            return [each for each in self.stored if fnmatchcase(each.subject, subject.replace(">", "*"))]
        return [each for each in self.stored if each.subject == subject]

    async def publish(self, subject, data, *, expect=None, **_):
        await asyncio.sleep(0)
        if expect is not None and expect != max((each.seq for each in self._matching(subject)), default=0):
            raise WrongLastSequence("another message came first")
        if subject.startswith("journal."):
            self.on_record()
        self.stored.append(Stored(len(self.stored) + 1, subject, data, time=timestamp(self.now())))
        for noticed, (pattern, wanted) in self._listeners.items():
            if fnmatchcase(subject, pattern) and wanted(data):
                noticed.set()
        return Ack(len(self.stored))

    publish_decided = publish

    def tries(self, deadline):
        return _OneTry(deadline)

    async def last(self, _, subject, **__):
        return next(reversed(self._matching(subject)), None)

    async def next(self, _, subject, seq):
        return next((each for each in self._matching(subject) if each.seq >= seq), None)

    async def at(self, _, seq):
        return self.stored[seq - 1]

    async def read(self, _, subject, *, start=1, upto=None, **__):
        messages = self._matching(subject)
        if subject.startswith(("input.", "memo.")):  # these streams keep one message for each subject
            messages = sorted({each.subject: each for each in messages}.values())
        for each in messages:
            if start <= each.seq <= (upto or each.seq):
                yield each

    async def count(self, _, subject):
        return len(self._matching(subject))

    async def state(self, _):
        return {"last_seq": len(self.stored)}

    async def book_id(self):
        return "0" * 16

    async def copy_id(self):
        return ""

    async def _nothing(self, *_, **__):
        """Do nothing: no other process listens or fetches, and no message needs to be removed."""

    send = purge = fetching = _nothing

    async def subscribe(self, subject, *_, **__):
        subscription = object()
        self._subscribed[subscription] = subject

        async def close():
            self._subscribed.pop(subscription, None)

        return SimpleNamespace(close=close)

    async def request(self, subject, *_):
        """Answer a liveness probe: a holder is connected, but too busy to reply."""
        if subject in self._subscribed.values():
            raise TimeoutError

    @asynccontextmanager
    async def notices(self, subject, wanted=lambda _: True):
        noticed = asyncio.Event()
        self._listeners[noticed] = subject, wanted
        try:
            yield noticed
        finally:
            del self._listeners[noticed]


_CHILD = workflow("child")(programs.child_program)


class _Book(Book):
    """A book whose only loop is that of a `Process`, which also does the work of its engine and worker."""

    def __init__(self, process):
        loop, context = process.loops.user_loop, contextvars.copy_context()

        def submit(work):
            return asyncio.run_coroutine_threadsafe(work, loop)

        def submit_service(work):
            return context.copy().run(submit, work)  # or its timers would count as those of the calling run

        self.core = Core(
            id=process.loops.book,
            book_id="book",
            name="kernel",
            settings=SETTINGS,
            target=None,
            lease=None,
            redactor=Redactor(),
            executes=True,
            service=SimpleNamespace(submit=submit_service, closing=False),
            user=SimpleNamespace(loop=loop, submit=submit, closing=False),
            connection=process.world,
            engine=SimpleNamespace(keep=lambda stored: process.serve_child(stored.snapshot.run)),
            worker=SimpleNamespace(
                known=KnownCode(process.loops.book), pull=process.world.send, room_for_others=nullcontext
            ),
            block_runs=BlockRuns(process.loops, SETTINGS, "kernel"),
        )
        self._starter = Starter(self.core)
        self.core.definitions.started[_CHILD] = None


async def _always(*_):
    return True


class _Delivery(TaskDelivery):
    """A delivery that always runs the code of its process."""

    async def _code_for(self, *_):
        return current.get().declared if self.run == RUN else _CHILD


class Process:
    """One process that runs one version of a program until it ends or halts, and the user who attends to it.

    The user resolves unknown outcomes truthfully, answers approvals at random, and starts a new try after the program's
    own failure. Any other halt ends the process.

    Attributes:
        crashes: the world after a crash at each crash point so far: before each record, and inside each payment.
        charges: the idempotency key of each payment that it has started, and the number of messages by then.
        halts: the reason of each halt so far, and ``approval`` for each request for one.
        perturbations: the kinds of perturbation that apply to this host.
        features: the optional constructs that this host can run.
        without: the other constructs that it cannot run; see `Script`.
        sees_timers: False if the host takes every cancellation of a task for a time-out, which is a documented limit.
        is_slow: True if ``make test`` runs only a sample of the programs in this host.
    """

    perturbations = programs.OF_SCRIPTS
    features = programs.FEATURES
    without = ()
    sees_timers = True
    is_slow = False

    def __init__(self, world, program, rng):
        self.world, self.bank, self.program, self.rng = world, world.bank, program, rng
        self.crashes, self.halts, self.declared = [], [], None
        self.charges = []
        self.tries_left = _TRIES
        self._children = []
        world.on_record = self.may_crash

    @classmethod
    def generate(cls, seed, perturbations, features):
        """Return a version of the program of a seed."""
        return Script(seed, perturbations, features, cls.without)

    @staticmethod
    def is_covered(perturbations):
        """Return False for a combination of perturbations that is a documented limit of this host."""
        return True

    def declare(self):
        """Return the workflow, handler or agent that runs the program."""
        raise NotImplementedError

    def may_crash(self):
        self.crashes.append(self.world.after_crash())

    def execute(self):
        """Run the process on a loop of its own. Return how it ended, and the world that it leaves."""
        loop = LeapingLoop()
        loop.set_exception_handler(lambda *_: None)  # a halt leaves tasks whose exceptions are never retrieved
        self.loops = Loops(self.world, self.world, loop, f"book{len(self.world.stored)}", Redactor(), EarlierRuns)
        try:
            with patch("time.monotonic", loop.time):
                return loop.run_until_complete(self._main())
        finally:
            loop.run_until_complete(self._clean_up())
            loop.close()

    async def _main(self):
        current.set(self)
        self.book = _Book(self)
        async for run in storage.every(self.world):
            if run.type == _CHILD.name:
                self.serve_child(run.run)
        running = asyncio.create_task(self.run())
        await asyncio.wait([running], timeout=_TIME_LIMIT)
        end = running.result() if running.done() else "hangs"
        await asyncio.sleep(30)  # for tasks that outlive the program
        for child in filter(asyncio.Task.done, self._children):
            child.result()
        self.world.on_record = lambda: None
        self.bank.pending = 0
        left, self.bank = self.world.after_crash(), Bank()
        return end, left

    async def _clean_up(self):
        for turn in self.loops.waiting.values():
            asyncio.ensure_future(turn.cancel_waiting(Signal("the test is over")))  # noqa: RUF006 - awaited below
        await asyncio.sleep(0)
        for _ in range(20):
            if tasks := asyncio.all_tasks() - {asyncio.current_task()}:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks, timeout=10)
        await asyncio.get_running_loop().shutdown_asyncgens()

    async def run(self):
        """Do the work of the engine and of a worker. Return the run's status once nothing more can be done."""
        world, self.declared = self.world, self.declare()
        if (stored := await storage.load(world, RUN)) is None:
            first = first_snapshot(self.declared, RUN, "Pay.", book="", created=now_of(world))
            await idempotent_start.start(world, first)
        elif stored.snapshot.status == "halted" and not await halts_of(world, stored.snapshot):
            if stored.snapshot.step.halt.startswith(_OWN_ERRORS):
                self.bank.events.add(NEW_TRY)
            await self.continue_halted()
        return await self._serve(RUN, self._attend)

    async def start_child(self, run_id, payment):
        return await self.book.astart(_CHILD, payment, run_id=run_id)

    def serve_child(self, run_id):
        self._children.append(asyncio.create_task(self._serve(run_id, self._attend_child)))

    async def _serve(self, run_id, attend):
        world = self.world
        while not (run := (await storage.load(world, run_id)).snapshot).ended:
            if run.step.status == "running":
                await self._deliver(dispatch_of(run))
            elif run.step.status == "waiting":
                await self._wait(run)
            elif end := await attend(run):
                return end
            if (event := await world.last(HISTORY, world.names.history(run_id))) is not None:
                await self._advance(run_id, decode_event(event.data))
        return "gave up" if run.final.error and run.final.error.type in _OWN_ERRORS else run.status

    async def continue_halted(self):
        """Do what the user does with a halted run after the code was replaced."""
        await control.resume(self.world, RUN)

    async def new_try(self):
        """Do what the user does with a run that the program's own error has halted."""
        await control.resume(self.world, RUN)

    async def _deliver(self, dispatch):
        self.world.deliveries += 1
        nothing = self.world.send
        delivery = SimpleNamespace(
            data=dispatch.encode(), delivered=self.world.deliveries + 1, ack=nothing, nak=nothing, in_progress=nothing
        )
        message = TaskMessage(self.world, delivery)
        await _Delivery(self.loops, SETTINGS, "worker", KnownCode("book"), message, _always).execute(_TIME_LIMIT)
        await asyncio.sleep(0.01)

    async def _advance(self, run_id, happened):
        stored = await storage.load(self.world, run_id)
        if isinstance(decision := advance(stored.snapshot, happened, at=now_of(self.world)), Accepted):
            await storage.save(self.world, decision.snapshot, stored.seq)

    async def _wait(self, run):
        world, step = self.world, run.step
        if step.wait and step.wait.questions:
            self.may_crash()
            await self._approve(question := step.wait.questions[0])
            return await self._advance(RUN, Arrival(RUN, run.step_name, "answer", f"answer:{question}"))
        wake = min(timers_of(run), key=lambda each: each.until)
        seconds = (datetime.fromisoformat(wake.until) - world.now()).total_seconds()
        try:
            async with asyncio.timeout(seconds + 0.001), world.notices("*") as changed:
                await changed.wait()
        except TimeoutError:
            await self._advance(run.run, wake)

    async def _approve(self, question):
        self.halts.append("approval")
        records = (record for journal in self.world.journals() for record in journal)
        asked = next(record for record in records if record.kind == "question" and record.id == question)
        orders = re.findall(r"order\d+", f"{asked.tool} {asked.input}") or list(self.bank.payments)
        approved = self.rng.random() < 0.5
        await answers.answer(self.world, RUN, question, approved, by="user", reason=None, redactor=Redactor())
        if getattr(self.program, "once", None):
            return  # no approval overrides a key
        for order in orders:
            self.bank.approvals[order] += approved and self.bank.payments[order] > 0

    def truth(self, halt):
        """Return the outcome of a call as the bank knows it."""
        receipt = self.bank.receipts.get(halt.key)
        return StatedOutcome("did_not_happen" if receipt is None else "happened", "user", receipt)

    async def _resolve(self, halt):
        await answers.resolve(self.world, root_of(halt.run), halt.subject, self.truth(halt), redactor=Redactor())

    async def _attend_child(self, run):
        """Resolve a child's unknown outcome. After its own error, only its parent may resume it."""
        async with self.world.notices(self.world.names.run(run.run)) as changed:
            if await halts_of(self.world, run) == []:
                if not run.step.halt.startswith(_OWN_ERRORS):
                    self.halts.append(run.step.halt)
                await changed.wait()
                return
        await asyncio.sleep(5)
        for halt in await halts_of(self.world, run) or ():
            self.halts.append(f"ResumeHalt: {halt.name}")
            await self._resolve(halt)

    async def _attend(self, run):
        """Respond to a halt. Return how the process ends, or None if the run continues."""
        await asyncio.sleep(10)
        self.may_crash()
        if unknown := await halts_of(self.world, run):
            self.halts.append(f"ResumeHalt: {unknown[0].name}")
            await self._resolve(unknown[0])
        elif "waits for run child-" in run.step.halt:
            self.halts.append("ResumeHalt: in a child run")  # `_attend_child` has resolved it by now
            await control.resume(self.world, RUN)
        elif not run.step.halt.startswith(_OWN_ERRORS):
            self.halts.append(run.step.halt)
            return "halted"
        elif not self.tries_left:
            return "gave up"
        else:
            self.tries_left -= 1
            self.bank.events.add(NEW_TRY)
            await self.new_try()
        return None


class InWorkflow(Process):
    def declare(self):
        @workflow("program")
        async def flow(run, _):
            self.key = run.key
            await compiled(self.program.source)(run)

        return flow


class InHandler(Process):
    """Named steps in a handler. Its retry policy starts the new tries."""

    def declare(self):
        @handler("program", retry=_RETRY)
        async def handle(ctx):
            if ctx.attempt > 1:
                self.bank.events.add(NEW_TRY)
            run = await ctx.workflow()
            self.key = run.key
            await compiled(self.program.source)(run)
            await ctx.complete()

        return handle


@tool(replay="safe")
async def checkout(note: str = "", *, call: ToolCall) -> None:
    """Pay all orders."""
    process = current.get()
    process.key = WorkflowContext(enclosing_run()).key
    await compiled(process.program.source)(call)


class InSafeTool(Process):
    """Named steps in a safe tool. If the other tool of the reply stalls, a new attempt runs the tool again."""

    without = ("saga", "new try")

    @classmethod
    def generate(cls, seed, perturbations, features):
        script = super().generate(seed, perturbations, features)
        script.stalls, script.note = seed % 3 == 0, "reworded" * (programs.MUTATE in perturbations)
        return script

    def declare(self):
        async def model(request):
            if not request.replies:
                stalling = [ToolCall("stock", {"item": "item"})] if self.program.stalls else []
                return [ToolCall("checkout", {"note": self.program.note}), *stalling]
            errors = [each.error for each in request.messages if each.role == "tool" and each.error]
            self.halts += [f"{error.type}: {error.message}" for error in errors if error.type != "Denied"]
            return "Done."

        return Agent("program", model=model, tools=[checkout, stock], retry=_RETRY, timeout=_TURN_TIMEOUT)


class InCell(Process):
    """Named steps in `book.run`. The cell shares the book's loop, so that a seed is reproducible."""

    sees_timers = False
    without = ("branch names",)

    @staticmethod
    def is_covered(perturbations):
        """A cell cannot recognize a step whose name and arguments have both changed."""
        return programs.RENAME not in perturbations or set(perturbations) <= {programs.RENAME, programs.WRAPPED}

    async def run(self):
        book = self.book
        while self.tries_left:
            if self.bank.declined:
                self.bank.events.add(NEW_TRY)  # each execution of a cell is one
            try:
                await asyncio.create_task(self._cell(book))
                return "completed"
            except* ResumeHalt as halts:
                subjects = {each.subject: each for each in _leaves(halts) if each.run == RUN}
                self.halts += [f"ResumeHalt: {each.name}" for each in _leaves(halts)]
            except* PaymentFailed:
                subjects, self.tries_left = {}, self.tries_left - 1
            except* (AgentbookError, Signal) as errors:
                subjects = None
                self.halts += [f"{type(each).__name__}: {each}" for each in _leaves(errors)]
            await asyncio.sleep(60)
            if subjects is None:
                return "halted"
            for subject in sorted(subjects):
                try:
                    await book.core.block_runs.resolve(RUN, subject, self.truth(subjects[subject]), min_age=None)
                except OperationRejected as refusal:
                    if refusal.reason != "not_halted":  # a task that the cell left running has reconciled the step
                        raise
        return "gave up"

    async def _cell(self, book):
        async with book.run(RUN) as run:
            self.key = run.key
            await compiled(self.program.source)(run)
            await run.complete()


def _leaves(error):
    return (
        [leaf for each in error.exceptions for leaf in _leaves(each)]
        if isinstance(error, BaseExceptionGroup)
        else [error]
    )


class Stalled(Exception):
    """The warehouse did not respond."""


def _stalls(item):
    """Return True for the first request for an item, which makes the attempt fail."""
    bank = current.get().bank
    bank.calls[item] += 1
    if bank.calls[item] == 1:
        bank.events.add(NEW_TRY)
    return bank.calls[item] == 1


@tool(replay="safe")
async def stock(item: str) -> str:
    """Check the stock of an item."""
    await asyncio.sleep(2 * _TURN_TIMEOUT if _stalls(item) else 1)
    return "in stock"


def _outcome(error, interrupted):
    if error and error.type == "AlreadyDone":
        current.get().bank.reached.add(programs.KEY)
    if error:
        return "failed" if error.type == "PaymentFailed" else "refused"
    return "unknown" if interrupted else "done"


class WithModel(Process):
    """A host in which a model requests the payments as tool calls."""

    perturbations = programs.OF_PLANS
    features = (programs.KEY,)
    generate = Plan

    def may_crash(self):
        super().may_crash()
        self.crashes[-1].bank.events.add(programs.UNKNOWN_OUTCOME)  # the program cannot see which calls have started

    async def continue_halted(self):
        if self.rng.random() < 0.5:
            await super().continue_halted()
        else:
            await self.new_try()

    async def new_try(self):
        self.bank.events.add(NEW_TRY)
        try:
            await control.retry(self.world, RUN)
        except RunHalted as refusal:
            await self._resolve(refusal.halt)
            await control.resume(self.world, RUN)

    async def perform(self, key, name, given):
        """Run a tool of a handler or of a remote worker."""
        if name == "stock":
            return "stalled" if _stalls(given["item"]) else "in stock"
        await self.program.delay(given["order"])
        return await charge(key, **given | self.program.added(given["order"]))

    def with_added(self, given):
        """Return the input of a call with what the code adds to it."""
        added = self.program.added(given["order"]) if "order" in given else {}
        return given | {name: value for name, value in added.items() if name != "wraps"}


@cache
def _payment_tool(name, **options):
    @tool(name=name, replay="unsafe", **options)
    async def pay(order: str, takes: int, declines: int, note: str = "", *, call: ToolCall) -> str:
        """Pay for an order."""
        return await current.get().perform(call.key, name, {"order": order, "takes": takes, "declines": declines})

    return pay


class InAgent(WithModel):
    def reply(self, task, results):
        """Return the calls that the model requests next, and its answer if there are none."""
        return self.program.reply(results), "Done."

    def declare(self):
        plan = self.program
        pay = _payment_tool(plan.tool, once=plan.once, **plan.options)

        async def model(request):
            inputs, results = {}, []
            for message in request.messages:
                if message.role == "assistant":
                    inputs = {call.id: call.input for call in message.tool_calls}
                elif message.role == "tool":
                    results.append((inputs[message.call_id], _outcome(message.error, message.interrupted)))
            calls, answer = self.reply(request.messages[0].content, results)
            return [ToolCall(name, given) for name, given in calls] or answer

        return Agent(
            "program", model=model, tools=[pay, stock], max_concurrency=plan.limit, retry=_RETRY, timeout=_TURN_TIMEOUT
        )


class InSubAgent(InAgent):
    """The agent works for a parent. If the model asks again, the parent delegates the unknown payments once more."""

    def declare(self):
        async def model(request):
            answers = [message.output for message in request.messages if message.role == "tool"]
            if not answers:
                return ToolCall("delegate", {"input": "Pay."})
            again = len(answers) == 1 and self.program.asks_again and re.findall(r"order\d+", answers[0] or "")
            return ToolCall("delegate", {"input": f"Pay only {' '.join(again)}."}) if again else "Done."

        return Agent("parent", model=model, tools=[sub_agent("delegate", "Pays orders.", super().declare())])

    def reply(self, task, results):
        only = re.findall(r"order\d+", task) or None
        unknown = [given["order"] for given, outcome in results if outcome == "unknown"]
        return self.program.reply(results, only, repeats_unknown=False), f"Unknown: {' '.join(unknown)}"


async def _hosted_pay(key, given):
    process = current.get()
    try:
        return await process.perform(key, "pay", {name: given[name] for name in ("order", "takes", "declines")})
    except PaymentFailed as error:
        if process.program.options:  # with `halt`, any other error counts as an unknown outcome
            raise ToolFailed(str(error)) from error
        raise


async def _hosted_stock(_, given):
    return await stock.function(given["item"])


def _hosted_outcome(entry):
    if "already done" in str(entry.content):
        current.get().bank.reached.add(programs.KEY)
        return "refused"
    return "refused" if entry.kind == "denied" else entry.kind


class InPydanticAI(WithModel):
    """A started Pydantic AI agent. A failed payment is reported to the model, or else ends the loop until a new try."""

    is_slow = True

    def declare(self):
        plan = self.program

        async def model(entries):
            return (
                plan.reply([(each.input, _hosted_outcome(each)) for each in entries if each.kind != "user"]) or "Done."
            )

        pay = HostedTool(plan.tool, _hosted_pay, once=plan.once and "pay:{given.order}", **plan.options)
        tools = [pay, HostedTool("stock", _hosted_stock, "safe")]
        return with_pydantic_ai(
            "program", model, tools, max_concurrency=plan.limit, timeout=_TURN_TIMEOUT, retry=_RETRY
        )


class InOwnLoop(WithModel):
    """A host whose agent loop is the user's code, which does not list its tools."""

    @staticmethod
    def is_covered(perturbations):
        """The repetition of a call with an unknown outcome is recognized by the name of its tool."""
        return not {programs.RENAME, programs.ASKS_AGAIN} <= set(perturbations)

    def options_of(self, payment):
        plan = self.program
        return plan.options | ({"once": plan.once.format(**payment)} if plan.once else {})


class InHandlerLoop(InOwnLoop):
    """An agent loop written as a handler, whose calls are matched by position."""

    def declare(self):
        @handler("program", retry=_RETRY)
        async def handle(ctx):
            journal, results = await ctx.journal(), await ctx.load_checkpoint() or []

            async def model():
                return self.program.reply(results)

            calls, stalled = await journal.model(model), False
            for name, given in calls:
                replay, options = ("safe", {}) if name == "stock" else ("unsafe", self.options_of(given))
                call = ToolCall(name if name == "stock" else self.program.tool, self.with_added(given))
                ended = await journal.tool(call, replay, lambda c: self.perform(c.key, c.name, c.input), **options)
                results = [*results, (given, _outcome(ended.error, ended.interrupted))]
                stalled |= ended.output == "stalled"
            if stalled:
                raise Stalled
            ctx.checkpoint(results)
            await (ctx.continue_() if calls else ctx.complete())

        return handle


class InRemoteWorker(InOwnLoop):
    """An agent loop that uses the requests of the bridge, without HTTP."""

    def declare(self):
        @handler("program")
        async def handle(ctx):
            turn, results = await RemoteTurn.claim(ctx._target), await ctx.load_checkpoint() or []
            if (instruction := await turn.model(0, "model", None)).do == "run":
                wanted = enumerate(self.program.reply(results))
                reply = {
                    "text": "",
                    "tool_calls": [{"id": f"c{n}", "name": name, "input": given} for n, (name, given) in wanted],
                }
                await turn.result(0, CallResult(output=reply))
            else:
                reply = instruction.result.output
            if not (calls := [self._call(each["name"], each["input"]) for each in reply["tool_calls"]]):
                return await turn.end(CompleteTask())
            one_request = asyncio.Lock()

            async def run(position, call, instruction):
                if instruction.do == "wait":
                    return None
                if instruction.do == "use":
                    return instruction.result
                result = await self._result(instruction.key, call)
                async with one_request:
                    await turn.result(position, result)
                return result

            ended = [None]
            while None in ended:
                instructions = await turn.tools(1, calls)
                ended = await asyncio.gather(*map(run, range(1, len(calls) + 1), calls, instructions))
            if any(each.output == "stalled" for each in ended):
                return await turn.end(PauseTask(error={"type": "Stalled", "message": "no response"}))
            results += [[call.input, _outcome(e.error, e.interrupted)] for call, e in zip(calls, ended, strict=True)]
            return await turn.end(ContinueTask(state=results))

        return handle

    def _call(self, name, given):
        if name == "stock":
            return RemoteCall(name=name, input=given, replay="safe")
        return RemoteCall(name=self.program.tool, input=self.with_added(given), **self.options_of(given))

    async def _result(self, key, call):
        try:
            return CallResult(output=await self.perform(key, call.name, call.input))
        except PaymentFailed as error:
            if error.__context__ is not None:  # a remote worker classifies its own errors
                return CallResult(interrupted={"partial": [], "cause": "timed out"})
            return CallResult(error={"type": "PaymentFailed", "message": str(error), "failed": True})


HOSTS = {
    "workflow": InWorkflow,
    "cell": InCell,
    "safe tool": InSafeTool,
    "handler": InHandler,
    "handler loop": InHandlerLoop,
    "agent": InAgent,
    "sub-agent": InSubAgent,
    "pydantic-ai": InPydanticAI,
    "remote worker": InRemoteWorker,
}
