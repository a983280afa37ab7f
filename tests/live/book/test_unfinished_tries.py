"""An edit of a stopped, paused or asking run starts a try that pays once, and an unedited start changes nothing."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import jinja2
import pytest
from support import planned_agents
from support.deadlines import DEADLINE
from support.library_loops import Setup, openai_loop
from support.planned_agents import gates, log, logged, next_reply, planned_agent, planned_pydantic_agent
from support.processes import wait_until
from support.providers.script import Answer, Call
from support.providers.server import ModelServer

from agentbook import (
    Agent,
    Durable,
    FunctionAgent,
    ModelError,
    ProviderModel,
    RetryPolicy,
    RunStopped,
    Settings,
    ToolCall,
    journaled,
    journaled_tools,
    tool,
)
from agentbook.base.ids import CELL_REQUEST, OPENING
from agentbook.base.wrappers import wrap_foreign
from agentbook.book.checking import check
from agentbook.book.starting import Starter
from agentbook.book.tries import CurrentCode, TryMessage, next_try
from agentbook.durable.runs import control

FOLLOW_UP = f"{CELL_REQUEST}next"


template = jinja2.Template("{{ style or range(10**9) | random }}")
"""Another library's object, whose content no provenance covers."""


def respond(_, body):
    plan, *messages = body["messages"]
    last = max(index for index, message in enumerate(messages) if message["role"] == "user")
    since = messages[last:]
    results = [message["content"] for message in since if message["role"] == "tool"]
    replies = sum(message["role"] == "assistant" for message in since)
    # After a stop, the message starts with a quote.
    reply = next_reply(plan["content"], since[0]["content"].splitlines()[-1], results, replies)
    wait_at("model")
    if isinstance(reply, str):
        return Answer(reply)
    return Answer(calls=tuple(Call(name, {"text": text}) for name, text in reply))


@pytest.fixture(scope="module")
def url():
    server = ModelServer(respond)
    yield server.url
    server.close()


@pytest.fixture
def book(new_book):
    planned_agents.reset()
    template.globals["style"] = "old"
    yield new_book()
    open_gates()


@pytest.fixture
def function_agent(url):
    def agent(*plan, style="", mail=planned_agents.mail, **options):
        def sending(text: str) -> str:
            return mail(text)

        tools = [tool(**{"replay": "unsafe", "name": "mail", **options})(sending)]

        def clerk(message):
            instructions = f"{template.render()} {style}|{','.join(plan)}"
            return openai_loop(message, Setup(journaled_tools(tools), url, instructions=instructions))

        return FunctionAgent(clerk)

    return agent


def pydantic_agent(*plan, **options):
    made = planned_pydantic_agent(*plan, **options)
    rendered = f"|{','.join(plan)}"
    made.system_prompt(lambda: template.render() + rendered)
    return made


@pytest.fixture(params=["Agent", "Pydantic AI", "FunctionAgent"])
def agent(request, function_agent):
    return {"Agent": planned_agent, "Pydantic AI": pydantic_agent, "FunctionAgent": function_agent}[request.param]


libraries = pytest.mark.parametrize("agent", ["Pydantic AI", "FunctionAgent"], indirect=True)


def wait_at(gate):
    if gate in gates:
        assert gates[gate].wait(DEADLINE)


def open_gates():
    while gates:
        gates.popitem()[1].set()


def pay(text, key):
    log.append(f"pay {key}")
    wait_at("bank")
    return f"paid {text}"


def pay_in_agent(text: str, call: ToolCall) -> str:
    return pay(text, call.key)


def pay_in_pydantic_ai(text: str) -> str:
    return pay(text, Durable.key())


def pay_in_function(text: str) -> str:
    return pay(text, journaled.key())


@pytest.fixture
def payer(agent):
    function = {planned_agent: pay_in_agent, pydantic_agent: pay_in_pydantic_ai}.get(agent, pay_in_function)
    return lambda *plan, **options: agent(*plan, mail=function, replay="safe", **options)


def start(book, what):
    return book.start(what, "go", cell="ask", conversation=True)


def snapshot(run):
    return run.book.core.snapshot_of(run.id)


def stop(run):
    run.stop()
    with pytest.raises(RunStopped):
        run.wait(DEADLINE)


def pause(run):
    run.book.core.call(control.pause, run.id)
    wait_until(lambda: snapshot(run).status != "running")


def leave(run):
    """Let the next try replace a run that is still working."""


def held(run):
    items = run.pending(DEADLINE)
    assert len(items) == 1
    return items[0]


def verdict(run, what, message=OPENING):
    core = run.book.core
    return core.service.call(check, core, snapshot(run), CurrentCode.of(wrap_foreign(what)), message)


def at_bank(book, what, payments=1):
    gates.setdefault("bank", threading.Event())
    run = start(book, what)
    wait_until(lambda: len(logged("pay")) == payments or run.pending(0))
    for item in run.pending(0):
        run.approve(item.subject)
    wait_until(lambda: len(logged("pay")) == payments)
    return run


@libraries
@pytest.mark.parametrize("interrupt", [stop, pause, None])
@pytest.mark.rule("a-cell-shows-current-code")
def test_only_an_edit_starts_a_try_after_a_stop_during_a_pause_or_at_a_question(book, agent, payer, interrupt):
    if interrupt is None:
        clerk = agent("mail a", approve=True)
        first = start(book, clerk)
        held(first)
    else:
        clerk = payer("mail a")
        first = at_bank(book, clerk)
        interrupt(first)
    log.clear()

    assert not verdict(first, clerk).changes
    assert log == []
    template.globals["style"] = "new"
    assert start(book, clerk).id == "ask--try2"


@pytest.mark.parametrize(("interrupt", "changes"), [(stop, ["requests"]), (pause, [])])
def test_the_edit_of_an_interrupted_request_needs_a_try_only_after_a_stop(book, function_agent, interrupt, changes):
    gates["model"] = threading.Event()
    first = start(book, function_agent())
    wait_until(lambda: log)
    interrupt(first)
    assert not verdict(first, function_agent()).changes

    template.globals["style"] = "new"

    assert list(verdict(first, function_agent()).changes) == changes


def test_an_edit_is_found_in_each_exchange_while_a_follow_up_asks(book):
    clerk = planned_pydantic_agent("mail $", approve=True)
    clerk.system_prompt(dynamic=True)(lambda: template.render())  # each exchange renders it
    run = start(book, clerk)
    held(run)
    stop(run)
    run.follow_up("b", request_id=FOLLOW_UP)
    wait_until(lambda: len(logged("request")) == 2 and run.pending(0))
    assert [verdict(run, clerk, message).changes for message in (OPENING, FOLLOW_UP)] == [(), ()]

    template.globals["style"] = "new"

    assert [verdict(run, clerk, message).changes for message in (OPENING, FOLLOW_UP)] == [["requests"]] * 2


def test_a_request_that_differs_in_each_execution_does_not_replace_an_open_question(book, function_agent):
    template.globals["style"] = None
    clerk = function_agent("mail a", approve=True)
    held(start(book, clerk))

    assert start(book, clerk).id == "ask"


def test_the_reply_of_a_fallback_model_is_no_edit(book):
    from pydantic_ai.messages import ModelResponse, ToolCallPart
    from pydantic_ai.models.function import FunctionModel

    def down(messages, info):
        if len(messages) == 1:
            return ModelResponse([ToolCallPart("read", {"text": ""})])
        raise ModelError("overloaded", retriable=True)

    spare = FunctionModel(lambda *_: ModelResponse([ToolCallPart("mail", {"text": "a"})]), model_name="small")
    model = ProviderModel(FunctionModel(down), fallback=[spare], retry=RetryPolicy(max_attempts=1))
    clerk = Agent("clerk", model=model, tools=planned_agent(approve=True).tools)
    held(start(book, clerk))

    assert start(book, clerk).id == "ask"


def test_a_new_request_that_overtakes_a_parallel_one_is_no_edit(book, url):
    is_check = threading.Event()

    def ask(text):
        return openai_loop(text, Setup([], url, instructions=template.render()))

    def first():
        ask("a")
        if is_check.is_set():
            ask("next")

    def second():
        if is_check.is_set():
            time.sleep(0.3)  # the request that it lets pass is never sent, so there is no effect to wait for
        ask("b")

    def clerk(_):
        with ThreadPoolExecutor() as pool:
            for task in [pool.submit(first), pool.submit(second)]:
                task.result()
        return journaled_tools(planned_agent(approve=True).tools[:1])[0]("a")

    gates["model"] = threading.Event()
    run = start(book, FunctionAgent(clerk))
    wait_until(lambda: len(log) == 2)
    open_gates()
    held(run)
    is_check.set()
    assert not verdict(run, FunctionAgent(clerk)).changes

    template.globals["style"] = "new"

    assert verdict(run, FunctionAgent(clerk)).changes == ["requests"]


@pytest.mark.rule("a-try-repeats-no-effect")
@pytest.mark.parametrize("interrupt", [stop, pause, leave])
def test_an_interrupted_safe_call_keeps_its_key_over_several_tries(book, payer, interrupt):
    interrupt(at_bank(book, payer("mail 60")))
    interrupt(at_bank(book, payer("mail 60", style="second"), payments=2))
    third = at_bank(book, payer("mail 60", style="third"), payments=3)
    open_gates()

    assert (third.id, third.wait(DEADLINE)) == ("ask--try3", "paid 60")
    assert len(set(logged("pay"))) == 1
    assert any(call.kind == "question" for call in third.calls()) == (interrupt is stop)
    assert start(book, payer("mail 60", style="fourth")).wait(DEADLINE) == "paid 60"
    assert len(logged("pay")) == 3


def test_an_inherited_key_outlasts_a_replay_and_belongs_to_one_call(book, payer):
    pause(at_bank(book, payer("mail 60")))
    second = at_bank(book, payer("mail 60", "mail 60", style="second"), payments=2)
    pause(second)
    open_gates()

    second.resume()
    for item in second.pending(DEADLINE):  # the edit of a function's variable counts as changed data
        second.approve(item.subject)

    assert second.wait(DEADLINE) == "paid 60; paid 60"
    *same, other = logged("pay")
    assert same == [same[0]] * 3
    assert other != same[0]


def test_the_call_of_a_sub_agent_keeps_its_key(book, payer):
    def boss(style):
        helper = wrap_foreign(payer("mail 60"))
        return planned_agent("helper go", helper=helper, style=style)

    stop(at_bank(book, boss("first")))
    second = at_bank(book, boss("second"), payments=2)
    open_gates()

    assert second.wait(DEADLINE) == "paid 60"
    assert len(set(logged("pay"))) == 1


def test_an_interrupted_call_asks_after_a_later_try_has_had_another_effect(book):
    def payer(amount):
        return planned_agent(f"mail {amount}", mail=pay_in_agent, replay="safe")

    pause(at_bank(book, payer(60)))
    other = at_bank(book, payer(30), payments=2)
    open_gates()
    other.wait(DEADLINE)

    assert 'mail(text="30")' in held(start(book, payer(60))).prompt


def test_a_key_is_inherited_only_with_the_arguments_that_it_was_sent_with(book):
    def payer(style):
        return planned_agent("mail 60", mail=pay_in_agent, replay="safe", style=style, approve=True)

    gates["bank"] = threading.Event()
    for payments, amount in enumerate(["30", "30", "60"], 1):
        run = start(book, payer(str(payments)))
        run.approve(held(run).subject, arguments={"text": amount})
        wait_until(lambda payments=payments: len(logged("pay")) == payments)

    first, second, third = logged("pay")
    assert first == second != third


def test_an_approval_that_a_stop_has_denied_is_asked_again_even_after_a_try_that_copied_it(book, agent):
    clerk = wrap_foreign(agent("mail $", approve=True))
    first = start(book, clerk)
    held(first)
    stop(first)
    first.follow_up("b", request_id=FOLLOW_UP)
    wait_until(lambda: len(logged("request")) == 2 and first.pending(0))
    core = book.core
    message = TryMessage("c", f"{CELL_REQUEST}c", replaces=FOLLOW_UP)
    run_id, as_try = core.service.call(next_try, core, first.id, CurrentCode.of(clerk), ["message"], message)
    Starter(core).start(clerk, "go", run_id, None, None, {"conversation": True, "as_try": as_try}, detached=False)
    assert 'mail(text="c")' in held(book.get(run_id)).prompt

    third = start(book, agent("mail $", approve=True, style="other"))

    assert 'mail(text="go")' in held(third).prompt


def stopped_at_an_approval(book, agent):
    clerk = agent("mail $", approve=True)
    run = start(book, clerk)
    held(run)
    stop(run)
    run.follow_up("b", request_id=FOLLOW_UP)
    wait_until(lambda: len(logged("request")) == 2 and run.pending(0))
    run.approve(held(run).subject)
    return run, clerk


def timed_out(book, agent):
    clerk = agent("mail timeout")
    return start(book, clerk), clerk


def resolved_afterwards(book, agent):
    run, clerk = timed_out(book, agent)
    run.wait(DEADLINE)
    run.resolve(run.calls().find("mail").key, value="sent")
    return run, clerk


def resolved_as_failed(book, agent):
    clerk = agent("mail timeout", on_unknown="halt")
    run = start(book, clerk)
    run.resolve(held(run).subject, error="declined")
    return run, clerk


def stopped_in_an_unsafe_call(book, agent):
    gates["go"] = threading.Event()
    clerk = agent("mail $")
    run = start(book, clerk)
    wait_until(lambda: logged("mail"))
    stop(run)
    run.follow_up("b", request_id=FOLLOW_UP)
    wait_until(lambda: len(logged("request")) == 2 and run.pending(0))
    run.approve(held(run).subject)
    return run, clerk


@pytest.mark.parametrize(
    "history", [stopped_at_an_approval, timed_out, resolved_afterwards, resolved_as_failed, stopped_in_an_unsafe_call]
)
def test_an_unknown_outcome_or_the_denial_of_a_stop_is_no_difference(book, agent, history, monkeypatch):
    monkeypatch.setattr(Settings, "grace_period", 0.05)  # the stopped call never finishes
    run, clerk = history(book, agent)
    run.wait(DEADLINE)
    *_, latest = OPENING, *(item.request_id for item in run.inputs() if item.mode == "follow_up")
    log.clear()

    found = verdict(run, clerk, latest)

    assert (found.changes, found.checked and found.checked.why_not) == ((), "")
    assert not verdict(run, clerk).changes
    assert log == []


def test_a_try_reuses_the_reply_to_an_unknown_outcome_with_partial_output(book):
    async def mail(text: str, call: ToolCall) -> str:
        await call.emit("connecting")
        raise TimeoutError(text)

    first = start(book, planned_agent("mail a", mail=mail))
    first.wait(DEADLINE)
    log.clear()

    second = start(book, planned_agent("mail a", mail=mail, read=planned_agents.edited_read))
    second.wait(DEADLINE)

    assert (second.id, log) == ("ask--try2", [])
