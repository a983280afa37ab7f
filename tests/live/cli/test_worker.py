"""`agentbook worker` as a process: loading code, shutdown, and errors."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from support.deadlines import DEADLINE, NEVER
from support.processes import wait_until

from agentbook.base.errors import ConfigError, UsageError
from agentbook.book.run import snapshot_of
from agentbook.book.runtime.code_loading import load_source, tagged_cells
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.durable.journal.records import Claim
from agentbook.jetstream.client.streams import HISTORY, TASKS

SOURCE = textwrap.dedent("""
    import asyncio, os
    from pathlib import Path
    from agentbook import Agent, ScriptedModel, ToolCall, handler, tool

    @tool(replay="safe")
    async def look() -> str:
        with open(os.environ["CALLS"], "a") as calls:
            calls.write(f"{os.getpid()}\\n")
        gate = Path(os.environ["GATE"])
        while not gate.exists():
            await asyncio.sleep(0.02)
        return "seen"

    clerk = Agent("clerk", model=ScriptedModel([ToolCall("look"), "done"]), tools=[look])

    @handler("count")
    async def count(ctx):
        await ctx.complete(ctx.input + 1)
""")


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("CALLS", str(tmp_path / "calls"))
    monkeypatch.setenv("GATE", str(tmp_path / "gate"))
    (tmp_path / "agents.py").write_text(SOURCE)
    return tmp_path


@contextlib.contextmanager
def a_worker(book, folder, *arguments):
    """A worker process on the book's server."""
    settings = book.settings
    process = subprocess.Popen(
        [Path(sys.executable).with_name("agentbook"), "worker", *arguments],
        cwd=folder,
        text=True,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=os.environ
        | {
            "AGENTBOOK_DIR": str(settings.dir.absolute()),
            "AGENTBOOK_NAMESPACE": settings.namespace,
            "AGENTBOOK_DURABILITY": settings.durability,
            "AGENTBOOK_ACK_WAIT": str(settings.ack_wait),
            "AGENTBOOK_SERVER_GRACE": "2",
        },
    )
    try:
        yield process
    finally:
        if process.poll() is None:
            process.kill()
        process.communicate()


def begin(book, folder, name, given):
    """Start a run whose code only the worker has."""
    sys.path.insert(0, str(folder))
    try:
        import agents_under_test as agents
    finally:
        sys.path.remove(str(folder))
    book.core.service.call(book._starter.create, first_snapshot(getattr(agents, name), "r", given, book=book.core.id))
    return book.get("r")


@pytest.fixture
def start(book, folder):
    (folder / "agents_under_test.py").write_text(SOURCE)
    yield lambda name, given: begin(book, folder, name, given)
    sys.modules.pop("agents_under_test", None)


def a_notebook(path, *cells):
    """A notebook of code cells, each with its tags."""
    found = [
        {
            "cell_type": "code",
            "metadata": {"tags": tags},
            "source": text.splitlines(keepends=True),
            "outputs": [],
            "execution_count": None,
        }
        for text, tags in cells
    ]
    path.write_text(json.dumps({"nbformat": 4, "nbformat_minor": 5, "metadata": {}, "cells": found}))
    return path.name


def claims(run):
    return [record for record in run.journal() if isinstance(record, Claim)]


def test_sigterm_drains_the_turn_in_flight(book, folder, start):
    run = start("clerk", "hi")
    with a_worker(book, folder, "agents.py", "--no-engine") as worker:
        assert "serves clerk, count" in worker.stdout.readline()
        wait_until((folder / "calls").exists)
        worker.send_signal(signal.SIGTERM)
        assert "1 turn in flight" in worker.stdout.readline()
        (folder / "gate").touch()
        assert worker.wait() == 0
    assert [record.kind for record in run.journal()][-1] == "commit"
    assert run.status == "running"
    with a_worker(book, folder, "agents.py", "--no-engine"):
        assert run.wait() == "done"
    assert len((folder / "calls").read_text().split()) == 1
    assert {claim.delivery for claim in claims(run)} == {1}


def test_second_signal_releases_the_turn_to_another_worker(new_book, folder, start):
    book = new_book(ack_wait=NEVER)
    (folder / "agents_under_test.py").write_text(SOURCE)
    run = begin(book, folder, "clerk", "hi")
    with a_worker(book, folder, "agents.py", "--no-engine") as worker:
        worker.stdout.readline()
        wait_until((folder / "calls").exists)
        for _ in range(2):
            worker.send_signal(signal.SIGTERM)
            worker.stdout.readline()
        assert worker.wait() == 0
    (folder / "gate").touch()
    with a_worker(book, folder, "agents.py", "--no-engine"):
        assert run.wait() == "done"
    assert len(claims(run)) == 3  # two of the first turn, one of the second


def test_import_error_shows_only_the_users_frames(book, folder):
    (folder / "bad.py").write_text("import gc\nprint('threshold', gc.get_threshold()[0])\n1 / 0")
    with a_worker(book, folder, "bad.py") as worker:
        text, _ = worker.communicate(timeout=DEADLINE)
    assert (worker.returncode, text.count("ZeroDivisionError"), text.count("threshold 20000")) == (2, 1, 1)
    assert [Path(line.split('"')[1]).name for line in text.splitlines() if 'File "' in line] == ["bad.py"]


def test_import_error_exits_despite_a_running_thread(book, folder):
    (folder / "bad.py").write_text("import threading\nthreading.Thread(target=threading.Event().wait).start()\n1 / 0")
    with a_worker(book, folder, "bad.py") as worker:
        text, _ = worker.communicate(timeout=DEADLINE)
    assert (worker.returncode, text.count("ZeroDivisionError")) == (2, 1)


def test_only_the_types_that_are_asked_for_are_served(book, folder):
    with a_worker(book, folder, "agents.py", "--types", "count", "--concurrency", "3") as worker:
        line = worker.stdout.readline()
    assert "serves count on nats://" in line
    assert "concurrency 3" in line
    assert "engine on" in line


def test_of_a_notebook_only_the_tagged_cells_run_and_its_agent_has_the_notebooks_digest(book, folder, start):
    notebook = a_notebook(
        folder / "agents.ipynb",
        ("raise SystemExit('not this one')", []),
        (f"%load_ext agentbook\n{SOURCE}", ["agentbook"]),
        ("%magic", ["other"]),
    )
    run = start("clerk", "hi")
    (folder / "gate").touch()
    with a_worker(book, folder, notebook, "--no-engine"):
        assert run.wait() == "done"
    # The starter is alive, so the worker would have handed the run back had the digests differed.
    assert claims(run)[0].code == snapshot_of(run).digest


@pytest.mark.parametrize(
    ("cells", "said"),
    [
        ([("x = 1\n%matplotlib inline\n", ["agentbook"])], r"cell 1, line 2: %matplotlib needs IPython"),
        ([("1", []), ("files = !ls", ["agentbook"])], r"cell 2, line 1: !ls needs IPython"),
        ([("%%turn clerk\nhi", ["agentbook"])], r"%%turn needs IPython"),
        ([("%load_ext agentbook\n%load_ext autoreload", ["agentbook"])], r"line 2: %load_ext needs IPython"),
        ([("%%turn clerk\nIt's late", ["agentbook"])], r"line 1: %%turn needs IPython"),
        ([("print?", ["agentbook"])], r"print\? needs IPython"),
        ([("x = (", ["agentbook"])], r"cell 1, line 1: invalid Python"),
        ([("x = 1", [])], "cell of bad.ipynb is tagged 'agentbook'"),
    ],
)
def test_cells_that_a_worker_cannot_execute_are_refused(tmp_path, cells, said):
    with pytest.raises(ConfigError, match=said):
        load_source(str(tmp_path / a_notebook(tmp_path / "bad.ipynb", *cells)))


def test_line_that_loads_the_extension_is_skipped_except_in_a_string(tmp_path):
    cell = "%load_ext agentbook\nif True:\n    %reload_ext agentbook\nhint = '''\n%load_ext agentbook\n'''"
    a_notebook(tmp_path / "shop.ipynb", (cell, ["agentbook"]))
    assert tagged_cells(tmp_path / "shop.ipynb") == {1: "\nif True:\n    pass\n" + cell[cell.index("hint") :]}


@pytest.mark.parametrize(
    ("cells", "said"),
    [
        ([("x = 1", ["agentbook"])], "defines nothing to run"),
        ([("import pydantic_ai as p\nshop = p.Agent('test', deps_type=int)", ["agentbook"])], "shop needs deps"),
    ],
)
def test_invalid_notebook_source_is_rejected_with_advice(book, folder, cells, said):
    import re

    with a_worker(book, folder, a_notebook(folder / "bad.ipynb", *cells)) as worker:
        text, _ = worker.communicate(timeout=DEADLINE)
    assert worker.returncode == 2
    assert re.search(said, text), text
    assert "Traceback" not in text


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["nothing.py"], "no file nothing.py"),
        (["agents.py", "--types", "typist"], "has no type typist; it has: clerk, count"),
    ],
)
def test_a_source_or_type_that_is_not_there_is_named(book, folder, arguments, said):
    with a_worker(book, folder, *arguments) as worker:
        text, _ = worker.communicate(timeout=DEADLINE)
    assert worker.returncode == 2
    assert said in text


@pytest.mark.parametrize(("source", "said"), [("nothing_here", "module 'nothing_here'"), ("no.py", "no file no.py")])
def test_loading_a_missing_source_names_it(monkeypatch, source, said):
    monkeypatch.setattr(sys, "path", sys.path.copy())
    with pytest.raises(ConfigError, match=said):
        load_source(source)


def test_a_worker_serves_a_script_and_skips_its_main_block(book, folder):
    main = 'if __name__ == "__main__":\n    import agentbook\n    agentbook.open().start(count, 1)\n'
    (folder / "script.py").write_text(f"{SOURCE}\n{main}")
    with a_worker(book, folder, "script.py") as worker:
        assert "serves clerk" in worker.stdout.readline()
    assert book.runs() == []


def test_a_file_that_would_start_its_runs_in_each_worker_is_refused_with_what_to_do(book, folder):
    (folder / "script.py").write_text(f"{SOURCE}\nimport agentbook\nagentbook.open().start(count, 1)\n")
    with a_worker(book, folder, "script.py") as worker:
        text, _ = worker.communicate(timeout=DEADLINE)
    assert worker.returncode == 2
    assert "script.py opens a book while a worker loads it" in text
    assert '`if __name__ == "__main__":`' in text
    assert "Traceback" not in text
    assert book.runs() == []


def test_a_worker_without_a_terminal_skips_a_breakpoint(book, folder, start):
    source = SOURCE.replace('    return "seen"', '    breakpoint()\n    return "seen"')
    for name in ("agents.py", "agents_under_test.py"):
        (folder / name).write_text(source)
    (folder / "gate").touch()
    run = start("clerk", "hi")
    with a_worker(book, folder, "agents.py") as worker:
        assert run.wait() == "done"
        assert any("Skipped the breakpoint in look()" in line for line in worker.stdout)
    assert run.calls().find("look").output == "seen"


def test_worker_recreates_its_deleted_consumer(book, folder, start):
    run = start("count", 1)
    import agents_under_test as agents

    book.register(agents.count)
    assert run.wait() == 2
    connection = book.core.connection
    stream, durable = connection.names.stream(TASKS), connection.names.stream("w-count")
    seen = []

    async def deleted():
        ensure = connection.ensure_consumer

        async def broken(*arguments, **more):
            seen.append(book.core.worker.healthy)
            connection.ensure_consumer = ensure
            raise RuntimeError("not yet")

        connection.ensure_consumer = broken
        await connection.api.call(f"CONSUMER.DELETE.{stream}.{durable}")

    book.core.service.call(deleted)
    wait_until(lambda: seen)
    wait_until(lambda: not book.core.worker.healthy or book.core.worker.broken_for == 0)
    assert book.start(agents.count, 5, run_id="after").wait() == 6
    wait_until(lambda: book.core.worker.healthy)


def test_worker_that_cannot_pull_exits_with_the_reason(new_book, folder):
    book = new_book()
    with a_worker(book, folder, "agents.py", "--no-engine", "--broken", "1") as worker:
        assert "serves" in worker.stdout.readline()
        connection = book.core.connection
        stream = connection.names.stream(TASKS)
        book.core.service.call(connection.api.call, f"STREAM.DELETE.{stream}")
        text, _ = worker.communicate(timeout=DEADLINE)
        assert worker.returncode == 1
        assert "could not pull tasks for 1 s" in text


def test_dead_letter_is_listed_and_requeued(book, monkeypatch):
    monkeypatch.setattr("agentbook.durable.runs.engine.MAX_DELIVERED", 4)  # the backoff doubles with each delivery
    event = b'{"v":99,"type":"step.continue","run":"r","step":"agent","iteration":0,"attempt":1}'
    history = book.core.connection.names.event("r")
    book.core.service.call(book.core.connection.publish, history, event)
    wait_until(book.dead_letters)
    letter = book.dead_letters()[0]
    assert (letter.run, letter.subject, letter.text) == ("r", history, event.decode())
    assert "99" in letter.error
    before = book.core.service.call(book.core.connection.count, HISTORY, history)
    assert book.replay_dead_letter(letter.seq) == "r"
    assert book.core.service.call(book.core.connection.count, HISTORY, history) == before + 1
    with pytest.raises(UsageError, match=f"Dead letter {letter.seq}"):
        book.replay_dead_letter(letter.seq)
    wait_until(book.dead_letters)  # it is still unreadable
