"""The mapping from a ``%%turn`` cell to its run, and the effect of executing the cell (see internals/notebook.md)."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise

from agentbook.agents.authoring import Agent, BaseAgent
from agentbook.agents.authoring.agents import SubAgent
from agentbook.agents.worker.forks import fork_id, fork_prefix
from agentbook.base.errors import OperationRejected, RunEnded, UsageError
from agentbook.base.ids import CELL_REQUEST, check_run_id, text_token
from agentbook.base.notices import echo
from agentbook.book import Book, Run
from agentbook.book.commands import operations
from agentbook.book.runtime.notebook_origin import acting_for, name_now, whose
from agentbook.crashlab import Fault
from agentbook.durable.calls.provenance import provenance_of
from agentbook.durable.journal.model_requests import without_credentials
from agentbook.durable.runs import idempotent_start, storage
from agentbook.durable.runs.retention import made_unsafe_call
from agentbook.durable.runs.snapshots import Origin, RunSnapshot
from agentbook.history.calls import PROMPT, Call
from agentbook.history.model_requests import Request
from agentbook.notebook.cell_messages import CellMessage, continue_here, differs
from agentbook.notebook.cell_requests import CellRequest, is_unattended, trail
from agentbook.notebook.laboratory import laboratory
from agentbook.notebook.widgets import Edit, RunCard
from agentbook.views.card import Found
from agentbook.views.cell_changes import CellFacts, Change, changes_between
from agentbook.views.chat.exchanges import OPENING
from agentbook.views.dashboard import line_of
from agentbook.views.untrusted_text import clipped, visible
from agentbook.views.words import VARIABLE_CHANGED, counted

_TITLE = 120
_CELL_RUN_ID = re.compile(r"[\w-]+-[0-9a-f]{10}(-\d+)?")


class _Unfinished(UsageError):
    """A cell's run cannot be replaced until the user has cancelled it."""


@dataclass(slots=True)
class TurnCell:
    """One execution of a ``%%turn`` cell.

    Attributes:
        text: the cell's text, which identifies its run.
        content: that text with the variables inserted, which the agent receives.
        fault: the fault armed by ``%crash``, until a run receives it.
    """

    book: Book
    agent: BaseAgent
    text: str
    content: object
    origin: Origin
    fault: Fault | None = None
    _name: str | None = None
    """The run that the cell names with ``--run``."""
    _made_by: dict[str, str | None] = field(default_factory=dict[str, str | None])
    """The provenance of each run when this cell found it. Resuming a run replaces it with that of the new code."""

    def own_run(self, *, again: bool = False) -> RunCard:
        """Resume the newest run that this cell started with this text, or start one. `again` asks for a new run.

        A purged run is only displayed: running the notebook again must not repeat its calls.

        Raises:
            UsageError: Another run may be this cell's and has made unsafe calls, and `again` is not set.
        """
        run = self._newest()
        if not again and (run is None or not (run.status == "purged" or self._is_over(run))):
            self._refuse_repetition(since=run)
        if run is None or again:
            try:
                return RunCard(self.new_run(), found="new", message=OPENING)
            except _Unfinished as refusal:
                echo(f"--again did not start a new run. {refusal}")
        assert run is not None
        if run.status == "purged":
            self.book.last_run = run.run
            return RunCard(Run(self.book, run.run), found="purged")
        handle, found = self._resume(run)
        edit = Edit(VARIABLE_CHANGED) if self._has_other_input(run) else None
        return RunCard(handle, found=found, message=OPENING, edit=edit)

    def _refuse_repetition(self, since: RunSnapshot | None) -> None:
        """Refuse a new run if this text has led to unsafe calls: with another agent, or in an unidentified cell.

        To resume the run `since`, only the later runs of other agents count.
        """
        for run in reversed(self._tries(everywhere=True)):
            if since is not None and (run.created <= since.created or run.type == since.type):
                continue
            if self.origin.cell is None and is_unattended() and run.origin and run.origin.trail in trail[:-1]:
                continue  # the run of an earlier cell
            has_text = run.origin is not None and run.run.startswith(self._stem_for(run.type, run.origin))
            if not has_text:
                continue
            may_call = run.shown.status == "running" and run.type != self.agent.name and not self.agent.read_only
            if not may_call and not self._made_unsafe_call(run):
                continue
            if run.type != self.agent.name:
                raise UsageError(
                    f"This cell has run with agent `{run.type}`, whose run {run.run} has made or may make unsafe "
                    f"calls. Restore that name to resume the run, or pass --again to let `{self.agent.name}` make its "
                    "own calls."
                )
            raise UsageError(
                f"Run {run.run} has the same text and has made unsafe calls. This front end does not identify cells, "
                f"so that run may be this cell's. Pass `--run {run.run}` to resume it, or --again to start a new run."
            )

    def _made_unsafe_call(self, run: RunSnapshot) -> bool:
        return self.book.core.service.call(made_unsafe_call, self.book.core.connection, run)

    def _newest(self) -> RunSnapshot | None:
        newest: dict[str, RunSnapshot] = {}
        for name in self._ids().values():
            run = self._load(name)
            if run is None:
                continue
            if run.status == "purged":
                newest["purged"] = run
            else:
                newest[whose(run.origin, self.origin)] = run
        return newest.get("own") or newest.get("gone") or newest.get("purged")

    def _give_up(self, name: str) -> None:
        """Cancel the run that a new one replaces. Only the user gives up a run that may still act, or already has."""
        book = self.book
        advice = f"To start a new run, first cancel this one, in its card or with %cancel {name}"
        current = book.core.service.call(storage.require, book.core.connection, name)
        run = current.snapshot
        if self._is_over(run):
            return
        if run.status != "halted":
            raise _Unfinished(f"Run {name} has not finished. {advice}")
        if self._made_unsafe_call(run):
            unsafe = counted(visible(call.name) for call in Run(book, name).calls() if call.replay == "unsafe")
            raise _Unfinished(
                f"Run {name} has already called {unsafe or 'another run'}, and a new run may do that again. {advice}"
            )
        book.core.service.call(operations.cancel, book.core, name, "replaced by a new run", revision=current.seq)

    def new_run(self, agent: BaseAgent | None = None) -> Run:
        """Start a new run, which replaces this cell's run. `agent` is the agent's latest definition.

        Raises:
            UsageError: The cell's run is in flight, or is halted after an unsafe call.
        """
        run = self._newest()
        if run is not None:
            self._give_up(run.run)
        self.agent = agent or self.agent
        number = max(self._ids(), default=0) + 1
        name = self._stem if number == 1 else f"{self._stem}-{number}"
        try:
            return self._start(name, self.content)
        except OperationRejected as error:
            if error.reason != "run_conflict" or number not in self._ids():
                raise
            return self.new_run()  # a copy of the notebook took the id first

    def fork(self, shown: Run, agent: BaseAgent) -> Run:
        """Fork a try with the agent's latest definition. If that fork exists and has not failed, return it."""
        self.agent = agent
        calls = shown.calls()
        point = _last_answer(calls)
        outdated = _outdated(agent, self._changed_parts(shown), calls)
        point_key = point.key if point else None
        request = f"{agent.code} {provenance_of(agent).stored} {point_key}"
        name = fork_id(shown.id, request)
        existing = self._load(name)
        while existing and existing.ended and not existing.finished:
            name = fork_id(name, request)
            existing = self._load(name)
        with acting_for(self.origin):
            return self.book.fork(shown, name, at=point, code=agent, outdated=outdated)

    def resume_forks(self) -> None:
        """Take over the cell's unfinished forks from an earlier kernel, if this kernel has their code."""
        for run in self._shown_tries():
            if run.fork is not None:
                continue_here(Run(self.book, run.run))

    def named_run(self, name: str, *, again: bool = False) -> RunCard:
        """Start the named run with the cell's text, or send the text as a follow-up. Only `again` resends a text.

        Returns:
            The cell's card. Its `found` is None if a later cell is responsible for the run.

        Raises:
            OperationRejected: The run belongs to another notebook or agent (``run_conflict``).
            RunEnded: The run was purged, or has ended and this text is new.
        """
        self._name = check_run_id(name)
        run = self._load(name)
        if run is None:
            return RunCard(self._start(name, self.content), found="new", message=OPENING)
        self._check_own(run)
        request = CellRequest(self.book, "follow_up", self.text, name)
        message = CellMessage(request, request.address(Run(self.book, name)), "follow_up", self.content)
        card = None if again else self._recorded(run, message)
        if message.run.id != name:  # the conversation has moved to a fork
            continue_here(message.run)
            self.book.last_run = message.run.id
            return card or message.send(again=again)
        if card is None:
            return self._send(run, message, again=again)
        is_other_code = run.digest != self.agent.code and not self._is_over(run)
        if is_other_code and _has_later_message(card):
            echo(f"Run {name} is at a later cell's message, with another `{run.type}`. Run that cell to resume.")
            self.book.last_run = name
            return replace(card, found=None)
        _, found = self._resume(run)
        return replace(card, found=found)

    def _recorded(self, run: RunSnapshot, message: CellMessage) -> RunCard | None:
        if message.request.receipt(message.run.id) is not None:
            return message.recorded()
        # As in `Book.start`, the same id and input are the same run, whichever cell has them.
        if not self._has_other_input(run):
            return RunCard(message.run, found="finished", message=OPENING)
        origin = run.origin
        if origin and (origin.cell, origin.text) == (self.origin.cell, self.origin.text):
            is_earlier_cell = origin.cell is None and is_unattended() and origin.trail in trail[:-1]
            if not is_earlier_cell:
                return message.offer(OPENING, VARIABLE_CHANGED)
        return message.recorded()

    def _send(self, run: RunSnapshot, message: CellMessage, *, again: bool) -> RunCard:
        name = run.run
        if run.ended:
            raise RunEnded(f"Run {name} has ended, and was started with a different text. {_omit_run_hint(name)}")
        if again and run.status == "halted":
            echo(f"Run {name} is halted, so --again only queues the text. {_omit_run_hint(name)}")
        self._start(name, self._first_text(run), run)
        return message.send(again=again)

    def _has_other_input(self, run: RunSnapshot) -> bool:
        recorded = self.book.core.service.call(storage.with_input, self.book.core.connection, run).input
        return differs(self.book, self.content, recorded)

    def _check_own(self, run: RunSnapshot) -> None:
        idempotent_start.refuse_purged(run)
        origin = run.origin
        name = run.run
        if origin is not None and whose(origin, self.origin) == "other":
            raise OperationRejected(
                f"Run {name} belongs to {name_now(origin, self.origin)}. {_omit_run_hint(name)} View it: %chat {name}",
                "run_conflict",
            )
        if (run.what, run.type) != ("agent", self.agent.name):
            raise OperationRejected(
                f"Run {name} is a run of `{run.type}`, not of `{self.agent.name}`. {_omit_run_hint(name)}",
                "run_conflict",
            )
        if origin is not None and origin.nameless and origin.trail not in trail:
            echo(
                f"Run {name} was started by another notebook in this folder, or by other cells. {_omit_run_hint(name)}"
            )

    def facts(self, shown: Run) -> CellFacts:
        """Return the cell's tries, and the changes to the agent, for the card that shows one of the tries."""
        runs = self._shown_tries()
        tries = tuple(run.run for run in runs)
        unfinished = tuple(
            (run.run, f"Try {number} of this cell, “{visible(run.shown_title)}”, has not ended: {line_of(run).word}.")
            for number, run in enumerate(runs, 1)
            if run.run != shown.id and not run.shown.ended
        )
        called = [call.name for call in shown.calls() if call.replay == "unsafe"]  # including steps inside tools
        unsafe = counted(map(visible, dict.fromkeys([*called, *_unsafe_tools(self.agent)])))
        changes = self._changes(shown)
        if shown.id not in tries:
            return CellFacts((), 0, unfinished, changes, unsafe)
        return CellFacts(tries, tries.index(shown.id) + 1, unfinished, changes, unsafe)

    def _shown_tries(self) -> list[RunSnapshot]:
        """Return the runs between which the card switches. For a named run, those are the run and its forks."""
        runs = self._tries() if self._name is None else self._with_forks(lambda name: name == self._name)
        return [run for run in runs if run.status != "purged"]

    def _tries(self, *, everywhere: bool = False) -> list[RunSnapshot]:
        """Return this cell's runs and their forks, oldest first.

        Without cell ids, only those of this agent, text and trail are known. `everywhere` adds the notebook's others.
        """
        cell = self.origin.cell
        stem = "" if cell or everywhere else self._stem
        runs = self._with_forks(lambda name: name.startswith(stem) and bool(_CELL_RUN_ID.fullmatch(name)))
        of_cell = [run for run in runs if run.origin and run.origin.cell == cell]
        return [run for run in of_cell if whose(run.origin, self.origin) != "other"]

    def _with_forks(self, is_wanted: Callable[[str], bool]) -> list[RunSnapshot]:
        """Load the runs with the wanted ids and their forks, oldest first."""
        connection = self.book.core.connection

        async def load() -> list[RunSnapshot]:
            names = await storage.ids(connection)
            prefixes = tuple(fork_prefix(name) for name in names if is_wanted(name))
            loading = (storage.load(connection, name) for name in names if is_wanted(name) or name.startswith(prefixes))
            found = await asyncio.gather(*loading, return_exceptions=True)  # an unreadable run is left out
            return [current.snapshot for current in found if isinstance(current, storage.Versioned)]

        runs: dict[str, RunSnapshot] = {}
        for run in sorted(self.book.core.service.call(load), key=lambda run: (run.created, run.run)):
            if is_wanted(run.run) or (run.fork and run.fork.of in runs):
                runs[run.run] = run
        return list(runs.values())

    def _changed_parts(self, shown: Run) -> list[str]:
        self._load(shown.id)
        parts = provenance_of(self.agent).changes(self._made_by.get(shown.id))
        return parts.split(", ") if parts else []

    def _changes(self, shown: Run) -> tuple[Change, ...]:
        parts = self._changed_parts(shown)
        if not parts:
            return ()
        agent = self.agent
        recorded = next(filter(None, (call.request for call in shown.calls())), None)
        if recorded is None or not isinstance(agent, Agent):  # another library builds its request only as it runs
            return changes_between(parts, {}, {})
        settings = without_credentials(getattr(agent.model, "settings", None) or {})
        now = Request(model=agent.model_name, system=agent.instructions, tools=agent.specs(), settings=settings)
        after = {label: self.book.core.redactor.text(text) for label, text in now.sections()}
        # The provider received the schemas in its own dialect, which differs from every declaration.
        declared = recorded.model_copy(update={"tools": recorded.declared_tools})
        return changes_between(parts, dict(declared.sections()), after)

    def _resume(self, run: RunSnapshot) -> tuple[Run, Found]:
        if not self._is_over(run):
            return self._start(run.run, self._first_text(run), run), "taken_up"
        if self.fault is not None:
            how = _omit_run_hint(run.run) if self.origin.turn == "named" else 'Press "New run" to see the crash.'
            echo(f"This run has finished, so it cannot reach {self.fault.failpoint}. {how}")
        return self._start(run.run, self._first_text(run), run, inject_fault=False), "finished"

    def _start(
        self, name: str, run_input: object, existing: RunSnapshot | None = None, *, inject_fault: bool = True
    ) -> Run:
        conversation = existing is None or existing.conversation
        origin = self.origin
        if existing is not None:
            origin = origin.model_copy(update={"turn": "named"})
        with acting_for(origin):
            if inject_fault and self.fault is not None:
                fault = self.fault
                self.fault = None
                if origin.starter:
                    self.book.core.run_of_cell[origin.starter] = name
                return laboratory.start(self.book, self.agent, run_input, name, fault, conversation=conversation)
            laboratory.settle(Run(self.book, name))
            # An inserted table or image would make a poor title.
            has_variables = origin.turn == "unnamed" and self.content != self.text
            title = None
            if has_variables:
                redacted = self.book.core.redactor.text(self.text)
                title = clipped(" ".join(redacted.split()), _TITLE)
            return self.book.start(self.agent, run_input, run_id=name, conversation=conversation, title=title)

    @property
    def _stem(self) -> str:
        return self._stem_for(self.agent.name, self.origin)

    def _stem_for(self, agent: str, origin: Origin) -> str:
        cell = origin.trail if origin.cell is None else origin.cell
        return f"{agent[:40]}-{text_token(f'{cell} {agent} {self.text}')[:10]}"

    def _ids(self) -> dict[int, str]:
        pattern = re.compile(rf"{self._stem}(?:-(\d+))?")
        numbered: list[tuple[int, str]] = []
        for name in self.book.core.service.call(storage.ids, self.book.core.connection):
            match = pattern.fullmatch(name)
            if match:
                numbered.append((int(match[1] or 1), name))
        return dict(sorted(numbered))

    def _load(self, name: str) -> RunSnapshot | None:
        run = self.book.core.snapshot_of(name)
        if run is not None:
            self._made_by.setdefault(name, run.made_by)
        return run

    def _first_text(self, run: RunSnapshot) -> object:
        run_input = self.book.core.service.call(storage.input_of, self.book.core.connection, run)
        if isinstance(run_input, str):
            return self.book.core.redactor.value(run_input)
        return run_input

    def _is_over(self, run: RunSnapshot) -> bool:
        return Run(self.book, run.run).info.ended is not None


def _last_answer(calls: Sequence[Call]) -> Call | None:
    """Return the model call that read the user's last message; None if the run has only its first message.

    A fork from the start would end after the first answer, which cannot be compared with the original's last.
    """
    own = [call for call in calls if call.parent is None and call.kind in ("input", "model") and call.name != PROMPT]
    readers = [call for before, call in pairwise(own) if (before.kind, call.kind) == ("input", "model")]
    return readers[-1] if readers else None


def _outdated(agent: BaseAgent, parts: Sequence[str], calls: Sequence[Call]) -> frozenset[str]:
    """Return the names of the tools and models whose recorded outcomes would hide a change in these parts."""
    names = {part.removeprefix("tool ") for part in parts if part.startswith("tool ")}
    if len(names) < len(parts):
        names |= {call.name for call in calls if call.kind == "model"}
    if any(part.startswith("variable ") for part in parts):  # any tool may read it
        names |= {tool.name for tool in agent.tools if tool.read_only}
    return frozenset(names)


def _unsafe_tools(agent: BaseAgent) -> list[str]:
    """Return the names of the unsafe tools of an agent and of its sub-agents."""
    names = [name for name, replay in agent.replays.items() if replay == "unsafe"]
    for tool in agent.tools:
        if isinstance(tool, SubAgent):
            names += _unsafe_tools(tool.agent)
    return names


def _has_later_message(card: RunCard) -> bool:
    """Return whether another cell has sent a follow-up after the message of a card."""
    sent = [item.request_id for item in card.run.inputs() if item.mode == "follow_up"]
    of_cells = [request for request in sent if request.startswith(CELL_REQUEST)]
    return bool(of_cells) and of_cells[-1] != card.message


def _omit_run_hint(name: str) -> str:
    return f"Omit `--run {name}` to start a new run."
