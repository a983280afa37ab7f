"""The crash matrix of test_matrix.py for the JavaScript worker, with the same agent and the same counts.

The suite has one cell of each kind; `make soak NAME=exhaustive` has them all.
"""

from __future__ import annotations

import itertools
import random
import signal
import threading
import time
from contextlib import ExitStack
from dataclasses import replace

import pytest
from crash.bridge import POINTS, Passing, gateway_process, javascript_worker
from crash.cells import (
    TURNS,
    Gate,
    Gates,
    RunLedger,
    answer_of,
    assert_counts,
    assert_nothing_repeated,
    committed,
    finished,
    look,
    prove_inside,
)
from support.agents import billing
from support.deadlines import DEADLINE
from support.gateways import Gateway
from support.prerequisites import require_node
from support.processes import shut_down, wait_until
from support.side_by_side import beginning, cell
from support.tiers import EXHAUSTIVE

from agentbook import crashlab
from agentbook.base.failpoints import MODEL_FAILPOINTS, TURN_FAILPOINTS, set_hook
from agentbook.crashlab import Fault
from agentbook.crashlab.fork_server import preload


def setup_module():
    require_node()


FAILPOINTS = TURN_FAILPOINTS | MODEL_FAILPOINTS
STRUCK = {"crash": "killed", "stall": "stalled"}

gates = Gates()
orders = itertools.count(1)


def cells(failpoints, *, suite, **more):
    """Each failpoint in each turn, with each value of more parameters; in the suite, the cells that it names."""
    every = itertools.product(failpoints, TURNS, *more.values())
    named = {"-".join([at, TURNS[turn], *rest]): (at, turn, *rest) for at, turn, *rest in every}
    chosen = [pytest.param(*named[name], id=name) for name in (named if EXHAUSTIVE else suite)]
    return pytest.mark.parametrize(("failpoint", "turn", *more), chosen)


@pytest.fixture(scope="module")
def side_by_side(request, agentbook_server, tmp_path_factory):
    folder = tmp_path_factory.mktemp("cells")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LEDGER", str(folder / "ledger"))
        preload("agentbook.cli.serve", "agentbook.gateway", "uvicorn")
        set_hook(gates)
        with beginning(request, agentbook_server, folder, ack_wait=3.0) as running:
            yield running
        set_hook(None)
        preload()


class Stop(Gate):
    """Holds up what passes a proxy at a failpoint, until it is released or lost."""

    def __init__(self, failpoint: str, turn: int) -> None:
        super().__init__()
        self.at, self.lost = Passing(*POINTS[failpoint], turn), False

    def __call__(self, passing: Passing) -> None:
        if passing == self.at and not self.entered.is_set():
            self.stop()
            if self.lost:
                raise ConnectionError

    def lose(self) -> None:
        self.lost = True
        self.released.set()


class Order(ExitStack):
    """The run of one cell, and its processes. Requests go to the newest gateway; at the end the journal is audited."""

    def __init__(self, place, failpoint: str = "", **settings) -> None:
        super().__init__()
        self.id = f"order-{next(orders)}"
        self.place = replace(place, settings=place.settings.replace(**settings))
        self.ledger = RunLedger(place.folder.with_name("ledger"), self.id)
        self.variables = {"BULK": "300000" if failpoint == "after_spill" else "0"}
        self.reader = self.enter_context(self.place.book(engine=False))

    def gateway(self, fault: Fault | None = None):
        process, self.port = self.enter_context(gateway_process(self.place, fault))
        return process

    def start(self) -> None:
        """Make the agent known, and start the run by that name."""
        with Gateway(self.reader, self.port) as gateway:
            token = self.variables["TOKEN"] = gateway.issue("javascript", "work", agents=["billing"])
            gateway.client(token).post("/tasks/poll?wait=0s", json={"agents": ["billing"]}).raise_for_status()
        self.run = self.reader.start("billing", self.id, run_id=self.id)

    def javascript(self, watch=lambda _: None, route=None):
        return self.enter_context(javascript_worker(route or (lambda: self.port), watch, self.variables))

    def python(self, fault: Fault | None = None):
        settings = self.place.settings
        return self.enter_context(
            crashlab.holder("support.agents.billing:agent", settings=settings, fault=fault, environment=self.variables)
        )

    def stopped_at(self, failpoint: str, turn: int):
        """A JavaScript worker that has come to a failpoint, its proxy, and what holds it there."""
        stop = Stop(failpoint, turn)
        self.callback(stop.lose)
        worker, proxy = self.javascript(stop)
        assert stop.entered.wait(DEADLINE)
        return worker, proxy, stop

    def at_its_claim(self, language: str, turn: int) -> Gate:
        """A successor that has claimed, and goes no further until it is released."""
        if language == "javascript":
            return self.stopped_at("after_claim", turn)[2]
        book = self.enter_context(self.place.book())
        gate = self.enter_context(gates.at_claim(book))
        book.register(billing.agent)
        assert gate.entered.wait(DEADLINE)
        return gate

    def proven_at(self, failpoint: str, turn: int):
        """What is durable now, which must be what that failpoint leaves."""
        standing = look(self.place.settings, self.id)
        if failpoint == "after_commit":  # a gateway that lives goes on from there
            assert committed(standing, turn)
        else:
            prove_inside(standing, failpoint, turn, self.ledger, remote=True)
        return standing

    def ends_as_in_python(self, before, failpoint: str, turn: int, *, woken: bool = False) -> None:
        assert self.run.wait(DEADLINE) == answer_of(failpoint, turn)
        assert_nothing_repeated(self.ledger, finished(before))
        assert_counts(self.ledger, failpoint, turn, woken=woken)

    def ends_as_without_a_fault(self) -> None:
        assert self.run.wait(DEADLINE) == billing.ANSWER
        assert_counts(self.ledger, "before_claim", 0, woken=False)


@cell
@cells(POINTS, successor=["javascript", "python"], suite=["inside_tool-unsafe-python"])
def test_a_killed_worker_is_replaced_and_nothing_finished_is_repeated(place, failpoint, turn, successor):
    with Order(place) as order:
        order.gateway()
        order.start()
        worker, _, stop = order.stopped_at(failpoint, turn)
        worker.end()
        stop.lose()
        before = order.proven_at(failpoint, turn)
        getattr(order, successor)()
        order.ends_as_in_python(before, failpoint, turn)


@cell
@cells(POINTS, successor=["javascript", "python"], suite=["inside_tool-unsafe-javascript"])
def test_a_stalled_worker_that_wakes_changes_nothing(place, failpoint, turn, successor):
    with Order(place) as order:
        order.gateway()
        order.start()
        worker, proxy, stop = order.stopped_at(failpoint, turn)
        worker.stall()
        before = order.proven_at(failpoint, turn)
        gate = order.at_its_claim(successor, turn + committed(before, turn))
        taken_over, polls = order.run.journal(), threading.Event()

        def no_more_tasks(passing):
            if passing.what == "poll":
                polls.set()
                raise ConnectionError

        proxy.watch = no_more_tasks
        stop.released.set()
        worker.wake()
        assert polls.wait(DEADLINE)
        assert order.run.journal() == taken_over
        gate.released.set()
        order.ends_as_in_python(before, failpoint, turn, woken=True)


@cell
@cells(FAILPOINTS, suite=["after_commit-unsafe"])
def test_a_worker_that_dies_with_its_gateway_is_replaced(place, failpoint, turn):
    with Order(place, failpoint) as order:
        gateway = order.gateway(Fault(failpoint, iteration=turn))
        order.start()
        worker, _ = order.javascript()
        assert gateway.wait(DEADLINE) == -signal.SIGKILL
        worker.end()
        before = order.proven_at(failpoint, turn)
        order.gateway()
        order.javascript()
        order.ends_as_in_python(before, failpoint, turn)


@cell
@cells(FAILPOINTS, kind=["crash", "stall"], suite=["inside_tool-unsafe-crash"])
def test_a_task_outlives_its_gateway_and_nothing_is_repeated_or_left_in_doubt(place, failpoint, turn, kind):
    with Order(place, failpoint) as order:
        first, port = order.gateway(Fault(failpoint, kind, iteration=turn)), order.port
        order.start()
        stop = Stop("after_claim", turn + 1)
        order.callback(stop.lose)
        _, proxy = order.javascript(stop)
        assert first.wait_changed(DEADLINE) == STRUCK[kind]
        order.proven_at(failpoint, turn)
        order.gateway()
        proxy.given_up.add(port)
        assert stop.entered.wait(DEADLINE)
        first.wake()
        stop.released.set()
        order.ends_as_without_a_fault()


@pytest.mark.nightly
@cell
@cells(["before_claim", "after_claim"], suite=["after_claim-first"])
def test_a_gateway_that_wakes_places_no_input_for_a_request_that_was_given_up(place, failpoint, turn):
    with Order(place) as order:
        first, port = order.gateway(Fault(failpoint, "stall", iteration=turn)), order.port
        order.start()
        stop = Stop("inside_model", turn)
        order.callback(stop.lose)
        _, proxy = order.javascript(stop)
        first.wait_stalled(DEADLINE)
        order.gateway()
        proxy.given_up.add(port)
        assert stop.entered.wait(DEADLINE)
        order.run.steer("hurry")
        written = order.run.journal()
        first.wake()
        wait_until(lambda: order.run.journal() != written)
        stop.released.set()
        order.ends_as_without_a_fault()
        assert [record.iteration for record in order.run.journal() if record.kind == "input.placed"] == [turn + 1]


@cell
@cells(FAILPOINTS, kind=["crash", "stall"], suite=["inside_tool-unsafe-crash"])
def test_the_javascript_worker_goes_on_where_a_python_worker_stopped(place, failpoint, turn, kind):
    with Order(place, failpoint) as order:
        with order.gateway():  # ended, or its engine might come to the failpoint first
            order.start()
        python = order.python(Fault(failpoint, kind, iteration=turn))
        assert python.wait_changed(DEADLINE) == STRUCK[kind]
        before = order.proven_at(failpoint, turn)
        order.gateway()
        gate = order.at_its_claim("javascript", turn + committed(before, turn))
        if kind == "stall":
            taken_over = order.run.journal()
            python.wake()
            if not committed(before, turn):
                order.ledger.await_log(python.pid, "fenced: ")
            assert shut_down(python) == 0
            assert order.run.journal() == taken_over
        gate.released.set()
        order.ends_as_in_python(before, failpoint, turn, woken=kind == "stall")


@cell
@pytest.mark.parametrize("gateways", [1, 2, 3] if EXHAUSTIVE else [2])
def test_every_answer_may_be_lost_while_gateways_take_turns(place, gateways):
    lost = set()

    def lose_each_once(passing):
        if (
            passing.way == "answer"
            and passing.what != "poll"
            and passing not in lost
            and (EXHAUSTIVE or passing.turn == 1)
        ):
            lost.add(passing)
            raise ConnectionError

    with Order(place) as order:
        ports = itertools.cycle([order.gateway() and order.port for _ in range(gateways)])
        order.start()
        order.javascript(lose_each_once, lambda: next(ports))
        order.ends_as_without_a_fault()
    assert {each.what for each in lost} >= {what for _, what in POINTS.values()}


if EXHAUSTIVE:

    @cell
    @pytest.mark.parametrize("seed", range(4))
    def test_no_refund_starts_twice_in_a_storm(place, seed):
        """Two gateways and three workers, one in Python, killed and stalled at random, on a bad network."""
        rng = random.Random(seed)

        def lossy(_):
            if rng.random() < 0.05:
                raise ConnectionError

        with Order(place, restart_limit=100) as order:
            ports = {}

            def begin(n):
                if n < 2:
                    gateway, ports[n] = order.gateway(), order.port
                    return gateway
                return order.javascript(lossy, lambda: ports[rng.randrange(2)])[0] if n < 4 else order.python()

            members = [begin(0), begin(1)]
            order.start()
            members += map(begin, range(2, 5))
            runs = [order.run]
            for _ in range(15):
                names = [f"order-{next(orders)}" for _ in range(3)]
                runs += [order.reader.start("billing", name, run_id=name) for name in names]
                time.sleep(rng.random() / 2)
                n = rng.randrange(len(members))
                if rng.random() < 0.5:
                    members[n].end()
                    members[n] = begin(n)
                else:
                    members[n].stall()
                    time.sleep(rng.random() * 2 * place.settings.ack_wait)
                    members[n].wake()
            for run in runs:
                ended = run.wait(DEADLINE), RunLedger(order.ledger.path, run.id).count("refund")
                assert ended in [(billing.ANSWER, 1), (billing.UNSURE, 0), (billing.UNSURE, 1)]
