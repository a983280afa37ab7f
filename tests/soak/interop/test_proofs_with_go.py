"""The long checks of proofs: against Go's implementation, every changed byte, and speed.

Run with `make soak NAME=interop`.
"""

import os
import random
import subprocess
import time
from contextlib import suppress

import pytest
from support.deadlines import DEADLINE

import agentbook
from agentbook import Agent, Failure, InvalidProof, RunFailed, ScriptedModel, Task, ToolCall, tool, workflow
from agentbook.book.proofs.tlog import InclusionProof

RUNS = int(os.environ.get("RUNS") or 100)
SEED = int(os.environ.get("SEED") or random.randrange(10**6))
VALUES = [None, True, 0, -1.5, 2**70, "", "größer 🚀\n\n— \x1b", {"$type": 1, "b": [{}]}, b"\xff", (1, 2), {3: 4}]


def go(*arguments, stdin=b""):
    command = [os.environ["INTEROP"], *map(str, arguments)]
    return subprocess.run(command, input=stdin, stdout=subprocess.PIPE, check=True).stdout.decode().splitlines()


async def value(seed):
    return "x" * 300_000 if seed % 97 == 0 else VALUES[seed % len(VALUES)]


async def broken():
    raise ValueError("broken")


@tool(replay="unsafe", approve=lambda cents: cents % 2 == 0)
def pay(cents: int) -> int:
    """Pay."""
    return cents


@workflow()
async def random_program(run, seed):
    chance = random.Random(seed)
    for number in range(chance.randrange(9)):
        name, argument = f"call-{number}", chance.randrange(1000)
        match chance.randrange(6):
            case 0:
                await run.parallel(*(Task(f"{name}-{n}", value, n, replay="safe") for n in range(1 + argument % 20)))
            case 1:
                with suppress(ValueError):
                    await run.step(name, broken, replay="safe")
            case 2:
                await run.ask(name, "Continue?")
            case 3:
                model = ScriptedModel([ToolCall("pay", {"cents": argument}), "Paid."])
                await run.agent(name, Agent("payer", model=model, tools=[pay]), "Pay.")
            case _:
                await run.step(name, value, argument)
    if chance.random() < 0.2:
        raise Failure("given up")
    return seed


def test_go_accepts_every_proof_of_random_runs_and_we_accept_the_proofs_that_go_makes(book, tmp_path):
    key, count, kinds = book.key(), 0, set()
    for seed in range(SEED, SEED + RUNS):
        run = book.start(random_program, seed)
        while pending := run.pending(DEADLINE):
            if pending[0].kind == "approval":
                (run.approve if seed % 2 else run.deny)(pending[0].subject)
            else:
                run.answer(pending[0].subject, seed)
        with suppress(RunFailed):
            run.wait(DEADLINE)
        proofs = [*map(run.prove, run.calls()), run.prove()]
        files = [proof.save(tmp_path / f"ours-{number}") for number, proof in enumerate(proofs)]
        parsed = [InclusionProof.decode(proof.data) for proof in proofs]
        (forged := tmp_path / "forged").write_bytes(parsed[0]._replace(leaf=parsed[0].leaf + b" ").encode())
        assert go("verify", key, *files, forged) == ["ok"] * len(files) + ["invalid transparency proof"], seed
        (go_key,) = go("prove", tmp_path, stdin=b"\n".join(each.leaf for each in parsed))
        for number, proof in enumerate(proofs):
            assert agentbook.verify(tmp_path / str(number), go_key).statement == proof.statement, seed
        count, kinds = count + len(proofs), kinds | {proof.statement.kind for proof in proofs}
    print(f"\nSEED={SEED}: {count:,} proofs of {RUNS} runs in each direction, of the kinds {', '.join(sorted(kinds))}")


@workflow()
async def unsafe_steps(run, count):
    for number in range(count):
        await run.step(f"step-{number}", value, 1)


def test_no_proof_with_any_other_value_of_any_byte_is_accepted(book):
    run = book.start(unsafe_steps, 3)
    run.wait(DEADLINE)
    data, key = run.prove(1).data, book.key()
    for at, byte in enumerate(data):
        for other in set(range(256)) - {byte}:
            with pytest.raises(InvalidProof):
                agentbook.verify(data[:at] + bytes([other]) + data[at + 1 :], key)
    print(f"\n{len(data) * 255:,} changed proofs were rejected")


def test_sealing_ten_thousand_records_takes_under_two_seconds_of_cpu(book):
    run = book.start(unsafe_steps, 5000)
    run.wait(DEADLINE)
    assert len(run.journal()) >= 10_000
    started = time.process_time()
    run.prove()
    print(f"\nsealed 10,000 records and made a proof in {(seconds := time.process_time() - started):.2f} s of CPU")
    assert seconds < 2
