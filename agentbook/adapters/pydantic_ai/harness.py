"""What is known about the capabilities of pydantic-ai-harness (reference/pydantic-ai.md, The harness).

The harness is optional, so its classes are recognized by name. A class must match exactly: a subclass may add effects.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, cast

from pydantic_ai import RunContext, ToolDefinition, durable_exec
from pydantic_ai.capabilities import WrapperCapability

_PACKAGE = "pydantic_ai_harness"

_ASKS_A_MODEL = {
    ("RelevanceCompaction", "judge"),
    ("RelevanceCompaction", "summarize"),
    ("SummarizingCompaction", "summarize"),
    ("ToolOutputLimits", "summarize"),
}
"""The operations that only run an agent, by capability. That agent's calls are steps of their own."""

_READS = {
    "Skills._read_skill_file": "Skills",
    "UntrustedSkillsToolset.list_skills": "Skills",
    "UntrustedSkillsToolset.load_skill": "Skills",
    "_compact_context": "CompactOnRequest",
    "_prune_tool_result": "PruneToolResults",
}
"""The functions of the tools without effects, each with its capability."""

_DELEGATE = "SubAgentToolset.delegate_task"
_DELEGATES = "agentbook_delegates"
_IN_RUN_STATE = "RunStatePlanStore"
_WORKSPACE_READS = ("exists", "list_dir", "read_bytes", "realpath", "stat")


def _name_of(definition: object) -> str:
    """Return the name of a class or function of the harness, and an empty string for any other."""
    if str(getattr(definition, "__module__", "")).partition(".")[0] != _PACKAGE:
        return ""
    return getattr(definition, "__qualname__", "")


def _class_of(value: object) -> str:
    return _name_of(type(value))


def _derives_from(value: object, name: str) -> bool:
    return name in map(_name_of, type(value).__mro__)


def _capabilities(ctx: RunContext[Any]) -> Iterator[Any]:
    """Yield the run's capabilities, and then the agent's, which `for_run` may have replaced."""
    leaves: list[Any] = []
    if ctx.root_capability is not None:
        ctx.root_capability.apply(leaves.append)
    if ctx.agent is not None:
        ctx.agent.root_capability.apply(leaves.append)
    for capability in leaves:
        while isinstance(capability, WrapperCapability):
            capability = cast("Any", capability).wrapped
        yield capability


def _is_subclassed(ctx: RunContext[Any], name: str) -> bool:
    return any(_derives_from(capability, name) and _class_of(capability) != name for capability in _capabilities(ctx))


def _has_own_plan(capability: Any) -> bool:
    """Return True for a `Planning` whose plan exists only in the memory of one ``agent.run``."""
    return _class_of(capability) == "Planning" and capability.store is None and capability.store_resolver is None


def has_no_effect(ctx: RunContext[Any], id_: durable_exec.CapabilityOperationId) -> bool:
    """Return True if an operation has no effect outside the run, apart from the calls of an agent that it runs."""
    for capability in _capabilities(ctx):
        if capability.id == id_.capability_id:
            return _has_own_plan(capability) or (_class_of(capability), id_.operation) in _ASKS_A_MODEL
    return False


def is_delegation(capability: object, operation: str) -> bool:
    return operation == "delegate" and _derives_from(capability, "SubAgents")


def only_reads(params: durable_exec.WorkspaceCallParams) -> bool:
    """Return True if a call leaves its workspace unchanged. To ensure a remote workspace may create a sandbox."""
    if params.call.method == "ensure":
        return params.ref is not None and params.ref.provider == "local"
    return params.call.method in _WORKSPACE_READS


def function_schema_of(tool: object) -> Any:
    """Return the `FunctionSchema` of a function tool, whose `call_func` is a method of that. None for other tools."""
    return getattr(getattr(tool, "call_func", None), "__self__", None)


def _function_of(tool: object) -> Any:
    return getattr(function_schema_of(tool), "function", None)


def planning_of(ctx: RunContext[Any], tool: object) -> Any:
    """Return the `Planning` that has added a tool, or None."""
    toolset = getattr(_function_of(tool), "__self__", None)
    if _class_of(toolset) != "PlanningToolset":
        return None
    plannings = (capability for capability in _capabilities(ctx) if _derives_from(capability, "Planning"))
    return next((planning for planning in plannings if planning.get_toolset() is toolset), None)


def with_known_options(ctx: RunContext[Any], tool: Any) -> Any:
    """Return a tool with the options that its user would otherwise have to declare."""
    name = _name_of(_function_of(tool))
    changes: dict[str, object] = {}
    options = {"read_only": True}
    metadata: dict[str, object] = {"agentbook": options, **(tool.tool_def.metadata or {})}
    if name == _DELEGATE and not _is_subclassed(ctx, "SubAgents"):
        changes["durable"] = False  # the sub-agent's calls are the steps
        metadata[_DELEGATES] = True
    elif _has_own_plan(planning_of(ctx, tool)):
        changes["sequential"] = True  # each call is identified by the plan that the previous one has left
        options["cache"] = True  # it reads no outside data, and would give the plan's items other ids
    elif name not in _READS or _is_subclassed(ctx, _READS[name]):
        return tool
    return replace(tool, tool_def=replace(tool.tool_def, metadata=metadata, **changes))


def delegates(tool: ToolDefinition) -> bool:
    return _DELEGATES in (tool.metadata or {})


def only_checks(output_type: object) -> bool:
    """Return True for the output function of the summarizer, which only rejects an empty summary."""
    return _name_of(getattr(output_type, "output_function", None)) == "_non_empty_summary"


@dataclass
class PlanInMemory:
    """The plan that a tool changes. A replay skips the tool, so the call's step stores the plan that it has left."""

    store: Any

    @classmethod
    def of(cls, ctx: RunContext[Any], tool: object, *, is_fork: bool) -> PlanInMemory | None:
        """Return the plan of a planning tool. A fork leaves a store alone that the user shares with other runs."""
        planning = planning_of(ctx, tool)
        if planning is None or (is_fork and not _has_own_plan(planning)):
            return None
        store = planning.resolve_store(ctx)
        return cls(store) if _class_of(store) in ("InMemoryPlanStore", _IN_RUN_STATE) else None

    @property
    def is_in_result(self) -> bool:
        """True if the plan is a capability's state, whose changes Pydantic AI puts into the call's result."""
        return _class_of(self.store) == _IN_RUN_STATE

    async def dump(self) -> list[object]:
        return [item.model_dump(mode="json") for item in await self.store.get_items()]

    async def restore(self, items: list[object]) -> None:
        plan_item = importlib.import_module(f"{_PACKAGE}.planning").PlanItem
        await self.store.set_items([plan_item.model_validate(item) for item in items])
