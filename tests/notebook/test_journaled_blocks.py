"""A `journaled` block in a kernel: its prompt for approvals, the stop button, and its card."""

import re
import subprocess
import sys
import uuid

import pytest
from support.widget_requests import ask


@pytest.fixture
def run(kernel):
    cell = kernel.execute(
        "from agentbook import journaled\nfrom support.refund_desk import ask, refunded\nrefunded.clear()"
    )
    assert not cell.errors, cell.errors[0]
    return f"r{uuid.uuid4().hex[:8]}"


def block(run, question, pool=False):
    return f"with journaled({run!r}): print(ask({question!r}, pool={pool}))"


def order_in(prompt):
    return re.search(r"refund\(order=(\d+)\)", prompt["content"]["prompt"])[1]


def saved_card(cell):
    """Return the text of the card in a front end that loses updates."""
    return cell.displays[-1]["data"]["text/plain"]


def test_lists_of_runs_count_the_turns_of_a_block(kernel, run):
    cell = kernel.begin(block(run, "Refund 1."), allow_stdin=True)
    kernel.type(kernel.prompt(), "y")
    cell.wait()
    assert kernel.value(f"[info.turns for info in book.runs() if info.id == {run!r}]") == "[2]"
    dashboard = kernel.execute("%agentbook").dashboard

    def turns():
        lines = ask(kernel, dashboard, type="snapshot")["dashboard"]["lines"]
        return {line["run"]: line["turns"] for line in lines}.get(run)

    assert kernel.until(turns) == 2


def test_two_calls_in_other_threads_are_decided_one_after_the_other(kernel, run):
    cell = kernel.begin(block(run, "Refund 1 and 2.", pool=True), allow_stdin=True)
    for no_decision in ("", "yes, but only half"):
        kernel.type(kernel.prompt(), no_decision)
    kernel.type(kernel.prompt(), "n too old")
    second = kernel.prompt()
    kernel.type(second, "Y")
    assert "too old" in cell.wait().text
    assert kernel.value("refunded") == f"[{order_in(second)}]"


@pytest.mark.parametrize("names_its_prompt", [True, False])
def test_the_prompt_of_a_call_that_the_cli_has_denied_approves_no_other(kernel, run, names_its_prompt):
    cell = kernel.begin(block(run, "Refund 1 and 2."), allow_stdin=True)
    first = kernel.prompt()
    command = [sys.executable, "-m", "agentbook", "deny", run]
    subprocess.run([*command, "1.1"], env=kernel._environment, check=True)
    assert order_in(kernel.prompt()) == "2"
    kernel.type(first if names_its_prompt else None, "y")
    if not names_its_prompt:
        assert order_in(kernel.prompt()) == "2"
    subprocess.run([*command, "1.2"], env=kernel._environment, check=True)
    assert (cell.wait().errors, kernel.value("refunded")) == ([], "[]")


@pytest.mark.parametrize(
    ("before", "pool"), [("", True), ("", False), ("import asyncio; await asyncio.sleep(0)\n", True), ("async ", False)]
)
def test_one_interrupt_ends_the_wait_and_the_next_execution_asks_again(kernel, run, before, pool):
    code = before + block(run, "Refund 1 and 2.", pool)
    cell = kernel.begin(code)
    kernel.until(lambda: f"agentbook approve {run} 1.1" in cell.text)
    assert "refund(order=1)" in cell.text
    kernel.interrupt()
    assert cell.wait().errors
    assert kernel.value("refunded") == "[]"

    cell = kernel.begin(code, allow_stdin=True)
    for _ in range(2):
        kernel.type(kernel.prompt(), "y")
    assert re.search(r"1 request replayed · 1 sent · \d+ tokens saved", cell.wait().text)
    assert kernel.value("sorted(refunded)") == "[1, 2]"


def test_the_card_shows_the_latest_try_as_finished(kernel, run):
    def answers(*questions):
        card = saved_card(kernel.execute(f"with journaled({run!r}): list(map(ask, {questions}))"))
        assert "finished" in card.partition("\n")[0]
        return re.findall(r"^    (\w+)$", card, re.MULTILINE)

    assert answers("tea", "milk") == ["tea", "TEA", "MILK"]
    assert answers("coffee", "milk") == ["coffee", "COFFEE", "MILK"]
    assert answers("tea", "milk") == ["tea", "TEA", "MILK"]
    assert kernel.value(f"[info.status for info in book.runs() if info.id == {run!r}]") == "['completed']"


def test_the_summary_names_the_first_difference_and_nothing_else_does(kernel, run):
    kernel.execute(f"with journaled({run!r}): ask(ask('tea'))")
    cell = kernel.execute(f"with journaled({run!r}): ask(ask('milk'))")
    assert cell.text == "0 requests replayed · 2 sent · first difference in messages[0].content: 'tea' → 'milk'\n"


def test_a_loop_shows_three_cards_and_a_batch_none(kernel, run):
    define = f"def row(name):\n    with journaled({run!r} + name): return ask(name)\n"
    loop = kernel.execute(define + "for name in 'abcde': row(name)")
    assert len(loop.cards) == 3
    assert loop.text == "5 blocks · 0 requests replayed · 5 sent · 2 more runs in book.runs()\n"
    batch = kernel.execute(
        f"import agentbook; book.map(agentbook.FunctionAgent(row), ['f'], name={run!r}, progress=False);"
    )
    assert (batch.errors, batch.displays) == ([], [])


def test_without_the_extension_the_card_is_static(kernel, run):
    kernel.execute("%unload_ext agentbook")
    cell = kernel.execute(block(run, "tea"))
    kernel.execute("%load_ext agentbook")
    assert ["TEA" in shown["data"]["text/html"] for shown in cell.displays] == [True]


@pytest.mark.rule("a-finished-block-reads-again")
def test_a_finished_block_reads_again_even_if_a_program_executes_the_notebook(kernel, run):
    kernel.execute(
        "import collections\nprices = collections.UserDict()\n"
        "def price(): return prices[0]\ndef search(): return prices[0]\nfrom agentbook import journaled_tools\n"
        "price, search = journaled_tools([price, search], read_only=['price', 'search'], cache=['search'])"
    )

    def output(price, *, allow_stdin):
        code = f"prices[0] = '{price}'\nwith journaled({run!r}): print(ask(price() + search()))"
        return kernel.begin(code, allow_stdin=allow_stdin).wait().text

    assert output("a", allow_stdin=True).startswith("AA\n")
    assert output("b", allow_stdin=False).startswith("BA\n")
    assert re.match(r"CA\n.*not read again: search", output("c", allow_stdin=True))
