"""The serialized form of the variables and files in a run's state (internals/state.md).

This package is internal. The process of the Python tool imports it, so it imports only from `agentbook.base`.
"""
