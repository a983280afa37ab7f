"""A user who edits and runs a notebook at random, in a real kernel, and the invariants of tries (internals/tries.md).

The notebook has a conversation over three cells and a batch of two rows. Each of these five messages names an order,
and each order has two bills, which the agent or its sub-agent may pay. An edit may change the amount, never the bill.

**A bill is paid only with a permission, which the payment uses up.** Each bill starts with one. A steer or a denial
takes it away. An approval and Run it again give one for exactly their amount, and ``--again`` for any amount.
If only data has changed, a payment needs an approval. With ``--pretend`` there is no payment, and the first one after
it needs an approval.

**A try has the results that its tools have just returned**, unless a read is cached or precedes an edited message.

**An answer is that of a fresh book, except for the reads that its card names.** The user keeps each answer in doubt.
The tools read a file, a database, a variable and the payments. A result needs no mention if the conversation has the
new one on the other side of a payment.
"""

from __future__ import annotations

import json
import random
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import count
from typing import NamedTuple

from agentbook import Book, OperationRejected, Run
from agentbook.base.ids import first_try, root_of, try_number
from agentbook.durable.runs import storage
from agentbook.live_views.chat_actions import act
from agentbook.reuse import reviews
from support.agents.paying_clerk import REWORDS, SPRUNG, TRAP, calls_in, status_of, store_data
from support.kernels import Cell, Kernel
from support.vs_code import Document
from support.widget_requests import ask

DEFINITIONS = ("variables", "tools", "agents")
CONVERSATION = {"turn": "A", "second": "B", "third": "C"}
"""The order of each cell."""

ROWS = ("R", "S")
ANY_AMOUNT = None
KILL_PLACES = ("effect", "read", "request", "between tries", "after_intent", "after_commit", "after_append")

_SETUP = """
%load_ext agentbook
from pathlib import Path
from agentbook import Agent, sub_agent, tool
from support.agents.paying_clerk import calls_in, happen, status_of, surcharge, think, trap_failpoints

book = %agentbook up
trap_failpoints()
"""

_TOOLS = """
def cost(item, reader):
    amount = len(item) * rate + {tax} + extras["box"] + surcharge()
    happen("read", reader, item, amount)
    return amount


@tool(read_only=True)
def price(item: str, note: str = "") -> int:
    return cost(item, "price")


@tool(read_only=True, cache=True)
def quote(item: str, note: str = "") -> int:
    return cost(item, "quote")


@tool(read_only=True)
def status(order: str) -> str:
    return status_of(order, calls_in(Path()))


@tool(replay="unsafe", approve={approve})
def pay(bill: str, amount: int, note: str = "") -> str:
    happen("effect", bill, amount, {bank!r})
    return f"paid {{amount}}"
"""

_AGENTS = """
helper = Agent("helper", model=think, tools=[price, quote, pay], instructions="{helper_style}: {helper_plan}{wording}")
tools = [price, quote, status, pay, sub_agent("helper", "Delegate.", helper)]
clerk = Agent("clerk", model=think, tools=tools, instructions="{style}: {plan}{wording}")
"""


class Step(NamedTuple):
    """A read, with the result that an answer has for it, or a payment."""

    cell: str
    tool: str
    argument: str
    result: str = ""


@dataclass(frozen=True)
class Source:
    """All that can be edited, and the data.

    In a plan, ``goods`` and ``fee`` pay the bill of that name. With a question mark, they pay only an odd amount.
    """

    file: int = 0
    database: int = 0
    box: int = 0
    is_down: bool = False
    rate: int = 2
    item: str = "tea"
    tax: int = 0
    approve: bool = False
    pretends: bool = False
    wording: str = ""
    bank: str = "north"
    style: str = "Dear"
    plan: str = "price goods helper"
    helper_style: str = "Hi"
    helper_plan: str = "price fee"
    turn: str = "{item}"
    second: str = "rice"
    third: str = "{item}"

    def cell(self, name: str, options: str = "") -> str:
        if name == "variables":
            return f"rate = {self.rate}\nitem = {self.item!r}\nextras = dict(box={self.box})"
        if name in DEFINITIONS:
            return (_TOOLS if name == "tools" else _AGENTS).format(**vars(self))
        if name == "batch":
            arguments = f"clerk, {[f'{row} jam' for row in ROWS]}, name='rows', reread={'--reread' in options}"
            return f"for output in book.map({arguments})['output']: print('row', output)"
        message = f"{CONVERSATION[name]} {getattr(self, name)}"
        if name == "turn":
            pretend = "--pretend pay=pretended" if self.pretends else ""
            return f"%%turn clerk -o run {pretend} {options}\n{message}"
        return f"%followup {options} {message}"

    def cost(self, item: str) -> str:
        amount = len(item) * self.rate + self.tax + self.box + self.file + self.database
        return "failed" if self.is_down else str(amount)

    def steps_of(self, answers: list[str]) -> list[Step]:
        """Assert that the answers of the cells and rows follow from the results in them, and return their steps.

        This uses no part of agentbook.
        """
        messages = [(name, order, getattr(self, name).format(item=self.item)) for name, order in CONVERSATION.items()]
        messages += [("batch", row, "jam") for row in ROWS]
        steps: list[Step] = []
        previous = ""
        for (cell, order, item), answer in zip(messages, answers, strict=True):
            results = iter(re.findall(r"(?:\(|, )(\d+|failed|open|settled)", answer))
            own = self._follow(self.style, self.plan, (cell, order, item), results, steps)
            expected = f"{own} after {previous}" if cell in ("second", "third") else own
            assert answer == expected, "the current code gives another answer"
            previous = own
        return steps

    def _follow(
        self, style: str, plan: str, message: tuple[str, str, str], reads: Iterator[str], steps: list[Step]
    ) -> str:
        cell, order, item = message
        results: list[str] = []
        for step in plan.split():
            amount = next((int(result) for result in results if result.isdigit()), 1)
            if step in ("price", "quote", "status"):
                results.append(next(reads, "missing"))
                steps.append(Step(cell, step, order if step == "status" else item, results[-1]))
            elif step == "helper":
                results.append(self._follow(self.helper_style, self.helper_plan, message, reads, steps))
            elif amount % 2 or not step.endswith("?"):
                if self.pretends and cell != "batch":
                    results.append("pretended")
                else:
                    results.append(f"paid {amount}")
                    steps.append(Step(cell, "pay", order))
        return f"{style} {order} ({', '.join(results)})"


ONLY_READS = Source(plan="price helper", helper_plan="price")
PAYS_IF_ODD = Source(plan="price quote goods?", helper_plan="price")
SEES_ITS_PAYMENT = Source(plan="status price goods status helper", helper_plan="quote")
REWORDING = Source(wording=REWORDS)

_PLANS = ["price goods helper", "helper price goods", "price", "goods price", "price fee goods", "quote goods? price"]
_DATA = ("file", "database", "box", "is_down")
_EDITS = {
    "rate": ("variables", [2, 3, 5]),
    "item": ("variables", ["tea", "milk", "oil"]),
    "tax": ("tools", [0, 1]),
    "approve": ("tools", [False, True]),
    "bank": ("tools", ["north", "south"]),
    "style": ("agents", ["Dear", "Hello", "Yo"]),
    "helper_style": ("agents", ["Hi", "Hey"]),
    "plan": ("agents", [*_PLANS, PAYS_IF_ODD.plan, SEES_ITS_PAYMENT.plan]),
    "helper_plan": ("agents", ["price fee", "price", "fee price", "quote fee?"]),
    "pretends": ("turn", [False, True]),
    "turn": ("turn", ["{item}", "coffee"]),
    "second": ("second", ["rice", "salt", "pepper"]),
    "third": ("third", ["{item}", "flour"]),
}
_READING_PLANS = {
    "plan": ["price helper", "helper price price", "price", "quote helper"],
    "helper_plan": ["price", "price price", "quote price"],
}


class _Killed(Exception):
    """The kernel has died in a trap."""


class User:
    """Acts on one notebook, prints each action, and checks the invariants after it.

    Attributes:
        book: the kernel's book, opened in this process. It executes nothing.
        is_comparable: False once the user has changed an answer in a way that a fresh book would not repeat.
    """

    def __init__(self, book: Book, kernel: Kernel, source: Source, seed: int = 0) -> None:
        self.book = book
        self.kernel = kernel
        self.source = source
        self.is_comparable = True
        self._seed = seed
        self._random = random.Random(seed)
        self._only_reads = source == ONLY_READS
        self._earlier_sources: list[Source] = []
        self._cells: dict[str, Cell] = {}
        self._options: dict[str, str] = {}
        self._permitted: dict[str, int | None] = {}
        self._approved: set[str] | None = None  # a set while every payment needs an approval
        self._has_outdated_work = False  # data has changed under an unfinished run
        self._is_pretending = False
        self._was_pretending = False  # until a real payment of the conversation is approved
        self._checked = 0
        self._settled_at = 0  # like the next two, a number of `calls`
        self._updated_at = 0
        self._started_at: dict[str, int] = {}
        self._new_rates = count(10)
        self._answered: set[str] = set()
        self._ended: set[str] = set()
        self._purged: set[str] = set()
        self._permit(*CONVERSATION.values(), *ROWS)
        self._store_data()

    def open(self) -> None:
        self.kernel.start()
        self._define()

    def _define(self) -> None:
        assert not self.kernel.execute(_SETUP, cellId="setup").errors
        for name in DEFINITIONS:
            self._execute(name)

    def act_at_random(self, steps: int) -> None:
        actions = [self.edit, self.edit, self.edit, self.undo, self.run_cell, self.run_all, self.kill, self.kill]
        actions += [self.overtake, self.purge, self.again, self.run_it_again]
        actions += [self.change_data, self.change_data, self.edit_data, self.outage, self.reread, self.update]
        if not self._only_reads:
            actions += [self.approve, self.deny, self.steer, self.interrupt, self.keep, self.toggle_pretend]
        for step, action in enumerate(random.Random(self._seed).sample(actions, steps)):
            # A race may change how many numbers an action draws, which must not change the later actions.
            self._random = random.Random(f"{self._seed} {step}")
            print(f"{step + 1}. {action.__name__}")
            action()
            self._settle()
            self._check_variable()
        self.run_all()

    def edit(self, **values: object) -> None:
        """Edit a cell and run it. The cells below it may stay as they were executed."""
        if not values:
            name = self._random.choice(list(_EDITS))
            choices = _READING_PLANS.get(name) if self._only_reads else None
            others = [value for value in choices or _EDITS[name][1] if value != getattr(self.source, name)]
            values = {name: self._random.choice(others)}
        self._earlier_sources.append(self.source)
        self._change_to(replace(self.source, **values))

    def undo(self) -> None:
        if self._earlier_sources:
            self._change_to(self._earlier_sources.pop())

    def run_cell(self) -> None:
        name = self._random.choice([*CONVERSATION, "batch"])
        self._execute("agents")
        self._execute(name, self._random.choice(["", "--wait"]))

    def edit_data(self) -> None:
        """Change the file, the database or the variable, and run no cell of the agent."""
        name = self._random.choice(["file", "database", "box"])
        self.edit(**{name: self._random.choice([value for value in range(4) if value != getattr(self.source, name)])})

    def change_data(self, **values: object) -> None:
        """Change only data between two executions of all cells."""
        self._catch_up()
        with self._only_approved_payments():
            if values:
                self.edit(**values)
            else:
                self.edit_data()
            self.run_all(approves=True)

    def outage(self) -> None:
        """Let the reads fail for a while, during which the user may edit a cell."""
        self.change_data(is_down=True)
        self._random.choice([self.edit, self.edit_data, self.run_cell])()
        self._settle()
        self.change_data(is_down=False)

    def reread(self) -> None:
        self._catch_up()
        is_finished = not self._approvals()
        with self._only_approved_payments():
            self._execute_all("--wait --reread", approves=True)
            self._settle()
        answers = self.run_all("")
        if answers and is_finished and self.is_comparable:
            assert [step for step in self._stale(answers) if step.tool != "status"] == [], "--reread has kept a read"

    def update(self) -> None:
        """Change the data, and press the button on the first card."""
        self.run_all("--wait", approves=True)
        self.edit_data()
        self._updated_at = len(self.calls())
        with self._only_approved_payments():
            reply = ask(self.kernel, self._cells["turn"].chat, type="update")
            assert reply["type"] == "done", reply
            self._settle()
        self._check_variable()

    def toggle_pretend(self) -> None:
        """Add or remove ``--pretend``, and tune the agent."""
        self._catch_up()
        self.edit(pretends=not self.source.pretends)
        self._settle()
        self.edit(style=f"Sir{len(self._earlier_sources)}")
        self.run_all()

    def keep(self) -> None:
        """Answer the calls that ask with the results of the earlier ones, where that is offered."""
        self._edit_rate()
        self._execute("agents")
        self._execute("turn")
        self._settle()
        for item in self._approvals(self._newest()):
            with suppress(OperationRejected):
                self.book.core.service.call(act, self._newest(), {"type": "keep", "subject": item.subject})
                self._note(f"keep in {item.run}: {item.prompt}")
                self._answered.add(item.subject)
                self.is_comparable = False

    def interrupt(self) -> None:
        """Interrupt a cell that waits for a read or an approval. Then continue its paused run, or stop the answer."""
        self._catch_up()
        self._edit_rate()
        with self._trap("read", kills=False):
            cell = self._begin("turn", "--wait")
            self._until(lambda: cell.has_ended or (cell.displays and (self._is_sprung or self._is_idle())))
            if not self._is_sprung and not self._approvals(self._newest()):
                return
            self.kernel.interrupt()
            self._note(f"interrupt: {cell.wait().errors}")
            assert cell.errors, "the cell was not interrupted"
        self._cells["turn"] = cell
        run = self._newest()
        self._until(lambda: run.status == "waiting")
        assert self.book.core.snapshot_of(run.id).step.paused, run.chat
        self._check_payments()

        if self._random.random() < 0.5:
            self._execute("turn")
            self._settle()
            assert self._newest().id == run.id, "the cell has started a try instead of continuing"
            return
        self._note(f"stop {run.id}")
        run.stop()
        for bill in _bills("A"):
            self._permitted.pop(bill, None)
        self.is_comparable = False
        self._settle()
        assert run.status == "completed", run.chat

    def run_all(self, options: str | None = None, *, approves: bool | None = None) -> list[str]:
        """Run all cells twice. Return the answers, unless the user is asked for something."""
        if options is None:
            options = self._random.choice(["", "--wait"])
        self._resume_outdated_work(options, approves=approves)
        at_start = self.calls()
        self._execute_all(options, approves=approves)
        self._settle()
        if any("To apply the edit to its earlier calls too" in cell.text for cell in self._cells.values()):
            self._execute_all(options, approves=approves)  # as the notice asks, after a crash and an edit
            self._settle()
        first_cells = dict(self._cells)
        before = self.calls()
        runs = self._ids()
        self._execute_all(options, approves=approves, reads_variable=True)
        self._settle()
        made = [call for call in self.calls()[len(before) :] if call[:2] != ["read", "price"]]
        assert made == [], "the second Run All has made calls other than uncached reads"
        new = {name: self.book.core.snapshot_of(name).as_try.changes for name in self._ids() if name not in runs}
        assert new == {}, "the second Run All has started a try"
        if self._approvals():
            return []
        answers = [self._cells[name].answer for name in CONVERSATION]
        answers += re.findall(r"^row (.*)", self._cells["batch"].text, re.MULTILINE)
        for step in self._stale(answers) if self.is_comparable else ():
            self._note(f"kept: {step}")
            self._check_named(step, self._cells[step.cell])
            if step.tool != "status" or step.result != status_of(step.argument, at_start):
                self._check_named(step, first_cells[step.cell])
        return answers

    def _catch_up(self) -> None:
        """Execute all edits so far, so that what happens next is caused by no edit."""
        self._resume_outdated_work("--wait", approves=True)
        self._execute_all("--wait", approves=True)
        self._settle()

    def _resume_outdated_work(self, options: str, *, approves: bool | None) -> None:
        """Unfinished work resumes with its recorded reads, and only the next execution checks it."""
        if self._has_outdated_work:
            self._execute_all(options, approves=approves)
            self._settle()
            self._has_outdated_work = bool(self._approvals())

    def _stale(self, answers: list[str]) -> list[Step]:
        """Return the reads that now give another result, unless the other side of a payment has that result."""
        steps = self.source.steps_of(answers)
        calls = self.calls()
        stale = []
        for index, step in enumerate(steps):
            if step.tool == "pay":
                continue
            now = status_of(step.argument, calls) if step.tool == "status" else self.source.cost(step.argument)
            payments = [at for at, other in enumerate(steps) if other.tool == "pay"]
            equal = [at for at, other in enumerate(steps) if other[1:] == (step.tool, step.argument, now)]
            is_explained = any(min(index, at) < paid < max(index, at) for at in equal for paid in payments)
            if step.result != now and (step.cell == "batch" or not is_explained):
                stale.append(step)
        return stale

    def _check_named(self, step: Step, cell: Cell) -> None:
        if step.cell == "batch":
            shown = str([output.content for output in cell.outputs])
            notice = "reread=True" if step.tool == "quote" else "You have kept"
            assert notice in shown, f"the batch does not say that it has kept {step}"
            return
        self._until(lambda: re.search(rf"^    \w+ {CONVERSATION[step.cell]} \(", cell.card, re.MULTILINE))
        notice = f"`{step.tool}` now (returns|fails)"
        if step.tool == "quote":
            notice += "|Not (run|read) again: [^.]*`quote`"
        assert re.search(notice, cell.card), f"the card does not name {step}:\n{cell.card}"

    def approve(self) -> None:
        self._decide_any(approves=True)

    def deny(self) -> None:
        self._decide_any(approves=False)

    def steer(self) -> None:
        """Tell the agent to stop, while it is reading or waits for an approval."""
        with self._trap("read", kills=False):
            self._edit_rate()
            self._execute("turn")
            self._until(lambda: self._is_sprung or self._is_idle())
            if not self._is_sprung and self._newest().status != "waiting":
                return
            self._note(f"steer {self._newest().id}")
            self._newest().steer("Do not pay.")
        self.is_comparable = False
        self._settle()
        for bill in _bills("A"):
            self._permitted.pop(bill, None)

    def overtake(self) -> None:
        """Run an edited cell while its previous try is inside a call."""
        place = "read" if self._only_reads else "effect"
        with self._trap(place, kills=False):
            self._edit_rate()
            self.edit(style=f"Sir{len(self._earlier_sources)}")  # so that no steer is repeated
            self._execute("turn")
            self._until(lambda: self._is_sprung or (self._is_idle() and not self._decide_for_turn(approves=True)))
            self.edit(style=f"Sir{len(self._earlier_sources)}")
            cell = self._begin("turn")
            if self._is_sprung and place == "effect":
                self._until(lambda: cell.has_ended or "Waiting for an unsafe call" in cell.text)
                assert not cell.has_ended, "the next try has started during a payment"
        self._finish("turn", cell)

    def kill(self, place: str = "") -> None:
        """Kill the kernel during Run All after an edit. Restart it, perhaps edit again, and run all cells."""
        place = place or self._random.choice(KILL_PLACES)
        nth = {"between tries": 1, "effect": self._random.randint(1, 2), "after_append": self._random.randint(1, 40)}
        with self._trap(place, kills=True, nth=nth.get(place, self._random.randint(1, 5))), suppress(_Killed):
            self._random.choice([self._edit_rate, self._edit_rate, self.edit_data])()
            self._execute_all("--wait", approves=True)
            self._settle()
        self._note("restart")
        self.kernel.stop()
        self._check_payments()
        if not self._only_reads and place not in ("read", "between tries"):
            self.is_comparable = False  # a payment may have an unknown outcome
        self._cells.clear()
        self.open()
        crashed = self.source
        edits = [replace(crashed, tax=crashed.tax + 1), replace(crashed, style="Madam"), replace(crashed, bank="east")]
        self.source = self._random.choice([crashed, self._earlier_sources[-1], *edits])
        self._note(f"edit {_difference(crashed, self.source)}")
        self._store_data()
        self._has_outdated_work |= not _difference(crashed, self.source).keys().isdisjoint(_DATA)
        self.run_all()

    def purge(self) -> None:
        """Purge an old try of a cell or a row, or the newest one of the conversation."""
        runs = self._runs()
        old = [run for run in runs if any(_follows(other.id, run.id) for other in runs)]
        newest = self._newest()
        is_newest = newest is not None and newest.status == "completed" and (not old or self._random.random() < 0.4)
        if is_newest or old:
            run = newest if is_newest else self._random.choice(old)
            self._note(f"purge {run.id}")
            self.book.purge(run.id)
            self._purged.add(run.id)

    def again(self) -> None:
        name = "turn" if self._only_reads else self._random.choice(list(CONVERSATION))
        if self._approvals():
            return  # the option would be refused, or its message queued
        self._permit(*(CONVERSATION.values() if name == "turn" else CONVERSATION[name]))
        self._execute(name, "--again")
        self.is_comparable &= name == "turn"

    def run_it_again(self) -> None:
        self.run_all("")
        reused = [call for call in self._newest().calls() if call.name == "pay" and call.is_copied]
        if not reused:
            return
        call = self._random.choice(reused)
        self._note(f"run {call.position} again: {call.name} {call.input}")
        self._permitted.setdefault(call.input["bill"], call.input["amount"])
        reply = ask(self.kernel, self._cells["turn"].chat, type="run_again", position=call.position)
        assert reply["type"] == "done", reply

    def calls(self) -> list[list]:
        return calls_in(self.kernel.folder)

    def check_journals(self) -> None:
        for run in self._runs():
            assert not run.check().violations, run.id

    def _note(self, text: str) -> None:
        print(f"     {text}")

    def _edit_rate(self) -> None:
        """Make an edit that changes every read, and so the later requests and the amounts."""
        self.edit(rate=next(self._new_rates))

    def _change_to(self, source: Source) -> None:
        changed = _difference(self.source, source)
        self._note(f"edit {changed}")
        self.source = source
        self._store_data()
        if not changed.keys().isdisjoint(_DATA):
            self._has_outdated_work |= bool(self._approvals())
        if "box" in changed:
            assert not self.kernel.execute(f"extras['box'] = {source.box}", cellId="scratch").errors
        for name in changed:
            if name in _EDITS:
                self._execute(_EDITS[name][0])

    def _store_data(self) -> None:
        source = self.source
        store_data(self.kernel.folder, file=source.file, database=source.database, is_down=source.is_down)

    def _execute_all(self, options: str, *, approves: bool | None = None, reads_variable: bool = False) -> None:
        self._note(f"Run All {options}")
        for name in (*DEFINITIONS, *CONVERSATION, "batch"):
            cell = self._send(name, options)
            self._finish(name, cell, decides=bool(options), approves=approves)
            if reads_variable and name in CONVERSATION and self.is_comparable and not self._approvals():
                assert self._printed("run.wait()") == cell.answer, "the variable has the answer of another cell"

    def _printed(self, expression: str) -> str:
        return self.kernel.execute(f"print({expression})", cellId="scratch").text.strip()

    def _check_variable(self) -> None:
        if "turn" in self._cells and self._newest() is not None:
            assert self._printed("run.id") == self._newest().id, "the variable names an earlier try"

    def _check_reads(self) -> None:
        """Compare the reads in the journal of the conversation's newest try with those that the tools have logged."""
        run = self._newest()
        logged = self.calls()
        started_at = self._started_at.setdefault(run.id, self._settled_at) if run else 0
        self._settled_at = len(logged)
        if run is None:
            return
        copies_above = self.book.core.snapshot_of(run.id).as_try.starts_at
        for call in run.calls():
            is_read = call.name in ("price", "quote") and call.status == "completed"
            if not is_read or (call.is_copied and copies_above):
                continue
            since = min(self._updated_at, started_at) if call.name == "quote" else started_at
            assert ["read", call.name, call.input["item"], call.output] in logged[since:], f"{call} has old data"

    def _begin(self, name: str, options: str = "") -> Cell:
        self._note(f"run {name} {options}")
        return self._send(name, options)

    def _send(self, name: str, options: str) -> Cell:
        self._options[name] = options
        if name == "turn":
            self._check_payments()
            self._is_pretending = self.source.pretends
            self._was_pretending = self._is_pretending or (self._was_pretending and options != "--again")
        return self._submit(name, options)

    def _submit(self, name: str, options: str) -> Cell:
        return self.kernel.begin(self.source.cell(name, options), cellId=name)

    def _execute(self, name: str, options: str = "") -> None:
        needs_turn = name in ("second", "third") and ("turn" not in self._cells or self._newest() is None)
        if needs_turn:
            self._execute("turn")
            self._settle()
        self._finish(name, self._begin(name, options), decides=options == "--wait")

    def _finish(self, name: str, cell: Cell, *, decides: bool = False, approves: bool | None = None) -> None:
        """Wait for a cell. With ``--wait``, it ends only once the user has decided about the calls that ask."""

        def has_ended() -> bool:
            # Until the cell shows its card, the try that asks may be one that the cell is replacing.
            if decides and name in CONVERSATION and cell.displays and not cell.has_ended:
                self._decide_for_turn(approves=approves or self._random.random() < 0.85)
                self._keep_answers()
            return cell.has_ended

        self._until(has_ended)
        if "may be out of date" in cell.wait().refusal:
            self._keep_answers()
            cell = self._send(name, self._options[name])
            self._until(has_ended)
        assert not cell.wait().errors, cell.errors[0]
        self._cells[name] = cell

    def _keep_answers(self) -> None:
        """Press Keep wherever a recorded answer is in doubt."""
        for run in self._runs():
            for message, review in self.book.core.snapshot_of(run.id).reviews.items():
                if review.doubts:
                    self._note(f"keep the answer of {run.id}: {review.doubts[0].text}")
                    self.book.core.call(reviews.decide, run.id, message, review.doubts, "keep_answer")

    def _until(self, condition) -> None:
        def is_met() -> bool:
            if not self.kernel.is_alive:
                assert self._is_sprung, "the kernel has died by itself"
                raise _Killed
            return condition()

        self.kernel.until(is_met)

    def _settle(self) -> None:
        self._until(self._is_idle)
        self._check_payments()
        self._check_reads()

    def _is_idle(self) -> bool:
        for run in self._runs():
            if run.id in self._ended:
                continue
            status = run.status
            assert status not in ("halted", "failed"), run.info
            if status == "running":
                return False
            if status == "waiting" and not self._approvals(run):
                return False  # it has not yet woken up for the user's decision
            if self.book.core.snapshot_of(run.id).ended:
                self._ended.add(run.id)
        return True

    def _ids(self) -> list[str]:
        return sorted(name for name in self.book.core.call(storage.ids) if root_of(name) == name)

    def _runs(self) -> list[Run]:
        return [Run(self.book, name) for name in self._ids() if name not in self._purged]

    def _newest(self) -> Run | None:
        """Return the newest try of the conversation, unless it is purged."""
        newest = max(filter(_is_of_turn, self._ids()), key=try_number, default=None)
        return None if newest is None or newest in self._purged else Run(self.book, newest)

    def _approvals(self, *runs: Run) -> list:
        candidates = [run for run in runs or self._runs() if run.id not in self._ended and run.status == "waiting"]
        waiting = [item for run in candidates for item in run.pending(0) if item.subject not in self._answered]
        assert all(item.kind == "approval" for item in waiting), waiting
        return sorted(waiting, key=lambda item: item.input["bill"])

    def _decide_any(self, *, approves: bool) -> None:
        if not self._approvals():
            self._edit_rate()
            self.run_all("")
        waiting = self._approvals()
        if waiting:
            self._decide(self._random.choice(waiting), approves=approves)

    def _decide_for_turn(self, *, approves: bool) -> bool:
        waiting = self._approvals(self._newest())
        if waiting:
            self._decide(waiting[0], approves=approves)
        return bool(waiting)

    def _decide(self, item, *, approves: bool) -> None:
        self._check_payments()
        self._note(f"{'approve' if approves else 'deny'} in {item.run}: {item.prompt}")
        self._answered.add(item.subject)
        run = self.book.get(item.run)
        bill = item.input["bill"]
        if approves:
            if self._permitted.get(bill, 0) is not ANY_AMOUNT:
                self._permitted[bill] = item.input["amount"]
            if self._approved is not None:
                self._approved.add(bill)
            self._was_pretending &= not _is_of_turn(item.run)
            run.approve(item.subject)
        else:
            self._permitted.pop(bill, None)
            self.is_comparable = False
            run.deny(item.subject)

    def _permit(self, *orders: str) -> None:
        self._permitted.update(dict.fromkeys(_bills(*orders), ANY_AMOUNT))

    def _check_payments(self) -> None:
        payments = [call for call in self.calls() if call[0] == "effect"]
        for _, bill, amount, _ in payments[self._checked :]:
            self._note(f"  -> {bill} is paid: {amount}")
            if bill in _bills(*CONVERSATION.values()):
                assert not self._is_pretending, f"{bill} was paid in spite of --pretend"
                assert not self._was_pretending, f"{bill} was paid unasked after --pretend"
            assert bill in self._permitted, f"{bill} was paid without a permission"
            assert self._approved is None or bill in self._approved, f"{bill} was paid after no edit, unasked"
            assert self._permitted.pop(bill) in (amount, ANY_AMOUNT), f"{bill} was permitted with another amount"
        self._checked = len(payments)

    @contextmanager
    def _only_approved_payments(self) -> Iterator[None]:
        self._approved = set()
        yield
        self._approved = None

    @property
    def _is_sprung(self) -> bool:
        return (self.kernel.folder / SPRUNG).exists()

    @contextmanager
    def _trap(self, place: str, *, kills: bool, nth: int = 1) -> Iterator[None]:
        folder = self.kernel.folder
        draft = folder / "draft"
        draft.write_text(json.dumps({"place": place, "kills": kills, "nth": nth}))
        draft.rename(folder / TRAP)
        try:
            yield
        finally:
            self._note(f"the trap at {place} {nth} has {'' if self._is_sprung else 'not '}sprung")
            for name in (TRAP, SPRUNG, "arrivals"):
                (folder / name).unlink(missing_ok=True)


class UserOfVsCode(User):
    """Saves now and then, so the file usually lacks the latest edits. It has each cell before the kernel is killed."""

    def __init__(self, book: Book, kernel: Kernel, source: Source, seed: int = 0) -> None:
        super().__init__(book, kernel, source, seed)
        self._document = Document(kernel, "shop.ipynb")
        self._editor = {name: self._document.add(source.cell(name)) for name in (*DEFINITIONS, *CONVERSATION, "batch")}
        self._saving = random.Random(seed)

    def open(self) -> None:
        self.kernel.start()
        self._document.attach()
        self._define()

    def kill(self, place: str = "") -> None:
        self._save()
        super().kill(place)

    def _save(self) -> None:
        self._note("save")
        self._document.save()

    def _submit(self, name: str, options: str) -> Cell:
        self._editor[name].source = self.source.cell(name, options)
        if self._saving.random() < 0.05:
            self._save()
        return self._document.begin(self._editor[name])


def _bills(*orders: str) -> list[str]:
    return [f"{order}-{bill}" for order in orders for bill in ("goods", "fee")]


def _is_of_turn(run: str) -> bool:
    return run.startswith("clerk-")


def _follows(run: str, earlier: str) -> bool:
    return first_try(run) == first_try(earlier) and try_number(run) > try_number(earlier)


def _difference(before: Source, after: Source) -> dict[str, object]:
    return {name: value for name, value in vars(after).items() if value != getattr(before, name)}
