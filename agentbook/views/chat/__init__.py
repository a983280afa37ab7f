"""The card's Chat tab.

This package is internal. Import public names from `agentbook`.
"""
