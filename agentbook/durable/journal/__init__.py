"""The journal (write-ahead log): its records, its single writer, and the rules for replay (internals/journal.md).

This package is internal. Import public names from `agentbook`.
"""
