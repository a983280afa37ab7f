"""What a caller sees while it waits for a run: reasons, and prompts for approvals and answers.

This package is internal. Import public names from `agentbook`.
"""
