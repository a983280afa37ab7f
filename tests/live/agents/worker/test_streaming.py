"""Previews of models and handlers on the wire: coalesced, redacted, never recorded, never waited for."""

import asyncio
import threading
import time

import pytest
from support.deadlines import DEADLINE, NEVER

from agentbook import Agent, ModelReply, ScriptedModel, ToolCall, UsageError, handler, tool
from agentbook.history.previews import Preview


class Heard:
    """Every piece that is told of a run."""

    def __init__(self, book, run):
        self.pieces = []
        self._book = book
        self._news = threading.Condition()
        book.core.service.submit(
            book.core.connection.subscribe(book.core.connection.names.tokens(run, "*"), self._hear)
        ).result(DEADLINE)

    async def _hear(self, message):
        with self._news:
            piece = Preview.decode(message.data)
            if piece.kind == "text":
                self.pieces.append(piece)
            self._news.notify_all()

    @property
    def text(self):
        return "".join(piece.text for piece in self.pieces)

    def until(self, condition):
        with self._news:
            assert self._news.wait_for(lambda: condition(self), DEADLINE), self.pieces
        return self


def gated(*pieces):
    """A model that streams its chunks, and then waits for the test before it replies."""
    gate = threading.Event()

    async def model(request):
        for piece in pieces:
            yield piece
        await asyncio.to_thread(gate.wait, DEADLINE)
        yield ModelReply(text="done")

    return model, gate


def test_text_streams_before_the_reply_is_complete(book):
    model, gate = gated("It ", "was ", "delivered.")
    heard = Heard(book, "early")
    run = book.start(Agent("speaker", model=model), "hi", run_id="early")
    heard.until(lambda heard: heard.text == "It was delivered.")
    assert [record.kind for record in run.journal()] == ["claim"]
    gate.set()
    assert run.wait() == "done"
    claim, *_ = run.journal()
    assert {(piece.claim, piece.holder[0]) for piece in heard.pieces} == {(claim.claim, claim.seq)}
    assert [piece.at for piece in heard.pieces] == [
        sum(len(piece.text) for piece in heard.pieces[:number]) for number in range(len(heard.pieces))
    ]
    assert all(b"delivered" not in record.encode() for record in run.journal())


def test_stream_chunks_are_batched(book):
    async def model(request):
        for _ in range(300):
            yield "word "
            await asyncio.sleep(0.001)

    heard = Heard(book, "many")
    began = time.monotonic()
    book.start(Agent("speaker", model=model), "hi", run_id="many").wait()
    heard.until(lambda heard: len(heard.pieces) > 1)
    seconds = time.monotonic() - began
    assert len(heard.pieces) < 2 + 20 * seconds


def test_a_too_fast_stream_keeps_only_its_end(book):
    model, gate = gated("a" * 500_000, "the end")
    heard = Heard(book, "fast")
    run = book.start(Agent("speaker", model=model), "hi", run_id="fast")
    heard.until(lambda heard: heard.text.endswith("the end"))
    assert len(heard.text) < 20_000
    assert heard.pieces[-1].at + len(heard.pieces[-1].text) == 500_007
    gate.set()
    run.wait()


def test_a_secret_split_across_chunks_is_redacted(book):
    book.core.redactor.add("sk-12345678", "KEY")
    told, gate = threading.Event(), threading.Event()

    async def model(request):
        yield "the key is sk-1234"
        await asyncio.to_thread(told.wait, DEADLINE)
        yield "5678, keep it"
        await asyncio.to_thread(gate.wait, DEADLINE)

    heard = Heard(book, "secret")
    run = book.start(Agent("speaker", model=model), "hi", run_id="secret")
    heard.until(lambda heard: heard.pieces)
    told.set()
    heard.until(lambda heard: heard.text.endswith("keep it"))
    assert heard.text == "the key is «redacted: KEY», keep it"
    gate.set()
    run.wait()


def test_a_replayed_call_streams_nothing(new_book):
    said, asked = [], threading.Event()
    gate = threading.Event()

    @tool(replay="safe")
    async def hold() -> str:
        """Wait."""
        asked.set()
        await asyncio.to_thread(gate.wait, DEADLINE)
        return "held"

    async def model(request):
        said.append(request.replies)
        yield f"reply {request.replies} "
        yield ToolCall("hold") if request.replies == 0 else ModelReply(text="done")

    first, second = new_book(), new_book()
    agent = Agent("speaker", model=model, tools=[hold])
    first.start(agent, "hi", run_id="replayed")
    assert asked.wait(DEADLINE)
    heard = Heard(second, "replayed")
    second.register(agent)
    second.attach("replayed", force=True)
    gate.set()
    assert second.get("replayed").wait() == "done"
    heard.until(lambda heard: "reply 1 " in heard.text)
    assert said == [0, 1]
    assert "reply 0" not in heard.text


def test_a_handler_streams_with_a_journal_and_without(book):
    gate = threading.Event()

    @handler("teller")
    async def teller(ctx):
        if ctx.input == "journal":
            await ctx.journal()
        ctx.stream("one ")
        await asyncio.to_thread(ctx.stream, "two")
        await asyncio.to_thread(gate.wait, DEADLINE)
        await ctx.complete("told")

    for how in ("journal", "plain"):
        heard = Heard(book, how)
        run = book.start(teller, how, run_id=how)
        heard.until(lambda heard: heard.text == "one two")
        assert bool(heard.pieces[0].claim) == (how == "journal")
        gate.set()
        assert run.wait() == "told"
        gate.clear()


def test_stream_rejects_a_non_string(book):
    @handler("numbers")
    async def numbers(ctx):
        with pytest.raises(UsageError, match="not int"):
            ctx.stream(1)
        ctx.stream("half \ud800 a pair")
        await ctx.complete("refused")

    assert book.start(numbers, run_id="numbers").wait() == "refused"


def test_a_model_does_not_wait_for_its_chunks_to_be_sent(book, monkeypatch):
    monkeypatch.setattr("agentbook.history.previews.INTERVAL_SECONDS", NEVER)
    agent = Agent("speaker", model=ScriptedModel([" ".join(["word"] * 500)], stream=0))
    run = book.start(agent, "hi")
    assert run.wait().startswith("word word")


def test_a_handlers_own_model_call_streams_at_its_position(book):
    gate = threading.Event()

    @handler("asker")
    async def asker(ctx):
        journal = await ctx.journal()

        async def request():
            ctx.stream("thinking")
            await asyncio.to_thread(gate.wait, DEADLINE)
            return "thought"

        await journal.model(request)
        await ctx.complete(await journal.model(request))

    heard = Heard(book, "asker")
    run = book.start(asker, run_id="asker")
    heard.until(lambda heard: heard.pieces)
    assert heard.pieces[0].position == 0
    gate.set()
    assert run.wait() == "thought"
