"""Since Python 3.14, an annotation may name something that only type checkers import, without a `__future__` import."""

import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest

from agentbook import ConfigError, SagaAborted, happened, journaled_tools, tool, workflow
from agentbook.crashlab.pickling import pickled, unpickled

if sys.version_info < (3, 14):
    pytest.skip("Python 3.13 evaluates an annotation where it is defined.", allow_module_level=True)

if TYPE_CHECKING:
    from decimal import Decimal

    from agentbook import WorkflowContext


@dataclass
class Receipt:
    order: int
    tip: Decimal | None = None


def charge(order: int, tip: Decimal | None = None) -> Receipt:
    return Receipt(order, tip)


def look_up(key: str, *, limit: Decimal | None = None):
    return happened(Receipt(0))


def key_of(order: int, tip: Decimal | None) -> str:
    return f"order-{order}"


def test_a_workflow_and_its_steps_may_have_such_annotations(book):
    refunded = []

    def refund(receipt: Receipt | Decimal) -> None:
        refunded.append(receipt)

    @workflow()
    async def checkout(run: WorkflowContext, receipt: Receipt):
        async with run.saga() as saga:
            await saga.do("charge", charge, receipt.order, undo=refund, reconcile=look_up, once=key_of)
            raise ValueError("sold out")

    with pytest.raises(SagaAborted, match="sold out"):
        book.start(checkout, Receipt(42)).wait()
    assert refunded == [Receipt(42)]


def test_a_function_of_another_library_may_have_such_annotations():
    (wrapped,) = journaled_tools([charge], approve=["charge"])
    assert wrapped.__name__ == "charge"


def test_a_tool_needs_its_types_and_names_the_missing_one():
    with pytest.raises(ConfigError, match="cannot resolve the annotation 'Decimal'"):
        tool(replay="unsafe")(charge)

    def archive(receipt: Receipt) -> None: ...

    with pytest.raises(ConfigError, match="a field of a parameter's class has an annotation that cannot be resolved"):
        tool(replay="unsafe")(archive)


def test_the_crash_laboratory_names_the_missing_type():
    def local(tip: Decimal) -> None: ...

    with pytest.raises(ConfigError, match=r"Cannot send local .* 'Decimal'"):
        pickled(local, "local")


def test_the_crash_laboratory_copies_a_dataclass_that_names_itself_without_its_globals():
    names = {"__name__": "__main__", "dataclass": dataclass, "rows": (row for row in "ab")}
    exec("@dataclass\nclass Part:\n    parts: list[Part]", names)
    assert unpickled(pickled(names["Part"]([]), "part")).parts == []
