"""Durable execution: the journal, the calls that it records, and the lifecycle of runs.

This package is internal. Import public names from `agentbook`.
"""
