"""Lets workers in any language execute turns over HTTP.

This package is internal. Import public names from `agentbook`.
"""
