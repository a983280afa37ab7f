"""Answers the calls of a run from earlier runs.

This package is internal. Import public names from `agentbook`.
"""
