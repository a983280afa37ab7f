"""The output of tools: what they print and log is kept by their run, instead of appearing in whichever cell ran last.

The standard streams are replaced for it while the extension is loaded (notebook/README.md, Kernel).
"""

from __future__ import annotations

import logging
import sys
from collections import deque
from collections.abc import Iterable
from typing import TextIO, cast

from agentbook.authoring.tools import running_call
from agentbook.book.loop_thread import on_our_loops
from agentbook.notices import is_notice

_KEPT = 200

NO_RUN = ""
"""Where the words are kept that no tool said: a model's, or what agentbook logs."""

_kept: dict[str, deque[str]] = {}


class Router:
    """A standard stream that keeps apart what is said off the cells."""

    def __init__(self, stream: TextIO) -> None:
        self.stream = stream

    def write(self, text: str) -> int:
        call = running_call.get()
        if (call is None and not on_our_loops()) or is_notice(text):
            return self.stream.write(text)
        _kept.setdefault(call.run if call else NO_RUN, deque(maxlen=_KEPT)).append(text)
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> object:
        return getattr(self.stream, name)


def printed(run: str = NO_RUN) -> str:
    """What the tools of a run have printed and logged in this kernel, the newest lines."""
    return "".join(_kept.get(run, ()))


def capture() -> None:
    for name in ("stdout", "stderr"):
        stream: TextIO = getattr(sys, name)
        if not isinstance(stream, Router):
            _replace(name, stream, cast("TextIO", Router(stream)))


def release() -> None:
    for name in ("stdout", "stderr"):
        router: object = getattr(sys, name)
        if isinstance(router, Router):
            _replace(name, cast("TextIO", router), router.stream)


def _replace(name: str, old: TextIO, new: TextIO) -> None:
    setattr(sys, name, new)
    # A logging handler keeps the stream that it was made with.
    for logger in (logging.root, *logging.root.manager.loggerDict.values()):
        for handler in logger.handlers if isinstance(logger, logging.Logger) else ():
            if isinstance(handler, logging.StreamHandler):
                kept = cast("logging.StreamHandler[TextIO]", handler)
                if kept.stream is old:
                    kept.setStream(new)
