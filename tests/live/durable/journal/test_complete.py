"""End-to-end guarantees of the journal: secrets, races, size, consumers, exports and followers."""

import asyncio
import json
import threading
from contextlib import aclosing

import pytest
from support.deadlines import DEADLINE
from support.journal_steps import Step, outcome

from agentbook import Agent, ScriptedModel, ToolCall, __version__, load, tool
from agentbook.base.errors import Failure, FormatVersion, JournalError, RunFailed, RunHalted
from agentbook.book import open as open_book
from agentbook.durable.journal.fenced_writer import TailMoved
from agentbook.durable.journal.records import Claim, StepValue, ToolIntent
from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.client.streams import JOURNAL, TASKS, layout

SECRET = 'sk-"quoted"-ß-12345678'


async def everything(connection):
    """The bytes of every message that this book's streams hold."""
    found = {}
    for base in layout(connection.names):
        name = connection.names.stream(base)
        config = (await connection.api.call(f"STREAM.INFO.{name}"))["config"]
        if config.get("allow_direct"):
            for subject in config["subjects"]:
                found.setdefault(base, []).extend([each.data async for each in connection.read(base, subject)])
    return found


def spellings(secret):
    return [secret.encode(), json.dumps(secret).encode()[1:-1], json.dumps(secret, ensure_ascii=False).encode()[1:-1]]


def test_secret_is_never_stored_regardless_of_its_source(book):
    book.redact(SECRET, "KEY")

    @tool(replay="safe")
    async def echo(text: str, *, call: ToolCall) -> dict[str, str]:
        await call.emit(f"partial {SECRET}")
        return {"said": text, SECRET: "a key"}

    @tool(replay="safe")
    async def fails() -> str:
        raise ValueError(f"refused {SECRET}")

    @tool(replay="safe")
    async def large() -> str:
        return SECRET + "x" * 600_000

    model = ScriptedModel(
        [
            [ToolCall("echo", {"text": SECRET}), ToolCall("fails"), ToolCall("large")],
            lambda request: f"the key is {SECRET}",
        ]
    )
    agent = Agent("clerk", model=model, tools=[echo, fails, large])
    run = book.start(agent, f"use {SECRET}", run_id="r", title=SECRET, labels={"key": SECRET})
    answer = run.wait()
    assert answer == "the key is «redacted: KEY»"
    asked = str(model.received()[-1].messages)
    assert SECRET not in asked
    assert asked.count("«redacted: KEY»") >= 4

    def broken(request, kind=ValueError):
        raise kind(SECRET)

    halted = book.start(Agent("broken", model=ScriptedModel([broken])), SECRET, run_id="r2")
    with pytest.raises(RunHalted, match="«redacted: KEY»"):
        halted.wait()
    failing = Agent("failing", model=ScriptedModel([lambda request: broken(request, Failure)]))
    with pytest.raises(RunFailed, match="«redacted: KEY»"):
        book.start(failing, SECRET, run_id="r4").wait()
    cancelled = book.start(agent, "x", run_id="r3")
    cancelled.cancel(f"because of {SECRET}")

    stored = book.core.call(everything)
    assert sum(map(len, stored.values())) > 20
    leaks = {
        base
        for base, messages in stored.items()
        for data in messages
        if any(spelled in data for spelled in spellings(SECRET))
    }
    assert leaks == set()
    assert any("«redacted: KEY»".encode() in data for data in stored[JOURNAL])
    assert run.check()


@pytest.mark.anyio
async def test_one_of_200_concurrent_writers_wins(connection, server, settings):
    step = Step(connection)
    others = [await connect(server.target, settings) for _ in range(3)]
    steps = [step, *(step.over(other) for other in others)]
    writers = [steps[number % 4].writer(f"{number:032x}") for number in range(200)]
    claim = Claim(worker="w", dispatch=1, delivery=1, code="c", prev=None, head=None)
    won = await asyncio.gather(*(outcome(writer.append_claim(claim)) for writer in writers))
    assert [sum(isinstance(result, kind) for result in won) for kind in (Claim, TailMoved)] == [1, 199]
    assert await step.kinds() == ["claim"]
    for other in others:
        await other.close()


@pytest.mark.anyio
async def test_large_journal_is_fully_read_before_the_first_live_call(connection):
    step = Step(connection)
    journal = await step.open()
    for number in range(1999):
        await journal.writer.append(StepValue(name=f"x{number}", value=f"{number:05}" + "y" * 26_000))
    last = journal.writer.tail
    again = await step.open(delivery=2)
    assert again.writer.fold.upto > last
    ran = []
    await again.model(lambda: asyncio.sleep(0, ran.append(1)))
    assert ran == [1]
    records = await step.records()
    assert len(records) == 2002
    assert [record.value[:5] for record in records if isinstance(record, StepValue)] == [
        f"{number:05}" for number in range(1999)
    ]


def consumers(book):
    async def count():
        infos = [await book.core.connection.info(base) for base in (JOURNAL, TASKS, "AGENT_HISTORY", "AGENT_RUNS")]
        return [info["state"]["consumer_count"] for info in infos]

    return book.core.service.call(count)


def test_runs_leave_no_consumers(book):
    agent = Agent("clerk", model=ScriptedModel(["done"]))
    book.start(agent, "go").wait()
    before = consumers(book)
    runs = [book.start(agent, "go") for _ in range(50)]
    assert [run.wait() for run in runs] == ["done"] * 50
    assert consumers(book) == before


@pytest.mark.anyio
async def test_different_call_at_the_same_position_of_a_retry_gets_a_new_key(connection):
    step, charged = Step(connection), []

    async def charge(call):
        charged.append((call.subject, call.input["cents"]))
        return "charged"

    first = await step.open()
    await first.tool(ToolCall("charge", {"cents": 10}), "unsafe", charge)
    await first.commit("fail", retriable=True)
    second = await step.open(attempt=2, dispatch=2)
    await second.tool(ToolCall("charge", {"cents": 20}), "unsafe", charge)
    same = await second.tool(ToolCall("charge", {"cents": 10}), "unsafe", charge)
    assert same.source == "reused"
    assert [cents for _, cents in charged] == [10, 20]
    keys = [record.key for record in await step.records() if isinstance(record, ToolIntent)]
    assert len(set(keys)) == 2
    assert [key for key, _ in charged] == keys
    await step.audit()


@pytest.fixture
def exported(book, tmp_path):
    @tool(replay="safe")
    def fetch() -> dict[str, str]:
        return {"text": "x" * 600_000}

    agent = Agent("clerk", model=ScriptedModel([ToolCall("fetch"), "done"]), tools=[fetch])
    run = book.start(agent, "go", run_id="r", title="the title", labels={"team": "a"})
    assert run.wait(DEADLINE) == "done"
    return run, run.export(tmp_path / "run.jsonl")


def test_exported_run_matches_the_live_run_without_a_server(exported):
    run, path = exported
    kept = load(path)
    assert kept.journal() == run.journal()
    assert kept.info == run.info
    assert kept.output() == "done"
    assert str(kept.check()) == str(run.check())
    assert kept.timeline.to_json() == run.timeline.to_json()
    assert kept.graph().to_mermaid() == run.graph().to_mermaid()
    assert kept.frame().equals(run.frame())


def lines_of(path):
    return path.read_bytes().splitlines(keepends=True)


DAMAGES = {
    "empty": (lambda lines: [], JournalError, "not a header"),
    "not ours": (lambda lines: [b'{"a":1}\n'], JournalError, "not a header"),
    "cut in a line": (lambda lines: [*lines[:-1], lines[-1][:20]], JournalError, "line {last}"),
    "a blob is gone": (lambda lines: [line for line in lines if b'"blob"' not in line[:10]], JournalError, "lacks"),
    "a blob is another": (
        lambda lines: [line.replace(b'"data":"', b'"data":"AAAA') for line in lines],
        JournalError,
        "line 2: the large value",
    ),
    "another version": (
        lambda lines: [lines[0].replace(b'"agentbook":10', b'"agentbook":4'), *lines[1:]],
        FormatVersion,
        f"version 4, .* written by agentbook {__version__}. Install that version",
    ),
    "another line": (lambda lines: [*lines, b'{"x":1}\n'], JournalError, "neither"),
    "no object": (lambda lines: [*lines, b"[1]\n"], JournalError, "not a JSON object"),
    "another record version": (
        lambda lines: [line.replace(b'"record":{"v":10', b'"record":{"v":11') for line in lines],
        FormatVersion,
        "version 11",
    ),
    "a record without a field": (lambda lines: [line.replace(b'"n":0,', b"") for line in lines], JournalError, "no n"),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_export_is_rejected_with_its_name(exported, damage):
    _, path = exported
    spoil, error, said = DAMAGES[damage]
    lines = lines_of(path)
    path.write_bytes(b"".join(spoil(lines)))
    with pytest.raises(error, match=said.replace("{last}", str(len(lines)))):
        load(path)


@pytest.mark.rule("the-audit-finds-broken-histories")
def test_check_finds_a_record_missing_from_an_export(exported):
    _, path = exported
    lines = lines_of(path)
    gone = next(number for number, line in enumerate(lines) if b'"tool.result"' in line)
    path.write_bytes(b"".join(lines[:gone] + lines[gone + 1 :]))
    assert not load(path).check()


@pytest.mark.rule("the-audit-is-not-a-signature")
def test_check_does_not_notice_an_edited_value(book, tmp_path):
    """The audit checks consistency. Only a seal detects a forgery."""

    @tool(replay="safe")
    def price() -> str:
        return "twelve"

    run = book.start(Agent("buyer", model=ScriptedModel([ToolCall("price"), "done"]), tools=[price]))
    run.wait()
    path = run.export(tmp_path / "run.jsonl")
    path.write_bytes(path.read_bytes().replace(b"twelve", b"eight", 1))
    forged = load(path)
    assert [record.output for record in forged.journal() if record.kind == "tool.result"] == ["eight"]
    assert forged.check()


def test_follower_survives_a_server_restart_without_gaps_or_duplicates(own_server):
    proceed = threading.Event()
    began = threading.Event()

    @tool(replay="safe")
    def wait(number: int) -> int:
        if number == 5:
            began.set()
            assert proceed.wait(DEADLINE)
        return number

    replies = [ToolCall("wait", {"number": number}) for number in range(10)]
    agent = Agent("clerk", model=ScriptedModel([*replies, "done"]), tools=[wait])
    with open_book(own_server.target.url, settings=own_server.settings) as book:
        run = book.start(agent, "go", run_id="r")
        seen, followed = [], threading.Event()

        async def follow():
            async with aclosing(run.journal(follow=True)) as records:
                async for record in records:
                    seen.append(record.seq)
            followed.set()

        follower = threading.Thread(target=lambda: asyncio.run(follow()))
        follower.start()
        assert began.wait(DEADLINE)
        for _ in range(2):
            own_server.kill()
            own_server.start()
        proceed.set()
        assert run.wait() == "done"
        follower.join(DEADLINE)
        assert followed.is_set()
        assert seen == [record.seq for record in run.journal()]
        assert run.check()
