"""Adapters that make the agents of other libraries durable. `api` is the interface on which they are built.

This package is internal. Import public names from `agentbook`.
"""
