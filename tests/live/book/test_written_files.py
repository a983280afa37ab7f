"""The files that agentbook writes for a user replace only their own kind, and are never partial."""

import stat

import pytest
from support.full_disk import file_size_limit

import agentbook
from agentbook import Agent, ScriptedModel, UsageError
from agentbook.base import system
from agentbook.durable.runs import backups
from agentbook.models.model import BlockCall
from agentbook.recordings.exchanges import BlockExchange, RecordingFile

pytestmark = pytest.mark.rule("a-file-replaces-only-its-kind")

FOREIGN = [b'{"agentbook":"a column"}\n', b"<!doctype html>\n<title>agentbook</title>", b"PK\x03\x04" + bytes(99)]
PRIVATE = ("page.html", "run.jsonl", "book.zip")


@pytest.fixture
def run(book):
    run = book.start(Agent("greeter", model=ScriptedModel(["Hello."])), "Hi.", state={"./notes": b"x" * 999})
    run.wait()
    return run


@pytest.fixture
def writers(book, run):
    exchange = BlockExchange(BlockCall("r", {"route": "POST /chat"}, 0), {"reply": "Hello."})
    return {
        "page.html": run.export,
        "run.jsonl": run.export,
        "proof": run.prove().save,
        "book.zip": lambda path: book.core.call(backups.backup, path, "here"),
        "answers.jsonl": lambda path: RecordingFile(path).add(exchange),
    }


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "out").mkdir()
    return tmp_path / "out"


def test_a_file_replaces_only_an_empty_one_or_its_own_kind(writers, folder):
    for name, write in writers.items():
        (folder / name).touch()
        write(folder / name)
        if name != "book.zip":  # a backup does not even replace a backup
            write(folder / name)
        if system.HAS_MODES and name in PRIVATE:
            assert stat.S_IMODE((folder / name).stat().st_mode) == 0o600
    contents = {name: (folder / name).read_bytes() for name in writers}
    for name, write in writers.items():
        for other in [*FOREIGN, *(data for kind, data in contents.items() if kind != name)]:
            (folder / name).write_bytes(other)
            with pytest.raises(UsageError, match="Choose another name"):
                write(folder / name)
            assert (folder / name).read_bytes() == other


@pytest.mark.skipif(not system.HAS_MODES, reason="creating a link needs a privilege")
def test_no_link_is_followed(run, writers, folder, tmp_path):
    target = tmp_path / "target"
    for name, write in writers.items():
        (folder / name).symlink_to(target)
        with pytest.raises(UsageError, match="is a link"):
            write(folder / name)
    with pytest.raises(UsageError, match="is a link"):
        agentbook.record(folder / "answers.jsonl")
    target.mkdir()
    with pytest.raises(UsageError, match="not an empty folder"):
        run.state.save(folder / "proof")


def test_a_full_disk_keeps_the_earlier_file_and_leaves_no_other(run, writers, folder):
    names = ["run.jsonl", "proof", "book.zip"]
    for name in names[:-1]:
        writers[name](folder / name)
    before = {path: path.read_bytes() for path in folder.iterdir()}
    for name in names:
        with pytest.raises(UsageError, match="File too large"), file_size_limit(100):
            writers[name](folder / name)
    with pytest.raises(UsageError, match="File too large"), file_size_limit(100):
        run.state.save(folder / "state")
    assert {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()} == before
