"""A notebook does not get a default book unawares, when its runs are in another one."""

import re

import pytest
from support.kernels import Kernel

import agentbook
from agentbook.base.settings import Settings
from agentbook.book.second_book import announce_second_book
from agentbook.crashlab.notebook_outputs import comparable
from agentbook.jetstream.server import embedded


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """A folder whose default book has one run."""
    folder = tmp_path_factory.mktemp("my project")
    with agentbook.open(dir=folder / ".agentbook", durability="process") as book:
        book.start(agentbook.Agent("greeter", model=agentbook.ScriptedModel(["Hello."])), "Hi", run_id="old").wait()
    yield folder
    embedded.down(book.settings, force=True)


@pytest.fixture
def kernel_below(project):
    kernel = Kernel(project / "notebooks" / "2027", AGENTBOOK_DIR="").start()
    yield kernel
    kernel.stop()
    embedded.down(Settings(dir=kernel.folder / ".agentbook"), force=True)


@pytest.mark.rule("a-second-book-is-announced")
def test_a_cell_names_both_books_once_and_its_advice_opens_the_other(project, kernel_below):
    kernel = kernel_below
    kernel.execute("%load_ext agentbook\nimport logging\nlogging.basicConfig(filename='log.txt')")
    notice = kernel.execute("%runs").text
    assert f"new book in {kernel.folder / '.agentbook'}." in notice
    assert f"the book in {project / '.agentbook'}," in notice
    assert kernel.value("len(book.runs())") == "0"
    assert comparable("%runs", [{"output_type": "stream", "text": notice}]) == [], "nbval's book is never announced"

    down, up = re.findall("`(.*?)`", notice)
    kernel.execute(down)
    assert "new book" not in kernel.execute("%runs").text
    kernel.execute(down)
    assert "new book" not in kernel.execute(up).text
    assert kernel.value("book.get('old').wait()") == "'Hello.'"


@pytest.mark.rule("no-default-book-after-a-failed-open")
def test_a_book_that_fails_to_open_is_not_replaced_by_the_default_one(tmp_path):
    kernel = Kernel(tmp_path).start()
    try:
        kernel.execute("%load_ext agentbook\n%agentbook connect nats://127.0.0.1:1")
        assert "Run its cell again" in kernel.execute("%runs").text
        assert not (tmp_path / "store").exists()
        kernel.execute("%agentbook up")
        assert kernel.value("len(book.runs())") == "0"
    finally:
        kernel.stop()
        embedded.down(Settings(dir=tmp_path / "store"), force=True)


@pytest.mark.rule("a-second-book-is-announced")
def test_a_script_is_told_unless_it_names_its_book(project, monkeypatch, caplog):
    (project / "jobs" / ".agentbook").mkdir(parents=True)  # a folder without a book is passed over
    (project / "jobs" / "daily").mkdir()
    monkeypatch.chdir(project / "jobs" / "daily")
    monkeypatch.setenv("AGENTBOOK_DIR", ".agentbook")
    announce_second_book(Settings().with_environment())
    monkeypatch.delenv("AGENTBOOK_DIR")
    announce_second_book(Settings(dir=".agentbook"))
    assert caplog.messages == []

    announce_second_book(Settings())
    assert "set AGENTBOOK_DIR=../../.agentbook" in caplog.text
