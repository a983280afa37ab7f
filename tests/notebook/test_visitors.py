"""What the kernel lets the visitor of an application do with each widget, whatever the page sends."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest
from support.kernels import Kernel
from support.widget_requests import ask, chat

import agentbook
from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded
from agentbook.views.rights import WIDGET_RIGHTS

PACKAGE = Path(agentbook.__file__).parent
SCRIPTS = PACKAGE.parent / "widgets"

READS = (
    "here no_assets saved snapshot earlier panel table graph hide compare more find batch open try show_try show_newest"
)
TALKS = "say withdraw withdraw_and_resume stop answer approve deny keep"
ALLOWED = {*READS.split(), *TALKS.split()}
REFUSAL = "A visitor may chat, steer, stop, approve and deny, but not"

AGENTS = """
import agentbook

@tool(replay="unsafe", approve=True)
def refund(cents: int) -> str:
    "Pay money back."
    note("tool", "refund", str(cents))
    return "refunded"

async def reply(request):
    if request.messages[-1].role == "tool":
        return "done"
    if request.messages[-1].content == "break":
        raise ValueError("This message is too long.")
    return ToolCall("refund", {"cents": 5}) if request.messages[-1].content == "refund" else "hello"

clerk = Agent("clerk", model=reply, tools=[refund])
private = book.start(greeter, "a secret", run_id="private", conversation=True)
private.wait()
"""
WIDGETS = {
    "CardWidget": ("book.start(greeter, 'hi')", "chat"),
    "DashboardWidget": ("book", "dashboard"),
    "BatchWidget": ("book.map(greeter, ['row'], name='rows');", "batch"),
    "LoadedRunWidget": ("agentbook.load(private.export('private.jsonl'))", "widget"),
    "LaboratoryWidget": ("%crash", "laboratory"),
}


def sent_by_scripts():
    """Return the types that the scripts write into messages, or pass to a helper that does."""
    source = "\n".join(path.read_text("utf-8") for path in SCRIPTS.glob("*.js") if not path.name.startswith("page"))
    source = re.sub(r'make\("(button|input)", \{[^}]*?type: "\w+"|type: "(error|button)"', "", source)
    literal = re.findall(r'\btype(?::| =) "(\w+)"', source)
    passed = re.findall(r'\.(?:(?:action|link)\("[^"]+", |(?:ask|actOnAll|request)\()"(\w+)"', source)
    return {*literal, *passed}


def handled_by_kernel():
    """Return the strings with which the kernel's code compares the type of a message."""
    found = set()
    for path in [*PACKAGE.glob("notebook/*.py"), *PACKAGE.glob("live_views/*.py")]:
        tree = ast.parse(path.read_text("utf-8"))
        for function in ast.walk(tree):
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                found.update(_compared_in(function))
    return found


def _compared_in(function):
    nodes = list(ast.walk(function))
    types = {"message.get('type')", "message['type']"}
    for node in nodes:
        if isinstance(node, ast.Assign) and ast.unparse(node.value) in types:
            types.add(ast.unparse(node.targets[0]))
    values = []
    for node in nodes:
        if isinstance(node, ast.Compare) and ast.unparse(node.left) in types:
            values += node.comparators
        elif isinstance(node, ast.Match) and ast.unparse(node.subject) in types:
            values += [case.pattern for case in node.cases]
        elif isinstance(node, ast.MatchMapping):
            pairs = zip(node.keys, node.patterns, strict=True)
            values += [value for key, value in pairs if ast.unparse(key) == "'type'"]
    return [node.value for value in values for node in ast.walk(value) if isinstance(node, ast.Constant)]


def buttons_of_laboratory():
    table = (SCRIPTS / "crashlab.js").read_text("utf-8").partition("LABORATORY_BUTTONS = {")[2].partition("};")[0]
    return set(re.findall(r"(\w+): \[", table)) - {"crash", "run"}  # these two send `begin`


MESSAGES = sent_by_scripts() | handled_by_kernel() | buttons_of_laboratory()


@pytest.fixture(scope="module")
def visitor(tmp_path_factory, setup_cell):
    kernel = Kernel(tmp_path_factory.mktemp("application"), VOILA_BASE_URL="/").start()
    try:
        assert kernel.execute(setup_cell + AGENTS).errors == []
        yield kernel
    finally:
        kernel.stop()
        embedded.down(Settings(dir=kernel.folder / "store"), force=True)


def waiting_card(visitor):
    card = visitor.execute("run = book.start(clerk, 'refund', conversation=True)\nrun").chat
    (request,) = visitor.until(lambda: ask(visitor, card, type="snapshot")["chat"]["asks"])
    return card, request["subject"]


@pytest.mark.rule("visitors-only-talk")
def test_every_message_has_a_right():
    assert set(WIDGET_RIGHTS) == MESSAGES


@pytest.mark.rule("visitors-only-talk")
@pytest.mark.parametrize("widget", WIDGETS)
def test_a_visitor_sends_every_message_and_only_reads_and_talks(visitor, widget):
    source, kind = WIDGETS[widget]
    comm = getattr(visitor.execute(source), kind).partition("/")[0]
    runs = visitor.value("len(book.runs(limit=None))")
    messages = sorted({*MESSAGES, "unclassified"})
    for part in ("", "timeline", "laboratory"):
        for message in messages:
            visitor.send(f"{comm}/{part}", {"type": message, "id": f"every.{message}"})
        ask(visitor, f"{comm}/{part}", type="unclassified")  # refusals are sent in order
        errors = [reply for reply in visitor.told(f"{comm}/{part}") if reply["type"] == "error"]
        errors = {reply["id"].removeprefix("every."): reply["message"] for reply in errors}
        assert {message for message, error in errors.items() if REFUSAL in error} == MESSAGES - ALLOWED
        assert "Invalid message type" in errors["unclassified"]
    assert visitor.value("len(book.runs(limit=None))") == runs


def test_no_widget_has_a_way_around_the_check(visitor):
    visitor.execute("from agentbook.notebook.widgets import LiveWidget")
    visitor.execute("below = lambda kind: [kind, *(each for sub in kind.__subclasses__() for each in below(sub))]")
    assert visitor.value("{kind.receive for kind in below(LiveWidget)} == {LiveWidget.receive}") == "True"


@pytest.mark.rule("visitors-only-talk")
def test_an_approval_of_a_visitor_takes_no_options(visitor):
    card, subject = waiting_card(visitor)
    amended = ask(visitor, card, type="answer", subject=subject, value='{"arguments": {"cents": 500}}')
    assert amended["type"] == "error"
    options = {"changes": {"cents": "500"}, "arguments": {"cents": 500}, "for_run": True, "by": "boss"}
    assert ask(visitor, card, type="approve", subject=subject, run="private", **options)["type"] == "done"
    assert visitor.value("run.wait()") == "'done'"
    assert visitor.value("[(item.content, item.by) for item in run.inputs()]") == "[(True, None)]"


def test_a_visitor_continues_without_a_message_but_resumes_no_other_halt(visitor):
    card = visitor.execute("run = book.start(clerk, 'hi', conversation=True)\nrun.wait()\nrun").chat
    assert "no longer halted" in ask(visitor, card, type="withdraw_and_resume", request="none")["message"]
    assert ask(visitor, card, type="say", mode="follow_up", text="break", request="long")["type"] == "done"
    chat(visitor, card, "halted")
    (halt,) = visitor.until(lambda: ask(visitor, card, type="snapshot")["chat"]["asks"])
    assert (
        ask(visitor, card, type="withdraw_and_resume", subject=halt["subject"], since=halt["since"])["type"] == "done"
    )
    assert ask(visitor, card, type="say", mode="follow_up", text="hi", request="short")["type"] == "done"
    assert visitor.value("run.wait()") == "'hello'"


@pytest.mark.rule("visitors-only-talk")
def test_a_visitor_reaches_only_the_runs_that_are_displayed(visitor):
    _, subject = waiting_card(visitor)
    waiting = visitor.value("run.id").strip("'")
    batch = visitor.execute("rows = book.map(greeter, ['row'], name='rows')").batch
    pending = visitor.execute("book.pending()").dashboard
    ask(visitor, pending, type="snapshot")
    for comm, kind, run in [
        (batch, "open", "private"),
        (pending, "open", "private"),
        (pending, "stop", "private"),
        (pending, "open", waiting),
    ]:
        assert "does not offer that" in ask(visitor, comm, type=kind, run=run).get("message", "")
    assert ask(visitor, pending, type="deny", run=waiting, subject=subject)["type"] == "done"
    row = next(card["lines"][0]["run"] for card in visitor.told(batch) if card.get("lines"))
    card = ask(visitor, batch, type="open", run=row)["model"]
    assert REFUSAL in ask(visitor, card, type="fork", request="one")["message"]

    fork = visitor.execute("fork = private.fork(input='public')\nfork.wait()\nfork").chat
    assert ask(visitor, fork, type="compare")["type"] == "error"
    assert ask(visitor, fork, type="show_try", run="private")["type"] == "error"


def test_a_visitor_cannot_set_a_trait(visitor):
    card, _ = waiting_card(visitor)
    visitor.set_state(card, {"run": "private", "may": "read talk run"})
    assert REFUSAL in ask(visitor, card, type="cancel")["message"]
    visitor.execute(f"from agentbook.book.runtime import front_end\ncard = front_end.widgets[{card!r}]")
    assert visitor.value("card.run == run.id, card.may") == "(True, 'read talk')"


def test_the_author_can_allow_the_other_controls(visitor):
    settings = "book.settings.replace(visitor_right='run')"
    assert visitor.execute(f"import dataclasses\nother = agentbook.open(settings={settings})").errors == []
    card = visitor.execute("run = other.start(greeter, 'hi')\nrun.wait()\nrun").chat
    assert "run" in ask(visitor, card, type="fork", position="", value="edited", request="one")
    assert "Invalid message type" in ask(visitor, card, type="unclassified")["message"]
    visitor.execute("other.close()")
