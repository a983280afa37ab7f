"""`Book.map` and `Book.evaluate`: many runs of one agent, with their progress and results.

This package is internal. Import public names from `agentbook`.
"""
