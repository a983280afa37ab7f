"""Use the tools of an MCP server in an agent.

This package is internal. Import public names from `agentbook`.
"""

from __future__ import annotations

from agentbook.agents.mcp.tools import MCPTool, mcp_tools

__all__ = ["MCPTool", "mcp_tools"]
