"""What makes ordinary asyncio code replayable: its tasks, its timers and the order of its results.

This package is internal. Import public names from `agentbook`.
"""
