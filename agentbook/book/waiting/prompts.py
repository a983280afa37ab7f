"""Ask the user for an approval or an answer in the cell or the terminal that is waiting for it."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Literal, NamedTuple

from agentbook.base.codec import schemas
from agentbook.base.errors import AgentbookError, OperationRejected, UsageError
from agentbook.base.notices import PREFIX, notify, one_message, redacted
from agentbook.book.commands import operations
from agentbook.book.commands.typed_answers import TypedText, current_user
from agentbook.book.reading.interventions import for_user
from agentbook.book.reading.outcome import summary, until
from agentbook.book.runtime.core import Core
from agentbook.book.runtime.front_end import KernelCell, Terminal, one_prompt_at_a_time
from agentbook.book.waiting.waiting_reasons import for_this_book
from agentbook.durable.journal.approval_requests import approval_id, subject_of_approval
from agentbook.durable.runs import answers, storage
from agentbook.durable.runs.drivers import asked_by
from agentbook.durable.runs.pending import waiting_in
from agentbook.durable.runs.pending_items import ASKING, MAY_REPEAT, AnswerName, Waiting
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.outages import be_patient
from agentbook.views.untrusted_text import sentence

log = logging.getLogger(__name__)

_POLL_SECONDS = 0.3
_CARD_SECONDS = 2.0  # for which a prompt is delayed if no card has replied yet. A later reply withdraws it.
_LONGEST_QUESTION = 2000
_SEPARATOR = re.compile(r"[\s,:]+")


class _Typed(NamedTuple):
    """How an answer to an approval is typed: one of its `words`, and then its `argument`, if it has one."""

    words: tuple[str, ...]
    argument: str = ""
    meaning: str = ""


_TYPED: dict[AnswerName, _Typed] = {
    "keep": _Typed(("keep",), meaning="the earlier one"),
    "approve": _Typed(("y", "yes", "approve")),
    "deny": _Typed(("n", "no", "deny"), "[REASON]"),
    "approve_for_run": _Typed(("all",), meaning="for the rest of this run"),
    "allow_effects": _Typed(("here",), meaning="run its effects here too"),
    "edit_arguments": _Typed(("edit",), "JSON"),
    "pretend": _Typed(("pretend",), "RESULT"),
    "cancel": _Typed(("end",), meaning="the fork"),
}
_NAMES: dict[str, AnswerName] = {word: name for name, typed in _TYPED.items() for word in typed.words}

CardPlace = Literal["in this cell", "elsewhere"]
FindCard = Callable[[asyncio.Event], CardPlace | None]
"""Returns where the run has a card, and sets the event once that card's messages reach the kernel."""


async def ask_user(core: Core, run: str, question: str, front_end: Terminal | KernelCell) -> None:
    """Print a question with the command that answers it, and prompt for the answer if that is possible.

    Run this on the service loop, and cancel it when the wait ends.
    """
    be_patient()
    with _logging_errors(run):
        item = await _once_open(core, run, subject_of_approval(question) or question)
        await _ask(core, item, front_end, None, asyncio.Event())


async def ask_while_waiting(core: Core, run: str, front_end: Terminal | KernelCell, find_card: FindCard | None) -> None:
    """Like `ask_user`, for each question of a run that a worker executes, unless its card can take the answer."""
    be_patient()
    asked: set[tuple[str, str]] = set()  # a question is asked again if its answer is refused late
    heard = asyncio.Event()
    with _logging_errors(run), suppress(AgentbookError):  # the wait itself raises it
        card = find_card(heard) if find_card else None
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            seen = await until(core.connection, run, lambda now: bool(asked_by(now)))
            items = [item for item in await _questions(core, seen) if (item.subject, item.cause) not in asked]
            asked.update((item.subject, item.cause) for item in items)
            if items and card:
                with suppress(TimeoutError):
                    await asyncio.wait_for(heard.wait(), _CARD_SECONDS)
            for item in await for_user(core.connection, items):
                await _ask(core, item, front_end, card, heard)
            await until(core.connection, run, lambda now, seen=seen: now != seen)


async def ask_about_other_books(core: Core, run: str, front_end: Terminal | KernelCell) -> None:
    """Like `ask_user`, for each call of a block that asks about another book. No snapshot announces those."""
    be_patient()
    asked: set[str] = set()
    with _logging_errors(run), suppress(AgentbookError):  # the block itself raises it
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            items = await _questions(core, (await storage.require(core.connection, run)).snapshot)
            for item in await for_user(core.connection, items):
                if item.other_book and item.subject not in asked:
                    asked.add(item.subject)
                    await _ask(core, item, front_end, None, asyncio.Event())


@contextmanager
def _logging_errors(run: str) -> Generator[None]:
    try:
        yield
    except Exception:  # nobody awaits this task, and the wait continues
        log.exception("Cannot prompt for run %s, which is waiting. See `agentbook pending`.", run)


async def _ask(
    core: Core, item: Waiting, front_end: Terminal | KernelCell, card: CardPlace | None, heard: asyncio.Event
) -> None:
    asked = f"run {item.run} needs your input: {summary(item, _LONGEST_QUESTION)}"
    command = for_this_book(core, item.command)
    if not heard.is_set() and front_end.can_prompt:
        await _prompt_while_open(core, item, front_end, f"{asked}\nAnswer below, or run: {command}", heard)
    elif not heard.is_set() and await _is_open(core, item):
        notice = f"{asked} Run: {command}"
        notify(log, notice)
        if isinstance(front_end, KernelCell) and not front_end.allows_input:
            front_end.tell_program(_line(f"{notice}\nThe cell waits until then. `agentbook pending` lists what waits."))
    if heard.is_set() and card == "elsewhere" and await _is_open(core, item):
        front_end.show(_line(f"{asked}\nAnswer in its card, or run: {command}"))


async def _questions(core: Core, run: RunSnapshot) -> list[Waiting]:
    return [item async for item in waiting_in(core.connection, run) if item.kind in ASKING]


async def _open_question(core: Core, run: str, subject: str) -> Waiting | None:
    snapshot = (await storage.require(core.connection, run)).snapshot
    return next((item for item in await _questions(core, snapshot) if item.subject == subject), None)


async def _is_open(core: Core, item: Waiting) -> bool:
    return await _open_question(core, item.run, item.subject) is not None


async def _stays_open(core: Core, item: Waiting) -> bool:
    """Like `_is_open`, but wait for the check of an answer: if that is void, the prompt is still needed."""
    if await _is_open(core, item):
        return True
    question = approval_id(item.subject) if item.kind == "approval" else item.subject
    return await answers.turns_out_void(core.connection, item.run, question)


async def _once_open(core: Core, run: str, subject: str) -> Waiting:
    while True:
        await asyncio.sleep(_POLL_SECONDS)
        item = await _open_question(core, run, subject)
        if item is not None:
            return (await for_user(core.connection, [item]))[0]


async def _prompt_while_open(
    core: Core, item: Waiting, front_end: Terminal | KernelCell, heading: str, heard: asyncio.Event
) -> None:
    """Prompt for an answer, and withdraw the prompt if the answer comes from elsewhere or a card replies."""
    async with one_prompt_at_a_time():
        if not await _is_open(core, item):
            return
        front_end.show(_line(heading))
        prompt = asyncio.create_task(_prompt(core, item, front_end))
        try:
            while not prompt.done() and not heard.is_set() and await _stays_open(core, item):
                await asyncio.wait([prompt], timeout=_POLL_SECONDS)
            if not heard.is_set():  # if the answer is the prompt's own, its command may not have finished
                await asyncio.wait([prompt], timeout=_POLL_SECONDS)
        finally:
            prompt.cancel()
            if isinstance(front_end, KernelCell):
                front_end.erase(closes_box=heard.is_set())
            await asyncio.wait([prompt])
        if not prompt.cancelled():
            with suppress(EOFError):
                prompt.result()


async def _prompt(core: Core, item: Waiting, front_end: Terminal | KernelCell) -> None:
    while front_end.can_prompt:
        expected = schemas.described(item.schema)
        prompt = "Your answer: " if expected in ("", "text") else f"Your answer ({sentence(expected, 200)}): "
        if item.kind == "approval":
            prompt = f"Approve {sentence(redacted(item.call), 80)}? [{typed_answers(item)}] "
        line = await front_end.read_line(PREFIX + prompt)
        try:
            if await submit_line(core, item, line.strip()):
                left = await _open_question(core, item.run, item.subject) if item.other_book else None
                if left is None:
                    return
                item = (await for_user(core.connection, [left]))[0]
                front_end.show(_line(f"The call also needs its own approval: {summary(item, _LONGEST_QUESTION)}"))
            elif line.strip():
                front_end.show(_line("That is not an answer. Type one of those in the brackets."))
        except OperationRejected as rejection:
            front_end.show(_line(str(rejection)))
            if rejection.reason != "wrong_answer":
                return
        except UsageError as error:
            front_end.show(_line(str(error)))


def typed_answers(item: Waiting) -> str:
    """List what the user can type for each answer of an approval."""
    choices: list[str] = []
    for answer in item.answers:
        typed = _TYPED[answer.name]
        warning = MAY_REPEAT if answer.may_repeat else ""
        remarks = "; ".join(filter(None, [typed.meaning, warning]))
        choice = f"{typed.words[0]} {typed.argument}".rstrip()
        choices.append(f"{choice} ({remarks})" if remarks else choice)
    return ", ".join(choices)


async def submit_line(core: Core, item: Waiting, line: str) -> bool:
    """Store a line as the answer. Return False if it is none: a stray Enter must not decide anything."""
    if not line:
        return False
    if item.kind == "question":
        await operations.answer(core, item.run, item.subject, TypedText(line, keeps_quotes=True))
        return True
    word, *rest = _SEPARATOR.split(line, maxsplit=1)
    argument = "".join(rest)
    name = _NAMES.get(word.lower())
    if name is None:
        return False
    if name != "deny" and bool(argument) != bool(_TYPED[name].argument):
        return False  # "yes, but only half" is no approval
    item.refuse_unless_permitted(name)
    decide = partial(operations.decide, core, item.run, item.subject)
    match name:
        case "keep":
            await operations.keep(core, item.run, item.subject)
        case "allow_effects":
            await operations.allow_effects(core, item.run, item.subject)
        case "deny":
            await decide(False, reason=argument or None)
        case "edit_arguments":
            await decide(True, arguments=TypedText(argument))
        case "pretend":
            await decide(True, value=TypedText(argument))
        case "cancel":
            await operations.cancel(core, item.run, by=current_user())
        case _:
            await decide(True, for_run=name == "approve_for_run")
    return True


def _line(text: str) -> str:
    return f"{PREFIX}{one_message(redacted(text))}\n"
