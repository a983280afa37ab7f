"""Handlers and workflows as they are declared: what they hold, and what is refused."""

import asyncio
import math

import pytest

from agentbook import Agent, LoopBounds, RetryPolicy, ScriptedModel, StepSpec, Workflow, handler
from agentbook.errors import ConfigError


def handler_of(name, **options):
    @handler(name, **options)
    async def work(ctx):
        pass

    return work


A, B = handler_of("a"), handler_of("b")


def test_steps_stand_after_those_they_depend_on_whatever_the_order_of_their_writing():
    flow = Workflow(
        steps=[
            StepSpec("last", A, after=["left", "right"]),
            StepSpec("right", A, after=["first"]),
            StepSpec("left", A, after=["first"]),
            StepSpec("first", A),
        ]
    )
    order = [spec.name for spec in flow.steps]
    assert order[0] == "first"
    assert order[-1] == "last"


def test_a_step_has_the_bounds_of_its_task_unless_it_names_its_own():
    task = handler_of("t", retry=RetryPolicy(max_attempts=2), timeout=5, loop=LoopBounds(max_iterations=3))
    plain, own = StepSpec("plain", task), StepSpec("own", task, timeout=1, retry=RetryPolicy(max_attempts=7))
    assert (plain.retry, plain.timeout, plain.loop) == (task.retry, 5, task.loop)
    assert (own.retry.max_attempts, own.timeout, own.loop) == (7, 1, task.loop)


def test_an_agent_brings_the_bound_on_its_turns_into_a_step():
    agent = Agent("g", model=ScriptedModel(["hi"]), max_iterations=4, timeout=9)
    spec = StepSpec("g", agent)
    assert (spec.loop.max_iterations, spec.timeout) == (4, 9)


def test_several_steps_may_run_one_task():
    assert len(Workflow(steps=[StepSpec("one", A), StepSpec("two", A, after=["one"])]).steps) == 2


@pytest.mark.parametrize(
    ("steps", "said"),
    [
        (list, "has no steps"),
        (lambda: [StepSpec("x", A), StepSpec("x", B)], "two steps named x"),
        (lambda: [StepSpec("x", A, after=["y"])], "step x comes after y, which is not there; the steps are: x"),
        (lambda: [StepSpec("x", A, after=["x"])], "wait for each other: x → x"),
        (lambda: [StepSpec("x", A, after=["y"]), StepSpec("y", B, after=["x"])], "wait for each other"),
        (lambda: [A], r"is not a StepSpec: write StepSpec\('name'"),
        (lambda: [StepSpec("x", A), StepSpec("y", handler_of("a"))], "two different tasks are named a"),
        (lambda: [StepSpec("x", lambda ctx: None)], "neither an Agent nor a handler"),
        (lambda: [StepSpec("x", A, after="y")], r"after is a list: after=\['y'\]"),
        (lambda: [StepSpec("x", A, timeout=0)], "step x: timeout is a positive number"),
        (lambda: [StepSpec("x", A, timeout=math.nan)], "timeout is a positive number"),
        (lambda: [StepSpec("two words", A)], "step"),
        (lambda: [StepSpec("a.b", A)], "step"),
        (lambda: [StepSpec("", A)], "step"),
    ],
)
def test_a_workflow_that_cannot_be_run_is_refused_and_says_why(steps, said):
    with pytest.raises(ConfigError, match=said):
        Workflow("w", steps=steps())


@pytest.mark.parametrize(
    ("declare", "said"),
    [
        (lambda: handler(lambda ctx: None), r'name the type: @handler\("name"\)'),
        (lambda: handler("x")(lambda ctx: None), "decorates an async function of one argument"),
        (lambda: handler("x")(asyncio.wait_for), "decorates an async function of one argument"),
        (lambda: handler("two words"), "handler"),
        (lambda: handler("x", timeout=-1), "handler x: timeout is a positive number"),
    ],
)
def test_what_cannot_be_a_handler_is_refused_where_it_is_declared(declare, said):
    with pytest.raises(ConfigError, match=said):
        declare()


def test_the_code_of_a_workflow_follows_its_steps_and_its_arrows_but_not_its_bounds():
    def flow(task=A, after=(), **options):
        return Workflow(steps=[StepSpec("x", task, **options), StepSpec("y", B, after=after)]).code

    assert flow() == flow() == flow(timeout=3)
    assert len({flow(), flow(after=["x"]), flow(handler_of("other"))}) == 3
