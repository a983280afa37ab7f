"""`PydanticAgent`: a Pydantic AI agent that a book starts (reference/pydantic-ai.md, Started agents)."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, cast
from weakref import WeakValueDictionary

from pydantic import PydanticUserError, TypeAdapter
from pydantic_ai import RunContext, RunUsage, ToolReturn, UsageLimitExceeded, UsageLimits, capture_run_messages
from pydantic_ai.agent import AbstractAgent, WrapperAgent
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.messages import ModelMessagesTypeAdapter
from pydantic_ai.models import Model
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel
from pydantic_ai.toolsets import AbstractToolset, FunctionToolset

from agentbook import Budget, ConfigError, LoopBounds, RetryPolicy, Tool
from agentbook.adapters import api
from agentbook.adapters.api import OnUnknown, Replay, SessionAgent
from agentbook.adapters.pydantic_ai.deps import SharedDeps
from agentbook.adapters.pydantic_ai.durable import Durable
from agentbook.adapters.pydantic_ai.messages import has_library_content, history_of, history_of_stopped, prompt_of
from agentbook.adapters.pydantic_ai.tools import declared_tools, function_tools, metadata_of, uses_state
from agentbook.models.interop import MAX_RESULT_CHARACTERS, content_of, parts_of_model, readable, secrets_of, truncated

_OPTIONS = (
    "capabilities",
    "deps",
    "event_stream_handler",
    "instructions",
    "message_history",
    "metadata",
    "model",
    "model_settings",
    "output_type",
    "retries",
    "toolsets",
    "usage_limits",
    "user_id",
)


class PydanticAgent(SessionAgent):
    """A Pydantic AI agent with its options. ``book.start(agent, …)`` creates one; create it yourself to set options.

    Each process has its own deps: `deps` for all runs, or `deps_factory` for each. Only what tools change is stored.

    Args:
        agent: the agent, which is not modified.
        name: one word, the same in every process. By default the agent's name, or else that of its variable.
        deps_factory: creates the deps from the run's input; plain or async. Called for each answer, and after a crash.
        prompt: creates the first message from the run's input; None if the input is that message.
        replay: whether tools may run twice, unless a tool declares it. As for `Durable`.
        on_unknown: what follows an interrupted unsafe call. As for `Durable`.
        stream: whether replies are streamed to those who watch the run. Pass False if the provider's streams fail.
        budget: what a run may spend on models; None for no limit.
        retry: how a failed answer is retried; None halts the run.
        timeout: seconds that it may work at a stretch, without waits; None for no limit.
        max_duration: seconds from a run's first dispatch to its end, including waits; None for no limit.
        max_result_characters: the most that the model reads of one tool result, as for `Agent`; None for no limit.
        version: pins each run to workers that declare the same version, as for `Agent`.
        options: passed to ``agent.run``, such as `deps`, `model`, `model_settings`, `output_type` and `usage_limits`.
            The `request_limit` of `usage_limits` is the run's `max_iterations`.

    Raises:
        ConfigError: it is not a Pydantic AI agent, or the name or an option is invalid.

    Example:
        >>> import pydantic_ai
        >>> support = PydanticAgent(
        ...     pydantic_ai.Agent("test", name="support", deps_type=int, tools=[refund]),
        ...     deps_factory=lambda ticket: ticket["customer"],
        ...     prompt=lambda ticket: ticket["text"],
        ... )
        >>> book.start(support, {"customer": 7, "text": "Refund my order."}).wait()
        '{"refund":"refunded"}'
    """

    def __init__(
        self,
        agent: AbstractAgent[Any, Any],
        *,
        name: str | None = None,
        deps_factory: Callable[[Any], object] | None = None,
        prompt: Callable[[Any], object] | None = None,
        replay: Replay = "unsafe",
        on_unknown: OnUnknown = "ask",
        stream: bool = True,
        budget: Budget | None = None,
        retry: RetryPolicy | None = None,
        timeout: float | None = None,
        max_duration: float | None = None,
        max_result_characters: int | None = MAX_RESULT_CHARACTERS,
        version: str | None = None,
        **options: Any,
    ) -> None:
        if not isinstance(agent, AbstractAgent):  # pyright: ignore[reportUnnecessaryIsInstance] - user code
            raise ConfigError(f"Invalid agent {agent!r:.80}: PydanticAgent expects a pydantic_ai.Agent.")
        self._limits: UsageLimits = options.get("usage_limits") or UsageLimits()
        loop = LoopBounds(max_iterations=self._limits.request_limit, max_duration=max_duration)
        name = name or api.variable_name(agent, agent.name)
        super().__init__(agent, name, loop, budget=budget, retry=retry, timeout=timeout, version=version)
        unknown = sorted(options.keys() - _OPTIONS)
        if unknown:
            raise ConfigError(f"PydanticAgent has no option {unknown[0]}. It passes on {', '.join(_OPTIONS)}.")
        if deps_factory is not None and "deps" in options:
            raise ConfigError(f"Agent {self.name}: pass deps= for all runs or deps_factory= for each, not both.")
        self._deps_factory = deps_factory
        self._shared_deps = SharedDeps.of(options["deps"]) if "deps" in options else None  # known while it is held
        self._prompt = prompt
        self._options = options
        self._stream = stream
        self._result_limit = [] if max_result_characters is None else [_ResultLimit(max_result_characters)]
        self._policy: dict[str, Any] = {"replay": replay, "on_unknown": on_unknown}
        if api.ToolPolicy(replay, on_unknown) != api.ToolPolicy() and Durable.from_agent(agent) is not None:
            raise ConfigError(f"Agent {self.name} has a Durable capability: pass replay= and on_unknown= to that.")
        self.parts = _parts_of(agent)
        self._output_type = options.get("output_type") or agent.output_type

    @property
    def _model(self) -> Model | str | None:
        return self._options.get("model") or self.agent.model

    @property
    def model_name(self) -> str:
        if isinstance(self._model, Model):
            return self._model.model_id
        return self._model or ""

    @property
    def returns(self) -> object:
        first, *more = _outputs(self._output_type)
        if more or first is str or inspect.isroutine(first):
            return None
        return first

    @property
    def replays(self) -> dict[str, Replay]:
        own = Durable.from_agent(self.agent)
        policy = own.policy if own else api.ToolPolicy(**self._policy)
        replays: dict[str, Replay] = {}
        for tool in function_tools(self.agent.toolsets):
            replays[tool.name] = policy.for_tool(tool.name, metadata_of(tool.function, tool.metadata)).replay
        return replays

    def fixed_instructions(self) -> str:
        return "\n\n".join(part for part in _instructions(self.agent) if isinstance(part, str))

    @property
    def _toolsets(self) -> list[Any]:
        return [*self.agent.toolsets, *self._options.get("toolsets", ())]

    @property
    def tool_names(self) -> set[str]:
        plain: list[Any] = [toolset for toolset in self._toolsets if isinstance(toolset, FunctionToolset)]
        return {tool.name for tool in function_tools(plain)}  # a wrapper of a toolset may rename its tools

    @property
    def lists_all_tools(self) -> bool:
        """False if a toolset or a capability may add tools, or if a tool with ``durable=False`` may run an agent."""
        are_plain = all(isinstance(toolset, FunctionToolset) for toolset in self._toolsets)
        may_delegate = any(tool.durable is False for tool in function_tools(self._toolsets))
        return are_plain and not (may_delegate or "capabilities" in self._options)

    @property
    def declared_tools(self) -> Sequence[Tool[..., object]]:
        return declared_tools(self._toolsets)

    @property
    def uses_state(self) -> bool:
        return any(uses_state(metadata_of(tool.function, tool.metadata)) for tool in function_tools(self._toolsets))

    @property
    def read_only(self) -> bool:
        toolsets = self._toolsets
        if any(map(inspect.isroutine, _outputs(self._output_type))):
            return False
        return all(isinstance(toolset, FunctionToolset) and not toolset.tools for toolset in toolsets)

    @property
    def made_of(self) -> dict[str, object]:
        options = {name: _comparable(value) for name, value in sorted(self._options.items()) if name != "output_type"}
        deps = options.pop("deps", None)
        settings = options.pop("model_settings", None)
        (model, *tools), instructions = cast("list[list[object]]", _parts_of(self.agent))
        outputs = [_form_of(output) for output in _outputs(self._output_type)]
        return {
            "name": ["pydantic_ai", self.name, *self._policy.values()],
            "model": model,
            "tools": tools,
            "instructions": instructions,
            "output": outputs,
            "deps": [deps, self._deps_factory],
            "settings": settings,
            "options": [self._prompt, *map(list, options.items())],
        }

    @property
    def tool_code(self) -> dict[str, object]:
        tools = function_tools(self.agent.toolsets)
        return {tool.name: [tool.function, tool.description, str(tool.function_schema.json_schema)] for tool in tools}

    @property
    def model_code(self) -> object:
        return parts_of_model(self._model)

    @property
    def model_settings(self) -> object:
        declared = getattr(self._model, "settings", None), getattr(self.agent, "model_settings", None)
        return [*declared, self._options.get("model_settings")]

    @property
    def lacks(self) -> str | None:
        if self._model is None:
            return 'has no model. Start agentbook.PydanticAgent(agent, model="openai:gpt-6.1-terra")'
        own = Durable.from_agent(self.agent)
        if own is not None and own.run_id is not None:
            return "has a Durable capability with an id. Remove the id, and call book.start(agent, …, run_id=…)"
        if self.agent.deps_type in (object, None, type(None)) or self._deps_factory or "deps" in self._options:
            return super().lacks
        return (
            "needs deps. Start agentbook.PydanticAgent(agent, deps=…), or create them from each run's input: "
            "PydanticAgent(agent, deps_factory=lambda input: …)"
        )

    @property
    def secrets(self) -> dict[str, str]:
        found = api.credentials_of({"settings": self.model_settings})
        if isinstance(self._model, Model):
            found |= secrets_of(self._model)
        return found

    async def answer(self, turn: api.ConversationTurn) -> tuple[object, Any]:
        options = dict(self._options)
        messages = turn.messages
        usage = RunUsage()
        if turn.history is None:
            messages = [turn.input if self._prompt is None else self._prompt(turn.input)]
        else:
            options["message_history"] = ModelMessagesTypeAdapter.validate_python(turn.history)
        if self._deps_factory is not None:
            deps = self._deps_factory(turn.input)
            if inspect.isawaitable(deps):
                deps = await deps
            options["deps"] = deps
        options["usage_limits"] = replace(self._limits, request_limit=turn.max_requests)
        options["capabilities"] = [*options.get("capabilities", ()), *self._result_limit]
        if Durable.from_agent(self.agent) is None:
            options["capabilities"].append(Durable(name=self.name, ask=True, stream=self._stream, **self._policy))
        with capture_run_messages() as so_far:
            try:
                result = await self.agent.run(prompt_of(messages), usage=usage, infer_name=False, **options)
            except api.AnswerStopped as stopped:
                return stopped, history_of_stopped(so_far, turn)
            except UsageLimitExceeded as error:
                if turn.max_requests is not None and usage.requests >= turn.max_requests:
                    raise api.RequestLimitReached from error
                raise
        return result.output, history_of(result.all_messages())


@dataclass
class _ResultLimit(AbstractCapability[Any]):
    """Truncates an oversized tool result after the agent's own hooks have seen it. The tool's step keeps all of it."""

    characters: int

    def get_ordering(self) -> CapabilityOrdering:
        return CapabilityOrdering(position="outermost")

    async def after_tool_execute(self, ctx: RunContext[Any], *, result: Any, **_: Any) -> Any:
        if isinstance(result, ToolReturn):
            returned = cast("ToolReturn[Any]", result)
            return replace(returned, return_value=await self.after_tool_execute(ctx, result=returned.return_value))
        if has_library_content(result):  # a document or a recording cannot be truncated
            return result
        full = readable(result)
        short = truncated(full, self.characters)
        return result if short is full else content_of(short)


_wrappers: WeakValueDictionary[int, PydanticAgent] = WeakValueDictionary()


def wrapper_of(agent: AbstractAgent[Any, Any]) -> PydanticAgent:
    """Return an agent's cached wrapper, since runs are tied to that object. A changed agent gets a new wrapper."""
    known = _wrappers.get(id(agent))
    if known is None or known.parts != _parts_of(agent):
        known = _wrappers[id(agent)] = PydanticAgent(agent)
    return known


def _reduce(value: object) -> object:
    if isinstance(value, AbstractAgent) and value.name is None:
        value.name = api.variable_name(cast("object", value), None)  # a child process cannot infer it
    return NotImplemented


api.reducers.append(_reduce)


def _parts_of(agent: AbstractAgent[Any, Any]) -> list[object]:
    """Return an agent's model, tools and instructions in a form that an upgrade of Pydantic AI does not change."""
    return [_comparable([agent.model, *agent.toolsets]), list(_instructions(agent))]


def _instructions(agent: AbstractAgent[Any, Any]) -> Iterator[object]:
    """Yield an agent's instructions, system prompts and validators, which have no public accessor."""
    while isinstance(agent, WrapperAgent):
        agent = agent.wrapped
    for held in vars(agent).values():
        if not isinstance(held, list | tuple):
            continue
        for item in cast("Sequence[object]", held):
            found = getattr(item, "instruction", None) or getattr(item, "function", item)
            if isinstance(found, str) or inspect.isroutine(found):
                yield _comparable(found)


def _comparable(value: object) -> object:
    if isinstance(value, TestModel):
        return [value.model_id, value.call_tools, value.custom_output_text, value.custom_output_args, value.seed]
    if isinstance(value, FunctionModel):
        return [value.function, value.stream_function]
    if isinstance(value, Model):
        return value.model_id
    if isinstance(value, AbstractToolset):
        tools = function_tools([cast("AbstractToolset[Any]", value)])
        value = [value.id, *([tool.name, tool.requires_approval, tool.metadata, tool.function] for tool in tools)]
    if isinstance(value, UsageLimits):
        value = {name: limit for name, limit in vars(value).items() if limit}
    if isinstance(value, dict):
        return [[str(name), _comparable(item)] for name, item in cast("dict[object, object]", value).items()]
    if isinstance(value, list):
        return [_comparable(item) for item in cast("list[object]", value)]
    if str(getattr(value, "__module__", "")).startswith("pydantic_ai."):
        return None
    return value


def _outputs(spec: object) -> list[object]:
    """Return the types and functions of an `output_type`, without the markers of their output modes."""
    if isinstance(spec, list | tuple):
        outputs: list[object] = []
        for alternative in cast("Sequence[object]", spec):
            outputs += _outputs(alternative)
        return outputs
    if type(spec).__module__ != "pydantic_ai.output":
        return [spec]
    marked = (getattr(spec, name) for name in ("output", "outputs", "output_function") if hasattr(spec, name))
    return _outputs(next(marked, str))


def _form_of(output: object) -> object:
    if inspect.isroutine(output) or _comparable(output) is None:
        return _comparable(output)
    try:
        return api.digest(TypeAdapter[object](cast("Any", output)).json_schema())
    except PydanticUserError:  # it has no schema
        return getattr(output, "__name__", None)
