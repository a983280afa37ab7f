"""Calls that are identified by their position in a turn: an agent's model requests and tool calls.

This package is internal. Import public names from `agentbook`.
"""
