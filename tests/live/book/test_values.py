"""Values that enter and leave a run: large values, lone surrogates, secrets and changed classes."""

import asyncio
import dataclasses
import json
import logging
import os
import subprocess
import sys
import uuid
from collections import Counter
from collections.abc import Iterator
from typing import Annotated

import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, SecretStr
from pydantic_core import PydanticCustomError
from support.deadlines import DEADLINE, NEVER
from support.processes import environment
from support.reasons import raises_reason
from typer.testing import CliRunner

import agentbook
from agentbook import Agent, ScriptedModel, Task, ToolCall, handler, sub_agent, tool, workflow
from agentbook.base.errors import (
    ConfigError,
    Failure,
    JournalError,
    OperationRejected,
    OutcomeUnknown,
    RunFailed,
    RunHalted,
    RunWaiting,
)
from agentbook.book.run import as_loaded
from agentbook.cli.app import app
from agentbook.durable.journal.reader import look_at_fold

HALF = "caf\udce9"
awkward = pytest.mark.parametrize("text", ["ü" * 600_000, HALF], ids=["large", "half"])


def asked(run):
    with pytest.raises(RunWaiting):
        run.wait(DEADLINE, until="pause")
    return run


def halted(run, why=None):
    with pytest.raises(RunHalted, match=why):
        run.wait(DEADLINE)
    return run


def look_at(run):
    for view in (run.chat, run.timeline, run.graph(), run.book.pending()):
        str(view).encode()


@awkward
def test_any_text_goes_through_a_workflow_and_its_replay(new_book, tmp_path, text):
    def fail(kind, given):
        raise kind(given)

    @workflow()
    async def flow(run, given):
        try:
            await run.step("fail", fail, ValueError, given)
        except ValueError as error:
            raised = str(error)
        answer = await run.ask("more", f"After {given[:9]}?", str)
        return [given, raised, answer, await run.step("lost", fail, OutcomeUnknown, given)]

    book = new_book(replay_waits=True)
    run = asked(book.start(flow, text, run_id="r"))
    run.answer("more", text)
    look_at(halted(run, "may or may not"))
    run.resolve("r.main.@lost", value=text, evidence=text[:9])
    assert run.wait(DEADLINE) == [text] * 4
    with pytest.warns(agentbook.AgentbookWarning, match="step 'fail' failed"):
        assert book.start(flow, text, run_id="r").wait() == [text] * 4
    with raises_reason(OperationRejected, "run_conflict"):
        book.start(flow, text + ".", run_id="r")
    look_at(run)
    loaded = agentbook.load(run.export(tmp_path / "r.jsonl"))
    assert os.name == "nt" or (tmp_path / "r.jsonl").stat().st_mode & 0o777 == 0o600
    assert agentbook.base.codec.decode(loaded.snapshot.input) == text


@awkward
def test_any_text_goes_through_an_agent_its_tools_and_its_sub_agents(book, text):
    @tool(replay="unsafe", approve=True)
    def echo(said: str) -> str:
        raise ValueError(text)

    clerk = Agent("clerk", model=ScriptedModel([text]))
    calls = [ToolCall("echo", {"said": text}), ToolCall("ask", {"input": text}), ToolCall(text[:9]), text]
    boss = Agent("boss", model=ScriptedModel(calls), tools=[echo, sub_agent("ask", "Ask.", clerk)])
    run = asked(book.start(boss, text, run_id="r"))
    look_at(run)
    run.steer(text)
    run.approve("r.agent.0.1")
    assert run.wait() == text.replace("\udce9", "\ufffd"), "no provider would take half a character back"
    errors = [record.error and record.error.type for record in run.journal() if record.kind == "tool.result"]
    assert errors == ["ValueError", None, "LookupError"]
    look_at(run)


@awkward
def test_any_text_may_be_why_a_run_stops(book, text):
    @workflow()
    async def flow(run, final):
        raise (Failure if final else ValueError)(text)

    @handler("bare")
    async def bare(ctx):
        raise ValueError(ctx.input)

    halted(book.start(flow, False), text[:3]).cancel(text)
    halted(book.start(bare, text), text[:3])
    with pytest.raises(RunFailed, match=text[:3]):
        book.start(flow, True).wait()


class Login(BaseModel):
    password: SecretStr | None = None


@pytest.mark.rule("unsupported-values-are-refused-early")
def test_a_type_that_cannot_be_stored_is_refused_before_anything_is_done(book):
    paid = []

    def pay() -> Iterator[int]:
        paid.append(1)
        return iter(paid)

    @workflow()
    async def flow(run, pays):
        await (run.step("pay", pay) if pays else run.ask("login", "Who?", Login, timeout=0.1))

    halted(book.start(flow, True), "was not started")
    halted(book.start(flow, False), "asks for a secret")
    assert not paid
    with pytest.raises(ConfigError, match="Iterator"):
        tool(replay="unsafe")(pay)
    with pytest.raises(ConfigError, match="field password of Login"):
        Agent("a", model=ScriptedModel(["{}"]), output=Login)


def test_a_right_answer_that_cannot_be_stored_is_paid_for_once(book):
    requests = []

    async def model(request):
        requests.append(request)
        return "[1]"

    odd = Annotated[list[int], AfterValidator(iter)]
    halted(book.start(Agent("a", model=model, output=odd), "?", run_id="r"), "output= type")
    assert book.start(Agent("a", model=model, output=list[int]), "?", run_id="r").wait() == [1]
    assert len(requests) == 1


@pytest.fixture(params=["pydantic", "dataclass"])
def order_class(request, monkeypatch):
    """Redefines the class Order, as rerunning a cell does."""

    def define(*, more):
        field = pydantic.Field if request.param == "pydantic" else dataclasses.field
        fields = {"number": (int, field())}
        if more:
            fields |= {"gift": (bool, False), "notes": (list[str], field(default_factory=list))}
            fields |= {"id": (uuid.UUID, field(default_factory=uuid.uuid4))}
        if request.param == "pydantic":
            made = pydantic.create_model("Order", **fields)
        else:
            made = dataclasses.make_dataclass("Order", [(name, *each) for name, each in fields.items()])
        made.__module__ = __name__
        monkeypatch.setitem(globals(), "Order", made)
        return made

    return define


@pytest.mark.rule("classes-may-change")
def test_a_field_that_may_be_left_out_changes_no_input_step_race_or_question(book, order_class):
    done = []

    @workflow()
    async def ship(run, order):
        await run.step("pack", done.append, [order])
        await run.step("label", lambda: done.append(order))
        await run.first_completed("courier", Task("post", done.append, order, replay="safe"))
        return (await run.ask("next", "And then?", type(order), timeout=NEVER)).gift

    run = asked(book.start(ship, order_class(more=False)(number=42), run_id="r"))
    run.answer("next", {"number": 43})
    halted(run, "gift")
    order = order_class(more=True)
    filled = order(number=42)
    filled.notes.append("fragile")
    for other in (order(number=42, gift=True), order(number=41), filled):
        with raises_reason(OperationRejected, "run_conflict"):
            book.start(ship, other, run_id="r")
    assert book.start(ship, order(number=42), run_id="r").wait() is False
    assert len(done) == 3


def test_a_field_that_may_be_left_out_changes_no_call_of_a_tool(book, order_class):
    done = []

    async def pack(call):
        done.append(call.input)

    @handler("ship")
    async def ship(ctx):
        await (await ctx.journal()).tool(ToolCall("pack", {"order": ctx.input}), "unsafe", pack)
        await ctx.complete(ctx.input.gift)

    halted(book.start(ship, order_class(more=False)(number=42), run_id="r"), "gift")
    assert book.start(ship, order_class(more=True)(number=42), run_id="r").wait() is False
    assert len(done) == 1


def test_a_secret_changes_no_input_or_question_whenever_it_is_named(new_book):
    book, calls = new_book(replay_waits=True), Counter()

    @workflow()
    async def flow(run, _):
        await run.step("count", lambda: calls.update("a"))
        return await run.ask("use", "Use sk-early or sk-later?", bool, timeout=NEVER)

    book.redact(SecretStr("sk-early"))
    asked(book.start(flow, "sk-later", run_id="r"))
    book.redact("sk-later")
    run = book.start(flow, "sk-later", run_id="r")
    run.answer("use", True)
    assert run.wait() is True
    assert calls == {"a": 1}


def test_a_name_that_holds_a_secret_is_refused(book):
    @workflow()
    async def flow(run, sleeps):
        await (run.sleep("for sk-early", 0) if sleeps else run.step("get sk-early", int))

    book.redact("sk-early")
    for sleeps in (True, False):
        assert "sk-early" not in str(halted(book.start(flow, sleeps), "contains a secret").journal())


@pytest.mark.parametrize("raised", [ValueError("too few"), PydanticCustomError("few", "too {n}", {"n": "few"})])
def test_a_validation_error_in_a_step_is_caught_as_pydantics_own(book, raised):
    def refuse(_):
        raise raised

    @workflow()
    async def flow(run, _):
        try:
            await run.step("check", pydantic.TypeAdapter(Annotated[int, AfterValidator(refuse)]).validate_python, 1)
        except pydantic.ValidationError as error:
            return error.errors()[0]["msg"]

    assert book.start(flow).wait().endswith("too few")


def test_a_terminal_shows_typed_values_without_their_classes(book, order_class, monkeypatch):
    @workflow()
    async def flow(run, _):
        return await run.ask("next", "Which?")

    run = asked(book.start(flow, run_id="r"))
    run.answer("next", order_class(more=False)(number=42))
    run.wait()
    monkeypatch.delitem(globals(), "Order")
    monkeypatch.setenv("AGENTBOOK_NAMESPACE", book.settings.namespace)
    monkeypatch.setenv("AGENTBOOK_DURABILITY", book.settings.durability)
    monkeypatch.setenv("AGENTBOOK_DIR", str(book.settings.dir))
    assert "number" in CliRunner().invoke(app, ["control", "inputs", "r"]).output


SHOP = """
import agentbook, dataclasses

@dataclasses.dataclass
class Order:
    number: int

class Declined(Exception): ...

CENTS = 5

def charge(order, cents):
    print("charged")
    raise Declined(order)

@agentbook.workflow()
async def deliver(run, order):
    try:
        await run.step("charge", lambda: charge(order, CENTS))
    except Declined as error:
        return [error.args[0], await run.ask("next", "And then?", Order)]

def go(answer):
    with agentbook.open() as book:
        run = book.start(deliver, Order(1), run_id="r")
        if answer:
            run.answer("next", Order(2))
        try:
            print(run.wait(until="pause") == [Order(1), Order(2)])
        except agentbook.RunWaiting:
            print("asked")

if __name__ == "__main__":
    go(False)
"""


@pytest.mark.sampled
@pytest.mark.parametrize("shop", ["load_source('shop.py')", "load_source('shop.ipynb')", "vars(__import__('shop'))"])
def test_the_classes_of_a_script_are_those_of_its_code_in_any_other_process(book, tmp_path, monkeypatch, shop):
    def python(*arguments):
        done = subprocess.run([sys.executable, *arguments], cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout.split()

    for name in ("dir", "namespace", "durability"):
        monkeypatch.setenv(f"AGENTBOOK_{name.upper()}", str(getattr(book.settings, name)))
    (tmp_path / "shop.py").write_text(SHOP)
    cell = {"cell_type": "code", "source": SHOP, "metadata": {"tags": ["agentbook"]}}
    (tmp_path / "shop.ipynb").write_text(json.dumps({"cells": [cell]}))
    assert python("shop.py") == ["charged", "asked"]
    assert python("-c", f"from agentbook.book.runtime.code_loading import load_source; {shop}['go'](True)") == ["True"]
    assert python("shop.py") == ["True"]


@pytest.mark.rule("classes-may-change")
@pytest.mark.parametrize("where", ["input", "step", "parallel", "answer"])
def test_a_value_that_its_class_no_longer_takes_halts_the_run_and_an_answer_is_still_read(new_book, monkeypatch, where):
    def define(hint):
        made = dataclasses.make_dataclass("Price", [("amount", hint)])
        made.__module__ = __name__
        monkeypatch.setitem(globals(), "Price", made)
        return made

    @workflow()
    async def sell(run, price):
        try:
            if where == "answer":
                price = await run.ask("price", "How much?")
            elif where == "parallel":
                (price,) = await run.parallel(Task("price", lambda: globals()["Price"](5)))
            elif where == "step":
                price = await run.step("price", lambda: globals()["Price"](5))
        except Exception:  # noqa: BLE001 - a refusal is nothing to go on from
            return "went another way"
        await run.ask("sure", "Sure?", bool)
        return price

    five = define(int)(5)
    with new_book() as book:
        run = asked(book.start(sell, five if where == "input" else None, run_id="r"))
        if where == "answer":
            run.answer("price", five)
            asked(run)
    define(str)
    book = new_book()
    book.register(sell)
    run = book.get("r")
    run.answer("sure", True)
    look_at(halted(run, "field amount no longer accepts the stored int"))
    define(int | str)
    run.resume()
    assert run.wait().amount == 5
    define(str)
    with pytest.raises(JournalError, match=r"run\.wait\(plain=True\)"):
        run.wait()
    assert run.wait(plain=True) == as_loaded(run).output(plain=True) == {"amount": 5}


def test_secrets_are_redacted_from_every_logger(book, caplog):
    secret = f"sk-{uuid.uuid4().hex}"
    book.redact(secret)
    caplog.set_level(logging.DEBUG)

    def fail():
        raise ValueError("refused\x1b[2J\nFORGED") from KeyError(secret)

    def fetch():
        logging.getLogger("httpx").info("GET %s", {"key": secret})
        logging.getLogger("mine").info("%d", secret)

    @workflow()
    async def leak(run, _):
        asyncio.get_running_loop().call_soon(int, secret)
        await run.step("fetch", fetch)
        fail()

    halted(book.start(leak), "refused")
    marked = {each.name.partition(".")[0] for each in caplog.records if "«redacted" in caplog.handler.format(each)}
    assert marked == {"agentbook", "asyncio", "httpx", "mine"}
    logged = "".join(logging.Formatter().format(each) + repr(vars(each)) for each in caplog.records)
    assert [each for each in (secret, "\x1b", "\nFORGED") if each in logged] == []
    assert secret not in str(agentbook.AgentbookWarning(secret))


def test_printed_run_data_cannot_control_a_terminal_or_forge_a_line(book):
    hostile = "Elm\x1b[2J\x9b\x07\u202e\u200f\rFORGED\u2028FORGED\nFORGED"

    @tool(replay="safe")
    async def hotel(name: str, *, call: ToolCall) -> bool:
        return await call.ask(name, bool)

    def fail(kind):
        raise kind(hostile)

    @workflow()
    async def raises(run, kind):
        await run.step("pay", lambda: fail({"failed": Failure, "parked": ValueError, "unknown": OutcomeUnknown}[kind]))

    async def streamed(run):
        return [f"{each.name} {each.error} {each.text.replace(chr(10), '')}" async for each in run.stream()]

    def typed(*words):
        done = CliRunner().invoke(app, words, env=environment(book.settings), color=True)
        assert done.exit_code in (0, 1), done.output
        assert done.output, done.exception
        return done.output

    model = ScriptedModel([ToolCall(hostile, {}), ToolCall("hotel", {"name": hostile})])
    trip = asked(book.start(Agent("travel", model=model, tools=[hotel]), hostile, title=hostile))
    shown = [trip.steer(hostile, by=hostile)]
    for run in (trip, *(book.start(raises, kind) for kind in ("failed", "parked", "unknown"))):
        with pytest.raises(agentbook.AgentbookError) as stopped:
            run.wait(until="pause")
        shown += [stopped.value, run.info, run.timeline, run.chat, run.graph(), run.costs()]
        shown += [typed("show", run.id, "--full"), typed("journal", "show", run.id)]
    shown += [
        typed("runs"),
        typed("pending"),
        typed("control", "inputs", trip.id),
        listed := typed("pending", "--json"),
    ]
    shown += [*book.pending(), *(each._repr_mimebundle_()["text/plain"] for each in (book.runs(), book.pending()))]
    trip.cancel(hostile)
    shown += [typed("show", trip.id), *asyncio.run(streamed(trip))]
    lines = [line for each in shown for line in str(each).split("\n")]
    assert [line for line in lines if not line.isprintable() or line.startswith("FORGED")] == []
    assert json.loads(listed)[0]["prompt"] == hostile


def test_an_answer_reads_only_what_is_new_of_a_long_journal(book):
    @workflow()
    async def quiz(run, _):
        for at in range(60):
            await run.step(f"page {at}", int, replay="safe")
        return [await run.ask(name, "?", int) for name in "ab"]

    run = asked(book.start(quiz))
    look = (look_at_fold, book.core.connection, run.id, run.journal()[0].step, None)
    fold = book.core.service.call(*look)
    run.answer("a", 1)
    assert [each.name for each in asked(run).pending()] == ["b"]
    assert book.core.service.call(*look) is fold


validated = []


class Watched(BaseModel):
    number: Annotated[int, AfterValidator(lambda number: validated.append(number) or number)]

    @pydantic.field_serializer("number")
    def _dump(self, number):
        return number


def test_a_forged_export_runs_no_validator(book, tmp_path):
    @tool(replay="safe")
    def fetch() -> str:
        return "placeholder"

    @workflow()
    async def flow(run, _):
        return "placeholder"

    def forged(run):
        run.wait(DEADLINE)
        value = {"$type": "pydantic", "class": f"{__name__}:Watched", "dumped": {"number": 1}}
        file = run.export(tmp_path / f"{run.id}.jsonl")
        file.write_text(file.read_text().replace('"placeholder"', json.dumps(value)))
        return agentbook.load(file)

    agent = Agent("reader", model=ScriptedModel([ToolCall("fetch"), "done"]), tools=[fetch])
    conversation, result = forged(book.start(agent, "go")), forged(book.start(flow, None))
    assert [call.request for call in conversation.calls()]
    assert str(conversation.chat)
    replayed = Agent("reader", model=agentbook.RecordedModel(conversation, strict=False), tools=[fetch])
    assert book.start(replayed, "go").wait() == "done"
    assert result.output() == {"number": 1}
    assert not validated
    assert type(result.output(trusted=True)) is Watched
    assert validated == [1]
