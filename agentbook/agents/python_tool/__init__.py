"""The tool that executes a model's Python code on a run's state (how-to/variables-and-files.md).

    worker (tool.py, processes.py) → guard.py → interpreter.py

This package is internal. The child processes import it and must start quickly, so this file imports nothing.
"""
