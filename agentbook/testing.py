"""Helpers for testing your agents: replay tests, and pytest fixtures with a real server and audited journals.

Add ``pytest_plugins = ["agentbook.testing"]`` to your ``conftest.py``. To run a folder of notebooks without API keys,
use ``pytest -p agentbook.testing --agentbook --nbval FOLDER`` (docs/how-to/test.md).
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from os import PathLike
from pathlib import Path

from agentbook.agents.authoring import Runnable
from agentbook.base.ids import listed_names
from agentbook.base.wrappers import ForeignAgent, wrap_foreign
from agentbook.book import LoadedRun, Run, load
from agentbook.book.monitoring.audit import audit
from agentbook.book.run import as_loaded
from agentbook.book.runtime.loop_thread import call_on_user_loop
from agentbook.recordings.replayer import differences
from agentbook.reuse import unwrapped

__all__ = ["assert_replays", "audit"]

# pytest loads the fixtures from there, so that this module can be imported without it.
pytest_plugins = ["agentbook.crashlab.pytest_plugin"]


def assert_replays(
    run: str | PathLike[str] | Run | LoadedRun,
    what: Runnable | ForeignAgent,
    *,
    strict: bool = True,
    allow_hosts: Iterable[str] = (),
) -> None:
    """Assert that the current code deterministically replays a recorded run.

    Every turn is replayed against its journal. No model or tool is called and no server is needed, so the test takes
    milliseconds and works without API keys or a network.

    Args:
        run: A run, or the path of a file written by `Run.export`.
        what: The current version of the run's agent, workflow or handler.
        strict: If False, instructions, tool descriptions and messages may differ. Only the calls, their order and the
            outcome must match, which is enough for this code to resume the run.
        allow_hosts: The hosts to which a `FunctionAgent` may send a write that no tool wraps, such as a token request.
            Any other such request is refused. A `Run` also has the hosts of `Book.allow_host`.

    Raises:
        AssertionError: The replay diverged. The message gives the turn, and the first call or field that differs.
        ConfigError: The run belongs to a different agent, or a host is invalid.

    Example:
        >>> def test_order_42():
        ...     assert_replays("order-42.jsonl", agent)
    """
    what = wrap_foreign(what)
    if not isinstance(run, Run | LoadedRun):
        run = load(Path(run))
    hosts = set(map(unwrapped.check_host, listed_names("allow_hosts", allow_hosts, accepts_one=True)))
    if isinstance(run, Run):
        hosts |= run.book.core.call(unwrapped.allowed_hosts)
    recorded = as_loaded(run)
    drifts = call_on_user_loop(partial(differences, recorded, what, hosts, strict=strict))
    if drifts:  # not `assert`, to which pytest would add its own introspection
        raise AssertionError(
            f"Replay of run {recorded.id} diverged with the current {what.name}.\n" + "\n".join(drifts)
        )
