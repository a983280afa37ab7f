"""The tool that executes a model's Python code in its run's kernel (internals/state.md, The Python tool).

    worker (tool.py, execution.py, kernel_pool.py, processes.py) → guard.py → kernel_main.py, shell.py

This package is internal. The child processes import it and must start quickly, so this file imports nothing.
"""
