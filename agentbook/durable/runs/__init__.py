"""The run state machine: pure transitions, the effects of a saved snapshot, and the messages that drive them.

This package is internal. Import public names from `agentbook`.
"""
