"""Proofs and seals of real runs: what they state, what they keep private, and which changes `check` names."""

import asyncio
import json
import subprocess
import sys
from functools import partial
from itertools import product

import pytest
from support.commands import run_agentbook
from support.deadlines import DEADLINE, NEVER
from support.processes import environment, wait_until

import agentbook
from agentbook import (
    Agent,
    ConfigError,
    Failure,
    InvalidProof,
    JournalError,
    OperationRejected,
    OutcomeUnknown,
    RunHalted,
    SagaAborted,
    ScriptedModel,
    Task,
    ToolCall,
    UsageError,
    tool,
    workflow,
)
from agentbook.book.proofs import keys, seals, statements
from agentbook.book.proofs.tlog import InclusionProof
from agentbook.durable.journal.records import Resolution
from agentbook.durable.runs import storage
from agentbook.jetstream.client.streams import JOURNAL
from agentbook.jetstream.server import embedded

KEY, STRANGER = keys.PrivateKey("shop", bytes(range(32))), keys.PrivateKey("shop", bytes(32))
PUBLIC = str(KEY.public)


@tool(replay="unsafe", approve=True)
def pay(cents: int) -> str:
    """Pay."""
    return "receipt-7"


def screen(person):
    return f"clear-{person}"


@workflow()
async def onboard(run, customer):
    await run.parallel(*(Task(f"check-{name}", screen, name, replay="safe") for name in ("ada", "bob", "eve")))
    await run.step("register", screen, person=customer)
    await run.ask("accept", "Accept?", str)
    clerk = Agent("clerk", model=ScriptedModel([ToolCall("pay", {"cents": 590}), "It is paid."]), tools=[pay])
    await run.agent("billing", clerk, "Pay the fee.")
    return "onboarded"


@workflow()
async def short(run, count):
    for number in range(count):
        await run.step(f"step-{number}", screen, number)


@pytest.fixture(autouse=True)
def patient_checks(monkeypatch):
    """Make a check wait for the engine to end and seal a run, however slow the machine is."""
    monkeypatch.setattr("agentbook.book.proofs.seals._SETTLE_SECONDS", NEVER)


def onboarded(book):
    run = book.start(onboard, "zoe", run_id="kyc")
    run.pending(DEADLINE)
    run.answer("accept", "gladly", by="grace", reason="known to us")
    run.approve(run.pending(DEADLINE)[0].subject, by="linus")
    run.wait(DEADLINE)
    return run


def finished(book, count=3, run_id="short"):
    run = book.start(short, count, run_id=run_id)
    run.wait(DEADLINE)
    return run


@pytest.fixture
def tampered(settings):
    """A book without the audit at the end of the test."""
    with agentbook.open(settings=settings) as book:
        yield book


@pytest.mark.rule("proofs-cannot-be-forged")
def test_each_kind_of_call_is_proved_and_stays_verifiable_after_a_purge(book):
    run = onboarded(book)
    proofs = [*map(run.prove, run.calls()), run.prove()]
    child = book.get(run.calls().find("billing").child)
    assert [child.prove().statement.name, child.prove(0).statement.kind] == ["billing", "model"]
    assert run.prove(child.calls()[0]).data == child.prove(0).data
    assert run.check(key=book.key())
    book.purge(run.id)
    found = [agentbook.verify(proof.data, book.key()).statement for proof in proofs]
    assert [each.kind for each in found] == [
        *["step"] * 4,
        "question",
        "step",
        "model",
        "approval",
        "tool",
        "model",
        "end",
    ]
    question, approval, tool_call, end = (found[index] for index in (4, 7, 8, 10))
    assert (question.input, question.output, question.by, question.reason) == (
        "Accept?",
        "gladly",
        "grace",
        "known to us",
    )
    assert (approval.status, approval.by, approval.key) == ("approved", "linus", tool_call.key)
    assert (tool_call.run, tool_call.input, tool_call.output) == (child.id, {"cents": 590}, "receipt-7")
    assert (end.run, end.status, end.input, end.output) == ("kyc", "completed", "zoe", "onboarded")
    (origin,) = {proof.origin for proof in proofs}
    assert origin.split("/")[1:] == ["kyc"]
    with pytest.raises(OperationRejected):
        run.prove()


@pytest.mark.rule("proofs-disclose-one-call")
def test_a_proof_discloses_no_other_call_and_each_leaf_has_its_own_salt(book):
    run = onboarded(book)
    values = {"check-ada": "clear-ada", "check-bob": "clear-bob", "register": "clear-zoe", "accept": "gladly"}
    values |= {"pay": "receipt-7", None: "onboarded"}
    proofs = {call: run.prove(call) for call in values}
    for call, proof in proofs.items():
        disclosed = proof.data + InclusionProof.decode(proof.data).leaf
        assert [value for value in values.values() if value.encode() in disclosed] == [values[call]]
    assert len({proof.statement.salt for proof in proofs.values()}) == len(values)


@pytest.mark.rule("proofs-cannot-be-forged")
def test_the_arguments_of_a_step_are_verified_against_its_digest(book):
    run = onboarded(book)
    check, register = (
        partial(agentbook.verify, run.prove(name).data, book.key()) for name in ("check-ada", "register")
    )
    assert check(arguments=["ada"])
    assert register(arguments={"kwargs": {"person": "zoe"}})
    for wrong in (["bob"], []):
        with pytest.raises(InvalidProof) as raised:
            check(arguments=wrong)
        assert raised.value.reason == "wrong_arguments"


@pytest.mark.rule("proofs-disclose-one-call")
def test_an_approval_does_not_quote_the_call_that_it_may_repeat(book):
    @tool(replay="unsafe")
    def wire(to: str) -> str:
        """Wire money."""
        raise OutcomeUnknown("no answer")

    model = ScriptedModel([ToolCall("wire", {"to": "first-payee"}), ToolCall("wire", {"to": "second"}), "Done."])
    run = book.start(Agent("payer", model=model, tools=[wire]), "Pay.")
    (approval,) = run.pending(DEADLINE)
    assert "first-payee" in approval.prompt
    run.deny(approval.subject)
    run.wait()
    proof = run.prove(next(call for call in run.calls() if call.kind == "question"))
    assert proof.statement.status == "denied"
    assert b"first-payee" not in InclusionProof.decode(proof.data).leaf
    assert run.prove(1).statement.status == "unknown"


def test_a_proof_says_that_an_outcome_was_resolved_or_compensated(book):
    def lost():
        raise OutcomeUnknown("no answer")

    @workflow()
    async def trip(run, _):
        await run.step("pay", lost)
        async with run.saga() as saga:
            await saga.do("hotel", screen, "inn", undo=lambda *_: None)
            raise Failure("no flight")

    run = book.start(trip)
    with pytest.raises(RunHalted) as halted:
        run.wait()
    run.resolve(halted.value.halt.subject, value="paid", by="grace")
    with pytest.raises(SagaAborted):
        run.wait()
    paid, hotel, end = (run.prove(call).statement for call in ("pay", "hotel", None))
    assert (paid.output, paid.resolved_by, paid.compensated, hotel.compensated) == ("paid", "grace", False, True)
    assert (end.status, "no flight" in end.error) == (run.status, True)


def test_a_large_value_is_in_its_proof_and_a_huge_one_is_a_digest(book, monkeypatch):
    @workflow()
    async def scan(run, _):
        await run.step("large", lambda: "x" * 300_000)
        return await run.step("huge", lambda: "y" * 600_000)

    monkeypatch.setattr(statements, "MAX_BYTES", 1_000_000)
    run = book.start(scan)
    run.wait()
    assert run.prove("large").statement.output == "x" * 300_000
    for huge in (run.prove("huge").statement, run.prove().statement):
        assert (huge.output, huge.output_sha256) == (None, agentbook.base.codec.digest("y" * 600_000))


def test_an_open_run_is_sealed_again_under_another_origin_when_it_has_continued(book):
    run = book.start(onboard, "zoe")
    run.pending(DEADLINE)
    early = run.prove("accept")
    assert (early.statement.status, early.statement.run_status) == ("open", "waiting")
    assert run.prove("accept").data == early.data
    with pytest.raises(UsageError):
        run.prove()
    run.answer("accept", "yes")
    run.pending(DEADLINE)
    assert run.check()
    late = run.prove("accept")
    assert (late.statement.output, late.origin != early.origin) == ("yes", True)
    assert agentbook.verify(early.data, book.key())


def test_the_end_of_a_cell_is_proved_right_after_it_completes(book):
    async def cell():
        async with book.run("cell") as run:
            await run.complete(await run.step("check", screen, "ada"))

    asyncio.run(cell())
    assert book.get("cell").prove().statement.output == "clear-ada"


def is_sealed(run):
    return bool(run.check(key=PUBLIC))


def test_a_run_is_sealed_as_it_ends_only_if_the_process_has_a_key(new_book, monkeypatch):
    with new_book() as book:
        assert finished(book, run_id="without").check().seal is None
    monkeypatch.setenv(keys.VARIABLE, KEY.encode())
    with new_book() as book:
        finished(book, run_id="with")  # and the book is closed at once
        assert KEY.encode()[-44:] not in book.core.redactor.text(KEY.encode())
    monkeypatch.delenv(keys.VARIABLE)
    with new_book() as book:
        assert is_sealed(book.get("with"))
        assert book.get("with").prove("step-1").key == PUBLIC  # a sealed run is proved without the signing key
        assert keys.Keyring.load(book.settings).signer is None
    monkeypatch.setenv(keys.VARIABLE, KEY.encode())
    cancelled = new_book().start(onboard, "zoe")
    cancelled.pending(DEADLINE)
    cancelled.cancel("changed our mind")
    wait_until(lambda: is_sealed(cancelled))
    assert cancelled.prove().statement.status == "cancelled"


def test_an_invalid_key_does_not_stall_the_engine(tampered, monkeypatch, caplog):
    monkeypatch.setenv(keys.VARIABLE, "PRIVATE+KEY+hunter2")
    finished(tampered)
    wait_until(lambda: sum(record.name == seals.log.name for record in caplog.records) == 2)
    assert "hunter2" not in caplog.text
    assert tampered.core.engine.error is None


def rewrite(run, change):
    """Store a changed copy of a run's journal, as somebody with access to the server could."""
    connection, subject = (
        run.book.core.connection,
        run.book.core.connection.names.journal(run.id, run.journal()[0].step),
    )
    records = [record.encode() for record in run.journal()]
    change(records)

    async def store():
        await connection.purge(JOURNAL, subject)
        for data in records:
            await connection.publish(subject, data)

    run.book.core.service.call(store)


def seal_violations(run):
    return [violation for violation in run.check().violations if violation.rule == seals.RULE]


def resolve_a_known_call(records):
    envelope = {name: json.loads(records[-1])[name] for name in ("run", "step", "iteration", "attempt", "at")}
    records.append(Resolution(of=1, outcome="did_not_happen", by="eve").encode_with(envelope | {"claim": "x", "n": 0}))


def edit(records):
    records[4] = records[4].replace(b"clear-1", b"match-1")


@pytest.mark.rule("a-seal-reveals-changes")
@pytest.mark.parametrize(
    ("change", "word", "index"),
    [
        (edit, "edited", 4),
        (lambda records: records.insert(3, records[2].replace(b"step-0", b"step-9")), "inserted", 3),
        (lambda records: records.append(records[2]), "inserted", -1),
        (resolve_a_known_call, "inserted", -1),
        (lambda records: records.insert(1, records.pop(4)), "moved", 1),
        (lambda records: records.pop(3), "removed", 3),
        (lambda records: records.pop(), "removed", -1),
        (lambda records: None, "renumbered", 0),
    ],
)
def test_check_names_the_record_that_was_changed_and_prove_refuses(tampered, change, word, index):
    run = finished(tampered)
    run.prove()
    before = run.journal()
    rewrite(run, change)
    (violation,) = seal_violations(run)
    assert (violation.seq, word in violation.text) == (
        (before if word == "removed" else run.journal())[index].seq,
        True,
    )
    with pytest.raises(JournalError):
        run.prove("step-0")


def test_check_names_a_changed_record_of_a_sub_agent_and_a_changed_input(tampered):
    run = onboarded(tampered)
    run.prove()
    current = tampered.core.call(storage.require, run.id)
    tampered.core.call(storage.save, current.snapshot.model_copy(update={"input": "eve"}), current.seq)
    child = tampered.get(run.calls().find("billing").child)
    removed = child.journal()[1]
    rewrite(child, lambda records: records.pop(1))
    assert [violation.seq for violation in seal_violations(run)] == [0, removed.seq]


def test_no_change_to_the_sealed_part_of_an_open_journal_passes_for_growth():
    sealed = [seals.SealEntry("r", 0, "step.value", digest) for digest in "abc"]
    for length in range(6):
        for digests in map("".join, product("abcx", repeat=length)):
            stored = [seals.SealEntry("r", 0, "step.value", digest) for digest in digests]
            assert bool([*seals._changes(sealed, stored, may_grow=True)]) != digests.startswith("abc"), digests


def test_a_seal_that_was_edited_replaced_or_removed_is_reported(tampered, monkeypatch):
    monkeypatch.setenv(keys.VARIABLE, KEY.encode())
    run, blobs, call = finished(tampered), tampered.core.connection.blobs, tampered.core.service.call
    other = finished(tampered, run_id="other")
    assert is_sealed(run)
    assert is_sealed(other)
    with pytest.raises(ConfigError):
        run.check(key="")  # an unset variable must not turn the requirement off
    data = call(blobs.get, "short/seal")
    seal = json.loads(data)
    resigned = {"note": STRANGER.sign(seal["note"].partition("\n\n")[0] + "\n"), "key": str(STRANGER.public)}
    edits = [resigned, {"key": resigned["key"]}, {"entries": seal["entries"][:-1]}, {"statements": []}, {"note": "?"}]
    for forged in [b"", b"{}", call(blobs.get, "other/seal"), *(json.dumps(seal | each).encode() for each in edits)]:
        call(blobs.put, "short/seal", forged)
        assert seal_violations(run), forged
        with pytest.raises(JournalError):
            run.prove()
    call(blobs.remove, "short/seal")
    monkeypatch.setattr("agentbook.book.proofs.seals._SETTLE_SECONDS", 0)
    assert not is_sealed(run)


def test_a_restored_book_keeps_the_seals_of_ended_runs(tmp_path, settings, book):
    ended, waiting = finished(book), book.start(onboard, "zoe")
    waiting.pending(DEADLINE)
    proof, key = ended.prove(), book.key()
    waiting.prove("register")
    command(settings, "server", "backup", tmp_path / "book.zip")
    copy = settings.replace(dir=tmp_path / "copy")
    command(copy, "server", "restore", tmp_path / "book.zip")
    with agentbook.open(settings=copy) as restored:
        assert restored.get(ended.id).check(key=key)
        assert restored.get(ended.id).prove().data == proof.data
        assert restored.get(waiting.id).check().seal is None
    embedded.down(copy, force=True)


def command(settings, *arguments, code=0, prelude=""):
    if prelude:
        program = [sys.executable, "-c", f"{prelude}\nfrom agentbook.cli import main; main()", *map(str, arguments)]
        done = subprocess.run(program, env=environment(settings), capture_output=True, text=True)
    else:
        done = run_agentbook(*arguments, env=environment(settings))
    assert (done.returncode, "Traceback" in done.stderr) == (code, False), done.stdout + done.stderr
    return done.stdout


OFFLINE = """
import os, sys
sys.addaudithook(lambda event, _: event in ("socket.__new__", "subprocess.Popen", "os.fork") and os._exit(9))
"""


def test_the_command_line_proves_and_verifies_offline_with_three_exit_codes(book, settings, tmp_path):
    run, file = finished(book), tmp_path / "proof"
    key = command(settings, "proof", "key", "--name", "example.com/shop").strip()
    command(settings, "proof", "create", run.id, run.calls()[1].position, "-o", file)
    command(settings, "journal", "check", run.id, "--key", PUBLIC, code=1)
    book.purge(run.id)
    verify = partial(command, settings.replace(dir=tmp_path / "none"), "proof", "verify", prelude=OFFLINE)
    printed = verify(file, "--key", PUBLIC, "--key", key, "--arguments", "[1]", "--json")
    assert json.loads(printed)["statement"]["output"] == "clear-1"
    assert json.loads(verify(file, "--key", PUBLIC, "--json", code=1))["valid"] is False
    assert verify(file, "--key", key, "--arguments", "null", code=2) == ""
    file.write_bytes(file.read_bytes()[:-9])
    assert verify(file, "--key", key, code=2) == ""
    assert not (tmp_path / "none").exists()
