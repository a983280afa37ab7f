"""Every Run All gives each cell the same answer, whatever later cells have sent to the conversation."""

from __future__ import annotations

import pytest

AGENTS = """
%load_ext agentbook
import asyncio, os, pathlib, pydantic, pydantic_ai
import agentbook
from agentbook import Agent, FunctionAgent, ModelError, ToolCall
from pydantic_ai.models.function import FunctionModel

class Echo(pydantic.BaseModel):
    text: str

async def last_message(request):
    text = request.messages[-1].content
    if text == "fail":
        raise ModelError("refused")
    while text == "slow" and not pathlib.Path(os.environ["GATES"], "slow").exists():
        await asyncio.sleep(0.01)
    return ToolCall("final_answer", {"text": text}) if request.output else text

def reply(messages, info):
    text = messages[-1].parts[-1].content
    if info.output_tools:
        return pydantic_ai.ModelResponse([pydantic_ai.ToolCallPart(info.output_tools[0].name, {"text": text})])
    return pydantic_ai.ModelResponse([pydantic_ai.TextPart(text)])

ours = Agent("ours", model=last_message)
ours_typed = Agent("ours_typed", model=last_message, output=Echo)
theirs = pydantic_ai.Agent(FunctionModel(reply), name="theirs")
theirs_typed = pydantic_ai.Agent(FunctionModel(reply), name="theirs_typed", output_type=Echo)
function = FunctionAgent(lambda message: message, name="function")
function_typed = FunctionAgent(lambda message: Echo(text=message), name="function_typed")
"""

PAGE = [
    "%%turn AGENT -o run OPTIONS\none",
    "seen = [run.wait(), await run, run.result().output]",
    "%followup two",
    "seen.append(run.wait())",
    "answer = %followup --wait three",
    "seen += [answer, run.wait()]",
    "run.follow_up('four', request_id='four')\nseen.append(run.wait())",
    "%steer five",
    "seen.append(run.wait())",
]
PAGE_ANSWERS = ["one", "one", "one", "two", "three", "three", "four", "five"]


@pytest.fixture(scope="module", autouse=True)
def _agents(kernel):
    assert not kernel.execute(AGENTS).errors


@pytest.fixture
def run_all(request):
    """Executes the cells of a page, and returns its variable `seen`."""

    def execute(kernel, page):
        for number, source in enumerate(page):
            cell = kernel.execute(source, cellId=f"{request.node.name}-{number}")
            assert not cell.errors, cell.errors[0]
            assert "UsageError" not in cell.text
        return kernel.value("', '.join(map(repr, seen))").strip('"')

    return execute


def page_for(agent, options=""):
    return [source.replace("AGENT", agent).replace("OPTIONS", options) for source in PAGE]


def answers_of(agent, texts):
    return ", ".join(f"Echo(text={text!r})" if agent.endswith("typed") else repr(text) for text in texts)


@pytest.mark.rule("a-cell-keeps-its-answer")
@pytest.mark.parametrize(
    ("agent", "options"),
    [
        ("ours", "--conversation"),
        ("theirs_typed", "--wait"),
        ("function_typed", ""),
    ],
)
def test_each_cell_reads_the_same_answer_in_every_run_all(kernel, run_all, agent, options):
    for _ in range(2):
        assert run_all(kernel, page_for(agent, options)) == answers_of(agent, PAGE_ANSWERS)


def test_a_typed_answer_is_kept_although_a_follow_up_was_queued_behind_it(kernel, run_all):
    page = [
        "%%turn ours_typed\nslow",
        "first = _",
        "other = agentbook.current().get(first.id)\nother.follow_up('two', request_id='two');",
        "pathlib.Path(os.environ['GATES'], 'slow').touch()\nseen = [other.wait(), first.wait()]",
    ]
    for _ in range(2):
        assert run_all(kernel, page) == answers_of("ours_typed", ["two", "slow"])


def test_each_variable_of_a_named_conversation_holds_its_own_answer(kernel, run_all):
    page = [
        "%%turn ours --run named -o first\none",
        "%%turn ours --run named -o second\ntwo",
        "%%turn ours --run named\nthree",
        "seen = [first.wait(), second.wait()]",
    ]
    for _ in range(2):
        assert run_all(kernel, page) == "'one', 'three'"


@pytest.mark.parametrize("start", ["book.start", "await book.astart"])
def test_a_start_with_cell_keeps_its_answer(kernel, run_all, start):
    page = [
        f"run = {start}(ours, 'one', cell={start.rpartition('.')[2]!r}, conversation=True)\nseen = [run.wait()]",
        "%followup two",
        "answer = %resume --wait\nseen.append(answer)",
        "seen.append(run.wait())",
        "run.follow_up('three', request_id='three')\nseen.append(run.wait())",
    ]
    for _ in range(2):
        assert run_all(kernel, page) == "'one', 'two', 'two', 'three'"


@pytest.mark.parametrize("later", ["%followup fail", "%cancel"])
def test_an_answer_is_read_although_a_later_cell_has_halted_or_cancelled_the_run(kernel, run_all, later):
    page = [
        "%%turn ours --conversation -o run\none",
        "answer = %followup --wait two",
        "seen = [answer, run.wait()]",
        later,
        "while run.status not in ('halted', 'cancelled'): await asyncio.sleep(0.01)",
    ]
    for _ in range(2):
        assert run_all(kernel, page) == "'two', 'two'"
