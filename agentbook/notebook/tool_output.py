"""Captures prints, logs, displays and plots, so that they stay with their call instead of appearing in the latest cell.

The standard streams, IPython's formatter and pyplot's registry are wrapped while the extension is loaded.
"""

# pyright: basic

from __future__ import annotations

import logging
import sys
from collections import OrderedDict, deque
from collections.abc import Iterable
from functools import partial
from typing import Any, TextIO

from wrapt import register_post_import_hook

from agentbook.base.notices import writing_notice
from agentbook.book.runtime.loop_thread import on_our_loops
from agentbook.durable.calls.call_output import CallOutput
from agentbook.durable.calls.debugging import is_prompting

_MAX_WRITES = 200

_FIGURE_REGISTRY = "matplotlib._pylab_helpers"

_outside_calls: deque[str] = deque(maxlen=_MAX_WRITES)


class Router:
    """A standard stream that diverts the output of calls and of agentbook's loops."""

    def __init__(self, stream: TextIO) -> None:
        self.stream = stream

    def write(self, text: str) -> int:
        output = CallOutput.current()
        if writing_notice.get() or is_prompting() or (output is None and not on_our_loops()):
            return self.stream.write(text)
        if output is None:
            _outside_calls.append(text)
            return len(text)
        output.write(text)
        return self.stream.write(text) if output.is_shown else len(text)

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
    output = CallOutput.current()
    if output is None or is_prompting():
        return original(value, *args, **options)

    from agentbook.models.messages import Image

    def picture_or_text(value: object) -> object:
        bundle = original(value, include=["image/png", "image/jpeg", "text/markdown", "text/plain"])[0]
        picture = bundle.get("image/png") or bundle.get("image/jpeg")
        if picture:
            if isinstance(picture, str):
                return Image(url=f"data:image/png;base64,{picture.strip()}")
            return picture
        return bundle.get("text/markdown") or bundle.get("text/plain", "")

    output.add(value, picture_or_text)
    if output.is_shown:
        return original(value, *args, **options)
    return {}, {}


class _FiguresByCall:
    """Replaces pyplot's global registry of open figures, so that each call has its own.

    Otherwise a cell that ends would display and close the figures of running calls, and ``plt.plot`` would draw on the
    figure that any call or cell had created last.
    """

    def __init__(self, of_cells: OrderedDict[int, Any]) -> None:
        self._of_cells = of_cells
        self._of_calls: dict[CallOutput, OrderedDict[int, Any]] = {}

    def __get__(self, *_: object) -> OrderedDict[int, Any]:
        output = CallOutput.current()
        if output is None:
            return self._of_cells
        if output not in self._of_calls:
            self._of_calls[output] = OrderedDict()
            output.on_end.append(partial(self._display_open_figures, output))
        return self._of_calls[output]

    def _display_open_figures(self, output: CallOutput) -> None:
        for manager in self._of_calls.pop(output).values():
            figure = manager.canvas.figure
            shown = [figure, *figure.axes]
            if not any(map(output.has_displayed, shown)):
                output.add(figure)
            # A layout shifts slightly whenever it is drawn. If the call returns the figure, the pictures must be equal.
            figure.set_layout_engine("none")
            manager.destroy()


def _separate_figures(helpers: Any) -> None:
    registry = vars(helpers.Gcf)["figs"]
    if not isinstance(registry, _FiguresByCall):  # each reload of the extension adds an import hook
        helpers.Gcf.figs = _FiguresByCall(registry)


def capture(shell: Any) -> None:
    shell.display_formatter.format = partial(_format, shell.display_formatter.format)
    for name in ("stdout", "stderr"):
        stream: TextIO = getattr(sys, name)
        if not isinstance(stream, Router):
            _replace(name, stream, Router(stream))
    register_post_import_hook(_separate_figures, _FIGURE_REGISTRY)


def release(shell: Any) -> None:
    vars(shell.display_formatter).pop("format", None)
    if _FIGURE_REGISTRY in sys.modules:
        registry = sys.modules[_FIGURE_REGISTRY].Gcf
        of_cells = registry.figs
        registry.figs = of_cells
    for name in ("stdout", "stderr"):
        router: object = getattr(sys, name)
        if isinstance(router, Router):
            _replace(name, router, router.stream)


def _replace(name: str, old: object, new: Any) -> None:
    setattr(sys, name, new)
    # A logging handler keeps a reference to its original stream.
    for logger in (logging.root, *logging.root.manager.loggerDict.values()):
        if not isinstance(logger, logging.Logger):
            continue
        for handler in logger.handlers:
            if isinstance(handler, logging.StreamHandler) and handler.stream is old:
                handler.setStream(new)
