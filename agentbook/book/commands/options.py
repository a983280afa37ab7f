"""The options of commands, each declared once.

The front ends derive their parsers from these models: the CLI its options and their help, a magic its usage, and HTTP
its request body and schema. Python, NATS and the dashboard validate with `Options.parse`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, Self, cast

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator
from pydantic_core import PydanticCustomError

from agentbook.base.errors import ConfigError, UsageError
from agentbook.base.typed_values import read_limit, read_value
from agentbook.book.commands.typed_answers import TypedText
from agentbook.durable.runs.budgets import Budget
from agentbook.durable.runs.limits import COUNTS
from agentbook.durable.runs.pending_items import WaitingKind
from agentbook.reuse.forks import ForkChange

ResumableStatus = Literal["running", "waiting", "halted", "rolling_back"]
ResumeReason = Literal[WaitingKind, "interrupted"]
"""Why a run has stopped: its kind in `Book.pending`, or ``interrupted`` if its process is gone."""


class MalformedOptions(ConfigError):
    """An option is unknown, is missing or has the wrong type."""


class Options(BaseModel):
    """The options of a command. An unknown option is an error: a mistyped filter must not select every run."""

    model_config = ConfigDict(extra="forbid", strict=True, frozen=True)

    @classmethod
    def parse(cls, values: object) -> Self:
        """Validate options, which may be numbers written as strings. Raises `ConfigError`."""
        try:
            return cls.model_validate(cls._with_numbers_read(values), strict=False)
        except ValidationError as error:
            fault = error.errors()[0]
        name = ".".join(map(str, fault["loc"])) or "request"
        if fault["type"] == "extra_forbidden":
            raise MalformedOptions(f"Unknown option {name!r:.40}: expected one of {', '.join(cls.model_fields)}.")
        if fault["type"] == "missing":
            raise MalformedOptions(f"Missing option: {name}.")
        kind = ConfigError if fault["type"] == "literal_error" else MalformedOptions
        raise kind(f"Invalid {name} {fault['input']!r:.40}: {fault['msg'].removeprefix('Input ')}.")

    @classmethod
    def numbers(cls) -> list[str]:
        return [name for name, field in cls.model_fields.items() if field.annotation == float | None]

    @classmethod
    def _with_numbers_read(cls, values: object) -> object:
        if not isinstance(values, dict):
            return values
        read = dict(cast("dict[str, object]", values))
        for name in cls.numbers():
            text = read.get(name)
            if isinstance(text, str):
                try:
                    read[name] = read_limit(text, name, is_count=name in COUNTS)
                except UsageError as error:
                    raise MalformedOptions(str(error)) from None
        return read

    @classmethod
    def among(cls, values: Mapping[str, object]) -> Self:
        """Pick these options from all the arguments that a command line parser has returned."""
        return cls.parse({name: values[name] for name in cls.model_fields})

    @model_validator(mode="before")
    @classmethod
    def _is_object(cls, body: Any) -> Any:
        if isinstance(body, dict | cls):
            return cast("object", body)
        names = [name for name, field in cls.model_fields.items() if field.is_required()] or cls.model_fields
        fields = ", ".join(f"`{name}`" for name in names)
        raise PydanticCustomError("object_type", "should be a JSON object with {fields}", {"fields": fields})


def _option(description: str, metavar: str | None = None) -> Any:
    """Declare an option that defaults to None. `metavar` names its value in the usage of a magic."""
    return Field(None, description=description, title=metavar)


def _limit(description: str) -> Any:
    """Declare a limit. The command checks its value, with `bounds_in`."""
    return Field(None, description=description, json_schema_extra={"exclusiveMinimum": 0})


class NewLimits(Options):
    """The limits to change when a run is resumed."""

    max_iterations: float | None = _limit("New limit of turns per answer.")
    timeout: float | None = _limit("New limit of seconds of work without a pause.")
    max_duration: float | None = _limit("New limit of seconds in all, including waits.")
    max_tokens: float | None = _limit("New limit of tokens.")
    max_cost: float | None = _limit("New limit of cost.")
    max_model_calls: float | None = _limit("New limit of model calls.")


class ResumeFilters(NewLimits):
    """Filters for the runs to resume. A limit applies only to the runs that have reached it."""

    model_config = ConfigDict(json_schema_extra={"examples": [{"reason": "error", "agent": "billing"}]})

    status: ResumableStatus | None = _option("Only runs with this status.")
    reason: ResumeReason | None = _option("Only runs that stopped for this reason. Suspended runs need `suspended`.")
    agent: str | None = _option("Only runs of this agent or workflow.")

    def selects_all(self, every: bool, *, one_run: bool) -> bool:
        """Return `every`, the value of ``--all``. Raises `UsageError` if the other arguments contradict it."""
        if every and one_run:
            raise UsageError("--all cannot be combined with a run or with --force.")
        if not every and (self.status or self.reason or self.agent):
            raise UsageError("--status, --reason and --agent are filters of --all: add --all.")
        return every


class TypedFork(Options):
    """The options of ``%fork``."""

    id: str | None = _option("The fork's id. The same command with it resumes the fork.")
    at: str | None = _option("The position, key or name of the call at which to fork.", "CALL")
    value: str | None = _option("The outcome of that call, as JSON or a string.")
    input: str | None = _option("Another input, as JSON or a string.", "VALUE")
    live: list[str] | None = _option("A tool or step that runs for real.", "NAME…")
    pretend: list[str] | None = _option("NAME=VALUE: what its new calls return.", "NAME=VALUE…")
    max_cost: float | None = _option("The limit on the cost of new model requests.", "COST")

    def change(self, code: object) -> ForkChange:
        pretend = parse_pretend(self.pretend)
        at = None if self.at is None else TypedText(self.at).call
        budget = None if self.max_cost is None else Budget(max_cost=self.max_cost)
        values: dict[str, Any] = {}  # one that was not typed is left out, because null is a value
        if self.value is not None:
            values["value"] = read_value(self.value)
        if self.input is not None:
            values["input"] = read_value(self.input, name="input", in_words=True)
        return ForkChange(self.id, at, code=code, live=self.live or (), pretend=pretend, budget=budget, **values)


def parse_pretend(items: list[str] | None) -> dict[str, object]:
    """Read the ``--pretend NAME=VALUE`` options of a magic. Raises `UsageError`."""
    pretend: dict[str, object] = {}
    for item in items or ():
        name, has_value, text = item.partition("=")
        if not has_value:
            raise UsageError(f"Invalid --pretend {item!r}: expected NAME=VALUE.")
        pretend[name] = read_value(text, name=f"result of {name}")
    return pretend


class TypedOutcome(Options):
    """The options of ``agentbook resolve``."""

    value: str | None = _option("The call succeeded and returned this JSON or string.")
    error: str | None = _option("The call failed with this message.", "TEXT")
    did_not_happen: bool = Field(default=False, description="The call had no effect. If halted, it runs again.")
    evidence: str | None = _option("How you know; stored with the run.", "TEXT")
    by: str | None = _option("Who decided, if that is not you.", "NAME")
    min_age: float | None = _option("Refuse if the call is younger than this, in seconds.", "SECONDS")

    def keywords(self) -> dict[str, Any]:
        return self.model_dump(exclude={"value"}) | _result(self.value)


class TypedApproval(Options):
    """The options of ``agentbook approve``."""

    arguments: str | None = _option("The arguments to change, as a JSON object.", "JSON")
    value: str | None = _option("Do not run the call: this is its result, JSON or text.")
    for_run: bool = Field(default=False, description="Also allow this tool, which runs code, for the rest of the run.")
    by: str | None = _option("Who decided, if that is not you.", "NAME")

    def keywords(self) -> dict[str, Any]:
        arguments = None if self.arguments is None else TypedText(self.arguments)
        return {"by": self.by, "for_run": self.for_run, "arguments": arguments} | _result(self.value)


def _result(text: str | None) -> dict[str, Any]:
    return {} if text is None else {"value": TypedText(text)}
