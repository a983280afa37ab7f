"""Listings filter their runs, say when they are truncated, and do not read a book's history."""

import asyncio
import io
import json
from contextlib import closing, redirect_stderr, suppress
from datetime import UTC, date, datetime, timedelta

import pytest
from support.big_books import copy_runs, messages_read
from support.deadlines import NEVER
from support.processes import wait_until
from support.tiers import times
from typer.testing import CliRunner

import agentbook
from agentbook import OutcomeUnknown, workflow
from agentbook.base.errors import ResumeHalt, UsageError
from agentbook.book.monitoring.diagnosis import count_runs
from agentbook.book.monitoring.metrics import MetricsReader
from agentbook.book.reading import dashboard_runs, progress
from agentbook.cli.app import app
from agentbook.durable.runs import periodic_repair, storage
from agentbook.durable.runs.run_index import SEGMENT_SIZE
from agentbook.durable.runs.snapshots import StepSnapshot
from agentbook.live_views import book_follower
from agentbook.live_views.book_follower import LiveRuns
from agentbook.live_views.presenters import DashboardPresenter
from agentbook.views.dashboard import RunQuery


@workflow()
async def echo(run, value):
    return value


@workflow()
async def asks(run, _):
    return await run.ask("colour", "Which colour?", str)


@pytest.fixture
def unaudited(agentbook_settings):
    """A book for copies of runs, which fail an audit."""
    with agentbook.open(settings=agentbook_settings) as book:
        yield book


def fill(book, size):
    book.start(echo, 1, run_id="original", labels={"customer": "of-original"}).wait()
    copy_runs(book, ["original"], size - 1, journals=False)


def ids(runs):
    return [info.id for info in runs]


def test_listings_read_few_snapshots_of_a_big_book(unaudited):
    size = times(20_000)
    oldest = unaudited.start(asks, run_id="oldest")
    wait_until(lambda: oldest.status == "waiting")
    fill(unaudited, size)
    unaudited.runs()  # builds the index
    with agentbook.open(settings=unaudited.settings, engine=False) as book:
        unaudited.close()  # its engine would read snapshots too
        connection = book.core.connection
        call = book.core.service.call

        def cheaply(listing, *arguments, **filters):
            with messages_read() as subjects:
                result = listing(*arguments, **filters)
            assert sum(subject.startswith(connection.names.run("")) for subject in subjects) < 6 * SEGMENT_SIZE
            return result

        assert len(cheaply(book.runs, limit=50)) == 50
        assert ids(cheaply(book.runs, agent=asks)) == ["oldest"]
        assert len(cheaply(book.runs, until=timedelta(seconds=size / 2), limit=50)) == 50
        assert cheaply(book.runs, "failed") == []
        assert ids(cheaply(book.runs, label="customer=of-original-7")) == ["original-7"]
        assert cheaply(book.runs, label="customer=nobody") == cheaply(book.runs, label="region") == []
        assert [item.run for item in cheaply(book.pending)] == ["oldest"]
        assert cheaply(call, count_runs, connection)["completed"] == size
        assert f"1 waiting · {size:,} finished" in cheaply(book._repr_mimebundle_)["text/plain"]
        cheaply(call, MetricsReader(connection).read)
        assert cheaply(call, LiveRuns(book).dashboard, 25, RunQuery()).more == size + 1 - 25


def test_a_lost_dispatch_is_repaired_in_the_first_pass(unaudited, monkeypatch):
    size = 200
    book = unaudited
    monkeypatch.setattr(periodic_repair, "AT_ONCE", size // 20)
    book.register(echo)
    fill(book, size)
    unstarted = {"run": "lost", "status": "running", "final": None, "step": StepSnapshot()}
    lost = book.core.snapshot_of("original").model_copy(update=unstarted)
    book.core.call(storage.create, lost)
    reconciler = book.core.engine.repair
    book.core.service.call(reconciler.look, datetime.now(UTC) + timedelta(seconds=100))
    assert reconciler.counts["wedged"] == 1
    assert book.get("lost").wait() == 1


def test_a_live_dashboard_counts_and_searches_the_runs_that_it_has_not_read(unaudited):
    book = unaudited
    fill(book, 300)
    live = LiveRuns(book)

    async def shown(text=""):
        return live.now(25, RunQuery(text=text))

    assert book.core.service.call(live.dashboard, 25, RunQuery()).counts == {"completed": 300}
    book.purge("original-100")
    wait_until(lambda: book.core.service.call(shown).counts == {"completed": 299})
    wait_until(lambda: book.core.service.call(shown, "original-101").lines)


@pytest.fixture
def short_slices(monkeypatch):
    monkeypatch.setattr(book_follower, "REFRESH_SECONDS", 0)
    monkeypatch.setattr(book_follower, "_RUNS_BATCH_SECONDS", 0)
    monkeypatch.setattr(dashboard_runs, "_SEGMENTS_AT_ONCE", 1)


async def states_until_complete(book, query):
    sent = asyncio.Queue()
    with closing(LiveRuns(book)) as live:
        await DashboardPresenter(sent.put_nowait, live, query).answer({"type": "snapshot"})
        states = [sent.get_nowait()["dashboard"]]
        while states[-1].get("progress"):
            states.append(await sent.get())
    return states


def test_a_search_shows_its_progress_and_the_matches_so_far(unaudited, short_slices):
    fill(unaudited, 300)
    *partial, last = unaudited.core.service.call(states_until_complete, unaudited, RunQuery(text="99"))
    texts = dict.fromkeys(state["progress"]["text"] for state in partial)
    assert list(texts) == [f"Searching: {done} of 300 runs" for done in (44, 108, 172, 236)]
    assert ["original-199"] in [state["order"] for state in partial]
    assert not any(state["more"] for state in partial)
    assert last["order"] == ["original-199", "original-99"]


def test_a_sort_by_tokens_shows_its_progress_until_all_are_counted(unaudited, short_slices):
    async def model(_):
        return agentbook.ModelReply(text="Done.", usage={"input_tokens": 20, "output_tokens": 5})

    book = unaudited
    fill(book, 100)
    book.start(agentbook.Agent("clerk", model=model), "Go.", run_id="costly").wait()
    for number in range(25):  # these fill the table
        book.start(echo, number).wait()
    *partial, last = book.core.service.call(states_until_complete, book, RunQuery(by="tokens", descending=True))
    assert {state["progress"]["text"].partition(":")[0] for state in partial} == {"Sorting", "Counting tokens"}
    assert last["order"][0] == "costly"


def test_a_search_that_is_cleared_stops_reading(unaudited, short_slices):
    fill(unaudited, 1000)
    unaudited.runs()  # builds the index

    async def search_and_clear(book):
        with closing(LiveRuns(book)) as live:
            presenter = DashboardPresenter(lambda _: None, live, RunQuery())
            await presenter.answer({"type": "snapshot"})
            refreshed = asyncio.Event()
            live.listen(0, refreshed.set)
            with messages_read() as subjects:
                for text in ("n", "no", ""):
                    await presenter.answer({"type": "find", "text": text})
                for _ in range(10):
                    refreshed.clear()
                    live.settled("original")  # causes a refresh
                    await refreshed.wait()
        return subjects

    with agentbook.open(settings=unaudited.settings, engine=False) as book:
        unaudited.close()  # its engine would read snapshots too
        assert len(book.core.service.call(search_and_clear, book)) < 3 * SEGMENT_SIZE


class Terminal(io.StringIO):
    def isatty(self):
        return True


def test_long_reads_show_progress_only_on_a_terminal(unaudited, monkeypatch, capsys, tmp_path):
    book = unaudited
    fill(book, 110)
    monkeypatch.setattr(progress, "REFRESH_SECONDS", 0)
    monkeypatch.setenv("TERM", "xterm")
    runs = book.runs(limit=None)
    reads = {
        "Searching: 0 of 64 runs": lambda: book.runs(label="customer=of-original-7"),
        "Listing: 100 of 110 runs": lambda: book.runs(limit=None),
        "Counting tokens: 100 of 110 runs": runs.to_frame,
        "Reading calls: 109 of 110 runs": runs.graph,
        "Reading costs: 109 of 110 runs": book.costs,
        "Exporting: 100%": lambda: book.get("original").export(tmp_path / "run.html"),
    }
    for text, read in reads.items():
        with redirect_stderr(Terminal()) as terminal:
            read()
        assert text in terminal.getvalue()
    results = book.map(echo, [1, 2], name="rows")
    with redirect_stderr(Terminal()) as terminal:
        book.export(results, tmp_path / "rows.html")
    assert "Exporting: 1 of 2 runs" in terminal.getvalue()
    book.costs()
    assert capsys.readouterr() == ("", "")


def test_a_list_reads_its_tokens_once(unaudited):
    fill(unaudited, 1)
    with agentbook.open(settings=unaudited.settings, engine=False) as book:
        unaudited.close()  # its engine would read snapshots too
        runs = book.runs()
        first = runs._repr_mimebundle_()
        with messages_read() as subjects:
            assert runs._repr_mimebundle_() == first
        assert subjects == []


def test_a_list_has_all_runs_and_its_table_says_what_it_omits(unaudited):
    book = unaudited
    fill(book, 51)
    runs = book.runs()
    assert (len(runs), len(runs.to_frame()), runs.truncated) == (51, 51, False)
    for text in runs._repr_mimebundle_().values():
        assert "shows the newest 50 of 51 runs" in text
        assert runs[-2].id in text


def test_a_truncated_list_says_so(unaudited):
    book = unaudited
    fill(book, 51)
    for text in book.runs(limit=2)._repr_mimebundle_().values():
        assert "only the newest 2 runs" in text
    assert not book.runs(limit=51).truncated
    assert "--all" in cli(book).stderr
    assert len(json.loads(cli(book, "--all").stdout)) == 51


def test_an_empty_list_says_whether_it_was_filtered(book):
    assert "no runs yet" in book.runs()._repr_mimebundle_()["text/plain"]
    book.start(echo, 1).wait()
    for text in book.runs(agent="misspelled")._repr_mimebundle_().values():
        assert "no run matches" in text


def cli(book, *options):
    environment = {"AGENTBOOK_NAMESPACE": book.settings.namespace, "AGENTBOOK_DURABILITY": "process"}
    return CliRunner().invoke(app, ["runs", "--json", "--dir", str(book.settings.dir), *options], env=environment)


def test_each_word_that_a_table_shows_is_a_filter(book):
    @workflow()
    async def errand(run, kind):
        if kind == "asks":
            await run.ask("size", "Which size?")
        if kind == "sleeps":
            await run.sleep("nap", NEVER)
        assert kind != "halts"

    runs = [book.start(errand, kind, run_id=kind) for kind in ("ends", "asks", "sleeps", "halts")]
    wait_until(lambda: all(run.status != "running" for run in runs))
    shown = {info.id: info.status_text for info in book.runs()}
    assert shown == {"ends": "finished", "asks": "needs your answer", "sleeps": "waiting", "halts": "halted"}
    assert all(run.timeline.head.word == shown[run.id] for run in runs)

    def found(status, **more):
        return [info.id for info in book.runs(status, **more)]

    assert found("finished") == found("completed") == ["ends"]
    assert found("needs your answer") == found("needs_your_answer") == ["asks"]
    assert found("waiting") == ["sleeps", "asks"]
    assert (found("needs you"), found("needs you", limit=1)) == (["halts", "asks"], ["halts"])
    assert found("your turn") == found("interrupted") == found("rolling back") == []


def test_the_table_of_runs_and_the_result_count_the_sub_agents_of_a_workflow(book):
    async def model(_):
        return agentbook.ModelReply(text="Done.", usage={"input_tokens": 20, "output_tokens": 5})

    @workflow()
    async def delegate(run, _):
        await run.agent("clerk", agentbook.Agent("clerk", model=model), "Go.")

    assert book.start(delegate).result().usage == {"input_tokens": 20, "output_tokens": 5}
    assert list(book.runs().to_frame()["tokens"].fillna(0)) == [25]


def test_runs_are_filtered_by_agent_time_and_batch(new_book, clock):
    book = new_book(clock=clock)
    book.start(asks, run_id="old")
    clock.advance(timedelta(days=8))
    book.map(echo, [1], name="numbers", progress=False)
    (row,) = book.runs(batch="numbers")
    for when in ("7d", timedelta(days=7), date.today() + timedelta(days=2), row.created):
        assert ids(book.runs(since=when)) == [row.id]
        assert ids(book.runs(until=when)) == ["old"]
    for name, value in {"agent": "echo", "batch": "numbers", "since": row.created}.items():
        assert [run["id"] for run in json.loads(cli(book, f"--{name}", value).stdout)] == [row.id]
    for wrong in ({"since": "last week"}, {"until": 7}, {"since": "1d", "until": "7d"}, {"agent": 1}, {"limit": -1}):
        with pytest.raises(UsageError, match=next(iter(wrong))):
            book.runs(**wrong)


def test_an_unknown_step_stays_pending_when_its_block_has_finished(book):
    def pay():
        raise OutcomeUnknown("the line went dead")

    async def cell():
        async with book.run("r") as run:
            with suppress(ResumeHalt):
                await run.step("pay", pay, replay="unsafe")
            book.core.block_runs.held["r"].finished = True

    asyncio.run(cell())
    book.core.user.call(book.core.block_runs.release, "r")
    assert book.get("r").status == "completed"
    assert [item.name for item in book.pending()] == ["pay"]


def test_both_dashboards_show_the_size_of_the_store_and_how_to_prune_it(book):
    book.start(echo, "x" * 1_000_000).wait()

    with closing(LiveRuns(book)) as live:
        shown = book.core.service.call(live.dashboard, 25, RunQuery())

    assert shown.headline == "1 finished · 1.0 MB stored"
    assert "agentbook control purge --older-than 30d --notebooks" in shown.to_json()["how_to_prune"]
    for text in book._repr_mimebundle_().values():
        assert shown.headline in text
        assert shown.how_to_prune in text


def test_tables_mark_a_fork(book):
    run = book.start(echo, 1, run_id="original")
    run.wait()
    run.fork()
    assert "fork of original" in book.runs()._repr_mimebundle_()["text/plain"]
    shown = book.core.service.call(LiveRuns(book).dashboard, 25, RunQuery())
    assert [line.fork for line in shown.lines] == ["fork of original", ""]
