"""Today's code continues the data that a release has written (CONTRIBUTING.md, Released data)."""

import asyncio
import hashlib
import json
import runpy
import socket
import sys
from pathlib import Path
from types import SimpleNamespace
from zipfile import ZipFile

import pytest
from support.deadlines import DEADLINE
from typer.testing import CliRunner

import agentbook
from agentbook import Durable, OperationRejected, RunHalted, StepMismatch, UsageError, workflow
from agentbook.base import system
from agentbook.base.settings import Settings
from agentbook.cli.app import app
from agentbook.jetstream.server import embedded
from agentbook.testing import assert_replays

RELEASED = Path(__file__).parents[2] / "released"
FIRST = RELEASED / "0.1.0"
AGENTS = RELEASED / "0.1.0-agents"

# Never change a line. If a test fails on these files, it also fails on a user's.
DIGESTS = {
    "0.1.0/analysis.jsonl": "3701dfc05da1b019efb54b969026849d9c56bcee90ebb51c321ca0e2cbe946f3",
    "0.1.0/backup.zip": "db46666aeea785f782779d12b02a8b02a763401659be568405d86ea9b367cb15",
    "0.1.0/book.zip": "6980b103a1034c957b9094c886649bb06d8b2511c7e212a4488bab837220a75d",
    "0.1.0/finished.jsonl": "982065daee69fc19fe6dc4a301637da8b1b505544c6960f58776fd2cbfe1cc3c",
    "0.1.0-agents/backup.zip": "bda66172b6e6d18dec62ba9bde9b6b35de44b0d6051541d0a90e8826f723df3d",
}


@pytest.fixture
def shop():
    return SimpleNamespace(**runpy.run_path(str(FIRST / "shop.py"), run_name="shop"))


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("AGENTBOOK_DURABILITY", "process")
    yield tmp_path / ".agentbook"
    embedded.down(Settings(dir=tmp_path / ".agentbook"), force=True)


def unpack_as_the_original(folder):
    """Unpack the book as if it had always been in this folder. Otherwise it would count as a copy."""
    with ZipFile(FIRST / "book.zip") as archive:
        archive.extractall(folder)
    file = folder / "identity.json"
    here = {"path": str(folder.resolve()), "host": socket.gethostname(), "birth": system.birth(file)}
    file.write_text(json.dumps(json.loads(file.read_text()) | here))


def approve(run):
    (request,) = run.pending(DEADLINE)
    run.approve(request.subject)
    return run.wait()


def assert_state_is_there(run):
    assert run.state["orders"].to_dict("list") == {"status": ["paid", "paid", "void"], "amount": [10, 20, 300]}
    assert run.state["limit"] == 100
    assert run.state["./notes.txt"] == b"Ada prefers email."


def assert_runs_continue(book, shop):
    assert book.get("finished").wait() == "receipt 1"
    assert book.start(shop.billing, "1", run_id="duplicate").wait() == "receipt 1"
    assert asyncio.run(shop.invoice_cell(book)) == "receipt 4"
    book.get("question").answer("carrier", "DHL")
    assert book.get("question").wait() == "receipt 3, shipped by DHL"
    assert shop.bank == []

    assert approve(book.get("approval")) == "receipt 2"
    assert shop.bank == [2]

    assert_state_is_there(book.get("analysis"))
    report = approve(book.get("analysis"))
    assert report.startswith("total: 30\nnotes: Ada prefers email.\n")
    if sys.version_info[:2] == (3, 11):
        assert "doubled: 42" in report
    else:
        assert "double is stored, but cannot be loaded here: its code was compiled by Python 3.11" in report
    assert all(book.get(run.id).check() for run in book.runs())


@pytest.mark.rule("released-data-stays-readable")
def test_the_files_are_those_that_the_release_wrote():
    files = [*RELEASED.glob("*/*.zip"), *RELEASED.glob("*/*.jsonl")]
    found = {file.relative_to(RELEASED).as_posix(): hashlib.sha256(file.read_bytes()).hexdigest() for file in files}
    assert found == DIGESTS


@pytest.mark.rule("released-data-stays-readable")
def test_the_runs_of_a_book_continue(folder, shop):
    unpack_as_the_original(folder)
    with agentbook.open(dir=folder) as book:
        book.register(shop.billing, shop.checkout, shop.analyst)
        assert_runs_continue(book, shop)


@pytest.mark.rule("released-data-stays-readable")
def test_the_runs_of_a_backup_continue(folder, shop):
    words = ["server", "restore", str(FIRST / "backup.zip"), "--dir", str(folder)]
    assert "suspended: 4 runs" in CliRunner().invoke(app, words, catch_exceptions=False).output
    with agentbook.open(dir=folder) as book:
        book.register(shop.billing, shop.checkout, shop.analyst)
        book.trust()
        book.resume_all(reason="suspended")
        assert_runs_continue(book, shop)


@pytest.mark.rule("released-data-stays-readable")
def test_an_export_is_read_and_replayed(shop):
    finished = agentbook.load(FIRST / "finished.jsonl")
    assert finished.output() == "receipt 1"
    assert finished.check()
    assert_replays(FIRST / "finished.jsonl", shop.billing)
    assert shop.bank == []

    analysis = agentbook.load(FIRST / "analysis.jsonl")
    assert analysis.status == "waiting"
    assert analysis.check()
    assert_state_is_there(analysis)


@pytest.fixture
def agents(folder):
    CliRunner().invoke(app, ["server", "restore", str(AGENTS / "backup.zip"), "--dir", str(folder)])
    with agentbook.open(dir=folder, settings=Settings(replay_waits=True)) as book:
        book.trust()
        book.resume_all(reason="suspended")
        yield SimpleNamespace(**runpy.run_path(str(AGENTS / "agents.py"), run_name="agents"), book=book)


@pytest.mark.rule("released-data-stays-readable")
@pytest.mark.parametrize("name", ["manager", "desk"])
def test_agents_in_a_tool_keep_their_answers_through_several_replays(agents, name):
    agents.customers[:] = ["Bob", "Ada", "Cy"]
    run = agents.book.start(getattr(agents, name), "Go.", run_id=name)
    for _ in range(2):
        (question,) = run.pending(DEADLINE)
        assert question.kind == "question"
        run.answer(question.subject, True)
    run.wait(DEADLINE)
    answers = [json.loads(answer)["pay"] for answer in run.calls().find("delegate").output]
    assert (answers, agents.bank) == (agents.customers, ["Cy"])


@pytest.mark.anyio
async def test_an_agent_that_was_part_of_a_block_or_a_workflow_is_not_started_again(agents):
    @workflow()
    async def support(run, _):
        return await run.agent("clerk", agents.shop, "Ada")

    book = agents.book
    advice = r"Finish the run with version 0\.1\.0"
    with pytest.raises(OperationRejected, match=advice):
        await agents.shop.run("Ada", capabilities=[Durable("block", book=book)])
    with pytest.raises(StepMismatch, match=advice):
        async with book.run("block") as run:
            await run.agent("clerk", agents.shop, "Ada")
    with pytest.raises(RunHalted, match=advice):
        await book.start(support, "Go.", run_id="support")
    (ask,) = book.get("support").chat.asks
    assert "0.1.0" in ask.detail
    assert "renamed" not in dict(ask.choices).values()
    with pytest.raises(UsageError, match=advice):
        book.get("support").override("renamed", "shop", "clerk")
    assert agents.bank == []

    book.get("block").override("added", "clerk")
    async with book.run("block") as run:
        await run.agent("clerk", agents.shop, "Bob")
    assert agents.bank == ["Bob"]
