"""The display and the graph of an agent's definition: its model, instructions, tools and sub-agents."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from typing import NamedTuple

from agentbook.durable.journal.records import Replay
from agentbook.views.graph.formats import Direction, Edge, Graph, Node
from agentbook.views.html import figure
from agentbook.views.untrusted_text import prose, sentence, visible

_SHORT_INSTRUCTIONS = 400


class ToolOutline(NamedTuple):
    """A tool's declaration. `key` is the template or function name of its effect key, and `agent` its sub-agent."""

    name: str
    replay: Replay
    key: str = ""
    description: str = ""
    agent: AgentOutline | None = None
    read_only: bool = False
    has_approval: bool = False
    uses_state: bool = False
    runs_code: bool = False

    @property
    def policy(self) -> str:
        if self.read_only and not self.uses_state:
            return "read-only"
        return self.replay

    @property
    def remarks(self) -> list[str]:
        remarks = {"uses state": self.uses_state, "runs code without a sandbox": self.runs_code}
        return [remark for remark, applies in remarks.items() if applies]


class AgentOutline(NamedTuple):
    name: str
    model: str
    instructions: str
    tools: Sequence[ToolOutline]


def render(agent: AgentOutline) -> str:
    """Render an agent as a self-contained HTML fragment."""
    shown = f'<div class="ab-head">{_heading(agent)}</div><div class="ab-outline">{_body(agent)}</div>'
    return figure(f"Agent {agent.name}", shown, "graph")


def _heading(agent: AgentOutline) -> str:
    return f'<b>{escape(agent.name)}</b> <span class="ab-quiet">{escape(visible(agent.model))}</span>'


def _body(agent: AgentOutline) -> str:
    instructions = ""
    if agent.instructions:
        instructions = f"<p>{escape(prose(agent.instructions.strip()))}</p>"
    if len(agent.instructions) > _SHORT_INSTRUCTIONS:
        instructions = f"<details><summary>{escape(_gist(agent.instructions, 100))}</summary>{instructions}</details>"
    if not agent.tools:
        return f'{instructions}<span class="ab-quiet">No declared tools.</span>'
    tools = "".join(f"<li>{_tool(tool)}</li>" for tool in agent.tools)
    return f"{instructions}<ul>{tools}</ul>"


def _tool(tool: ToolOutline) -> str:
    name = f"<code>{escape(visible(tool.name))}</code>"
    description = f'<div class="ab-quiet">{escape(_gist(tool.description, 200))}</div>'
    if tool.agent is not None:
        return f"{name} sub-agent {_heading(tool.agent)}{description}{_body(tool.agent)}"
    policy = '<span class="ab-unsafe">unsafe</span>' if tool.replay == "unsafe" else tool.policy
    policy = " · ".join([policy, *tool.remarks])
    if tool.key:
        policy += f" effect key <code>{escape(visible(tool.key))}</code>"
    if tool.has_approval:
        policy += " with an approval rule"
    return f"{name} {policy}{description}"


def _gist(text: str, limit: int) -> str:
    first_paragraph = " ".join(text.strip().partition("\n\n")[0].split())
    if not first_paragraph:
        return ""
    return sentence(first_paragraph, limit)


def draw(agent: AgentOutline, direction: Direction) -> Graph:
    """Return the tree of an agent's tools and sub-agents."""
    graph = Graph(direction)
    _add_agent(graph, agent, agent.name)
    return graph


def _add_agent(graph: Graph, agent: AgentOutline, title: str) -> None:
    source = f"n{len(graph.nodes)}"
    instructions = _gist(agent.instructions, 60)
    lines = [title, visible(agent.model)]
    if instructions:
        lines.append(f"“{instructions}”")
    graph.nodes.append(Node(source, tuple(filter(None, lines)), tone="input"))
    for tool in agent.tools:
        target = f"n{len(graph.nodes)}"
        graph.edges.append(Edge(source, target))
        if tool.agent is not None:
            _add_agent(graph, tool.agent, f"{tool.name}: {tool.agent.name}")
            continue
        lines = [visible(tool.name), tool.policy, *tool.remarks]
        if tool.key:
            lines.append(f"key: {visible(tool.key)}")
        graph.nodes.append(Node(target, tuple(lines), unsafe=tool.replay == "unsafe"))
