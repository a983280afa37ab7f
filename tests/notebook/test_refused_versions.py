"""A version of a library that lacks a private name is refused in a cell (tests/unit/test_private_names.py)."""

from __future__ import annotations

import pytest

WITHOUT_METHOD = """
import agentbook
import pydantic_ai
from pydantic_ai.durable_exec import BaseDurabilityCapability

del BaseDurabilityCapability._invoke_capability_operation
support = pydantic_ai.Agent("test", name="support")
"""


@pytest.fixture(scope="module")
def upgraded(kernel):
    assert not kernel.execute(WITHOUT_METHOD).errors
    return kernel


@pytest.mark.parametrize(
    "route",
    [
        'await support.run("Hello.", capabilities=[agentbook.Durable("hello")])',
        "agentbook.PydanticAgent(support)",
        'book.start(support, "Hello.")',
        "%%turn support\nHello.",
    ],
)
def test_no_route_starts_an_agent_of_a_pydantic_ai_without_an_overridden_method(upgraded, route):
    cell = upgraded.execute(route)
    shown = "".join([cell.text, *cell.errors])  # IPython prints a magic's error
    assert "it has no BaseDurabilityCapability._invoke_capability_operation" in shown
    assert upgraded.value("len(book.runs())") == "0"


def test_an_ipykernel_that_cannot_address_a_prompt_is_refused(kernel):
    cell = kernel.execute("""
from unittest.mock import PropertyMock, patch
from agentbook.book.runtime.front_end import KernelCell

missing = PropertyMock(side_effect=AttributeError)
with patch.object(type(get_ipython().kernel), "_parent_ident", missing, create=True):
    KernelCell()
""")
    assert "._parent_ident, which agentbook needs" in "".join(cell.errors)
