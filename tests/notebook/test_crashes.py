"""`%crash` in a notebook: the fault triggers once, in a child process, and `%resume` recovers the run."""

from __future__ import annotations

import re
import sys

import pytest
from support.processes import wait_until


def output(cell):
    assert not cell.errors, cell.errors[0]
    return cell.text


def claims(kernel, run):
    return eval(kernel.value(f"[each.worker for each in book.get({run!r}).journal() if each.kind == 'claim']"))


def test_the_next_turn_dies_at_the_failpoint_and_resume_repeats_nothing_that_finished(kernel, ledger):
    assert "armed: the next %%turn runs in a child process" in output(kernel.execute("%crash inside_tool:pay"))
    died = output(kernel.execute("%%turn holder --run victim --wait\nvictim"))
    assert "was killed (SIGKILL) at inside_tool of pay: the tool's effect has happened" in died
    # The payment has been made, but not recorded.
    assert (ledger.count("pay"), kernel.value("book.get('victim').status")) == (1, "'running'")
    assert "process 1 (lost)" in kernel.value("book.get('victim').timeline")
    assert f"kernel {kernel.pid}" not in claims(kernel, "victim")

    kernel.open_gate("victim")
    resumed = kernel.execute("%resume victim --wait")
    assert resumed.answer == "done"
    # The saved notebook shows the finished run, not the crashed one.
    assert "· finished" in resumed.card
    assert ledger.count("pay") == 1
    assert f"kernel {kernel.pid}" in claims(kernel, "victim")
    timeline = kernel.value("book.get('victim').timeline")
    for words in ("↺ from the journal", "? outcome unknown", "took over"):
        assert words in timeline

    # The fault triggers once: the next run executes in this kernel.
    kernel.open_gate("unharmed")
    assert kernel.execute("%%turn holder --run unharmed --wait\nunharmed").answer == "done"
    assert set(claims(kernel, "unharmed")) == {f"kernel {kernel.pid}"}


MAILER = '''
@tool(replay="unsafe", approve=True)
def mail() -> str:
    """Mail the report."""
    with open(os.devnull, "w") as file:
        print("report", file=file)
    return "sent"

mailer = Agent("mailer", model=ScriptedModel([ToolCall("mail", {}), "done"]), tools=[mail])
'''


def test_a_fault_waits_for_an_approval_and_the_childs_agent_counts_as_unchanged(kernel):
    output(kernel.execute(MAILER))
    output(kernel.execute("%crash inside_tool:mail"))
    output(kernel.execute("%%turn mailer -o run\nMail it."))
    output(kernel.execute("from agentbook.notebook.laboratory import laboratory\n(asked,) = run.pending(DEADLINE)"))
    assert kernel.value("repr(laboratory.wait_for_fault(run, 0))") == "'None'"
    output(kernel.execute("run.approve(asked.subject)"))
    assert "was killed" in kernel.value("laboratory.wait_for_fault(run, DEADLINE)")
    assert kernel.execute("%resume run --wait").answer == "done"
    assert "has changed" not in kernel.value("str(run.chat)")


DELEGATORS = """
from agentbook import crashlab, sub_agent, workflow

@tool(replay="unsafe")
def post() -> str:
    return "sent"

def new_courier():
    return Agent("courier", model=ScriptedModel([ToolCall("post", {}), "done"]), tools=[post])

script = ScriptedModel([ToolCall("courier", {"input": "Post it."}), "done"])
declares = Agent("declares", model=script, tools=[sub_agent("courier", "Posts.", new_courier())])

@workflow()
async def creates(run, text):
    return await run.agent("courier", new_courier(), text)
"""


@pytest.mark.parametrize("parent", ["declares", "creates"])
def test_a_sub_agent_of_a_cell_counts_as_unchanged_after_a_crash(kernel, parent):
    output(kernel.execute(DELEGATORS))
    child = f"crashlab.holder({parent}, start={parent!r}, input='Post it.', fault='after_result:post')"
    assert kernel.value(f"{child}.wait(DEADLINE)") == "-9"
    output(kernel.execute(f"run = book.start({parent}, 'Post it.', run_id={parent!r})\nrun.wait()"))
    timeline = kernel.value("run.timeline")
    assert "post() [unsafe]" in timeline
    assert "has changed" not in timeline


TYPED = """
import datetime
import enum
from dataclasses import dataclass
from typing import TypedDict

import pydantic_ai
from pydantic import BaseModel
from pydantic_ai.models.function import FunctionModel
from agentbook import PydanticAgent

class Resolution(BaseModel):
    class Mood(enum.Enum):
        CALM = "calm"

    mood: Mood
    parcel: "Parcel"

class Address(TypedDict):
    city: str

@dataclass
class Parcel:
    to: "Address"
    days: list["datetime.date"]

def ship(parcel: Parcel) -> Parcel:
    return parcel

PARCEL = {"to": {"city": "Oslo"}, "days": ["2030-05-01"]}
ANSWER = {"mood": "calm", "parcel": PARCEL}

def reply(messages, info):
    name, arguments = ("ship", PARCEL) if len(messages) == 1 else (info.output_tools[0].name, ANSWER)
    return pydantic_ai.ModelResponse([pydantic_ai.ToolCallPart(name, arguments)])

library = pydantic_ai.Agent(FunctionModel(reply), tools=[ship], output_type=[Resolution, Parcel], deps_type=Parcel)

@library.output_validator
def check_address(context: pydantic_ai.RunContext[Parcel], output):
    assert isinstance(context.deps, Parcel) and output.parcel.to == context.deps.to
    return output

theirs = PydanticAgent(library, name="theirs", deps_factory=lambda _: Parcel({"city": "Oslo"}, []))
script = ScriptedModel([ToolCall("ship", {"parcel": PARCEL}), ToolCall("final_answer", ANSWER)])
ours = Agent("ours", model=script, tools=[tool(replay="unsafe")(ship)], output=Resolution)
"""

CRASH_AND_TAKE_OVER = """
from agentbook import crashlab

with crashlab.holder({agent}, start="typed-{agent}", input="Ship it.", fault="after_result") as first:
    first.process.wait(DEADLINE)
with crashlab.holder({agent}, start="typed-{agent}", input="Ship it."):
    answer = book.get("typed-{agent}").wait(DEADLINE)
"""


@pytest.mark.parametrize("agent", ["ours", "theirs"])
def test_the_classes_of_a_cell_reach_the_crashed_child_and_its_successor(kernel, agent):
    output(kernel.execute(TYPED))
    output(kernel.execute(CRASH_AND_TAKE_OVER.format(agent=agent)))

    assert kernel.value("answer") == kernel.value("Resolution(**ANSWER)")
    assert f"kernel {kernel.pid}" not in claims(kernel, f"typed-{agent}")


def test_a_stalled_holder_is_fenced_and_writes_nothing_when_it_wakes(kernel):
    output(kernel.execute("%crash inside_tool:pay --stall"))
    begun = output(kernel.execute("%%turn holder --run asleep --wait\nasleep"))
    assert "stalled (SIGSTOP)" in begun
    assert "is not responding" in kernel.value("book.get('asleep').timeline")
    kernel.open_gate("asleep")
    assert kernel.execute("%resume asleep --force --wait").answer == "done"
    # Either its heartbeat or its next record may hit the fence first.
    woken = output(kernel.execute("%crash wake"))
    assert re.search("woke up: (the result of pay was rejected by the fence|it found itself fenced)", woken), woken
    assert "process 1 (lost)" in kernel.value("book.get('asleep').timeline")
    assert "No process is stalled" in output(kernel.execute("%crash wake"))


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("%crash after_intend", "'after_intend'. Did you mean after_intent"),
        ("%crash after_intent:pay --stal", "unrecognized arguments: --stal"),
        ("%crash after_intent@x", "expected FAILPOINT[@ITERATION][:TOOL]"),
        ("%crash after_intent --stall --kernel", "--stall cannot be combined with --kernel"),
    ],
)
def test_invalid_crash_arguments_arm_nothing(kernel, line, said):
    assert said in output(kernel.execute(line))
    assert (
        kernel.value(
            "__import__('agentbook.notebook.laboratory', fromlist=['x']).laboratory.armed, "
            "__import__('agentbook.base.failpoints', fromlist=['x'])._hook"
        )
        == "(None, None)"
    )


def test_failpoints_are_completed_and_documented(kernel):
    assert "'after_intent'" in kernel.value("get_ipython().complete('after_in', '%crash after_in', 15)[1]")
    help_text = kernel.value("get_ipython().find_line_magic('crash').__doc__")
    assert "the intent is stored, the tool has not started" in help_text


def test_armed_kernel_dies_and_a_new_one_resumes_the_run(kernel, ledger, setup_cell):
    output(kernel.execute("%crash after_intent:pay --kernel"))
    paid = ledger.count("pay")
    kernel.begin("%%turn holder --run selfmade --wait\nselfmade")
    assert kernel.died() == (9 if sys.platform == "win32" else -9)
    assert ledger.count("pay") == paid
    kernel.stop()
    kernel.start()
    kernel.execute(setup_cell)
    kernel.open_gate("selfmade")
    assert kernel.execute("%%turn holder --run selfmade --wait\nselfmade").answer == "done"
    # The unsafe call never started, but the journal cannot tell, so it is not started now.
    assert ledger.count("pay") == paid


def test_empty_book_is_replaced_by_the_next_and_never_reused_as_the_persistent_one(kernel):
    output(kernel.execute("from agentbook.crashlab import empty_book\nfirst, second = empty_book(), empty_book()"))
    assert kernel.value("first.settings.dir.exists(), second.settings.dir.exists()") == "(False, True)"
    assert kernel.value("kept = %agentbook up\nkept is book") == "True"


def test_crash_run_sends_its_buttons_unasked_because_a_request_waits_behind_later_cells(kernel):
    cell = kernel.execute('%crash run holder "unasked" --pause after_result:pay', cellId="unasked")
    assert [message["type"] for message in kernel.told(cell.laboratory)][:2] == ["snapshot", "state"]


def test_crash_run_repeats_its_effects_only_with_again(kernel, ledger):
    line = '%crash run holder "paused" --pause after_result:pay -o paused'
    before = ledger.count("pay")
    output(kernel.execute(line, cellId="pauses"))
    first = kernel.value("paused.id")
    wait_until(lambda: ledger.count("pay") == before + 1)

    assert "already started" in output(kernel.execute(line, cellId="pauses"))
    assert kernel.value("paused.id") == first

    output(kernel.execute(f"{line} --again", cellId="pauses"))
    assert kernel.value("paused.id") != first
    wait_until(lambda: ledger.count("pay") == before + 2)


def test_crash_run_rejects_a_misspelled_tool_before_it_starts(kernel):
    line = 'run holder "misspelled" --pause inside_tool:pya'
    code = f"problem = ''\ntry:\n    %crash {line}\nexcept Exception as error:\n    problem = str(error)"
    output(kernel.execute(code))
    assert "Agent holder has no tool 'pya'" in kernel.value("problem")


ANALYST = """
import agentbook

class Scale:
    def __init__(self):
        self.apply, self.units = lambda price: 2 * price, {"cm", "mm", "km", "m"}

code = ToolCall("python", {"code": "prices = list(map(scale.apply, prices))"})
python = agentbook.python_tool(prices=[3, 4], scale=Scale(), approve=False)
analyst = Agent("analyst", model=ScriptedModel([code, "done"]), tools=[python])
"""


def test_a_crashed_child_has_started_the_run_with_the_kernels_values(kernel):
    output(kernel.execute(ANALYST))
    output(kernel.execute("%crash inside_tool:python"))
    cell = "%%turn analyst --run doubled --wait\nDouble them."
    assert "was killed (SIGKILL) at inside_tool of python" in output(kernel.execute(cell))

    assert kernel.execute(cell).answer == "done"

    assert kernel.value("book.last_run, book.get('doubled').state['prices']") == "('doubled', [6, 8])"
