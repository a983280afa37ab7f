"""Six processes race to pay the same orders while they and the servers are killed: ``make soak NAME=races``.

Each request is a new run, so only the effect key connects the requests for an order. The bank is a file, and does not
deduplicate. After the race, an operator resolves each unknown outcome by looking at the bank.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import multiprocessing
import os
import random
import shutil
import signal
import sys
import tempfile
import time
import uuid
from collections import Counter, defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
from soak.faults.chaos.adversary import AWAY, url_of
from support.nats_servers import Cluster, NatsServer

import agentbook
from agentbook import (
    Agent,
    Book,
    OperationRejected,
    ResumeHalt,
    RunHalted,
    Settings,
    ToolCall,
    crashlab,
    tool,
    workflow,
)

PROCESSES = 6
ACK_WAIT = 3.0
DECLINED = "declined"

FAULTS = ("kill", "kill", "kill", "kill", "stall", "stall", "server kill")
FAILPOINTS = ("after_reservation", "after_intent", "after_step_attempt", "inside_tool", "inside_step", "after_append")

STUCK_AFTER = 180.0
"""Seconds without progress after which the check fails."""


class Bank:
    """The events of all processes, in one file and in the order in which they happened.

    An event is ``asked``, ``paid``, ``declined``, ``resolved`` or ``answered``, with an order, a run and a receipt.
    """

    def __init__(self, folder: Path) -> None:
        self._events = folder / "bank"
        self._tickets = folder / "tickets"
        self._events.touch()
        self._tickets.touch()

    def take_ticket(self) -> int:
        """Return a number that no other process gets. It needs no lock, which a killed process could keep."""
        with self._tickets.open("ab", buffering=0) as file:
            file.write(b".")
            return file.tell() - 1

    def orders_requested(self) -> int:
        return self._tickets.stat().st_size // PROCESSES

    def note(self, event: str, order: int, *, run: str = "-", receipt: object = "-") -> None:
        with self._events.open("a") as file:
            file.write(f"{event} {order} {run} {receipt}\n")

    def events(self, *kinds: str) -> list[tuple[str, int, str, str]]:
        lines = self._events.read_text().split("\n")[:-1]
        rows = [line.split(" ", 3) for line in lines if line.startswith(kinds)]
        return [(event, int(order), run, receipt) for event, order, run, receipt in rows]

    def receipts(self) -> dict[int, str]:
        """Return the receipt of each paid order, and assert that none has two."""
        receipts = {}
        for _, order, _, receipt in self.events("paid"):
            assert order not in receipts, f"order {order} was paid twice"
            receipts[order] = receipt
        return receipts

    def contended_orders(self) -> int:
        """Count the orders that several runs had requested before the payment, and whose receipt these runs got."""
        paid, early, winners = set(), set(), defaultdict(set)
        for event, order, run, receipt in self.events("asked", "paid", "answered"):
            if event == "paid":
                paid.add(order)
            elif event == "asked" and order not in paid:
                early.add(run)
            elif event == "answered" and run in early and receipt != DECLINED:
                winners[order].add(run)
        return sum(len(runs) > 1 for runs in winners.values())


class DeclinedError(Exception):
    """The bank has refused a payment."""


class Shop:
    """Pays an order in a block, a workflow or an agent. The workflows and agents of a dead process move to another."""

    def __init__(self, book: Book, bank: Bank, *, has_keys: bool, rng: random.Random, declines: float) -> None:
        def pay(order: int) -> str:
            """Pay for an order."""
            time.sleep(rng.random() / 20)
            if rng.random() < self._declines:
                bank.note("declined", order)
                raise DeclinedError
            receipt = uuid.uuid4().hex
            bank.note("paid", order, receipt=receipt)
            return receipt

        async def checkout(run, order):
            try:
                return await run.step("pay", pay, order, once=f"pay:{order}" if has_keys else None)
            except DeclinedError:
                return DECLINED

        async def model(request):
            last = request.messages[-1]
            if last.role == "user":
                return ToolCall("pay", {"order": int(last.content)})
            if last.error and last.error.type == DeclinedError.__name__:
                return DECLINED
            return last.output or repr(last)

        payment = tool(replay="unsafe", on_unknown="halt", once="pay:{order}" if has_keys else None)(pay)
        self.book, self.bank, self._checkout = book, bank, checkout
        self._declines = declines  # not in the closure of `pay`, where it would identify the step
        book.register(workflow("workflow")(checkout), Agent("agent", model=model, tools=[payment]))

    def request(self, run_id: str) -> None:
        """Start or continue the run ``KIND-ORDER-TICKET``, and note its answer."""
        kind, order = run_id.partition("-")[0], order_of(run_id)
        if kind == "block":
            answer = asyncio.run(self._in_block(run_id))
        else:
            run = self.book.start(kind, str(order) if kind == "agent" else order, run_id=run_id)
            answer = run.wait(ACK_WAIT)
        self.bank.note("answered", order, run=run_id, receipt=answer)

    async def _in_block(self, run_id: str) -> str:
        async with self.book.run(run_id) as run:
            answer = await self._checkout(run, order_of(run_id))
            await run.complete(answer)
        return answer


def order_of(run_id: str) -> int:
    return int(run_id.split("-")[1])


def open_book(url: str, options: argparse.Namespace) -> Book:
    logging.basicConfig(filename=options.folder / "log", format="%(asctime)s %(process)d %(message)s")
    logging.captureWarnings(True)
    settings = Settings(ack_wait=ACK_WAIT, restart_limit=1000, replicas=3 if options.cluster else 1)
    return agentbook.open(url, settings=settings)


def request_orders(url: str, options: argparse.Namespace, seed: str) -> None:
    """Request payments until this process is killed. It also kills or stalls itself at one failpoint."""
    rng, bank = random.Random(seed), Bank(options.folder)
    fault = rng.choice((crashlab.crash, crashlab.crash, crashlab.stall))
    failpoint = rng.choice(FAILPOINTS)
    nth = rng.randint(1, 20) if failpoint == "after_append" else 1  # few processes live to make a second payment
    with suppress(*AWAY), open_book(url, options) as book, fault(failpoint, nth=nth):
        shop = Shop(book, bank, has_keys=not options.without_keys, rng=rng, declines=0.2)
        while multiprocessing.parent_process().is_alive():
            order, ticket = divmod(bank.take_ticket(), PROCESSES)
            if order >= options.keys:
                multiprocessing.parent_process().join()
                return
            run_id = f"{rng.choice(('block', 'workflow', 'agent'))}-{order}-{ticket}"
            bank.note("asked", order, run=run_id)
            with suppress(RunHalted, ResumeHalt, *AWAY):
                shop.request(run_id)


class Progress:
    """Prints a status every ten seconds, and fails if it stops changing."""

    def __init__(self) -> None:
        self.started = self._printed = self._changed = time.monotonic()
        self._status = ""

    def update(self, status: str) -> None:
        now = time.monotonic()
        if status != self._status:
            self._status, self._changed = status, now
        assert now - self._changed < STUCK_AFTER, f"stuck: {status}"
        if now - self._printed > 10:
            self._printed = now
            print(f"{now - self.started:4.0f} s: {status}", flush=True)


class Race:
    """Keeps the processes running, and injects the faults of a seed. `figures` counts them."""

    def __init__(self, servers: NatsServer | Cluster, options: argparse.Namespace, progress: Progress) -> None:
        self.figures: Counter[str] = Counter()
        self._servers, self._options, self._progress = servers, options, progress
        self._bank = Bank(options.folder)
        self._rng = random.Random(options.seed)
        self._starts: Counter[int] = Counter()
        self._processes: dict[int, multiprocessing.Process] = {}
        self._wake_at: dict[int, float] = {}
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload(["soak.faults.chaos.adversary"])  # it imports most of agentbook

    def run(self) -> None:
        """Return once every order was requested, and all processes are dead."""
        try:
            for slot in range(PROCESSES):
                self._start(slot)
            while True:
                for fault in self._rng.sample(FAULTS, len(FAULTS)):
                    due = min(self._bank.orders_requested() + self._rng.randint(1, 5), self._options.keys)
                    while self._bank.orders_requested() < due:
                        self._supervise()
                    if due == self._options.keys:
                        return
                    self._inject(fault)
        finally:
            for process in self._processes.values():
                process.kill()
                process.join()

    def _start(self, slot: int) -> None:
        self._starts[slot] += 1
        self._wake_at.pop(slot, None)
        seed = f"{self._options.seed} {slot} {self._starts[slot]}"
        process = self._context.Process(target=request_orders, args=(url_of(self._servers, slot), self._options, seed))
        process.start()
        self._processes[slot] = process

    def _inject(self, fault: str) -> None:
        slot = self._rng.randrange(PROCESSES)
        process = self._processes[slot]
        if fault == "kill":
            process.kill()
        elif fault == "stall":
            with suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGSTOP)
        else:
            server = self._rng.choice(self._servers.servers) if self._options.cluster else self._servers
            server.kill()
            time.sleep(self._rng.random())
            server.start()
            self.figures["server kills"] += 1

    def _supervise(self) -> None:
        """Replace the dead processes, and wake the stalled ones in time."""
        time.sleep(0.1)
        self._progress.update(f"{self._bank.orders_requested()} orders requested, {len(self._bank.receipts())} paid")
        for slot, process in self._processes.items():
            if process.is_alive():
                with suppress(psutil.NoSuchProcess):
                    self._wake_if_due(slot, psutil.Process(process.pid))
                continue
            # A process exits normally if it finds no server.
            assert process.exitcode in (0, -signal.SIGKILL), f"process {process.pid} failed"
            self.figures["kills"] += process.exitcode == -signal.SIGKILL
            self._start(slot)

    def _wake_if_due(self, slot: int, process: psutil.Process) -> None:
        if process.status() != psutil.STATUS_STOPPED:
            return
        if slot not in self._wake_at:
            self.figures["stalls"] += 1
            is_taken_over = self.figures["stalls"] % 2
            self._wake_at[slot] = time.monotonic() + ACK_WAIT * (1.5 if is_taken_over else 0.3)
        elif time.monotonic() > self._wake_at[slot]:
            del self._wake_at[slot]
            process.resume()


def finish_runs(shop: Shop, progress: Progress) -> None:
    """Run the unfinished blocks again and resolve each unknown outcome, until every run has completed."""
    unfinished = [info.id for info in shop.book.runs(limit=sys.maxsize) if not info.finished]
    while unfinished:
        progress.update(f"{len(unfinished)} runs to finish, such as {min(unfinished)}")
        run = shop.book.get(unfinished.pop(0))
        try:
            if run.id.startswith("block"):
                shop.request(run.id)
            run.wait(1)
            continue
        except ResumeHalt as halt:
            resolve(shop, halt)
        except RunHalted as halted:
            assert halted.halt, f"needless halt: {halted}"  # noqa: PT017 - no exception is expected
            resolve(shop, halted.halt)
        except TimeoutError:
            run.resume()  # its starter may have died before the dispatch, and the periodic repair takes minutes
        unfinished.append(run.id)


def resolve(shop: Shop, halt: ResumeHalt) -> None:
    """Record what the bank knows. That is final, because the process that made the call is dead."""
    order = order_of(halt.run)
    receipt = shop.bank.receipts().get(order)
    outcome = {"value": receipt} if receipt else {"did_not_happen": True}
    try:
        shop.book.get(halt.run).resolve(halt.subject, **outcome)
    except OperationRejected as refusal:
        logging.getLogger(__name__).warning("Cannot resolve %s: %s", halt.subject, refusal)
        if refusal.reason == "moved_on":  # a later call has paid, so this duplicate has to ask for its key again
            with suppress(OperationRejected):
                shop.book.get(halt.run).resolve(halt.subject, did_not_happen=True)
    else:
        shop.bank.note("resolved", order, run=halt.run)


def audit(shop: Shop, keys: int, progress: Progress) -> int:
    """Assert that each order was paid once, and that each run has its receipt. Return the number of runs."""
    receipts = shop.bank.receipts()
    assert set(receipts) == set(range(keys)), f"never paid: {set(range(keys)) - set(receipts)}"
    states = {effect.key: effect.state for effect in shop.book.effects(limit=keys + 1)}
    assert states == {f"pay:{order}": "done" for order in receipts}, f"the ledger has {Counter(states.values())}"
    runs = [shop.book.get(info.id) for info in shop.book.runs(limit=sys.maxsize)]
    for number, run in enumerate(runs):
        progress.update(f"{number} of {len(runs)} runs audited")
        report = run.check()
        assert report, f"the audit of {run.id} fails: {report}"
        shop.bank.note("answered", order_of(run.id), run=run.id, receipt=run.wait())
    declines = Counter(order for _, order, _, _ in shop.bank.events("declined"))
    for _, order, run_id, answer in set(shop.bank.events("answered")):
        if answer == DECLINED:
            declines[order] -= 1
            assert declines[order] >= 0, f"more runs than payments were declined for order {order}"
        else:
            assert answer == receipts[order], f"{run_id} got {answer}, but the receipt is {receipts[order]}"
    return len(runs)


def soak(options: argparse.Namespace) -> None:
    bank, progress = Bank(options.folder), Progress()
    with ExitStack() as cleanup:
        servers = Cluster(options.folder / "nats") if options.cluster else NatsServer(options.folder / "nats")
        cleanup.callback(servers.kill)
        race = Race(servers.start(), options, progress)
        race.run()
        paid_in_race, contended = set(bank.receipts()), bank.contended_orders()

        book = cleanup.enter_context(open_book(url_of(servers), options))
        shop = Shop(book, bank, has_keys=not options.without_keys, rng=random.Random(options.seed), declines=0)
        finish_runs(shop, progress)
        for order in range(options.keys):
            progress.update(f"{order} orders requested once more")
            shop.request(f"block-{order}-last")
        runs = audit(shop, options.keys, progress)

    resolved = {order for _, order, _, _ in bank.events("resolved")}
    figures = {name: race.figures[name] for name in ("kills", "stalls", "server kills")}
    figures["contended keys"] = contended
    figures["declined payments"] = len(bank.events("declined"))
    figures["unknown and paid"] = len(resolved & paid_in_race)
    figures["unknown and unpaid"] = len(resolved - paid_in_race)
    seconds = time.monotonic() - progress.started
    print(f"Each of {options.keys} orders was paid exactly once, by {runs} runs in {seconds:.0f} s.")
    print(", ".join(f"{count} {name}" for name, count in figures.items()))
    missing = [name for name, count in figures.items() if not count]
    assert not missing, f"the race proves too little, so use more KEYS. It had no {', no '.join(missing)}"
    assert contended >= options.keys / 4, "the race proves too little: few requests overlapped"


def main() -> None:
    parser = argparse.ArgumentParser(prog="make soak NAME=races", description=__doc__)
    parser.add_argument("--keys", type=int, default=500)
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000), help="repeats the order of the faults")
    parser.add_argument("--cluster", action="store_true", help="three servers, three replicas")
    parser.add_argument("--without-keys", action="store_true", help="omit once=, so that the check must fail")
    options = parser.parse_args()
    options.folder = Path(tempfile.mkdtemp(prefix="effect-keys-"))
    print(f"SEED={options.seed}. A failure leaves the bank, the log and the store in {options.folder}", flush=True)
    soak(options)
    shutil.rmtree(options.folder)


if __name__ == "__main__":
    main()
