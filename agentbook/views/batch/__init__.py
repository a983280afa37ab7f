"""The card of a batch or an evaluation, and the rows that it shows.

This package is internal. Import public names from `agentbook`.
"""
