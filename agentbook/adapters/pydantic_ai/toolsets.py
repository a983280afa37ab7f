"""Wrappers around an agent's tools: they watch unsafe functions, and offer recorded tools that are hidden now."""

from __future__ import annotations

import asyncio
import copy
import inspect
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from typing import Any, Self, cast

from pydantic_ai import ModelRetry, RunContext, ToolFailed, ToolReturn, ToolsetTool, WrapperToolset
from pydantic_ai.toolsets import AbstractToolset, FunctionToolset

from agentbook.adapters.base import AgentSession, as_json, running_call


def watched(tool: Any, session: AgentSession) -> Any:
    """Wrap a function tool to report a timeout hidden in a `ModelRetry`, and a result that arrives after cancelling."""
    if (running := running_call.get()) is None or not hasattr(tool, "call_func"):
        return tool
    call, returned = tool.call_func, Future[Any]()
    if not tool.is_async and hasattr(schema := copy.copy(getattr(call, "__self__", None)), "function"):
        function = cast("Any", schema).function

        def in_thread(*args: object, **kwargs: object) -> object:
            if not inspect.isawaitable(value := function(*args, **kwargs)):
                returned.set_result(cast("Any", value).return_value if isinstance(value, ToolReturn) else value)
            return cast("object", value)

        cast("Any", schema).function, call = in_thread, cast("Any", schema).call

    async def call_func(*args: object) -> object:
        try:
            with session.revealing_unknown(ModelRetry, ToolFailed):
                return await call(*args)
        except asyncio.CancelledError:
            returned.add_done_callback(lambda _: running.report_late(as_json(returned.result())))
            raise

    return replace(tool, call_func=call_func)


class WithId(WrapperToolset[Any], FunctionToolset[Any]):  # pyright: ignore[reportIncompatibleMethodOverride]
    """Presents any toolset as a function toolset with an id, so that only its tool calls become steps."""

    apply, visit_and_replace = AbstractToolset[Any].apply, AbstractToolset[Any].visit_and_replace

    def __init__(self, wrapped: AbstractToolset[Any], id_: str) -> None:
        self.wrapped, self._given_id, self.tools = wrapped, id_, {}

    @property
    def id(self) -> str:
        return self._given_id

    async def for_run(self, ctx: RunContext[Any]) -> Self:
        self.wrapped = await self.wrapped.for_run(ctx)  # in place: the steps are bound to this object
        return self

    async def for_run_step(self, ctx: RunContext[Any]) -> Self:
        self.wrapped = await self.wrapped.for_run_step(ctx)
        return self


@dataclass
class WithRecordedTools(WrapperToolset[Any]):
    """Adds a stand-in for each tool that a recorded call needs, but that a filter or `prepare` now hides.

    An `overruled` call passes any approval rule: it is recorded, and needed no approval when it started.
    """

    stand_ins: Callable[[RunContext[Any], dict[str, Any]], AbstractToolset[Any] | None]
    overruled: Callable[[RunContext[Any]], bool]
    added: dict[str, AbstractToolset[Any]] = field(default_factory=dict[str, AbstractToolset[Any]], init=False)

    async def get_tools(self, ctx: RunContext[Any]) -> dict[str, ToolsetTool[Any]]:
        tools = await self.wrapped.get_tools(ctx)
        toolset = self.stand_ins(ctx, tools)
        hidden = await toolset.get_tools(ctx) if toolset else {}
        self.added = dict.fromkeys(hidden, toolset or self)
        return tools | hidden

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        ctx = replace(ctx, tool_call_approved=True) if self.overruled(ctx) else ctx
        return await self.added.get(name, self.wrapped).call_tool(name, tool_args, ctx, tool)


class EditRejected(Exception):
    """A tool's own validators reject the arguments of its approval, so the tool does not start."""


async def approved_args(ctx: RunContext[Any], params: Any, changes: Mapping[str, object]) -> dict[str, Any]:
    """Return a call's arguments with the changes of its approval, validated as the model's were."""
    arguments = {**params.tool_args, **changes}
    if (tool := getattr(params, "tool", None)) is None:
        return arguments  # a dynamic toolset validates them within the call
    try:
        validated = tool.args_validator.validate_python(arguments, context=ctx.validation_context)
        arguments |= {name: validated[name] for name in changes}
        if tool.args_validator_func and inspect.isawaitable(checked := tool.args_validator_func(ctx, **arguments)):
            await checked
    except Exception as error:
        raise EditRejected(f"The approved arguments are invalid, so the call did not start: {error}") from error
    return arguments
