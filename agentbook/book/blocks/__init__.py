"""The user's side of a `book.run` block: its context, its sagas and its display. `agentbook.blocks` holds its run.

This package is internal. Import public names from `agentbook`.
"""
