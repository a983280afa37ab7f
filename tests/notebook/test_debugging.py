"""Breakpoints in calls, and `%debug`, in a real kernel."""

import ast
import html
import re

import pytest
from support.widget_requests import ask

DEFINITIONS = """
import pdb
import pandas as pd
import pydantic_ai
from IPython.core.debugger import set_trace
from pydantic_ai.models.test import TestModel
from agentbook import Durable, FunctionAgent, journaled, journaled_tools, sub_agent, workflow


@tool(read_only=True)
def plain(rows: int = 6) -> int:
    total = rows * 7
    print("own print")
    pdb.set_trace()
    return total


@tool(read_only=True)
async def on_the_loop(rows: int = 6) -> int:
    total = rows * 7
    breakpoint()
    return total


def multiply(rows: int = 6) -> int:
    total = rows * 7
    set_trace()
    return total


@tool(replay="unsafe")
def charge(rows: int = 6) -> int:
    note("tool", "charge", "card")
    breakpoint()
    return rows


@tool(read_only=True, timeout=1)
async def hurried(rows: int = 6) -> int:
    breakpoint()
    await asyncio.sleep(0.01)
    return rows


@tool(read_only=True)
def describe(column: str = "rain") -> float:
    table = pd.DataFrame({"wind": [42]})
    return table[column].mean()


@workflow()
async def with_step(run, function):
    return await run.step("only", globals()[function].function, replay="safe")


def calling(function, *replies, **options):
    replies = replies or [ToolCall(function.name)]
    return Agent(f"calls-{function.name}", model=ScriptedModel([*replies, "done"]), tools=[function], **options)


def library_agent(function):
    return pydantic_ai.Agent(TestModel(), name=function.__name__, tools=[function])


def own_loop(question):
    return journaled_tools([multiply])[0](rows=6)


child = sub_agent("child", "Multiplies.", calling(plain))
parent = Agent("parent", model=ScriptedModel([ToolCall("child", {"input": "go"}), "done"]), tools=[child])
"""


@pytest.fixture(scope="module", autouse=True)
def definitions(kernel):
    cell = kernel.execute(DEFINITIONS)
    assert not cell.errors, cell.errors[0]


def debug(kernel, code, *commands):
    """Execute a cell, and type each command at a prompt of the debugger."""
    cell = kernel.begin(code, allow_stdin=True)
    for command in commands:
        kernel.type(prompt_in(cell), command)
    return cell.wait()


def all_text(kernel):
    return "".join(heard.content["text"] for heard in list(kernel.heard) if heard.kind == "stream")


def prompt_in(cell):
    prompt = cell.kernel.prompt()
    assert prompt["parent_header"]["msg_id"] == cell.message
    assert prompt["content"]["prompt"].endswith("ipdb> ")
    return prompt


@pytest.mark.sampled
@pytest.mark.parametrize(
    "code",
    [
        "run = book.start(calling(plain), 'go'); run.wait()",
        "run = book.start(calling(on_the_loop), 'go'); await run",
        "run = book.start(with_step, 'plain'); run.wait()",
        "run = book.start(parent, 'go'); run.wait()",
        "run = book.start(library_agent(multiply), 'go'); run.wait()",
        "run = book.start(FunctionAgent(own_loop), 'go'); run.wait()",
        "async with book.run('steps') as block: await block.step('only', multiply)\nrun = book.get('steps')",
        "await library_agent(multiply).run('go', capabilities=[Durable('library')])\nrun = book.get('library')",
        "with journaled('loop'): own_loop('go')\nrun = book.get('loop')",
    ],
)
def test_a_debugger_talks_in_the_waiting_cell_and_not_in_the_journal(kernel, code):
    cell = kernel.begin(code, allow_stdin=True)
    kernel.type(prompt_in(cell), "print('six times seven is', 42 + total * 0)")
    prompt = prompt_in(cell)
    kernel.until(lambda: "six times seven is 42" in cell.text)
    kernel.type(prompt, "n")  # from the breakpoint to the return statement
    kernel.type(prompt_in(cell), "s")
    kernel.type(prompt_in(cell), "c")
    assert not cell.wait().errors
    assert "--Return--" in cell.text
    printed = kernel.value("{event.printed for call in run.calls() for event in call.events} - {'', 'own print\\n'}")
    assert printed == "set()"


def test_without_a_waiting_cell_the_card_says_how_to_attach_and_no_limit_expires(kernel):
    kernel.execute("in_a_hurry = calling(hurried, timeout=1)")
    started = kernel.execute("%%turn in_a_hurry -o run\ngo", allow_stdin=True)
    # The card says so only after as long a time as the limits allow.
    kernel.until(lambda: "%debug" in ask(kernel, started.chat, type="snapshot")["chat"]["frame"]["news"])
    debug(kernel, "%debug", "c")
    assert kernel.value("run.wait(), run.calls().find('hurried').output") == "('done', 6)"
    assert "hurried() waits at a breakpoint" in all_text(kernel)
    assert "blocked" not in all_text(kernel)


def test_two_calls_take_turns_and_stepping_ends_with_the_function(kernel):
    both = "[ToolCall('plain', {'rows': 100}), ToolCall('plain', {'rows': 200})]"
    session = ["n", "p total", "n", "p total", "n"]
    cell = debug(kernel, f"book.start(calling(plain, {both}), 'go').wait()", *session, *session)
    totals = [line for line in cell.text.splitlines() if line in ("700", "1400")]
    assert totals in (["700"] * 3 + ["1400"] * 3, ["1400"] * 3 + ["700"] * 3)  # the debugger shows a return value too
    assert cell.result["text/plain"] == "'done'"


def test_neither_an_interrupt_nor_quitting_repeats_an_unsafe_call(kernel):
    kernel.execute("run = book.start(calling(charge, ToolCall('charge'), ToolCall('charge')), 'go')")
    cell = kernel.begin("run.wait()", allow_stdin=True)
    prompt_in(cell)
    kernel.interrupt()
    cell.wait()
    attached = kernel.begin("%debug", allow_stdin=True)
    prompt_in(attached)
    kernel.type(None, "q")
    attached.wait()
    assert kernel.value("run.calls().find('1.1').status") == "'unknown'"
    kernel.until(lambda: kernel.value("run.status") == "'waiting'")
    assert (kernel.folder / "ledger").read_text().count("charge") == 1


def test_a_cancelled_call_leaves_its_breakpoint(kernel):
    started = kernel.execute("run = book.start(calling(plain), 'go')")
    kernel.until(lambda: "waits at a breakpoint" in started.text)
    kernel.execute("run.cancel()")
    kernel.until(lambda: kernel.value("[t.name for t in threading.enumerate() if t.name == 'user plain']") == "[]")


def test_a_program_that_executes_the_notebook_skips_breakpoints(kernel):
    cell = kernel.execute("book.start(calling(plain), 'go').wait()", allow_stdin=False)
    assert cell.result["text/plain"] == "'done'"
    assert "Skipped the breakpoint in plain()" in cell.text


@pytest.mark.parametrize(
    "code",
    [
        "book.start(calling(describe), 'go').wait()",
        "book.start(with_step, 'describe').wait()",
        "book.start(library_agent(describe.function), 'go').wait()",
        "async with book.run('failing') as block: await block.step('only', describe.function, replay='safe')",
    ],
)
def test_debug_opens_the_newer_of_a_failed_call_and_a_failed_cell(kernel, code):
    kernel.execute(code)
    assert "('rain', 42)" in debug(kernel, "%debug", "p column, int(table.wind[0])", "q").text
    kernel.execute("(lambda secret: 1 / 0)('of the cell' * 2)")
    assert "of the cellof the cell" in debug(kernel, "%debug", "p secret", "q").text


@pytest.mark.parametrize(
    "start", ["calling(describe), 'go'", "with_step, 'describe'", "library_agent(describe.function), 'go'"]
)
def test_a_failed_row_offers_debug_only_if_that_would_open_its_call(kernel, start):
    for name in ("earlier", "latest"):
        kernel.execute(f"{name} = book.start({start}); {name}.wait()")
    offers = "['%debug' in run.chat._repr_mimebundle_()['text/html'] for run in (earlier, latest)]"
    assert kernel.value(offers) == "[False, True]"


REPEATED = """
from datetime import date

seen = []


def fail(*arguments):
    seen.append(arguments)
    raise ValueError("no")


@tool(read_only=True, name="look-up")
def renamed(text: str, more: dict[str, list[float | None]]) -> None:
    fail(text, more)


@tool(once="book:{day}")
async def reserve(day: date) -> None:
    fail(day)


@tool(read_only=True)
def with_call(text: str, *, call: ToolCall) -> None:
    fail(text)


def offered(function, name, **arguments):
    run = book.start(calling(function, ToolCall(name, arguments)), "go")
    run.wait()
    return run.chat
"""


@pytest.mark.parametrize(
    ("call", "start"),
    [
        (r"""renamed, 'look-up', text='a\'")\n%cd \u202e</pre>', more={'x': [1.5, None]}""", "renamed(text="),
        ("reserve, 'reserve', day='2026-01-02'", "# Unsafe: this has real effects"),
        ("with_call, 'with_call', text='a'", None),
        ("renamed, 'exec', text='a'", None),
    ],
)
def test_a_failed_row_offers_code_that_makes_the_same_call_or_none(kernel, call, start):
    kernel.execute(REPEATED)
    shown = kernel.execute(f"offered({call})._repr_mimebundle_()['text/html']").result["text/plain"]
    offer = re.search(r"same arguments:.*?<pre class=.ab-listing[^>]*>(.*?)</pre>", ast.literal_eval(shown), re.DOTALL)
    if start is None:
        assert offer is None
        return
    code = html.unescape(re.sub("<[^>]*>", "", offer[1]))
    assert code.startswith(start)
    assert "%debug" in shown
    assert "ValueError: no" in kernel.execute(code).errors[0]
    assert kernel.value("len(seen), seen[0] == seen[1]") == "(2, True)"
