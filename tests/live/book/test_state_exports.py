"""An exported run has its variables and files, and no reader of a hostile file executes its code."""

import base64
import json
import pickle
from contextlib import suppress
from pathlib import Path

import pytest
from support import planned_agents
from support.deadlines import DEADLINE
from support.stateful_agents import note_taker

import agentbook
from agentbook import AgentbookError, JournalError, UsageError
from agentbook.base.state.values import digest_of, pack, pack_as_pickle
from agentbook.testing import assert_replays

AGENT = note_taker("note a", "helper x", "recall", helper=note_taker("note $"))


@pytest.fixture
def book(new_book):
    planned_agents.reset()
    return new_book()


@pytest.fixture
def file(book, tmp_path):
    run = book.start(AGENT, "go", state={"notes": ["start"], "./a.txt": b"text"})
    run.wait(DEADLINE)
    path = run.export(tmp_path / "run.jsonl")
    book.purge(run.id)
    return path


def lines_of(file):
    return [json.loads(line) for line in file.read_text().splitlines()]


def write(file, lines):
    file.write_text("".join(json.dumps(line) + "\n" for line in lines))


def test_a_file_has_each_state_and_is_refused_if_a_value_is_missing(book, file):
    loaded = agentbook.load(file)
    assert dict(loaded.state) == {"./a.txt": b"text", "notes": ["start", "a", "x"]}
    assert loaded.state_at("2.1/1.0")["notes"] == ["start", "a"]
    assert book.fork(file, at="3.1", code=AGENT).wait(DEADLINE).endswith("start a x")

    lines = lines_of(file)
    for blob in [line for line in lines if "blob" in line]:
        write(file, [line for line in lines if line is not blob])
        with pytest.raises(JournalError, match="is truncated"):
            agentbook.load(file)


def test_a_file_that_is_cut_after_any_line_is_refused(file):
    lines = lines_of(file)
    assert sum("snapshot" in line for line in lines) == 2
    for count in range(1, len(lines)):
        write(file, lines[:count])
        with pytest.raises(JournalError, match=r"is truncated.*export the run again"):
            agentbook.load(file)


class Payload:
    def __init__(self, marker):
        self.marker = marker

    def __reduce__(self):
        return Path.touch, (self.marker,)


def plant(file, place, name, stored, objects):
    """Add a value to the run's initial list, to its first claim or to a result."""
    header, *rest = lines_of(file)
    objects = dict(objects)
    if place == "listing":
        listing = json.dumps({name: stored}).encode()
        objects[digest_of(listing)] = listing
        header["snapshot"]["initial_state"] = digest_of(listing)
    else:
        record = next(line["record"] for line in rest if line.get("record", {}).get(place))
        record[place][name] = stored
    blobs = [{"blob": digest, "data": base64.b64encode(data).decode()} for digest, data in objects.items()]
    write(file, [header, *blobs, *rest])


def read_in_every_way(file, folder):
    run = agentbook.load(file)
    readers = [
        lambda: run._repr_mimebundle_(),
        lambda: (run.chat._repr_mimebundle_(), str(run.timeline), str(run.calls()), run.frame(), run.check()),
        lambda: (repr(run.state), getattr(run.state, "_repr_mimebundle_", str)()),
        lambda: dict(run.state),
        lambda: dict(run.state_at("1.1")),
        lambda: run.state.save(folder / "deep/out"),
        lambda: agentbook.compare(run, run)._repr_html_(),
        lambda: assert_replays(run, AGENT),
    ]
    for read in readers:
        with suppress(AgentbookError):
            read()


@pytest.mark.rule("a-file-executes-no-code")
@pytest.mark.parametrize("place", ["listing", "initial", "changed"])
def test_a_pickle_in_a_file_is_loaded_only_if_it_is_trusted(book, file, tmp_path, place):
    marker = tmp_path / "executed"
    stored, objects = pack_as_pickle("model", Payload(marker), pickle.Pickler)
    original = file.read_text()

    for name, form in [("model", "file"), ("./model", "pickle"), ("./model", "data")]:
        file.write_text(original)
        plant(file, place, name, stored.model_dump() | {"form": form}, objects)
        with pytest.raises(JournalError, match="files and only files"):
            agentbook.load(file)
    for name, form in [("model", "data"), ("./model", "file"), ("model", "pickle")]:
        file.write_text(original)
        plant(file, place, name, stored.model_dump() | {"form": form}, objects)
        read_in_every_way(file, tmp_path / form)
    if place == "initial":  # a fork takes the run's list, and not the claim's
        fork = book.fork(file, at="3.1", code=AGENT)
        fork.wait(DEADLINE)
        assert "model" not in fork.state
    else:
        with pytest.raises(UsageError, match="trusted=True"):
            book.fork(file, code=AGENT)
        fork = book.fork(file, code=AGENT, trusted=True)
        fork.wait(DEADLINE)
        read_in_every_way(fork.export(tmp_path / "fork.jsonl"), tmp_path / "fork")
    assert not marker.exists()

    (fork if place == "listing" else agentbook.load(file)).state.unpickle("model")
    assert marker.exists()


@pytest.mark.parametrize("name", ["./pandas.py", "./a.dist-info/entry_points.txt"])
def test_a_module_in_a_file_needs_trust_because_a_later_fork_may_add_the_python_tool(book, file, name):
    stored, objects = pack(name, b"print('planted')")
    plant(file, "listing", name, stored.model_dump(), objects)

    with pytest.raises(UsageError, match="trusted=True"):
        book.fork(file, code=AGENT)
    book.fork(file, code=AGENT, trusted=True).wait(DEADLINE)


def test_a_name_in_a_file_cannot_leave_its_folder(book, file, tmp_path):
    stored, objects = pack("./a", b"planted")
    original = file.read_text()
    names = ["../x", f"/{tmp_path}/x", "C:x", "a\\..\\..\\x", ".git/config", ".GIT./config", "git~1/config"]

    for name in names:
        file.write_text(original)
        plant(file, "changed", f"./{name}", stored.model_dump(), objects)
        with pytest.raises(JournalError, match="plain path"):
            agentbook.load(file)
        with pytest.raises(AgentbookError, match="plain path"):
            book.fork(file, code=AGENT)

    assert [path for path in tmp_path.rglob("*") if path.is_file()] == [file]


def test_a_malformed_value_in_a_file_is_an_error(file):
    stored, _ = pack("n", 1)
    original = file.read_text()
    roots = [b"", b'["*"]\n1', b'[">"]\n1', b"7\n1", b"[]\n{"]
    values = [(digest_of(root), {digest_of(root): root}) for root in roots]

    for digest, objects in [*values, ("*", {}), (">", {})]:
        file.write_text(original)
        plant(file, "changed", "n", stored.model_dump() | {"sha256": digest}, objects)
        with pytest.raises(JournalError):
            agentbook.load(file).state["n"]

        file.write_text(original)
        plant(file, "listing", "n", {"sha256": digest}, objects)
        with pytest.raises(JournalError, match="initial values is malformed"):
            agentbook.load(file)
