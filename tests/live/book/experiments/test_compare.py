"""`agentbook.compare` on real runs."""

import asyncio
import re

import pandas as pd
import pytest
from pydantic import BaseModel
from support.deadlines import DEADLINE

import agentbook
from agentbook import Agent, ScriptedModel, ToolCall, UsageError, sub_agent, tool, workflow
from agentbook.views.comparison import Pair, SideBySide


@tool(replay="safe")
def look(order: int) -> str:
    return f"order {order}"


def ended(book, code, text="hi"):
    run = book.start(code, text)
    run.wait(DEADLINE)
    return run


def clerk(*replies, instructions="Be exact.", tools=(look,)):
    script = [ToolCall("look", {"order": reply}) if isinstance(reply, int) else reply for reply in replies]
    return Agent("clerk", model=ScriptedModel(script), instructions=instructions, tools=tools, max_iterations=40)


def test_the_first_difference_of_two_long_runs_is_named_and_the_rest_is_folded(book):
    first = ended(book, clerk(*range(15), "All found."))
    second = ended(book, clerk(*range(9), 90, *range(10, 15), "All found.", instructions="Be very exact."))
    comparison = agentbook.compare(first, second)
    assert comparison.diverges_at == "10.0"
    assert all(part in comparison.summary for part in ("call 10.0", "look(order=9)", "look(order=90)"))
    text = str(comparison)
    assert "instructions: Be {+very +}exact." in text
    assert "18 identical calls" in text
    assert "11 identical calls" in text
    assert '+ tool 10.1: look(order={+90+}) → "order {+90+}"' in text


def test_an_inserted_call_does_not_shift_the_later_ones(book):
    text = str(agentbook.compare(ended(book, clerk(1, 2, "Done.")), ended(book, clerk(1, 7, 2, "Done."))))
    assert re.findall(r"(\d+) identical calls", text) == ["2", "3"]
    assert not [line for line in text.splitlines()[3:] if line.startswith("-")]


def test_equal_runs_do_not_diverge_even_if_one_is_loaded_from_a_file(book, tmp_path):
    first, second = (ended(book, clerk(1, "Done.")) for _ in range(2))
    comparison = agentbook.compare(agentbook.load(first.export(tmp_path / "run.jsonl")), second)
    assert comparison.diverges_at is None
    assert "same result" in comparison.summary


def test_a_difference_at_the_end_of_a_long_result_is_shown(book):
    def reader(ending):
        @tool(name="look", replay="safe")
        def read(order: int) -> str:
            return "filler " * 3_000 + ending

        return clerk(1, "Done.", tools=[read])

    comparison = agentbook.compare(ended(book, reader("paid")), ended(book, reader("lost")))
    assert comparison.diverges_at == "1.1"
    assert "paid" in comparison.summary
    assert "lost" in comparison.summary
    assert len(comparison._repr_html_()) < 10_000


def test_a_difference_inside_a_sub_agent_is_found(book):
    def boss(order):
        helper = sub_agent("ask", "Ask the clerk.", clerk(order, "Found."))
        return Agent("boss", model=ScriptedModel([ToolCall("ask", {"input": "go"}), "Done."]), tools=[helper])

    first = ended(book, boss(1))
    point = agentbook.compare(first, ended(book, boss(2))).diverges_at
    assert first.calls()[point].depth == 1


def test_concurrent_steps_that_finish_in_another_order_do_not_diverge(book):
    @workflow()
    async def both(run, first):
        done, fast = asyncio.Event(), [first]  # a captured string would count as an argument

        async def work(name):
            if name not in fast:
                await done.wait()
            return name

        async def step(name):
            await run.step(name, work, name, replay="safe")
            done.set()

        await asyncio.gather(step("a"), step("b"))

    comparison = agentbook.compare(ended(book, both, "a"), ended(book, both, "b"))
    assert comparison.diverges_at is None
    assert "different order" in comparison.summary


class Report(BaseModel):
    verdict: str
    caveats: list[str]


def test_the_typed_answers_of_conversations_are_shown_as_fields_in_their_own_order(book):
    def reporting(verdict):
        model = ScriptedModel([ToolCall("final_answer", {"verdict": verdict, "caveats": ["Few orders."]})])
        run = book.start(Agent("clerk", model=model, output=Report), "hi", conversation=True)
        run.wait(DEADLINE)
        return run

    html = agentbook.compare(reporting("It is **late**."), reporting("It is lost."))._repr_html_()

    assert re.search(r"<dt>verdict</dt>.*?<strong>late</strong>.*?<dt>caveats</dt>.*?<li>", html, re.DOTALL)


def test_a_tool_call_that_has_only_started_at_another_moment_is_not_marked_as_changed(book):
    calls = [ToolCall("look", {"order": order}) for order in (1, 2)]

    comparison = agentbook.compare(ended(book, clerk(calls, "Found.")), ended(book, clerk(calls[::-1], "Found.")))

    moved = [line for line in str(comparison).splitlines() if line.startswith(("+ tool", "- tool"))]
    assert len(moved) == 2
    assert not re.search(r"\[-|\{\+", "".join(moved))


def test_the_result_of_a_conversation_is_its_latest_answer(book):
    runs = [book.start(clerk(answer), "hi", conversation=True) for answer in ("Yes.", "No.")]
    assert [run.wait() for run in runs] == ["Yes.", "No."]
    assert "+ result: {+No+}." in str(agentbook.compare(*runs))


def talk(book, messages):
    async def echo(request):
        return f"About {request.messages[-1].content}."

    opening, *follow_ups = messages.split()
    run = book.start(Agent("echo", model=echo), opening, conversation=True)
    run.wait()
    for message in follow_ups:
        run.follow_up(message)
        run.wait()
    return run


def test_further_messages_are_named_and_their_answers_are_left_out(book):
    longer, shorter = talk(book, "a <i> c"), talk(book, "a")
    for runs, side, point in [((longer, shorter), "first", "2.follow_up"), ((shorter, longer), "second", None)]:
        comparison = agentbook.compare(*runs)
        further = f"Not compared: the {side} run has 2 further messages, starting with ‘<i>’."
        same = "The runs make the same 1 call, and have the same result."
        assert str(comparison).splitlines()[2:] == ["  result: About a.", "", same, further, "  … 1 identical call"]
        assert str(comparison).count("· 1 call ·") == 2
        assert (comparison.summary, comparison.diverges_at) == (f"{same} {further}", point)
        assert "starting with ‘&lt;i&gt;’" in comparison._repr_html_()


@pytest.mark.parametrize(("other", "result"), [("a c", "  result: About c."), ("a x", "- result: About [-b-].")])
def test_answers_correspond_after_a_message_was_deleted_or_edited(book, other, result):
    assert result in str(agentbook.compare(talk(book, "a b c d"), talk(book, other))).splitlines()


class Total(BaseModel):
    cents: int


def test_a_typed_answer_is_one_call_and_equals_that_of_a_longer_conversation(book):
    script = [ToolCall("final_answer", {"cents": cents}) for cents in (1, 2)]
    agent = Agent("adder", model=ScriptedModel(script), output=Total)
    longer = book.start(agent, "hi", conversation=True)
    longer.wait()
    longer.follow_up("more")
    longer.wait()
    assert "the same 1 call, and have the same result" in agentbook.compare(longer, ended(book, agent)).summary


def test_every_count_of_calls_is_that_of_the_cards_turns_and_tools(book):
    @tool(replay="unsafe", approve=True)
    def mail() -> str:
        return "sent"

    run = book.start(clerk(ToolCall("mail", {}), "Done.", tools=[mail]), "hi")
    run.approve(run.pending(DEADLINE)[0].subject)
    run.wait()
    comparison = agentbook.compare(run, run)
    assert run.timeline.totals.startswith("2 turns · 1 tool ·")
    assert re.findall(r"(\d+) (?:identical )?calls", str(comparison)) == ["3"] * 4
    assert list(comparison.to_frame()["calls"]) == [3, 3]


def test_many_runs_become_a_frame(book):
    runs = [ended(book, clerk(*replies)) for replies in [(1, "One."), (1, "One."), (1, "Two.")]]
    frame = agentbook.compare(*runs).to_frame()
    assert list(frame.index) == [run.id for run in runs]
    assert list(frame["output"]) == ["One.", "One.", "Two."]
    assert list(frame["diverges_at"].fillna("")) == ["", "", "2.0"]


def test_anything_but_two_runs_is_refused(book):
    run = ended(book, clerk("Done."))
    for arguments in [(run,), (run, run.id), ([run, run],)]:
        with pytest.raises(UsageError):
            agentbook.compare(*arguments)


def test_a_run_is_compared_with_a_file(book, tmp_path):
    first, second = ended(book, clerk("Yes.")), ended(book, clerk("No."))
    exported = agentbook.load(second.export(tmp_path / "run.jsonl"))
    assert "+ result: {+No+}." in str(agentbook.compare(first, exported))


@pytest.mark.parametrize("kind", [pd.DataFrame, lambda columns: pd.Series(columns["revenue"], name="revenue")])
def test_tables_are_compared_by_their_cells(book, kind):
    def analyst(*revenues):
        @tool(name="look", replay="safe")
        def read(order: int):
            return kind({"revenue": revenues})

        return ended(book, clerk(1, "Done.", tools=[read]))

    summary = agentbook.compare(analyst(2410, 1377), analyst(2410, 2755)).summary
    assert "1377" in summary
    assert "2755" in summary
    beyond_what_is_shown = (analyst(*range(10_001), last) for last in (1, 2))
    assert agentbook.compare(*beyond_what_is_shown).diverges_at == "1.1"


def test_the_changed_instructions_of_a_sub_agent_are_shown(book):
    def boss(instructions):
        @workflow()
        async def delegate(run, text):
            return await run.agent("ask", clerk("Done.", instructions=instructions), text)

        return ended(book, delegate)

    assert "instructions of ask: Be {+very +}exact." in str(
        agentbook.compare(boss("Be exact."), boss("Be very exact."))
    )


def test_plain_steps_differ_in_their_arguments_but_not_in_their_order_or_a_forks_keys(book):
    def send(*_):
        return "sent"

    @workflow()
    async def mail(run, names):
        for name in names.split():
            await run.step("send", send, name, replay="safe" if name.islower() else "unsafe")

    @workflow()
    async def keyed(run, _):
        await run.step("pay", send, run.key("pay"))
        await run.step("read", send, read_only=True)

    first = ended(book, mail, "ada Bob")
    others = [ended(book, mail, names) for names in ("eve Bob", "ada Eve", "ada Bob", "Bob ada")]
    assert [agentbook.compare(first, other).diverges_at for other in others] == ["send", "send·2", None, None]
    assert agentbook.compare(ended(book, mail, "a a b"), ended(book, mail, "a b b")).diverges_at is not None
    assert "different order" in agentbook.compare(first, others[-1]).summary
    (copy := first.fork(at=1, pretend={"send": "sent"})).wait()
    assert agentbook.compare(copy, others[0]).diverges_at == "send", "it is not a fork of that run"
    original = ended(book, keyed)
    (fork := original.fork(at="read")).wait()
    (sibling := original.fork(at="read")).wait()
    for pair in ((original, fork), (fork, original), (fork, sibling)):
        assert agentbook.compare(*pair).diverges_at is None


def test_the_duration_leaves_out_waits_like_that_of_the_card(book):
    @workflow()
    async def nap(run, _):
        await run.sleep("nap", 0.1)
        await run.step("wake", lambda: 1)

    run = ended(book, nap)
    duration = run.timeline.totals.split(" · ")[-2]
    assert str(agentbook.compare(run, run)).splitlines()[0].endswith(f" · {duration}")


def test_messages_and_approvals_are_not_counted_as_calls():
    pairs = [Pair(kind, "x", "x") for kind in ("input", "model", "question", "tool")]
    shown = SideBySide(("a", "b"), "", [], pairs, Pair("result", "1", "2"), ("", ""))
    assert "2 identical calls, 1 identical message, 1 identical question" in shown.text()


def test_an_approval_that_a_fork_did_not_need_is_no_difference(book):
    @tool(replay="unsafe", approve=True)
    def mail() -> str:
        return "sent"

    run = book.start(Agent("mailer", model=ScriptedModel([ToolCall("mail", {}), "Done."]), tools=[mail]), "hi")
    run.approve(run.pending(DEADLINE)[0].subject)
    run.wait(DEADLINE)
    for point, value in (("1.1", "bounced"), ("2.0", "Sorry.")):
        fork = run.fork(at=point, value=value)
        fork.wait(DEADLINE)
        assert agentbook.compare(run, fork).diverges_at == point
        assert agentbook.compare(fork, run).diverges_at == point


def test_code_and_its_output_keep_their_lines(book):
    @tool(replay="safe")
    def echo(code: str) -> str:
        return code

    calls = [ToolCall("echo", {"code": f'unit = "kg"\nlimit = {limit}'}) for limit in (1, 2)]
    comparison = agentbook.compare(*(ended(book, clerk(call, "Done.", tools=[echo])) for call in calls))
    assert str(comparison).count('unit = "kg"\n    limit = {+2+}\n') == 3  # the reply, the argument and the result
