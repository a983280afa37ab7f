"""An agent's run as a saga: its failures and compensations (internals/calls.md, Sagas)."""

import threading

import pytest
from support.deadlines import DEADLINE
from support.handler_runs import snapshot
from support.processes import wait_until
from support.reasons import raises_reason

import agentbook
from agentbook import Agent, NotStarted, RetryPolicy, ScriptedModel, ToolCall, handler, tool, workflow
from agentbook.base.errors import (
    ConfigError,
    LimitReached,
    OperationRejected,
    RunCancelledError,
    RunHalted,
    SagaAborted,
    ToolError,
)
from agentbook.durable.calls.reconcilers import did_not_happen, happened, unknown
from agentbook.durable.journal.records import Claim, Commit, SagaCompensated, SagaFailed, ToolIntent


class NoRoom(Exception):
    """A hotel is full."""


class World:
    """A log of effects. `raises` holds the exception of a tool by name, or of its compensation as ``undo hotel``."""

    def __init__(self):
        self.done, self.undone, self.raises, self.gates = [], [], {}, {}

    def tool(self, name, *, replay="unsafe", undo=True, **options):
        def undo_it(place, days, result, call):
            self.undone.append((name, place, days, result, call.key))
            if f"undo {name}" in self.raises:
                raise self.raises.pop(f"undo {name}")

        @tool(replay=replay, name=name, compensate=undo_it if undo else None, **options)
        def book(place: str, days: int = 3) -> str:
            """Book it."""
            self.done.append(name)
            if name in self.gates:
                self.gates[name].wait(DEADLINE)
            if name in self.raises:
                raise self.raises[name]
            return f"{name} {place}"

        return book

    @property
    def undone_names(self):
        return [entry[0] for entry in self.undone]


@pytest.fixture
def world():
    return World()


def trip(world, *script, tools=None, **options):
    tools = tools or [world.tool("flight"), world.tool("hotel"), world.tool("look", replay="safe", undo=False)]
    return Agent("trip", model=ScriptedModel([*script]), tools=tools, **options)


FLIGHT, HOTEL = ToolCall("flight", {"place": "Oslo"}), ToolCall("hotel", {"place": "Oslo", "days": 2})
LOOK = ToolCall("look", {"place": "Oslo"})


def key(position, turn=0):
    return f"r.agent.{turn}.{position}"


def start(book, agent, **more):
    return book.start(agent, "go", run_id="r", saga=True, **more)


def aborted(run):
    with pytest.raises(SagaAborted) as told:
        run.wait(DEADLINE)
    assert run.check()
    return told.value


def halt(run):
    with pytest.raises(RunHalted) as halted:
        run.wait(DEADLINE)
    return halted.value.halt


def test_a_failing_call_compensates_the_calls_of_all_turns_with_their_inputs_and_results(book, world):
    world.raises["hotel"] = NoRoom("full")
    run = start(book, trip(world, FLIGHT, LOOK, [FLIGHT, HOTEL], "booked", retry=RetryPolicy(max_attempts=3)))
    told = aborted(run)
    assert world.undone == [
        ("flight", "Oslo", 3, "flight Oslo", f"{run.journal()[0].book}.{key(1, turn=2)}.undo"),
        ("flight", "Oslo", 3, "flight Oslo", f"{run.journal()[0].book}.{key(1)}.undo"),
    ]
    assert (told.compensated, told.uncompensated, told.unknown) == (("3.1 flight", "1.1 flight"), (), ())
    assert isinstance(told.__cause__, ToolError)
    assert (told.__cause__.type, told.__cause__.message) == ("NoRoom", "full")
    assert run.status == "aborted"
    assert [record.attempt for record in run.journal() if isinstance(record, Claim)][-2:] == [1, 2]


def test_a_call_without_compensation_is_listed(book, world):
    world.raises["hotel"] = NoRoom()
    tools = [world.tool("flight", undo=False), world.tool("hotel")]
    told = aborted(start(book, trip(world, FLIGHT, HOTEL, tools=tools)))
    assert (told.compensated, told.uncompensated) == ((), ("flight",))


def test_a_safe_tool_with_a_compensation_is_compensated(book, world):
    world.raises["hotel"] = NoRoom()
    tools = [world.tool("flight", replay="safe"), world.tool("hotel", replay="safe")]
    assert aborted(start(book, trip(world, FLIGHT, HOTEL, tools=tools))).compensated == ("flight",)


def test_the_model_sees_errors_that_do_not_fail_the_run(book, world):
    """A safe tool without a compensation, invalid arguments, and a tool that does not exist."""
    world.raises["look"] = NoRoom("cannot look")
    wrong = [LOOK, ToolCall("hotel", {"days": 1}), ToolCall("car", {})]

    def answer(request):
        return ", ".join(message.error.type for message in request.messages[-3:])

    assert start(book, trip(world, FLIGHT, wrong, answer)).wait() == "NoRoom, InvalidInput, LookupError"
    assert world.undone == []


def test_an_invalid_input_that_the_tool_itself_raises_fails_the_run(book, world):
    world.raises["hotel"] = agentbook.base.errors.InvalidInput("no such hotel")
    assert aborted(start(book, trip(world, FLIGHT, HOTEL))).compensated == ("flight",)


def test_a_call_that_never_reached_the_service_fails_the_run_and_is_not_compensated(book, world):
    world.raises["hotel"] = NotStarted("no connection")
    assert aborted(start(book, trip(world, FLIGHT, HOTEL))).compensated == ("flight",)
    assert world.undone_names == ["flight"]


@pytest.mark.parametrize("error", [TimeoutError("no answer"), ConnectionError("cut"), SystemExit(3)])
def test_an_unknown_outcome_halts_a_saga_and_compensates_nothing(book, world, error):
    world.raises["hotel"] = error
    run = start(book, trip(world, FLIGHT, HOTEL, "booked"))
    stopped = halt(run)
    assert (stopped.name, stopped.subject, world.undone) == ("hotel", key(1, turn=1), [])
    run.resolve(stopped.subject, value="room 7")
    assert run.wait() == "booked"
    assert world.done == ["flight", "hotel"]


def test_resolving_a_call_as_failed_rolls_the_run_back(book, world):
    world.raises["hotel"] = TimeoutError()
    run = start(book, trip(world, FLIGHT, HOTEL, "booked"))
    run.resolve(halt(run).subject, error="no room")
    assert aborted(run).compensated == ("flight",)


def test_a_value_that_cannot_be_stored_halts_because_the_call_happened(book, world):
    @tool(replay="unsafe", compensate=lambda result: world.undone.append(result))
    def hotel(place: str, days: int) -> object:
        """Book it."""
        return object()

    run = start(book, trip(world, FLIGHT, HOTEL, tools=[world.tool("flight"), hotel]))
    stopped = halt(run)
    assert "it returned" in stopped.cause
    run.resolve(stopped.subject, value="room 7")
    run.cancel()
    with pytest.raises(RunCancelledError):
        run.wait()
    assert world.undone[0] == "room 7"


def test_a_cancelled_run_is_compensated_in_reverse_order_before_it_ends(book, world):
    world.gates["look"] = threading.Event()
    run = start(book, trip(world, FLIGHT, HOTEL, LOOK, "booked"))
    wait_until(lambda: "look" in world.done)
    run.cancel("changed my mind")
    world.gates["look"].set()
    with pytest.raises(RunCancelledError, match="changed my mind"):
        run.wait()
    assert world.undone_names == ["hotel", "flight"]
    assert [record.action for record in run.journal() if isinstance(record, Commit)][-1] == "abort"
    assert run.status == "cancelled"
    assert run.check()


@pytest.mark.usefixtures("short_grace_period")
def test_a_call_in_flight_at_cancellation_is_resolved_before_any_compensation(book, world):
    world.gates["hotel"] = threading.Event()
    run = start(book, trip(world, FLIGHT, HOTEL, "booked"))
    wait_until(lambda: "hotel" in world.done)
    run.cancel()
    stopped = halt(run)
    assert (stopped.subject, world.undone, run.status) == (key(1, turn=1), [], "halted")
    assert run.resume() == "dispatched"
    assert halt(run).subject == stopped.subject
    run.resolve(stopped.subject, value="room 7")
    world.gates["hotel"].set()
    with pytest.raises(RunCancelledError):
        run.wait()
    assert [(entry[0], entry[3]) for entry in world.undone] == [("hotel", "room 7"), ("flight", "flight Oslo")]
    assert run.check()


@pytest.mark.parametrize(
    ("verdict", "undone"), [(happened("room 7"), ["hotel", "flight"]), (did_not_happen, ["flight"]), (unknown, [])]
)
@pytest.mark.usefixtures("short_grace_period")
def test_a_call_in_flight_is_reconciled_before_an_operator_is_asked(book, world, verdict, undone):
    world.gates["hotel"] = threading.Event()
    tools = [world.tool("flight"), world.tool("hotel", reconcile=lambda given, key: verdict)]
    run = start(book, trip(world, FLIGHT, HOTEL, "booked", tools=tools))
    wait_until(lambda: "hotel" in world.done)
    run.cancel()
    if undone:
        with pytest.raises(RunCancelledError):
            run.wait()
    else:
        assert halt(run).name == "hotel"
    world.gates["hotel"].set()
    assert world.undone_names == undone


def test_a_denied_call_fails_nothing(book, world):
    tools = [world.tool("flight"), world.tool("hotel", approve=True)]
    run = start(book, trip(world, FLIGHT, HOTEL, lambda request: request.messages[-1].error.type, tools=tools))
    wait_until(lambda: run.status == "waiting")
    run.deny(key(1, turn=1))
    assert run.wait() == "Denied"
    assert world.undone == []


def test_an_error_named_like_a_denial_fails_the_run(book, world):
    class Denied(Exception):
        pass

    world.raises["hotel"] = Denied("by the bank")
    assert aborted(start(book, trip(world, FLIGHT, HOTEL))).compensated == ("flight",)


@pytest.mark.usefixtures("short_grace_period")
def test_a_call_that_did_not_happen_is_skipped(book, world):
    world.gates["hotel"] = threading.Event()
    run = start(book, trip(world, FLIGHT, HOTEL, "booked"))
    wait_until(lambda: "hotel" in world.done)
    run.cancel()
    subject = halt(run).subject
    world.raises["hotel"] = NoRoom()
    world.gates["hotel"].set()
    wait_until(lambda: not run.pending()[0].executing_in)
    run.resolve(subject, did_not_happen=True)
    with pytest.raises(RunCancelledError):
        run.wait()
    assert world.undone_names == ["flight"]


def test_a_timeout_or_a_model_failure_rolls_the_run_back(book, world):
    run = start(book, trip(world, FLIGHT, lambda request: 1 / 0))
    assert aborted(run).__cause__.type == "ZeroDivisionError"
    assert world.undone_names == ["flight"]


def test_a_run_at_its_limit_is_rolled_back_once_an_operator_fails_it(book, world):
    run = start(book, trip(world, FLIGHT, FLIGHT, FLIGHT, "x", max_iterations=2))
    with pytest.raises(LimitReached):
        run.wait()
    assert world.undone == []
    run.fail()
    assert aborted(run).__cause__.type == "LimitReached"
    assert world.undone_names == ["flight", "flight"]


def test_a_failing_compensation_halts_the_run_and_resume_retries_it(book, world):
    world.raises = {"hotel": NoRoom(), "undo flight": NoRoom("no answer")}
    run = start(book, trip(world, FLIGHT, FLIGHT, HOTEL))
    with pytest.raises(RunHalted, match=r"compensating 2\.1 flight raised NoRoom: no answer"):
        run.wait()
    assert snapshot(run).rolling_back
    run.resume()
    assert aborted(run).compensated == ("2.1 flight", "1.1 flight")
    assert world.undone_names == ["flight", "flight", "flight"]
    told = [record.error is not None for record in run.journal() if isinstance(record, SagaCompensated)]
    assert told == [True, False, False]


def test_a_rollback_uses_the_compensations_of_the_current_code(new_book, world):
    book = new_book()
    world.raises = {"hotel": NoRoom(), "undo flight": NoRoom("no answer")}
    run = start(book, trip(world, FLIGHT, FLIGHT, HOTEL))
    wait_until(lambda: run.status == "halted")
    book.register(trip(world, tools=[world.tool("flight", undo=False), world.tool("hotel")]))
    run.resume()
    assert aborted(run).uncompensated == ("2.1 flight", "1.1 flight")


def test_a_step_inside_a_tool_is_listed_with_that_tool(book, world):
    @tool(replay="safe")
    async def look(place: str, *, call: ToolCall) -> None:
        """Look at a place, and tell the office."""
        await call.step("mail", world.done.append, place)

    world.raises["hotel"] = NoRoom()
    run = start(book, trip(world, LOOK, HOTEL, tools=[look, world.tool("hotel")]))
    assert aborted(run).uncompensated == ("look/mail",)


def test_a_compensation_receives_large_arguments_and_results_in_full(book, world):
    big = "x" * 400_000
    world.raises["hotel"] = NoRoom()
    run = start(book, trip(world, ToolCall("flight", {"place": big}), HOTEL))
    aborted(run)
    ((_, place, _, result, _),) = world.undone
    assert (place, result) == (big, f"flight {big}")


def test_only_an_agent_can_be_a_saga(book, world):
    @workflow()
    async def flow(run, given):
        pass

    @handler("h")
    async def handled(ctx):
        pass

    for what in (flow, handled):
        with pytest.raises(ConfigError, match=r"run\.saga\(\)"):
            book.start(what, saga=True)


def test_the_same_id_without_saga_is_another_run(book, world):
    agent = trip(world, "booked")
    start(book, agent).wait()
    with raises_reason(OperationRejected, "run_conflict", match="saga setting"):
        book.start(agent, "go", run_id="r")
    assert start(book, agent).wait() == "booked"


def test_a_saga_fails_once_and_its_calls_were_started_once(book, world):
    world.raises["hotel"] = NoRoom()
    run = start(book, trip(world, FLIGHT, HOTEL))
    aborted(run)
    records = run.journal()
    assert [record.saga for record in records if isinstance(record, SagaFailed)] == [None]
    assert sum(isinstance(record, ToolIntent) for record in records) == 2
    assert world.done == ["flight", "hotel"]


def test_the_compensated_calls_can_be_read(book, world):
    world.raises["hotel"] = NoRoom("full")
    run = start(book, trip(world, FLIGHT, HOTEL))
    aborted(run)
    text = str(run.timeline)
    assert "rollback" in text
    assert "compensate 1.1 flight" in text
    assert run.graph().to_mermaid()
