"""Two kernels of one notebook that execute the same cell at the same moment."""

from __future__ import annotations

import pytest
from support.agents.ledger import Ledger
from support.kernels import Kernel

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded

# The span of a start opens when the kernel has chosen its run's id, and has not stored the run yet.
BARRIER = """
from opentelemetry import trace
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from support.processes import wait_until

class Barrier(SpanProcessor):
    name = None

    def on_start(self, span, parent_context=None):
        if span.name.startswith("start payer") and self.name:
            (gates / f"{self.name}-{os.getpid()}").touch()
            wait_until(lambda: len(list(gates.glob(f"{self.name}-*"))) == 2)

barrier = Barrier()
provider = TracerProvider()
provider.add_span_processor(barrier)
trace.set_tracer_provider(provider)
"""


@pytest.fixture(scope="module")
def kernels(tmp_path_factory, setup_cell):
    folder = tmp_path_factory.mktemp("notebook")
    (folder / "shop.ipynb").touch()
    kernels = [Kernel(folder, JPY_SESSION_NAME="shop.ipynb").start() for _ in range(2)]
    try:
        for number, kernel in enumerate(kernels):
            assert not kernel.execute(f"{setup_cell}{BARRIER}# the history of kernel {number}").errors
        yield kernels
    finally:
        for kernel in kernels:
            kernel.stop()
        embedded.down(Settings(dir=folder / "store"), force=True)


def race(kernels, name, sources):
    """Execute the cell `name` in both kernels. Return the cells, and the calls that they have made."""
    ledger = Ledger(kernels[0].folder / "ledger")
    before = len(ledger.entries())
    # With one agent, the loser of an earlier race would take that cell for a lost one, and ask before it pays.
    payer = f"Agent('payer_{name}', model=ScriptedModel([asks('pay', 'what'), 'done']), tools=[pay])"
    for kernel in kernels:
        assert not kernel.execute(f"barrier.name = {name!r}\npayer = {payer}").errors
    cells = [kernel.begin(source, cellId=name) for kernel, source in zip(kernels, sources, strict=True)]
    cells = [cell.wait() for cell in cells]
    return cells, [(entry.name, entry.key) for entry in ledger.entries()[before:]]


@pytest.mark.rule("one-start-wins")
@pytest.mark.parametrize(
    ("name", "source", "refusal"),
    [
        ("unnamed", "%%turn payer --wait\nTEXT", "Another kernel has just started"),
        ("named", "%%turn payer --wait --run shop\nTEXT", "taken by a run with a different input"),
        ("python", "book.start(payer, 'TEXT', cell='own').wait()", "taken by a run with a different input"),
    ],
    ids=["unnamed", "named", "python"],
)
def test_of_two_texts_for_a_new_cell_only_one_is_sent(kernels, name, source, refusal):
    texts = ["ten", "twenty"]
    cells, calls = race(kernels, name, [source.replace("TEXT", text) for text in texts])
    won = [text for text, cell in zip(texts, cells, strict=True) if refusal not in f"{cell.text} {cell.errors}"]
    assert len(won) == 1
    assert calls == [("model", won[0]), ("pay", won[0])]


@pytest.mark.rule("one-start-wins")
def test_with_the_same_text_both_kernels_show_one_run(kernels):
    cells, calls = race(kernels, "same", ["%%turn payer --wait\nthirty"] * 2)
    assert calls == [("model", "thirty"), ("pay", "thirty")]
    assert [cell.answer for cell in cells] == ["done", "done"]


def test_with_the_same_rows_both_kernels_share_one_batch(kernels):
    cells, calls = race(kernels, "batch", ["assert book.map(payer, ['ten'], name='bills').output[0] == 'done'"] * 2)
    assert calls == [("model", "ten"), ("pay", "ten")]
    assert [cell.errors for cell in cells] == [[], []]
