"""Replay recorded model replies, from a recording file or from a run's journal.

This package is internal. Import public names from `agentbook`.
"""
