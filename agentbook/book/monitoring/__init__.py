"""The health of a book: metrics, diagnosis and the audit of its journals.

This package is internal. Import public names from `agentbook`.
"""
