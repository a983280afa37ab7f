"""`run.export("run.html")`, opened as a file in a browser without a network."""

from __future__ import annotations

import base64
import gzip
import json
import random
import re
from itertools import accumulate
from pydoc_data.topics import topics
from typing import Literal

import pandas as pd
import pytest
from IPython.display import HTML, SVG, Markdown
from matplotlib.figure import Figure
from playwright.sync_api import expect
from support.commands import run_agentbook
from support.contrast import faint_texts
from support.deadlines import BROWSER_DEADLINE_MS, DEADLINE
from support.page_layout import out_of_reach
from support.processes import environment

import agentbook
from agentbook import Agent, ModelReply, ScriptedModel, ToolCall, crashlab, sub_agent, tool, workflow
from agentbook.views.card_file import EVERY_RECORD

HOSTILE = (
    "</title></script><script>hacked=1</script>\"'><img src=//x.test/a onerror=hacked=1><!--{script}\n\n"
    "![i](https://x.test/b) [j](javascript:hacked=1) <svg onload=hacked=1><meta http-equiv=refresh content=0>"
)

AGENTS = """
from agentbook import Agent, ScriptedModel, ToolCall, crashlab, sub_agent, tool
%load_ext agentbook
book = %agentbook up --durability process

@tool(replay="safe")
def look_up(order: int) -> str:
    return "teapot"

@tool(replay="unsafe")
def refund(order: int) -> str:
    return "refunded"

checker = Agent("checker", model=ScriptedModel([ToolCall("look_up", {"order": 42}), "Valid."]), tools=[look_up])
script = [ToolCall("check", {"input": "42"}), ToolCall("refund", {"order": 42}), "Please check."]
billing = Agent("billing", model=ScriptedModel(script), tools=[sub_agent("check", "Check.", checker), refund])
with crashlab.holder(billing, start="r", input="Refund 42.", fault="inside_tool:refund") as process:
    process.wait()
run = book.start(billing, "Refund 42.", run_id="r")
run.wait()
"""


@pytest.fixture
def open_file(browser):
    """Opens a file. At the end, the page has requested nothing else, and has logged no error or policy violation."""
    contexts, faults = [], []

    def opened(path, fragment="", **options):
        contexts.append(browser.new_context(offline=True, **options))
        page = contexts[-1].new_page()
        page.set_default_timeout(BROWSER_DEADLINE_MS)
        page.on("request", lambda request: request.url.startswith(path.as_uri()) or faults.append(request.url))
        page.on("console", lambda message: faults.append(message.text))
        page.on("pageerror", lambda error: faults.append(str(error)))
        page.goto(path.as_uri() + fragment)
        page.locator(".ab-state", has_text="●").wait_for()
        return page

    yield opened
    for context in contexts:
        context.close()
    assert faults == []


def analyst(turns):
    """An agent with reasoning, code, tables, a chart and a sub-agent. Each turn has other text and numbers."""
    chance = random.Random(0)
    vocabulary = re.findall("[a-z]+", " ".join(topics.values()))

    def prose(words):
        return " ".join(chance.choices(vocabulary, k=words))

    @tool(read_only=True)
    def query(code: str) -> pd.DataFrame:
        rows = [(prose(2), chance.randrange(999), chance.randrange(10**6) / 100) for _ in range(10)]
        return pd.DataFrame(rows, columns=["product", "orders", "revenue"])

    @tool(read_only=True)
    def plot():
        figure = Figure(figsize=(5, 2), layout="constrained")
        figure.subplots().plot([chance.random() for _ in range(30)])
        return figure

    script = [ToolCall("plot", {}), ToolCall("review", {"input": "Check the chart."})]
    for _ in range(turns):
        code = "\n".join(f"by_{prose(1)} = sales.groupby({prose(2)!r})[{prose(1)!r}].sum()" for _ in range(12))
        script.append(ModelReply(reasoning=prose(80), tool_calls=[ToolCall("query", {"code": code})]))
    review = sub_agent("review", "Check.", Agent("reviewer", model=ScriptedModel(["The chart is right."])))
    model = ScriptedModel([*script, "The **west** leads."])
    return Agent("analyst", model=model, tools=[query, plot, review], max_iterations=turns + 3)


def tables_of(card):
    """Return the caption and the table at each stop of the slider."""
    card.get_by_role("tab", name="Timeline").click()
    slider = card.get_by_role("slider")
    expect(slider).to_have_attribute("aria-valuetext", "now")
    caption = "now"
    tables = []
    for stop in range(1, int(slider.get_attribute("max")) + 1):
        slider.fill(str(stop))
        expect(slider).not_to_have_attribute("aria-valuetext", caption)
        caption = slider.get_attribute("aria-valuetext")
        tables.append((caption, card.locator(".ab-timeline-scroll").inner_html()))
    return tables


def test_the_file_of_a_recovered_run_predicts_what_the_live_slider_does(lab, open_cells, open_file):
    notebook = open_cells("run.export('r.html')\nrun")
    notebook.run_all()
    live = tables_of(notebook.chat("run.export"))
    for text in ("outcome unknown", "runs again", "from the journal", "process 2", "sub-agent"):
        assert text in str(live)
    assert tables_of(open_file(lab.notebooks / "r.html")) == live


@pytest.mark.parametrize(("scheme", "width"), [("dark", 1100), ("light", 380)])
def test_the_file_has_the_chat_the_graph_and_the_panels(book, tmp_path, open_file, shoot, scheme, width):
    run = book.start(analyst(1), "Which region leads?")
    run.wait()
    page = open_file(run.export(tmp_path / "r.html"), color_scheme=scheme, viewport={"width": width, "height": 850})
    assert page.locator(".ab-figures img").evaluate("image => image.decode().then(() => image.naturalWidth)")
    page.locator(".ab-counted > summary").click()
    page.locator(".ab-call summary", has_text="query").click()
    expect(page.get_by_role("columnheader", name="revenue")).to_be_visible()
    assert faint_texts(page.locator(".ab-card")) + out_of_reach(page) == []
    shoot(page, f"file-chat-{scheme}-{width}", full_page=True)
    page.get_by_role("tab", name="Graph").click()
    page.locator('.ab-graph [data-position="2.1/1.0"]').click()
    expect(page.locator(".ab-drawer")).to_contain_text("Check the chart.")
    shoot(page, f"file-graph-{scheme}-{width}")


def test_a_waiting_run_shows_its_question_and_no_control_that_needs_a_book(book, tmp_path, open_file, shoot):
    @tool(replay="unsafe", approve=True)
    def refund(order: int) -> str:
        return "refunded"

    run = book.start(Agent("billing", model=ScriptedModel([ToolCall("refund", {"order": 42})]), tools=[refund]), "Go.")
    run.pending(DEADLINE)
    run.follow_up("Hurry.")
    page = open_file(run.export(tmp_path / "r.html"))
    page.locator(".ab-model summary").click()
    for text in ("May refund run?", "Hurry.", "exported before it finished", "Response"):
        expect(page.locator(".ab-card")).to_contain_text(text)
    shoot(page, "file-waiting")
    page.get_by_role("button", name="Menu").click()
    assert page.get_by_role("button").all_inner_texts() == ["Menu", "Copy"]
    assert page.get_by_role("textbox").count() == 0
    page = open_file(tmp_path / "r.html", "#timeline-2")
    expect(page.locator(".ab-slider")).to_contain_text("record 2 of")
    assert page.get_by_role("button", name="Fork").count() == 0


def embedded_in(file):
    text = file.read_text("utf-8")
    stored = json.loads(gzip.decompress(base64.b64decode(re.findall('id="replies">(.*?)<', text)[0])))
    replies = ("".join(stored["pieces"][at] for at in accumulate(steps)) for steps in stored["replies"].values())
    return "\n".join([re.sub('id="replies">.*?<', "", text), *replies])


def reachable_in(page):
    """Return the text that a reader sees who opens every row, tab, stop of the slider and panel."""
    return page.evaluate("""async () => {
        const seen = new Set();
        const all = (selector) => [...document.querySelectorAll(selector)].filter((node) => node.checkVisibility());
        const read = async () => {
            do {
                all("details:not([open])").forEach((row) => (row.open = true));
                await new Promise((resolve) => setTimeout(resolve));
            } while (all("details:not([open])").length > 0);
            seen.add(document.querySelector("main").innerText);
        };
        const click = async (selector, then = read) => {
            for (const node of all(selector)) {
                node.dispatchEvent(new MouseEvent("click", { bubbles: true }));
                await new Promise((resolve) => setTimeout(resolve));
                await then();
            }
        };
        seen.add(document.querySelector("main").innerText);
        await read();
        await click(".ab-panel [role=tab]");
        await click(".ab-top [role=tab]:nth-child(2)");
        await click(".ab-timeline [data-position]", () => click(".ab-drawer [role=tab]"));
        const slider = document.querySelector("[type=range]");
        for (let stop = 1; stop < slider.max; stop += 1) {
            slider.value = stop;
            slider.dispatchEvent(new Event("input"));
            await read();
        }
        await click(".ab-top [role=tab]:nth-child(3)");
        return [...seen].join(" ");
    }""")


@pytest.mark.rule("a-page-holds-what-it-shows")
def test_the_file_holds_no_text_that_a_reader_cannot_reach(book, tmp_path, open_file):
    @tool(replay="unsafe", approve=True)
    def refund(reason: Literal["zqedited", "zqproposed", "zqwaiting", "zqunchosen"], note: str = "zqdefault") -> str:
        print("zqprinted")
        return "zqresult"

    checker = Agent("checker", model=ScriptedModel(["zqchecked"]), instructions="zqrules")
    script = [ToolCall("check", {"input": "zqtask"}), ToolCall("refund", {"reason": "zqproposed"}), "zqanswer"]
    model = ScriptedModel([*script, ToolCall("refund", {"reason": "zqwaiting"})])
    billing = Agent("billing", model=model, tools=[sub_agent("check", "Check.", checker), refund])
    options = {"labels": {"customer": "zqlabel"}, "state": {"zqvariable": "zqvalue"}}
    talk = book.start(billing, "zqinput", conversation=True, **options)
    [first] = talk.pending(DEADLINE)
    talk.steer("zqsteer", request_id="zqsteerid")
    talk.follow_up("zqwithdrawn", request_id="slip")
    assert talk.withdraw("slip")
    talk.approve(first.subject, arguments={"reason": "zqedited"})
    talk.wait()
    talk.follow_up("zqread")
    talk.pending(DEADLINE)
    talk.follow_up("zqqueued", request_id="zqqueuedid", by="zqsender")
    fork = book.fork(talk, at="2.0")
    fork.pending(DEADLINE)

    for run, expected in ((talk, "zqqueued"), (fork, "zqproposed")):
        file = run.export(tmp_path / "r.html")
        shown = set(re.findall("zq[a-z]+", reachable_in(open_file(file))))
        assert expected in shown
        assert set(re.findall("zq[a-z]+", re.sub(r"base64,[\w+/=]+", "", embedded_in(file)))) == shown
    assert "zqwithdrawn" not in talk.export(tmp_path / "r.jsonl").read_text("utf-8")


def test_hostile_text_is_inert_even_without_the_policy(book, tmp_path, open_file):
    line = HOSTILE.partition("\n")[0]

    @tool(read_only=True)
    def read(text: str, *, call: ToolCall) -> pd.DataFrame:
        print(text)
        for shown in (HTML(text), Markdown(text), SVG('<svg onload="hacked=1"><image href="//x.test/c"/></svg>')):
            call.show(shown)
        return pd.DataFrame({text: [text]})

    calls = [ToolCall("read", {"text": HOSTILE}), ToolCall(HOSTILE, {HOSTILE: HOSTILE})]
    model = ScriptedModel([ModelReply(text=HOSTILE, reasoning=HOSTILE, tool_calls=calls), HOSTILE], name=HOSTILE)
    reader = Agent("reader", model=model, tools=[read], instructions=HOSTILE)

    @workflow()
    async def reading(run, text):
        for name in (line, "__proto__"):
            await run.step(name, lambda: text, replay="unsafe", once=name)
        await run.ask("question", text)

    answered = book.start(reader, HOSTILE, title=HOSTILE, state={line: HOSTILE})
    asking = book.start(reading, HOSTILE, title=HOSTILE)
    answered.wait()
    asking.pending(DEADLINE)
    for run in (answered, asking):
        page = open_file(run.export(tmp_path / "r.html"), bypass_csp=True)
        markup = page.locator("main :is(script, meta, img, image, [onerror], [onload], [href^=javascript])")
        assert page.title().startswith("</title></script>")
        page.get_by_role("tab", name="Graph").click()
        expect(page.locator(".ab-graph svg")).to_contain_text("</title>")
        tables_of(page)
        for call in page.locator(".ab-timeline button").all():
            call.click()
            expect(page.locator(".ab-drawer")).to_be_focused()
            for tab in page.locator(".ab-drawer").get_by_role("tab").all():
                tab.click()
                assert markup.count() == 0
        assert page.evaluate("window.hacked") is None


def test_the_policy_blocks_injected_scripts_and_requests(book, tmp_path, browser):
    run = book.start(Agent("greeter", model=ScriptedModel(["Hello."])), "Hi.")
    run.wait()
    with browser.new_page(offline=True) as page:
        page.goto(run.export(tmp_path / "r.html").as_uri())
        page.evaluate("""() => {
            const { body } = document;
            addEventListener("securitypolicyviolation", (event) => body.classList.add(event.effectiveDirective));
            body.insertAdjacentHTML("beforeend", "<img src=https://x.test onerror=hacked=1>");
            fetch("https://x.test");
        }""")
        expect(page.locator("body.img-src.script-src-attr.connect-src")).to_be_attached()
        assert page.evaluate("window.hacked") is None


@pytest.mark.filterwarnings("ignore:.*was redacted")
def test_the_command_writes_a_file_without_secrets(book, tmp_path):
    @tool(read_only=True)
    def log_in(token: str) -> str:
        print("s3cr3t-t0ken")
        raise ValueError("s3cr3t-t0ken")

    book.redact("s3cr3t-t0ken", "TOKEN")
    model = ScriptedModel([ToolCall("log_in", {"token": "s3cr3t-t0ken"}), "s3cr3t-t0ken"])
    run = book.start(Agent("a", model=model, tools=[log_in], instructions="s3cr3t-t0ken"), "s3cr3t-t0ken")
    run.wait()
    run_agentbook("journal", "export", run.id, tmp_path / "r.html", env=environment(book.settings)).check_returncode()
    assert "redacted: TOKEN" in embedded_in(tmp_path / "r.html")
    assert "s3cr3t" not in embedded_in(tmp_path / "r.html")
    with pytest.raises(agentbook.JournalError, match=r"Export the run as r\.jsonl"):
        agentbook.load(tmp_path / "r.html")
    with pytest.raises(agentbook.UsageError, match="a folder that exists"):
        run.export(tmp_path / "missing" / "r.html")


def test_an_export_does_not_overwrite_another_kind_of_file(book, tmp_path):
    run = book.start(Agent("greeter", model=ScriptedModel(["Hello."])), "Hi.")
    run.wait()
    table = tmp_path / "sales.csv"
    table.write_text("region")
    with pytest.raises(agentbook.UsageError, match=r"sales\.html.*sales\.jsonl"):
        run.export(table)
    assert table.read_text() == "region"


def test_the_command_names_a_newer_try_and_a_book_in_a_subfolder(book, tmp_path):
    agent = Agent("greeter", model=ScriptedModel(["Hello."]))
    first = book.start(agent, "Hi.", cell="greeting")
    first.wait()
    second = book.start(agent, "Good morning.", cell="greeting")
    second.wait()
    command = ["journal", "export", first.id, tmp_path / "r.html"]
    assert second.id in run_agentbook(*command, env=environment(book.settings)).stdout

    (tmp_path / "lessons").mkdir()
    (tmp_path / "lessons/.agentbook").symlink_to(book.settings.dir)
    refused = run_agentbook(*command, "--dir", tmp_path / ".agentbook", env=environment(book.settings))
    assert "lessons" in refused.stderr


def test_a_conversation_opens_at_its_first_message(book, tmp_path, open_file):
    model = ScriptedModel(["First.\n\n" + "Then.\n\n" * 5, "More.\n\n" * 60])
    run = book.start(Agent("talker", model=model), "Talk.", conversation=True)
    run.wait()
    run.follow_up("Continue.")
    run.wait()
    page = open_file(run.export(tmp_path / "r.html"))
    page.get_by_text("More.", exact=True).last.wait_for()
    page.wait_for_function("document.querySelector('.ab-live-card').style.getPropertyValue('--ab-newest')")
    expect(page.get_by_text("First.", exact=True)).to_be_in_viewport()


def test_the_file_of_200_calls_has_under_1_mb_and_every_record(book, tmp_path, open_file):
    run = book.start(analyst(97), "Which region leads?")
    run.wait()
    assert len(run.calls()) == 200
    file = run.export(tmp_path / "r.html")
    assert file.stat().st_size < 1_000_000
    slider = open_file(file, "#timeline").get_by_role("slider")
    expect(slider).to_have_attribute("max", str(run.timeline.history.totals.records + 1))


@pytest.mark.nightly
def test_a_long_run_keeps_all_its_calls_and_the_stops_around_a_takeover(book, tmp_path, open_file):
    @workflow()
    async def long(run, _):
        for number in range(EVERY_RECORD):
            await run.step(f"pay{number}", lambda: "paid", replay="unsafe")
            if number == 100:
                await run.step("dies", lambda: 1, replay="safe")

    with crashlab.holder(long, start="r", fault="inside_step:dies") as process:
        process.wait()
    run = book.start(long, run_id="r")
    run.wait()
    page = open_file(run.export(tmp_path / "r.html"))
    earlier = page.locator("button.ab-earlier")
    while earlier.is_visible():
        label = earlier.inner_text()
        earlier.click()
        expect(earlier).not_to_have_text(label)
    assert page.locator(".ab-entry.ab-call").count() == len(run.calls())
    page.get_by_role("tab", name="Timeline").click()
    expect(page.locator(".ab-slider")).to_contain_text("this file's slider stops at")
    captions = ""
    for stop in range(1, 50):
        page.get_by_role("slider").fill(str(stop))
        captions += page.get_by_role("slider").get_attribute("aria-valuetext")
    assert re.search("record 203 of .*record 204 of [^r]* claim.*record 205 of", captions)
    page.get_by_role("combobox").select_option(index=0)
    expect(page.locator(".ab-timeline tr", has_text="pay0")).to_contain_text("from the journal")
