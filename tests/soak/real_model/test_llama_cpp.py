"""Tests with a real language model, SmolLM2-360M on llama.cpp. Run them with `make soak NAME=real-model`.

The model is small, so the tests check what it is sent and what agentbook does with its replies, and few of its words.
"""

import os
import re
import shutil
import socket
import subprocess
import threading
from contextlib import aclosing, suppress
from pathlib import Path
from urllib.request import urlopen

import pytest
from support.documented_code import ROOT
from support.jupyter_lab import Lab, NotebookPage, choose, chromium
from support.processes import wait_until

from agentbook import Agent, ProviderModel, RunHalted, RunStopped, crashlab, tool

pytestmark = [pytest.mark.anyio]

FOLDER = Path(os.environ["REAL_MODEL"]).resolve()
WINDOW = 1024
WAIT = 500


@pytest.fixture(scope="module", autouse=True)
def llama_server():
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = [
        FOLDER / "llama/bin/llama-server",
        "--model",
        FOLDER / "smol.gguf",
        "--alias",
        "smol",
        "--port",
        str(port),
        "--jinja",
        "--chat-template-file",
        Path(__file__).with_name("smollm2-tools.jinja"),
        "--ctx-size",
        str(WINDOW),
        "--parallel",
        "1",
        "--threads",
        "1",
    ]

    def is_ready():
        assert server.poll() is None, f"llama-server has exited: see {log.name}"
        with suppress(OSError), urlopen(f"http://127.0.0.1:{port}/health"):
            return True

    with (
        (FOLDER / "server.log").open("w") as log,
        subprocess.Popen(command, stdout=log, stderr=log) as server,
        pytest.MonkeyPatch.context() as patch,
    ):
        try:
            wait_until(is_ready)
            patch.setenv("OPENAI_BASE_URL", f"http://127.0.0.1:{port}/v1")
            patch.delenv("OPENAI_API_KEY", raising=False)
            yield
        finally:
            server.kill()


def smol(max_tokens=200):
    settings = {"temperature": 0, "max_tokens": max_tokens, "parallel_tool_calls": False}
    return ProviderModel("openai-chat:smol", settings=settings, timeout=WAIT)


def billing(ledger, while_paying=lambda: None):
    @tool(replay="unsafe")
    def refund(order: int) -> str:
        """Refund an order in full."""
        with ledger.open("a") as file:
            file.write(f"{order}\n")
        while_paying()
        return f"Order {order} is refunded."

    return Agent("billing", model=smol(), tools=[refund], max_iterations=4)


def last_request(run):
    return next(call.request for call in reversed(run.calls()) if call.kind == "model").messages


def test_a_tool_call(book, tmp_path):
    run = book.start(billing(tmp_path / "ledger"), "Refund order 42.")
    assert "42" in run.wait(WAIT)
    assert (tmp_path / "ledger").read_text() == "42\n"
    assert run.result().usage["output_tokens"] > 0


async def test_a_stream(book):
    run = book.start(Agent("atlas", model=smol()), "What is the capital of Norway? Answer in one sentence.")
    chunks = [event.text async for event in run.stream() if event.kind == "token"]
    assert len(chunks) > 1
    assert "Oslo" in run.wait(WAIT)
    assert "".join(chunks) in run.wait()


def test_a_steer(book, tmp_path):
    paying, steered = threading.Event(), threading.Event()
    run = book.start(billing(tmp_path / "ledger", lambda: (paying.set(), steered.wait(WAIT))), "Refund order 42.")
    assert paying.wait(WAIT)
    run.steer("What is the capital of Norway?")
    steered.set()
    assert "Oslo" in run.wait(WAIT)
    assert [message.role for message in last_request(run)] == ["user", "assistant", "tool", "user"]


def test_a_kill_inside_an_unsafe_tool(book, tmp_path):
    agent = billing(tmp_path / "ledger")
    with crashlab.holder(agent, fault="inside_tool:refund", start="r", input="Refund order 42.") as victim:
        assert victim.wait(WAIT) == -9
    run = book.start(agent, "Refund order 42.", run_id="r")
    # If the model asks for the refund again, the call waits for an approval.
    repeats = [item for item in run.pending(WAIT) if item.kind == "approval"]
    print("After an unknown outcome:", repeats or run.wait(WAIT))
    assert last_request(run)[-1].interrupted is not None
    assert (tmp_path / "ledger").read_text() == "42\n"


async def test_a_stop_during_a_stream(book):
    run = book.start(Agent("bard", model=smol(600)), "Tell me a very long story.", conversation=True)
    async with aclosing(run.stream()) as events:
        first = await anext(event.text async for event in events if event.kind == "token")
    assert run.stop()
    with pytest.raises(RunStopped):
        run.wait(WAIT)
    run.follow_up("What is the capital of Norway? Answer in one sentence.")
    assert "Oslo" in run.wait(WAIT)
    assert first in last_request(run)[1].text


def test_an_oversized_result_fills_the_window_until_it_is_trimmed(book):
    @tool(replay="safe")
    def read_log(order: int) -> str:
        """Read the log of an order."""
        return "The parcel is in the depot.\n" * 5_000 + "The parcel was delivered."

    def start(**options):
        return book.start(
            Agent("clerk", model=smol(), tools=[read_log], **options), "Read the log of order 42.", run_id="r"
        )

    with pytest.raises(RunHalted) as halt:
        start().wait(WAIT)
    print("With a full context window:", halt.value)
    assert "keep_recent" in halt.value.cause
    answer = start(history=Agent.keep_recent(WINDOW // 4)).wait(WAIT)
    print("After a truncated result:", answer)
    assert answer


@pytest.fixture
def lab(tmp_path):
    lab = Lab(tmp_path)
    shutil.copy(ROOT / "notebooks/penguins.csv", lab.notebooks)
    yield lab.start()
    lab.stop()


def test_an_analyst_answers_in_its_card_and_in_an_export(lab):
    settings = {"temperature": 0, "max_tokens": 150, "parallel_tool_calls": False}
    setup = "%load_ext agentbook\nimport pandas as pd\nfrom agentbook import Agent, ProviderModel, python_tool"
    analyst = f"""
python = python_tool(penguins=pd.read_csv("penguins.csv"))
model = ProviderModel("openai-chat:smol", settings={settings}, timeout={WAIT})
analyst = Agent("analyst", model=model, tools=[python], instructions="Check each species, and draw a chart.")
"""
    question = "%%turn analyst -o run\nDo penguins with longer bills have deeper bills?"
    export = 'run.export("penguins.html")'
    lab.write("analyst.ipynb", [setup, analyst, question, export])

    with chromium() as browser:
        page = browser.new_page(viewport={"width": 1300, "height": 1400})
        page.set_default_timeout(WAIT * 1000)
        notebook = NotebookPage(page, lab, "analyst.ipynb")
        for cell in ("%load_ext", "python_tool(", "%%turn"):
            notebook.run_cell(cell)
        card = notebook.chat("%%turn")
        approve = card.get_by_role("button", name="Approve", exact=True)
        ended = card.locator(".ab-top", has_text=re.compile("finished|failed|halted"))
        approve.or_(ended).first.wait_for()
        while not ended.count():
            request = approve.element_handle()
            choose(approve)
            request.wait_for_element_state("hidden")
            approve.or_(ended).first.wait_for()
        card.screenshot(path=FOLDER / "analyst.png")
        assert "finished" in ended.inner_text(), card.inner_text()
        answer = card.locator(".ab-agent .ab-md").last.inner_text()
        print("The analyst's answer:", answer)
        assert answer.strip()

        notebook.run_cell("run.export")
        notebook.await_all()
        assert page.locator(".jp-OutputArea [data-mime-type='application/vnd.jupyter.error']").count() == 0
        notebook.shut_down()
        page.goto((lab.notebooks / "penguins.html").as_uri())
        assert page.locator(".ab-agent .ab-md").last.inner_text() == answer
