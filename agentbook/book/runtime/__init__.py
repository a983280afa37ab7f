"""What an open book runs on: its loops, connection, engine and worker, and the code that it executes.

This package is internal. Import public names from `agentbook`.
"""
