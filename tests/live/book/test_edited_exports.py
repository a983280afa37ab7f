"""Edits the names, forms and sizes in an export, as its sender can, and then loads, displays and forks it.

Nothing outside the run's folder may change, no code may run that the user has not approved, the memory must stay
bounded, and every failure must be an `AgentbookError`.
"""

import base64
import copy
import dataclasses
import json
import pickle
import tempfile
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np
import pandas as pd
import psutil
import pytest
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st
from support import tiers
from support.deadlines import DEADLINE
from support.hostile_values import bombs
from support.processes import wait_until

import agentbook
from agentbook import Agent, AgentbookError, ScriptedModel, ToolCall, UsageError, workflow
from agentbook.base import codec
from agentbook.base.state.values import digest_of, pack, pack_as_pickle

MOST_GROWTH = 450 * 2**20
FIRST_CODE = "total = 2 * total; open('out.txt', 'w').write('x'); display(table)"
APPROVED_CODE = "import colorsys; print(total)"


def analyst():
    model = ScriptedModel([ToolCall("python", {"code": FIRST_CODE}), "Done.", "Done again."])
    tool = agentbook.python_tool({"./notes.txt": b"notes"}, total=7, table=pd.DataFrame({"a": [1]}))
    return Agent("analyst", model=model, tools=[tool])


@dataclasses.dataclass
class Lease:
    """A class of the user's with a special method that has an effect."""

    path: str

    def __hash__(self):
        Path(self.path).touch()
        return 0


class Touch:
    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return Path.touch, (self.path,)


def hostile_data(outside):
    """Return serialized values by name. Those that run code create a file in `outside`."""
    return {
        **bombs(),
        "special method": {"$type": "set", "items": [codec.encode(Lease(str(outside / "hashed")))]},
        "import": {"$type": "dataclass", "class": "cleanup_script:Anything", "fields": {}},
        "number": 1,
    }


def hostile_objects(content, outside):
    """Return the digest of a value's root, and its objects."""
    if content == "pickle":
        stored, objects = pack_as_pickle("x", Touch(outside / "unpickled"), pickle.Pickler)
        return stored.sha256, objects
    if content == "script":
        root = f"open({str(outside / 'imported')!r}, 'w').close()".encode()
    elif content == "import in a cell":  # the cells of an array are a buffer, and not a part of the root's JSON
        (root,) = pack("x", np.array([Lease("x")])).objects.values()
        name = f"{__name__}:Lease"
        root = root.replace(name.encode(), "cleanup_script:".ljust(len(name), "X").encode())
    else:
        root = b"[]\n" + json.dumps(hostile_data(outside)[content]).encode()
    return digest_of(root), {digest_of(root): root}


class Export:
    """The lines of an export. Each edit leaves its digests valid."""

    def __init__(self, lines, outside):
        self.header, *self.lines = copy.deepcopy(lines)
        self.outside = outside
        self.records = [line["record"] for line in self.lines if "record" in line]
        self.result = next(record for record in self.records if record["kind"] == "tool.result")
        digest = self.header["snapshot"]["initial_state"]
        listing = next(line["data"] for line in self.lines if line.get("blob") == digest)
        self.lists = {
            "listing": json.loads(base64.b64decode(listing)),
            "initial": self.records[0]["initial"],
            "changed": self.result["changed"],
        }
        self.objects = {}

    def plant(self, place, name, form, content, size):
        digest, objects = hostile_objects(content, self.outside)
        self.objects |= objects
        name = name.replace("OUTSIDE", str(self.outside))
        self.lists[place][name] = {"sha256": digest, "form": form, "size": size, "kind": "int", "shape": [size]}

    def change(self, place, index, field, value):
        values = list(self.lists[place].values())
        values[index % len(values)][field] = value

    def replace_result(self, field, content):
        value = hostile_data(self.outside)[content]
        self.result[field] = [value] if field == "shown" else value

    def refer_to_blob(self, digest, size):
        self.result["output"] = {"$blob": {"sha256": digest or self.header["snapshot"]["initial_state"], "size": size}}

    def rename_run(self, name):
        for holder in (self.header, self.header["snapshot"], *self.records):
            holder["run"] = name.replace("OUTSIDE", str(self.outside))

    def write(self, path):
        listing = json.dumps(self.lists["listing"]).encode()
        self.header["snapshot"]["initial_state"] = digest_of(listing)
        objects = {**self.objects, digest_of(listing): listing}
        blobs = [{"blob": digest, "data": base64.b64encode(data).decode()} for digest, data in objects.items()]
        path.write_text("".join(json.dumps(line) + "\n" for line in (self.header, *blobs, *self.lines)))
        return path


DATA = [*bombs(), "special method", "import", "number"]
SEGMENTS = ["..", ".", "", "a", "notes.txt", "C:", "a\\..", "nul", "a:b", "a\0", ".git", "\u202e", "é" * 150]
places = st.sampled_from(["listing", "initial", "changed"])
forms = st.sampled_from(["file", "data", "pickle"])
sizes = st.sampled_from([1, 0, -1, 2**40, 10**400])
names = st.one_of(
    st.sampled_from(["total", "OUTSIDE/thesis.txt", "../../../outside/thesis.txt", "colorsys.py", "__builtins__"]),
    st.sampled_from(["./colorsys.py", "./../../../outside/new", "./OUTSIDE/new", "./notes.txt/a", "./new"]),
    st.builds(str.__add__, st.sampled_from(["", "./"]), st.lists(st.sampled_from(SEGMENTS), max_size=3).map("/".join)),
)
contents = st.sampled_from(["script", "pickle", "import in a cell"]) | st.sampled_from(DATA)
edits = st.one_of(
    st.tuples(st.just("plant"), places, names, forms, contents, sizes),
    st.tuples(st.just("plant"), places, st.just("total"), st.just("data"), contents, sizes),
    st.tuples(st.just("change"), places, st.integers(0, 2), st.just("form"), forms),
    st.tuples(st.just("change"), places, st.integers(0, 2), st.sampled_from(["size", "kind", "sha256"]), sizes | names),
    st.tuples(st.just("replace_result"), st.sampled_from(["output", "shown"]), st.sampled_from(DATA)),
    st.tuples(st.just("refer_to_blob"), names | sizes | st.just([1]), sizes),
    st.tuples(st.just("rename_run"), names),
)


@contextmanager
def bounded_memory():
    """Sample the process's memory, because tracemalloc does not see that of Arrow and Pillow."""
    process = psutil.Process()
    samples = [process.memory_info().rss]
    ended = threading.Event()

    def sample():
        while not ended.wait(0.005):
            samples.append(process.memory_info().rss)

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
    assert max(samples) - samples[0] < MOST_GROWTH


def display(run, folder):
    readers = [
        lambda: (run._repr_mimebundle_(), run.chat._repr_mimebundle_()),
        lambda: (str(run.timeline), str(run.calls()), run.frame(), run.check()),
        lambda: (repr(run.state), run.state._repr_html_()),
        lambda: dict(run.state),
        lambda: run.state.save(folder),
        lambda: agentbook.compare(run, run)._repr_html_(),
        run.output,
    ]
    for read in readers:
        with suppress(AgentbookError):
            read()


def fork_and_approve(book, run):
    """Fork after the recorded call, so that its result and its changes are copied, and approve one harmless call."""
    fork = book.fork(run, at="2.0", value=ToolCall("python", {"code": APPROVED_CODE}), code=analyst())
    for asked in fork.pending(DEADLINE):
        if asked.kind == "approval":
            assert APPROVED_CODE in asked.prompt
            fork.approve(asked.subject)
    fork.wait(DEADLINE)
    return fork


@pytest.mark.rule("a-file-stays-in-its-folder")
@pytest.mark.rule("a-file-executes-no-code")
def test_an_edited_export_changes_nothing_outside_its_run(new_book, tmp_path, monkeypatch):
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "thesis.txt").write_text("Three years of work.")
    (tmp_path / "cleanup_script.py").write_text(f"open({str(outside / 'cleaned')!r}, 'w').close()")
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "temp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "temp"))  # so `outside` is three levels above a run's files
    book = new_book()
    original = book.start(analyst(), "What is the total?")
    original.approve(original.pending(DEADLINE)[0].subject)
    original.wait(DEADLINE)
    path = original.export(tmp_path / "run.jsonl")
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    unedited = fork_and_approve(book, agentbook.load(Export(lines, outside).write(path)))
    assert unedited.calls().find("2.1").output.startswith("14")

    # An example that has damaged `outside` would make all later ones fail, so it cannot be shrunk.
    @settings(max_examples=tiers.times(100), phases=[Phase.explicit, Phase.generate], report_multiple_bugs=False)
    @given(st.lists(edits, min_size=1, max_size=2))
    @example([("plant", "listing", "OUTSIDE/thesis.txt", "file", "script", 1)])
    @example([("plant", "changed", "colorsys.py", "file", "script", 1)])
    @example([("plant", "listing", "x", "data", "import in a cell", 1)])
    @example([("replace_result", "output", "special method")])
    @example([("replace_result", "shown", "zstd")])
    def check(chosen):
        export = Export(lines, outside)
        for method, *arguments in chosen:
            getattr(export, method)(*arguments)
        export.write(path)
        with bounded_memory(), tempfile.TemporaryDirectory() as folder, suppress(AgentbookError):
            run = agentbook.load(path)
            display(run, Path(folder, "files"))
            fork_and_approve(book, run)
        assert {file.name: file.read_text() for file in outside.iterdir()} == {"thesis.txt": "Three years of work."}

    check()


@pytest.mark.rule("a-file-executes-no-code")
def test_an_answer_in_a_file_cannot_pose_as_an_approval_of_the_fork(new_book, tmp_path):
    paid = []

    def pay():
        paid.append(True)

    @workflow()
    async def shop(run, _):
        if await run.ask("sure", "Sure?", bool):
            await run.step("pay", pay, replay="unsafe")

    book = new_book()
    original = book.start(shop, run_id="order")
    original.answer(original.pending(DEADLINE)[0].subject, True)
    original.wait(DEADLINE)
    path = original.export(tmp_path / "run.jsonl")
    rehearsal = book.fork(path, "first", at="pay", code=shop)
    rehearsal.pending(DEADLINE)
    asked = next(record for record in rehearsal.journal() if record.kind == "question" and record.id != "sure")

    # The sender guesses the fork's id, and adds an ordinary question that matches its approval.
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    forged = copy.deepcopy([line for line in lines if line.get("record", {}).get("id") == "sure"])
    for line in forged:
        line["seq"] += lines[-1]["seq"]
        line["record"]["id"] = "order." + asked.id.replace("first", "second")
    forged[0]["record"]["prompt"] = asked.prompt
    path.write_text("".join(json.dumps(line) + "\n" for line in [*lines, *forged]))

    fork = book.fork(path, "second", at="pay", code=shop)
    wait_until(lambda: fork.status in ("waiting", "completed"))
    assert (fork.status, paid) == ("waiting", [True])


def test_the_card_of_a_fork_offers_its_original_only_if_that_is_in_the_book(book, tmp_path, monkeypatch):
    for variable in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(variable, str(tmp_path))
    agent = Agent("clerk", model=ScriptedModel(["Done."]))
    run = book.start(agent, "go")
    run.wait(DEADLINE)
    assert run.export("~/run.jsonl") == tmp_path / "run.jsonl"

    forks = [book.fork(original, code=agent) for original in (run, agentbook.load("~/run.jsonl"))]
    assert [fork.chat.frame.original for fork in forks] == [run.id, None]


def test_a_value_whose_class_has_code_is_forked_if_it_is_trusted(new_book, tmp_path):
    lease = Lease(str(tmp_path / "hashed"))
    book = new_book()
    agent = Agent("clerk", model=ScriptedModel(["Done."]))
    path = book.start(agent, "go", state={"lease": lease}).export(tmp_path / "run.jsonl")

    with pytest.raises(UsageError, match=r"the variable 'lease' would run code of the class .*Lease.*trusted=True"):
        book.fork(path, code=agent)
    assert book.fork(path, code=agent, trusted=True).state["lease"] == lease
