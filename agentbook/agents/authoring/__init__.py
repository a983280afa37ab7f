"""The declarations that users write: tools, agents, handlers and workflows.

This package is internal. Import public names from `agentbook`.
"""

from __future__ import annotations

from agentbook.agents.authoring.agents import Agent, BaseAgent, SubAgent, sub_agent
from agentbook.agents.authoring.reloading import follow_autoreload
from agentbook.agents.authoring.runnables import Runnable
from agentbook.agents.authoring.tools import Tool, tool
from agentbook.agents.authoring.workflows import Handler, WorkflowFunction, handler, workflow

__all__ = [
    "Agent",
    "BaseAgent",
    "Handler",
    "Runnable",
    "SubAgent",
    "Tool",
    "WorkflowFunction",
    "handler",
    "sub_agent",
    "tool",
    "workflow",
]

follow_autoreload()  # here, because a notebook may import definitions long before it opens a book
