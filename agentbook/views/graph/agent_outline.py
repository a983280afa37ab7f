"""The display and the graph of an agent's definition: its model, instructions, tools and sub-agents."""

from __future__ import annotations

from html import escape

from agentbook.agents.authoring.agents import BaseAgent, SubAgent
from agentbook.agents.authoring.tools import Tool
from agentbook.durable.calls.tool_call_types import function_name
from agentbook.views.graph.formats import Direction, Edge, Graph, Node
from agentbook.views.html import figure
from agentbook.views.untrusted_text import prose, sentence, visible

_SHORT_INSTRUCTIONS = 400


def render(agent: BaseAgent) -> str:
    """Render an agent as a self-contained HTML fragment."""
    shown = f'<div class="ab-head">{_heading(agent)}</div><div class="ab-outline">{_body(agent)}</div>'
    return figure(f"Agent {agent.name}", shown, "graph")


def _heading(agent: BaseAgent) -> str:
    return f'<b>{escape(agent.name)}</b> <span class="ab-quiet">{escape(visible(agent.model_name))}</span>'


def _body(agent: BaseAgent) -> str:
    text = agent.fixed_instructions()
    instructions = f"<p>{escape(prose(text.strip()))}</p>" if text else ""
    if len(text) > _SHORT_INSTRUCTIONS:
        instructions = f"<details><summary>{escape(_gist(text, 100))}</summary>{instructions}</details>"
    if not agent.replays:
        return f'{instructions}<span class="ab-quiet">No declared tools.</span>'
    tools = "".join(f"<li>{_tool(agent, name)}</li>" for name in agent.replays)
    return f"{instructions}<ul>{tools}</ul>"


def _tool(agent: BaseAgent, name: str) -> str:
    tool = agent.toolbox.get(name)  # None for a tool of another library
    heading = f"<code>{escape(visible(name))}</code>"
    description = f'<div class="ab-quiet">{escape(_gist(tool.description if tool else "", 200))}</div>'
    if isinstance(tool, SubAgent):
        return f"{heading} sub-agent {_heading(tool.agent)}{description}{_body(tool.agent)}"
    replay, *remarks = _declarations(agent, name)
    if replay == "unsafe":
        replay = '<span class="ab-unsafe">unsafe</span>'
    policy = " · ".join([replay, *remarks])
    key = _effect_key(tool)
    if key:
        policy += f" effect key <code>{escape(key)}</code>"
    if tool is not None and tool.policy.approve:
        policy += " with an approval rule"
    return f"{heading} {policy}{description}"


def _declarations(agent: BaseAgent, name: str) -> list[str]:
    """Return how a tool is replayed, followed by what else it declares."""
    tool = agent.toolbox.get(name)
    if tool is None:
        return [agent.replays[name]]
    is_read = tool.policy.read_only and not tool.policy.state
    declarations = ["read-only" if is_read else agent.replays[name]]
    if tool.policy.state:
        declarations.append("uses state")
    if tool.runs_code:
        declarations.append("runs code without a sandbox")
    return declarations


def _effect_key(tool: Tool[..., object] | None) -> str:
    """Return the template or the function's name of a tool's ``once=``, or "" if it has none."""
    if tool is None or not tool.policy.once:
        return ""
    once = tool.policy.once
    return visible(f"{function_name(once)}(…)" if callable(once) else once)


def _gist(text: str, limit: int) -> str:
    first_paragraph = " ".join(text.strip().partition("\n\n")[0].split())
    if not first_paragraph:
        return ""
    return sentence(first_paragraph, limit)


def draw(agent: BaseAgent, direction: Direction) -> Graph:
    """Return the tree of an agent's tools and sub-agents."""
    graph = Graph(direction)
    _add_agent(graph, agent, agent.name)
    return graph


def _add_agent(graph: Graph, agent: BaseAgent, title: str) -> None:
    source = f"n{len(graph.nodes)}"
    instructions = _gist(agent.fixed_instructions(), 60)
    lines = [title, visible(agent.model_name)]
    if instructions:
        lines.append(f"“{instructions}”")
    graph.nodes.append(Node(source, tuple(filter(None, lines)), tone="input"))
    for name, replay in agent.replays.items():
        target = f"n{len(graph.nodes)}"
        graph.edges.append(Edge(source, target))
        tool = agent.toolbox.get(name)
        if isinstance(tool, SubAgent):
            _add_agent(graph, tool.agent, f"{name}: {tool.agent.name}")
            continue
        lines = [visible(name), *_declarations(agent, name)]
        key = _effect_key(tool)
        if key:
            lines.append(f"key: {key}")
        graph.nodes.append(Node(target, tuple(lines), unsafe=replay == "unsafe"))
