"""The connection to NATS, and the streams of a book.

This package is internal. Import public names from `agentbook`.
"""
