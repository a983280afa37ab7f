"""Agents that tests run in child processes, and the ledger in which they count what really started.

The OpenAI Agents SDK has the same import name. Where it is installed (``make soak NAME=libraries``), this package is
both.
"""

import pkgutil
from pathlib import Path

__path__ = pkgutil.extend_path(__path__, __name__)
for _sdk in (Path(folder, "__init__.py") for folder in __path__ if Path(folder, "handoffs").is_dir()):
    exec(compile(_sdk.read_text("utf-8"), _sdk, "exec"))
