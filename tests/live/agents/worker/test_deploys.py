"""Runs that outlive a deploy, and the replay that checks new code beforehand (docs/operations/upgrade.md)."""

import contextlib
import subprocess
import sys
from collections import Counter
from functools import partial
from typing import Annotated

import pydantic_ai
import pytest
from pydantic import AfterValidator
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from support.deadlines import DEADLINE
from support.handler_runs import snapshot
from support.library_loops import openai_loop
from support.library_shop import FINAL, Shop
from support.processes import environment, wait_until
from support.tiers import times

from agentbook import (
    Agent,
    ConfigError,
    FunctionAgent,
    PydanticAgent,
    RunHalted,
    ScriptedModel,
    ToolCall,
    sub_agent,
    tool,
    workflow,
)
from agentbook.agents.worker.who_executes_a_run import KnownCode
from agentbook.book.monitoring.diagnosis import examine_runs
from agentbook.book.runtime.code_loading import load_source
from agentbook.testing import assert_replays

effects: list[object] = []


@pytest.fixture(autouse=True)
def _no_effects():
    effects.clear()


def replays(run, code):
    """Check new code against a run as the guide advises, and check that this has no effect."""
    before = list(effects)
    try:
        assert_replays(run, code, strict=False)
    except AssertionError:
        return False
    else:
        return True
    finally:
        assert effects == before


def may_resume(code, run):
    """Return True if a worker that serves `code` would take the run."""
    known = KnownCode("")
    known.registered[code.name] = code
    return code in (known.successor(snapshot(run)), known.exported_for(snapshot(run)))


def waiting(new_book, code, **options):
    """Start run `r` on a worker, and stop that worker once the run waits. Return another book's handle."""
    with new_book() as old:
        old.register(code)
        run = old.start(code, "Refund me.", run_id="r", **options)
        wait_until(lambda: run.status == "waiting")
    return new_book().get("r")


def approve(run):
    (item,) = run.book.pending()
    run.approve(item.subject) if item.kind == "approval" else run.answer(item.subject, True)


def desk(release, version=None):
    async def model(request):
        return release

    return Agent("desk", model=model, version=version)


def say(run):
    run.follow_up("And now?")
    return run.wait(DEADLINE)


def test_a_run_stays_with_its_code_while_a_worker_has_it_and_follows_a_deploy_and_a_rollback(new_book):
    run = waiting(new_book, desk("old"), conversation=True)
    old, new = new_book(), new_book()
    old.register(desk("old"))
    new.register(desk("new"))
    assert [say(run) for _ in range(4)] == ["old"] * 4
    old.core.service.call(old.core.worker.drain, 0)
    assert say(run) == "new"
    new_book().register(desk("old"))
    assert [say(run) for _ in range(4)] == ["new"] * 4
    new.close()
    assert say(run) == "old"


def test_a_script_reports_that_it_continues_a_run_with_changed_code(new_book, caplog):
    book = waiting(new_book, desk("old"), conversation=True).book
    for release in ("old", "new"):
        book.start(desk(release), "Refund me.", run_id="r", conversation=True)
    assert [record.name for record in caplog.records].count("agentbook.agents.worker.who_executes_a_run") == 1


def test_a_pinned_run_waits_for_its_version_and_says_so(new_book):
    # A worker with another version leaves the task to the ack wait, which the first worker sets for the queue.
    run = waiting(partial(new_book, ack_wait=1), desk("old", "1"), conversation=True)
    (new := new_book()).register(second := desk("new", "2"))
    assert not may_resume(second, run)
    run.follow_up("And now?")
    new.start(second, "Refund me.", run_id="r", conversation=True)
    run.resume()
    wait_until(lambda: "version 1" in (run.book.runs()[0].waiting_for or ""))
    assert any("version 1" in check.found for check in new.core.call(examine_runs))
    new_book().register(desk("fixed", "1"))
    assert run.wait() == "fixed"


def test_objects_made_for_a_request_forks_and_rows_stay_bound_to_their_code(new_book):
    with new_book() as old:
        old.register(exported := order())
        old.start(order(price=7), run_id="request").pending(timeout=DEADLINE)
        (original := old.start(exported, run_id="r")).pending(timeout=DEADLINE)
        original.fork(run_id="fork").pending(timeout=DEADLINE)
        old.map(exported, [1], name="rows", progress=False)
    book = new_book()
    found = {info.id: may_resume(order(after="mail"), book.get(info.id)) for info in book.runs()}
    assert (found.pop("r"), list(found.values())) == (True, [False] * 3)


def test_a_script_exports_only_what_its_import_defines(new_book, settings, tmp_path, monkeypatch):
    (path := tmp_path / "deployed_script.py").write_text("""
import agentbook, enum
Tone = enum.Enum("Tone", "BRIEF")
def reply(text, tone=Tone.BRIEF):
    return text
echo = agentbook.FunctionAgent(reply)
def clerk(text):
    return agentbook.Agent("clerk", model=agentbook.ScriptedModel(["Hello."]), instructions=text)
shared = clerk(__name__)
if __name__ == "__main__":
    mine = clerk("For Ada.")
    with agentbook.open() as book:
        for run, agent in dict(shared=shared, mine=mine, echo=agentbook.FunctionAgent(reply)).items():
            book.start(agent, "Hi.", run_id=run, conversation=True).wait()
""")
    subprocess.run([sys.executable, path], env=environment(settings), check=True)
    monkeypatch.setattr(sys, "path", list(sys.path))
    book, module = new_book(), load_source(str(path))
    assert [may_resume(module["shared"], book.get(run)) for run in ("shared", "mine")] == [True, False]
    assert may_resume(module["echo"], book.get("echo"))  # not exported, but the same code in another module


def act(name, *values):
    effects.append(name)


def order(*, before="pay", price=5, prompt="Ship it?", after="ship", crash=False):
    @workflow("order")
    async def flow(run, _):
        if before:
            await run.step(before, act, before, price)
        await run.ask("ok", prompt, bool)
        assert not crash
        await run.step(after, act, after)

    return flow


@pytest.mark.parametrize(
    ("change", "is_reported", "expected"),
    [
        ({"after": "mail"}, False, "continues"),
        ({"prompt": "Send it?"}, False, "asks"),
        ({"before": "charge"}, True, "halts"),
        ({"price": 6}, True, "halts"),
        ({"before": None}, False, "halts"),  # these two halt only after the answer, which the run has not recorded
        ({"crash": True}, False, "halts"),
    ],
    ids=str,
)
def test_what_a_replay_reports_and_what_the_deploy_does_with_a_workflow(new_book, change, is_reported, expected):
    run = waiting(new_book, order())
    assert replays(run, order(**change)) != is_reported
    new_book().register(order(**change))
    approve(run)
    if expected == "asks":
        wait_until(lambda: [item.prompt for item in run.book.pending()] == ["Send it?"])
    else:
        wait_until(lambda: run.status == {"halts": "halted", "continues": "completed"}[expected])
        assert effects == ["pay", "mail"] if expected == "continues" else effects == ["pay"]


def test_a_completed_run_shows_the_changes_that_would_halt_an_open_one_after_its_answer(book):
    run = book.start(order())
    run.pending(timeout=DEADLINE)
    approve(run)
    run.wait()
    assert [replays(run, code) for code in (order(), order(before=None), order(crash=True))] == [True, False, False]


async def refunds(request):
    effects.append("model")
    last = request.messages[-1]
    return ToolCall(request.tools[0].name, {"input": "42"}) if last.role == "user" else str(last.output)


def clerk(name="refund", result="old", nested=False, title="clerk"):
    @tool(replay="unsafe", approve=True, name=name)
    def refund(input: str) -> str:  # noqa: A002 - as a sub-agent takes it
        effects.append(name)
        return result

    agent = Agent(title, model=refunds, tools=[refund])
    return Agent("boss", model=refunds, tools=[sub_agent("ask", "Refunds.", agent)]) if nested else agent


@pytest.mark.parametrize("nested", [False, True])
def test_an_approval_never_passes_to_another_tool(new_book, nested):
    run = waiting(new_book, clerk(nested=nested))
    renamed, fixed = clerk("wire", nested=nested), clerk(result="new", nested=nested)
    assert [replays(run, code) for code in (renamed, fixed)] == [False, True]
    if nested:
        with pytest.raises(ConfigError, match="it is a run of 'clerk'"):
            replays(run, clerk(nested=True, title="teller"))
    with new_book() as new:
        new.register(renamed)
        approve(run)
        wait_until(lambda: run.status == "halted")
    new_book().register(fixed)
    run.resume()
    assert (run.wait(), effects.count("refund"), "wire" in effects) == ("new", 1, False)


def test_a_sub_agent_of_a_workflow_is_checked_in_its_current_turn(new_book):
    def flow(name):
        @tool(replay="unsafe")
        def look() -> None:
            act("look")

        script = [ToolCall("look"), ToolCall("refund", {"input": "42"}), "Done."]
        agent = Agent("clerk", model=ScriptedModel(script), tools=[look, *clerk(name).tools])

        @workflow("order")
        async def delegate(run, text):
            return await run.agent("clerk", agent, text)

        return delegate

    run = waiting(new_book, flow("refund"))
    assert [replays(run, flow(name)) for name in ("refund", "wire")] == [True, False]


def pydantic_clerk(instructions="Be brief.", factor=1):
    def model(messages, info):
        effects.append("model")
        is_paid = getattr(messages[-1].parts[-1], "content", None) == "paid"
        return ModelResponse([TextPart("Done.") if is_paid else ToolCallPart("refund", {"cents": 5})])

    def refund(cents):
        effects.append(cents)
        return "paid"

    refund.__annotations__ = {"cents": Annotated[int, AfterValidator(lambda cents: cents * factor)]}
    tools = [pydantic_ai.Tool(refund, requires_approval=True)]
    return PydanticAgent(pydantic_ai.Agent(FunctionModel(model), name="clerk", instructions=instructions, tools=tools))


def test_an_adapters_approval_never_passes_to_other_arguments(new_book):
    run = waiting(new_book, pydantic_clerk())
    assert replays(run, pydantic_clerk("Be kind."))
    new_book().register(pydantic_clerk("Be kind.", factor=100))
    approve(run)
    with pytest.raises(RunHalted):
        run.wait()
    run.retry()
    wait_until(lambda: [item.input for item in run.book.pending()] == [{"cents": 500}])
    assert effects == ["model", "model"]
    approve(run)
    assert (run.wait(), effects[2:]) == ("Done.", [500, "model"])


@pytest.mark.filterwarnings("ignore:mail.* is not repeated")
def test_a_function_agent_with_new_instructions_asks_the_model_again_and_keeps_its_approval(new_book, provider):
    shop = Shop(provider)

    def support(instructions):
        def loop(prompt):
            return openai_loop(prompt, shop.setup(policy={"approve": ["refund"]}, instructions=instructions))

        return FunctionAgent(loop)

    run = waiting(new_book, support("Be brief."))
    assert replays(run, support("Be kind."))
    assert (shop.effects, provider.replies()) == (["lookup", "mail"], [0, 1])
    new_book().register(support("Be kind."))
    approve(run)
    assert (run.wait(), shop.effects, provider.replies()) == (
        FINAL,
        ["lookup", "mail", "lookup", "refund"],
        [0, 1, 0, 1, 2],
    )


def test_a_dry_run_calls_no_compensation(book):
    def trip(fails):
        @workflow("order")
        async def flow(run, _):
            async with run.saga() as saga:
                await saga.do("book", act, "book", undo=lambda *_: act("undo"))
                await run.ask("ok", "Go?", bool)
                assert not fails

        return flow

    run = book.start(trip(False))
    run.pending(timeout=DEADLINE)
    approve(run)
    run.wait()
    assert (replays(run, trip(True)), effects) == (False, ["book"])


SHOP = """
from agentbook import Agent, ToolCall, tool, workflow

def log(line):
    with open("effects", "a") as file:
        print(line, file=file)

@tool(replay="unsafe", approve=True)
def refund(order: str) -> str:
    log(f"refund {order}")
    return "Refunded."

async def model(request):
    last = request.messages[-1]
    log("model")
    if last.role == "user" and last.content.startswith("order"):
        return ToolCall("refund", {"order": last.content})
    return request.system if last.role == "user" else last.output

desk = Agent("desk", model=model, tools=[refund], instructions="Be brief.")

@workflow()
async def checkout(run, order):
    await run.step("pay", log, f"pay {order}")
    return await run.ask("shipped", "Shipped?", bool)
"""

START = f"""
import sys, agentbook
from shop import checkout, desk
with agentbook.open() as book:
    runs = [book.start(desk, f"order{{n}}", run_id=f"order{{n}}") for n in range(int(sys.argv[1]))]
    runs += [book.start(checkout, n, run_id=f"checkout{{n}}") for n in range(int(sys.argv[2]))]
    chats = [book.start(desk, "Hello.", run_id=f"chat{{n}}", conversation=True) for n in range(int(sys.argv[2]))]
    assert all(run.pending(timeout={DEADLINE}) for run in runs) and all(chat.wait({DEADLINE}) for chat in chats)
"""


CHECK = """
import sys, agentbook, shop
from agentbook.testing import assert_replays
for run in map(agentbook.load, sys.argv[1:]):
    try:
        assert_replays(run, getattr(shop, run.info.type), strict=False)
    except AssertionError:
        print(run.id)
"""


def test_two_deploys_with_real_processes(new_book, settings, tmp_path):
    approvals, chats = times(50), times(20)
    options = {"cwd": tmp_path, "env": environment(settings), "text": True, "stdout": subprocess.PIPE}
    shop, cli = tmp_path / "shop.py", [sys.executable, "-B", "-m", "agentbook"]

    def check():
        open_runs = [info.id for info in book.runs(limit=None) if info.status == "waiting"]
        files = [book.get(run).export(tmp_path / f"{run}.jsonl") for run in open_runs]
        done = subprocess.run([sys.executable, "-B", "-c", CHECK, *files], check=True, **options)
        return len(files), set(done.stdout.split())

    @contextlib.contextmanager
    def worker():
        with subprocess.Popen([*cli, "worker", "shop.py"], **options) as process:
            try:
                yield process.stdout.readline()
            finally:
                process.terminate()

    shop.write_text(SHOP)
    subprocess.run([sys.executable, "-B", "-c", START, str(approvals), str(chats)], check=True, **options)
    book = new_book()
    orders, talks, checkouts = (
        [book.get(f"{kind}{n}") for n in range(count)]
        for kind, count in (("order", approvals), ("chat", chats), ("checkout", chats))
    )
    shop.write_text(second := SHOP.replace("Be brief.", "Be kind.").replace("Refunded.", "Refunded in full."))
    before = (tmp_path / "effects").read_text()
    assert (check(), (tmp_path / "effects").read_text()) == ((approvals + 2 * chats, set()), before)
    with worker():
        for item in (item for item in book.pending() if item.kind == "approval"):
            book.get(item.run).approve(item.subject)
        assert {run.wait() for run in orders} == {"Refunded in full."}
        assert {say(run) for run in talks} == {"Be kind."}
    assert {item.run for item in book.pending()} == {run.id for run in checkouts}

    shop.write_text(second.replace('step("pay"', 'step("charge"'))
    assert check() == (2 * chats, {run.id for run in checkouts})
    with worker():
        for run in checkouts:
            run.answer("shipped", True)
        wait_until(lambda: all(run.status == "halted" for run in checkouts))
    paid = Counter(line for line in (tmp_path / "effects").read_text().splitlines() if line != "model")
    assert (len(paid), set(paid.values())) == (approvals + chats, {1})
