"""Shortens the start of the Python processes of a test run. tests/conftest.py puts this folder on their path."""

import dataclasses
import gc
import hashlib
import marshal
import sys
from contextlib import suppress
from pathlib import Path

# With the default of 700, a tenth of a process's time is spent on scanning the modules that it imports.
gc.set_threshold(10_000)

_CACHE = Path(__file__).absolute().parent / "__pycache__" / f"dataclasses-{sys.hexversion:x}"


def _exec_cached(source, *namespaces):
    """Execute the methods of a dataclass. No .pyc has them, and compiling them takes a sixth of a kernel's imports."""
    file = _CACHE / hashlib.sha256(source.encode()).hexdigest()
    try:
        code = marshal.loads(file.read_bytes())
    except (OSError, EOFError, ValueError):  # it is missing, or another process is writing it
        code = compile(source, "<string>", "exec", dont_inherit=True)
        with suppress(OSError):  # a test may run as another user
            _CACHE.mkdir(parents=True, exist_ok=True)
            file.write_bytes(marshal.dumps(code))
    exec(code, *namespaces)


dataclasses.exec = _exec_cached
