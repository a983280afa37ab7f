"""`@handler` and `@workflow`: run your own functions durably, without an agent."""

from __future__ import annotations

import inspect
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, get_type_hints

from pydantic import JsonValue, PydanticUserError, TypeAdapter, ValidationError

from agentbook.agents.authoring.tools import describe_errors, validate_typed
from agentbook.base import codec
from agentbook.base.annotations import signature_of
from agentbook.base.errors import ConfigError, InvalidInput
from agentbook.base.ids import check_name
from agentbook.durable.calls.code_fingerprints import Declared
from agentbook.durable.calls.tool_call_types import function_name, is_async
from agentbook.durable.runs.limits import LONGEST_SECONDS, LoopBounds
from agentbook.durable.runs.retries import RetryPolicy

if TYPE_CHECKING:
    from agentbook.durable.calls.named.workflow_context import WorkflowContext


@dataclass(frozen=True, eq=False)
class Handler[Context](Declared):
    """A function declared with `handler`, which documents the attributes. Calling it calls the plain function."""

    name: str
    function: Callable[[Context], Awaitable[None]]
    retry: RetryPolicy | None = None
    timeout: float | None = None
    loop: LoopBounds | None = None
    version: str | None = None

    def __call__(self, context: Context) -> Awaitable[None]:
        return self.function(context)

    def __repr__(self) -> str:
        return f"Handler({self.name})"

    @property
    def made_of(self) -> dict[str, object]:
        return {"name": ["handler", self.name], "code": self.function}


def handler[Context](
    type: str,  # noqa: A002 - the standard term
    *,
    retry: RetryPolicy | None = None,
    timeout: float | None = None,
    loop: LoopBounds | None = None,
    version: str | None = None,
) -> Callable[[Callable[[Context], Awaitable[None]]], Handler[Context]]:
    """Declare an async function as a handler: the low-level form of a run, called once per turn with a `TaskContext`.

    The handler must end each turn with ``ctx.complete``, ``ctx.continue_``, ``ctx.pause`` or ``ctx.fail``. Calls made
    through ``await ctx.journal()`` are recorded individually; without a journal, a crash repeats the whole turn. An
    uncaught `Failure` fails the run, and any other exception halts it until the code is fixed.

    Args:
        type: One word that identifies the handler in every process.
        retry: The policy for retrying a failed turn. None means no retries.
        timeout: The maximum seconds for one attempt of a turn, including waits.
        loop: Limits on the number of turns and on the run's duration.
        version: Pins each run to workers that declare the same version. None lets runs continue with any new code.

    Raises:
        ConfigError: The name or timeout is invalid, or the function is not an async function of one argument.

    Example:
        >>> @handler("count")
        ... async def count(ctx):
        ...     state = (await ctx.load_checkpoint() or 0) + 1
        ...     ctx.checkpoint(state)
        ...     await (ctx.complete(state) if state == 3 else ctx.continue_())
        >>> count.name
        'count'
    """
    if callable(type):
        raise ConfigError('@handler needs a name. Write @handler("name").')
    check_name("handler", type)
    check_timeout(f"Handler {type}", timeout)

    def declare(function: Callable[[Context], Awaitable[None]]) -> Handler[Context]:
        if not _is_async_of(function, 1):
            raise ConfigError(
                f"@handler({type!r}) must decorate an async function of one argument (the context), not "
                f"{function_name(function)}."
            )
        return Handler(type, function, retry, timeout, loop, check_version(version))

    return declare


@dataclass(frozen=True, eq=False)
class WorkflowFunction(Declared):
    """A function declared with `workflow`, which documents the attributes. Calling it calls the plain function."""

    name: str
    function: Callable[[WorkflowContext, Any], Awaitable[object]]
    retry: RetryPolicy | None = None
    timeout: float | None = None
    loop: LoopBounds | None = None
    version: str | None = None

    def __call__(self, run: WorkflowContext, run_input: object) -> Awaitable[object]:
        return self.function(run, run_input)

    def __repr__(self) -> str:
        return f"workflow({self.name})"

    @property
    def made_of(self) -> dict[str, object]:
        return {"name": ["workflow", self.name], "code": self.function}

    def _input_adapter(self) -> TypeAdapter[object] | None:
        try:
            # Resolve only this annotation: the context's type may be imported only under TYPE_CHECKING.
            annotation = list(signature_of(self.function).parameters.values())[1].annotation
            names = getattr(inspect.unwrap(self.function), "__globals__", {})
            hints = get_type_hints(SimpleNamespace(__annotations__={"input": annotation}), names, include_extras=True)
            return TypeAdapter[object](hints["input"])
        except (IndexError, NameError, PydanticUserError):
            return None

    def input_schema(self) -> JsonValue:
        """Return the JSON Schema of the workflow's input, or None if its annotation has none."""
        adapter = self._input_adapter()
        try:
            return None if adapter is None else adapter.json_schema()
        except PydanticUserError:
            return None

    def input_from_json(self, data: JsonValue) -> object:
        """Convert JSON to the annotated type of the workflow's input, if pydantic supports that type.

        Raises `InvalidInput` if validation fails, or is non-deterministic and would make `start` non-idempotent.
        """
        adapter = self._input_adapter()
        if adapter is None:
            return data
        try:
            value = validate_typed(adapter, data)
            again = validate_typed(adapter, data)
        except ValidationError as error:
            raise InvalidInput(f"Invalid input for workflow {self.name}: {describe_errors(error):.2000}") from None
        if not codec.same(codec.encode(value, "input"), codec.encode(again, "input")):
            raise InvalidInput(
                f"The input of workflow {self.name} has a non-deterministic default, such as a new id or the current "
                "time. Send that field explicitly, so that a repeated start can be recognized."
            )
        return value


def workflow(
    name: str | None = None,
    *,
    retry: RetryPolicy | None = None,
    timeout: float | None = None,
    version: str | None = None,
) -> Callable[[Callable[[WorkflowContext, Any], Awaitable[object]]], WorkflowFunction]:
    """Declare an async function as a workflow: plain Python whose named steps are recorded.

    The function receives a `WorkflowContext` and the run's input. After a crash it is replayed from the top, and
    recorded steps return their result or error without running again. Code outside steps must therefore be
    deterministic. An uncaught `Failure` fails the run, and any other exception halts it until the code is fixed.

    Args:
        name: One word that identifies the workflow in every process. Defaults to the function's name.
        retry: The policy for retrying a failed attempt. None means no retries.
        timeout: The maximum seconds of work without a break, excluding waits. The run then retries or halts.
        version: Pins each run to workers that declare the same version. None lets runs continue with any new code.

    Raises:
        ConfigError: The name or timeout is invalid, or the function is not an async function of two arguments.

    Example:
        >>> @workflow()
        ... async def order(run, number):
        ...     invoice = await run.step("invoice", fetch, number, read_only=True)
        ...     await run.sleep("cool off", 3600)
        ...     return await run.step("charge", charge, invoice)
        >>> order.name
        'order'
    """
    if callable(name):
        raise ConfigError("@workflow needs parentheses. Write @workflow() or @workflow('name').")
    check_timeout("Workflow", timeout)

    def declare(function: Callable[[WorkflowContext, Any], Awaitable[object]]) -> WorkflowFunction:
        if not _is_async_of(function, 2):
            raise ConfigError(
                "@workflow must decorate an async function of two arguments (the run and its input), not "
                f"{function_name(function)}."
            )
        checked = check_name("workflow", name or function_name(function))
        return WorkflowFunction(checked, function, retry, timeout, None, check_version(version))

    return declare


def _is_async_of(function: Callable[..., object], arguments: int) -> bool:
    try:
        signature_of(function, follow_wrapped=False).bind(*[None] * arguments)
    except (TypeError, ValueError):
        return False
    return is_async(function)


def check_version(version: object) -> str | None:
    if version is None or (isinstance(version, str) and re.fullmatch(r"[\w.+-]{1,64}", version)):
        return version
    raise ConfigError(f"Invalid version={version!r}: expected a string of 1 to 64 characters without spaces, as '2.1'.")


def check_timeout(what: str, timeout: float | None) -> None:
    if timeout is not None and not 0 < timeout <= LONGEST_SECONDS:
        raise ConfigError(f"{what}: timeout must be a positive number of seconds, at most ten years, not {timeout}.")
