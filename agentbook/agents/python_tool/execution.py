"""One call of the Python tool: executes the code in the run's kernel, and words the outcome for the model."""

from __future__ import annotations

import asyncio
import math
import os
import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePath

from agentbook.agents.python_tool.kernel_pool import KernelPool
from agentbook.agents.python_tool.messages import CodeRequest, Manifest, Reply
from agentbook.agents.python_tool.processes import KernelProcess, in_thread
from agentbook.base import codec
from agentbook.base.errors import ToolError, UsageError
from agentbook.base.notices import UNCHANGED, first_few, restart_notice
from agentbook.base.state import folders
from agentbook.base.state.links import names_in
from agentbook.base.state.values import Objects, Packed, StoredValue, pack, parts_of, unpack, unpack_links
from agentbook.durable.calls.call_output import CallOutput
from agentbook.durable.calls.call_state import StateScope
from agentbook.durable.calls.tool_call_types import ToolCall
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.journal.state_fold import applied, identity_of

_TRANSFER_SECONDS = 300.0
"""The limit for loading the values, and for storing them. A value's own code runs then, and may never return."""

_WATCH_SECONDS = 0.2

_RESULT_CHARACTERS = 10_000
_ERROR_CHARACTERS = 4_000
_NOTE_CHARACTERS = 300
_MOST_NAMED = 20

_HIDDEN_OUTPUT = "An HTML or interactive output, such as a Plotly chart, is not shown. The model was told."
_RESTARTED = "Python was restarted before this call. In-memory databases, library settings and random seeds are lost."

_PATHS = re.compile(r"""'([^'\n]+)'|"([^"\n]+)"|(\S+)$""")


class _StoppedError(Exception):
    """The worker stops the code. The arguments are those of the `ToolError`."""


@dataclass
class _KernelOutcome:
    """What a kernel has done with one piece of code.

    Attributes:
        changes: the changed values, or None for a deleted name. Empty if the call is rolled back.
        gone: the names that a restart has lost, if the model must be told of one.
        has_started: False if the kernel has ended before the code could start.
    """

    reply: Reply = field(default_factory=Reply)
    changes: dict[str, Packed | None] = field(default_factory=dict[str, Packed | None])
    printed: str = ""
    gone: list[str] | None = None
    has_started: bool = False


async def execute(code: str, seconds: float | None, env: Sequence[str]) -> str:
    """Execute code in the kernel of the running call's run. Raises `ToolError` if the code fails."""
    scope = StateScope.current()
    loop = scope.writer.connection.loop
    if asyncio.get_running_loop() is not loop:
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(execute(code, seconds, env), loop))
    if scope.packed:
        raise UsageError("A tool can call the Python tool only once. Join the pieces of code, or make two calls.")
    call = _CodeCall(scope, code, seconds, env)
    outcome = await call.outcome()
    if not outcome.has_started:  # the kernel was killed while it was idle
        outcome = await call.outcome()
    scope.packed.update(outcome.changes)
    reply = outcome.reply
    redactor = scope.writer.redactor
    ToolCall.show(*map(codec.Encoded, reply.shown))
    notes = _notes(reply, redactor)
    transcript = _for_the_user(outcome.printed, reply, notes)
    remarks = [_HIDDEN_OUTPUT] if reply.has_hidden_output else []
    if outcome.gone is not None:
        gone = first_few(outcome.gone, _MOST_NAMED)
        notes.append(restart_notice(gone))
        remarks.append(_RESTARTED + (f" Also gone: {gone}." if outcome.gone else ""))
    if reply.error is not None:
        remarks += _advice_on_files(*reply.error, scope.values)
    output = CallOutput.current()
    if output is not None:
        output.keep(_shortened(transcript, _RESULT_CHARACTERS, redactor))
        output.report["remark"] = " ".join(remarks)
    summary = _summary(scope.values, outcome)
    if reply.error is not None:
        kind, trace = reply.error
        texts = [_shortened(text, _ERROR_CHARACTERS, redactor).rstrip() for text in (transcript, trace)]
        raise ToolError(kind, "\n".join(filter(None, [*texts, summary if outcome.changes else UNCHANGED, *notes])))
    texts = [_shortened(text, _RESULT_CHARACTERS, redactor).rstrip() for text in (outcome.printed, reply.value)]
    return "\n".join(["\n".join(filter(None, [*texts, summary])) or "[No output.]", *notes])


class _CodeCall:
    """Executes code on the state of a scope."""

    def __init__(self, scope: StateScope, code: str, seconds: float | None, env: Sequence[str]) -> None:
        self._scope = scope
        self._code = code
        self._seconds = seconds
        # The kernel has inherited PATH, and has put its own Python first.
        self._environment = {name: os.environ[name] for name in env if name in os.environ and name != "PATH"}
        self._agent = scope.writer.place.run.partition("~")[2]
        self._before = Manifest()
        stored = scope.values.get(folders.KERNEL)
        if stored is not None:
            self._before = Manifest.model_validate_json(unpack(folders.KERNEL, stored, scope.objects))

    async def outcome(self) -> _KernelOutcome:
        writer = self._scope.writer
        kernels = KernelPool.of(writer.connection)
        async with kernels.lend(writer.place.run, self._before.history, writer.redactor) as kernel:
            is_restored = kernel.values is None and bool(self._before.history)
            outcome = _KernelOutcome(gone=self._gone(is_restored=is_restored))
            try:
                await self._converse(kernel, outcome, is_restored=is_restored)
            except (_StoppedError, EOFError, OSError, ValueError) as error:
                await in_thread(kernel.end)
                kernels.check_open()
                outcome.has_started |= isinstance(error, _StoppedError)
                outcome.reply = Reply(error=_failure(error, kernel.exit_code))
            outcome.printed = kernel.take_printed()
        return outcome

    def _gone(self, *, is_restored: bool) -> list[str] | None:
        """Return `_KernelOutcome.gone`. A model also learns of a restart that only a sub-agent has met so far."""
        before = self._before
        if is_restored:
            return list(dict.fromkeys(before.gone + before.unstored))
        knows = not before.told or any(f"{self._agent}~".startswith(f"{agent}~") for agent in before.told)
        return None if knows else before.gone

    async def _converse(self, kernel: KernelProcess, outcome: _KernelOutcome, *, is_restored: bool) -> None:
        try:
            async with asyncio.timeout(_TRANSFER_SECONDS):
                await in_thread(lambda: kernel.begin(self._request(kernel), self._scope.objects))
            outcome.has_started = True
            await _watch(kernel, self._seconds)
            async with asyncio.timeout(_TRANSFER_SECONDS):
                outcome.reply, packed = await in_thread(kernel.reply, self._scope.objects)
        except TimeoutError:
            message = f"Loading or storing the variables took more than {_TRANSFER_SECONDS:g} s."
            raise _StoppedError("TimeoutError", message) from None
        manifest = outcome.reply.manifest
        if manifest is None:
            return
        changes = {**dict.fromkeys(outcome.reply.deleted), **packed}
        kernel.values = applied(self._scope.values, {name: value and value.stored for name, value in changes.items()})
        kernel.links = packed[folders.LINKS].objects if folders.LINKS in packed else self._objects_of_links()
        # What a library holds depends on the earlier code, on the values that it has read, and on each restart.
        before, after = identity_of(self._scope.values), identity_of(kernel.values)
        kernel.history = manifest.history = codec.digest([before, is_restored, self._code, after])
        manifest.sources = _digest_of_modules(manifest.modules, kernel.values)
        if self._agent:
            manifest.told = [] if is_restored else list(self._before.told)
            manifest.gone = self._before.gone
            if outcome.gone is not None:
                manifest.told.append(self._agent)
                manifest.gone = outcome.gone
        outcome.changes = {**changes, folders.KERNEL: pack(folders.KERNEL, manifest.model_dump_json().encode())}

    def _objects_of_links(self) -> Objects:
        stored = self._scope.values.get(folders.LINKS)
        return {} if stored is None else self._objects_of(stored)

    def _objects_of(self, stored: StoredValue) -> Objects:
        objects = self._scope.objects
        return {digest: objects[digest] for digest in (stored.sha256, *parts_of(stored, objects[stored.sha256]))}

    def _request(self, kernel: KernelProcess) -> CodeRequest:
        values = self._scope.values
        objects = self._scope.objects
        held = kernel.values or {}
        to_load = {name for name, stored in values.items() if held.get(name) != stored} - {folders.KERNEL}
        if kernel.values is not None and held.get(folders.LINKS) != values.get(folders.LINKS):
            # Another tool may have replaced a shared object with an equal one.
            undone = set(unpack_links(held, kernel.links)) - set(unpack_links(values, objects))
            to_load |= {name for name in names_in(undone) if name in values and values[name].form == "data"}
        if to_load and folders.LINKS in values:
            to_load.add(folders.LINKS)
        sent = {digest for name in to_load for digest in self._objects_of(values[name])}
        has_same_modules = self._before.sources == _digest_of_modules(self._before.modules, values)
        return CodeRequest(
            code=self._code,
            environment=self._environment,
            values=values,
            to_load=sorted(to_load),
            folders=self._before.folders if kernel.values is None else [],
            modules=self._before.modules if has_same_modules else [],
            known=list(objects),
            sent=list(sent),
        )


def _digest_of_modules(modules: Sequence[str], values: Mapping[str, StoredValue]) -> str:
    starts = tuple(f"{folders.FILE}{module}{ending}" for module in modules for ending in "./")
    return identity_of({name: stored for name, stored in values.items() if name.startswith(starts)})


def _notes(reply: Reply, redactor: Redactor) -> list[str]:
    notes = [f"[{_shortened(note, _NOTE_CHARACTERS, redactor)}]" for note in reply.notes[:_MOST_NAMED]]
    if len(reply.notes) > _MOST_NAMED:
        notes.append(f"[The same goes for {len(reply.notes) - _MOST_NAMED} more variables.]")
    return notes


def _advice_on_files(kind: str, trace: str, values: Mapping[str, StoredValue]) -> list[str]:
    """Return a remark if an error names a file that is in the user's folder, and not in the run's. Also warn of it."""
    message = trace.rpartition(f"{kind}: ")[2]
    for found in _PATHS.findall(message)[:_MOST_NAMED]:
        path = PurePath("".join(found))
        name = folders.FILE + path.as_posix()
        is_in_run = any(other == name or other.startswith(f"{name}/") for other in values)
        if path.is_absolute() or not path.name or is_in_run:
            continue
        # Unlike those of `Path`, these functions accept any text.
        if os.path.isfile(path) or (kind == "FileNotFoundError" and os.path.isdir(path)):  # noqa: PTH112, PTH113
            advice = (
                f"The code did not find {path.as_posix()!r}. It is in your folder, but a run has its own working "
                f"directory. To give it a copy, write python_tool(agentbook.files({path.as_posix()!r}))."
            )
            warn(advice)  # a script has no card
            return [advice]
    return []


def _for_the_user(printed: str, reply: Reply, notes: list[str]) -> str:
    """Return the prints, the last value and the notes, without the texts of what the user sees as tables or images."""
    text = printed
    if reply.error is None:
        for line in filter(None, [reply.value, *notes]):
            if text and not text.endswith("\n"):
                text += "\n"
            text += f"{line}\n"
    for for_model, caption in reply.captions:
        text = text.replace(f"{for_model}\n", caption and f"{caption}\n", 1)
    return text


async def _watch(kernel: KernelProcess, seconds: float | None) -> None:
    """Wait until the code has finished, unless it takes too long or exceeds a limit. Preview its prints."""
    deadline = time.monotonic() + (seconds or math.inf)
    finished = in_thread(kernel.wait)
    output = CallOutput.current()
    try:
        while True:
            await asyncio.wait([finished], timeout=min(_WATCH_SECONDS, deadline - time.monotonic()))
            exceeded = kernel.exceeded_limit()
            if exceeded is not None:
                raise _StoppedError(*exceeded)
            if finished.done():
                return finished.result()
            if output is not None:
                output.preview(kernel.newly_printed())
            if time.monotonic() >= deadline:
                raise _StoppedError("TimeoutError", f"The code was stopped after its timeout of {seconds:g} s.")
    finally:
        finished.cancel()


def _failure(error: Exception, exit_code: int | None) -> tuple[str, str]:
    if isinstance(error, _StoppedError):
        kind, message = error.args
        return kind, message
    if exit_code is None:
        return "ProcessEnded", f"The Python process could not be started: {error}."
    if isinstance(error, ValueError):
        return "ProcessEnded", "The Python process was stopped, because it sent an invalid message."
    return "ProcessEnded", f"The Python process ended with exit code {exit_code}: it has exited, crashed or was killed."


def _summary(before: Mapping[str, StoredValue], outcome: _KernelOutcome) -> str:
    changes = folders.without_internal(outcome.changes)
    packed = {name: value.stored for name, value in changes.items() if value is not None}
    unstored = outcome.reply.manifest.unstored if outcome.reply.manifest else []
    groups = {
        "Created": [name for name in packed if name not in before],
        "Changed": [name for name in packed if name in before and packed[name].sha256 != before[name].sha256],
        "Deleted": [name for name in before if name in changes and name not in packed and name not in unstored],
    }
    sentences = [f"{verb}: {first_few(sorted(names), _MOST_NAMED)}." for verb, names in groups.items() if names]
    return f"[{' '.join(sentences)}]" if sentences else ""


def _shortened(text: str, limit: int, redactor: Redactor) -> str:
    """Cut out the middle of a long text. Redact it first, because a part of a secret would not be recognized."""
    if len(text) <= limit:
        return text
    text = redactor.text(text)
    return f"{text[: limit // 2]}\n… (shortened) …\n{text[-limit // 2 :]}"
