"""Every effect key has a way out, whatever has happened to its owner: a kill, a cancel, a purge or a restore."""

import os
import random
import shlex
from contextlib import contextmanager

import pytest
from support import tiers
from support.keyed_shop import KINDS, Bank, execute
from support.processes import environment, wait_until
from typer.testing import CliRunner

from agentbook import OperationRejected, UsageError
from agentbook.base.failpoints import set_hook
from agentbook.cli.app import app

pytestmark = pytest.mark.rule("every-key-has-a-way-out")

ORDERS = (1, 2)
UNSETTLED = ("unknown", "running", "in an open saga")


class Operator:
    """Acts on a book that it keeps closed, so that it can restore it. It has none of the runs' code."""

    def __init__(self, new_book, settings, folder):
        self.bank = Bank(folder / "bank")
        self.runs = []
        self.backed_up = None
        self._new_book = new_book
        self._env = environment(settings)
        self._file = folder / "backup.zip"
        self._hours = 0

    @contextmanager
    def book(self):
        with self._new_book() as book:
            yield book

    def command(self, *words):
        done = CliRunner().invoke(app, words, env=self._env, catch_exceptions=False)
        assert done.exit_code == 0, f"{words}: {done.output} {done.exception}"
        return done.output

    def start(self, kind, order, failpoint=None):
        self.runs.append(f"{kind}-{order}-{self._hours}")
        return self.execute(self.runs[-1], failpoint)

    def execute(self, run, failpoint=None):
        self._hours += 1
        execute(self._env, self.bank, run, failpoint, hours=self._hours)
        return run

    def backup(self, meanwhile=lambda: None):
        """Make a backup, and call `meanwhile` between its cut and its copy of the journal."""
        self.backed_up = self.bank.receipts(), [*self.runs]
        self._file.unlink(missing_ok=True)
        set_hook(lambda reached: reached.name == "after_backup_cut" and meanwhile())
        try:
            self.command("server", "backup", str(self._file))
        finally:
            set_hook(None)

    def restore(self):
        """Restore the backup. A backup cannot know later payments, so the operator puts the bank back too."""
        receipts, runs = self.backed_up
        self.runs = [*runs]
        for receipt in self.bank.receipts():
            self.bank.refund(receipt)
        for receipt in receipts:
            (self.bank.folder / receipt).touch()
        self.command("server", "restore", str(self._file), "--replace")

    def effects(self, key=None):
        with self.book() as book:
            return book.effects(key)

    def state(self, order):
        return [effect.state for effect in self.effects(f"pay:{order}")]

    def settle(self):
        """Follow the commands that `agentbook effects list` prints, with the outcomes that the bank knows."""
        for _ in range(3):  # a cancel may be followed by a release
            for line in self.command("effects", "list").splitlines():
                if line.startswith("To settle"):
                    self._follow(shlex.split(line.partition(": agentbook ")[2].partition(" (or")[0]))
        assert [effect for effect in self.effects() if effect.state in UNSETTLED] == []

    def _follow(self, words):
        if words[0] == "cancel":
            self.command(*words)
            return
        (effect,) = self.effects(words[2])
        receipts = self.bank.receipts(effect.run.split("-")[1])
        if words[1] == "release":
            for receipt in receipts:
                self.bank.refund(receipt)
            self.command(*words)
        elif receipts:
            self.command(*(receipts[0] if word == "VALUE" else word for word in words))
        else:
            self.command(*words[:3], "--did-not-happen")


@pytest.fixture
def operator(new_book, agentbook_settings, tmp_path):
    return Operator(new_book, agentbook_settings, tmp_path)


def random_step(operator, rng):
    def start():
        kind = rng.choice(KINDS)
        points = ("after_intent", "inside_tool") if kind == "agent" else ("after_step_attempt", "inside_step")
        operator.start(kind, rng.choice(ORDERS), rng.choice([None, "after_reservation", *points]))

    action = rng.choice(["start"] * 4 + ["continue", "cancel", "cancel", "purge", "backup", "restore", "restore"])
    print(action, operator.runs)
    if action == "start" or not operator.runs:
        start()
    elif action == "continue":
        operator.execute(rng.choice(operator.runs), rng.choice([None, "after_reservation", "inside_undo"]))
    elif action == "backup" or (action == "restore" and operator.backed_up is None):
        operator.backup(rng.choice([start, lambda: None]))
    elif action == "restore":
        operator.restore()
    else:
        with operator.book() as book:
            run = book.get(rng.choice(operator.runs))
            run.cancel()
            if action == "purge" and run.status != "rolling_back":
                book.purge(run.id)
                operator.runs.remove(run.id)


SEEDS = [int(os.environ["SEED"])] if "SEED" in os.environ else range(tiers.times(20))


@pytest.mark.sampled
@pytest.mark.parametrize("seed", SEEDS)
def test_the_printed_commands_settle_every_key_and_nothing_is_paid_twice(operator, seed):
    rng = random.Random(seed)
    for _ in range(10):
        random_step(operator, rng)
        assert all(len(operator.bank.receipts(order)) <= 1 for order in ORDERS)
    operator.settle()
    for order in ORDERS:
        operator.start("workflow", order)
        assert (len(operator.bank.receipts(order)), operator.state(order)) == (1, ["done"])


def test_a_backup_cuts_the_ledger_where_it_cuts_the_journals(operator):
    def pay_both():
        operator.execute(interrupted)
        operator.start("workflow", 2)
        assert len(operator.bank.receipts()) == 2

    interrupted = operator.start("workflow", 1, "after_claim")
    operator.backup(pay_both)
    operator.restore()
    assert operator.effects() == []
    operator.command("resume", interrupted)
    operator.execute(interrupted)
    assert operator.state(1) == ["done"]


def test_a_run_that_is_purged_during_a_backup_keeps_its_key(operator):
    def purge():
        with operator.book() as book:
            book.purge(run)

    run = operator.start("workflow", 1)
    operator.backup(purge)
    operator.restore()
    assert operator.state(1) == ["done"]
    with operator.book() as book:
        assert book.get(run).status == "purged"


def test_the_key_of_a_saga_that_is_cancelled_in_a_copy_can_be_released(operator):
    run = operator.start("saga", 1)
    operator.backup()
    operator.restore()
    with operator.book() as book:
        with pytest.raises(UsageError, match=f"agentbook cancel {run}"):
            book.release("pay:1")
        book.get(run).cancel()
        assert book.effects()[0].state == "done"
        book.release("pay:1")
    assert operator.state(1) == ["released"]


@pytest.mark.parametrize("kind", [KINDS[0], *KINDS[2:]])
def test_a_call_takes_over_the_key_of_one_that_never_started(operator, kind):
    owner = operator.start(kind, 1, "after_reservation")
    wait_until(lambda: operator.state(1) == ["not done"])
    operator.start("workflow", 1)
    (receipt,) = operator.bank.receipts()
    operator.execute(owner)
    assert operator.bank.receipts() == [receipt]
    with operator.book() as book:
        run = book.get(owner)
        assert run.calls().find("pay").output == receipt
        assert "another call took the effect key" in str(run.timeline)
        assert "already done" in run.chat._repr_mimebundle_()["text/html"]


def test_an_unknown_key_can_be_resolved_after_a_purge(operator):
    run = operator.start("workflow", 1, "inside_step")
    assert "agentbook effects resolve pay:1 --value" in operator.command("cancel", run)
    with operator.book() as book:
        book.purge(run)
        (effect,) = book.effects()
        assert effect.key is None
        assert effect.command.startswith(f"agentbook effects resolve {effect.idempotency_key} --value")
        assert "effects resolve" in book.effects()._repr_mimebundle_()["text/html"]
        with pytest.raises(UsageError, match="agentbook effects resolve pay:1 --value"):
            book.release("pay:1")
        with pytest.raises(UsageError, match="exactly one outcome"):
            book.resolve_key("pay:1")
        with pytest.raises(UsageError, match="no call has used"):
            book.resolve_key("pay:2", value="found")
        for _ in range(2):
            book.resolve_key(effect.idempotency_key, value="found")
        with pytest.raises(OperationRejected, match="it is done"):
            book.resolve_key("pay:1", did_not_happen=True)
    duplicate = operator.start("workflow", 1)
    with operator.book() as book:
        assert book.get(duplicate).wait() == "found"
