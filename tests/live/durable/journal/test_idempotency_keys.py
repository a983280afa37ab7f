"""New idempotency keys fit into an HTTP header, and a call keeps the key that it may have sent."""

import asyncio
from contextlib import contextmanager

import pytest
from support.agent_hosts import HostedTool, with_pydantic_ai
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import Agent, Failure, RunHalted, ToolCall, tool, unknown, workflow
from agentbook.durable.calls.positional import claiming

pytestmark = pytest.mark.rule("keys-fit-a-header")

sent = []


@pytest.fixture(autouse=True)
def _no_keys():
    sent.clear()


def send(key):
    sent.append(key)


@contextmanager
def as_version_0_3():
    """Write first claims without `escapes_keys`."""

    async def never(*_):
        return False

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(claiming, "escapes_keys", never)
        yield


def ends():
    return [key.partition(".main.")[2] for key in sent]


def test_each_step_gets_its_own_ascii_key(book):
    names = ["pay", "pay", "pay%C2%B72", "pay ", "café", "a\nb", "pay 50%"]

    @workflow()
    async def bill(run, _):
        for number, name in enumerate(names):
            await run.step(name, lambda _, name=name: send(run.key(name)), number, replay="safe")

    book.start(bill).wait()
    assert ends() == ["@pay", "%40pay%C2%B72", "@pay%C2%B72", "%40pay%20", "%40caf%C3%A9", "%40a%0Ab", "@pay 50%"]


@pytest.mark.parametrize("is_old", [False, True])
def test_a_halt_and_a_reconciler_get_the_key_that_was_sent(book, is_old):
    def reconcile(_, key):
        send(key)
        return unknown

    @workflow()
    async def bill(run, _):
        def pay():
            send(run.key("café"))
            if len(sent) == 1:
                raise TimeoutError

        await run.step("café", pay, reconcile=reconcile)

    with as_version_0_3() if is_old else pytest.MonkeyPatch.context():
        run = book.start(bill)
        (halt,) = run.pending(DEADLINE)
    run.resolve(halt.key, did_not_happen=True, min_age=0)
    run.wait()
    assert set(sent) == {halt.key}
    assert ends()[-1] == ("@café" if is_old else "%40caf%C3%A9")


def test_a_step_without_a_record_keeps_the_key_of_an_older_version(book):
    @workflow()
    async def bill(run, _):
        send(run.key("café"))
        return 1 / (len(sent) - 1)

    with as_version_0_3():
        run = book.start(bill)
        with pytest.raises(RunHalted):
            run.wait()
    run.resume()
    run.wait()
    assert ends() == ["@café"] * 2


def test_a_restarted_row_keeps_the_keys_of_an_older_version(book):
    @workflow()
    async def bill(run, _):
        await run.step("café", send, run.key("café"), replay="safe")
        raise Failure("rate limit")

    with as_version_0_3():
        book.map(bill, [1], name="rows")
    for _ in range(2):
        book.map(bill, [1], name="rows")
    assert sent == [sent[0]] * 3


@pytest.mark.parametrize("is_old", [False, True])
def test_a_fork_recognizes_a_step_whose_argument_is_its_key(book, is_old):
    @workflow()
    async def bill(run, _):
        await run.step("read", str, "done", read_only=True)
        await run.step('café "x"', send, run.key('café "x"'))

    with as_version_0_3() if is_old else pytest.MonkeyPatch.context():
        original = book.start(bill)
        original.wait()
    fork = original.fork(at="read")
    fork.wait(until="pause")
    assert fork.status == "completed"
    assert len(sent) == 1


def payer(function, instructions, **options):
    async def model(entries):
        return [("pay", {})] if entries[-1].kind == "user" else "Done."

    return with_pydantic_ai("payer", model, [HostedTool("pay", function, **options)], instructions=instructions)


def test_a_later_try_shows_the_key_that_the_executed_call_has_sent(book):
    async def pay(key, _):
        send(key)
        raise TimeoutError

    book.start(payer(pay, "Be brief."), "Pay.", cell="bill").wait()
    second = book.start(payer(pay, "Be polite."), "Pay.", cell="bill")
    second.wait()
    (halt,) = second.pending(DEADLINE)
    assert (second.id, [halt.key]) == ("bill--try2", sent)


@pytest.mark.parametrize("host", ["agentbook", "pydantic-ai"])
def test_an_inherited_key_is_shown_after_its_tool_was_declared_unsafe(new_book, host):
    async def pay(key, _):
        send(key)
        await asyncio.sleep(DEADLINE)

    def reconcile(_, key):
        send(key)
        return unknown

    async def model(_):
        return ToolCall("pay", {})

    def agent(instructions, **options):
        if host == "pydantic-ai":
            return payer(pay, instructions, **options)

        @tool(name="pay", **options)
        async def declared(*, call: ToolCall) -> None:
            """Pay."""
            await pay(call.key, None)

        return Agent("payer", model=model, tools=[declared], instructions=instructions)

    first = new_book()
    first.start(agent("Be brief.", replay="safe"), "Pay.", cell="bill")
    wait_until(lambda: len(sent) == 1)
    first.start(agent("Be polite.", replay="safe"), "Pay.", cell="bill")
    wait_until(lambda: len(sent) == 2)
    first.close()
    second = new_book()
    second.register(agent("Be polite.", replay="unsafe", on_unknown="halt", reconcile=reconcile))
    run = second.get("bill--try2")
    wait_until(lambda: run.status == "halted")
    run.resume()
    if host == "pydantic-ai":
        run.approve(run.pending(DEADLINE)[0].subject)
    wait_until(lambda: len(sent) == 3)
    (halt,) = run.pending(DEADLINE)
    assert set(sent) == {halt.key}
