"""How a `book.run` block in a notebook or a script holds its run, in place of a worker.

This package is internal. Import public names from `agentbook`.
"""
