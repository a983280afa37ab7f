"""Sending a recorded model request again, and counting the model's decisions.

This package is internal. Import public names from `agentbook`.
"""
