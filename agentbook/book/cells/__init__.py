"""Runs whose code is a block in a notebook cell or a script.

This package is internal. Import public names from `agentbook`.
"""
