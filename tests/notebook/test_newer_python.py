"""A notebook may use what Python 3.15 has added: lazy imports and sentinels, beside the aliases of 3.12."""

from __future__ import annotations

import sys

import pytest

pytestmark = pytest.mark.skipif(sys.version_info < (3, 15), reason="This syntax needs Python 3.15.")

SHOP = """
lazy from rates import RATE, fee
type Cents = int
type Nested = list[Nested | Cents]
type Pair[T] = tuple[T, T]
UNSET = sentinel("UNSET")
DISCOUNTS = [UNSET]

@tool(replay="unsafe")
def bill(cents: Cents, rest: Nested, pair: Pair[int]) -> int:
    return fee(cents) + RATE + (DISCOUNTS[0] is UNSET)

call = ToolCall("bill", {"cents": 2, "rest": [[1]], "pair": [1, 2]})
script = [call, lambda request: str(request.messages[-1].output)]
biller = Agent("biller", model=ScriptedModel(script), tools=[bill])
"""


@pytest.fixture(autouse=True)
def rates(kernel):
    (kernel.folder / "rates.py").write_text("RATE = 3\ndef fee(cents):\n    return cents * RATE\n")
    assert not kernel.execute("import sys; sys.modules.pop('rates', None)").errors


def test_the_first_use_of_a_lazy_import_is_no_edit(kernel):
    assert not kernel.execute(SHOP).errors
    for _ in range(2):
        cell = kernel.execute("%%turn biller --run lazy --wait\nBill {RATE}.")
        assert cell.answer == "10"
    assert kernel.value("[run.id for run in book.runs(agent='biller') if 'lazy' in run.id]") == "['lazy']"
    assert "Bill 3." in cell.card


def test_a_lazy_import_names_an_agent(kernel):
    (kernel.folder / "desk.py").write_text(
        "from agentbook import *\nclerk = Agent('clerk', model=ScriptedModel(['Hi.']))"
    )
    kernel.execute("lazy from desk import clerk")
    cell = kernel.execute("%%turn clerk --wait\nHello.")
    assert not cell.text
    assert cell.answer == "Hi."


def test_a_crashing_process_gets_lazy_imports_aliases_and_sentinels(kernel):
    assert not kernel.execute(SHOP).errors
    kernel.execute("%crash after_result:bill")
    assert "was killed (SIGKILL) at after_result" in kernel.execute("%%turn biller --run crashed --wait\nBill.").text
    assert kernel.execute("%resume crashed --wait").answer == "10"
