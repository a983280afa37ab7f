"""The magics that send a message: ``%%turn``, ``%steer`` and ``%followup``."""

from __future__ import annotations

import re
from argparse import Namespace
from dataclasses import replace
from typing import NamedTuple

from IPython.core.error import UsageError
from IPython.core.magic import (
    cell_magic,
    line_cell_magic,
    magics_class,
)

import agentbook
from agentbook.base import codec
from agentbook.base.errors import ConfigError, RunNotFound
from agentbook.base.ids import OPENING, check_run_id, first_try, text_token
from agentbook.base.notices import echo
from agentbook.book import Run
from agentbook.book.commands.options import parse_pretend
from agentbook.book.initial_state import check_variables
from agentbook.book.run import follow_cell
from agentbook.book.tries import CurrentCode
from agentbook.cell_identity.executed_cells import trail
from agentbook.cell_identity.matching import Cell, executing_cell, name_in_kernel
from agentbook.cell_identity.origin import own_name
from agentbook.notebook.cell_agent import CellAgent
from agentbook.notebook.cell_messages import (
    CellMessage,
    Rerun,
    agent_of_conversation,
    continue_here,
    continue_if_paused,
    has_moved_on,
)
from agentbook.notebook.cell_requests import (
    UnidentifiedCell,
    conversations,
    expect_correction,
    has_receipt,
    newest_of,
)
from agentbook.notebook.cell_review import refuse_in_doubt
from agentbook.notebook.cell_waiting import shown_until_it_ends
from agentbook.notebook.laboratory import laboratory
from agentbook.notebook.magic_base import AgentbookMagics, magic, make_default
from agentbook.notebook.message_lines import MessageLine
from agentbook.notebook.turn_magic import TurnCell
from agentbook.notebook.widgets import RunCard
from agentbook.reuse.forks import pretended_values
from agentbook.views.chat.types import Mode


class _ShownRun(Run):
    """The value of a ``%%turn`` cell: its run, displayed with the cell's card."""

    def __init__(self, card: RunCard, messages: set[str]) -> None:
        super().__init__(card.run.book, card.run.id, messages=messages)
        self._card = card

    def _ipython_display_(self) -> None:
        self._card.show()


class _Reading(NamedTuple):
    """How a line is read. An ambiguous one has a `refusal`, which is raised unless its cell has sent it before."""

    line: MessageLine
    refusal: UsageError | None = None


@magics_class
class MessageMagics(AgentbookMagics):
    @magic(
        "AGENT [--run ID] [--conversation] [--timeline] [--again] [--keep] [--reread] [--raw] [--wait] [-o NAME] "
        "[--pretend NAME=VALUE…]",
        hint="The cell's text is the message",
        expands=False,
        kind=cell_magic,
    )
    def turn(self, args: Namespace, cell: str) -> object:
        """Send the cell's text to an agent: ``%%turn AGENT [--wait] [--timeline] [--run ID] [-o NAME]``.

        You can execute the cell again at any time. It resumes the run after a crash. A finished run is checked: your
        code and its read-only tools run again. If the agent, the text or a result has changed, a new try starts, which
        reuses the calls that are unchanged, and asks before it repeats an effect. If a result has changed after an
        effect, which may be the cause, the card asks whether to keep the answer.
        In Python: ``agentbook.current().start(AGENT, text, cell=…)``.

        --wait          the cell ends when the agent has answered; interrupting it pauses the run
        --raw           sends ``{name}`` as it is, instead of inserting that variable
        --timeline      opens the timeline
        --run ID        names the conversation, as in ``--run order-{order}``; another cell's text is its next message
        --keep          shows the recorded result without a check, whatever has changed
        --reread        starts a try in which every read is fresh, even a cached one; repeats no effect
        --again         starts afresh, with real effects, once the run has ended; sends a later message again
        --conversation  the run waits for a follow-up after each answer instead of finishing, and is never purged
        -o NAME         assigns the run to that variable, which then follows the cell's newest try
        --pretend NAME=VALUE  that tool returns VALUE (JSON or a string) instead of running; may be repeated
        """
        text = cell.strip()
        if not text:
            raise UsageError(f"The cell is empty. Write the message to {args.agent} below the first line.")
        rerun = _rerun(again=args.again, keep=args.keep, reread=args.reread)
        code = CurrentCode.of(self.agent_of(args.agent), reread=args.reread)
        check_variables(code.agent, name_in_kernel(), f"{args.run} {text}", keep=args.keep)
        content = text if args.raw else self.expanded(text)
        book = agentbook.current()
        code = code.pretending(pretended_values(book.core.redactor, parse_pretend(args.pretend)))
        noted = {
            "trail": trail[-1],
            "text": text_token(text),
            "message": codec.digest(book.core.redactor.value(codec.encode(content, "input"))),
            "turn": "named" if args.run else "unnamed",
            "finishes": not args.conversation,
        }
        origin = executing_cell().model_copy(update=noted)
        turn = TurnCell(CellAgent(book, code, laboratory.armed), text, content, Cell.executing(origin), rerun)
        laboratory.armed = None
        card = turn.named_run(own_name(check_run_id(self.expanded_id(args.run)))) if args.run else turn.own_run()
        name = args.o or conversations.variable_of(card.run.id, card.message or OPENING)
        if name:  # first, so that a variable which the cell no longer names keeps its try
            conversations.assign(name, card.run, card.message or OPENING, follow_cell(book, card.run.id))
        elif card.message == OPENING:
            follow_cell(book, card.run.id)
        if card.found is not None:
            continue_if_paused(card.run, {card.message or OPENING}, waits=args.wait)
        messages = self._update_variables(card)
        card = replace(card, typed=text, tab="timeline" if args.timeline else "chat")
        if args.wait:
            return shown_until_it_ends(card, waits=card.found is not None)
        refuse_in_doubt(card)
        return _ShownRun(card, messages)

    @magic(expands=False, kind=line_cell_magic)
    def steer(self, line: str, cell: str | None = None) -> None:
        """Send a message to a running agent: ``%steer [--run NAME] TEXT``, ``run.steer(TEXT)``.

        Options come before the message. With ``%%steer [RUN]``, the cell's text is the message. The cell shows when
        the agent has read it. Executing the cell again sends nothing.

        --run NAME  the run's id or variable; by default, the run that a cell last started, resumed or showed
        --again     sends the message again
        --raw       sends ``{name}`` as it is, instead of inserting that variable
        """
        typed = MessageLine("steer", ("--again", "--raw"), line)
        self._send_once("steer", self._read("steer", typed, cell)).show()

    @magic(expands=False, kind=line_cell_magic)
    def followup(self, line: str, cell: str | None = None) -> object:
        """Continue a conversation: ``%followup [--run NAME] TEXT``, ``run.follow_up(TEXT)``.

        Options come before the message. With ``%%followup [RUN]``, the cell's text is the message. The agent reads it
        after its current answer, and the cell shows this exchange. Executing the cell again sends nothing. It checks
        the exchange as ``%%turn`` does, and after a change, starts a new try from this message.

        --run NAME  the run's id or variable; by default, the run that a cell last started, resumed or showed
        --wait      waits for the answer, which ``answer = %followup --wait TEXT`` assigns; an interrupt pauses the run
        --keep      shows the recorded exchange without a check, whatever has changed
        --reread    starts a try from this message in which every read is fresh, even a cached one; repeats no effect
        --again     sends the message again
        --raw       sends ``{name}`` as it is, instead of inserting that variable
        """
        typed = MessageLine("followup", ("--wait", "--again", "--keep", "--reread", "--raw"), line)
        reading = self._read("follow_up", typed, cell)
        card = self._send_once("follow_up", reading)
        if "--wait" in line.split():  # the call is awaited even if the word is part of the message
            return shown_until_it_ends(card, waits="--wait" in reading.line.flags)
        refuse_in_doubt(card)
        card.show()
        return None

    def _read(self, mode: Mode, typed: MessageLine, cell: str | None) -> _Reading:
        """Return a magic's options and its message, or raise `UsageError`."""
        line = typed.with_leading_options()
        line.refuse_unknown_option()
        if cell is not None:
            return _Reading(_with_cell_text(line, cell))
        if not line.text:
            raise UsageError(f"The message is empty. Usage: %{line.magic} [--run NAME] TEXT")

        refusal = self._ambiguity(line)
        to_first_word = [] if line.run else [line.with_first_word_as_run().with_trailing_flags()]
        if refusal is None:
            if any(self._may_have_sent(mode, reading) for reading in to_first_word):
                self.handle(line.first_word)  # raises: after a restart, that variable may not be defined yet
            return _Reading(line)
        # A saved notebook may have sent the message without its first word, or without flags at its end.
        for reading in [*to_first_word, line.with_trailing_flags()]:
            if "--again" not in reading.flags and self._may_have_sent(mode, reading):
                expect_correction()
                return _Reading(reading, refusal)
        raise refusal

    def _ambiguity(self, line: MessageLine) -> UsageError | None:
        """Return the refusal of a message whose first word may be meant as its run, or its last ones as options."""
        if line.run is None and self._is_run(line.first_word):
            shorter = line.with_first_word_as_run().with_trailing_options()
            doubt = f"`{line.first_word}` names a run, and may also be the first word of your message"
            meaning = "To send the rest to that run"
        else:
            shorter = line.with_trailing_options()
            if shorter == line:
                return None
            doubt = f"`{line.text.removeprefix(shorter.text).strip()}` may be an option, or the end of your message"
            meaning = "If it is an option, put it first"
        return UsageError(
            f"Nothing was sent, because {doubt}.\n\n{meaning}:\n{shorter.as_line()}\n\n"
            f"To send every word, write the message below the magic:\n{line.as_cell()}"
        )

    def _is_run(self, word: str) -> bool:
        """Return whether a word is a run's id or variable. ``{name}`` alone is a variable of the message."""
        if re.fullmatch(r"\{\w+\}", word):
            return False
        try:
            self.handle(word)
        except (RunNotFound, ConfigError):
            return False
        return True

    def _may_have_sent(self, mode: Mode, line: MessageLine) -> bool:
        book = agentbook.current()
        if line.run is None:
            return has_receipt(book, mode, line.text, None, book.last_run)
        if not self._is_run(line.run):
            return has_receipt(book, mode, line.text, line.run, None)
        named = self.handle(line.run)
        return has_receipt(named.book, mode, line.text, self.expanded_id(line.run), named.id)

    def _send_once(self, mode: Mode, reading: _Reading) -> RunCard:
        word, text, flags = reading.line.run, reading.line.text, reading.line.flags
        content = text if "--raw" in flags else self.expanded(text)
        rerun = _rerun(again="--again" in flags, keep="--keep" in flags, reread="--reread" in flags)
        try:
            request, run = self.addressed(mode, text, word)
        except UnidentifiedCell as unidentified:
            if rerun == "again":
                raise
            card = _recorded_message(unidentified, waits="--wait" in flags)
            self._update_variables(card)
            return replace(card, typed=text)
        if reading.refusal is not None:
            if not request.was_made(run.id):  # the receipt is another cell's
                raise reading.refusal
            needs_cell = self._ambiguity(reading.line) is not None
            spelling = reading.line.as_cell() if needs_cell else reading.line.as_line()
            echo(f"This line is ambiguous, so it is read as when it was sent. Correct it to:\n{spelling}")
        agent = None
        if mode == "follow_up":
            run = newest_of(run)
            if request.history(run.id):
                laboratory.settle(run)
            agent = agent_of_conversation(run, reread="--reread" in flags)
            if agent is None and "--reread" in flags:
                raise UsageError("--reread needs the agent of a %%turn cell. Run that cell, and then this one.")
        message = CellMessage(request, run, mode, content, rerun, agent)
        card = message.answered() or message.send()
        is_recorded = card.found == "finished" and card.run.id == run.id  # a withdrawn message stays in its own try
        if mode == "follow_up" and is_recorded and not has_moved_on(run, card.message or OPENING):
            continue_if_paused(run, {card.message or OPENING}, waits="--wait" in flags)
            continue_here(run, even_if_halted=True)
        self._update_variables(card)
        make_default(card.run)
        return replace(card, typed=text)

    def _update_variables(self, card: RunCard) -> set[str]:
        """Add a cell's message to those that the newest handle follows, and return them. Update ``-o`` variables."""
        messages = card.run.book.core.cell_messages.setdefault(first_try(card.run.id), set())
        messages.add(card.message or OPENING)
        conversations.follow_try(card.run)
        return messages


def _with_cell_text(line: MessageLine, cell: str) -> MessageLine:
    """Read the first line of a cell magic, whose only word may be a run."""
    if line.text and line.run is None:
        named = line.with_first_word_as_run()
        named.refuse_unknown_option()
        line = line if named.text else named
    if line.text:
        raise UsageError(
            f"The first line takes only a run and options, not {line.text!r}. Write the whole message below it."
        )
    if not cell.strip():
        raise UsageError("The cell is empty. Write the message below the first line.")
    return replace(line, text=cell.strip())


def _recorded_message(unidentified: UnidentifiedCell, *, waits: bool) -> RunCard:
    """Return the card of the message that a cell may have sent, and resume its answer. Raise if there is none."""
    if unidentified.receipt is None:
        raise unidentified
    run = Run(agentbook.current(), unidentified.receipt.run)
    if run.status == "purged":
        raise unidentified
    echo(f"{unidentified}\nThe card shows the recorded message.")
    if not has_moved_on(run, unidentified.receipt.result):
        continue_if_paused(run, {unidentified.receipt.result}, waits=waits)
        continue_here(run)
    return RunCard(run, found="finished", message=unidentified.receipt.result)


def _rerun(*, again: bool, keep: bool, reread: bool) -> Rerun:
    if reread and (again or keep):
        raise UsageError("--reread repeats only the reads, so it cannot be combined with --again or --keep.")
    if again and keep:
        raise UsageError("--again repeats the work, and --keep shows its recorded result. Use only one of them.")
    if again:
        return "again"
    return "keep" if keep else "current"
