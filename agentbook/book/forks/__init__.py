"""Creates forks of a run, and compares runs. The worker executes them.

This package is internal. Import public names from `agentbook`.
"""
