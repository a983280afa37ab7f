"""A finished cell runs its code and its reads again, pays only if something differs, and stores nothing otherwise."""

import signal
import subprocess
import sys
import threading
from collections import UserDict
from pathlib import Path

import openai
import pydantic_ai
import pytest
from pydantic import BaseModel, field_validator
from support import planned_agents
from support.deadlines import DEADLINE
from support.planned_agents import log, logged, planned_agent, planned_model, planned_pydantic_agent
from support.processes import environment, wait_until
from support.providers.script import Answer, Call

import agentbook
from agentbook import (
    Agent,
    AgentbookWarning,
    AnswerInDoubt,
    Budget,
    ConfigError,
    FunctionAgent,
    ModelError,
    ProviderModel,
    RetryPolicy,
    RunHalted,
    ScriptedModel,
    ToolCall,
    tool,
)
from agentbook.base.edited_parts import ChangedRead
from agentbook.base.ids import CELL_REQUEST, OPENING
from agentbook.base.wrappers import wrap_foreign
from agentbook.book.checking import CheckResult, check
from agentbook.book.starting import Starter
from agentbook.book.tries import CurrentCode, TryMessage, next_try
from agentbook.durable.calls.rereads import Checked
from agentbook.durable.runs import inputs
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.streams import INPUTS, JOURNAL, PAYLOADS, RUNS
from agentbook.reuse.check import ExchangeCheck
from agentbook.views.tries import hint

data = UserDict[str, object]()  # it stands for a database: a change of a plain dict would be an edit
may_answer = threading.Event()
routes = pytest.mark.parametrize("agent", [planned_agent, planned_pydantic_agent], ids=["Agent", "Pydantic AI"])


@pytest.fixture
def book(new_book):
    planned_agents.reset()
    data.clear()
    data.update(price="10", stock="3")
    return new_book()


def look(text: str) -> str:
    """Look something up."""
    log.append(f"read {text}")
    return str(data[text])


def sell(text: str) -> str:
    """Sell one."""
    log.append(f"mail {text}")
    data["stock"] = "2"
    return "sold"


def start(book, what, **options):
    log.clear()
    return book.start(what, "go", cell="ask", **options)


def answer(book, what, **options):
    return start(book, what, **options).wait(DEADLINE)


def verdict(book, run, what, message=OPENING, **options):
    core = book.core
    log.clear()
    code = CurrentCode.of(wrap_foreign(what))
    return core.service.call(check, core, core.snapshot_of(run.id), code, message, **options)


def last_writes(book) -> list[int]:
    core = book.core
    newest = (core.service.call(core.connection.last, stream, ">") for stream in (JOURNAL, RUNS, INPUTS, PAYLOADS))
    return [stored.seq if stored else 0 for stored in newest]


@routes
@pytest.mark.rule("a-cell-reads-again")
def test_changed_data_gives_a_new_answer_and_no_read_executes_twice(book, agent):
    clerk = agent("read stock", "read price", read=look)
    assert answer(book, clerk) == "3; 10"
    data["price"] = "12"

    second = start(book, clerk)

    assert second.wait(DEADLINE) == "3; 12"
    assert log == ["read stock", "read price", "request"]
    assert book.core.snapshot_of(second.id).as_try.changes == [ChangedRead("read")]
    assert [call.source for call in second.calls() if call.kind == "tool"] == [None, None]
    assert not second.check().violations


@routes
@pytest.mark.parametrize("is_denied", [True, False], ids=["denied", "supplied"])
def test_a_call_that_has_never_run_is_not_named_as_an_effect(book, agent, is_denied):
    for style in ("Be brief.", "Be kind."):  # the second try reuses the decision
        clerk = agent("mail a", approve=True, style=style)
        run = start(book, clerk)
        for request in run.pending(DEADLINE):
            if is_denied:
                run.deny(request.subject)
            else:
                run.approve(request.subject, value="sent")
        run.wait(DEADLINE)

        assert verdict(book, run, clerk).checked.not_run == {}


@routes
@pytest.mark.rule("a-check-leaves-no-trace")
def test_an_unchanged_cell_reads_again_and_writes_nothing(book, agent):
    clerk = agent("read price", "mail a", "read price", read=look)
    first = start(book, clerk)
    first.wait(DEADLINE)
    before = last_writes(book)

    found = verdict(book, first, clerk)

    assert (found.changes, found.checked.same) == ((), ("read",))
    assert found.checked.not_run == {"mail": "effect"}
    assert log == ["read price", "read price"]
    assert last_writes(book) == before


KILLED = """
import os, signal, sys
import agentbook
from support.planned_agents import planned_agent

def look(text: str) -> str:
    "Look something up."
    if os.environ.get("KILL_AT") == text:
        os.kill(os.getpid(), signal.SIGKILL)
    return os.environ.get("PRICE", "10") if text == "price" else "3"

with agentbook.open() as book:
    run = book.start(planned_agent("read stock", "read price + read tax", read=look), "go", cell="ask")
    print(run.id, run.wait())
"""


@pytest.mark.skipif(sys.platform == "win32", reason="it sends SIGKILL")
@pytest.mark.rule("a-check-leaves-no-trace")
def test_a_kill_in_any_read_of_a_check_leaves_the_recorded_run_as_it_was(book, tmp_path):
    (tmp_path / "cell.py").write_text(KILLED)
    variables = environment(book.settings) | {"PYTHONPATH": str(Path(planned_agents.__file__).parents[1])}

    def execute(**more):
        command = [sys.executable, "cell.py"]
        return subprocess.run(command, cwd=tmp_path, env=variables | more, capture_output=True, text=True, check=False)

    assert execute().stdout == "ask 3; 10; 3\n"
    before = last_writes(book)

    for read in ("stock", "price", "tax"):
        assert execute(KILL_AT=read, PRICE="12").returncode == -signal.SIGKILL
        assert last_writes(book) == before

    assert execute().stdout == "ask 3; 10; 3\n"


@routes
@pytest.mark.rule("recovery-does-not-read-again")
def test_unfinished_work_and_a_run_id_do_not_read_again(book, agent):
    clerk = agent("read price", "mail a", read=look, approve=True)
    waiting = start(book, clerk)
    (approval,) = waiting.pending(DEADLINE)
    data["price"] = "12"

    again = start(book, clerk)
    again.approve(approval.subject)

    assert (again.id, again.wait(DEADLINE)) == ("ask", "10; sent a")
    assert book.start(clerk, "go", run_id="ask").wait(DEADLINE) == "10; sent a"
    assert logged("read") == []


@routes
def test_an_update_replaces_a_try_that_waits_for_an_approval(book, agent):
    clerk = agent("read price", "mail a", read=look, approve=True)
    start(book, clerk).pending(DEADLINE)
    data["price"] = "12"

    updated = start(book, clerk, reread=True)
    updated.approve(updated.pending(DEADLINE)[0].subject)

    assert updated.wait(DEADLINE) == "12; sent a"


@routes
@pytest.mark.rule("a-try-reads-current-data")
def test_the_try_of_an_edited_prompt_uses_changed_data_even_after_an_effect(book, agent):
    answer(book, agent("read price", "mail a", read=look))
    data["price"] = "12"

    assert answer(book, agent("read price", "mail a", read=look, style="kind")) == "12; sent a"


@routes
def test_a_result_that_the_run_has_seen_after_its_own_effect_is_not_reported(book, agent):
    plan = ("read stock", "mail a", "read stock")
    first = start(book, agent(*plan, read=look, mail=sell))
    assert first.wait(DEADLINE) == "3; sold; 2"

    assert verdict(book, first, agent(*plan, read=look, mail=sell)).checked.doubts == ()
    edited = start(book, agent(*plan, read=look, mail=sell, style="kind"))
    assert edited.wait(DEADLINE) == "2; sold; 2"


@pytest.mark.rule("update-reads-again")
def test_no_try_after_an_update_returns_a_cached_result_from_before_it(book):
    more = [tool(read_only=True, cache=True, name="search")(look)]
    clerk = planned_agent("search $", more=more)
    first = book.start(clerk, "price", cell="ask", conversation=True)
    first.wait(DEADLINE)
    first.follow_up("stock", request_id=f"{CELL_REQUEST}stock")
    first.wait(DEADLINE)
    data["price"] = "12"

    updated = Starter(book.core).start_again(first.id, clerk, f"{CELL_REQUEST}stock", reread=True)
    book.get(updated).wait(DEADLINE)

    edited = planned_agent("search $", more=more, style="kind")
    assert book.start(edited, "price", cell="ask", conversation=True).wait(DEADLINE) == "12"


def test_a_cached_read_that_had_failed_is_executed_again(book):
    clerk = planned_agent("search tax", more=[tool(read_only=True, cache=True, name="search")(look)])
    assert "KeyError" in answer(book, clerk)
    data["tax"] = "19"
    assert answer(book, clerk) == "19"
    data["tax"] = "7"

    assert answer(book, clerk) == "19"
    assert log == []
    assert answer(book, clerk, reread=True) == "7"
    assert answer(book, planned_agent("search tax", more=clerk.tools[-1:], style="kind")) == "7"
    assert logged("read") == []


async def buyer(request):
    log.append("request")
    last = request.messages[-1]
    if last.role == "user":
        return ToolCall("mail", {"text": "asked"}) if last.content == "mail it" else ToolCall("look", {"text": "stock"})
    return ToolCall("mail", {"text": "order"}) if last.output == "0" else str(last.output)


@pytest.mark.rule("changed-data-asks-before-an-effect")
def test_changed_data_asks_before_a_new_effect_but_a_new_message_does_not(book):
    clerk = Agent("clerk", model=buyer, tools=[tool(read_only=True)(look), tool(replay="unsafe")(planned_agents.mail)])
    answer(book, clerk, conversation=True)
    data["stock"] = "0"

    second = start(book, clerk, conversation=True)

    (approval,) = second.pending(DEADLINE)
    assert "no function or message was edited" in approval.prompt
    assert logged("mail") == []
    second.approve(approval.subject)
    second.wait(DEADLINE)
    second.follow_up("mail it", request_id=f"{CELL_REQUEST}new")
    assert second.pending(DEADLINE) == []
    assert second.wait(DEADLINE) == "sent asked"


@routes
def test_a_check_executes_only_the_reads_of_its_own_exchange(book, agent):
    clerk = agent("read $", read=look)
    run = book.start(clerk, "price", cell="ask", conversation=True)
    for number, text in enumerate(["stock", "price"]):
        run.follow_up(text, request_id=f"{CELL_REQUEST}{number}")
        run.wait(DEADLINE)
    data["stock"] = "0"

    assert verdict(book, run, clerk, f"{CELL_REQUEST}0").changes == [ChangedRead("read")]
    assert log == ["read stock"]
    for message in (OPENING, f"{CELL_REQUEST}1"):
        assert verdict(book, run, clerk, message).checked.same == ("read",)
        assert log == ["read price"]


def test_the_reads_of_a_sub_agent_are_checked(book):
    clerk = planned_agent("helper price", helper=planned_agent("read $", read=look))
    assert answer(book, clerk) == "10"
    assert start(book, clerk).id == "ask"
    data["price"] = "12"

    assert answer(book, clerk) == "12"
    assert log == ["read price", "request", "request"]


@routes
def test_arguments_that_a_reviewer_has_edited_and_a_denial_are_no_difference(book, agent):
    clerk = agent("mail a", "mail b", "read price", read=look, approve=True)
    run = start(book, clerk)
    run.approve(run.pending(DEADLINE)[0].subject, arguments={"text": "c"})
    run.deny(run.pending(DEADLINE)[0].subject)
    run.wait(DEADLINE)

    assert verdict(book, run, clerk).checked.same == ("read",)
    assert log == ["read price"]


def test_a_steered_answer_is_no_difference(book):
    clerk = planned_agent("read price", "mail a", read=look)
    planned_agents.gates["a"] = threading.Event()
    run = start(book, clerk)
    wait_until(lambda: logged("mail"))
    run.steer("enough")
    planned_agents.gates["a"].set()
    assert run.wait(DEADLINE) == "as you say"

    assert verdict(book, run, clerk).checked.same == ("read",)


def test_cache_is_suggested_only_after_two_differences_in_a_row(book):
    clerk = planned_agent("read price", read=look)
    reasons = []
    for price in ("10", "11", "12", "12", "13"):
        data["price"] = price
        run = start(book, clerk)
        run.wait(DEADLINE)
        reasons += book.core.snapshot_of(run.id).as_try.changes

    assert reasons == [ChangedRead("read", varies) for varies in (False, True, True, False)]


class Price(BaseModel):
    amount: int

    @field_validator("amount")
    @classmethod
    def with_tax(cls, amount: int) -> int:
        return amount + data.get("tax", 0)


def test_a_validator_runs_again_and_another_answer_costs_no_request(book):
    model = ScriptedModel(['{"amount": 10}'])
    clerk = Agent("clerk", model=model, output=Price)
    answer(book, clerk)
    data["tax"] = 2

    assert start(book, clerk).wait(DEADLINE, plain=True) == {"amount": 12}
    assert model.requests == 1


def test_a_check_does_not_call_a_history_hook_which_may_pay_for_a_summary(book):
    def summarize(messages):
        log.append("summary")
        return [agentbook.models.UserMessage(content=f"summary {len(log)}")]

    clerk = Agent("clerk", model=ScriptedModel(["Done."]), history=summarize)
    answer(book, clerk)

    assert verdict(book, start(book, clerk), clerk).checked.not_run == {"history": "cached"}
    assert log == []


def test_another_limit_of_keep_recent_is_found(book):
    def agent(limit):
        tools = [tool(read_only=True, name="read")(look)]
        plan = "|read price,read stock"
        return Agent("clerk", model=planned_model, tools=tools, instructions=plan, history=Agent.keep_recent(limit))

    run = start(book, agent(10_000))
    run.wait(DEADLINE)

    assert verdict(book, run, agent(10_000)).checked.not_run == {}
    assert verdict(book, run, agent(1)).changes == ["requests"]


@pytest.mark.parametrize(("first", "turns", "changes"), [(10_000, 1, ()), (100, 2, ["requests"])])
def test_a_check_ends_after_the_last_call_unless_the_results_may_reach_the_model_differently(
    book, monkeypatch, first, turns, changes
):
    def agent(limit):
        tools = [tool(read_only=True, name="read")(look)]
        return Agent("clerk", model=planned_model, tools=tools, instructions="|read price", max_result_characters=limit)

    data["price"] = "1" * 1000
    run = start(book, agent(first))
    run.wait(DEADLINE)
    executed = []
    new_turn = ExchangeCheck._new_turn
    monkeypatch.setattr(ExchangeCheck, "_new_turn", lambda self: executed.append(1) or new_turn(self))

    assert (verdict(book, run, agent(10_000)).changes, len(executed), log) == (changes, turns, ["read price"])


def test_a_check_needs_no_api_key_and_asks_about_a_change_that_it_cannot_answer(book, provider, monkeypatch):
    def agent():
        return Agent("clerk", model="anthropic:claude-small", tools=[tool(read_only=True)(look)])

    provider.say(Answer(calls=(Call("look", {"text": "price"}, "call_1"),)), Answer("It costs 10."))
    first = answer(book, agent())
    monkeypatch.delenv("ANTHROPIC_API_KEY")

    assert answer(book, agent()) == first
    assert log == ["read price"]
    data["price"] = "12"
    with pytest.raises(AnswerInDoubt, match=r"`look` now returns something else.*No new try.*ANTHROPIC_API_KEY"):
        answer(book, agent())
    assert answer(book, agent(), keep=True) == answer(book, agent()) == first


def test_the_answer_of_a_fallback_model_is_no_difference(book):
    from pydantic_ai.messages import ModelResponse, TextPart
    from pydantic_ai.models.function import FunctionModel

    def down(messages, info):
        log.append("request")
        raise ModelError("overloaded", retriable=True)

    fallback = FunctionModel(lambda messages, info: ModelResponse([TextPart("Done.")]), model_name="small")
    model = ProviderModel(FunctionModel(down), fallback=[fallback], retry=RetryPolicy(max_attempts=1))
    clerk = Agent("clerk", model=model)
    assert answer(book, clerk) == "Done."

    assert start(book, clerk).id == "ask"
    assert log == []


@pytest.mark.parametrize("is_kept", [True, False])
def test_a_request_with_the_conversation_twice_is_blamed_on_what_has_kept_it(book, provider, is_kept):
    messages = []

    def clerk(message):
        messages.append({"role": "user", "content": message})
        with openai.OpenAI() as client:
            reply = client.chat.completions.create(model="m", messages=messages).choices[0].message.content
        if is_kept:
            messages.append({"role": "assistant", "content": reply})
        return reply

    provider.say(Answer("Done."), Answer("Done again."))
    answer(book, FunctionAgent(clerk))
    run = start(book, FunctionAgent(clerk))
    run.wait(DEADLINE)

    advice = " ".join(hint(book.core.snapshot_of(run.id).as_try.changes))
    assert ("checkpointer" in advice, "clock" in advice) == (is_kept, not is_kept)


@pytest.mark.filterwarnings("ignore:No model request")
def test_code_that_now_raises_asks(book):
    clerk = FunctionAgent(lambda message: data["price"], name="clerk")
    answer(book, clerk)
    del data["price"]

    with pytest.raises(AnswerInDoubt, match=r"The code now stops \(KeyError: 'price'\)"):
        answer(book, clerk)
    assert answer(book, clerk, keep=True) == answer(book, clerk) == "10"


@pytest.mark.filterwarnings("ignore:No model request")
def test_a_check_starts_no_other_run(book):
    inner = planned_agent()
    clerk = FunctionAgent(lambda message: book.start(inner, message).wait(DEADLINE), name="outer")
    answer(book, clerk)

    with pytest.raises(AnswerInDoubt, match="cannot start or enter another run"):
        answer(book, clerk)
    assert answer(book, clerk, keep=True) == answer(book, clerk) == "no calls for go"
    assert log == []


def test_what_a_read_prints_appears_once(book, capsys):
    def loud(text: str) -> str:
        """Look something up."""
        print("looking")
        return look(text)

    clerk = planned_agent("read price", read=loud)
    answer(book, clerk)
    data["price"] = "12"
    capsys.readouterr()

    answer(book, clerk)

    assert capsys.readouterr().out == "looking\n"


def test_reread_needs_a_cell(book):
    with pytest.raises(ConfigError, match="reread= and pretend= need cell="):
        book.start(planned_agent(), "go", run_id="ask", reread=True)


def test_a_try_from_a_follow_up_warns_that_it_keeps_the_old_initial_values(book):
    clerk = planned_agent("read $", read=look)
    run = book.start(clerk, "price", cell="ask", conversation=True, state={"table": [1]})
    run.follow_up("stock", request_id=f"{CELL_REQUEST}0")
    run.wait(DEADLINE)
    code = CurrentCode.of(clerk, {"table": [2]})

    with pytest.warns(AgentbookWarning, match="does not use your changed table"):
        book.core.service.call(
            next_try, book.core, run.id, code, ["result read"], TryMessage("stock", f"{CELL_REQUEST}0")
        )


def conversation(book, clerk, texts, *, queued=False):
    """Return a run that has answered a message for each text, and the ids of those messages."""
    may_answer.clear()
    run = book.start(clerk, texts[0], cell="ask", conversation=True)
    messages = [OPENING]
    for text in texts[1:]:
        if not queued:
            may_answer.set()
            run.wait(DEADLINE)
        messages.append(f"{CELL_REQUEST}{len(messages)}")
        run.follow_up(text, request_id=messages[-1])
    may_answer.set()
    run.wait(DEADLINE)
    return run, messages


def look_later(text: str) -> str:
    """Look something up."""
    assert may_answer.wait(DEADLINE)
    return look(text)


@routes
@pytest.mark.rule("a-cell-checks-its-own-exchange")
@pytest.mark.parametrize("queued", [False, True], ids=["one by one", "queued"])
def test_a_check_executes_only_its_own_exchange(book, agent, queued, monkeypatch):
    clerk = agent("read $", read=look_later)
    run, messages = conversation(book, clerk, ["price", "price", "price", "stock"], queued=queued)
    data["stock"] = "0"
    turns = []
    new_turn = ExchangeCheck._new_turn
    monkeypatch.setattr(
        ExchangeCheck, "_new_turn", lambda self: turns.append(self.run.step.iteration) or new_turn(self)
    )

    assert verdict(book, run, clerk, messages[-1]).changes == [ChangedRead("read")]
    for message in reversed(messages[:-1]):
        assert verdict(book, run, clerk, message).checked.same == ("read",)
        assert log == ["read price"]
    assert len(set(turns)) == len(turns) >= len(messages)


def test_what_the_code_of_an_earlier_exchange_now_adds_to_its_request_is_found_by_that_exchange(book):
    clerk = pydantic_ai.Agent("test", name="clerk")
    clerk.system_prompt(lambda: str(data["price"]))  # it is called only for the first message
    run, messages = conversation(book, clerk, ["one", "two"])
    data["price"] = "11"

    assert verdict(book, run, clerk, messages[1]) == CheckResult(checked=Checked())
    assert verdict(book, run, clerk, OPENING).changes == ["requests"]


def test_a_budget_that_earlier_exchanges_have_exhausted_does_not_halt_a_check(book):
    clerk = Agent("clerk", model=planned_model, instructions="|", budget=Budget(max_model_calls=1))
    run, _ = conversation(book, clerk, ["one"])
    run.follow_up("two", request_id=f"{CELL_REQUEST}1")
    with pytest.raises(RunHalted, match="max_model_calls"):
        run.wait(DEADLINE)
    run.resume(budget=Budget(max_model_calls=2))
    run.wait(DEADLINE)

    assert verdict(book, run, clerk, f"{CELL_REQUEST}1") == CheckResult(checked=Checked())


def test_neither_a_follow_up_nor_its_check_downloads_the_earlier_exchanges(book, monkeypatch):
    clerk = planned_agent("read $", read=look)
    run, messages = conversation(book, clerk, ["price"] * 3)
    verdict(book, run, clerk, messages[-1])
    read = Connection.read
    downloaded = set()

    async def noting(self, stream, subject, **options):
        async for stored in read(self, stream, subject, **options):
            downloaded.add((stream, stored.seq))
            yield stored

    monkeypatch.setattr(Connection, "read", noting)
    *earlier, _ = run.journal()
    old = {(JOURNAL, record.seq) for record in earlier}
    old |= {(INPUTS, item.seq) for item in book.core.call(inputs.listed, run.id, "*")[:-1]}
    downloaded.clear()

    run.follow_up("stock", request_id=f"{CELL_REQUEST}new")
    run.wait(DEADLINE)

    assert verdict(book, run, clerk, f"{CELL_REQUEST}new").checked.same == ("read",)
    assert downloaded
    assert not downloaded & old


def test_what_was_read_of_a_conversation_is_forgotten_once_the_server_has_removed_it(book):
    run, messages = conversation(book, planned_agent("read $", read=look), ["price"] * 3)
    connection = book.core.connection

    def ids(read):
        return [item.request_id for item in book.core.call(read, run.id, "agent")]

    assert ids(inputs.listed) == messages[1:]
    book.core.service.call(connection.purge, INPUTS, connection.names.input(run.id, "agent", messages[1]))
    assert ids(inputs.listed) == messages[2:]
    run.cancel()
    book.purge(run.id)
    assert ids(inputs.messages_and_answers) == []
