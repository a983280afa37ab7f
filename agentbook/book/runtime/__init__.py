"""What an open book runs on: its loops, connection, engine and worker, its front end, and the code it executes.

This package is internal. Import public names from `agentbook`.
"""
