"""Finished work that runs again repeats no write that its code has made outside any tool."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx2 as httpx
import pytest
from support.library_loops import Setup, openai_loop
from support.processes import wait_until
from support.providers.script import Answer, Call
from support.providers.server import ModelServer

import agentbook
from agentbook import (
    AgentbookError,
    AgentbookWarning,
    AnswerInDoubt,
    ConfigError,
    FunctionAgent,
    RunHalted,
    UsageError,
    journaled,
    journaled_tools,
)
from agentbook.base.ids import CELL_REQUEST
from agentbook.durable.runs import storage
from agentbook.testing import assert_replays

pytestmark = [
    pytest.mark.rule("no-unwrapped-write-is-repeated"),
    pytest.mark.filterwarnings("ignore:A POST request to"),
]


def respond(_, body):
    if body.get("tools") and body["messages"][-1]["role"] == "user":
        return Answer(calls=[Call(body["tools"][0]["function"]["name"], {}, id="call-1")])
    return Answer("Done.")


class Office:
    """A model, and a mail service that counts its letters."""

    def __init__(self):
        self.letters = 0
        self.model = ModelServer(respond)
        office = self

        class Service(BaseHTTPRequestHandler):
            def do_POST(self):
                office.letters += 1
                self.send_response(204)
                self.end_headers()

            def log_message(self, *_):
                pass

        self.service = ThreadingHTTPServer(("127.0.0.1", 0), Service)
        self.url = f"http://127.0.0.1:{self.service.server_port}/mail"
        threading.Thread(target=self.service.serve_forever, daemon=True).start()

    def post(self):
        httpx.post(self.url, headers={"Authorization": "Bearer letters-token-1234"}, trust_env=False)

    def ask(self, text, tools=()):
        return openai_loop(text, Setup(list(tools), self.model.url))

    def write(self, text):
        answer = self.ask(text)
        self.post()
        return answer


@pytest.fixture
def office():
    office = Office()
    yield office
    office.model.close()
    office.service.shutdown()
    office.service.server_close()


def answer(book, function, text="Write.", **options):
    return book.start(FunctionAgent(function, name="clerk"), text, cell="letter", **options).wait(until="pause")


@pytest.mark.parametrize("is_marked", [True, False], ids=["marked", "from an earlier version"])
@pytest.mark.parametrize("is_async", [False, True])
def test_a_check_asks_until_the_host_is_allowed_for_the_book(book, office, is_marked, is_async):
    async def write(text):
        reply = await asyncio.to_thread(office.ask, text)
        async with httpx.AsyncClient(trust_env=False) as client:
            await client.post(office.url)
        return reply

    function = write if is_async else office.write
    answer(book, function)
    if not is_marked:
        book.core.call(storage.amend, "letter", lambda run: run.model_copy(update={"unwrapped": {}}))
    for _ in range(2):
        with pytest.raises(AnswerInDoubt, match=r'journaled_tools.*book.allow_host\("127.0.0.1"\)'):
            answer(book, function)
        assert (answer(book, function, keep=True), office.letters) == ("Done.", 1)
    assert "token-1234" not in book.core.snapshot_of("letter").model_dump_json()

    with agentbook.open(settings=book.settings, worker=False) as other:
        other.allow_host("127.0.0.1")
    assert (answer(book, function), office.letters) == ("Done.", 2)
    book.allow_host("127.0.0.1", allowed=False)
    with pytest.raises(AnswerInDoubt):
        answer(book, function)


@pytest.mark.parametrize("change", [{"text": "Write kindly."}, {"reread": True}], ids=["edit", "update"])
def test_a_try_halts_before_the_request(book, office, change):
    answer(book, office.write)
    with pytest.raises(RunHalted, match="was not sent"):
        answer(book, office.write, **change)
    with pytest.raises(RunHalted, match="was not sent"):
        answer(book, office.write, "Write briefly.")
    assert office.letters == 1


def test_the_request_needs_an_approval_once_it_is_wrapped(book, office):
    def wrapped(text):
        def send():
            office.post()

        reply = office.ask(text)
        journaled_tools([send])[0]()
        return reply

    answer(book, office.write)
    run = book.start(FunctionAgent(wrapped, name="clerk"), "Write.", cell="letter")
    (approval,) = run.pending(600)
    assert ("outside any tool" in approval.prompt, office.letters) == (True, 1)
    run.approve(approval.subject)
    assert (run.wait(), answer(book, wrapped), office.letters) == ("Done.", "Done.", 2)


@pytest.mark.filterwarnings("ignore:Agent clerk gets this follow-up")
def test_a_new_message_sends_its_own_request(book, office):
    run = book.start(FunctionAgent(office.write, name="clerk"), "Write.", cell="letter", conversation=True)
    run.wait()
    run.follow_up("Write again.", request_id=f"{CELL_REQUEST}1")
    assert (run.wait(), office.letters) == ("Done.", 2)


def test_a_batch_asks_before_it_checks_its_rows(book, office):
    def table():
        return book.map(FunctionAgent(office.write, name="clerk"), ["Ada", "Bob"], name="letters")

    table()
    with pytest.raises(AnswerInDoubt, match=r"In 2 of 2 rows.*allow_host"):
        table()
    assert office.letters == 2


def test_a_finished_block_does_not_send_the_request_again(book, office):
    def cell():
        with journaled("letter", book=book):
            return office.write("Write.")

    cell()
    with pytest.raises(UsageError, match=r"was not sent.*allow_host"):
        cell()
    assert office.letters == 1
    book.allow_host("127.0.0.1")
    assert (cell(), office.letters) == ("Done.", 2)


@pytest.mark.parametrize("route", ["agent", "block"])
def test_code_that_has_raised_after_its_request_does_not_send_it_again(book, office, route):
    def write(text):
        office.write(text)
        raise FileNotFoundError("no template")

    def cell():
        if route == "agent":
            return answer(book, write)
        with journaled("letter", book=book):
            return write("Write.")

    for reason in ("no template", "was not sent"):
        with pytest.raises((FileNotFoundError, RunHalted, UsageError), match=reason):
            cell()
    assert office.letters == 1


def test_recovery_does_not_send_the_request_again(book, office):
    def write(text):
        office.post()
        return office.ask(text, journaled_tools([sign], approve=["sign"]))

    def sign():
        return "signed"

    agent = FunctionAgent(write, name="clerk")
    with agentbook.open(settings=book.settings) as first:
        (approval,) = first.start(agent, "Write.", run_id="letter").pending(600)
    run = book.start(agent, "Write.", run_id="letter")
    run.approve(approval.subject)
    with pytest.raises(RunHalted, match="was not sent"):
        run.wait(until="pause")
    assert office.letters == 1
    book.allow_host("127.0.0.1")
    run.resume()
    assert (run.wait(), office.letters) == ("Done.", 2)


def test_each_agent_of_a_workflow_sends_its_own_request(book, office):
    @agentbook.workflow()
    async def letters(run, _):
        return [await run.agent(name, FunctionAgent(office.write, name="clerk"), name) for name in ("Ada", "Bob")]

    assert (book.start(letters).wait(until="pause"), office.letters) == (["Done.", "Done."], 2)


def test_a_fork_does_not_send_the_request_again(book, office):
    run = book.start(FunctionAgent(office.write, name="clerk"), "Write.")
    run.wait()
    with pytest.raises(RunHalted, match="was not sent"):
        run.fork(at="1.0").wait(until="pause")
    assert office.letters == 1


def test_a_block_asks_before_the_request_once_it_is_wrapped(book, office):
    def send():
        office.post()

    def cell(send):
        with journaled("letter", book=book):
            office.ask("Write.")
            send()

    cell(send)
    with ThreadPoolExecutor() as pool:
        again = pool.submit(cell, *journaled_tools([send]))
        wait_until(lambda: again.done() or book.pending())
        (approval,) = book.pending()
        assert ("outside any tool" in approval.prompt, office.letters) == (True, 1)
        book.get("letter").approve(approval.subject, value=None)
        again.result()
    cell(*journaled_tools([send]))
    assert office.letters == 1


@pytest.mark.parametrize("caller", ["model", "own code", "async code"])
@pytest.mark.parametrize("route", ["cell", "run", "block", "row"])
def test_the_original_of_a_wrapped_tool_does_not_start(book, office, route, caller):
    def send():
        office.letters += 1
        return "sent"

    async def asend():
        return send()

    def write(text, tool):
        if caller == "model":
            return office.ask(text, [tool])
        reply = office.ask(text)
        asyncio.run(tool()) if caller == "async code" else tool()
        return reply

    def cell(tool):
        agent = FunctionAgent(lambda text: write(text, tool), name="clerk")
        if route == "block":
            with journaled("letter", book=book):
                return write("Write.", tool)
        if route == "row":
            [row] = book.map(agent, ["Write."], name="letters").itertuples()
            if row.status != "completed":
                raise UsageError(row.error)
            return row.output
        return book.start(agent, "Write.", **{"cell" if route == "cell" else "run_id": "letter"}).wait(until="pause")

    original = asend if caller == "async code" else send
    [wrapper] = journaled_tools([original])
    for _ in range(2):
        with pytest.raises(AgentbookError, match="without its wrapper"):
            cell(original)
    assert office.letters == 0
    assert (cell(wrapper), cell(wrapper), office.letters) == ("Done.", "Done.", 1)


def test_only_the_wrapped_function_is_stopped_and_only_where_it_would_repeat(book, office):
    class Desk:
        def send(self):
            return "sent"

    def stamp_for(country):
        def stamp():
            return country

        return stamp

    def file():
        return "filed"

    def note():
        return "noted"

    desk, stamp = Desk(), stamp_for("DE")
    wrappers = journaled_tools([desk.send, stamp, file, note], safe=["file"])
    with journaled("others", book=book, ignore_tools=["note"]):
        office.ask("Write.")
        assert [Desk().send(), stamp_for("FR")(), file(), note()] == ["sent", "FR", "filed", "noted"]
    for original, wrapper in zip((desk.send, stamp), wrappers, strict=False):
        with pytest.raises(ConfigError, match="without its wrapper"), journaled("own", book=book):
            original()
        assert original() == wrapper()


def test_an_original_that_an_earlier_version_has_run_does_not_run_again(book, office):
    def send():
        office.letters += 1
        return "sent"

    def start(tool, ignored=(), **options):
        agent = FunctionAgent(lambda text: office.ask(text, [tool]), name="clerk", ignore_tools=ignored)
        return book.start(agent, "Write.", cell="letter", **options)

    [wrapper] = journaled_tools([send])
    start(send, ["send"]).wait()
    with pytest.raises(AnswerInDoubt, match="`send` without its wrapper"):
        start(send)
    (approval,) = start(wrapper, reread=True).pending(600)
    assert ("outside any tool" in approval.prompt, office.letters) == (True, 1)


@pytest.mark.parametrize("host", ["https://example.com", "example.com:443", "", None])
def test_an_address_is_no_host(book, host):
    with pytest.raises(ConfigError, match="without a scheme or port"):
        book.allow_host(host)


@pytest.mark.parametrize("route", ["agent", "block"])
def test_a_run_of_a_version_that_noted_no_host_does_not_send_its_request_again(book, office, route, monkeypatch):
    async def nothing(*_, **__):
        return False

    def cell(text):
        if route == "agent":
            return answer(book, office.write, text)
        with journaled("letter", book=book):
            return office.write(text)

    with monkeypatch.context() as earlier_version:
        earlier_version.setattr("agentbook.durable.calls.positional.claiming.escapes_keys", nothing)
        earlier_version.setattr("agentbook.adapters.session.unwrapped_writes.UnwrappedWrites.admit_request", nothing)
        cell("Write.")
    for text in ("Write kindly.", "Write briefly."):
        with pytest.raises((RunHalted, UsageError), match="was not sent"):
            cell(text)
    assert office.letters == 1
    book.allow_host("127.0.0.1")
    assert cell("Write.") == "Done."


def test_a_replay_test_sends_the_request_only_to_a_host_that_it_allows(book, office, tmp_path):
    clerk = FunctionAgent(office.write, name="clerk")
    run = book.start(clerk, "Write.")
    run.wait()
    exported = run.export(tmp_path / "letter.jsonl")
    for recorded in (run, exported):
        with pytest.raises(AssertionError, match=r"A POST request to 127.0.0.1 was not sent.*allow_hosts=\["):
            assert_replays(recorded, clerk)
    assert office.letters == 1
    assert_replays(exported, clerk, allow_hosts=["127.0.0.1"])
    book.allow_host("127.0.0.1")
    assert_replays(run, clerk)
    assert office.letters == 3


def test_a_replay_test_does_not_send_a_request_that_an_edit_has_added(book, office):
    run = book.start(FunctionAgent(lambda text: office.ask(text), name="clerk"), "Write.")
    run.wait()
    with pytest.raises(AssertionError, match="was not sent"):
        assert_replays(run, FunctionAgent(office.write, name="clerk"))
    assert office.letters == 0


def test_recording_a_finished_run_does_not_repeat_the_request(book, office, tmp_path):
    clerk = FunctionAgent(office.write, name="clerk")
    book.start(clerk, "Write.", run_id="letter").wait()
    agentbook.record(tmp_path / "answers.jsonl")
    try:
        with pytest.warns(AgentbookWarning, match="(?s)The recording may lack replies.*was not sent"):
            assert book.start(clerk, "Write.", run_id="letter").wait() == "Done."
    finally:
        agentbook.record(None)
    assert office.letters == 1
