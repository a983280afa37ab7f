"""Shortens the start of the Python processes of a test run. tests/conftest.py puts this folder on their path."""

import gc

# With the default of 700, a tenth of a process's time is spent on scanning the modules that it imports.
gc.set_threshold(10_000)
