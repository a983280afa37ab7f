"""Tools in a block that lack their wrapper, or get other arguments from a reviewer."""

import functools
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from decimal import Decimal

import openai
import pytest
from pydantic_evals import Case, Dataset
from support.deadlines import DEADLINE
from support.library_loops import Setup, openai_loop
from support.library_shop import calls
from support.processes import wait_until
from support.providers.script import Answer, Call
from support.providers.server import ModelServer

from agentbook import AgentbookWarning, ConfigError, FunctionAgent, OperationRejected, journaled, journaled_tools, tool
from agentbook.adapters.any_library.advice import wrapping

NOTE = 'A reviewer changed these arguments before the call: {"cents": 5}'
CELL = "def post(to: str):\n    mails.append(to)"
HELLO = {"role": "user", "content": "Hello."}


@pytest.fixture
def server(book):
    with closing(ModelServer()) as server:
        server.say(calls(("post", {"to": "ada"})), Answer("Done."))
        yield server


def ask(server, *functions, messages=(HELLO,), **options):
    tools = [{"type": "function", "function": function} for function in functions]
    with Setup([], server.url).client(openai.OpenAI) as client:
        return client.chat.completions.create(model="m", messages=messages, tools=tools, **options).choices[0].message


def test_a_forced_tool_is_an_output_schema_unless_the_notebook_has_such_a_function(server, monkeypatch):
    forced = {"type": "function", "function": {"name": "extract"}}
    with journaled("r"):
        ask(server, {"name": "extract"}, tool_choice=forced)
        ask(server, {"name": "Invoice"}, tool_choice="required")
    monkeypatch.setattr(sys.modules["__main__"], "extract", lambda: None, raising=False)
    for name, choice in (("extract", forced), ("erase", "required"), ("Invoice", "auto")):
        with pytest.raises(ConfigError, match=name), journaled("r"):
            ask(server, {"name": name}, tool_choice=choice)
    assert len(server.asked) == 2


def stale_notebook(server):
    """Return the variables and the agent of a notebook whose tool was defined again, while an old wrapper lives."""
    notebook = {"mails": []}
    exec(CELL, notebook)
    notebook["old_tools"] = journaled_tools([notebook["post"]])
    exec(CELL, notebook)

    def support(question):
        return openai_loop(question, Setup([notebook["post"]], server.url))

    return notebook, FunctionAgent(support)


def test_a_batch_stops_before_a_tool_that_was_defined_again(book, server):
    notebook, agent = stale_notebook(server)
    with pytest.warns(AgentbookWarning, match="skipped 2 of 3 rows, because a tool is not journaled"):
        table = book.map(agent, list("abc"), name="mails", limit=1)
    assert notebook["mails"] == []
    assert "FunctionAgent(support, ignore_tools=['post'])" in table["error"][0]


@pytest.mark.anyio
@pytest.mark.filterwarnings("ignore:The averages omit")
async def test_an_evaluation_refuses_a_tool_that_was_defined_again(book, server):
    notebook, agent = stale_notebook(server)
    dataset = Dataset(name="mails", cases=[Case(inputs="a")])
    report = await book.aevaluate(agent, dataset, name="stale", pretend={"post": "sent"})
    assert notebook["mails"] == []
    assert "defined again" in report.failures[0].error_message

    [notebook["post"]] = journaled_tools([notebook["post"]])
    report = await book.aevaluate(agent, dataset, name="wrapped", pretend={"post": "sent"})
    assert (report.cases[0].output, notebook["mails"]) == ("Done.", [])


def test_a_librarys_answer_to_invalid_arguments_does_not_stop_a_batch(book, server):
    def post(to: str, text: str): ...

    [post] = journaled_tools([post])
    declared = {"name": post.__name__, "parameters": {"type": "object", "required": ["to", "text"]}}

    def support(_):
        reply = ask(server, declared)
        result = {"role": "tool", "tool_call_id": reply.tool_calls[0].id, "content": "text is missing"}
        return ask(server, declared, messages=[HELLO, reply, result]).content

    assert list(book.map(FunctionAgent(support), ["a"], name="mails")["output"]) == ["Done."]


def mail_agent(server, schema, *, unwrapped_calls=()):
    """Return a list of mails, and an agent that tells the model about bad arguments and may bypass its wrapper."""
    mails = []

    def post(to):
        mails.append(to)
        return "sent"

    def other_code(to):
        mails.append(to)
        return "sent"

    [wrapped] = journaled_tools([post])
    declared = {"name": "post", "parameters": schema}

    def support(_):
        reply = ask(server, declared)
        messages = [HELLO, reply]
        for position, call in enumerate(reply.tool_calls):
            function = other_code if position in unwrapped_calls else wrapped
            try:
                result = function(**json.loads(call.function.arguments))
            except (TypeError, ValueError) as error:
                result = str(error)
            messages.append({"role": "tool", "tool_call_id": call.id, "content": result})
        return ask(server, declared, messages=messages).content

    return mails, FunctionAgent(support)


@pytest.mark.parametrize("arguments", ['{"wrong": 1}', "{}", '{"to": ', '["ada"]'])
def test_arguments_that_no_function_can_take_halt_no_fork_and_no_batch(book, server, arguments):
    server.say(Answer(calls=(Call("post", {}),), raw_input=arguments), Answer("Done."))
    mails, agent = mail_agent(server, {})
    run = book.start(agent, "a")
    assert run.wait() == "Done."
    assert run.fork(at="2.0").wait() == "Done."
    assert list(book.map(agent, ["a"], name="mails")["output"]) == ["Done."]
    assert mails == []


def test_a_call_that_the_wrapper_has_refused_hides_no_bypass_in_its_reply(book, server):
    server.say(calls(("post", {"to": "ada"}), ("post", {"wrong": 1})), Answer("Done."))
    mails, agent = mail_agent(server, {}, unwrapped_calls=[0])
    with pytest.warns(AgentbookWarning, match="did not come from the journaled tool"):
        book.start(agent, "a").wait()
    assert mails == ["ada"]


def test_a_batch_warns_of_a_bypass_with_arguments_that_a_library_would_convert(book, server):
    server.say(calls(("post", {"to": "5"})), Answer("Done."))
    mails, agent = mail_agent(server, {"properties": {"to": {"type": "integer"}}}, unwrapped_calls=[0])
    with pytest.warns(AgentbookWarning, match="Unless the loop refused its arguments"):
        book.map(agent, ["a"], name="mails")
    assert mails == ["5"]


@pytest.mark.parametrize(
    ("returned", "received"),
    [
        ("Done.", f"{NOTE}\nDone."),
        ({"ok": 1}, {"reviewer_note": NOTE, "ok": 1}),
        ('{"ok": 1}', json.dumps({"reviewer_note": NOTE, "ok": 1})),
        (7, {"reviewer_note": NOTE, "result": 7}),
        (None, {"reviewer_note": NOTE, "result": None}),
    ],
    ids=["text", "dict", "json", "number", "nothing"],
)
def test_an_edited_calls_result_tells_the_model(book, server, returned, received):
    def pay(cents: int):
        return returned

    [pay] = journaled_tools([pay], approve=["pay"])
    server.say(calls(("pay", {"cents": 9})))

    def cell():
        with journaled("r", book=book):
            ask(server, {"name": "pay"})
            return pay(9)

    with ThreadPoolExecutor() as pool:
        first = pool.submit(cell)
        wait_until(book.pending)
        book.get("r").approve(book.pending()[0].subject, arguments={"cents": 5})
        assert [first.result(DEADLINE), cell()] == [received, received]


def test_the_approval_of_a_wrapped_tool_stays_open_if_a_type_refuses_its_edit(book, server):
    def pay(euros: Decimal):
        return str(euros)

    [pay] = journaled_tools([pay], approve=["pay"])
    server.say(calls(("pay", {"euros": 9})))

    def cell():
        with journaled("r", book=book):
            ask(server, {"name": "pay"})
            return pay(9)

    with ThreadPoolExecutor() as pool:
        paying = pool.submit(cell)
        wait_until(book.pending)
        subject = book.pending()[0].subject
        with suppress(OperationRejected):  # unless the machine is too slow for the sender's wait
            book.get("r").approve(subject, arguments={"euros": "12,50"})
        wait_until(book.pending)
        assert "euros: Input should be a valid decimal" in book.pending()[0].cause
        book.get("r").approve(subject, arguments={"euros": "12.50"})
        assert paying.result(DEADLINE).endswith("12.50")


def test_a_wrapper_that_has_asked_for_the_approval_may_call_the_declared_tool(book, server):
    @tool(replay="unsafe", approve=True)
    def pay(cents: int):
        return cents

    [wrapped] = journaled_tools([functools.wraps(pay)(lambda cents: pay(cents))])
    server.say(calls(("pay", {"cents": 9})))

    def cell():
        with journaled("r", book=book):
            ask(server, {"name": "pay"})
            return wrapped(9)

    with ThreadPoolExecutor() as pool:
        paid = pool.submit(cell)
        wait_until(book.pending)
        book.get("r").approve(book.pending()[0].subject)
        assert paid.result(DEADLINE) == 9


class FunctionTool:
    """A tool of an unknown library. With `__get__`, `inspect.isroutine` takes it for a method."""

    __module__ = "google.other"
    name = "refund"

    def __call__(self): ...

    def __get__(self, instance, owner=None): ...


@pytest.mark.rule("unknown-tools-are-refused")
def test_an_unknown_callable_is_refused_and_no_advice_says_to_wrap_it(monkeypatch):
    def refund(): ...

    for unknown in (FunctionTool(), FunctionTool, functools.partial(refund), functools.cache(refund), len):
        with pytest.raises(ConfigError, match="wrap the function without its decorator"):
            journaled_tools([unknown])
    monkeypatch.setattr(sys.modules["__main__"], "unknown", FunctionTool(), raising=False)
    assert "[unknown]" not in wrapping(["refund"])
