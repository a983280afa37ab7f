"""The durations that tests use instead of guessing how fast a machine is (CONTRIBUTING.md, Time in tests)."""

import os

DEADLINE = int(os.environ.get("PYTEST_TIMEOUT") or 0) or 600
"""Seconds after which a wait counts as a hang.

It equals the time limit of every test, so a wait that expires fails its test even if nothing checks its result.
pytest can interrupt only the main thread. Pass this to a wait that may run in another thread or process.
"""

BROWSER_DEADLINE_MS = DEADLINE * 1000 // 2
"""Milliseconds for a wait of Playwright. It raises before the test's limit, because its error says what was missing."""

NEVER = 3600
"""Seconds for a timer that must not fire. A test that depends on such a timer reaches `DEADLINE` first, and fails."""
