"""Shortens the start of the Python processes of a test run. tests/conftest.py puts this folder on their path."""

import gc
import sys

# With the default of 700, a tenth of a process's time is spent on scanning the modules that it imports.
gc.set_threshold(10_000)

# JupyterLab installs this parser of IRIs, and jsonschema imports it if it is there. It compiles its grammar for more
# than a second in each process that reads a notebook. Without it, jsonschema does not validate the format "iri".
sys.modules["rfc3987_syntax"] = None
