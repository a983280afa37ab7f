"""The history of a run: its journal read as a tree of calls. Every reader uses it, except for replay and the audit.

This package is internal. Import public names from `agentbook`.
"""
