"""The server side of live views, shared by the notebook and the gateway's page.

This package is internal. Import public names from `agentbook`.
"""
