"""How agents, tools and workflows are declared, and the worker that executes them.

This package is internal. Import public names from `agentbook`.
"""
