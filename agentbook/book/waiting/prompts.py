"""Ask the user for an approval or an answer in the cell or the terminal that is waiting for it."""

from __future__ import annotations

import asyncio
import logging
import re
import sys
from contextlib import suppress

from agentbook.base.errors import OperationRejected
from agentbook.base.notices import PREFIX, notify, one_message, redacted
from agentbook.book.commands import operations
from agentbook.book.commands.typed_answers import TypedText
from agentbook.book.reading.outcome import summary
from agentbook.book.runtime.core import Core
from agentbook.book.waiting.front_end import KernelCell, Terminal, one_prompt_at_a_time
from agentbook.book.waiting.waiting_reasons import for_this_book
from agentbook.durable.journal.approval_requests import call_in, subject_of_approval
from agentbook.durable.runs import storage
from agentbook.durable.runs.pending import ASKING, Waiting, waiting_in
from agentbook.history.stored_calls import with_positions
from agentbook.jetstream.client.outages import be_patient
from agentbook.views.untrusted_text import sentence

log = logging.getLogger(__name__)

_POLL_SECONDS = 0.3
_LONGEST_QUESTION = 2000
_DENIAL = re.compile(r"no?(?:[\s,:]+(?P<reason>.*))?", re.IGNORECASE)


async def ask_user(core: Core, run: str, question: str, front_end: Terminal | KernelCell) -> None:
    """Print a question with the command that answers it, and prompt for the answer if that is possible.

    Run this on the service loop, and cancel it when the wait ends.
    """
    be_patient()
    try:
        await _ask(core, run, question, front_end)
    except Exception:  # nobody awaits this task, and the wait continues
        log.exception("Cannot prompt for run %s, which is waiting. See `agentbook pending`.", run)


async def _ask(core: Core, run: str, question: str, front_end: Terminal | KernelCell) -> None:
    item = await _once_open(core, run, subject_of_approval(question) or question)
    asked = f"run {run} needs your input: {summary(item, _LONGEST_QUESTION)}"
    command = for_this_book(core, item.command)
    if not front_end.can_prompt:
        notify(log, f"{asked} Run: {command}")
        return
    async with one_prompt_at_a_time():
        _show(front_end, f"{asked}\nAnswer below, or run: {command}")
        with suppress(EOFError):
            await _prompt(core, item, front_end)


async def _once_open(core: Core, run: str, subject: str) -> Waiting:
    while True:
        await asyncio.sleep(_POLL_SECONDS)
        snapshot = (await storage.require(core.connection, run)).snapshot
        pending = [item async for item in waiting_in(core.connection, snapshot)]
        found = [item for item in pending if item.subject == subject and item.kind in ASKING]
        if found:
            return (await with_positions(core.connection, found))[0]


async def _prompt(core: Core, item: Waiting, front_end: Terminal | KernelCell) -> None:
    prompt = "Your answer: "
    if item.kind == "approval":
        choices = "y, all (for the rest of this run), n" if item.runs_code else "y, n"
        prompt = f"Approve {sentence(redacted(call_in(item.prompt)), 80)}? [{choices}, or n REASON] "
    while front_end.can_prompt:
        line = await front_end.read_line(PREFIX + prompt)
        try:
            if await _submit(core, item, line.strip()):
                return
        except OperationRejected as rejection:
            _show(front_end, str(rejection))
            if rejection.reason != "wrong_answer":
                return


async def _submit(core: Core, item: Waiting, line: str) -> bool:
    """Store a line as the answer. Return False if it is none: a stray Enter must not decide anything."""
    if not line:
        return False
    if item.kind == "question":
        await operations.answer(core, item.run, item.subject, TypedText(line))
        return True
    if line.lower() in ("y", "yes"):
        await operations.decide(core, item.run, item.subject, True)
        return True
    if line.lower() == "all" and item.runs_code:
        await operations.decide(core, item.run, item.subject, True, for_run=True)
        return True
    denial = _DENIAL.fullmatch(line)
    if denial is not None:
        await operations.decide(core, item.run, item.subject, False, reason=denial["reason"])
    return denial is not None


def _show(front_end: Terminal | KernelCell, text: str) -> None:
    """Print beside the prompt. `notify` might write to a log file instead."""
    stream = sys.stderr if isinstance(front_end, Terminal) else sys.stdout
    stream.write(f"{PREFIX}{one_message(redacted(text))}\n")
    stream.flush()
