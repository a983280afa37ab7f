"""`Core`: the internal state of a `Book`, which its commands and views take instead of the public handle."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING

from agentbook.book.runtime.definitions import Definitions
from agentbook.book.runtime.services import Runtime

if TYPE_CHECKING:
    from agentbook.agents.hooks import HookRunner


@dataclass(eq=False, repr=False, kw_only=True)
class Core(Runtime):
    """A book's runtime, and the code that it executes. Neither is part of the public API."""

    def __post_init__(self) -> None:
        self.definitions = Definitions(self)
        self.hooks: dict[str, HookRunner] = {}
        self.keeping = asyncio.Lock()  # two approvals that are answered at once must not keep the same result
