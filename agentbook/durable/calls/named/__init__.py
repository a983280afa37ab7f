"""Calls that are identified by name and arguments: steps, questions, sleeps and sagas.

This package is internal. Import public names from `agentbook`.
"""
