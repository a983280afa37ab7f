"""Today's code continues the data that a release has written (CONTRIBUTING.md, Released data)."""

import asyncio
import hashlib
import json
import runpy
import socket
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
AGENTS = RELEASED / "0.1.0-agents"

# Never change a line. If a test fails on these files, it also fails on a user's.
DIGESTS = {
    "0.1.0/analysis.jsonl": "3701dfc05da1b019efb54b969026849d9c56bcee90ebb51c321ca0e2cbe946f3",
    "0.1.0/backup.zip": "db46666aeea785f782779d12b02a8b02a763401659be568405d86ea9b367cb15",
    "0.1.0/book.zip": "6980b103a1034c957b9094c886649bb06d8b2511c7e212a4488bab837220a75d",
    "0.1.0/finished.jsonl": "982065daee69fc19fe6dc4a301637da8b1b505544c6960f58776fd2cbfe1cc3c",
    "0.1.0-agents/backup.zip": "bda66172b6e6d18dec62ba9bde9b6b35de44b0d6051541d0a90e8826f723df3d",
    "0.2.0/analysis.jsonl": "314e7722d932f0b5f738358551a9ba201a52fc9faca37b9b5dd8d44c82fefee7",
    "0.2.0/backup.zip": "139dcc7e2fe3c2045f8612db6dfb71ad74ecb379f384c1757301c21efab785af",
    "0.2.0/book.zip": "8bdfcf7be54cb173bb3fe695a6afde94a3d2f91826cf6c0b9be3008a084c1dc6",
    "0.2.0/finished.jsonl": "41dd49ae1de1720b807e58ddddb441cf2d77ca063009ed3877ceb1b80ed9249f",
    "0.3.0/analysis.jsonl": "c2ed61a5a572c7c7b4404b299dcce56a8936ff2c5ebb9f8c0e66ea40e848c594",
    "0.3.0/backup.zip": "efb26962184d3ac49ce5512f36c27bacbdf2a53d3c2b99dec284935ac3e1fa59",
    "0.3.0/book.zip": "889bf5419f55827914d840c2b845aa42e8d167f0945b6f45c0e461fef2879699",
    "0.3.0/finished.jsonl": "af1ef5917ea792a704410dea0e4a732bbf13baa3d27303720fa7f76a3893cfaa",
}


@pytest.fixture(params=["0.1.0", "0.2.0", "0.3.0"])
def release(request):
    return RELEASED / request.param


@pytest.fixture
def shop(release):
    return SimpleNamespace(**runpy.run_path(str(release / "shop.py"), run_name="shop"))


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("AGENTBOOK_DURABILITY", "process")
    yield tmp_path / ".agentbook"
    embedded.down(Settings(dir=tmp_path / ".agentbook"), force=True)


def unpack_as_the_original(release, folder):
    """Unpack the book as if it had always been in this folder. Otherwise it would count as a copy."""
    with ZipFile(release / "book.zip") as archive:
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
    assert "double is stored, but cannot be loaded here: its code was compiled by Python 3.11" in report
    assert all(book.get(run.id).check() for run in book.runs())


def assert_new_runs_continue(book, shop):
    """Continue the kinds of runs that are frozen since 0.2.0."""
    shop.bank.clear()
    pretended = book.start(shop.buyer(10), "Restock.", cell="pretended", pretend={"reorder": "not ordered"})
    assert pretended.wait() == "not ordered"
    assert book.get("forked").wait() == "receipt 1"
    assert [request.kind for request in book.get("unknown").pending()] == ["unknown"]
    book.register(shop.complaint)
    book.get("complaint").answer("rating", 4)
    assert book.get("complaint").wait() == "receipt 5, rated 4"
    assert shop.bank == []

    assert approve(book.start(shop.buyer(30), "Restock.", cell="edited")) == "ordered 30"
    assert book.start(shop.buyer(20), "Restock.", cell="edited").wait() == "ordered 20"
    assert shop.bank == [30]


def assert_conversations_and_decisions_continue(book, shop):
    """Continue the kinds of runs that are frozen since 0.3.0."""
    shop.bank.clear()
    book.register(shop.listener)
    conversation = book.get("conversation")
    conversation.follow_up("four")
    assert conversation.wait() == "one " * 100 + " two three four"

    assert book.start(shop.buyer(50), "Restock.", cell="kept").wait() == "ordered 40"
    assert book.get("paused").info.status_text.startswith("paused")
    assert shop.bank == []


@pytest.mark.rule("released-data-stays-readable")
def test_the_files_are_those_that_the_release_wrote():
    files = [*RELEASED.glob("*/*.zip"), *RELEASED.glob("*/*.jsonl")]
    found = {file.relative_to(RELEASED).as_posix(): hashlib.sha256(file.read_bytes()).hexdigest() for file in files}
    assert found == DIGESTS


@pytest.mark.rule("released-data-stays-readable")
def test_the_runs_of_a_book_continue(release, folder, shop):
    unpack_as_the_original(release, folder)
    with agentbook.open(dir=folder) as book:
        book.register(shop.billing, shop.checkout, shop.analyst)
        assert_runs_continue(book, shop)
        if release.name != "0.1.0":
            assert_new_runs_continue(book, shop)
        if release.name == "0.3.0":
            assert_conversations_and_decisions_continue(book, shop)


@pytest.mark.rule("released-data-stays-readable")
def test_the_runs_of_a_backup_continue(release, folder, shop):
    words = ["server", "restore", str(release / "backup.zip"), "--dir", str(folder)]
    unfinished = {"0.1.0": 4, "0.2.0": 6, "0.3.0": 8}[release.name]
    assert f"suspended: {unfinished} runs" in CliRunner().invoke(app, words, catch_exceptions=False).output
    with agentbook.open(dir=folder) as book:
        book.register(shop.billing, shop.checkout, shop.analyst)
        book.trust()
        book.resume_all(reason="suspended")
        assert_runs_continue(book, shop)


@pytest.mark.rule("released-data-stays-readable")
def test_an_export_is_read_and_replayed(release, shop):
    finished = agentbook.load(release / "finished.jsonl")
    assert finished.output() == "receipt 1"
    assert finished.check()
    assert_replays(release / "finished.jsonl", shop.billing)
    assert shop.bank == []

    analysis = agentbook.load(release / "analysis.jsonl")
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
    assert "renamed" not in [button.answer for button in ask.buttons]
    with pytest.raises(UsageError, match=advice):
        book.get("support").override("renamed", "shop", "clerk")
    assert agents.bank == []

    book.get("block").override("added", "clerk")
    async with book.run("block") as run:
        await run.agent("clerk", agents.shop, "Bob")
    assert agents.bank == ["Bob"]
