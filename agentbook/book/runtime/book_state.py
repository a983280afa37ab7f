"""`Core`: the internal state of a `Book`, for the modules that implement its methods."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Coroutine
from typing import Any

from agentbook.agents.worker.forks import ForkChange
from agentbook.base.settings import Settings
from agentbook.book.runtime.definitions import Definitions
from agentbook.book.runtime.services import Runtime
from agentbook.durable.calls.named.other_runs import Wait


class Core(Runtime):
    """A book's runtime, and the code that it executes. Neither is part of the public API."""

    definitions: Definitions


class BookBase(ABC):
    """What the modules that implement the methods of `Book` know of it."""

    settings: Settings
    core: Core
    last_run: str | None = None

    @abstractmethod
    def _wait_for_run(
        self, run: str, wait: Wait, *, inputs: str = "", blocking: bool = False
    ) -> Coroutine[Any, Any, object]:
        """Return a coroutine that awaits another run or a batch, in a step of the calling run if there is one.

        Args:
            inputs: as for `recorded_wait`.
            blocking: True if the caller blocks its thread while another loop runs the coroutine.
        """

    @abstractmethod
    def _start_fork(self, original: object, change: ForkChange, *, elsewhere: bool) -> tuple[str, bool]: ...
