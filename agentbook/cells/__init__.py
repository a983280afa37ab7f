"""How a notebook cell or a script holds a run, in place of a worker.

This package is internal. Import public names from `agentbook`.
"""
