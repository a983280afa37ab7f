"""The card's Timeline tab, with its slider.

This package is internal. Import public names from `agentbook`.
"""
