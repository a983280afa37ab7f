"""Captures prints, logs, displays and plots, so that they stay with their call instead of appearing in the latest cell.

The standard streams and IPython's formatter are wrapped while the extension is loaded.
"""

# pyright: basic

from __future__ import annotations

import logging
import sys
from collections import deque
from collections.abc import Iterable
from functools import partial
from typing import Any, TextIO, cast

from agentbook.book.loop_thread import on_our_loops
from agentbook.durable.call_output import CallOutput
from agentbook.models.messages import Image
from agentbook.notices import is_notice

_MAX_WRITES = 200

_FIGURE_HOOK = f"{__name__}:_on_figure"

_outside_calls: deque[str] = deque(maxlen=_MAX_WRITES)


class Router:
    """A standard stream that diverts the output of calls and of agentbook's loops."""

    def __init__(self, stream: TextIO) -> None:
        self.stream = stream

    def write(self, text: str) -> int:
        output = CallOutput.current()
        if is_notice(text) or (output is None and not on_our_loops()):
            return self.stream.write(text)
        if output is None:
            _outside_calls.append(text)
            return len(text)
        output.write(text)
        return self.stream.write(text) if output.in_cell else len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> object:
        return getattr(self.stream, name)


def printed() -> str:
    """Return the latest output from outside any tool or step: that of models, and agentbook's own logs."""
    return "".join(_outside_calls)


def _format(original: Any, value: object, *args: Any, **options: Any) -> object:
    """Divert an object that a call passes to ``display``. IPython publishes nothing for an empty bundle."""
    if (output := CallOutput.current()) is None:
        return original(value, *args, **options)

    def picture_or_text(value: object) -> object:
        bundle = original(value, include=["image/png", "image/jpeg", "text/markdown", "text/plain"])[0]
        if picture := bundle.get("image/png") or bundle.get("image/jpeg"):
            return Image(url=f"data:image/png;base64,{picture.strip()}") if isinstance(picture, str) else picture
        return bundle.get("text/markdown") or bundle.get("text/plain", "")

    output.add(value, picture_or_text)
    return original(value, *args, **options) if output.in_cell else ({}, {})


def _watch_figures(output: CallOutput) -> None:
    """Arrange that the figures which a call leaves open are displayed when it ends, as those of a cell are."""
    if hasattr(matplotlib := sys.modules.get("matplotlib"), "rcParams"):
        # Only a hook can tell whose figure it is, because calls run concurrently. A style may have removed the hook.
        if _FIGURE_HOOK not in (hooks := cast("Any", matplotlib).rcParams.get("figure.hooks", [_FIGURE_HOOK])):
            cast("Any", matplotlib).rcParams["figure.hooks"] = [*hooks, _FIGURE_HOOK]
    else:
        output.on_end.append(partial(_take_first_figures, output))


def _on_figure(figure: Any) -> None:
    figure.agentbook_output = output = CallOutput.current()
    if output is not None:
        output.on_end.append(partial(_take_figure, output, figure))


def _take_first_figures(output: CallOutput) -> None:
    """Take the figures of a call that imported matplotlib itself, before the hook could be installed."""
    helpers = sys.modules.get("matplotlib._pylab_helpers")
    for manager in helpers.Gcf.get_all_fig_managers() if hasattr(helpers, "Gcf") and helpers else ():
        if not hasattr(manager.canvas.figure, "agentbook_output"):
            _take_figure(output, manager.canvas.figure)


def _take_figure(output: CallOutput, figure: Any) -> None:
    if figure.canvas.manager in sys.modules["matplotlib._pylab_helpers"].Gcf.get_all_fig_managers():
        output.add(figure)
        sys.modules["matplotlib.pyplot"].close(figure)


def capture(shell: Any) -> None:
    shell.display_formatter.format = partial(_format, shell.display_formatter.format)
    CallOutput.on_start[:] = [_watch_figures]
    for name in ("stdout", "stderr"):
        stream: TextIO = getattr(sys, name)
        if not isinstance(stream, Router):
            _replace(name, stream, Router(stream))


def release(shell: Any) -> None:
    vars(shell.display_formatter).pop("format", None)
    CallOutput.on_start.clear()
    for name in ("stdout", "stderr"):
        router: object = getattr(sys, name)
        if isinstance(router, Router):
            _replace(name, router, router.stream)


def _replace(name: str, old: object, new: Any) -> None:
    setattr(sys, name, new)
    # A logging handler keeps a reference to its original stream.
    for logger in (logging.root, *logging.root.manager.loggerDict.values()):
        for handler in logger.handlers if isinstance(logger, logging.Logger) else ():
            if isinstance(handler, logging.StreamHandler) and handler.stream is old:
                handler.setStream(new)
