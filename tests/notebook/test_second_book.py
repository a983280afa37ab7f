"""A notebook does not get a default book unawares, when its runs are in another one."""

import re

import pytest
from support.kernels import Kernel

import agentbook
from agentbook.base.settings import Settings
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


@pytest.mark.rule("no-second-default-book")
def test_a_cell_names_both_books_and_each_advice_opens_one(project, kernel_below):
    kernel = kernel_below
    kernel.execute("%load_ext agentbook\nimport agentbook")
    refusal = kernel.execute("%runs").text
    assert f"in {kernel.folder / '.agentbook'}, because this project has one in {project / '.agentbook'}." in refusal
    assert not (kernel.folder / ".agentbook").exists()

    shared, separate = re.findall("`(%agentbook up .*?)`", refusal)
    assert shared == "%agentbook up --dir ../../.agentbook"
    for _run_all in range(2):
        assert not kernel.execute(f"{shared}\n%cd {project.anchor}").errors
    assert kernel.value("book.get('old').wait()") == "'Hello.'"

    kernel.execute(f"%agentbook down\n%cd -q '{kernel.folder}'\n{separate}\n%agentbook down")
    assert kernel.value("len(agentbook.current().runs())") == "0", "the choice is needed only once"


@pytest.mark.rule("no-second-default-book")
def test_a_notebook_that_has_changed_its_directory_is_refused(project, tmp_path):
    kernel = Kernel(project, AGENTBOOK_DIR="").start()
    try:
        refusal = kernel.execute(f"%load_ext agentbook\n%cd {tmp_path}\n%runs").text
        kernel.execute(re.findall("`(%agentbook up .*?)`", refusal)[0])
        assert kernel.value("book.get('old').wait()") == "'Hello.'"
    finally:
        kernel.stop()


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
