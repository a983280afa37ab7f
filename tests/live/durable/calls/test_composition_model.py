"""Compares random programs and agents with `composition_model`: their results, effects and compensations."""

from __future__ import annotations

import asyncio
import os
import random

import pytest
from support import composition_model as model
from support.compose_runs import Dies, Runs, dies_at
from support.deadlines import DEADLINE
from support.tiers import times

from agentbook import Agent, NotStarted, ScriptedModel, ToolCall, sub_agent, tool
from agentbook.base.errors import OutcomeUnknown, ResumeHalt, RunHalted, SagaAborted, ToolError
from agentbook.durable.calls.named.step_functions import Task
from agentbook.durable.journal.records import ErrorInfo
from agentbook.durable.journal.resolutions import StatedOutcome
from agentbook.models import ToolMessage

SEED = int(os.environ.get("AGENTBOOK_SEED", "20261201"))
MANY = int(os.environ.get("AGENTBOOK_SCENARIOS") or times(125))

RAISES = {"fails": ValueError, "not started": NotStarted, "unknown": ConnectionError}
FAILPOINTS = {"before": "after_step_attempt", "inside": "inside_step", "after": "after_step_value"}


class Boom(Exception):
    """An error of the code in a saga's block."""


class Real:
    """A program on a real journal. Each session has its own holder."""

    def __init__(self, connection, program):
        self.runs, self.program = Runs(connection), program
        self.effects, self.undos, self.counts, self.undo_counts = [], [], {}, {}

    def function(self, act):
        async def do():
            self.effects.append(act.name)
            self.counts[act.name] = start = self.counts.get(act.name, 0) + 1
            outcome = act.outcome(start)
            if outcome != "ok":
                raise RAISES[outcome](act.name)
            return f"{act.name} {start}"

        return do

    def undo(self, act):
        if act.undo is None:
            return None

        async def undo(value):
            self.undos.append((act.name, value))
            self.undo_counts[act.name] = count = self.undo_counts.get(act.name, 0) + 1
            if act.undo[min(count, len(act.undo)) - 1] != "ok":
                raise ValueError(act.name)

        return undo

    async def session(self, number):
        crash = self.program.crashes[number] if number < len(self.program.crashes) else None
        run = await self.runs.holder()
        try:
            if crash is None:
                return ("done", [await self.op(run, op) for op in self.program.ops])
            with dies_at(FAILPOINTS[crash.where], crash.name):
                return ("done", [await self.op(run, op) for op in self.program.ops])
        except Dies:
            return ("dead",)
        except ResumeHalt as halt:
            return ("halted", halt.name)
        except SagaAborted as aborted:
            if aborted.rollback_error is not None:
                return ("aborted", list(aborted.compensated), True)
            return ("aborted", list(aborted.compensated), False, list(aborted.uncompensated))
        except BaseExceptionGroup as group:
            return ("failed", *sorted(self.name(error) for error in group.exceptions))
        except (ValueError, NotStarted, ConnectionError, ToolError) as error:
            return ("failed", self.name(error))

    @staticmethod
    def name(error):
        """Return the failed step, which every error names, including one from a resolution."""
        return str(error.args[0] if not isinstance(error, ToolError) else error).rpartition(" ")[2]

    async def op(self, run, op):
        match op:
            case model.Act():
                return await run.step(op.name, self.function(op), replay=op.replay)
            case model.Parallel():
                began = len(self.effects)
                try:
                    return await run.parallel(
                        *(Task(act.name, self.function(act), replay=act.replay) for act in op.acts)
                    )
                finally:
                    self.effects[began:] = sorted(self.effects[began:])
            case model.Race():
                losers = [Task(name, asyncio.sleep, 3600, replay="safe") for name in op.losers]
                winner = Task(op.winner.name, self.function(op.winner), replay=op.winner.replay)
                return (await run.first_completed(op.name, winner, *losers)).value
            case model.SagaBlock():
                async with run.saga(op.name) as saga:
                    values = [
                        await saga.do(act.name, self.function(act), undo=self.undo(act), replay=act.replay)
                        for act in op.acts
                    ]
                    if op.raises:
                        raise Boom
                return values

    async def answer(self, name):
        said = self.program.answers[name]
        answer = {
            "happened": StatedOutcome("happened", "ann", value=f"{name} said"),
            "failed": StatedOutcome("failed", "ann", error=ErrorInfo(type="Failed", message=name)),
            "did not happen": StatedOutcome("did_not_happen", "ann"),
        }[said]
        await (await self.runs.holder())._runtime.resolve(name, answer)


async def agree(connection, seed):
    """Check that the program and the model agree in each session, and return the results."""
    program = model.a_program(random.Random(seed))
    expected, real = model.Programs(program), Real(connection, program)
    ends = []
    for number in range(14):
        wanted = expected.session(number)
        found = await real.session(number)
        ends.append(wanted[0])
        context = f"AGENTBOOK_SEED={seed}, session {number}: {program}"
        assert found == wanted, context
        assert real.effects == expected.effects, context
        assert real.undos == expected.undos, context
        if wanted[0] == "halted":
            expected.answer(wanted[1])
            await real.answer(wanted[1])
        elif wanted[0] == "done" or (wanted[0] == "aborted" and not wanted[2]):
            break
        elif wanted[0] == "failed" and set(wanted[1:]) & expected.said_failed:
            break  # a resolution is final
    await real.runs.step.audit()
    return ends


@pytest.mark.anyio
async def test_random_programs_execute_and_compensate_as_the_reference_model_predicts(connection):
    met = {"done": 0, "dead": 0, "halted": 0, "failed": 0, "aborted": 0}
    for seed in range(SEED, SEED + MANY):
        for end in await agree(connection, seed):
            met[end] += 1
    print(f"programs: {met}")
    assert min(met.values()) > MANY // 20, f"some end is hardly ever met: {met}"


class Staff:
    """A mission's agents on a real journal."""

    def __init__(self, mission):
        self.mission, self.effects, self.undos, self.counts = mission, [], [], {}
        self.calls, self.models = {}, {}
        self.tools = [
            self.tool("look", "safe"),
            self.tool("pay", "unsafe", on_unknown="tell_model"),
            self.tool("book", "unsafe", undo=True, on_unknown="tell_model"),
            self.tool("risky", "unsafe", on_unknown="halt"),
        ]
        self.boss = self.agent(mission.agent)

    def tool(self, name, replay, *, undo=False, **more):
        def undo_it(call_id):
            self.undos.append(call_id)

        @tool(replay=replay, name=name, compensate=undo_it if undo else None, **more)
        async def do(call_id: str) -> str:
            """Do it."""
            self.effects.append(call_id)
            self.counts[call_id] = start = self.counts.get(call_id, 0) + 1
            outcome = self.calls[call_id].outcome(start)
            if outcome == "fails":
                raise ValueError(call_id)
            if outcome == "unknown":
                raise OutcomeUnknown("no answer") if replay == "unsafe" else ConnectionError("no answer")
            return f"{call_id} {start}"

        return do

    def agent(self, agency):
        script, tools = [], list(self.tools)
        for call in agency.calls:
            self.calls[call.id] = call
            if call.child is None:
                script.append(ToolCall(call.tool, {"call_id": call.id}))
            else:
                tools.append(sub_agent(call.child.name, "-", self.agent(call.child)))
                script.append(ToolCall(call.child.name, {"input": "go"}))
        self.models[agency.name] = ScriptedModel([*script, f"{agency.name} done"])
        return Agent(agency.name, model=self.models[agency.name], tools=tools)

    def answer(self, run, halt):
        call = halt.input["call_id"]
        said = self.mission.answers[call]
        given = {"happened": {"value": f"{call} said"}, "failed": {"error": "no"}}.get(said, {"did_not_happen": True})
        run.resolve(halt.subject, **given)
        return call

    def shown(self):
        """Return the call outcomes that each model saw in its last request."""
        found = {}
        for name, scripted in self.models.items():
            if asked := scripted.received():
                told = [each for each in asked[-1].messages if isinstance(each, ToolMessage)]
                found[name] = [
                    "interrupted" if each.interrupted else "error" if each.error else f"output {each.output}"
                    for each in told
                ]
        return found


def settled(book, seed):
    """Check that a mission and the model agree, and return the result."""
    mission = model.an_agent(random.Random(seed))
    expected, staff = model.Agents(mission), Staff(mission)
    wanted, context = expected.run(), f"AGENTBOOK_SEED={seed}: {mission}"
    run = book.start(staff.boss, "go", run_id=f"m{seed}", saga=mission.saga)
    halts = []
    while True:
        try:
            found = ("completed", run.wait(DEADLINE))
        except RunHalted as halted:
            halts.append(staff.answer(run, halted.halt))
            continue
        except SagaAborted as aborted:
            kept = sorted(told(run, key) for key in aborted.uncompensated)
            found = ("aborted", [told(run, key) for key in aborted.compensated], kept)
        break
    assert found == wanted, context
    assert (staff.effects, staff.undos, halts) == (expected.effects, expected.undos, expected.halts), context
    # A rollback sends no model request, so each model has seen only the earlier outcomes.
    shown = {name: told_ for name, told_ in expected.shown.items() if told_ or name in staff.shown()}
    if wanted[0] == "completed":
        assert staff.shown() == shown, context
    else:
        for name, seen in staff.shown().items():
            assert seen == expected.shown[name][: len(seen)], context
    assert run.check(), context
    return wanted[0], len(halts), any(each == "interrupted" for seen in expected.shown.values() for each in seen)


def told(run, name):
    """Return the id of a call, given its name in a `SagaAborted`."""
    return run.calls().find(name.split()[0]).input["call_id"]


def test_random_agents_execute_and_compensate_as_the_reference_model_predicts(book):
    met = {"completed": 0, "aborted": 0, "halts": 0, "interrupted": 0}
    for seed in range(SEED, SEED + MANY):
        end, halts, interrupted = settled(book, seed)
        met[end] += 1
        met["halts"] += halts
        met["interrupted"] += interrupted
    print(f"agents: {met}")
    assert min(met.values()) > MANY // 20, f"some end is hardly ever met: {met}"
