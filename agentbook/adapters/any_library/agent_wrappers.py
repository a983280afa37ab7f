"""Write the code that runs a LangGraph graph or an agent of the Agents SDK, for the error that refuses such an object.

agentbook has no adapter for them, because it could not see the effects of a graph's own nodes. The user pastes this
code, and owns it. It wraps the tools in each call of the function, so that it still holds if the agent is built again.
"""

# pyright: basic, reportPrivateUsage=true

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from agentbook.adapters.any_library.advice import indented, variable_of
from agentbook.adapters.any_library.library_contexts import is_instance
from agentbook.adapters.any_library.offered_tools import is_journaled

_GRAPH = "langgraph.pregel.Pregel"
_SDK_AGENT = "agents.Agent"

_ABOUT_GRAPHS = (
    "Nodes and middleware run again in each replay. If one of them has an effect or calls a tool itself, move that "
    "call into a function that journaled_tools has wrapped."
)
_ABOUT_INNER_AGENTS = (
    "A tool that runs another agent, such as `task` of deepagents, counts as one call here. To record or approve that "
    "agent's calls, wrap the tools before you build the graph instead."
)
_ABOUT_INTERRUPTS = "This function cannot resume an interrupt(). To approve a call, use approve= of journaled_tools."
_ABOUT_STATE = "The graph's state has no `messages`, so the function takes the graph's input, and keeps no history."
_ABOUT_SDK_AGENTS = (
    "Hooks and guardrails run again in each replay. If an agent behind handoff() or as_tool() has tools, wrap those in "
    "the same way."
)
_LOOKUPS = "# Name the tools that change nothing in read_only, so that they may run again."


def wrapper_for(agent: object, variable: str | None) -> str | None:
    """Return the advice for a graph or an SDK agent in `variable`, which is looked up if None. Otherwise None."""
    is_graph = is_instance(agent, _GRAPH)
    if not (is_graph or is_instance(agent, _SDK_AGENT)):
        return None
    known = variable or variable_of(agent)
    variable = known or "agent"
    imports, function, remarks = _for_graph(agent, variable) if is_graph else _for_sdk(agent, variable)
    # With the variable's name, the magic that has failed works unchanged.
    name = f", name={variable!r}" if re.fullmatch(r"\w{1,64}", variable, re.ASCII) else ""
    code = [
        *imports,
        "from agentbook import FunctionAgent, journaled_tools",
        "",
        *function,
        "",
        f"durable_{variable} = FunctionAgent(ask_{variable}{name})",
    ]
    start = "Run" if known else "Assign it to `agent`, run"
    lead = f"{start} this code, and use `durable_{variable}` in its place:"
    return "\n".join([lead, indented(code), "", *remarks])


def _for_graph(graph: Any, variable: str) -> tuple[list[str], list[str], list[str]]:
    """Return the imports, the function and the remarks for a graph."""
    imports: list[str] = []
    body: list[str] = []
    remarks = [_ABOUT_GRAPHS]
    runnables: list[object] = []
    for path, node in _nodes_of(graph, variable):
        runnables.append(node)
        if is_instance(node, "langgraph.prebuilt.ToolNode"):
            runnables += node.tools_by_name.values()
            body += _wrapping_node(node, path)
    if body:
        body.insert(0, _LOOKUPS)
        remarks.append(_ABOUT_INNER_AGENTS)

    config = ""
    if graph.checkpointer:
        imports.append("from uuid import uuid4")
        body.append("config = {'configurable': {'thread_id': uuid4().hex}}  # a replay needs an empty thread")
        config = ", config"
        remarks.append(_ABOUT_INTERRUPTS)
    is_async = any(getattr(runnable, "func", True) is None for runnable in runnables)  # such as a tool of an MCP server
    define = "async def" if is_async else "def"
    invoke = f"await {variable}.ainvoke" if is_async else f"{variable}.invoke"
    if "messages" in graph.channels:
        imports.append("from langchain_core.messages import HumanMessage")
        parameters = "question, history"
        body.append(f"state = {invoke}({{'messages': [*history, HumanMessage(question)]}}{config})")
        body.append("history[:] = state['messages']")
        body.append("return state.get('structured_response') or history[-1].text")
    else:
        parameters = "state"
        body.append(f"return {invoke}(state{config})")
        remarks.append(_ABOUT_STATE)
    return imports, _function(f"{define} ask_{variable}({parameters}):", body), remarks


def _nodes_of(graph: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Yield the nodes of a graph and of its subgraphs, each after the expression that reaches it."""
    for name, node in graph.nodes.items():
        inner = f"{path}.nodes[{name!r}].bound"
        if is_instance(node.bound, _GRAPH):
            yield from _nodes_of(node.bound, inner)
        else:
            yield inner, node.bound


def _wrapping_node(node: Any, path: str) -> list[str]:
    tools = node.tools_by_name
    # A new wrapper would drop the options of the user's own. The tools that they have left out are their choice.
    if not tools or any(map(is_journaled, tools.values())):
        return []
    return [
        f"tools = {path}.tools_by_name",
        "tools.update({tool.name: tool for tool in journaled_tools(tools.values(), read_only=[])})",
    ]


def _for_sdk(first: Any, variable: str) -> tuple[list[str], list[str], list[str]]:
    """Return the imports, the function and the remarks for an agent of the Agents SDK."""
    agents = {variable: first}
    _add_handoffs(first, variable, agents)
    body: list[str] = []
    for path, agent in agents.items():
        body += _wrapping_sdk_tools(agent, path)
    if body:
        body.insert(0, _LOOKUPS)

    body.append("messages = [*history, {'role': 'user', 'content': question}]")
    if any(map(_uses_default_client, agents.values())):
        imports = ["from agents import MultiProvider, RunConfig, Runner", "from openai import AsyncOpenAI"]
        body.append("async with AsyncOpenAI() as client:  # the SDK's global client may belong to another event loop")
        body.append("    config = RunConfig(model_provider=MultiProvider(openai_client=client))")
        body.append(f"    result = await Runner.run({variable}, messages, run_config=config)")
    else:
        imports = ["from agents import Runner"]
        body.append(f"result = await Runner.run({variable}, messages)")
    body.append("history[:] = result.to_input_list()")
    body.append("return result.final_output")
    return imports, _function(f"async def ask_{variable}(question, history):", body), [_ABOUT_SDK_AGENTS]


def _add_handoffs(agent: Any, path: str, found: dict[str, Any]) -> None:
    """Add the agents that an agent can hand off to, by the expressions that reach them. Hand-offs may form a cycle."""
    for index, other in enumerate(agent.handoffs):
        if is_instance(other, _SDK_AGENT) and not any(other is known for known in found.values()):
            inner = variable_of(other) or f"{path}.handoffs[{index}]"
            found[inner] = other
            _add_handoffs(other, inner, found)


def _wrapping_sdk_tools(agent: Any, path: str) -> list[str]:
    # Only `@function_tool` sets ``__wrapped__``. A hosted tool or an agent takes no wrapper.
    names = [tool.name for tool in agent.tools if hasattr(tool, "__wrapped__") and not is_journaled(tool)]
    if not names:
        return []
    if len(names) == len(agent.tools):
        return [f"{path}.tools = journaled_tools({path}.tools, read_only=[])"]
    return [
        f"own = journaled_tools([tool for tool in {path}.tools if tool.name in {names}], read_only=[])",
        f"{path}.tools = own + [tool for tool in {path}.tools if tool.name not in {names}]",
    ]


def _uses_default_client(agent: Any) -> bool:
    """Return True if the SDK chooses an agent's model by a name that has no other provider's prefix."""
    model = agent.model or ""
    return isinstance(model, str) and "/" not in model.removeprefix("openai/")


def _function(header: str, body: list[str]) -> list[str]:
    return [header, *(f"    {line}" for line in body)]
