"""An error that may have followed the effect: what the code receives, what replays do, and how the user settles it.

`tests/live/contract/test_errors_and_effects.py` crosses the kinds of error with the routes. The `book` fixture audits
each journal, so every test here also shows that `run.check()` stays sound.
"""

import asyncio
import importlib
import sqlite3
import sys
import threading
from contextlib import closing, suppress

import pytest
from support.deadlines import DEADLINE
from support.planned_agents import planned_agent, planned_pydantic_agent
from support.processes import wait_until

from agentbook import (
    Agent,
    AgentbookWarning,
    NotStarted,
    ResumeHalt,
    RetryPolicy,
    RunHalted,
    SagaAborted,
    ScriptedModel,
    StepMismatch,
    ToolCall,
    ToolError,
    did_not_happen,
    happened,
    journaled,
    journaled_tools,
    tool,
    workflow,
)
from agentbook.durable.journal import fold_cache
from agentbook.durable.journal.fold import Fold
from agentbook.durable.journal.records import TERMINAL

pytestmark = pytest.mark.rule("an-error-repeats-no-effect")

RETRY = RetryPolicy(max_attempts=3, delay=0.01)


class Bank:
    """Lists every call. The first `slips` payments end in a typo."""

    def __init__(self):
        self.calls = []
        self.slips = 1

    def pay(self, text: str = "pay") -> str:
        """Pay."""
        self.calls.append(text)
        self.slips -= 1
        return {"id": "receipt"}["Id" if self.slips >= 0 else "id"]

    def insert(self, text: str) -> str:
        """Insert a name, unless it is ada's."""
        self.calls.append(text)
        with closing(sqlite3.connect(":memory:")) as database:
            database.execute("create table users(name check (name != 'ada'))")
            database.execute("insert into users values (?)", [text])
        return "inserted"

    def do(self, text):
        self.calls.append(text)
        return text


@pytest.fixture
def bank():
    return Bank()


@pytest.fixture(autouse=True)
def memos_equal_their_journals(book):
    """Check that a memo, written after any record of the test's runs, loses no doubt and no resolution."""
    yield
    for info in book.runs():
        records = book.get(info.id).journal()
        whole = folded(Fold(), records)
        for end, last in enumerate(records, 1):
            memo = fold_cache.Memo(last.seq, last.claim, last.n, folded(Fold(), records[:end]))
            restored = fold_cache.build(fold_cache.parse(memo.encode())).fold
            assert folded(restored, records[end:]).facts == whole.facts
            assert restored.unknown_calls == whole.unknown_calls


def folded(fold, records):
    for record in records:
        fold.add(record, len(record.encode()))
    return fold


def start(book, code, **options):
    return book.start(workflow(code.__name__, **options)(code))


def halt_of(run):
    with pytest.raises(RunHalted) as halted:
        run.wait()
    return " ".join(str(halted.value).split())


def pending_in(run):
    """Return what is pending once a run has ended or needs the user."""
    wait_until(lambda: run.status in (*TERMINAL, "halted") or run.pending(0))
    return run.pending(0)


def in_block(book, code):
    async def cell():
        async with book.run("order") as run:
            return await code(run)

    return asyncio.run(cell())


# An error that the code catches.


def test_a_caught_error_is_not_pending(book, bank):
    async def checkout(run, _):
        with suppress(KeyError):
            await run.step("pay", bank.pay)
        return "done"

    assert (start(book, checkout).wait(), list(book.pending())) == ("done", [])


@pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")
def test_a_retry_policy_replays_a_caught_error(book, bank):
    outages = [ConnectionError("down")]

    async def checkout(run, _):
        try:
            result = await run.step("pay", bank.pay)
        except KeyError as error:
            result = repr(error)
        if outages:
            raise outages.pop()
        return result

    assert (start(book, checkout, retry=RETRY).wait(), bank.calls) == ("KeyError('Id')", ["pay"])


@pytest.mark.parametrize(
    ("settle", "result", "calls"),
    [
        pytest.param(lambda run: run.retry("pay"), "receipt", 2, id="retry"),
        pytest.param(lambda run: run.resolve("pay", did_not_happen=True), "receipt", 2, id="did_not_happen"),
        pytest.param(lambda run: run.resolve("pay", value="found"), "found", 1, id="value"),
    ],
)
def test_a_block_replays_a_caught_error_with_a_warning_until_it_is_settled(book, bank, settle, result, calls):
    async def checkout(run):
        with suppress(KeyError):
            return await run.step("pay", bank.pay)

    assert in_block(book, checkout) is None
    with pytest.warns(AgentbookWarning, match="pay"):
        assert in_block(book, checkout) is None
    settle(book.get("order"))
    assert (in_block(book, checkout), len(bank.calls)) == (result, calls)


@pytest.mark.parametrize(("name", "text"), [("pay", "30"), ("charge", "60")])
def test_an_edited_block_does_not_replace_a_step_in_doubt(book, bank, name, text):
    async def checkout(run, name, text):
        with suppress(KeyError):
            await run.step(name, bank.pay, text)

    in_block(book, lambda run: checkout(run, "pay", "60"))
    with pytest.raises(StepMismatch):
        in_block(book, lambda run: checkout(run, name, text))
    assert bank.calls == ["60"]


@pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")
@pytest.mark.parametrize("finding", [{"value": "found"}, {"did_not_happen": True}], ids=str)
def test_a_resolution_does_not_replace_an_error_that_the_code_has_acted_on(book, bank, finding):
    async def checkout(run):
        try:
            return await run.step("pay", bank.pay)
        except KeyError:
            return await run.step("invoice", bank.do, "invoice")

    in_block(book, checkout)
    book.get("order").resolve("pay", **finding)
    assert (in_block(book, checkout), bank.calls) == ("invoice", ["pay", "invoice"])


# An error that leaves the code.


@pytest.mark.parametrize("retry", [None, RETRY, RetryPolicy(max_attempts=1)], ids=["none", "first", "last"])
def test_an_error_that_leaves_the_code_halts_in_any_attempt(book, bank, retry):
    async def checkout(run, _):
        return await run.step("pay", bank.pay)

    run = start(book, checkout, retry=retry)
    assert "failed_on=KeyError" in halt_of(run)
    assert [item.kind for item in run.pending()] == ["halt"]
    assert run.check()
    run.resolve("pay", value="found")
    assert (run.wait(), bank.calls) == ("found", ["pay"])


def test_each_error_of_a_group_is_resolved_separately(book, bank):
    bank.slips = 2

    async def checkout(run, _):
        steps = (run.step(name, bank.pay, name) for name in ("rent", "tax"))
        results = await asyncio.gather(*steps, return_exceptions=True)
        errors = [result for result in results if isinstance(result, Exception)]
        if errors:
            raise ExceptionGroup("unpaid", errors)
        return results

    run = start(book, checkout, retry=RETRY)
    assert sorted(item.name for item in pending_in(run)) == ["rent", "tax"]
    run.resolve("rent", value="found")
    run.resolve("tax", did_not_happen=True)
    assert (run.wait(), sorted(bank.calls)) == (["found", "receipt"], ["rent", "tax", "tax"])


@pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")
def test_an_error_that_the_code_replaces_is_not_retried(book, bank):
    async def checkout(run, _):
        with suppress(KeyError):
            return await run.step("pay", bank.pay)
        raise RuntimeError("the payment has failed")

    run = start(book, checkout, retry=RETRY)
    pending_in(run)
    assert bank.calls == ["pay"]


@pytest.mark.parametrize(
    ("finding", "result", "calls"), [(happened("found"), "found", 1), (did_not_happen, "receipt", 2)]
)
def test_the_next_attempt_asks_a_steps_reconciler(book, bank, finding, result, calls):
    async def checkout(run, _):
        return await run.step("pay", bank.pay, reconcile=lambda *_: finding)

    assert (start(book, checkout, retry=RETRY).wait(), len(bank.calls)) == (result, calls)


def test_a_block_raises_the_error_with_a_note_and_then_halts(book, bank):
    async def checkout(run):
        return await run.step("pay", bank.pay)

    with pytest.raises(KeyError, match="may have taken effect before this error"):
        in_block(book, checkout)
    with pytest.raises(ResumeHalt):
        in_block(book, checkout)
    book.get("order").resolve("pay", value="found")
    assert (in_block(book, checkout), bank.calls) == ("found", ["pay"])


@pytest.mark.parametrize(
    ("finding", "result", "calls"), [({"value": "found"}, "found", 1), ({"did_not_happen": True}, "receipt", 2)]
)
def test_an_event_is_not_handled_again_until_it_is_resolved(book, bank, finding, result, calls):
    def deliver():
        return asyncio.run(book.once("event-7", bank.pay))

    with pytest.raises(KeyError, match="may have taken effect before this error"):
        deliver()
    with pytest.raises(ResumeHalt):
        deliver()
    [item] = book.pending()
    book.get(item.run).resolve(item.subject, **finding)
    assert (deliver(), len(bank.calls)) == (result, calls)


def resolve_and_retry(run):
    run.resolve("pay", did_not_happen=True)
    [item] = run.pending()
    assert "is resolved as not having happened" in item.text
    run.retry(item.in_doubt.id)


@pytest.mark.parametrize(
    ("settle", "result", "calls"),
    [
        pytest.param(lambda run: run.retry("pay"), "receipt", ["pay", "alert", "pay", "ship"], id="retry"),
        pytest.param(lambda run: run.resolve("pay", value="found"), "found", ["pay", "alert", "ship"], id="value"),
        pytest.param(resolve_and_retry, "receipt", ["pay", "alert", "pay", "ship"], id="did_not_happen"),
    ],
)
def test_the_user_can_give_either_answer_after_an_alert_has_pinned_the_error(book, bank, settle, result, calls):
    async def checkout(run, _):
        try:
            receipt = await run.step("pay", bank.pay)
        except KeyError:
            await run.step("alert", bank.do, "alert")
            raise
        await run.step("ship", bank.do, "ship")
        return receipt

    run = start(book, checkout, retry=RETRY)
    assert "retry('pay') if it did not happen" in halt_of(run)
    settle(run)
    assert (run.wait(), bank.calls) == (result, calls)


@pytest.mark.parametrize("settle", [lambda run: run.retry("pay"), lambda run: run.resolve("pay", value="found")])
def test_a_step_in_finally_is_not_repeated_after_either_answer(book, bank, settle):
    async def checkout(run, _):
        try:
            return await run.step("pay", bank.pay)
        finally:
            await run.step("mail", bank.do, "mail")

    run = start(book, checkout)
    halt_of(run)
    settle(run)
    run.wait()
    assert bank.calls.count("mail") == 1


def test_a_saga_rolls_back_and_names_the_step_in_doubt(book, bank):
    async def trip(run, _):
        async with run.saga() as saga:
            await saga.do("flight", bank.do, "flight", undo=lambda: bank.do("undo flight"))
            await saga.do("pay", bank.pay, undo=lambda: bank.do("undo pay"))

    with pytest.raises(SagaAborted) as aborted:
        start(book, trip, retry=RETRY).wait()
    assert (list(aborted.value.unknown), bank.calls) == (["pay"], ["flight", "pay", "undo flight"])


def test_a_loop_of_sagas_does_not_pay_again(book, bank):
    async def trip(run, _):
        for number in range(3):
            with suppress(SagaAborted):
                async with run.saga(f"try-{number}") as saga:
                    await saga.do("pay", bank.pay, undo=lambda: bank.do("undo pay"))

    assert ([item.kind for item in pending_in(start(book, trip))], bank.calls) == (["halt"], ["pay"])


def test_a_retry_policy_retries_not_started(book):
    errors = [NotStarted("no terminal is free")]

    def pay():
        if errors:
            raise errors.pop()
        return "receipt"

    async def checkout(run, _):
        return await run.step("pay", pay)

    assert start(book, checkout, retry=RETRY).wait() == "receipt"


def test_arguments_that_do_not_fit_are_a_known_failure(book, bank):
    with pytest.raises(TypeError):
        in_block(book, lambda run: run.step("mail", bank.do, txt="mail"))
    assert in_block(book, lambda run: run.step("mail", bank.do, text="mail")) == "mail"


# Effect keys.


def nightly_import(bank):
    async def nightly(run, _):
        try:
            return await run.step("insert", bank.insert, "ada", once="user:{text}")
        except sqlite3.IntegrityError:
            return "exists"

    return workflow()(nightly)


def test_one_resolution_ends_the_halts_of_a_nightly_run(book, bank):
    nightly = nightly_import(bank)
    assert book.start(nightly).wait() == "exists"
    assert [item.kind for item in book.pending()] == ["unknown"]

    second = book.start(nightly)
    assert "failed_on=" in halt_of(second)
    second.resolve("insert", did_not_happen=True)

    assert [second.wait(), book.start(nightly).wait(), book.start(nightly).wait()] == ["exists"] * 3
    assert (len(bank.calls), list(book.pending())) == (4, [])


def test_another_error_under_a_resolved_key_is_in_doubt_again(book, bank):
    nightly = nightly_import(bank)
    first = book.start(nightly)
    first.wait()
    first.resolve("insert", did_not_happen=True)

    def insert(text: str) -> str:
        return Bank().pay(text)

    bank.insert = insert
    assert "KeyError" in halt_of(book.start(nightly))
    assert "was not executed" in halt_of(book.start(nightly))


def test_a_fallback_with_the_same_key_does_not_run(book, bank):
    async def checkout(run, _):
        try:
            return await run.step("card", bank.pay, "card", once="order-7")
        except KeyError:
            return await run.step("invoice", bank.do, "invoice", once="order-7")

    run = start(book, checkout)
    [item] = [item for item in pending_in(run) if item.kind == "halt"]
    assert bank.calls == ["card"]
    run.resolve(item.subject, did_not_happen=True)
    assert (run.wait(), bank.calls) == ("invoice", ["card", "invoice"])


# Tools.


def clerk(function, *texts, **options):
    script = [ToolCall(function.__name__, {"text": text}) for text in texts]
    return Agent("clerk", model=ScriptedModel([*script, "Done."]), tools=[tool(replay="unsafe", **options)(function)])


@pytest.mark.parametrize(("function", "error"), [("pay", "KeyError"), ("insert", "IntegrityError")])
def test_other_arguments_need_an_approval_until_one_is_approved(book, bank, function, error):
    run = book.start(clerk(getattr(bank, function), "ada", "Ada", "bob"), "Pay.")
    assert [item.kind for item in pending_in(run)] == ["approval"]
    [item] = pending_in(run)
    assert ([reason.kind for reason in item.reasons], bank.calls) == (["doubtful_call"], ["ada"])
    assert error in item.reasons[0].text
    run.approve(item.subject)
    assert (pending_in(run), bank.calls) == ([], ["ada", "Ada", "bob"])


@pytest.mark.parametrize("planned", [planned_agent, planned_pydantic_agent])
def test_a_model_may_correct_but_not_repeat_a_rejected_argument(book, bank, planned):
    def pay(text: str) -> str:
        cents = int(text)
        return bank.do(cents)

    run = book.start(planned("mail seven", "mail 7", "mail seven", mail=pay), "Pay.")
    if [item.kind for item in pending_in(run)] == ["error"]:  # the error has left Pydantic AI's run
        run.resume()
    assert ([item.kind for item in pending_in(run)], bank.calls) == (["approval"], [7])


def test_the_user_decides_about_each_of_two_parallel_calls(book, bank):
    bank.slips = 2
    both_started = threading.Barrier(2)

    def pay(text: str) -> str:
        if len(bank.calls) < 2:
            both_started.wait(DEADLINE)
        return bank.pay(text)

    run = book.start(planned_pydantic_agent("mail rent + mail tax", mail=pay), "Pay.")
    for _ in range(2):
        halt_of(run)
        [item] = run.pending()
        run.retry(item.in_doubt.id)
    assert (run.wait(), sorted(bank.calls)) == ("receipt; receipt", ["rent", "rent", "tax", "tax"])


def test_resuming_all_runs_does_not_decide_about_a_call_in_doubt(book, bank):
    halt_of(book.start(planned_pydantic_agent("mail rent", mail=bank.pay), "Pay."))
    report = book.resume_all()
    assert (len(report.resumed), len(report.skipped)) == (0, 1)


def test_a_tools_doubt_is_not_pending_while_it_blocks_nothing(book, bank):
    assert (book.start(clerk(bank.pay, "rent"), "Pay.").wait(), list(book.pending())) == ("Done.", [])


def test_a_tool_that_halts_on_unknown_outcomes_halts_on_a_doubt(book, bank):
    run = book.start(clerk(bank.pay, "rent", on_unknown="halt"), "Pay.")
    assert "failed_on=KeyError" in halt_of(run)


def test_a_tools_reconciler_is_asked_at_once(book, bank):
    run = book.start(clerk(bank.pay, "rent", reconcile=lambda *_: happened("found")), "Pay.")
    run.wait()
    assert [call.output for call in run.calls() if call.name == "pay"] == ["found"]


def test_a_tools_reconciler_cannot_say_at_once_that_nothing_has_happened(book, bank):
    run = book.start(clerk(bank.pay, "rent", "rent", reconcile=lambda *_: did_not_happen), "Pay.")
    assert ([item.kind for item in pending_in(run)], bank.calls) == (["approval"], ["rent"])


@pytest.mark.parametrize("planned", [planned_agent, planned_pydantic_agent])
def test_a_fork_copies_the_doubt(book, bank, planned):
    def finished(run):
        if [item.kind for item in pending_in(run)] == ["error"]:  # the error has left Pydantic AI's run
            run.resume()
        return pending_in(run)

    original = book.start(planned("mail rent", mail=bank.pay), "Pay.")
    finished(original)
    fork = original.fork(code=planned("mail rent", "mail rent", mail=bank.pay), live=["mail"])
    assert ([item.kind for item in finished(fork)], bank.calls) == (["approval"], ["rent"])


@pytest.mark.filterwarnings("ignore:Fork .* made no new call")
def test_a_fork_replays_a_caught_error(book, bank):
    async def checkout(run, _):
        with suppress(KeyError):
            return await run.step("pay", bank.pay)

    original = start(book, checkout)
    original.wait()
    assert (original.fork(live=["pay"]).wait(), bank.calls) == (None, ["pay"])


def test_a_try_copies_the_doubt(book, bank):
    book.start(planned_agent("mail rent", mail=bank.pay), "Pay.", cell="order").wait()
    second = book.start(planned_agent("mail rent", "mail rent", mail=bank.pay), "Pay.", cell="order")
    [item] = pending_in(second)
    assert ([reason.kind for reason in item.reasons], bank.calls) == (["doubtful_call"], ["rent"])


@pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")
def test_a_rerun_block_does_not_repeat_the_direct_call_of_a_wrapped_tool(book, bank):
    [pay] = journaled_tools([bank.pay])

    def cell():
        with journaled("order", book=book):
            return pay("rent")

    with pytest.raises(KeyError):
        cell()
    with pytest.raises(ToolError, match="may have taken effect"):
        cell()
    assert bank.calls == ["rent"]
    run = book.get("order")
    [step] = [record.name for record in run.journal() if record.kind == "step.error"]
    run.retry(step)
    assert cell() == "receipt"


# The user's own code.

PACKAGE = {
    "__init__": "",
    "rules": "def check():\n    raise ValueError('declined')\n",
    "payments": (
        "from . import rules\n"
        "calls = []\n"
        "def mail(text: str) -> str:\n"
        "    calls.append(text)\n"
        "    return 'receipt' if len(calls) > 1 else rules.check()\n"
    ),
    "flows": (
        "from . import payments\nasync def checkout(run, _):\n    return await run.step('pay', payments.mail, 'rent')\n"
    ),
}


@pytest.fixture(params=["checkout", "lib/python3/site-packages"])
def own_shop(request, tmp_path, monkeypatch):
    """A package whose function fails once, by a `raise` in another of its modules."""
    folder = tmp_path / request.param / "own_shop"
    folder.mkdir(parents=True)
    for module, source in PACKAGE.items():
        (folder / f"{module}.py").write_text(source)
    monkeypatch.syspath_prepend(folder.parent)
    importlib.import_module("own_shop.flows")
    yield sys.modules["own_shop"]
    for module in [name for name in sys.modules if name.partition(".")[0] == "own_shop"]:
        del sys.modules[module]


def test_a_raise_in_the_workflows_package_is_retried_wherever_that_is_installed(book, own_shop):
    assert start(book, own_shop.flows.checkout, retry=RETRY).wait() == "receipt"


def test_a_raise_in_another_package_than_the_workflows_is_in_doubt(book, own_shop):
    async def checkout(run, _):
        return await run.step("pay", own_shop.payments.mail, "rent")

    assert "failed_on=ValueError" in halt_of(start(book, checkout, retry=RETRY))


@pytest.mark.parametrize("planned", [planned_agent, planned_pydantic_agent])
def test_a_raise_in_a_tools_package_lets_the_model_call_again(book, own_shop, planned):
    run = book.start(planned("mail rent", "mail rent", mail=own_shop.payments.mail), "Pay.")
    if [item.kind for item in pending_in(run)] == ["error"]:  # the error has left Pydantic AI's run
        run.resume()
    assert (pending_in(run), own_shop.payments.calls) == ([], ["rent", "rent"])


def test_a_step_in_doubt_stays_pending_after_its_saga_has_rolled_back(book, bank):
    @workflow()
    async def trip(run, _):
        async with run.saga() as saga:
            await saga.do("pay", bank.pay, undo=lambda: bank.do("undo pay"))

    run = book.start(trip)
    with pytest.raises(SagaAborted):
        run.wait()
    assert "may have taken effect" in run.chat._repr_mimebundle_()["text/html"]
    assert "may have taken effect" in str(run.timeline)
    (item,) = book.pending()
    run.resolve(item.subject, did_not_happen=True)
    assert list(book.pending()) == []
