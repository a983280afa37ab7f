"""Calls that survive a crash: steps, waits, sagas and the tool calls of a turn (internals/calls.md).

This package is internal. Import public names from `agentbook`.
"""
