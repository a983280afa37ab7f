"""The notebook cell or the terminal that a caller keeps busy, and a prompt there that can be withdrawn.

`input()` itself cannot be used: it would keep blocking after the answer has come from elsewhere, and would take the
line that is meant for the next prompt.
"""

# pyright: basic

from __future__ import annotations

import asyncio
import builtins
import os
import sys
import threading
import uuid
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from contextvars import Context, copy_context
from typing import Any
from weakref import WeakValueDictionary

from agentbook.base import system
from agentbook.base.notices import print_notice
from agentbook.base.optional_libraries import ipython_shell, loaded_class
from agentbook.base.private_names import require_private_names

_POLL_SECONDS = 0.05

END_OF_INPUT = "\x04"

keyboard = threading.Lock()
"""Held by the one prompt that may be open."""

_withdrawn: set[str] = set()
"""The ids of a kernel's unanswered input requests. The protocol cannot remove their boxes."""

widgets: WeakValueDictionary[str, Any] = WeakValueDictionary()
"""The live widgets by key. During a prompt, their messages also arrive as input replies (widgets/prompts.js)."""


@asynccontextmanager
async def one_prompt_at_a_time() -> AsyncGenerator[None]:
    while not keyboard.acquire(blocking=False):  # noqa: ASYNC110 - each book has its own event loop
        await asyncio.sleep(_POLL_SECONDS)
    try:
        yield
    finally:
        keyboard.release()


def front_end_of_caller() -> Terminal | KernelCell:
    return KernelCell() if system.is_kernel() else Terminal()


class Terminal:
    """The standard streams of a script."""

    def __init__(self) -> None:
        self.context = copy_context()
        # If the caller is another thread, the main thread may be reading the keyboard.
        self._is_main = threading.current_thread() is threading.main_thread()

    @property
    def can_prompt(self) -> bool:
        return self._is_main and system.has_keyboard()

    def show(self, text: str) -> None:
        """Print beside the prompt. `notify` might write to a log file instead."""
        print_notice(text)

    async def read_line(self, prompt: str) -> str:
        """Show a prompt, and return the user's line. Raises `EOFError` if none can come."""
        system.discard_typed()  # what was typed before the prompt is no decision about it
        print_notice(prompt)
        line = ""
        try:
            while not line.endswith("\n"):
                await asyncio.sleep(_POLL_SECONDS)
                line += system.read_typed()
        except (asyncio.CancelledError, EOFError):
            print_notice("\n")
            raise
        return line


class KernelCell:
    """The cell that a kernel is executing. The kernel attributes output to it within `context`.

    Attributes:
        request: the front end's ``execute_request``.
        has_asked: set once `show` has displayed a question.
    """

    def __init__(self) -> None:
        self.context = copy_context()
        self.shell = ipython_shell()
        self._kernel = self.shell.kernel
        self._number = self.shell.execution_count
        self.request = self._kernel.get_parent("shell")
        if isinstance(self._kernel, loaded_class("ipykernel.kernelbase", "Kernel")):
            require_private_names("ipykernel", self._kernel, "_parent_ident")  # or no cell would count as interactive
        self._client = getattr(self._kernel, "_parent_ident", {}).get("shell")
        self._display_ids: list[str] = []
        self.has_asked = asyncio.Event()

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop on which cells await."""
        return self._kernel.io_loop.asyncio_loop

    @property
    def is_kernel_busy(self) -> bool:
        # The kernel replaces `input` for the duration of a cell.
        return builtins.input == self._kernel.raw_input

    @property
    def is_running(self) -> bool:
        return self.is_kernel_busy and self.shell.execution_count == self._number

    @property
    def is_latest_request(self) -> bool:
        """Like `is_running`, for a program that sends only cells and does not let the kernel number them."""
        latest = Context().run(self._kernel.get_parent, "shell")
        return self.is_kernel_busy and latest.get("msg_id") == self.request.get("msg_id")

    @property
    def allows_input(self) -> bool:
        """False if a program executes the notebook."""
        return bool(self.request.get("content", {}).get("allow_stdin") and self._client)

    @property
    def can_prompt(self) -> bool:
        return self.allows_input and self.is_running

    def show(self, text: str) -> None:
        """Display a text beside the prompt. Printed text could not be erased."""
        self._display_ids.append(uuid.uuid4().hex)
        self.shell.display_pub.publish({"text/plain": text}, transient={"display_id": self._display_ids[-1]})
        self.has_asked.set()

    def erase(self, *, closes_box: bool) -> None:
        """Empty the outputs of `show`. With `closes_box`, a live view closes the input box (widgets/prompts.js)."""
        empty = {"text/plain": "", "text/html": '<span class="agentbook-withdrawn"></span>' if closes_box else " "}
        while self._display_ids:
            self.shell.display_pub.publish(empty, transient={"display_id": self._display_ids.pop()}, update=True)

    def tell_program(self, text: str) -> None:
        """Write to the terminal of the program that executes the notebook, which shows no output of a running cell."""
        try:
            descriptor = sys.stderr.fileno()  # the original one, if the kernel has redirected descriptor 2 to the cell
        except OSError:
            descriptor = 2
        with suppress(OSError):
            os.write(descriptor, text.encode())

    def receive_output(self) -> None:
        """Send what the current thread prints and displays to this cell."""
        self.shell.set_parent(self.request)

    async def read_line(self, prompt: str) -> str:
        """Show the input box of `input()`, and return the user's line. Raises `EOFError` if none can come."""
        request = self.request_line(prompt)
        line = None
        try:
            while self.is_running:
                line = self.poll_line(request)
                if line is not None:
                    break
                await asyncio.sleep(_POLL_SECONDS)
        finally:
            if line is None:
                self.withdraw(request)
        if line is None or line == END_OF_INPUT:
            raise EOFError
        return line

    def request_line(self, prompt: str) -> str:
        """Show an input box, and return the id of the request."""
        while self._receive() is not None:
            pass
        content = {"prompt": prompt, "password": False}
        kernel = self._kernel
        sent = kernel.session.send(kernel.stdin_socket, "input_request", content, self.request, ident=self._client)
        return sent["header"]["msg_id"]

    def poll_line(self, request: str, *, is_decision: bool = True) -> str | None:
        """Return the line that answers a request, or None if there is none yet.

        Args:
            is_decision: True to return an empty line for one that may have been typed into a withdrawn box.
        """
        while True:
            reply = self._receive()
            if reply is None:
                return None
            answered = reply["parent_header"].get("msg_id")
            if answered in _withdrawn:
                continue
            if answered == request or not _withdrawn or not is_decision:
                return str(reply["content"].get("value", ""))
            # This front end does not say which box was used, so the line may be meant for another call.
            _withdrawn.pop()
            return ""

    def withdraw(self, request: str) -> None:
        _withdrawn.add(request)

    def _receive(self) -> Any:
        """Return the next typed reply, or None if there is none yet. Pass on the messages of widgets."""
        while True:
            _, reply = self._kernel.session.recv(self._kernel.stdin_socket)  # does not block
            if reply is None or "widget" not in reply["content"]:
                return reply
            widget = widgets.get(reply["content"]["widget"])
            if widget is not None:
                widget.receive(reply["content"]["message"])
