"""The book as a dataset: one pass over all journals, and the table of their calls.

This package is internal. Import public names from `agentbook`.
"""
