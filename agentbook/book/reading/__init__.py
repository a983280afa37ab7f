"""Reading a run: its outcome, its events, its export, and why it is not advancing.

This package is internal. Import public names from `agentbook`.
"""
