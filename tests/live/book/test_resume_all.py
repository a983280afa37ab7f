"""`resume_all` resumes the runs that need no decision, and reports the others."""

import json

import pytest
from support.agents import held
from support.agents.ledger import Ledger
from support.halting_agents import asks, calling, charge, look, send, start_with_bug
from support.processes import wait_until
from typer.testing import CliRunner

import agentbook
from agentbook import Budget, crashlab, workflow
from agentbook.base.errors import ConfigError
from agentbook.cli.app import app


@workflow()
async def sleeps(run, _):
    await run.sleep("nap", 3600)


def reasons(entries):
    return {each.run: each.reason for each in entries}


def test_it_resumes_halted_runs_and_leaves_every_decision_to_the_user(book):
    untouched = [
        book.start(what, "hi", run_id=run)
        for run, what in {"unknown": calling(charge), "approval": calling(send), "ask": asks, "sleep": sleeps}.items()
    ]
    book.start(calling(look), "hi", run_id="done").wait()
    fixed = start_with_bug(book, a="billing", b="billing")
    wait_until(lambda: [run.status for run in untouched] == ["halted", "waiting", "waiting", "waiting"])
    before = [(run.revision, run.journal()) for run in untouched]

    report = book.resume_all()

    assert reasons(report.resumed) == {"a": "error", "b": "error"}
    assert reasons(report.skipped) == {"unknown": "halt", "approval": "approval", "ask": "question", "sleep": None}
    assert report.failed == []
    assert [run.wait() for run in fixed] == ["42", "42"]
    assert book.resume_all(reason="halt").resumed == book.resume_all(reason="approval").resumed == []
    assert [(run.revision, run.journal()) for run in untouched] == before


def test_filters_select_by_status_reason_and_agent(book):
    billing, support = start_with_bug(book, a="billing", b="support")
    for filters in ({"status": "running"}, {"reason": "budget"}, {"agent": "sales"}):
        report = book.resume_all(**filters)
        assert report.resumed == report.skipped == []
    assert reasons(book.resume_all(status="halted", reason="error", agent="billing").resumed) == {"a": "error"}
    assert (billing.wait(), support.status) == ("42", "halted")
    for invalid in ({"status": "completed"}, {"reason": "bug"}, {"agents": "billing"}, {"max_cost": -1}):
        with pytest.raises(ConfigError):
            book.resume_all(**invalid)


def test_a_limit_is_changed_only_for_the_runs_that_reached_it(book):
    spent = book.start(calling(look), "hi", run_id="spent", budget=Budget(max_model_calls=1))
    wait_until(lambda: spent.status == "halted")
    assert reasons(book.resume_all(max_cost=5).skipped) == {"spent": "budget"}
    assert reasons(book.resume_all(max_model_calls=5, max_iterations=1).resumed) == {"spent": "budget"}
    assert spent.wait() == "done"


def test_a_run_is_resumed_only_once_its_process_is_gone(book, agentbook_settings, tmp_path, monkeypatch):
    monkeypatch.setenv("LEDGER", str(tmp_path / "ledger"))
    ledger = Ledger(tmp_path / "ledger")
    with crashlab.holder("support.agents.held:agent", settings=agentbook_settings, start="r", input="hi") as child:
        wait_until(lambda: ledger.count("hold") == 1)
        assert reasons(book.resume_all().skipped) == {"r": None}
        child.kill()
    ledger.path.with_name(held.GATE).touch()
    wait_until(lambda: reasons(book.resume_all(status="running").resumed) == {"r": "interrupted"})
    book.register(held.agent)
    assert book.get("r").wait() == held.ANSWER


@pytest.fixture
def unaudited_book(settings):
    with agentbook.open(settings=settings) as book:
        yield book


def test_the_cli_reports_damaged_runs_and_resumes_the_others(unaudited_book):
    book = unaudited_book
    damaged, whole = start_with_bug(book, damaged="billing", whole="billing")
    names = book.core.connection.names
    book.core.service.call(book.core.connection.publish, names.journal(damaged.id, "agent"), b'{"v": 99}')
    book.core.service.call(book.core.connection.publish, names.run("garbled"), b"{")

    def cli(*words):
        variables = {"AGENTBOOK_NAMESPACE": book.settings.namespace, "AGENTBOOK_DURABILITY": "process"}
        return CliRunner().invoke(app, ["resume", *words, "--dir", str(book.settings.dir)], env=variables)

    for contradiction in (["whole", "--all"], ["--all", "--force"], ["whole", "--agent", "billing"], []):
        assert cli(*contradiction).exit_code != 0
    assert whole.status == "halted"
    result = cli("--all", "--agent", "billing", "--json")
    report = {action: [each["run"] for each in entries] for action, entries in json.loads(result.stdout).items()}
    assert (result.exit_code, report) == (1, {"resumed": ["whole"], "skipped": [], "failed": ["damaged", "garbled"]})
    assert whole.wait() == "42"
