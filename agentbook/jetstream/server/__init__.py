"""The embedded NATS server and its supervisor.

This package is internal. Import public names from `agentbook`.
"""
