"""Copied and moved folders, backups, and moving a book to a cluster."""

import asyncio
import json
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from zipfile import ZipFile

import pytest
from support.deadlines import DEADLINE
from support.nats_servers import Cluster
from support.processes import wait_until
from support.stateful_agents import note_taker, stored_digests
from typer.testing import CliRunner

import agentbook
from agentbook import Agent, ScriptedModel, ToolCall, tool, workflow
from agentbook.base.clock import SettableClock
from agentbook.base.errors import ConfigError, JournalTruncated, RunHalted, RunWaiting, ServerError, UsageError
from agentbook.base.settings import Settings
from agentbook.blocks.claims import acquire, first_snapshot_of_block
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.cli.app import app
from agentbook.durable.runs import backups, idempotent_start, storage
from agentbook.durable.runs.dispatching import ensure
from agentbook.durable.runs.suspended_copies import in_a_copy
from agentbook.jetstream.client import stream_backups, streams
from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.server import copy_detection, embedded
from agentbook.jetstream.server.folder import Folder
from agentbook.jetstream.server.nats_server import users_of

LARGE = os.urandom(400_000).hex()
paid = []


@tool(replay="unsafe")
async def pay(*, call: ToolCall) -> str:
    """Pay."""
    paid.append(call.key)
    return "paid"


payer = Agent("payer", model=ScriptedModel([ToolCall("pay", {}), "done"]), tools=[pay])


@workflow()
async def order(run, seconds):
    large = await run.step("fetch", lambda: LARGE, replay="safe")
    if seconds:
        await run.sleep("nap", seconds)
    else:
        await run.ask("ok", "Pay?", bool)
    await run.agent("pay", payer, "pay")
    return large == LARGE


@pytest.fixture
def opened(tmp_path, monkeypatch):
    """Opens the book of a folder in the test's own, which is the current one."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("AGENTBOOK_DURABILITY", "process")
    paid.clear()
    with ExitStack() as books:
        yield lambda name: books.enter_context(agentbook.open(dir=tmp_path / name))
    for folder in filter(os.path.isdir, tmp_path.iterdir()):
        embedded.down(Settings(dir=folder), force=True)


def command(*words):
    done = CliRunner().invoke(app, words, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.output


def waiting(book, run_id, seconds=0, what=order):
    with pytest.raises(RunWaiting):
        book.start(what, seconds, run_id=run_id).wait(DEADLINE, until="pause")


def leave_asleep(folder, run_id):
    """Leave a run in a short sleep. Its timer reaches the server only when no book is open to wake the run."""
    with agentbook.open(dir=folder, clock=SettableClock(datetime.now(UTC))) as book:
        waiting(book, run_id, 2)

    async def arm():
        connection = await connect(book.core.target, book.settings)
        await ensure(connection, await storage.load(connection, run_id))
        assert await connection.count(streams.TIMERS, connection.names.subject(">"))
        await connection.close()

    asyncio.run(arm())


def queued(book, run_id):
    """A run whose task no worker has taken."""
    book.core.call(idempotent_start.start, first_snapshot(payer, run_id, "pay", book="gone"))


async def enter(book):
    async with book.run("cell"):
        pass


def id_of(book):
    return book.core.service.call(book.core.connection.book_id)


def keys():
    """The book's id in the key of each payment, by its run."""
    found = {key.split(".")[1].partition("~")[0]: key.split(".")[0] for key in paid}
    assert len(found) == len(paid)
    return found


def served(path):
    """Return how a supervisor started in this folder classifies it: a copy, or None."""
    folder = Folder(path)
    copy_detection.recognise(folder)
    return copy_detection.copy_in(folder)


def copy_if_there(old, new):
    with suppress(FileNotFoundError):  # a draft of the server
        shutil.copy2(old, new)


def linked(old, new):
    new.symlink_to(old)


def to_another_disk(old, new):
    shutil.copytree(old, new)
    shutil.rmtree(old)


@pytest.fixture
def original(tmp_path):
    (tmp_path / "one" / "jetstream").mkdir(parents=True)
    assert served(tmp_path / "one") is None
    # File timestamps have a resolution of a few milliseconds, and no real server starts that fast.
    made = (tmp_path / "one" / "identity.json").stat().st_mtime_ns
    wait_until(lambda: tmp_path.touch() or tmp_path.stat().st_mtime_ns > made)
    return tmp_path / "one"


@pytest.mark.parametrize("how", [shutil.copytree, os.rename, to_another_disk, linked])
def test_folder_is_a_copy_only_if_the_original_still_exists(original, tmp_path, how):
    how(original, tmp_path / "two")
    found = served(tmp_path / "two")
    assert (found is not None) == (how is shutil.copytree)
    assert served(tmp_path / "two") == found


def test_copy_that_replaces_its_original_is_detected_and_so_is_its_copy(original, tmp_path):
    original.rename(tmp_path / "aside")
    shutil.copytree(tmp_path / "aside", original)
    first = served(original)
    assert "which it replaced" in first.what
    assert served(tmp_path / "aside") is None
    assert served(shutil.copytree(original, tmp_path / "third")).id != first.id


def test_unfinished_runs_of_a_copy_are_suspended_until_resumed(opened, caplog):
    book = opened("one")
    waiting(book, "asks")
    queued(book, "queued")
    book.core.call(acquire, first_snapshot_of_block("cell", book="gone", created=book.runs()[0].created))
    old = id_of(book)
    book.close()  # its server runs on
    leave_asleep("one", "sleeps")
    shutil.copytree("one", "two", copy_function=copy_if_there)
    with ThreadPoolExecutor() as threads:
        copy, other = threads.map(opened, ["two", "two"])
    assert copy.core.target == other.core.target
    assert copy.core.target.url != book.core.target.url
    assert copy.core.target.password != book.core.target.password
    assert "a copy made on" in caplog.text

    copy.register(order, payer)
    copy.get("asks").answer("ok", True)
    for run in (copy.start(order, 0, run_id="asks"), copy.attach("sleeps"), copy.attach("queued", force=True)):
        with pytest.raises(RunHalted, match="may repeat work"):
            run.wait()
        assert run.status == "halted"
        assert "a copy made on" in run.timeline.head.headline
    with pytest.raises(RunHalted, match="%resume cell"):
        asyncio.run(enter(copy))
    assert copy.start(order, 2, run_id="new").wait(DEADLINE)  # by then the older sleep is over too
    assert keys() == {"new": id_of(other)} != {"new": old}
    assert [each.kind for each in copy.pending()] == ["suspended"] * 4

    assert {copy.get(each.run).resume() for each in copy.pending()} == {"released"}
    asyncio.run(enter(opened("two")))  # it is not suspended a second time
    assert all(copy.get(run).wait(DEADLINE) and copy.get(run).check() for run in ("asks", "sleeps", "queued"))
    assert keys() == {"new": id_of(copy), "asks": old, "sleeps": old, "queued": old}


def test_cancelling_a_saga_in_a_copy_runs_no_compensation(opened):
    @workflow()
    async def trip(run, _):
        async with run.saga() as saga:
            await saga.do("book", lambda: "room", undo=lambda *_: paid.append("refund"))
            await run.ask("ok", "Go?", bool)

    waiting(opened("one"), "trip", what=trip)
    shutil.copytree("one", "two", copy_function=copy_if_there)
    run = opened("two").start(trip, 0, run_id="trip")
    run.cancel()
    assert (run.status, paid) == ("cancelled", [])


def suspend(book, run_id, **more):
    changes = {"suspended": "a copy", **more}
    book.core.call(storage.change, run_id, lambda run: run.model_copy(update=changes))


def test_release_includes_child_runs_and_keeps_the_code(book):
    for run_id, more in {"above": {"starts_from": 0}, "below": {"started_by": "above"}, "other": {}}.items():
        queued(book, run_id)
        suspend(book, run_id, **more)
    book.get("above").resume()
    assert [each.run for each in book.pending()] == ["other"]
    assert book.core.call(storage.load, "above").snapshot.pin == payer.pin


@pytest.mark.parametrize("torn", [{"dispatch": 0}, {"iteration": -1}, {"accepted_seq": 1000}])
def test_inconsistently_copied_run_cannot_be_released(book, torn):
    waiting(book, "asks")
    step = book.core.call(storage.load, "asks").snapshot.step
    suspend(book, "asks", step=step.model_copy(update=torn))
    with pytest.raises(JournalTruncated, match="being copied"):
        book.get("asks").resume()


def test_folder_moved_while_its_server_runs_keeps_its_id(opened, tmp_path):
    book = opened("one")
    waiting(book, "asks")
    old = id_of(book)
    book.close()
    (tmp_path / "one").rename("two")
    moved = opened("two")
    run = moved.start(order, 0, run_id="asks")
    run.answer("ok", True)
    assert run.wait(DEADLINE)
    assert keys() == {"asks": old} == {"asks": id_of(moved)}
    assert not (tmp_path / "one").exists()


def test_open_book_does_not_continue_in_a_copy_that_replaces_it(opened, tmp_path):
    book = opened("one")
    shutil.copytree("one", "two", copy_function=copy_if_there)
    (tmp_path / "one").rename("aside")
    (tmp_path / "two").rename("one")
    lease, password = book.core.target.lease, book.core.target.password
    wait_until(lambda: "was replaced" in lease.trouble or lease.target.password != password)
    assert lease.target.password == password


def test_backup_of_active_runs_is_crash_consistent(opened, tmp_path, monkeypatch):
    enough = threading.Event()

    @workflow()
    async def busy(run, _):
        while not await run.step("look", enough.is_set, replay="safe"):
            await run.agent("help", helper, "hi")
        return "over"

    @tool(replay="safe")
    async def look() -> str:
        """Look."""
        return "seen"

    async def model(request):
        return "over" if enough.is_set() else ToolCall("look", {})

    helper = Agent("helper", model=model, tools=[look], max_iterations=10_000)
    book = opened("one")
    runs = [book.start(what, "hi") for what in (busy, helper) * 3]

    async def late(*arguments, download=stream_backups.download):
        turns = runs[-1].info.turns
        await asyncio.to_thread(wait_until, lambda: runs[-1].info.turns > turns + 1)
        return await download(*arguments)

    monkeypatch.setattr(stream_backups, "download", late)  # as in a large book, whose runs advance during the backup
    wait_until(lambda: runs[-1].info.turns > 2)
    command("server", "backup", "book.zip", "--dir", "one")
    enough.set()
    with pytest.raises(UsageError, match="is open"):
        command("server", "restore", "book.zip", "--dir", "one", "--replace")
    old = id_of(book)
    book.close()
    with pytest.raises(UsageError, match="--replace"):
        command("server", "restore", "book.zip", "--dir", "one")
    damaged = bytearray((tmp_path / "book.zip").read_bytes())
    damaged[200] ^= 1
    (tmp_path / "bad.zip").write_bytes(damaged)
    with pytest.raises(UsageError, match="damaged"):
        command("server", "restore", "bad.zip", "--dir", "one", "--replace")

    assert "suspended: 6 runs" in command("server", "restore", "book.zip", "--dir", "one", "--replace")
    command("resume", "--all", "--reason", "suspended", "--dir", "one")
    book = opened("one")
    book.register(busy, helper)
    assert [book.get(run.id).wait() for run in runs] == ["over"] * 6
    assert all(book.get(run.id).check() for run in runs)
    assert id_of(book) != old


def test_copy_of_a_copy_keeps_the_first_suspension_reason(book):
    waiting(book, "asks")
    run = book.core.call(storage.load, "asks").snapshot
    for why in ("made on Monday", "made on Friday"):
        run = book.core.call(in_a_copy, run, why, "id")
    assert run.suspended == "made on Monday"


@pytest.fixture
def backed_up(opened):
    """The closed book `one` with a waiting run, and `book.zip` of it."""
    with opened("one") as book:
        waiting(book, "asks")
    command("server", "backup", "book.zip", "--dir", "one")


def test_forged_backup_sends_no_api_requests_and_deletes_nothing(opened, backed_up):
    orders = {"subject": "$JS.API.STREAM.DELETE.AGENT_RUNS", "data": "", "seq": 1, "headers": {}}
    letters = [
        orders,
        orders | {"subject": "dead.x 0\r\n\r\nPUB other"},
        orders | {"subject": "dead.x", "headers": {"Nats-Rollup": "all"}},
    ]
    for forged in [*({"dead": [each]} for each in letters), {"trees": {"x": {"runs": {"x": orders}}}}, {"states": {}}]:
        with ZipFile("book.zip") as good, ZipFile("bad.zip", "w") as bad:
            for name in good.namelist():
                data = good.read(name)
                bad.writestr(name, json.dumps(json.loads(data) | forged) if name == "book.json" else data)
        with pytest.raises(UsageError, match="Nothing was changed"):
            command("server", "restore", "bad.zip", "--dir", "one", "--replace")
    assert opened("one").get("asks").status == "waiting"


def test_a_restore_with_more_replicas_than_servers_deletes_nothing(opened, backed_up):
    with pytest.raises(ServerError, match="not restored"):
        command("server", "restore", "book.zip", "--dir", "one", "--replace", "--replicas", "3")
    assert opened("one").get("asks").status == "waiting"


def test_a_restore_that_stops_in_its_first_upload_leaves_no_empty_book(opened, backed_up, monkeypatch):
    async def silent(*_):
        raise TimeoutError

    with monkeypatch.context() as patch:
        patch.setattr(stream_backups, "upload", silent)
        with pytest.raises(ServerError, match="not restored"):
            command("server", "restore", "book.zip", "--dir", "one", "--replace")
    with pytest.raises(ConfigError, match="partly restored"):
        opened("one")
    command("server", "restore", "book.zip", "--dir", "one")
    assert opened("one").get("asks").status == "halted"


def test_only_the_upload_of_a_restore_goes_without_a_sync_for_each_record(opened, backed_up, monkeypatch, tmp_path):
    settings = Settings(dir=tmp_path / "two")
    upload = stream_backups.upload
    durabilities = []

    async def observed(*arguments):
        durabilities.append(embedded.status(settings).durability)
        await upload(*arguments)

    monkeypatch.setattr(stream_backups, "upload", observed)
    monkeypatch.setenv("AGENTBOOK_DURABILITY", "disk")
    command("server", "restore", "book.zip", "--dir", "two")
    assert set(durabilities) == {"process"}
    assert embedded.status(settings).durability == "disk"
    with opened("two") as book:  # a server that is in use is not restarted
        assert book.get("asks").status == "halted"
        with embedded.one_sync(settings) as unchanged:
            assert unchanged.durability == "disk"


def test_server_of_a_folder_with_a_similar_path_is_not_reused(opened, tmp_path):
    opened("one copy")
    assert users_of(Folder(tmp_path / "one copy"))
    for other in (tmp_path / "one", tmp_path, tmp_path.parents[-1] / tmp_path.name / "one copy"):
        assert not users_of(Folder(other))


def test_partly_restored_book_cannot_be_opened(book):
    book.core.call(streams.note, {streams.RESTORING: "yes"})
    with pytest.raises(ConfigError, match="partly restored"):
        agentbook.open(settings=book.settings)
    book.core.call(streams.note, {streams.RESTORING: ""})


def test_book_moved_to_a_cluster_resumes_only_there(opened, tmp_path, monkeypatch, request):
    cluster = Cluster(tmp_path / "cluster")
    request.addfinalizer(cluster.kill)
    monkeypatch.setenv("AGENTBOOK_URL", cluster.start().url())
    book = opened(".agentbook")
    waiting(book, "asks")
    queued(book, "queued")
    for text in ("one", "two"):
        book.get("queued").steer(text)
    old = id_of(book)
    book.close()
    leave_asleep(".agentbook", "sleeps")

    command("server", "backup", "shop.zip", "--dir", ".agentbook")
    command("server", "restore", "shop.zip")
    command("server", "restore", "shop.zip", "--dir", ".agentbook", "--replace")
    assert "3 resumed" in command("resume", "--all", "--reason", "suspended")
    left = opened(".agentbook")
    left.register(order, payer)
    with agentbook.open() as moved:
        assert not moved.core.embedded
        for base in (streams.JOURNAL, streams.RUNS):
            assert len(moved.core.service.call(moved.core.connection.info, base)["cluster"]["replicas"]) == 2
        moved.register(order, payer)
        moved.get("asks").answer("ok", True)
        assert all(moved.get(run).wait(DEADLINE) and moved.get(run).check() for run in ("asks", "sleeps", "queued"))
        assert [each.content for each in moved.get("queued").inputs()] == ["one", "two"]
    assert keys() == {"asks": old, "sleeps": old, "queued": old}
    assert [item.kind for item in left.pending()] == ["suspended"] * 3


def test_a_backup_replaces_no_file(book, tmp_path):
    def back_up(path):
        book.core.call(backups.backup, path, "here")

    orders = tmp_path / "orders.csv"
    orders.write_text("order\n42\n")
    back_up(tmp_path / "shop.zip")
    earlier = (tmp_path / "shop.zip").read_bytes()
    for path in (orders, tmp_path, tmp_path / "shop.zip"):
        with pytest.raises(UsageError, match=r"it exists.* Choose another name"):
            back_up(path)
    assert orders.read_text() == "order\n42\n"
    assert (tmp_path / "shop.zip").read_bytes() == earlier


def test_a_backup_has_the_variables_and_files_of_its_runs(opened):
    book = opened("original")
    run = book.start(
        note_taker("note a", "mail b", "note c", "recall", approve=True), "go", state={"./big": b"x" * 300_000}
    )
    assert run.pending(DEADLINE)
    command("server", "backup", "book.zip", "--dir", "original")
    command("server", "restore", "book.zip", "--dir", "restored")

    restored = opened("restored")
    assert dict(restored.get(run.id).state) == {"./big": b"x" * 300_000, "notes": ["a"]}

    restored.get(run.id).cancel()
    restored.purge(run.id)
    assert stored_digests(restored) == set()
