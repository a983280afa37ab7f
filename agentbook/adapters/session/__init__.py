"""The parts of an `AgentSession` (internals/adapters.md, A session).

This package is internal. Adapters import from `agentbook.adapters.api`.
"""
