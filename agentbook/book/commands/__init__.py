"""The commands that change a run, shared by the handle, the magics, the CLI and the gateway.

This package is internal. Import public names from `agentbook`.
"""
