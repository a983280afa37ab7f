"""The records of a journal: one frozen model for each kind (journal/README.md, Envelope).

A record is written by `writer.Writer`, which fills in the envelope: code that makes a record gives only the fields of
its kind. Names of fields are stored in journals, and never change.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import ClassVar, Literal, Self, cast, get_args

from pydantic import BaseModel, ConfigDict, Field, JsonValue, ValidationError, model_validator
from pydantic_core import PydanticSerializationError, from_json, to_json

from agentbook.codec.scalars import spelled_out
from agentbook.errors import FormatVersion, JournalError, StepMismatch, ValueNotJournalable
from agentbook.ids import FORMAT_VERSION, other_format
from agentbook.usage import Spent

Replay = Literal["safe", "unsafe"]
OnUnknown = Literal["ask", "refuse", "tell_model", "halt"]
"""What follows an unknown outcome of a tool call; see `agentbook.tool`."""
Action = Literal["continue", "complete", "abort", "fail"]
ErrorOutcome = Literal["not_started", "failed", "unknown"]
"""What an error says of the effect: it did not begin, it failed, or it may have happened."""

_ENVELOPE = frozenset({"v", "kind", "run", "step", "iteration", "attempt", "claim", "n", "at"})


def timestamp(instant: datetime) -> str:
    """An instant with a zone, as it is stored: in milliseconds, for example ``2026-03-01T09:30:00.125Z``."""
    if instant.tzinfo is not UTC:
        instant = instant.astimezone(UTC)
    return instant.isoformat(timespec="milliseconds").removesuffix("+00:00") + "Z"


_no_numbers = cast("Callable[[], list[int]]", list)  # calling `list[int]` takes ten times as long, for each record


class Part(BaseModel, frozen=True):
    """A piece of a record."""

    # Deferred: every process imports all kinds, and uses a few.
    model_config = ConfigDict(extra="forbid", ser_json_inf_nan="constants", defer_build=True)


class ErrorInfo(Part, frozen=True):
    """An exception as it is stored."""

    type: str
    message: str
    traceback: str | None = None


class Interruption(Part, frozen=True):
    """Why a call has no outcome, and what it had emitted until then."""

    partial: list[JsonValue] = []
    cause: str


class Wait(Part, frozen=True):
    """What a step waits for; the first condition wins.

    Attributes:
        until: an instant (RFC 3339 UTC).
        modes: modes of inputs, any of which wakes it.
        questions: ids of questions, an answer to any of which wakes it.
    """

    until: str | None = None
    modes: list[str] | None = None
    questions: list[str] | None = None


class Role(Part, frozen=True):
    """What a named step is, for people and for budgets. Replay does not read it.

    Attributes:
        kind: a request to a ``model``, a call of a ``tool``, the ``prompt`` that an agent is given, or what is
            ``internal`` to a library, and shown only if it fails.
        agent: whose request it is, where a run may have several agents.
        call_id: the model's own id for a tool call.
        form: the library in whose form the step's value is, if that is more than the reply or the output.
        ms: how long a request took.
    """

    kind: Literal["model", "tool", "prompt", "internal"]
    name: str = ""
    agent: str | None = None
    call_id: str | None = None
    form: str | None = None
    usage: dict[str, JsonValue] | None = None
    ms: float = 0.0


class Envelope(Part, frozen=True):
    """The fields every record has. `seq` is where the stream keeps it, not part of the record."""

    v: int = FORMAT_VERSION
    kind: str
    run: str = ""
    step: str = ""
    iteration: int = Field(default=0, ge=0)
    attempt: int = Field(default=1, ge=1)
    claim: str = ""
    n: int = Field(default=-1, ge=0)
    at: str = ""
    seq: int = Field(default=0, exclude=True)

    def stamped(
        self, *, run: str, step: str, iteration: int, attempt: int, claim: str, n: int, at: str, seq: int = 0
    ) -> Self:
        envelope = {
            "v": FORMAT_VERSION, "kind": self.kind, "run": run, "step": step,
            "iteration": iteration, "attempt": attempt, "claim": claim, "n": n, "at": at, "seq": seq,
        }  # fmt: skip
        # As pickle makes a copy: `model_copy` takes twice as long, for each record.
        stamped = object.__new__(type(self))
        state = {"__dict__": self.__dict__ | envelope, "__pydantic_fields_set__": self.model_fields_set.union(envelope)}
        stamped.__setstate__({**state, "__pydantic_extra__": None, "__pydantic_private__": None})
        return stamped

    def encode(self) -> bytes:
        """One JSON object, UTF-8. Fields that were never set are left out.

        Raises:
            ValueNotJournalable: a field holds NaN or an infinity, which JSON has no number for.
        """
        try:
            data = self.__pydantic_serializer__.to_json(self, exclude_unset=True, by_alias=True)
        except PydanticSerializationError:
            # Half a character in a prompt, a reason or a name. Values have none: the codec has a form for it.
            data = to_json(spelled_out(self.model_dump(exclude_unset=True, by_alias=True)))
        if b"NaN" in data or b"Infinity" in data:
            try:
                from_json(data, allow_inf_nan=False)
            except ValueError:
                raise ValueNotJournalable(f"a record of kind {self.kind}", "it holds NaN or an infinity") from None
        return data

    @classmethod
    def read_back(cls, data: bytes, seq: int) -> Self:
        """A record of this kind from its bytes in the stream, as `decode` reads it, for who has just written them."""
        return cls.__pydantic_validator__.validate_json(data, strict=True).stored_at(seq)

    def stored_at(self, seq: int) -> Self:
        object.__setattr__(self, "seq", seq)
        return self


class Claim(Envelope, frozen=True):
    """A worker takes the step.

    Attributes:
        book: in the journal's first claim, the id with which its calls' keys begin.
        in_place: True if the code goes on where it stands, after a wait or in a remote worker: nothing is replayed.
        write_behind: True if safe steps may return before their values are stored (journal/README.md, Groups).
    """

    kind: Literal["claim"] = "claim"
    worker: str
    dispatch: int
    delivery: int
    code: str
    prev: int | None
    head: int | None
    forced: bool = False
    book: str = ""
    in_place: bool = False
    write_behind: bool = False


class ModelResponse(Envelope, frozen=True):
    """A model answered.

    Attributes:
        request: digest of all that it was told.
        preamble: what it was told beside the conversation, its instructions and tools. Only where it is another than
            that of the step's last answer, which holds for all that follow.
    """

    kind: Literal["model"] = "model"
    position: int
    model: str
    request: str
    response: JsonValue
    usage: dict[str, JsonValue] | None = None
    preamble: JsonValue = None
    ms: float


class FailedRequest(Envelope, frozen=True):
    """A model was asked and gave no answer. Only one with `raised` is replayed; others are for people.

    Attributes:
        position: of the call, whose response is still to come.
        retriable: whether the same request may succeed later.
        retry_after: seconds that the provider asked to wait.
        again: when a model is asked next; None if none is.
        raised: the exception in stored form, if the code went another way because of it: it is given it again.
        response: a reply that was cut off, as far as it came. It was paid for, so it counts as any other does.
    """

    kind: Literal["model.failed"] = "model.failed"
    position: int
    model: str
    error: ErrorInfo
    retriable: bool
    retry_after: float | None = None
    again: str | None = None
    raised: JsonValue = None
    response: JsonValue = None
    usage: dict[str, JsonValue] | None = None
    ms: float


class ToolIntent(Envelope, frozen=True):
    kind: Literal["tool.intent"] = "tool.intent"
    position: int
    name: str
    input: JsonValue
    replay: Replay
    key: str
    call_id: str | None = None
    child: str | None = None
    source: str | None = None
    on_unknown: OnUnknown = "ask"
    function: str | None = None


class ToolPartial(Envelope, frozen=True):
    kind: Literal["tool.partial"] = "tool.partial"
    intent: int
    output: JsonValue


class _Outcome(Envelope, frozen=True):
    """A record that holds exactly one of several fields, and no null in place of the others."""

    one_of: ClassVar[tuple[str, ...]] = ()
    may_be_null: ClassVar[tuple[str, ...]] = ("output",)

    @model_validator(mode="after")
    def _exactly_one(self) -> Self:
        given = [name for name in self.one_of if name in self.model_fields_set]
        if len(given) != 1:
            raise ValueError(f"{self.kind} holds exactly one of {', '.join(self.one_of)}, not {given or 'none'}")
        if given[0] not in self.may_be_null and getattr(self, given[0]) is None:
            raise ValueError(f"{self.kind}: {given[0]} is null")
        return self


class ToolResult(_Outcome, frozen=True):
    one_of: ClassVar[tuple[str, ...]] = ("output", "error", "interrupted", "reused")

    kind: Literal["tool.result"] = "tool.result"
    position: int
    intent: int
    output: JsonValue = None
    error: ErrorInfo | None = None
    interrupted: Interruption | None = None
    reused: int | None = None
    ms: float = 0.0


class InputPlaced(Envelope, frozen=True):
    """An input joins the conversation: at a `position`, or `before` the named step that reads it."""

    kind: Literal["input.placed"] = "input.placed"
    request_id: str
    mode: str
    content: JsonValue
    by: str | None = None
    position: int
    before: str | None = None


class _Named(Envelope, frozen=True):
    """A record of something that user code asked for by name, as `name` or `id`, which no other call of the run has.

    Attributes:
        asked: what the code called it, where that is another name: a name may come again.
        branch: which task of the code asked for it; none for its first one.
        classes: of a step's arguments, each with its fields: the step is known again when they have gained one.
        held: a digest of each of a step's mutable or unserializable values, by name.
        distinct_by: those of them that tell the step from others with the same name and `args`.
    """

    asked: str | None = None
    branch: list[int] = Field(default_factory=_no_numbers)
    classes: dict[str, list[str]] | None = None
    held: dict[str, str] | None = None
    distinct_by: list[str] | None = None


class StepAttempt(_Named, frozen=True):
    """An unsafe step starts now.

    Attributes:
        args: a digest of what it was asked for with.
        after: the records of the errors that its branch could know of: it stands on them.
        unmatched: the marker of the newest unsafe step that the execution had not matched. For the audit only.
        function: what it calls, in a cell, where steps come in any order: a renamed one is known by that.
        child: the run of the agent that this step is. Its journal says what has happened, so it is `safe` to go on.
        within: the sagas whose blocks enclose the call, other than `saga`. Their rollbacks account for it too.
        input: what it is called with, if its `role` is that of a tool.
        source: the interceptor that supplies its outcome; its function is not called.
    """

    kind: Literal["step.attempt"] = "step.attempt"
    name: str
    replay: Replay
    args: str
    after: list[int] = Field(default_factory=_no_numbers)
    unmatched: int | None = None
    function: str | None = None
    child: str | None = None
    source: str | None = None
    saga: str | None = None
    within: list[str] | None = None
    role: Role | None = None
    input: JsonValue = None


class StepStarted(Envelope, frozen=True):
    """A safe step starts now that is a tool call. For people only: it is no marker, and replay does not read it."""

    kind: Literal["step.started"] = "step.started"
    name: str
    role: Role
    input: JsonValue


class StepValue(_Named, frozen=True):
    """A step has returned.

    Attributes:
        args: a digest of what it was asked for with, if it is safe: it has no `StepAttempt` that says so.
        made_by: digests of the code that produced it. They never decide a match.
    """

    kind: Literal["step.value"] = "step.value"
    name: str
    value: JsonValue
    args: str | None = None
    made_by: str | None = None
    saga: str | None = None
    role: Role | None = None


class StepValues(Envelope, frozen=True):
    """Several safe steps have returned, one after the other (journal/README.md, Groups).

    Attributes:
        values: in their order. Of the envelope, each has only its own `at`.
    """

    kind: Literal["step.values"] = "step.values"
    values: list[StepValue] = Field(min_length=1)


class StepError(_Named, frozen=True):
    """A step has raised.

    Attributes:
        args: as for a `StepValue`.
        raised: the exception in stored form, if the code was given it: it is given it again.
    """

    kind: Literal["step.error"] = "step.error"
    name: str
    error: ErrorInfo
    outcome: ErrorOutcome
    args: str | None = None
    raised: JsonValue = None
    role: Role | None = None


class Timer(_Named, frozen=True):
    """A durable sleep; or a `limit`, the end of a block that may take so long."""

    kind: Literal["timer"] = "timer"
    name: str
    wake_at: str
    limit: bool = False


class TimerFired(Envelope, frozen=True):
    """A timer has fired, and the code goes on from it: in a replay it does so at this place again.

    Attributes:
        name: of a durable sleep that others could have overtaken.
        code: of a timer that the code has set itself, as by `asyncio.timeout`: the path of its branch, and how many
            that had set. Of a cell, whose timers are its kernel's: ``around`` and the name of the call that it cut.
        waited: of a cell, for how many seconds its block had run by then.
    """

    kind: Literal["timer.fired"] = "timer.fired"
    name: str | None = None
    code: str | None = None
    waited: float | None = None


class Question(_Named, frozen=True):
    """A person is asked; `after` as for a `StepAttempt`, `digest` of the call whose approval it is.

    Attributes:
        repeats: of an approval, the keys of the earlier calls that this call may repeat.
        content: only as stored: the reference to a large `prompt`.
    """

    kind: Literal["question"] = "question"
    id: str
    prompt: str
    content: JsonValue = None
    schema_: JsonValue = Field(alias="schema")
    digest: str | None = None
    repeats: list[str] = Field(default_factory=list[str])
    until: str | None = None
    after: list[int] = Field(default_factory=_no_numbers)


class Answer(Envelope, frozen=True):
    kind: Literal["answer"] = "answer"
    id: str
    value: JsonValue
    by: str | None = None
    reason: str | None = None


class QuestionClosed(Envelope, frozen=True):
    """The code has given up waiting for an answer: none is taken any more."""

    kind: Literal["question.closed"] = "question.closed"
    id: str


class SagaFailed(Envelope, frozen=True):
    """From here on, what a saga did is undone.

    Attributes:
        saga: its name; None for the whole run of an agent.
    """

    kind: Literal["saga.failed"] = "saga.failed"
    cause: ErrorInfo
    saga: str | None = None


class SagaCompensated(Envelope, frozen=True):
    """An undo has run.

    Attributes:
        of: the sequence of the record that started what it undoes.
        error: what it raised; then it runs again.
    """

    kind: Literal["saga.compensated"] = "saga.compensated"
    of: int
    error: ErrorInfo | None = None


class Overrun(Part, frozen=True):
    """A bound that is reached.

    Attributes:
        run: whose bound it is: the run's own, or that of another run of its tree.
        bound: its name, for example ``max_cost`` or ``timeout``.
        reached: the figure reached; None if the models do not say what they took.
    """

    run: str
    bound: str
    limit: float
    reached: float | None = None


class Mismatch(BaseModel, frozen=True):
    """An unsafe call that the gate refused, as in `StepMismatch`.

    Attributes:
        after: after a timeout, the errors and timeouts that led to the call. The ruling ``added`` pins them.
    """

    recorded: str
    attempted: str
    abandoned: bool = False
    arguments: str = ""
    after: list[int] = Field(default_factory=_no_numbers)

    @classmethod
    def of(cls, error: StepMismatch) -> Mismatch:
        """Return the description of the call that raised `error`."""
        return cls.model_validate(vars(error))

    @property
    def rulings(self) -> dict[str, tuple[str, ...]]:
        """The rulings that apply, each with the step names that the method of `Run` takes."""
        added, removed = {"added": (self.attempted,)}, {"removed": (self.recorded,)}
        if self.abandoned or not self.attempted:
            return added if self.abandoned else removed
        return {"renamed": (self.recorded, self.attempted), **added, **removed}


class Pause(Envelope, frozen=True):
    """A holder stopped inside an iteration; `over` says which bound is reached, `error` what user code raised."""

    kind: Literal["pause"] = "pause"
    reason: Literal["sleep", "question", "halt", "parked", "requested", "left"]
    wait: Wait | None = None
    subjects: list[str] = Field(default_factory=list[str])
    cause: str | None = None
    over: Overrun | None = None
    mismatch: Mismatch | None = None
    error: ErrorInfo | None = None
    head: int


class Resolution(Envelope, frozen=True):
    """How a call ended. ``unknown``: nobody knows, and a step's code went on knowing that; `error` says why."""

    kind: Literal["resolution"] = "resolution"
    of: int
    outcome: Literal["happened", "failed", "did_not_happen", "unknown"]
    value: JsonValue = None
    error: ErrorInfo | None = None
    by: str
    evidence: str | None = None


class StepRuling(Envelope, frozen=True):
    """A person says how code goes on with a named step.

    Attributes:
        name: the name that the code asks for.
        ruling: ``renamed``: it is the recorded step `was` under a new name. ``added``: it is none of the calls that
            are recorded so far. ``removed``: the code no longer makes the recorded calls of this name. ``retried``: it
            failed, and runs again although its error is pinned. ``undone``: the user has compensated it by hand.
        after: as in a `StepAttempt`.
    """

    kind: Literal["step.ruling"] = "step.ruling"
    name: str
    ruling: Literal["renamed", "added", "removed", "retried", "undone"]
    was: str | None = None
    after: list[int] = Field(default_factory=_no_numbers)
    by: str


class Commit(Envelope, frozen=True):
    """An iteration's attempt has ended.

    Attributes:
        below: what all the step's sub-agents have spent, where it changed.
        doubts: of one that completes its step or gives an answer, the names of unsafe calls that may have happened.
    """

    kind: Literal["commit"] = "commit"
    action: Action
    state: JsonValue = None
    snapshot: int | None = None
    output: JsonValue = None
    error: ErrorInfo | None = None
    retriable: bool | None = None
    retry_after: float | None = None
    reason: str | None = None
    wait: Wait | None = None
    inputs: list[str] = Field(default_factory=list[str])
    below: Spent | None = None
    doubts: list[str] = Field(default_factory=list[str])
    head: int

    @property
    def advancing(self) -> bool:
        """True for every action that ends the iteration: all but ``fail``."""
        return self.action != "fail"


class Purged(Envelope, frozen=True):
    kind: Literal["purged"] = "purged"


Record = (
    Claim | ModelResponse | FailedRequest | ToolIntent | ToolPartial | ToolResult | InputPlaced | StepAttempt
    | StepStarted | StepValue | StepValues | StepError | Timer | TimerFired | Question | Answer | QuestionClosed
    | SagaFailed | SagaCompensated | Pause | Resolution | StepRuling | Commit | Purged
)  # fmt: skip
"""Any record; `kind` tells which."""

_MODELS: dict[object, type[Record]] = {model.model_fields["kind"].default: model for model in get_args(Record)}

_BEGINNING = f'{{"v":{FORMAT_VERSION},"kind":"'.encode()
_KIND_AT = len(_BEGINNING)
_SPELLED = {str(kind).encode(): model for kind, model in _MODELS.items()}

RECORD_KINDS: tuple[str, ...] = tuple(map(str, _MODELS))

FENCING = ("claim", "resolution", "step.ruling", "purged")
"""Kinds that fence: each carries a fresh claim id."""


@dataclass(slots=True)
class StepDraft:
    """The fields of a step's record as a JSON object, which a writer takes in place of the record.

    A writer reads back what it is to store, and that checks it. To build a model first is a twentieth of a step.
    """

    kind: Literal["step.attempt", "step.value"]
    data: bytes

    def stamped(self, **envelope: object) -> StepDraft:
        return StepDraft(self.kind, self.after({"v": FORMAT_VERSION, "kind": self.kind, **envelope}))

    def after(self, fields: dict[str, object]) -> bytes:
        """Return one JSON object: some other fields, and then its own."""
        return b"%b,%b" % (to_json(fields)[:-1], self.data[1:])

    def encode(self) -> bytes:
        return self.data

    def read_back(self, data: bytes, seq: int) -> Record:
        return _MODELS[self.kind].read_back(data, seq)


def step_record(kind: Literal["step.attempt", "step.value"], fields: dict[str, object]) -> Record | StepDraft:
    """Return what a writer is to be given for these fields, as they are now. Only a role among them is no JSON."""
    return _MODELS[kind].model_validate(fields) if "role" in fields else StepDraft(kind, to_json(fields))


def ungrouped(*records: Record) -> Iterator[Record]:
    """Give records with a `StepValue` for each step of a group in its place. Those share its sequence."""
    for record in records:
        if type(record) is not StepValues:
            yield record
            continue
        for value in record.values:
            yield value.stamped(
                run=record.run, step=record.step, iteration=record.iteration, attempt=record.attempt,
                claim=record.claim, n=record.n, at=value.at, seq=record.seq,
            )  # fmt: skip


def usage_in(record: Record) -> dict[str, JsonValue] | None:
    """Return what a model reported with the reply that a record holds; None of any other record."""
    if isinstance(record, StepValue):
        return None if record.role is None else record.role.usage
    return record.usage if isinstance(record, ModelResponse | FailedRequest) else None


def decode(data: bytes, seq: int) -> Record:
    """Read one stored record.

    Raises:
        FormatVersion: it has another version or a kind this version does not know.
        JournalError: it is not a record.
    """
    if data.startswith(_BEGINNING):
        # As `encode` spells it: the kind is told without parsing the record twice.
        model = _SPELLED.get(data[_KIND_AT : data.find(b'"', _KIND_AT)])
        if model is not None:
            try:
                record = model.read_back(data, seq)
            except ValidationError:
                return _read(data, seq)
            if record.model_fields_set >= _ENVELOPE:
                return record
    return _read(data, seq)


def _read(data: bytes, seq: int) -> Record:
    try:
        parsed: object = from_json(data, allow_inf_nan=False)
    except ValueError as error:
        raise JournalError(f"record {seq} is not JSON: {error}") from None
    fields = cast("dict[str, object]", parsed) if isinstance(parsed, dict) else {}
    if "v" not in fields:
        raise JournalError(f"record {seq} is not a journal record: it has no version")
    if fields["v"] != FORMAT_VERSION:
        raise other_format(f"record {seq}", repr(fields["v"]))
    if fields.get("kind") not in RECORD_KINDS:
        raise FormatVersion(
            f"record {seq} is of kind {fields.get('kind')!r}, which this agentbook does not know: upgrade it."
        )
    missing = sorted(_ENVELOPE - fields.keys())
    if missing or "seq" in fields:
        raise JournalError(
            f"record {seq} is malformed: " + (f"no {', '.join(missing)}" if missing else "it holds 'seq'")
        )
    return from_fields(fields, seq)


def from_fields(fields: dict[str, object], seq: int) -> Record:
    """A record from its own fields, the envelope's included.

    Raises:
        JournalError: they are not those of its kind.
    """
    try:
        return _MODELS[fields["kind"]].model_validate({**fields, "seq": seq}, strict=True)
    except ValidationError as error:
        raise JournalError(f"record {seq} ({fields.get('kind')}) is malformed: {_faults(error)}") from None


def _faults(error: ValidationError) -> str:
    return "; ".join(
        ": ".join(filter(None, (".".join(map(str, fault["loc"])), fault["msg"].removeprefix("Value error, "))))
        for fault in error.errors(include_url=False, include_context=False, include_input=False)
    )
