"""The two durations that tests use instead of guessing how fast a machine is (CONTRIBUTING.md, Time in tests)."""

DEADLINE = 120
"""Seconds after which a wait counts as a hang. It equals pytest's `timeout`, so a wait that expires fails its test.

pytest can interrupt only the main thread. Pass this to a wait that may run in another thread or process.
In a test with a larger limit, an expired wait does not fail by itself, so assert its result.
"""

NEVER = 3600
"""Seconds for a timer that must not fire. A test that depends on such a timer reaches `DEADLINE` first, and fails."""
