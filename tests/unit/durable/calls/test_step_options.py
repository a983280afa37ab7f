"""The public signatures name each option that a step or a tool can take, so that editors can show them."""

import inspect
import typing

import pytest

from agentbook import Task, Tool, WorkflowContext, tool
from agentbook.durable.calls.call_policy import CallPolicy
from agentbook.durable.calls.named.saga import Saga

OF_TOOLS = ("approve", "cache", "compensate", "state")


@pytest.mark.parametrize(
    ("function", "omitted"), [(WorkflowContext.step, ()), (Task, ()), (Saga.do, ("read_only", "on_unknown"))]
)
def test_a_signature_has_every_option_with_its_default(function, omitted):
    expected = {name: default for name, default in CallPolicy()._asdict().items() if name not in omitted + OF_TOOLS}
    for variant in (function, *typing.get_overloads(function)):
        defaults = {name: parameter.default for name, parameter in inspect.signature(variant).parameters.items()}
        assert expected.items() <= defaults.items()


@pytest.mark.parametrize("function", [tool, Tool])
def test_a_tool_declares_failures_and_repetitions_as_a_step_does(function):
    parameters = inspect.signature(function).parameters
    assert (parameters["failed_on"].default, parameters["repeat"].default) == (None, False)
