"""Each halt says in at most five lines what happened, and gives a command that works.

Each case provokes one kind of halt, and returns a function that waits for the run or runs its cell. The cause is gone
after the first halt, as if the user had fixed it.
"""

import asyncio
import re
import subprocess
import sys
import threading
from contextlib import suppress
from datetime import timedelta
from functools import partial

import pytest
from support.bank_programs import Bank, asked, charges, checkout, gathered, halted, short_message
from support.commands import run_agentbook
from support.deadlines import NEVER
from support.processes import environment, wait_until

from agentbook import Agent, Budget, ScriptedModel, ToolCall, handler, sub_agent, tool, workflow
from agentbook.base.errors import OutcomeUnknown, RunHalted, SagaAborted, ValueNotJournalable

RUN = "order-1042"
COMMAND = re.compile(r"book\.get\('[^']+'\)\.\w+\((?:[^()]|\([^()]*\))*\)")
CASES = []


def says(words, *variants):
    """Register a case whose message contains `words`, once for each variant."""

    def register(provoke):
        if not variants:
            CASES.append(pytest.param(provoke, words, id=provoke.__name__))
        for variant in variants:
            name = getattr(variant, "__name__", variant)
            CASES.append(pytest.param(partial(provoke, variant), words, id=f"{provoke.__name__}-{name}"))
        return provoke

    return register


def in_workflow(book, program):
    @workflow()
    async def order(run, _):
        await program(run)

    return book.start(order, run_id=RUN).wait


def in_block(book, program):
    async def cell():
        async with book.run(RUN) as run:
            await program(run)

    return lambda: asyncio.run(cell())


def fails_once(error):
    errors = [error]

    def charge() -> str:
        if errors:
            raise errors.pop()
        return "receipt"

    return charge


def versions(*programs):
    """Return a program that is the next of `programs` in each execution, and then stays the last one."""
    remaining = iter(programs)
    return lambda run: next(remaining, programs[-1])(run)


def edited(book, before, *after):
    async def with_bug(run):
        await before(run)
        raise LookupError

    wait = in_workflow(book, versions(with_bug, *after))
    halted(book.get(RUN), "LookupError")
    book.get(RUN).resume()
    return wait


def clerk(charge=lambda: "receipt", **options):
    tools = [tool(name="charge", replay="unsafe", on_unknown="halt")(charge)]
    return Agent("clerk", model=ScriptedModel([ToolCall("charge", {}), "Paid."]), tools=tools, **options)


def alone(book, agent):
    return book.start(agent, "Pay.", run_id=RUN).wait


def delegated(book, agent):
    model = ScriptedModel([ToolCall("clerk", {"input": "Pay."}), "Done."])
    return alone(book, Agent("manager", model=model, tools=[sub_agent("clerk", "Pays.", agent)]))


def called_by_cell(book, agent):
    return in_block(book, lambda run: run.agent("pay", agent, "Pay."))


@says("on_unknown='raise'", in_workflow, in_block)
def unknown_step(host, book):
    charge = fails_once(TimeoutError("the bank did not answer"))
    return host(book, lambda run: run.step("charge", charge))


@says("charge may or may not have happened", alone, delegated, called_by_cell)
def unknown_tool(host, book):
    return host(book, clerk(fails_once(TimeoutError("the bank did not answer"))))


@says("charge may or may not have happened", "it returned, but late", "it may repeat another call: see the log")
def unknown_tool_whose_error_sounds_like_ours(words, book):
    return alone(book, clerk(fails_once(OutcomeUnknown(words))))


@says("charge may or may not have happened")
def unknown_step_whose_error_has_our_type(book):
    error = ValueNotJournalable("the report", "it is a lock")
    error.__cause__ = TimeoutError("the bank did not answer")
    charge = fails_once(error)
    return in_workflow(book, lambda run: run.step("charge", charge))


@says("charge was not executed")
def duplicate_of_an_unknown_step(book):
    charge = fails_once(TimeoutError("the bank did not answer"))

    async def program(run):
        await run.step("charge", charge, once="order-1042")

    @workflow()
    async def owner(run, _):
        await program(run)

    halted(book.start(owner), "TimeoutError")
    return in_workflow(book, program)


@says("waits for run payment-7")
def unknown_in_awaited_run(book):
    agent = clerk(fails_once(TimeoutError("the bank did not answer")))

    async def program(_):
        await (await book.astart(agent, "Pay.", run_id="payment-7"))

    return in_workflow(book, program)


@says("charge has happened")
def unserializable_result(book):
    return in_workflow(book, lambda run: run.step("charge", threading.Lock))


@says("charge has happened")
def unserializable_tool_result(book):
    def charge():
        return threading.Lock()

    return alone(book, clerk(charge))


@says("asks for 'pay' instead")
def renamed_step(book):
    return edited(book, charges(Bank(), "visa"), charges(Bank(), "visa", name="pay"))


@says("random values and the time")
def changed_arguments(book):
    in_block(book, charges(Bank(), "visa"))()
    return in_block(book, charges(Bank(), "VISA"))


@says("ends without calling it")
def removed_step(book):
    return edited(book, charges(Bank(), "visa"), charges(Bank()))


@says("run_id=")
def changed_run_id(book):
    def starts(run_id):
        return lambda _: book.once(run_id, str)

    return edited(book, starts("a"), starts("b"), starts("a"))


@says("once=")
def fallback_after_timeout(book):
    return in_workflow(book, checkout(Bank(), gathered))


@says("ReplayMismatch")
def changed_turn(book):
    names = iter(["look", "search", "look"])
    bug = fails_once(LookupError())

    @handler("clerk")
    async def turn(ctx):
        await (await ctx.journal()).tool(ToolCall(next(names), {}), "safe", lambda _: None)
        await ctx.complete(bug())

    run = book.start(turn, run_id=RUN)
    halted(run, "LookupError")
    run.resume()
    return run.wait


@says("ValueError: no rate", 1, 20)
def uncaught_error(lines, book):
    charge = fails_once(ValueError("\n".join(["no rate"] * lines)))
    return in_workflow(book, lambda run: run.step("charge", charge))


@says(".retry('charge')")
def pinned_error(book):
    charge = fails_once(ValueError("declined"))

    async def program(run):
        await run.step("reserve", str)
        try:
            await run.step("charge", charge)
        finally:
            await run.step("notify", str)

    return in_workflow(book, program)


@says("repeat=True")
def equal_step_after_a_wait(book):
    async def program(run):
        for _ in range(2):
            await run.step("charge", str)
            await run.sleep("month", 0)

    return in_workflow(book, program)


@says("ConnectionError: down", alone, delegated)
def model_error(host, book):
    return host(book, Agent("clerk", model=ScriptedModel([ConnectionError("down"), "Paid."])))


@says("empty reply")
def empty_reply(book):
    return alone(book, Agent("clerk", model=ScriptedModel(["", "Paid."]), output_retries=0))


@says("max_iterations=2", alone, delegated, called_by_cell)
def turn_limit(host, book):
    return host(book, clerk(max_iterations=1))


@says("max_model_calls=2")
def budget(book):
    return alone(book, clerk(budget=Budget(max_model_calls=1)))


@says("compensating charge")
def failed_compensation(book):
    refund = fails_once(ValueError("the bank is closed"))

    async def program(run):
        with suppress(SagaAborted):
            async with run.saga() as saga:
                await saga.do("charge", str, undo=refund)
                raise LookupError

    return in_workflow(book, program)


def paste_commands(book, message):
    commands = COMMAND.findall(message)
    assert commands, message
    for command in commands[:1] if "a second time" in message else commands:  # those are alternatives
        eval(command.replace("…", "'receipt'"), {"book": book})


@pytest.mark.rule("a-halt-says-what-to-do")
@pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")
@pytest.mark.parametrize(("provoke", "words"), CASES)
def test_a_halt_has_at_most_five_lines_and_its_command_continues_the_run(book, provoke, words):
    wait = provoke(book)
    message = short_message(wait)
    assert words in message
    paste_commands(book, message)
    wait()


def test_a_tool_with_an_unstorable_result_is_known_to_have_happened_after_its_run_has_continued(book):
    @tool(replay="unsafe")
    def charge():
        return threading.Lock()

    alone(book, Agent("clerk", model=ScriptedModel([ToolCall("charge", {}), "Paid."]), tools=[charge]))()
    assert [(item.kind, item.known) for item in book.get(RUN).pending()] == [("unknown", "returned")]


def test_many_unknown_outcomes_are_explained_one_at_a_time(book):
    def charge(order):
        raise TimeoutError

    wait = in_workflow(book, lambda run: asyncio.gather(*(run.step("charge", charge, order) for order in range(6))))
    assert "1 of 6 calls" in short_message(wait)


def test_a_fork_that_has_diverged_says_how_to_fork_again(book):
    async def program(run, first):
        await run.step(first, str, read_only=True)
        await run.step("charge", str)

    in_workflow(book, versions(partial(program, first="look"), partial(program, first="search")))()
    message = short_message(book.fork(RUN, "what-if", at="charge").wait)
    eval(message.rpartition(": ")[2], {"book": book}).wait()


@pytest.mark.rule("a-halt-says-what-to-do")
@pytest.mark.parametrize("host", [alone, delegated, called_by_cell])
def test_a_halt_names_the_key_that_the_service_has_received(book, host):
    keys = []

    def charge(*, call: ToolCall) -> str:
        keys.append(call.key)
        raise TimeoutError

    message = short_message(host(book, clerk(charge)))
    assert f"key is {keys[0]}\n" in message


def test_a_time_limit_suggests_more_time_than_has_passed(new_book, clock):
    book = new_book(clock=clock)

    tools = [tool(name="charge", replay="unsafe", approve=True)(lambda: "receipt")]
    agent = Agent("clerk", model=ScriptedModel([ToolCall("charge", {}), "Paid."]), tools=tools, max_duration=NEVER)
    run = book.start(agent, "Pay.", run_id=RUN)
    approval = asked(run)
    clock.advance(timedelta(seconds=5 * NEVER))
    wait_until(lambda: run.status == "halted")
    paste_commands(book, short_message(run.wait))
    run.approve(approval)
    run.wait()


def test_run_agent_says_how_to_use_a_workflow(book):
    @workflow()
    async def refund(run, order):
        return await run.step("pay", str, order)

    @workflow()
    async def ticket(run, how):
        if how == "as an agent":
            return await run.agent("refund", refund, 42)
        if how == "directly":
            return await refund(run, 42)
        other = await book.astart(refund, 42, run_id="refund-42")
        return await other

    with pytest.raises(RunHalted, match=r"type WorkflowFunction(?s:.*)await flow\(run, input\)(?s:.*)book\.astart"):
        book.start(ticket, "as an agent").wait()
    assert [book.start(ticket, how).wait() for how in ("directly", "in its own run")] == ["42", "42"]


MAILING = """
import os, sys
import agentbook

NAME, ARRANGE, DIES = sys.argv[1:]


def mail(customer):
    print("mail", customer, flush=True)


@agentbook.workflow()
async def mailing(run, _):
    arrange = sorted if ARRANGE == "sorted" else list
    for number, customer in enumerate(arrange({"ada", "ben", "cleo", "dan", "eve", "fay"})):
        if DIES and number == 2:
            os._exit(0)
        await run.step(NAME.format(customer), mail, customer)


with agentbook.open(settings=agentbook.Settings().with_environment()) as book:
    run = book.start(mailing, run_id="r")
    while True:
        try:
            run.wait()
            break
        except agentbook.RunHalted as halt:
            if ARRANGE != "sorted":
                print(halt)
                break
            run.override("added", run.pending()[0].mismatch.attempted)
"""


@pytest.mark.rule("a-halt-says-what-to-do")
@pytest.mark.parametrize("name", ["mail-{}", "mail"])
def test_a_loop_over_a_set_is_told_to_sort_before_it_is_offered_renamed(book, tmp_path, name):
    script = tmp_path / "mailing.py"
    script.write_text(MAILING)

    def python(hash_seed, *arguments):
        variables = environment(book.settings) | {"PYTHONHASHSEED": hash_seed, "PYTHONUTF8": "1"}
        return subprocess.check_output([sys.executable, *arguments], env=variables, encoding="utf-8")

    before_the_crash = python("1", script, name, "list", "dies")
    message = python("2", script, name, "list", "")
    (card,) = book.get("r").chat.asks
    pending = run_agentbook("pending", env=environment(book.settings)).stdout
    for text in (message, pending, f"{card.detail} {card.buttons}"):
        advice, offer, _ = text.partition("renamed")
        assert offer
        assert re.search(r"set's order .* sorted\(", advice), text
    after_the_fix = python("3", script, name, "sorted", "")
    mailed = re.findall(r"(?m)^mail (\w+)$", before_the_crash + message + after_the_fix)
    assert sorted(mailed) == ["ada", "ben", "cleo", "dan", "eve", "fay"]
