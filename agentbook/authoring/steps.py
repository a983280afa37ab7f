"""`Workflow`: a run of several steps, each an agent or a handler, in the order its arrows say."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from graphlib import CycleError, TopologicalSorter
from typing import Any, cast

from agentbook.authoring.agents import BaseAgent, SubAgent, WrappedAgent
from agentbook.authoring.fingerprints import Declared
from agentbook.authoring.workflows import Handler, WorkflowFunction, check_timeout
from agentbook.durable.agent_calls import TheirAgent, as_declared, if_declared
from agentbook.errors import ConfigError
from agentbook.ids import check_name
from agentbook.journal.redaction import Redactor
from agentbook.runs.limits_and_retries import LoopBounds, RetryPolicy

Runnable = BaseAgent | Handler[Any] | WorkflowFunction
"""What a step can run."""


@dataclass(frozen=True, slots=True, init=False)
class StepSpec:
    """One step of a workflow.

    It is given the run's input; what the steps before it completed with is in ``ctx.results``. An agent is
    told both: ``{"input": …, "results": {step: output}}``.

    Attributes:
        name: its name within the workflow.
        task: what it runs.
        after: the steps that must have completed before it begins.
        retry: how a failed attempt of a turn is tried again; what the task says if None.
        timeout: seconds that an attempt of a turn may take, counted as its task does; what the task says if None.
        loop: what bounds its turns; what the task says if None.

    Raises:
        ConfigError: something of it cannot serve.
    """

    name: str
    task: Runnable
    after: tuple[str, ...]
    retry: RetryPolicy | None
    timeout: float | None
    loop: LoopBounds | None

    def __init__(
        self,
        name: str,
        task: Runnable | TheirAgent,
        *,
        after: Sequence[str] = (),
        retry: RetryPolicy | None = None,
        timeout: float | None = None,
        loop: LoopBounds | None = None,
    ) -> None:
        check_name("step", name)
        check_timeout(f"step {name}", timeout)
        task = as_declared(task)
        if not isinstance(task, BaseAgent | Handler | WorkflowFunction):  # pyright: ignore[reportUnnecessaryIsInstance] - people pass functions
            raise ConfigError(
                f"step {name}: {task!r} is neither an Agent nor a handler: decorate it with @handler or @workflow"
            )
        if isinstance(after, str):
            raise ConfigError(f"step {name}: after is a list: after=[{after!r}]")
        given = {
            "name": name, "task": task, "after": tuple(after), "retry": retry or task.retry,
            "timeout": timeout if timeout is not None else task.timeout, "loop": loop or task.loop,
        }  # fmt: skip
        for field, value in given.items():
            object.__setattr__(self, field, value)


@dataclass(frozen=True, eq=False, init=False)
class Workflow(Declared):
    """Steps that depend on each other: a run of it does them in the order of their arrows, several at once.

    One step that fails for good ends the run, and the others with it. The run's output is that of its last
    step; if several steps have none after them, a dict of theirs by name.

    Attributes:
        name: what it is called in lists and views.
        steps: its steps, each after those it depends on.

    Raises:
        ConfigError: two steps of one name, a step after one that is not there, or a circle.

    Example:
        >>> from agentbook import StepSpec, Workflow, handler
        >>> @handler("fetch")
        ... async def fetch(ctx):
        ...     await ctx.complete(f"page of {ctx.input}")
        >>> @handler("count")
        ... async def count(ctx):
        ...     await ctx.complete(len(ctx.results["fetch"]))
        >>> Workflow("pages", steps=[StepSpec("fetch", fetch), StepSpec("count", count, after=["fetch"])]).name
        'pages'
    """

    name: str
    steps: tuple[StepSpec, ...]

    def __init__(self, name: str = "workflow", *, steps: Sequence[StepSpec]) -> None:
        check_name("workflow", name)
        if not steps:
            raise ConfigError(f"workflow {name} has no steps")
        by_name: dict[str, StepSpec] = {}
        for spec in steps:
            if not isinstance(spec, StepSpec):  # pyright: ignore[reportUnnecessaryIsInstance] - people pass handlers
                raise ConfigError(f"workflow {name}: {spec!r} is not a StepSpec: write StepSpec('name', {spec!r})")
            if by_name.setdefault(spec.name, spec) is not spec:
                raise ConfigError(f"workflow {name} has two steps named {spec.name}")
        for spec in steps:
            missing = [before for before in spec.after if before not in by_name]
            if missing:
                raise ConfigError(
                    f"workflow {name}: step {spec.name} comes after {', '.join(missing)}, which is not there; "
                    f"the steps are: {', '.join(by_name)}"
                )
        _check_types(name, steps)
        try:
            order = tuple(TopologicalSorter({spec.name: spec.after for spec in steps}).static_order())
        except CycleError as error:
            raise ConfigError(f"workflow {name}: its steps wait for each other: {' → '.join(error.args[1])}") from None
        object.__setattr__(self, "name", name)
        object.__setattr__(self, "steps", tuple(by_name[each] for each in order))

    @property
    def made_of(self) -> list[object]:
        return [[spec.name, spec.task, spec.task.code, *spec.after] for spec in self.steps]


def _check_types(name: str, steps: Sequence[StepSpec]) -> None:
    """One type is one task: a worker finds what to run by the type alone."""
    tasks: dict[str, Runnable] = {}
    for spec in steps:
        if tasks.setdefault(spec.task.name, spec.task) is not spec.task:
            raise ConfigError(
                f"workflow {name}: two different tasks are named {spec.task.name}; give one of them another name"
            )


def declared_in(namespace: Mapping[str, object]) -> dict[str, Runnable | Workflow]:
    """Return the agents, handlers and workflows of a module or a notebook, by their variables.

    An agent of Pydantic AI stands for the `PydanticAgent` that was made of it there, if there is just one.
    """
    values = dict(namespace)
    wrappers = {each for name, each in values.items() if isinstance(each, WrappedAgent) and not name.startswith("_")}
    found: dict[str, Runnable | Workflow] = {}
    for variable, value in values.items():
        made = [each for each in wrappers if each.agent is value]
        what = made[0] if len(made) == 1 else if_declared(value)
        if isinstance(what, BaseAgent | Handler | Workflow | WorkflowFunction):
            found[variable] = cast("Runnable | Workflow", what)
    return found


def prepare(what: Runnable | Workflow, redactor: Redactor) -> None:
    """Make sure that its models can be asked, and that their keys are written nowhere.

    Raises:
        MissingExtra, ConfigError: what one of them raises that cannot be; the text says what to install or set.
    """
    for agent in _agents(what):
        agent.prepare(redactor)


def _agents(what: Runnable | Workflow) -> Iterator[BaseAgent]:
    """The agents that take part, those below others too."""
    if isinstance(what, Workflow):
        for task in {spec.task.name: spec.task for spec in what.steps}.values():
            yield from _agents(task)
    elif isinstance(what, BaseAgent):
        yield what
        for tool in what.tools:
            if isinstance(tool, SubAgent):
                yield from _agents(tool.agent)
