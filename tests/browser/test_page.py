"""The gateway's page, as people meet it in a browser."""

import asyncio
from datetime import date

from playwright.sync_api import expect
from support import planned_agents
from support.deadlines import DEADLINE
from support.gateways import serve_command
from support.jupyter_lab import choose

from agentbook import Agent, OutcomeUnknown, ScriptedModel, ToolCall, tool, verify, workflow
from agentbook.gateway import tokens

HOSTILE = "<img src=x onerror=window.hacked=1>"

AGENTS = '''
import asyncio
from pathlib import Path
from agentbook import Agent, ScriptedModel, ToolCall, tool

@tool(replay="safe")
async def find_order(customer: str) -> int:
    """Takes until the test lets it go on."""
    while not Path("found").exists():
        await asyncio.sleep(0.02)
    return 42

@tool(replay="unsafe", approve=True)
async def refund(order: int, cents: int) -> str:
    """Gives money back."""
    return "refunded"

@tool(replay="safe")
async def ask_address(call: ToolCall) -> str:
    """Asks a person."""
    return await call.ask("Where shall the receipt go?", {"type": "string"})

async def answer(request):
    steer = [each.content for each in request.messages if each.role == "user"][-1]
    yield f"I paid back **590 cents** ({steer}) and write to {request.messages[-1].output}"
    await asyncio.Event().wait()

calls = [("find_order", {"customer": "ada"}), ("refund", {"order": 42, "cents": 590}), ("ask_address", {})]
model = ScriptedModel([*(ToolCall(*call) for call in calls), answer])
support = Agent("support", model=model, tools=[find_order, refund, ask_address])
'''


@workflow()
async def order(run, given):
    return await run.ask("which", f"Which size of {given}?", schema={"type": "string"})


@tool(replay="unsafe", on_unknown="halt")
async def wire(to: str) -> str:
    """Sends money."""
    raise OutcomeUnknown(f"{to} did not answer")


def payer(to):
    return Agent("payer", model=ScriptedModel([ToolCall("wire", {"to": to}), f"Paid to {to}"]), tools=[wire])


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


def enter(page, label, text):
    page.get_by_label(label).fill(text)
    page.keyboard.press("Enter")


def shows(page, text, where="main"):
    expect(page.locator(where)).to_contain_text(text, use_inner_text=True)


def test_a_run_is_started_steered_answered_and_stopped_across_a_killed_server(new_book, visit, shoot, tmp_path):
    def look(page, name):
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        for theme in ("dark", "light"):
            page.emulate_media(color_scheme=theme)
            shoot(page, f"page-{name}-{page.viewport_size['width']}-{theme}", full_page=True)

    (tmp_path / "agents.py").write_text(AGENTS)
    book = new_book()
    with serve_command(book, "agents.py", cwd=tmp_path) as first:
        pages = [visit(first.link, width) for width in (360, 1400)]
        for page in pages:
            enter(page, "run input", "Refund my order.")
            shows(page, "find_order", ".ab-log")
            enter(page, "message to the run", "to my card")
            shows(page, "to my card", ".ab-said")
            look(page, "working")
    for page in pages:
        shows(page, "Reconnecting", "#offline")
        enter(page, "message to the run", "and hurry")
        shows(page, "Try again when the server is back")
        look(page, "offline")
    (tmp_path / "found").touch()
    with serve_command(book, "agents.py", cwd=tmp_path, port=first.port):
        for page in pages:
            expect(button(page, "Approve")).to_be_visible()
            expect(page.locator("#offline")).to_be_empty()
            expect(page.get_by_label("message to the run")).to_have_value("and hurry")
            page.get_by_label("message to the run").press("Enter")  # begun before the approval came
            shows(page, "and hurry", ".ab-said:last-child")
            expect(page.get_by_label("message to the run")).to_have_value("")
            page.reload()
            choose(button(page, "Approve"))
            shows(page, "Where shall the receipt go?", ".ab-asks")
            look(page, "asking")
            enter(page, "Your answer", "Ada")
            shows(page, "I paid back 590 cents (and hurry) and write to Ada")
            button(page, "Menu").click()
            expect(button(page, "Export…")).to_have_count(0)
            button(page, "Cancel run").click()
            assert book.get(page.url.rpartition("/")[2]).status == "running"
            button(page, "Cancel run permanently?").click()
            shows(page, "cancelled", ".ab-top")
            assert book.get(page.url.rpartition("/")[2]).status == "cancelled"
            page.get_by_role("tab", name="Timeline").click()
            shows(page, "approved", ".ab-timeline")
            page.get_by_role("link", name="Runs").click()
            expect(page.locator(".ab-line")).to_have_count(2)
            look(page, "runs")


def test_an_approval_marks_a_word_that_mixes_scripts(served, visit, shoot):
    @tool(replay="unsafe", approve=True)
    def pay(to: str) -> None:
        """Sends money."""

    model = ScriptedModel([ToolCall("pay", {"to": f"p\u0430ypal {HOSTILE}"})])
    served.book.start(Agent("payer", model=model, tools=[pay]), "Pay.")
    page = visit(f"{served.page}#/pending?token={served.issue('ada', 'talk')}")
    expect(page.locator(".ab-ask mark")).to_have_text("p\u0430ypal")
    shows(page, HOSTILE, ".ab-ask")
    shows(page, "Cyrillic among Latin letters", ".ab-warning")
    shoot(page, "approval-page")


def test_a_link_offers_what_it_may_do_and_says_when_it_has_ended(served, visit, shoot):
    book = served.book
    asking = book.start(order, "tea", run_id="tea")
    book.start(payer("the bank"), "Pay.", run_id="pay")
    page = visit(f"{served.page}#/pending")
    shows(page, "needs a link")
    enter(page, "Paste a link", served.issue("bob", "read"))
    expect(page.locator(".ab-ask")).to_have_count(2)
    offered = page.locator(".ab-asks, .ab-top, .ab-box, form").get_by_role("button")
    expect(offered).to_have_count(0)

    page.goto(f"{served.page}#token={served.issue('eve', 'talk')}")
    expect(offered).to_have_text(["Answer"])
    assert "token" not in page.url
    shoot(page, "page-colleague")

    page.goto(f"{served.page}#/runs/pay?token={served.issue('ada', 'talk', run='tea')}")
    shows(page, "only for run tea")
    page.get_by_role("link", name="Back to your run").click()
    expect(offered).to_have_text(["Answer"])
    enter(page, "Your answer", "large")
    assert asking.wait() == "large"
    shows(page, "ada", ".ab-log")

    book.core.call(tokens.revoke, "ada")
    shows(page, "Ask the person who runs this server")
    shoot(page, "page-revoked")
    page.get_by_role("link", name="Continue with that link").click()
    shows(page, "eve", "#caller")  # of the three, her link allows most
    button(page, "Sign out").click()
    assert page.evaluate("localStorage.length + sessionStorage.length") == 0


def test_markup_is_text_wherever_it_stands(served, visit):
    def harmless(*places):
        for place in places:
            shows(page, "<img src=x", place)
        assert page.evaluate("[window.hacked, document.images.length]") == [None, 0]

    served.book.register(order)
    served.book.start(payer(HOSTILE), HOSTILE, run_id="pay", title=HOSTILE).steer(HOSTILE, by=HOSTILE)
    page = visit(f"{served.page}#token={served.token}", bypass_csp=True)  # the policy is only the second defence
    page.get_by_label("agent or workflow").select_option("order")
    enter(page, "run input", HOSTILE)
    harmless(".ab-ask-question")
    page.get_by_role("link", name="Needs you").click()
    harmless(".ab-ask-halt", ".ab-ask-question", ".ab-runs")
    page.get_by_label("Filter").fill("payer")
    expect(page.locator(".ab-line")).to_have_count(1)
    page.locator(".ab-run").click()
    choose(button(page, "It happened…"))
    enter(page, "Return value", HOSTILE)
    harmless(".ab-top", ".ab-entries .ab-agent")
    shows(page, "finished", ".ab-top")
    page.get_by_role("tab", name="Timeline").click()
    harmless(".ab-timeline")
    page.get_by_role("tab", name="Graph").click()
    page.locator("svg .node", has_text="wire").click()
    harmless(".ab-drawer")
    page.get_by_role("tab", name="Chat").click()
    page.locator(".ab-model summary").last.click()
    harmless(".ab-model .ab-pane")
    page.goto(f"{served.page}#/runs/{HOSTILE}")
    shows(page, "Cannot show this page")
    harmless("main")


def test_a_refusal_does_not_send_a_person_to_the_api(served, visit):
    page = visit(f"{served.page}#/runs/gone?token={served.token}")
    expect(page.locator(".page-panel p").first).to_have_text("Run 'gone' not found in this book")
    stop = served.http.post(f"{served.page}page/runs/gone/messages", json={"type": "cancel", "id": "1"})
    assert (stop.status_code, stop.json()["hint"]) == (404, "")


def test_a_hidden_page_closes_its_stream_and_catches_up(served, visit):
    hide = """hidden => {
        Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
        document.dispatchEvent(new Event("visibilitychange"));
    }"""
    page = visit(f"{served.page}#token={served.token}")
    expect(page.get_by_role("group", name="Runs of the book")).to_contain_text("no runs yet")
    with page.expect_event("requestfailed", lambda request: "/stream" in request.url):
        page.evaluate(hide, True)
    asked = []
    page.on("request", lambda request: asked.append(request.url))
    served.book.start(order, "tea")
    page.route("**/stream?*", lambda route: route.fulfill(status=503, body="a proxy's page"), times=1)
    page.evaluate(hide, False)
    shows(page, "Which size of tea?")
    assert sum("/stream" in url for url in asked) == 2


@tool(replay="unsafe", approve=True)
async def send_mail(body: str, to: str) -> str:
    """Sends a letter."""
    return "sent"


def test_an_approval_shows_its_recipient_and_a_second_click_does_not_approve_the_next_one(served, visit, shoot):
    book, letter = served.book, f"The figures are not public yet. {HOSTILE}\n" * 40
    for name in ("board", "rival"):
        model = ScriptedModel([ToolCall("send_mail", {"body": letter, "to": f"{name}@example.org"}), "Sent."])
        book.start(Agent(name, model=model, tools=[send_mail]), "Send the figures.", run_id=name).pending(DEADLINE)
    page = visit(f"{served.page}#token={served.token}")
    cards = page.locator(".ab-ask")
    expect(cards).to_have_count(2)
    shows(page, "rival@example.org")
    shoot(page, "page-long-approval")
    stays = "rival" if "board@" in cards.first.inner_text() else "board"
    # The second click comes in the frame in which the next card has moved up, however slow the machine is.
    cards.first.evaluate("""(card) => new MutationObserver((_, observer) => {
        if (card.isConnected) return;
        observer.disconnect();
        requestAnimationFrame(() => {
            const next = document.querySelector(".ab-ask button");
            next.dispatchEvent(new MouseEvent("click", { bubbles: true, detail: 1 }));
            window.sent = next.parentNode.hasAttribute("data-sending");
        });
    }).observe(document.body, { childList: true, subtree: true })""")
    expect(button(page, "Approve").last).to_be_enabled()
    choose(button(page, "Approve").first, clicks=2)
    page.wait_for_function("() => window.sent !== undefined")
    assert page.evaluate("window.sent") is False
    assert [each.run for each in book.pending()] == [stays]
    cards.locator(".ab-long summary").click()
    assert cards.inner_text().count("not public yet") == 40
    shoot(page, "page-long-approval-unfolded")
    choose(button(page, "Approve"))
    assert book.get(stays).wait() == "Sent."


def test_resume_all_resumes_the_filtered_runs_and_reports_what_it_skipped(served, visit):
    fixed = []

    @workflow()
    async def buggy(run, _):
        return fixed[0]

    runs = [served.book.start(buggy, None, run_id=name) for name in ("north", "south")]
    assert all(run.pending(DEADLINE) for run in [*runs, served.book.start(payer("Ada"), "pay", run_id="unknown")])
    fixed.append("done")
    page = visit(f"{served.page}#token={served.token}")
    page.get_by_label("Filter by name").fill("north")
    expect(page.locator(".ab-run")).to_have_count(1)
    button(page, "Resume these runs").click()
    shows(page, "1 resumed, 0 skipped", ".ab-report")
    assert runs[1].status == "halted"
    page.get_by_label("Filter by name").fill("")
    button(page, "Resume all").click()
    shows(page, "skipped unknown", ".ab-report")
    assert [run.wait() for run in runs] == ["done", "done"]


def test_a_batch_is_one_row_that_has_its_own_address(served, visit, shoot):
    served.book.start(Agent("greeter", model=ScriptedModel(["Hello, Ada."])), "Say hello.").wait()
    served.book.map(order, ["hat", "coat", "shirt", "shoe", "sock"], name="sizes & more/1")
    page = visit(f"{served.page}#token={served.token}", 900)
    expect(page.locator(".ab-ask")).to_have_count(3)
    shows(page, "Hello, Ada.")
    shoot(page, "batches-page", full_page=True)
    button(page, "sizes & more/1 · 5 runs").click()
    expect(page.locator(".ab-ask")).to_have_count(5)
    button(page, "sock").click()
    shows(page, "Which size of sock?", ".ab-live-card")
    page.go_back()
    button(page, "‹ All runs").click()
    shows(page, "Hello, Ada.")
    page.set_viewport_size({"width": 420, "height": 800})
    shoot(page, "batches-page-narrow", full_page=True)


def test_a_proof_is_downloaded_once_the_server_has_a_key(served, visit, shoot, tmp_path):
    run = served.book.start(order, HOSTILE, run_id="proved")
    run.pending(DEADLINE)
    run.answer("which", "large")
    run.wait()
    page = visit(f"{served.page}#/runs/proved?token={served.issue('auditor', 'read', run='proved')}")
    page.get_by_text("Proofs", exact=True).click()
    expect(page.get_by_label("call to prove").locator("option")).to_have_count(2)
    button(page, "Download proof").click()
    shows(page, "agentbook proof key", "details [role=alert]")  # a request over HTTP creates no key
    key = served.book.key()
    for option, kind in (("which", "question"), ("", "end")):
        page.get_by_label("call to prove").select_option(option)
        with page.expect_download() as download:
            button(page, "Download proof").click()
        download.value.save_as(tmp_path / "proof")
        proof = verify(tmp_path / "proof", key)
        assert (proof.statement.kind, proof.statement.output) == (kind, "large")
        assert download.value.suggested_filename == proof.filename
    shoot(page, "page-proofs")


def test_stop_ends_the_answer_and_the_conversation_continues(served, visit, shoot):
    async def model(request):
        while len(request.messages) == 1:
            yield "Once upon a time. "
            await asyncio.sleep(0.2)
        yield "They lived happily."

    run = served.book.start(Agent("bard", model=model), "Tell me a story.", run_id="story", conversation=True)
    page = visit(f"{served.page}#/runs/story?token={served.token}", 420)
    shows(page, "Once upon a time", ".ab-log")
    expect(button(page, "Stop")).to_be_visible()
    shoot(page, "page-answering-420-light", full_page=True)
    button(page, "Stop").click()
    shows(page, "answer stopped", ".ab-log")
    expect(button(page, "Stop")).to_be_hidden()
    shoot(page, "page-stopped-420-light", full_page=True)
    shows(page, "stopped", ".ab-top .ab-tone-quiet")
    assert run.status == "waiting"
    enter(page, "message to the run", "Only the ending.")
    shows(page, "They lived happily.", ".ab-log")
    shows(page, "Once upon a time", ".ab-log")


def test_the_page_switches_between_tries_and_dismisses_an_effect(served, visit):
    planned_agents.reset()
    for plan in (["mail a"], []):
        served.book.start(planned_agents.planned_agent(*plan), "go", cell="letter").wait(DEADLINE)
    page = visit(f"{served.page}#/runs/letter?token={served.token}")

    button(page, "Show the newest").click()
    expect(page.locator(".ab-effect")).to_contain_text(['In try 1: mail(text="a")'])
    button(page, "Dismiss").click()
    expect(page.locator(".ab-other-effects")).to_be_hidden()
    button(page, "Previous try").click()
    expect(page.locator(".ab-tries")).to_contain_text("try 1 of 2")


def test_a_call_is_approved_with_other_arguments_and_then_edited_and_forked(served, visit, shoot):
    paid = []

    @tool(read_only=True)
    def find_order(customer: str) -> int:
        return 900

    @tool(replay="unsafe", approve=True)
    def refund(order: int, cents: int, notify: bool = False, cc: str | None = None, day: date | None = None) -> str:
        paid.append((cents, cc, day))
        return f"Refunded {cents}."

    def decide(request):
        return ToolCall("refund", {"order": 42, "cents": request.messages[-1].output, "cc": "ada@example.com"})

    def answer(request):
        return request.messages[-1].output.splitlines()[-1]  # after the note about the changed arguments

    model = ScriptedModel([ToolCall("find_order", {"customer": "ada"}), decide, answer])
    served.book.start(Agent("billing", model=model, tools=[find_order, refund]), "Refund my order", run_id="order-42")
    page = visit(f"{served.page}#/runs/order-42?token={served.token}", 940)
    choose(button(page, "More"))
    choose(button(page, "Edit arguments…"))
    for name, wrong, advice, right in [
        ("cents", "3,000", "Write 3000.", "590"),
        ("day", "03/01/2027", "Expected a date, such as 2027-03-31, or null.", "2027-03-01"),
        ("cc", "None", 'Write null, or "None" for the text.', ""),
    ]:
        page.get_by_label(name, exact=True).fill(wrong)
        choose(button(page, "Approve with these arguments"))
        expect(page.locator(".ab-ask [role=alert]")).to_have_text(f"✗ Invalid {name} {wrong!r}. {advice}")
        shoot(page, f"approval-form-{name}")
        page.get_by_label(name, exact=True).fill(right)
    choose(button(page, "Approve with these arguments"))
    shows(page, "Refunded 590.", ".ab-entry.ab-agent")

    page.locator(".ab-called", has_text="find_order").click()
    page.locator(".ab-panel").get_by_role("button", name="Edit and fork").click()
    page.get_by_role("textbox", name="Result").fill("5900")
    shoot(page, "edit-and-fork")
    button(page, "Fork").dblclick()
    expect(page.locator(".ab-held :is(ins, del)")).to_have_text(
        ["cents=5900", 'cc="ada@example.com"', 'cents=590, cc=null, day="2027-03-01"']
    )
    expect(button(page, "Pretend it returned…")).to_be_enabled()
    shoot(page, "held-call")
    choose(button(page, "Pretend it returned…"))
    page.get_by_label("Return value").fill("Pretended.")
    choose(button(page, "Continue without the call"))
    shows(page, "Pretended.", ".ab-entry.ab-agent")
    button(page, "Compare").click()
    expect(page.locator(".ab-compared .ab-md")).to_have_text(["Refunded 590.", "Pretended."])
    shoot(page, "comparison")
    button(page, "Back to the original").click()
    shows(page, "Refunded 590.", ".ab-entry.ab-agent")
    assert (paid, len(served.book.runs())) == ([(590, None, date(2027, 3, 1))], 2)
