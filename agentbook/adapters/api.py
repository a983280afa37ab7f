"""The public API on which adapters for agent libraries are built (internals/adapters.md).

`AgentSession` journals one invocation of a library's agent loop. `SessionAgent` lets a book start such an agent. This
module knows no library and no wire format, and is the only part of an adapter that touches the engine.
"""

# pyright: reportPrivateUsage=false

from __future__ import annotations

import asyncio
import contextvars
import re
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from concurrent import futures
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Any, ParamSpec, Self, TypeVar, cast

from pydantic import JsonValue

from agentbook.adapters import as_steps, repetitions
from agentbook.adapters.as_steps import adopted_reply, as_tool, count_in, fork_decision, named_step, stored_result
from agentbook.adapters.calls import (
    AdapterCall,
    AdapterReply,
    AdapterResult,
    CallerStep,
    RunningCall,
    ToolPolicy,
    digest,
    entered_in_thread,
    on_loop,
    stream_proxy,
)
from agentbook.adapters.deferred import DeferredCalls
from agentbook.adapters.turns import (
    AnswerStopped,
    ConversationTurn,
    RequestLimitReached,
    SessionAgent,
    UnrecordedRequest,
    variable_name,
)
from agentbook.adapters.unstored_state import (
    DepsSnapshot,
    InvocationCheck,
    ServerSessions,
    is_table_or_picture,
    typed_fields,
    warn_changed_deps,
    warn_lost_type,
)
from agentbook.adapters.waits import UserWaits
from agentbook.agents.worker.event_loops import within_run
from agentbook.agents.worker.forks import ForkInterceptor, detached_context, refuse_in_fork, reviewer_note
from agentbook.agents.worker.turn import Turn
from agentbook.base import codec
from agentbook.base.codec.schemas import FOR_STAFF, validation_error
from agentbook.base.credentials import CredentialFinder
from agentbook.base.errors import (
    CancelSignal,
    ConfigError,
    JournalError,
    MissingExtra,
    OperationRejected,
    OutcomeUnknown,
    RunEnded,
    ToolError,
    UsageError,
)
from agentbook.base.failpoints import substituted
from agentbook.base.ids import check_run_id
from agentbook.base.usage import AUXILIARY, read_usage
from agentbook.base.wrappers import reducers, register_wrapper
from agentbook.book.book import Book, current, current_or_open, open_books
from agentbook.book.cells.block_display import RequestCounts, show_block
from agentbook.book.cells.run_blocks import CellRun, visit
from agentbook.book.waiting.enclosing_runs import CellBlock, enclosing_run, entering_other_run
from agentbook.durable.calls import gate, mismatches
from agentbook.durable.calls.approval_edits import schema_of, with_changes, with_note
from agentbook.durable.calls.effect_naming import Once, check_once, properties_of, typed_by_function, typed_by_schema
from agentbook.durable.calls.named import step_functions
from agentbook.durable.calls.named.other_runs import admit_run, note_outcome
from agentbook.durable.calls.named.step_functions import Reconcile, StepCall, StepOptions
from agentbook.durable.calls.named.workflow_context import WorkflowContext
from agentbook.durable.calls.named.workflow_runtime import WorkflowRuntime
from agentbook.durable.calls.positional.approvals import REFUSED
from agentbook.durable.calls.provenance import Provenance, provenance_of
from agentbook.durable.calls.reconcilers import fence_argument, has_no_effect
from agentbook.durable.calls.replay.code_execution import is_replayed_code
from agentbook.durable.calls.replay.code_tasks import UserLoop
from agentbook.durable.calls.scopes import CallScope, Scope
from agentbook.durable.calls.step_identity import is_serializable
from agentbook.durable.calls.step_roles import WithRole
from agentbook.durable.journal.approval_requests import (
    approval_id,
    approval_prompt,
    call_text,
    changed_arguments,
    verdict,
)
from agentbook.durable.journal.error_locations import inherit_user_line, remember_user_line, warn
from agentbook.durable.journal.error_outcomes import classify, names_interruption, why_unknown
from agentbook.durable.journal.fold import Facts
from agentbook.durable.journal.model_requests import credentials_of
from agentbook.durable.journal.records import (
    ADAPTER,
    Answer,
    OnUnknown,
    Replay,
    Resolution,
    Role,
    StepAttempt,
    StepValue,
)
from agentbook.durable.journal.redaction import LocalRedactor
from agentbook.durable.journal.repeated_calls import UNSEEN
from agentbook.durable.journal.tool_results import denial_text
from agentbook.durable.runs.snapshots import BATCH_LABEL
from agentbook.models import Model, ModelReply, ModelRequest, Sent
from agentbook.models.api_keys import redact_environment
from agentbook.models.model import RECORDED, ToolOrigin, answering, ask, current_answering, report_reply, requesting_for
from agentbook.models.plain_values import as_json

__all__ = [
    "RECORDED",
    "AdapterCall",
    "AdapterReply",
    "AdapterResult",
    "AgentSession",
    "AnswerStopped",
    "CallScope",
    "CallerStep",
    "ConversationTurn",
    "CredentialFinder",
    "DeferredCalls",
    "DepsSnapshot",
    "InvocationCheck",
    "MissingExtra",
    "OnUnknown",
    "Once",
    "Replay",
    "RequestLimitReached",
    "RunningCall",
    "Scope",
    "Sent",
    "ServerSessions",
    "SessionAgent",
    "ToolPolicy",
    "as_json",
    "check_once",
    "check_run_id",
    "credentials_of",
    "current_or_open",
    "detached_context",
    "digest",
    "entering_other_run",
    "is_replayed_code",
    "is_serializable",
    "is_table_or_picture",
    "names_interruption",
    "note_outcome",
    "properties_of",
    "reducers",
    "register_wrapper",
    "remember_user_line",
    "schema_of",
    "stream_proxy",
    "typed_by_function",
    "typed_by_schema",
    "typed_fields",
    "validation_error",
    "variable_name",
    "warn",
    "warn_changed_deps",
    "warn_lost_type",
    "with_changes",
    "with_note",
]

P = ParamSpec("P")
T = TypeVar("T")
Work = Callable[[], Awaitable[T]]


@dataclass(eq=False)
class _SessionScope(Scope):
    """A session around the current code. `place` names its running tool call or `decision`, if any."""

    session: AgentSession
    place: str = ""


class AgentSession:
    """Journals one invocation of an agent loop. Create it with `open` or `open_sync`, then call `begin`.

    After a crash the loop runs again from its start. Each method then returns the recorded outcome, without calling
    the `work` that it was given. Methods run on the event loop that opened the session; synchronous code and other
    threads use `call` and `caller_step`.

    Attributes:
        run_id: the id of the run.
        agent: the agent's name in the journal.
        owns_run: True if the run exists for this agent alone, so that its answer completes the run.
        shares_run: True if the agent is one part of a workflow or of a `Book.run` block.
        redactor: holds the secrets that the session has learned. They affect no other session, and no other run.
        waits: its waits for the user, which an interrupt can end.
        turn: the turn of the latest model request; 0 before the first.
    """

    def __init__(self, run: CellBlock | WorkflowRuntime, agent: str, *, owns_run: bool) -> None:
        self.run_id = run.id
        self.agent = agent
        self.owns_run = owns_run
        self.shares_run = False
        self.turn = 0
        self._block = run if isinstance(run, CellBlock) else None
        self._host = CellRun(run) if isinstance(run, CellBlock) else WorkflowContext(run)
        self._run = run.runtime if isinstance(run, CellBlock) else run
        self._journal = self._run.journal
        self._prefix = self._scope = self._run.services.prefix
        parent = _SessionScope.innermost()
        self._parent = parent if parent and parent.session._run is self._run else None
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        self._names: Counter[str] = Counter()
        self._retries: Counter[int] = Counter()
        self._replies: dict[int, StepValue] = {}
        self._denials: dict[str, str | None] = {}
        self._children: dict[str, str] = {}
        self._undelivered: dict[str, int] = {}  # the turn of each unsafe call whose outcome the loop has not received
        self._changed_calls: set[str] = set()
        self._unasked: set[str] = set()
        self._in_flight: dict[asyncio.Task[Any], asyncio.Event] = {}
        self._holds_run = owns_run
        self._closed = False
        self._step_failed = False
        self._replied_seq = 0
        self._made_by: Provenance | None = None
        self._request: Callable[[], ModelRequest | None] = lambda: None
        self.waits = UserWaits()
        self._counts = RequestCounts()
        of_run = self._journal.writer.redactor.of_run
        self.redactor = of_run if self.is_started_agent else LocalRedactor(of_run)
        self._context.run(self.redactor.activate)
        redact_environment(of_run)

    @staticmethod
    def location(run_id: str | None = None) -> str | None:
        """Return where a session with this id would be journaled.

        Returns:
            ``own`` for a run of its own, ``enclosing`` for the caller's workflow or block, ``step`` inside a step,
            which records only its result, and None outside of runs. `open` needs one of the first two.
        """
        run = enclosing_run()
        within = within_run()
        is_current = (run is not None and run.id == run_id) or (within is not None and within.run == run_id)
        if run_id is not None and not is_current:
            return "own"
        if run is not None:
            return "enclosing"
        return "step" if within else None

    @staticmethod
    def stable_id() -> str | None:
        """Return a new id that is the same in each replay of the caller's workflow; None outside of workflows."""
        run = enclosing_run()
        if not isinstance(run, WorkflowRuntime):
            return None
        return run.step_key(f"{run.services.prefix}{run.place.iteration}.{count_in(run, 'run_id')}")

    @classmethod
    @asynccontextmanager
    async def open(cls, agent: str, run_id: str | None = None, *, book: Book | None = None) -> AsyncGenerator[Self]:
        """Open a session in the run `run_id`, or else in the caller's workflow or block.

        A run with an id is held only while the session is open. A second caller waits.

        Args:
            book: by default the open book; if there is none, `agentbook.open` is called.

        Raises:
            ConfigError: there is neither an id nor an enclosing run.
        """
        if run_id is not None and cls.location(run_id) == "own":
            if book is None:
                book = current() if open_books else await asyncio.to_thread(current_or_open)
            async with visit(book, run_id, agent) as run:
                session = cls(run, agent, owns_run=True)
                try:
                    with session._entered():
                        yield session
                finally:
                    await session.drain()
            return
        run = enclosing_run()
        if run is None:
            raise ConfigError(f"Agent {agent!r} has no run: pass a run id, or call it in a run, outside of its steps.")
        session = cls(run, agent, owns_run=False)
        with session._entered():
            yield session

    @contextmanager
    def _entered(self) -> Generator[None]:
        try:
            with _SessionScope(self), self.redactor.activated():
                yield
        except BaseException as error:
            self.redactor.note_error(error)
            raise

    @classmethod
    @contextmanager
    def open_sync(cls, agent: str, run_id: str, *, book: Book | None = None) -> Generator[Self]:
        """Like `open`, for synchronous code. The session gets an event loop in a thread of its own."""
        refuse_in_fork(f"enter run {run_id}", run_id)  # the thread does not inherit the caller's context
        remember_user_line()
        caller = contextvars.copy_context()

        @asynccontextmanager
        async def admitted() -> AsyncGenerator[Self]:
            inherit_user_line(caller)
            await asyncio.create_task(admit_run(run_id), context=caller)
            async with cls.open(agent, run_id, book=book) as session:
                yield session

        with entered_in_thread(admitted(), f"session {run_id}") as session:
            session.waits = UserWaits()
            yield session

    def present(self, *, card: bool) -> None:
        """Present the session as a new try of its own run, in the caller's cell or terminal.

        Args:
            card: in a notebook, show the run's card, and count the requests that are replayed and sent.
        """
        self.waits = UserWaits()
        if card:
            show_block(cast("CellRun", self._host).handle, self._counts)

    def call(self, method: Callable[P, Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call an async method of the session from synchronous code in any other thread, and wait for its value."""
        CallerStep.refuse_blocking(self._loop)
        return self._submit(method(*args, **kwargs)).result()

    def caller_step(self, method: Callable[..., Coroutine[Any, Any, T]], /, *args: Any, **kwargs: Any) -> CallerStep[T]:
        """Return a ``with`` block for `model`, `tool` or `step`. The body of the block replaces the `work` callback.

        Example:
            >>> call = AdapterCall("refund", {"order": 42}, turn=0, position=1)
            >>> with session.caller_step(session.tool, call) as step:
            ...     if step.needed:
            ...         step.result = AdapterResult(refund(42))
            >>> step.result.output
            'refunded'
        """
        return CallerStep(self._loop, lambda work: self._submit(method(*args, work=work, **kwargs)))

    @property
    def is_fork(self) -> bool:
        """True in a fork and in a row of an evaluation, where no effect may happen without an approval."""
        return self._journal.services.fork is not None

    @property
    def is_batch_row(self) -> bool:
        """True if `Book.map` or `Book.evaluate` has started the run."""
        turn = self._run.services.turn
        return isinstance(turn, Turn) and BATCH_LABEL in turn.root.labels

    def pretends(self, tool: str) -> bool:
        """Return True if a fork or an evaluation replaces the result of this tool."""
        return isinstance(self._journal.services.fork, ForkInterceptor) and self._journal.services.fork.pretends(tool)

    @property
    def is_started_agent(self) -> bool:
        """True if a book has started this agent as a `SessionAgent`."""
        return self._parent is None and self._journal.services.tally() is not None

    @property
    def on_book_loop(self) -> bool:
        """True if the session runs on the book's event loop, where a notebook's connections cannot be used."""
        return isinstance(self._loop, UserLoop)

    def stream(self, text: str) -> None:
        """Send a chunk of the model's reply to the run's subscribers."""
        with self.redactor.activated():
            self._host.stream(text)

    def describe(self, agent: object, model: str, settings: object = None) -> None:
        """Identify the code that produces the next replies, so that a replay with changed code gives a warning."""
        if self._journal.services.tally() is None:  # a started agent has this in its snapshot
            self._made_by = provenance_of(agent, model_id=model, settings=settings)

    async def begin(self, prompt: str, identity: object = None, *, continues: Callable[[], bool] = bool) -> None:
        """Find the recorded invocation that this one replays, or record a new one.

        Args:
            prompt: the user's message, for views.
            identity: all that identifies the invocation, such as the prompt and the history; by default the prompt.
            continues: called if the invocation is new. Returns True if it continues an earlier one of the run, which
                a run with an id otherwise refuses. It may raise.

        Raises:
            OperationRejected: (``run_conflict``) the run was started with another identity.
            StepMismatch: a workflow's code started the agent with another identity here before.
        """
        fingerprint = digest(prompt if identity is None else identity)
        if self._parent is not None:
            name = await self._parent.session._begin_child(self._parent.place, self.agent, fingerprint)
        else:
            name, _ = await self._perform(partial(self._prompt_step, prompt, fingerprint, continues))
        if not (self.owns_run and name == as_steps.OWN):
            self._scope = f"{name}/"
        self.shares_run = not (self.owns_run or self._parent or self._journal.services.tally())
        await self._on_run_loop(self._read_turns)

    def _prompt_step(self, prompt: str, fingerprint: str, continues: Callable[[], bool]) -> StepCall:
        is_started = self._journal.services.tally() is not None
        steps = self._facts.steps.values()
        shows_prompt = bool(prompt) and not self._prefix and not is_started
        role = Role(kind="prompt" if shows_prompt else "internal", agent=self.agent)
        work = WithRole(partial(asyncio.sleep, 0, prompt), role)
        name = self._prefix + self.agent[:64]
        if is_started:  # its turn identifies it, and its messages may be withdrawn or joined by others
            return named_step(name, digest([self._run.place.iteration, count_in(self._run, self.agent)]), work)
        counted = repetitions.invocation_digest(self.agent, fingerprint, count_in(self._run, self.agent + fingerprint))
        known = {step.args for step in steps}
        if isinstance(self._host, CellRun) and not self._prefix:
            # It continues as it started, even if a block was put around it for a takeover, or was removed.
            self.owns_run = fingerprint in known or (self.owns_run and counted not in known)
        recorded_as = fingerprint if self.owns_run else counted
        is_allowed = recorded_as in known or continues()
        if not self.owns_run:
            # Unsafe, so that changed code cannot repeat the agent's calls under another prompt.
            return named_step(name, counted, work).with_options(replay="unsafe", reconcile=has_no_effect)
        if not is_allowed and any(step.asked == as_steps.OWN and step.marker is None for step in steps):
            raise OperationRejected(as_steps.OTHER_PROMPT.format(run=self.run_id), "run_conflict")
        return named_step(self._prefix + as_steps.OWN, fingerprint, work)

    async def _begin_child(self, place: str, agent: str, fingerprint: str) -> str:
        """Return the step name of a nested agent. Replay matches it by the calling tool or hook, not by its prompt."""
        place = place or f"turn-{self._label(self.turn)}"
        what = f"{place}/{agent[:64]}"
        recorded: dict[str, object] = {}
        name = self._numbered(what, 1)
        while name in self._facts.steps or name in self._children:
            step = self._facts.steps.get(name)
            recorded[name] = step.value.value if step and step.value else None
            name = self._numbered(what, len(recorded) + 1)
        free = [child for child in recorded if child not in self._children]
        equal = [child for child in recorded if recorded[child] == fingerprint]
        same = [child for child in equal if child in free]
        if not same and any(self._children[child] != fingerprint for child in equal):
            raise mismatches.mismatch(self._run.id, self._numbered(what, 1), name)  # another prompt has taken its place
        name = next(iter(same or free), name)
        self._children[name] = fingerprint
        if await self._run_step(name, as_steps.constant(fingerprint)) != fingerprint:
            warn(f"Agent {agent!r} has another prompt or history in this replay. Its recorded replies are returned.")
        return name

    async def _read_turns(self) -> None:
        """Load this invocation's recorded replies. A retry discards the reply that made the loop fail."""
        own = {name: step for name, step in self._facts.steps.items() if self._owns(name)}
        parse = partial(as_steps.TURN_STEP.fullmatch, pos=len(self._scope))

        for name, step in own.items():
            parsed = parse(name)
            if parsed is None or parsed["what"] != "failed":
                continue
            is_last = step.error and all(other.first_record.seq <= step.error.seq for other in own.values())
            if step.value or (is_last and await self._is_new_try(name, 0)):
                self._retries[int(parsed["turn"])] += 1

        for name, step in own.items():
            parsed = parse(name)
            if parsed is None or parsed["what"] != "model" or not step.value:
                continue
            turn = int(parsed["turn"])
            if int(parsed["retries"] or 0) == self._retries[turn]:
                self._replies[turn] = step.value
                self._replied_seq = max(self._replied_seq, step.value.seq)

    def recorded_reply(self, turn: int) -> AdapterReply | None:
        """Return the reply that an earlier execution recorded for a turn."""
        if turn not in self._replies:
            return None
        stored: Any = codec.decode(self._replies[turn].value)
        return AdapterReply(**stored)

    async def model(
        self,
        turn: int,
        model: str,
        work: Work[AdapterReply],
        *,
        replay: Replay = "safe",
        sent: Callable[[], object] | None = None,
        adopt: Callable[[AdapterReply], object] | None = None,
        follows: Callable[[int], bool] = lambda _: True,
        may_diverge: bool = False,
        auxiliary: bool = False,
    ) -> AdapterReply:
        """Return the recorded reply of a turn, or request one within the run's budget.

        Args:
            turn: counted from 1. A second request in one turn is a retry or a fallback.
            replay: ``unsafe`` if the provider runs tools with effects. An interrupted request then halts the run.
            sent: returns what `work` sends, for `Call.request`: a `Sent`, or a client library's keyword arguments.
            adopt: in a fork, returns the payload for the original's reply, or for an edited one, which has none.
            follows: whether the request continues the conversation of a turn. If an unsafe call of that turn has not
                returned, the model cannot see its result, and needs an approval to call that tool again.
            may_diverge: send a new request although unsafe calls are unmatched. The adapter sets `AdapterCall.repeats`.
            auxiliary: the request is not a model call, but embeddings or an upload. Budgets count only its usage.

        Raises:
            StepMismatch: the request is new, but the loop has skipped a recorded unsafe call.
        """
        if turn > max(self._replies, default=0) and not may_diverge:
            await self.check_replayed()
        if turn not in self._replies:
            await self._record_unseen_calls(follows)
        if self._retries[turn] and turn != self.turn:
            await self.record(f"failed-{as_steps.turn_label(turn, self._retries[turn] - 1)}", None)
        self.turn = turn
        facts: dict[str, object] = {}
        mark: dict[str, JsonValue] = {AUXILIARY: True} if auxiliary else {}

        async def request() -> object:
            self._counts.sent += 1
            reply = await work()
            usage = {**(reply.usage or {}), **mark}
            facts.update(usage=usage or None, name=reply.model or model)
            return as_steps.stored_reply(reply)

        def read_request() -> object:
            arguments = None if sent is None else sent()
            self.redactor.learn(credentials_of(arguments))
            return arguments

        self.waits.forget_interrupt()
        role = Role(kind="model", name=model, agent=self.agent, form=ADAPTER, usage=mark or None)
        name = self._take(f"model-{self._label(turn)}")
        described = WithRole(
            request, role, read=lambda _: facts, sent=read_request, convert=partial(adopted_reply, adopt)
        )
        try:
            stored = await self._run_step(name, described, made_by=self._made_by, replay=replay)
        except RunEnded as ended:
            refusal = UnrecordedRequest(str(ended))
            refusal.digest = described.with_request(described.request_parts((), {})).role.request or ""
            raise refusal from None
        value = self._facts.steps[name].value
        if value is None:
            raise ConfigError(f"Cannot use {stored!r:.80} as the reply of {name}: a request is resolved as not sent.")
        self._step_failed = False
        usage = value.role.usage if value.role else None
        if not facts:
            self._counts.replayed.append(read_usage(usage))
        return AdapterReply(**stored, usage=usage)

    async def _record_unseen_calls(self, follows: Callable[[int], bool]) -> None:
        for step, asked_in in list(self._undelivered.items()):
            if step + UNSEEN not in self._facts.steps and follows(asked_in):
                await self._run_step(step + UNSEEN, as_steps.constant(None))

    def recording_for(self, model: Model) -> Callable[[ModelRequest], Awaitable[ModelReply]] | None:
        """Return the function that replaces `model` under `agentbook.record`, or None to use the live model."""
        recording = answering(model)
        if recording is model:
            return None

        async def reply(request: ModelRequest) -> ModelReply:
            with requesting_for(self._recording_id, self.redactor):
                recorded = await ask(recording, request, lambda _: None)
            self.stream(recorded.text or "")
            return recorded

        return reply

    def add_to_recording(
        self, model: Callable[[], Model], request: Callable[[], ModelRequest], reply: Callable[[], ModelReply]
    ) -> None:
        """Add a model request and its reply to `agentbook.record`. The callbacks run only during a recording."""
        self._request = request
        if current_answering().on_reply is not None:
            report_reply(self._recording_id, self.redactor, model(), request(), reply())

    def started_step(self, call: AdapterCall) -> str | None:
        """Return the name of a call's step if an earlier execution started the call.

        Pass such a call to `tool` even if the library's rules would now refuse it, or ask for an approval.
        """
        name = self._peek(self.name_of(call))
        step = self._facts.steps.get(name)
        if step is None:
            return None
        if step.final_record or (step.marker and step.may_have_started):
            return name
        return None

    async def tool(self, call: AdapterCall, work: Work[AdapterResult], code: object = None) -> AdapterResult:
        """Return the recorded result of a tool call, or run the call.

        An unknown outcome is handled by the call's policy. A call that may repeat one with an unknown outcome waits
        for an approval. If `work` raises, so does this method; a retry then reports that error to the model.
        The ``__cause__`` of that result's `error` is the recorded exception, for a library whose hooks handle errors.
        A recorded result comes with a warning if the tool's function, `code`, has changed since.

        Raises:
            ResumeHalt: outside of workflows, if an operator must resolve the call.
            OperationRejected: (``run_conflict``) only this replay makes the call, and the model has replied without it.
        """
        what = self.name_of(call)
        made_by = None if code is None else provenance_of(code)
        name = self._peek(what)
        if await self._needs_approval(name, call):
            denial = await self.approval(call)
            if denial is not None:
                return AdapterResult(error=ToolError("Denied", denial))
        self._take(what)
        decision = self._decision(name)
        try:
            effect = as_steps.effect(call, decision)
        except Exception as error:  # noqa: BLE001 - validators and key functions are user code
            effect = None
            work = partial(as_steps.without_key, error)
        call = as_steps.as_approved(call, decision)
        origin = ToolOrigin(self._recording_id, self.redactor, self._request, call.id)
        described = replace(as_tool(call, partial(self._call_tool, name, call, work)), origin=origin)
        result = await self._report_failure(name, described, call.policy)
        if result is None:
            result = await self._tool_step(name, call, described, decision=decision, effect=effect, made_by=made_by)
        return self._noted(name, call, result)

    async def _needs_approval(self, name: str, call: AdapterCall) -> bool:
        """Return True if a call must pass `approval`. Refuse a new unsafe call that the model has replied without."""
        if self.was_asked(call):
            return True
        is_new = name not in self._facts.steps
        if is_new and call.policy.replay == "unsafe" and not self._is_latest(call):
            raise OperationRejected(as_steps.PASSED_OVER.format(call=name, run=self.run_id), "run_conflict")
        if name in self._unasked:
            return True
        return is_new and await self._on_run_loop(self._repetition, call) is not None

    def _is_latest(self, call: AdapterCall) -> bool:
        return call.is_open or call.turn >= max(self._replies, default=0)

    async def _tool_step(self, name: str, call: AdapterCall, work: WithRole[[], Any], **options: Any) -> AdapterResult:
        policy = call.policy
        if policy.replay == "unsafe":
            self._undelivered[name] = call.turn
        reconcile = None
        if policy.reconcile:
            reconcile = on_loop(self._loop, partial(self._reconcile, name, call))
        try:
            stored = await self._run_step(
                name,
                work,
                replay=policy.replay,
                on_unknown=policy.on_unknown,
                read_only=policy.read_only,
                reconcile=reconcile,
                **options,
            )
        except ToolError as error:
            resolution = self._facts.steps[name].final_record
            if not isinstance(resolution, Resolution):
                raise
            return as_steps.resolved_failure(error, is_unknown=resolution.outcome == "unknown")
        return as_steps.loaded_result(stored)

    def _noted(self, name: str, call: AdapterCall, result: AdapterResult) -> AdapterResult:
        """Add the arguments that a reviewer has changed to a result, if a model's reply has asked for the call."""
        note = reviewer_note(self._journal, self._key(name))
        if not note or isinstance(call.position, str):
            return result
        if result.error is None:
            return replace(result, note=note)
        error = ToolError(result.error.type, f"{note}\n{result.error.message}")
        error.__cause__ = result.error.__cause__
        return replace(result, error=error, note=note)

    def _decision(self, name: str) -> Answer | None:
        return self._facts.answers.get(approval_id(self._key(name)))

    async def _call_tool(self, name: str, call: AdapterCall, work: Work[AdapterResult]) -> object:
        def report_late(value: object) -> None:
            if call.policy.replay != "unsafe":
                return
            marker = self._facts.steps[name].marker
            if marker is not None:
                self._journal.late_result(marker, value, lambda: name in self._run.steps.in_flight)

        if name in self._changed_calls:  # an approval or a rule has admitted only the recorded arguments
            return stored_result(AdapterResult(error=ToolError("NotStarted", as_steps.NOT_STARTED)))
        key = self._run.steps.started_key(name)
        if call.key is not None and call.policy.replay == "safe":
            key = self._run.steps.key(self._scope + call.key)
        changes = changed_arguments(self._decision(name))
        revealing_unknown = self.revealing_unknown if call.policy.replay == "unsafe" else None
        try:
            with RunningCall(key, report_late, changes, revealing_unknown):
                return stored_result(await work())
        except Exception as error:
            if (call.policy.replay, call.policy.on_unknown) == ("unsafe", "halt") and classify(error) == "failed":
                raise OutcomeUnknown(f"{call.name} raised {type(error).__name__}: {error}") from error
            raise

    @contextmanager
    def revealing_unknown(self, *errors: type[Exception]) -> Generator[None]:
        """Convert errors of these types to `OutcomeUnknown` if they wrap a timeout or a lost connection.

        Put it around an unsafe tool's function if the library turns these errors into results.
        """
        try:
            with CallScope():
                yield
        except errors as error:
            why = why_unknown(error, self._run.services.settings.unknown_errors)
            if why is not None:
                raise OutcomeUnknown(why) from error
            raise

    async def _reconcile(self, name: str, call: AdapterCall, _: object, key: str) -> object:
        reconcile = substituted(cast("Reconcile", call.policy.reconcile), call.name, role="reconcile")
        token = fence_argument(reconcile, self._host.fencing_token)
        recorded = cast("StepAttempt", self._facts.steps[name].marker).input  # a hook may pass other arguments now
        if not codec.equal(recorded, self.redactor.value(codec.encode(as_json(call.input)))):
            self._changed_calls.add(name)
        arguments = codec.decode(recorded) if name in self._changed_calls else as_json(call.input)
        return await step_functions.call(reconcile, (arguments, key), token)

    async def _report_failure(self, name: str, work: WithRole[[], Any], policy: ToolPolicy) -> AdapterResult | None:
        """Use an unsafe call's recorded error as its result. The call may have had an effect, so it is not retried."""
        error = self._facts.unsafe_failure(name)
        if error is None:
            return None
        is_new_try = policy.replay == "unsafe" and await self._on_run_loop(self._is_new_try, name, self._replied_seq)
        if not (is_new_try or f"{name}/told" in self._facts.steps):
            return None
        recorded: Exception | None = None
        try:  # matches the step, and raises its recorded error
            await self._run_step(name, work, replay="unsafe", pinned_before=error.seq + 1)
        except JournalError:
            raise
        except Exception as raised:  # noqa: BLE001 - the recorded one
            recorded = raised
            await self._run_step(f"{name}/told", as_steps.constant(None))
        failure = ToolError(error.error.type, as_steps.RAISED.format(error=error.error))
        failure.__cause__ = recorded
        return AdapterResult(error=failure)

    async def approval(self, call: AdapterCall, reason: str = "") -> str | None:
        """Wait for the user's decision about a call. Return None if it is approved, or else the text for the model."""
        name = self._peek(self.name_of(call))
        refuses = call.policy.on_unknown == "refuse"
        if name in self._denials:
            return self._denials[name]
        id_ = approval_id(self._key(name))
        question = self._facts.questions.get(id_)
        if not question and isinstance(await self._on_run_loop(fork_decision, self._run, name, call), gate.Use):
            self._unasked.add(name)  # the call will not run. `tool` checks that again, with the final arguments
            return None
        repetition = None if question else await self._on_run_loop(self._repetition, call)
        repeats = repetition.repeats if repetition else ()
        if question is None and (f"{name}/denied" in self._facts.steps or (repeats and refuses)):
            denial = f"agentbook denied it: {REFUSED}"
        else:
            if repetition:
                reason = f"{reason} {repetition.reason}".strip()
            prompt = question.prompt if question else approval_prompt(call.name, as_json(call.input), reason)
            answer = await self._ask(id_, prompt, bool, repeats=repeats, editable=as_steps.editable(call))
            denial = denial_text(answer) if verdict(answer.value) == "denied" else None
            if question is not None and verdict(answer.value) == "approved":
                is_latest = self._is_latest(call)
                denial = as_steps.check_approved(self._journal.writer, name, call, question, is_latest=is_latest)
        if denial is not None and not self._run.checks.ended:
            result = stored_result(AdapterResult(error=ToolError("Denied", denial)))
            await self._run_step(
                f"{name}/denied", as_tool(call, partial(asyncio.sleep, 0, result)), decision=as_steps.YES
            )
        self._denials[name] = denial
        return denial

    def was_asked(self, call: AdapterCall) -> bool:
        """Return True if a call has an approval request or a denial. Pass it to `tool`, even if its tool is gone."""
        name = self._peek(self.name_of(call))
        return approval_id(self._key(name)) in self._facts.questions or f"{name}/denied" in self._facts.steps

    def was_approved(self, call: AdapterCall) -> bool:
        """Return True if a call was deferred for an approval before it started, as the calls of turn 0 always are."""
        name = self._peek(self.name_of(call))
        is_asked = approval_id(self._key(name)) in self._facts.questions
        return not call.turn or is_asked or f"{name}/approved" in self._facts.steps

    async def record_approval(self, call: AdapterCall) -> None:
        """Record that the caller's own code has approved a call which is about to start. See `was_approved`."""
        if not self.was_approved(call):
            await self.record(f"{self._peek(self.name_of(call)).removeprefix(self._scope)}/approved", None)

    async def _repetition(self, call: AdapterCall) -> gate.AskApproval | None:
        """Return an approval request if a tool call is new in a fork, or may repeat one whose outcome is unseen."""
        in_fork = await fork_decision(self._run, self._peek(self.name_of(call)), call)
        if in_fork is not None and not isinstance(in_fork, gate.AskApproval):
            return None
        approval = in_fork
        if call.policy.replay == "unsafe" and call.policy.on_unknown != "tell_model":
            own = repetitions.Invocation(self._scope, self._label)
            reason = in_fork.reason if in_fork else None
            approval = await repetitions.approval_for(self._run, own, call, reason)
        return repetitions.with_unmatched(self._run, self._scope, call, approval)

    async def check_unjournaled(self, call: AdapterCall) -> str | None:
        """Admit a call that runs outside of `tool`. Returns as `approval`. Raises UsageError if a fork holds it."""
        if self._journal.services.fork and await self._on_run_loop(
            fork_decision, self._run, "", call, within="no journal"
        ):
            raise UsageError(as_steps.UNJOURNALED.format(tool=call.name, run=self.run_id))
        if self.was_asked(call) or await self._on_run_loop(self._repetition, call):
            return await self.approval(call)
        return None

    def name_of(self, call: AdapterCall) -> str:
        """Return the name of a call's step within the session: ``refund-2.1``."""
        return call.step or f"{call.name}-{self.place(call.turn, call.position)}"

    def place(self, turn: int, position: int | str | None = None) -> str:
        """Return the suffix of a step name: ``2`` for turn 2, or ``2.1`` for the first tool call of that turn."""
        if position is None:
            return self._label(turn)
        return f"{self._label(turn)}.{position}"

    @contextmanager
    def within_call(self, call: AdapterCall) -> Generator[None]:
        """Wrap the library's hooks around a call. Agents that they start, outside of steps, are nested in the call."""
        with _SessionScope(self, self.name_of(call)):
            yield

    async def step(self, name: str, work: Work[T], *, labelled: bool = False, operation: str | None = None) -> T:
        """Run idempotent work as a safe step, such as listing a server's tools. A replay returns the recorded value.

        Args:
            labelled: warn in a replay if the code given to `describe` has changed.
            operation: its name for ``live=`` in a fork, which holds new work. Empty if `work` has no effects.
        """
        if operation is None:
            operation = name
        role = Role(kind="internal", name=operation)
        name = self._take(name)
        if self._run.checks.ended and name not in self._facts.steps:
            return await work()  # it cannot change an ended run, and must not keep the caller from its answer
        made_by = self._made_by if labelled else None
        return cast("T", await self._run_step(name, WithRole(work, role), made_by=made_by))

    async def record(self, name: str, value: T) -> T:
        """Record a value, and return it. A replay returns the value that was recorded first."""
        return await self.step(name, partial(asyncio.sleep, 0, value), operation="")

    async def decision(self, name: str, work: Work[T]) -> T:
        """Record the value of `work` like `step`, but run it outside the step, so nested agents are journaled too."""
        if self.is_recorded(name):
            await self.skip(self._peek(name).removeprefix(self._scope))
            return await self.step(name, work)
        with _SessionScope(self, self._peek(name).removeprefix(self._scope)):
            value = await work()
        return await self.record(name, value)

    def is_recorded(self, name: str) -> bool:
        """Return True if the next `step` of this name has a recorded value."""
        step = self._facts.steps.get(self._peek(name))
        return step is not None and step.value is not None

    def values(self, prefix: str, *, whole_run: bool = False) -> list[tuple[str, Any]]:
        """Return the name and value of this session's steps that start with `prefix`, or all with their full names."""
        if whole_run:
            pattern = re.compile(rf"((?:.*/)?{re.escape(prefix)}[^/]*)")
        else:
            pattern = re.compile(rf"{re.escape(self._scope)}({re.escape(prefix)}[^/]*)")
        values: list[tuple[str, Any]] = []
        for name, step in list(self._facts.steps.items()):
            found = pattern.fullmatch(name)
            if found and step.value:
                values.append((found[1], codec.decode(step.value.value)))
        return values

    async def skip(self, name: str | None = None) -> None:
        """Mark a recorded step and its nested steps as replayed without calling them. None marks all steps."""

        async def match() -> None:
            pattern = re.escape(self._scope)
            if name is not None:
                pattern += rf"{re.escape(name)}($|[/·])"
            for step in filter(re.compile(pattern).match, self._facts.steps):
                self._run.execution.unmatched.match(step)

        await self._on_run_loop(match)

    def fingerprint(self, value: object) -> str:
        """Return the digest of a value as the journal would hold it, so that it is the same in a redacted replay."""
        return codec.digest(self.redactor.value(codec.encode(as_json(value))))

    async def check_replayed(self, instead: AdapterCall | None = None) -> None:
        """Raise `StepMismatch` if the loop has not reached a recorded unsafe call. `instead` is its next call."""

        async def check() -> None:
            for marker in self._run.execution.unmatched.relevant_to(self._journal.writer, "", None):
                if self._owns(marker.name) and marker.role is not None and marker.role.kind == "tool":
                    redact = self.redactor.value
                    new = call_text(instead.name, redact(as_json(instead.input))) if instead else ""
                    raise mismatches.mismatch_of_tool(
                        self._run.id, marker.name, call_text(marker.role.name, marker.input), new
                    )

        await self._on_run_loop(check)

    async def ask(self, name: str, prompt: str, *, timeout: float | None = None) -> JsonValue:
        """Wait for the answer to a question. Raises `TimeoutError` after `timeout` seconds, in each replay too."""
        id_ = self._key(self._scope + name)
        waits = self._run.waits
        if isinstance(self._host, CellRun) and waits.has_timed_out(id_):
            raise TimeoutError  # only a workflow's timers are replayed
        try:
            async with asyncio.timeout(timeout):
                answer = await self._ask(id_, prompt, FOR_STAFF)
                return as_json(codec.decode(answer.value))
        except TimeoutError:
            await self._on_run_loop(lambda: waits.pin_cancelled_calls(self._run.caller()))
            raise

    async def wait_for_event(
        self, name: str, hand_out: Callable[[str], Awaitable[JsonValue]], timeout: timedelta | None = None
    ) -> JsonValue:
        """Pass a question's id to `hand_out` in a step. Return its value or, if that is None, await the answer."""
        step = self._peek(f"event/{name}")
        answer = await self.step(f"event/{name}", partial(hand_out, self._key(step)))
        if answer is not None:
            return answer
        seconds = None if timeout is None else timeout.total_seconds()
        return await self.ask(step.removeprefix(self._scope), name, timeout=seconds)

    async def sleep(self, seconds: float) -> None:
        """Sleep durably."""
        await self._host.sleep(self._take("sleep").removeprefix(self._prefix), seconds)

    async def inputs(self, turn: int, *modes: str) -> list[object]:
        """Return the user messages to add to a turn's request: the recorded ones, and the queued ones of `modes`.

        A turn whose reply is already recorded gets no new messages. A nested agent gets none at all.
        """
        name = f"{self._scope}model-{turn}"
        services = self._run.services
        if self._parent is not None or self._prefix:
            return []

        async def place() -> None:
            if services.turn is not None and not self._run.checks.ended and services.undoing is None:
                async with self._run.pausing.active_call():
                    for mode in modes:
                        await services.turn.place_before(name, mode)

        if turn > max(self._replies, default=0):
            await self._on_run_loop(place)
        return [codec.decode(message.content) for message in self._facts.placed if message.before == name]

    async def reject_reply(self, error: Exception) -> None:
        """Report that the latest reply made the loop fail, so that a retry requests a new reply.

        This has no effect if a step raised the error, or if an unsafe call or a question has followed the reply.
        """
        facts = self._facts
        reply = f"{self._scope}model-{self._label(self.turn)}"
        if self._step_failed or self._run.checks.ended or self.turn < max(self._replies, default=1):
            return
        if reply not in facts.steps:
            return
        reply_seq = facts.steps[reply].first_record.seq
        intents = [step.marker for step in facts.steps.values() if step.marker]
        if any(record.seq >= reply_seq for record in (*intents, *facts.questions.values())):
            return

        async def fail() -> None:
            raise ToolError(type(error).__name__, str(error))

        with suppress(ToolError):
            await self.step(f"failed-{self._label(self.turn)}", fail, operation="")

    async def raise_if_ended(self, error: BaseException) -> None:
        """If `error` means that the session's own run was ended from outside, raise what `Run.wait` raises."""
        if self.owns_run and (isinstance(error, CancelSignal) or self._run.checks.ended):
            await cast("CellRun", self._host).handle

    async def complete(self, output: object) -> None:
        """End the invocation with the agent's answer, which completes its own run. Raises as `check_replayed`."""
        await self.check_replayed()
        if self.owns_run and not self._run.checks.ended:
            if not is_serializable(output):
                output = as_json(output)
            await cast("CellRun", self._host).complete(output)

    async def drain(self) -> None:
        """If the session owns its run, cancel running safe steps and wait for unsafe ones, as `open` does on exit."""
        self._closed = self._holds_run
        if not self._closed:
            return
        in_flight = dict(self._in_flight)
        for task in in_flight:
            task.cancel()
        for ended in in_flight.values():
            await ended.wait()

    @property
    def _facts(self) -> Facts:
        return self._journal.writer.fold.facts

    @property
    def _recording_id(self) -> str:
        return f"{self.run_id}~{self._scope}".rstrip("~/")

    def _owns(self, step: str) -> bool:
        if self._scope:
            return step.startswith(self._scope)
        return not step.startswith(f"{as_steps.OWN}·")

    def _key(self, name: str) -> str:
        return self._run.step_key(name)

    def _label(self, turn: int) -> str:
        return as_steps.turn_label(turn, self._retries[turn])

    def _numbered(self, what: str, number: int) -> str:
        if number == 1:
            return self._scope + what
        return f"{self._scope}{what}·{number}"

    def _peek(self, what: str) -> str:
        return self._numbered(what, self._names[what] + 1)

    def _take(self, what: str) -> str:
        self._names[what] += 1
        return self._numbered(what, self._names[what])

    async def _is_new_try(self, name: str, pinned_before: int) -> bool:
        since = self._run.execution.since
        return not self._run.checks.ended and self._facts.seen_error(name, since, pinned_before) is None

    async def _ask(self, id_: str, prompt: str, schema: object, **approval: Any) -> Answer:
        ask = partial(self._run.waits.ask, id_, prompt, schema, raw=True, **approval)
        if not isinstance(self._host, CellRun):
            return cast("Answer", await ask())
        return cast("Answer", await self.waits.wait(self._host.handle, id_, partial(self._on_run_loop, ask)))

    async def _run_step(self, name: str, work: WithRole[[], Any], **options: Any) -> Any:
        """Run a step that replay matches by name alone, ignoring its arguments.

        If the step failed and the model has replied since, a replay raises the recorded error instead of retrying.
        """
        bound = replace(work, function=on_loop(self._loop, work.function))
        call = named_step(name, digest(name), bound)
        step_options = {option: options.pop(option) for option in StepOptions._fields if option in options}
        options.setdefault("pinned_before", self._replied_seq)
        call = call.with_options(**step_options)._replace(**options)
        try:
            _, value = await self._perform(lambda: call)
        except Exception as error:  # not a cancellation, which delivers no outcome
            self._step_failed = not isinstance(error, ToolError)
            self._undelivered.pop(name, None)
            raise
        self._undelivered.pop(name, None)
        return value

    async def _perform(self, make: Callable[[], StepCall]) -> tuple[str, object]:
        async def perform() -> tuple[str, object]:
            call = self._run.match(make())
            return call.name, await self._run.runner.perform(call)

        task = cast("asyncio.Task[Any]", asyncio.current_task())
        if self._closed:
            raise asyncio.CancelledError
        cancellations = task.cancelling()
        self._in_flight[task] = asyncio.Event()
        try:
            return await self._on_run_loop(perform)
        finally:
            self._in_flight.pop(task).set()
            if task.cancelling() > cancellations:
                raise asyncio.CancelledError  # an unsafe step ran to its end meanwhile

    async def _on_run_loop(self, method: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T:
        with self.redactor.activated():
            if self._block is not None:
                # Not detached: tools use what the caller holds open, such as the connection to an MCP server.
                return await self._block.make(partial(method, *args, **kwargs), can_detach=False)
            return await method(*args, **kwargs)

    def _submit(self, work: Coroutine[Any, Any, T]) -> futures.Future[T]:
        context = self._context.copy()
        context.run(remember_user_line)
        return context.run(asyncio.run_coroutine_threadsafe, work, self._loop)
