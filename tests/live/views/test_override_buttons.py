"""A refused call is shown beside the recorded one, and is settled from the card or the command line."""

import json
import threading

import pytest
from support.deadlines import DEADLINE
from support.reasons import raises_reason
from typer.testing import CliRunner

from agentbook import RunHalted, StepMismatch, workflow
from agentbook.base.errors import OperationRejected, UsageError
from agentbook.cli.app import app
from agentbook.live_views.chat_actions import act

pytestmark = [pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")]


class Bank:
    def __init__(self):
        self.paid = []

    def pay(self, customer, token=""):
        self.paid.append(customer)
        return f"receipt {len(self.paid)}"


@pytest.fixture
def bank():
    return Bank()


def halted(run):
    with pytest.raises(RunHalted):
        run.wait(DEADLINE)
    (ask,) = run.chat.asks
    return ask


def click(run, ask, ruling):
    message = {"type": "rule", "ruling": ruling, "subject": ask.subject, "since": ask.since}
    run.book.core.service.call(act, run, message, "ada")


def offered(ask):
    return [button.answer for button in ask.buttons]


def changed_run(book, bank, *new_steps):
    """Return a run that has recorded `pay`, and is resumed with code that calls `new_steps` instead."""
    versions = [None]

    @workflow()
    async def checkout(run, _):
        if versions[-1] is None:
            await run.step("pay", bank.pay, "ann")
            raise KeyError("a bug")
        return [await run.step(name, bank.pay, "bob", token="sk-very-secret") for name in versions[-1]]

    book.redact("sk-very-secret")
    run = book.start(checkout, None, run_id="r")
    halted(run)
    versions.append(new_steps)
    run.resume()
    return run


def test_the_card_of_a_halted_workflow_shows_both_calls_and_settles_them(book, bank):
    run = changed_run(book, bank, "charge")
    first = halted(run)
    assert all(part in first.lines for part in ("step: pay", "returned: receipt 1", "step: charge", 'customer="bob"'))
    assert "token=" in first.lines
    assert "very-secret" not in f"{run.chat}{run.journal()}"
    click(run, first, "added")
    at_completion = halted(run)
    assert offered(at_completion) == ["removed", "resume"]
    with raises_reason(OperationRejected, "moved_on"):
        click(run, first, "removed")
    click(run, at_completion, "removed")
    assert (run.wait(), bank.paid) == (["receipt 2"], ["ann", "bob"])
    with raises_reason(OperationRejected, "moved_on"):
        click(run, first, "added")
    assert sum(": ada " in row.label for row in run.timeline.rows()) == 2
    assert "fence" not in str(run.timeline)
    assert "ada confirmed that the code no longer calls it" in str(run.timeline)


@pytest.mark.anyio
async def test_the_card_of_a_cell_takes_one_ruling_and_asks_to_run_the_cell_again(book, bank):
    async def cell(customer):
        async with book.run("r") as run:
            return await run.step("pay", bank.pay, customer)

    await cell("ann")
    with pytest.raises(StepMismatch, match=r'The refused call: pay\(customer="bob"\)'):
        await cell("bob")
    run = book.get("r")
    (ask,) = run.chat.asks
    assert offered(ask) == ["renamed", "added", "removed"]
    click(run, ask, "added")
    with raises_reason(OperationRejected, "moved_on"):
        click(run, ask, "renamed")
    assert [each.kind for each in run.chat.asks] == ["rerun"]
    assert await cell("bob") == "receipt 2"
    assert run.chat.asks == ()


def test_the_command_line_lists_the_rulings_and_records_one(book, bank, monkeypatch):
    monkeypatch.setenv("AGENTBOOK_NAMESPACE", book.settings.namespace)
    monkeypatch.setenv("AGENTBOOK_DURABILITY", "process")

    def cli(*arguments):
        return CliRunner().invoke(app, [*arguments, "--dir", str(book.settings.dir)], catch_exceptions=False).output

    run = changed_run(book, bank, "charge")
    halted(run)
    assert "agentbook control override r renamed pay charge" in cli("pending")
    assert json.loads(cli("pending", "--json"))[0]["mismatch"]["attempted"] == "charge"
    with pytest.raises(UsageError, match="renamed takes 2"):
        cli("control", "override", "r", "renamed", "pay")
    cli("control", "override", "r", "renamed", "pay", "charge")
    assert (run.wait(), bank.paid) == (["receipt 1"], ["ann"])


@pytest.mark.anyio
@pytest.mark.parametrize(
    "argument",
    [float("nan"), 10**5000, b"\xff", {1: {2}}, threading.Lock(), "\ud800\u2028  refused:", "x" * 2_000_000],
    ids=["nan", "huge", "bytes", "set", "lock", "hostile", "long"],
)
async def test_a_refused_call_is_shown_whatever_its_arguments(book, argument):
    def send(*parts, **options):
        return "sent"

    async with book.run("r") as run:
        await run.step("send", send)
    with pytest.raises(StepMismatch) as caught:
        async with book.run("r") as run:
            await run.step("send", send, argument, to="bob")
    (ask,) = book.get("r").chat.asks
    assert "bob" in ask.lines
    assert "bob" in ask.html
    assert ask.lines.splitlines().count("  refused:") == 1
    assert len(ask.lines + ask.html) < 30_000
    assert len(str(caught.value)) < 1_000
