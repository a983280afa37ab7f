"""Every view shows untrusted text as text: it is never markup, a formula or a control code.

To add a view, add a cell that displays it to `VIEWS`.
"""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from bs4 import BeautifulSoup, Tag
from support.kernels import WIDGET, Cell, Kernel

import agentbook

MARKER = "Zq"
ATTACKS = {
    "tex": r"$%9$ \(x\)",
    "html": '"><p onclick=go class=mathjax_process>',
    "markdown": "**b** ![i](//x.y) [j](data:,)",
    "direction": "\u202e\u2067\x1b[2J\x9b",
}

SCENE = '''
import contextlib, dataclasses, re, shlex
import pandas as pd
import agentbook
from support.commands import run_agentbook
from IPython.display import SVG, display
from pydantic_evals import Case, Dataset
import pytest
from agentbook import ModelReply, RunHalted, workflow
from agentbook.base.state.values import StoredValue
from agentbook.crashlab.trials import CallsByName, Exploration, Trial
from agentbook.crashlab.tutorial import fence
from agentbook.durable.calls.rereads import AnswerDoubt, Checked
from agentbook.notebook.widgets import RunCard


@tool(replay="safe")
def read(text: str) -> list[dict]:
    """Read a page."""
    print(text)
    return [{text: text}, {text: text}]


@tool(replay="unsafe", approve=True)
def send(text: str) -> str:
    return text


@tool(state_only=True)
def keep(text: str) -> str:
    ToolCall.state[LINE] = pd.DataFrame({EVIL: [1], text: [2]})
    ToolCall.state["./" + re.sub(r"[/\\\\:]", "", LINE)] = b""
    ToolCall.state["text"] = EVIL[:60]
    return text


@workflow()
async def fails(run, text):
    await run.step(LINE, lambda: text, replay="unsafe", once=f"{NAME}:{LINE}")
    raise ValueError(text)


@workflow()
async def questions(run, text):
    return await run.ask("question", text)


def command(*arguments):
    without_colors = {name: value for name, value in os.environ.items() if "COLOR" not in name}
    finished = run_agentbook(*arguments, env=without_colors)
    finished.check_returncode()
    return finished.stdout


def student(log, bank):
    log.append(EVIL)
    raise ValueError(EVIL)


QUOTED = shlex.quote(EVIL)
LINE = "".join(filter(str.isprintable, EVIL))  # for names that refuse control codes
calls = [ToolCall("read", {"text": EVIL}), ToolCall(EVIL, {EVIL: EVIL})]
page = {"url": f"javascript:{EVIL}", "title": EVIL}
parts = [{"part_kind": "text", "citations": [{"sources": [page, {"url": EVIL}]}]}]
for name in ("web_search", "code_execution", EVIL):
    parts.append({"part_kind": "builtin-tool-call", "tool_name": name, "tool_call_id": name})
    parts.append({**parts[-1], "part_kind": "builtin-tool-return", "content": {"stdout": EVIL, "results": [page]}})
    parts[-2]["args"] = {"query": EVIL, "code": EVIL}
research = {"reasoning": EVIL, "provider": {"adapter": "other", "response": {"parts": parts}}}
replies = [ModelReply(text=EVIL, tool_calls=calls, usage={"input_tokens": 1, EVIL: 1}, **research), EVIL]
reader = Agent("reader", model=ScriptedModel(replies, name=EVIL), tools=[read], instructions=EVIL)
sender = Agent("sender", model=ScriptedModel([ToolCall("send", {"text": EVIL})]), tools=[send])

done = book.start(reader, EVIL, title=EVIL)
greeted = book.start(greeter, EVIL)
halted = book.start(fails, EVIL)
asking = book.start(sender, EVIL)
done.wait(), greeted.wait(), asking.pending(DEADLINE), book.start(questions, EVIL).pending(DEADLINE)
program = ScriptedModel([ToolCall("python", {"code": f"{EVIL}\\n{EVIL}"})])
coding = book.start(Agent("coder", model=program, tools=[agentbook.python_tool()]), "go")
coding.pending(DEADLINE)
keeper = Agent("keeper", model=ScriptedModel([ToolCall("keep", {"text": f"{EVIL}\\n{EVIL}"}), "ok"]), tools=[keep])
kept = book.start(keeper, "go", state={LINE: pd.DataFrame({LINE + "?": [1]})})
kept.wait()
with contextlib.suppress(RunHalted):
    halted.wait()


def mailer(text, name):
    @tool(replay="unsafe")
    def mail(text: str) -> str:
        return text

    model = ScriptedModel([ToolCall("mail", {"text": text}), text])
    return book.start(Agent("mailer", model=model, tools=[mail], instructions=text), text, cell=f"{name}-{NAME}")


def second_try(name, *, approved):
    mailer(EVIL, name).wait()
    run = mailer(f"other {EVIL[::-1]}", name)
    (held,) = run.pending(DEADLINE)
    if approved:
        run.approve(held.subject)
        run.wait()
    return run


loaded = agentbook.load(done.export(f"{NAME}.jsonl"))
forged = StoredValue(sha256="0" * 64, form="pickle", size=1, kind=EVIL, text=EVIL, columns=EVIL)
forgery = agentbook.load(kept.export(f"{NAME}-state.jsonl"))
for record in forgery.journal():
    if record.kind == "tool.result":
        record.changed.update({EVIL: forged, LINE: forged, f"f{EVIL}": forged.model_copy(update={"kind": "function"})})
trial = Trial(None, True, CallsByName({EVIL: 1}), "failed", loaded, halted.timeline, EVIL)
dataset = Dataset(name=EVIL, cases=[Case(name=EVIL, inputs=EVIL, expected_output=EVIL)])
'''

SNAPSHOT = {"type": "snapshot"}
PANELS = [{"type": "panel", "position": position} for position in ("1.0", "1.1", "1.2")]
TABS = [{**SNAPSHOT, "part": "timeline"}, {**SNAPSHOT, "part": "graph"}]
SLIDER = {"type": "table", "part": "timeline", "record": 4}

# The classes and functions that make a view, the cell that displays it, and the requests of its front end.
# The gateway's page gets the messages of the card and the dashboard.
VIEWS = [
    ("LiveDisplay CardWidget LiveWidget", "done", [SNAPSHOT, *PANELS, *TABS]),
    ("", "kept", [SNAPSHOT, PANELS[1], *TABS, SLIDER]),
    ("", "display(forgery, forgery.chat)", [SNAPSHOT, PANELS[1], SLIDER]),
    ("RecordedState", "display(kept.state, forgery.state)", []),
    ("RunCard", "RunCard(asking)", [SNAPSHOT, *TABS]),
    ("", "RunCard(done, checked=Checked((EVIL,), [AnswerDoubt(text=EVIL)], {EVIL: 'safe'}, EVIL))", [SNAPSHOT]),
    ("", "display(coding, coding.chat)", [SNAPSHOT]),
    ("", "second_try('held', approved=False)", [SNAPSHOT]),
    ("", "second_try('approved', approved=True)", [SNAPSHOT]),
    (
        "BlockContext",
        "async with book.run(NAME) as block:\n    await block.step(LINE, lambda: EVIL)\nblock",
        [SNAPSHOT],
    ),
    ("_ShownRun _placeholder", "%%turn greeter --wait\n{EVIL}", [SNAPSHOT]),
    ("LoadedRunWidget", "loaded", [SNAPSHOT, *PANELS, *TABS]),
    ("Book DashboardWidget RunTableWidget", "book", [SNAPSHOT]),
    ("WaitingList", "book.pending()", [SNAPSHOT]),
    ("BatchWidget BatchCard", "_ = book.map(greeter, [EVIL], name=f'map-{NAME}')", []),
    (
        "BatchComparison",
        "edits = [Agent('a', model=ScriptedModel([EVIL * n])) for n in (1, 2)]\n"
        "agentbook.compare(*[book.map(agent, [EVIL], name=f'tries-{NAME}') for agent in edits])",
        [],
    ),
    ("Report", "book.evaluate(greeter, dataset, name=f'evaluation-{NAME}', progress=False)", []),
    (
        "ExperimentWidget _with_bar",
        "get_ipython().run_line_magic('crash', f'run greeter {QUOTED}')",
        [SNAPSHOT],
    ),
    ("Readable", "display(halted._repr_mimebundle_(), raw=True)", []),
    ("Chat", "display(done.chat, asking.chat, halted.chat)", []),
    ("Timeline", "display(done.timeline, asking.timeline, halted.timeline)", []),
    ("CallList", "done.calls()", []),
    ("Request", "done.calls()[-1].request", []),
    ("Costs", "done.costs()", []),
    ("RunList Dashboard", "book.runs()", []),
    ("EffectList", "book.effects()", []),
    ("shown_in_short _bundle", "%journal {done.id}", []),
    ("BaseAgent", "reader", []),
    ("Graph", "display(*(dataclasses.replace(done.graph(), shown_as=to) for to in (None, 'svg', 'mermaid')))", []),
    ("Comparison", "display(agentbook.compare(done, greeted), agentbook.compare(done, greeted, halted))", []),
    ("Exploration", "Exploration('fails', [trial])", []),
    ("Grade", "grade = fence.check(1, student)\ndisplay(grade, SVG(grade.svg()))", []),
    ("", "print(command('pending'), command('show', done.id), command('runs'))", []),
]

# These show no untrusted text, or only pass on a view of the table.
EXEMPT = {
    "Bank": "a count and a sum",
    "Image": "a raster image",
    "KernelCell": "a prompt as plain text, and our own empty mark",
    "LaboratoryWidget": "adds a form with the notebook's agents to `ExperimentWidget`",
    "Quiz": "the tutorial's questions",
    "WidgetAssets": "our script and style, without a view",
    "_CellEffects": "an empty element with a marker, in which the names of tools are percent-encoded",
    "_LoadingCard": "our own words, and the provider's name from the notebook's code",
    "_finish_card": "shows a `Chat`",
    "_format": "turns what a call displays into a value",
    "_is_view": "recognizes a card among a cell's outputs",
    "_notebook_bar": "two counts",
    "ipython_display": "shows what its callers pass, and these are listed",
    "display_static": "shows a `BatchCard`",
    "get_graph": "serves a `Graph`",
    "progress": "the name of an agent, and two counts",
}

RICH = re.compile(r"_repr_(?!pretty_)\w+_|_ipython_display_|_display_|_mime_")
MIME = re.compile(r"text/(html|markdown|latex)|image/svg\+xml")
CONTROLS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
GUARD = {"tex2jax_ignore", "mathjax_ignore"}
HTML_FIELDS = {"html", "head", "summary", "cells", "tabs", "variables"}


def makes_a_view(node: ast.AST) -> bool:
    match node:
        case ast.FunctionDef(name=name) | ast.Name(id=name, ctx=ast.Store()):
            return bool(RICH.fullmatch(name))
        case ast.ClassDef(bases=bases):
            return any(ast.unparse(base).endswith("Widget") for base in bases)
        case ast.Constant(value=str(text)):
            return bool(MIME.fullmatch(text))
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)):
            return name in ("display", "ipython_display", "publish_display_data", "HTML", "Markdown")
    return False


@pytest.mark.rule("untrusted-text-is-not-markup")
def test_the_table_has_every_view():
    found = Counter[str]()
    for file in Path(agentbook.__file__).parent.rglob("*.py"):
        source = file.read_text("utf-8")
        if not re.search("(?i)_repr_|_mime_|display|widget|html|markdown|latex|svg", source):
            continue  # parsing every file takes seconds
        for node in ast.parse(source).body:
            if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                found[node.name] += any(map(makes_a_view, ast.walk(node)))
    listed = [name for names, _, _ in VIEWS for name in names.split()]
    assert +found == Counter([*listed, *EXEMPT])


def markup_faults(html: str) -> Iterator[str]:
    """Yield what an attack has added to some HTML. Only an answer may have emphasis and formulas."""
    for tag in BeautifulSoup(html, "html.parser").find_all():
        classes = tag.get_attribute_list("class")
        is_formatted = tag.name in ("strong", "math") and not tag.find_parent(class_="ab-md")
        loads = tag.has_attr("href") or not tag.get("src", "data:image/").startswith("data:image/")
        if tag.has_attr("onclick") or "mathjax_process" in classes or is_formatted or loads:
            yield f"markup: {tag}"


def is_guarded(tag: Tag) -> bool:
    return any(set(around.get_attribute_list("class")) >= GUARD for around in [tag, *tag.parents])


def output_faults(bundle: dict) -> Iterator[str]:
    yield from (f"front ends typeset {kind}" for kind in bundle.keys() & {"text/markdown", "text/latex"})
    for kind in bundle.keys() - {WIDGET}:
        yield from (f"{kind}: {found!r}" for found in set(CONTROLS.findall(bundle[kind])))
    yield from markup_faults(bundle.get("text/html", "") + bundle.get("image/svg+xml", ""))
    for text in BeautifulSoup(bundle.get("text/html", ""), "html.parser").find_all(string=True):
        if text.strip() and text.parent.name != "style" and not is_guarded(text.parent):
            yield f"MathJax reads {text!r}"
    for label in re.findall(f"{MARKER}.*", bundle.get("text/vnd.mermaid", "")):
        yield from (f"Mermaid reads {label}" for _ in re.findall(r"[$*`\\]|<(?!br/>)", label))


def message_faults(value: object, field: str = "") -> Iterator[str]:
    """Yield the faults of a message to a widget. Its front end inserts the other fields as text."""
    if isinstance(value, dict):
        for name, member in value.items():
            yield from message_faults(member, name)
    elif isinstance(value, list):
        for item in value:
            yield from message_faults(item, field)
    elif isinstance(value, str):
        if CONTROLS.search(value):
            yield f"{field}: {value!r}"
        if field in HTML_FIELDS or field == "svg":
            yield from markup_faults(value)


def messages_of(kernel: Kernel, comm: str, requests: list[dict]) -> list[dict]:
    """Send the requests of a front end, and return the widget's state and all its messages."""

    def heard(kind: str) -> list[dict]:
        mine = [each.content for each in list(kernel.heard) if each.kind == kind]
        return [content["data"] for content in mine if content["comm_id"] == comm]

    def replies(request: str) -> list[dict]:
        sent = [data.get("content", {}) for data in heard("comm_msg")]
        return [message for message in sent if message.get("id") == request and message["type"] != "heard"]

    for number, request in enumerate(requests):
        kernel.send(comm, {**request, "id": str(number)})
        reply, *_ = kernel.until(lambda number=number: replies(str(number)))
        assert reply["type"] != "error", reply
    return [*heard("comm_open"), *heard("comm_msg")]


def faults(cell: Cell, requests: list[dict]) -> Iterator[str]:
    assert not cell.errors, cell.errors[0]
    bundles = [output.content["data"] for output in cell.outputs if "data" in output.content]
    bundles.append({"text/plain": cell.text})
    if MARKER not in str(bundles):
        yield "the view does not show the text"
    for bundle in bundles:
        yield from output_faults(bundle)
        if WIDGET in bundle:
            opened, *messages = messages_of(cell.kernel, bundle[WIDGET]["model_id"], requests)
            if not set(opened["state"]["_dom_classes"]) >= GUARD:
                yield "MathJax reads the widget"
            yield from message_faults(messages)


@pytest.mark.parametrize("first", ATTACKS)
@pytest.mark.rule("untrusted-text-is-not-markup")
def test_no_view_interprets_untrusted_text(kernel, first):
    """Each case has all attacks. Another one comes first, because some views truncate a text."""
    evil = " ".join([MARKER, *{first: ATTACKS[first], **ATTACKS}.values()])
    scene = kernel.execute(f"NAME, EVIL = {first!r}, {evil!r}\n{SCENE}")
    assert not scene.errors, scene.errors[0]
    found = [f"{cell}: {fault}" for _, cell, asked in VIEWS for fault in faults(kernel.execute(cell), asked)]
    assert found == [], "\n".join(found)
