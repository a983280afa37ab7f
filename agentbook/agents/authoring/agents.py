"""`Agent`: a named combination of a model, tools and instructions."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal, Protocol, cast

from pydantic import JsonValue, TypeAdapter, ValidationError
from pydantic.errors import PydanticUserError

from agentbook.agents.authoring.tools import Tool, describe_errors, validate_typed
from agentbook.agents.authoring.workflows import check_timeout, check_version
from agentbook.base import codec, displays
from agentbook.base.codec.annotations import output_type_error
from agentbook.base.errors import ConfigError, InvalidOutput, UsageError
from agentbook.base.ids import check_name
from agentbook.base.state.values import Pickler, StoredValue
from agentbook.base.wrappers import ForeignAgent, not_an_agent, wrap_foreign
from agentbook.durable.calls.call_policy import CallPolicy, Reconcile, refusing_other_options
from agentbook.durable.calls.code_fingerprints import Declared
from agentbook.durable.calls.tool_call_types import function_name
from agentbook.durable.journal.model_requests import credentials_of
from agentbook.durable.journal.records import Replay
from agentbook.durable.runs.budgets import Budget
from agentbook.durable.runs.limits import LoopBounds
from agentbook.durable.runs.retries import RetryPolicy
from agentbook.models import Model, ScriptedModel, ToolSpec, as_model
from agentbook.models.context_window import MAX_RESULT_CHARACTERS, HistoryHook, KeepRecent
from agentbook.models.messages import FINAL_ANSWER
from agentbook.models.model import FunctionModel, ModelLike, answering, is_remote

_HOW_TO_ANSWER = "Submit the final answer. Call this tool on its own, once you have all the information you need."

_ANSWER = "answer"
"""The argument name under which an answer that is not a JSON object is wrapped."""

_CODE_BLOCK = re.compile(r"\s*```(?:json)?\s*\n(.*?)\n?```\s*", re.DOTALL)


class AgentGraph(Protocol):
    """The graph of an agent. A notebook draws it, and it has the exports of `Run.graph`."""

    def to_mermaid(self) -> str: ...

    def to_graphviz(self) -> Any: ...

    def to_dot(self) -> str: ...

    def to_svg(self) -> str: ...

    def to_png(self) -> bytes: ...


class BaseAgent(Declared):
    """The interface that books and workers use for any agent. `Agent` documents the attributes."""

    name: str
    tools: tuple[Tool[..., object], ...]
    loop: LoopBounds
    budget: Budget | None
    retry: RetryPolicy | None
    timeout: float | None

    @property
    def returns(self) -> object:
        """The type of the final answer. None for text, or if there are several types."""
        raise NotImplementedError

    @property
    def model_name(self) -> str:
        """The model's name in journal records."""
        raise NotImplementedError

    def prepare(self) -> None:
        """Check that the agent can run here. Raises `ConfigError`."""
        raise NotImplementedError

    @property
    def secrets(self) -> Mapping[str, str]:
        """The credentials in the agent's model, each with its name.

        They may belong to one customer, so only this agent's runs redact them, and not the whole book.
        """
        return {}

    @property
    def replays(self) -> dict[str, Replay]:
        """Whether each tool is safe or unsafe, by its name."""
        return {tool.name: tool.policy.replay for tool in self.tools}

    @cached_property
    def toolbox(self) -> dict[str, Tool[..., object]]:
        return {tool.name: tool for tool in self.tools}

    @property
    def tool_names(self) -> set[str]:
        """The names of the tools that are known before a run, with those of its sub-agents."""
        of_sub_agents = (tool.agent.tool_names for tool in self.tools if isinstance(tool, SubAgent))
        return set(self.toolbox).union(*of_sub_agents)

    @property
    def result_form(self) -> str | None:
        """Identifies how the loop passes results to the model. None if the user's code runs between the calls."""
        return None

    @property
    def lists_all_tools(self) -> bool:
        """True if a run can call no tool or step other than the `tool_names`."""
        return False

    @property
    def read_only(self) -> bool:
        """True if the agent is known to have no tool with an effect."""
        return False

    @property
    def uses_state(self) -> bool:
        """True if a tool of the agent, or of a sub-agent, uses the run's variables and files."""
        return any(tool.policy.state for tool in self.declared_tools)

    @property
    def declared_tools(self) -> Sequence[Tool[..., object]]:
        """The agent's tools that are a `Tool`, even if another library calls them."""
        return self.tools

    @property
    def initial_values(self) -> Mapping[str, object]:
        """The variables that its tools add to the state of each new run. Raises `ConfigError` if two disagree."""
        return initial_values_of(self.name, self.declared_tools)

    @property
    def pickler(self) -> Pickler | None:
        """Set if a tool can use initial values that are not data."""
        return next(filter(None, (tool.pickler for tool in self.declared_tools)), None)

    @property
    def halting(self) -> frozenset[str]:
        """The tools whose unknown outcomes halt the run."""
        return frozenset(tool.name for tool in self.tools if tool.policy.on_unknown == "halt")

    @property
    def transactional(self) -> frozenset[str]:
        """The tools whose failures roll back a saga run: those that are unsafe or have a compensation."""
        return frozenset(tool.name for tool in self.tools if tool.transactional)

    @property
    def reconcilers(self) -> dict[str, Reconcile]:
        return {tool.name: tool.reconciled for tool in self.tools if tool.policy.reconcile is not None}

    def graph(self, *, direction: Literal["TB", "LR", "BT", "RL"] = "LR") -> AgentGraph:
        """Return the graph of the agent's model, tools and sub-agents.

        Args:
            direction: ``LR`` (left to right, which has room for any number of tools), ``TB``, ``BT`` or ``RL``.

        Example:
            >>> print(agent.graph().to_mermaid())
            flowchart ...
        """
        return displays.agent_graph(self, direction)

    def _repr_html_(self) -> str:
        return displays.agent_html(self)

    def fixed_instructions(self) -> str:
        """Return the part of the instructions that is known before a run."""
        return ""


def initial_values_of(agent: str, tools: Sequence[Tool[..., object]]) -> dict[str, object]:
    """Return the variables of an agent's tools. Raises `ConfigError` if two disagree."""
    values: dict[str, object] = {}
    for tool in tools:
        for name, value in tool.initial_values.items():
            if values.setdefault(name, value) is not value:
                raise ConfigError(
                    f"Agent {agent} has two different variables named {name}. Its tools and sub-agents share one "
                    "state, so rename one."
                )
    return values


class WrappedAgent(BaseAgent):
    """Wraps `agent`, an agent of another library that has its own loop and calls its own tools."""

    agent: Any
    tools = ()

    @property
    def lacks(self) -> str | None:
        """A message that says what the agent needs before it can start and how to add it, or None if it is ready."""
        raise NotImplementedError

    async def turn(self, turn: Any) -> None:
        """Execute one turn, like a handler."""
        raise NotImplementedError


class RemoteAgent(BaseAgent):
    """An agent that is known here only by name. Its workers connect through the gateway's bridge."""

    tools = ()
    loop = LoopBounds(max_iterations=50)
    budget = retry = timeout = None

    def __init__(self, name: str) -> None:
        self.name = name

    @property
    def pin(self) -> str:
        return ""

    def prepare(self) -> None:
        pass


@dataclass(frozen=True, eq=False, init=False)
class Agent(BaseAgent):
    """A model, its instructions and its tools. A run calls the model and the tools in turns until the model answers.

    Args:
        name: One word that identifies the agent in every process.
        model: A provider's model name such as ``openai:gpt-6.1-terra``, a `Model`, or an async function of the request.
        tools: The functions that the model may call, each declared with `tool`.
        instructions: The system prompt.
        output: The type of the final answer: any type that pydantic supports, such as a model, a dataclass or
            ``list[str]``. None means text.
        output_retries: How many times in a row the model may correct an invalid or empty answer before the run halts.
        history: A function, plain or async, that trims or summarizes the conversation before each model request, such
            as `keep_recent`. It receives the messages and returns those to keep; a string becomes a note to the model.
            The result is journaled and replaces the conversation. Tool calls and results without a partner are dropped.
        max_result_characters: The most that the model reads of one tool result. The journal keeps the full value. None
            means no limit.
        max_iterations: The maximum number of turns per answer. The run then halts until `Run.resume` raises the limit.
        max_duration: The maximum seconds from the first dispatch to the end of a run, including waits.
        max_concurrency: The maximum number of tools that run concurrently in one turn. None means no limit.
        budget: The limit on a run's model usage, including its sub-agents.
        retry: The policy for retrying a failed turn. None means no retries.
        timeout: The maximum seconds that a turn may work without a break, excluding waits.
        version: Pins each run to workers that declare the same version. None lets runs continue with any new code.

    Raises:
        ConfigError: An argument is invalid.

    Example:
        >>> from agentbook import ScriptedModel
        >>> Agent("greeter", model=ScriptedModel(["Hello."])).name
        'greeter'
    """

    name: str
    model: Model
    tools: tuple[Tool[..., object], ...]
    instructions: str
    output: Output | None
    output_retries: int
    history: HistoryHook | None
    max_result_characters: int | None
    loop: LoopBounds
    budget: Budget | None
    retry: RetryPolicy | None
    timeout: float | None
    max_concurrency: int | None

    def __init__(
        self,
        name: str,
        *,
        model: ModelLike,
        tools: Sequence[Tool[..., object]] = (),
        instructions: str = "",
        output: object = None,
        output_retries: int = 2,
        history: HistoryHook | None = None,
        max_result_characters: int | None = MAX_RESULT_CHARACTERS,
        max_iterations: int = 50,
        max_duration: float | None = None,
        max_concurrency: int | None = None,
        budget: Budget | None = None,
        retry: RetryPolicy | None = None,
        timeout: float | None = None,
        version: str | None = None,
    ) -> None:
        check_name("agent", name)
        check_timeout(f"Agent {name}", timeout)
        for option, limit in (("max_concurrency", max_concurrency), ("max_result_characters", max_result_characters)):
            if limit is not None and limit < 1:
                raise ConfigError(f"Agent {name}: {option} must be at least 1, not {limit}.")
        if not isinstance(instructions, str):  # pyright: ignore[reportUnnecessaryIsInstance] - callers may be untyped
            raise ConfigError(f"Agent {name}: instructions must be a string, not {instructions!r:.80}.")
        if history is not None and not callable(history):
            raise ConfigError(f"Agent {name}: history must be a function, not {history!r:.80}. See Agent.keep_recent.")
        if callable(tools):
            raise ConfigError(f"Agent {name}: tools must be a list. Write tools=[{function_name(tools)}].")
        names = _checked_tool_names(name, tools)
        if output_retries < 0:
            raise ConfigError(f"Agent {name}: output_retries must be 0 or more, not {output_retries}.")
        answer = None if output is None or output is str else Output(output, name)
        if answer is not None and answer.spec.name in names:
            raise ConfigError(
                f"Agent {name}: the tool name {answer.spec.name} is reserved for output=. Rename the tool with "
                "@tool(name=…)."
            )
        fields = {
            "output": answer,
            "output_retries": output_retries,
            "budget": budget,
            "version": check_version(version),
            "history": history,
            "max_result_characters": max_result_characters,
            "name": name,
            "model": as_model(model),
            "tools": tuple(tools),
            "instructions": instructions,
            "retry": retry,
            "timeout": timeout,
            "max_concurrency": max_concurrency,
            "loop": LoopBounds(max_iterations=max_iterations, max_duration=max_duration),
        }
        for field, value in fields.items():
            object.__setattr__(self, field, value)  # the class is frozen

    @staticmethod
    def keep_recent(max_tokens: int) -> HistoryHook:
        """Return a `history` hook that removes the oldest messages once the conversation exceeds a size.

        The hook keeps the user's current request, and trims the rest to three quarters of the limit, so that the
        provider's prompt cache stays valid for several turns. The newest tool results are truncated if necessary.

        Args:
            max_tokens: The limit for the messages, estimated at three characters per token. Leave room in the
                context window for the instructions, the tools and the reply.

        Raises:
            ConfigError: `max_tokens` is less than 1.

        Example:
            >>> from agentbook import Agent, ScriptedModel
            >>> agent = Agent("chat", model=ScriptedModel(["Hello."]), history=Agent.keep_recent(max_tokens=50_000))
        """
        if max_tokens < 1:
            raise ConfigError(f"Invalid max_tokens={max_tokens} for keep_recent: expected at least 1.")
        return KeepRecent(max_tokens)

    @property
    def max_iterations(self) -> int:
        """The maximum number of turns per answer."""
        assert self.loop.max_iterations is not None
        return self.loop.max_iterations

    @property
    def returns(self) -> object:
        """The type of the final answer, or None for text."""
        return None if self.output is None else self.output.annotation

    @property
    def model_name(self) -> str:
        return self.model.name

    def fixed_instructions(self) -> str:
        return self.instructions

    def prepare(self) -> None:
        model = answering(self.model)
        if is_remote(model):
            model.check()

    @property
    def secrets(self) -> Mapping[str, str]:
        found: dict[str, str] = {}
        for model in (self.model, *getattr(self.model, "fallback", ())):
            found |= credentials_of(getattr(model, "settings", None))
        if is_remote(self.model):
            found |= self.model.secrets()
        return found

    @property
    def read_only(self) -> bool:
        """True if all its tools are safe, and none can start an unsafe step or another agent."""
        return not any(map(may_be_unsafe, self.toolbox.values()))

    @property
    def result_form(self) -> str | None:
        return str(self.max_result_characters) if self.history is None and self.output is None else None

    @property
    def lists_all_tools(self) -> bool:
        """False if a tool takes its `ToolCall`, with which it may start steps and agents."""
        of_sub_agents = (tool.agent.lists_all_tools for tool in self.tools if isinstance(tool, SubAgent))
        return all(of_sub_agents) and not any(tool.wants_call for tool in self.tools)

    def specs(self, initial: Mapping[str, StoredValue] | None = None) -> list[ToolSpec]:
        """Return the tool definitions for the model. With structured output, the last one is `final_answer`.

        Args:
            initial: The state with which the run has started, which a tool may describe.
        """
        specs = [ToolSpec(tool.name, tool.description_for(initial or {}), tool.schema) for tool in self.tools]
        if self.output is not None:
            specs.append(self.output.spec)
        return specs

    @property
    def made_of(self) -> dict[str, object]:
        model: object = self.model
        if isinstance(model, FunctionModel):
            model = model.function
        elif type(model) is ScriptedModel:
            model = model.script
        output = None if self.output is None else codec.digest(self.output.spec.schema)
        parts: dict[str, object] = {
            "name": self.name,
            "model": [model, self.model.name],
            "instructions": self.instructions,
            "output": output,
            "tools": list(self.tools),
        }
        if self.history is not None:
            parts["history"] = self.history
        return parts

    @property
    def tool_code(self) -> Mapping[str, object]:
        return {tool.name: [tool, str(tool.schema)] for tool in self.tools}

    @property
    def model_code(self) -> object:
        return self.model

    @property
    def model_settings(self) -> object:
        return getattr(self.model, "settings", None)


def _checked_tool_names(agent: str, tools: Sequence[Tool[..., object]]) -> list[str]:
    for tool in tools:
        _check_tool(agent, tool)
    names = [tool.name for tool in tools]
    duplicates = sorted({name for name in names if names.count(name) > 1})
    if duplicates:
        raise ConfigError(f"Agent {agent} has two tools named {', '.join(duplicates)}. Rename one with @tool(name=…).")
    return names


def _check_tool(agent: str, tool: object) -> None:
    if isinstance(tool, Tool):
        return
    if callable(tool):
        raise ConfigError(
            f'Agent {agent}: {function_name(tool)} is a plain function. Decorate it with @tool(replay="safe") or '
            '@tool(replay="unsafe").'
        )
    raise ConfigError(f"Agent {agent}: {tool!r} is not a tool.")


def may_be_unsafe(tool: Tool[..., object]) -> bool:
    """Return whether a tool is unsafe, or can start an unsafe step or another agent."""
    return tool.policy.replay == "unsafe" or tool.wants_call or isinstance(tool, SubAgent)


class SubAgent(Tool[..., object]):
    """A tool that delegates to `agent`. Create one with `sub_agent`."""

    def __init__(self, name: str, description: str, agent: BaseAgent) -> None:
        async def delegate(input: str) -> object:  # noqa: A002 - the argument name that the model sees
            raise UsageError(
                f"Cannot call sub-agent {name} directly (with {input!r:.80}). Pass it to an agent in tools=[…]."
            )

        if not description.strip():
            raise ConfigError(f"Sub-agent {name} needs a description, which the model uses to decide when to call it.")
        super().__init__(delegate, replay="safe", name=name, description=description, state=agent.uses_state)
        self.agent = agent

    @property
    def initial_values(self) -> Mapping[str, object]:
        return self.agent.initial_values

    @property
    def pickler(self) -> Pickler | None:
        return self.agent.pickler

    def _copy(self, policy: CallPolicy) -> SubAgent:
        raise ConfigError(f"Sub-agent {self.name} cannot apply the options of a call. Give them to its own tools.")

    def __reduce__(self) -> tuple[object, ...]:
        return SubAgent, (self.name, self.description, self.agent)

    def __repr__(self) -> str:
        return f"sub_agent({self.name}, {self.agent.name})"

    @property
    def transactional(self) -> bool:
        """Always True, because the child's calls may need compensation."""
        return True

    @property
    def made_of(self) -> dict[str, object]:
        return {"name": self.name, "description": self.description, "agent": self.agent}


@refusing_other_options
def sub_agent(name: str, description: str, agent: BaseAgent | ForeignAgent) -> SubAgent:
    """Expose an agent as a tool. Each call starts a child run with its own journal.

    The model passes a string and receives the child's result or error. After a crash, an unfinished child resumes and a
    completed one is not run again. If a child halts, asks or sleeps, the whole tree waits. The settings `max_depth` and
    `max_children` limit the tree's size.

    If the child's tools use the run's variables and files, it starts from its parent's, and returns its changes with
    its result. Such children run one at a time.

    Args:
        name: The tool name that the model sees.
        description: What the agent is for. The model uses this to decide when to call it.
        agent: An `Agent` or a Pydantic AI agent. Its `max_iterations`, `retry` and `timeout` apply to each child run.

    Raises:
        ConfigError: The name is invalid, the description is empty, or `agent` is not an agent.

    Example:
        >>> from agentbook import Agent, ScriptedModel, sub_agent
        >>> clerk = Agent("clerk", model=ScriptedModel(["Filed."]))
        >>> boss = Agent("boss", model=ScriptedModel(["Done."]), tools=[sub_agent("file", "File a letter.", clerk)])
    """
    agent = wrap_foreign(agent)
    if not isinstance(agent, BaseAgent):  # pyright: ignore[reportUnnecessaryIsInstance] - user code
        raise ConfigError(f"sub_agent({name!r}, …): the last argument must be an Agent. {not_an_agent(agent)}")
    return SubAgent(name, description, agent)


class Output:
    """Validates an agent's structured output, which arrives as a call of the tool `spec` or as JSON text."""

    def __init__(self, annotation: object, agent: str) -> None:
        self.annotation = annotation
        try:
            self._adapter: TypeAdapter[object] = TypeAdapter(cast(Any, annotation))
            schema = _inline_root_ref(self._adapter.json_schema())
        except PydanticUserError as error:
            raise ConfigError(f"Agent {agent}: output={annotation!r} has no JSON Schema: {error.message}") from error
        fault = output_type_error(annotation)
        if fault:
            raise ConfigError(f"Agent {agent}: an output of type {annotation!r} cannot be stored: {fault}")
        self._is_wrapped = schema.get("type") != "object"
        if self._is_wrapped:
            schema = _wrap_in_object(schema)
        self.spec = ToolSpec(FINAL_ANSWER, _HOW_TO_ANSWER, schema)

    def read(self, value: JsonValue) -> object:
        """Return an answer in the declared type. Raises `InvalidOutput`."""
        if self._is_wrapped and isinstance(value, dict) and list(value) == [_ANSWER]:
            value = value[_ANSWER]
        try:
            return validate_typed(self._adapter, value)
        except ValidationError as error:
            raise InvalidOutput(describe_errors(error)) from error

    def of_text(self, text: str) -> JsonValue:
        """Return the answer of a model that has replied with text: the JSON in that text, or else the text itself."""
        code_block = _CODE_BLOCK.fullmatch(text)
        try:
            value = cast("JsonValue", json.loads(code_block[1] if code_block else text))
        except (ValueError, RecursionError):
            return text
        # "42" may be a number, or the expected string.
        if not self._is_valid(value) and self._is_valid(text):
            return text
        return value

    def _is_valid(self, value: JsonValue) -> bool:
        try:
            self.read(value)
        except InvalidOutput:
            return False
        return True


def _inline_root_ref(schema: dict[str, Any]) -> dict[str, JsonValue]:
    """Inline a top-level ``$ref``, which recursive types produce. Providers require an object there."""
    reference = schema.get("$ref")
    if isinstance(reference, str):
        return {**schema["$defs"][reference.rpartition("/")[2]], "$defs": schema["$defs"]}
    return schema


def _wrap_in_object(schema: dict[str, JsonValue]) -> dict[str, JsonValue]:
    """Make a schema the only property of an object, which a tool's arguments must be. ``$defs`` stays at the top."""
    own = {name: value for name, value in schema.items() if name != "$defs"}
    whole: dict[str, JsonValue] = {
        "type": "object",
        "properties": {_ANSWER: own},
        "required": [_ANSWER],
        "additionalProperties": False,
    }
    if "$defs" in schema:
        whole["$defs"] = schema["$defs"]
    return whole
