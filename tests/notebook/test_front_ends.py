"""Which cell a magic is in VS Code, in a front end without cell ids, and for each visitor of Voilà."""

from __future__ import annotations

from itertools import count

import pytest
from support.agents.ledger import Ledger
from support.kernels import FORGET, Kernel
from support.vs_code import Document, kept_outputs, uri_of
from support.widget_requests import ask

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded

numbers = count()

AGENT = """
async def clerk(request):
    heard = [message.content for message in request.messages if message.role == "user"]
    if heard[-1].startswith("pay") and request.messages[-1].role == "user":
        return ToolCall("pay", {"what": f"{heard[0]}: {heard[-1]}"})
    return " | ".join(heard)

clerk = Agent("clerk", model=clerk, tools=[pay])
"""


class Session:
    """A user's notebook in VS Code, and the payments that were made from it."""

    def __init__(self, kernel):
        self.kernel = kernel
        self.number = next(numbers)
        self.document = Document(kernel, f"shop{self.number}.ipynb")
        self._before = len(self._payments())
        self._runs_before = self._runs()

    def restart(self):
        assert not self.kernel.execute(AGENT + FORGET).errors
        self.document.attach()

    def reopen(self):
        self.document.renumber()
        self.restart()

    def write(self, *sources):
        """Add cells and execute them, without saving."""
        cells = [self.document.add(source) for source in sources]
        for cell in cells:
            assert self.document.run(cell).text == ""
        return cells

    def save(self):
        """Save, and wait until the kernel has noticed without executing another cell."""
        uris = {uri_of(self.document.path, cell.number) for cell in self.document.cells}
        waiting = f"print(flush=True)\nwhile {uris}.intersection(receipts._unsaved): time.sleep(0.01)"
        cell = self.kernel.begin(f"import time\nfrom agentbook.notebook import receipts\n{waiting}")
        self.kernel.until(lambda: cell.text)
        self.document.save()
        assert not cell.wait().errors

    def asks(self, cell, source):
        """Execute an edited cell, and return whether its payment waits for an approval."""
        self.document.run(cell, source)
        return "pay" in self.kernel.value("[item.prompt for item in book.get(book.last_run).pending(DEADLINE)]")

    @property
    def paid(self):
        return self._payments()[self._before :]

    @property
    def started(self):
        """The number of runs and tries that the notebook has started."""
        return self._runs() - self._runs_before

    def _runs(self):
        return int(self.kernel.value("len(book.runs(limit=None))"))

    def _payments(self):
        return [entry.key for entry in Ledger(self.kernel.folder / "ledger").entries() if entry.name == "pay"]


@pytest.fixture
def session(kernel):
    session = Session(kernel)
    session.restart()
    return session


def two_orders(session):
    return session.write("%%turn clerk --wait\nA", "%followup --wait pay", "%%turn clerk --wait\nB")


@pytest.mark.rule("recorded-work-is-not-repeated")
def test_in_vs_code_a_new_kernel_knows_saved_and_unsaved_cells_and_asks_after_an_edit(session, setup_cell):
    cells = two_orders(session)
    session.save()
    cells += session.write("%followup --wait pay")
    session.kernel.stop()
    session.kernel.start().execute(setup_cell)
    session.reopen()
    assert [session.document.run(cell).answer for cell in cells] == ["A", "A | pay", "B", "B | pay"]
    assert session.asks(cells[1], "%followup pay 40")
    assert session.paid == ["A: pay", "B: pay"]


@pytest.mark.rule("recorded-work-is-not-repeated")
@pytest.mark.parametrize("saved", ["before", "afterwards", "never"])
def test_in_vs_code_a_cell_is_the_same_after_a_restart_whenever_it_is_saved(session, saved):
    document = session.document
    sources = ["%%turn clerk --wait\nA", "%followup --wait pay", "%%turn clerk --wait\nB", "%followup --wait pay"]
    cells = [document.add(source) for source in sources]
    if saved == "before":
        document.save()
    for _ in range(2):
        assert [document.run(cell).answer for cell in cells] == ["A", "A | pay", "B", "B | pay"]
        session.restart()
        if saved == "afterwards":
            document.save()
    assert (session.started, session.paid) == (2, ["A: pay", "B: pay"])


@pytest.mark.rule("recorded-work-is-not-repeated")
@pytest.mark.parametrize("options", ["", "--run order-{}"])
@pytest.mark.parametrize("saves_the_edit", [True, False])
def test_in_vs_code_an_edit_in_the_next_session_asks(session, options, saves_the_edit):
    options = options.format(session.number)
    (turn,) = session.write(f"%%turn clerk --wait {options}\npay 30")
    session.save()
    session.reopen()
    turn.source = f"%%turn clerk {options}\npay 40"
    if saves_the_edit:
        session.document.add("x = 1", at=0)
        session.document.save()
    assert session.asks(turn, turn.source)
    assert session.paid == ["pay 30: pay 30"]


@pytest.mark.parametrize("saves_the_edit", [True, False])
def test_in_vs_code_an_edited_follow_up_starts_a_try(session, saves_the_edit):
    turn, _, follow_up = session.write("%%turn clerk --wait\nA", "x = 1", "%followup --wait pay 30")
    session.save()
    session.reopen()
    follow_up.source = "%followup pay 40"
    if saves_the_edit:
        session.document.save()
    session.document.run(turn)  # without the cell between them, so that this is no Run All
    assert session.asks(follow_up, follow_up.source)
    assert session.paid == ["A: pay 30"]


def test_in_vs_code_a_saved_follow_up_stays_with_its_conversation(session):
    _, follow_up, other = two_orders(session)
    session.save()
    session.reopen()
    session.document.run(other)
    shown = session.document.run(follow_up)
    assert (shown.answer, shown.text) == ("A | pay", "")
    assert session.document.run(follow_up, "%followup --wait no").answer == "A | no"


def test_in_vs_code_run_all_follows_the_order_of_the_saved_cells(session):
    document = session.document
    _, deleted, _ = session.write("%%turn clerk --wait\nA", "%followup --wait one", "%followup --wait two")
    document.cells.remove(deleted)
    document.add("%followup --wait three", at=1)
    session.save()
    assert [document.run(cell).answer for cell in document.cells] == ["A", "A | three", "A | three | two"]


@pytest.mark.parametrize("source", ["%%turn clerk\nA", "print('no card')"])
def test_in_vs_code_a_cell_keeps_no_outputs_of_its_previous_execution(kernel, source):
    kernel.execute(AGENT)
    document = Document(kernel, f"again{next(numbers)}.ipynb")
    cell = document.add(source)
    first = document.run(cell)
    second = document.run(cell)
    assert {output.parent for output in kept_outputs(first, second)} == {second.message}


def test_in_vs_code_a_cell_keeps_what_precedes_a_nested_cell_and_what_other_extensions_print(kernel):
    document = Document(kernel, f"nested{next(numbers)}.ipynb")
    kernel.execute("def hook(info): print('hook')\nget_ipython().events.register('pre_run_cell', hook)")
    kernel.execute("%reload_ext agentbook")
    cell = document.run(document.add("print('outer')\nget_ipython().run_cell('print(1)');"))
    kernel.execute("get_ipython().events.unregister('pre_run_cell', hook)")
    assert "".join(output.content["text"] for output in kept_outputs(cell)).split() == ["hook", "outer", "hook", "1"]


def test_jupyterlab_recognizes_the_cells_that_vs_code_has_saved(session):
    cells = two_orders(session)
    session.save()
    session.restart()
    kernel = session.kernel
    kernel.execute(f"del __vsc_ipynb_file__; os.environ['JPY_SESSION_NAME'] = {str(session.document.path)!r}")
    assert [kernel.execute(cell.source, cellId=cell.id).answer for cell in cells] == ["A", "A | pay", "B"]
    assert (session.started, session.paid) == (2, ["A: pay"])


@pytest.mark.rule("recorded-work-is-not-repeated")
@pytest.mark.parametrize("front_end", ["VS Code", "classic"])
@pytest.mark.parametrize("magic", ["%followup --wait", "%followup --run run --wait"])
def test_an_old_follow_up_without_an_id_shows_its_answer_and_sends_nothing(session, front_end, magic):
    document = session.document
    execute = document.run if front_end == "VS Code" else lambda cell: session.kernel.execute(cell.source)
    sources = ["%%turn clerk --wait -o run\nA", f"{magic} pay", "%%turn clerk --wait -o run\nB", f"{magic} more"]
    first, old, second, new = map(document.add, sources)
    for cell in (first, old, second):
        execute(cell)
    session.restart()
    execute(second)
    shown = execute(old)
    assert shown.answer == "A | pay"
    assert "Nothing was sent" in shown.text
    assert execute(new).answer == "B | more"
    execute(first)
    assert execute(old).text == ""
    assert session.paid == ["A: pay"]


def test_without_an_id_a_magic_that_cannot_tell_its_run_is_refused(session):
    cells = [*two_orders(session), *session.write("%followup --wait pay", "%%turn clerk --wait --conversation\nC")]
    session.restart()
    for source in ("%followup new", "%cancel", "%steer stop"):
        assert "has not shown a run yet" in session.document.run(session.document.add(source)).text
    session.document.run(cells[-1])
    refusal = session.document.run(cells[1]).text
    assert "Nothing was sent" in refusal
    current = session.kernel.value("book.last_run").strip("'")
    assert current in refusal
    assert session.document.run(cells[1], f"%followup --run {current} --wait pay").answer == "C | pay"
    assert session.paid == ["A: pay", "B: pay", "C: pay"]


def test_an_old_follow_up_without_an_id_finishes_its_answer_and_stays_with_a_purged_run(session):
    gate = f"gate-{session.number}"
    holding = "ScriptedModel(['hi', ToolCall('hold', {'gate': gate}), 'done'])"
    sources = [f"{gate=}\nslow = Agent('slow', model={holding}, tools=[hold])", "%%turn slow --wait -o old\nA"]
    agent, _, follow_up = session.write(*sources, "%followup on")
    session.restart()
    session.document.run(agent)
    session.write("%%turn clerk --wait\nB")
    session.kernel.open_gate(gate)
    assert session.document.run(follow_up, "%followup --wait on").answer == "done"
    session.kernel.execute("book.purge(book.runs(agent='slow')[0].id)")
    assert "Nothing was sent" in session.document.run(follow_up).text
    assert session.kernel.value("book.get(book.last_run).inputs()") == "[]"


def test_an_unsaved_copy_of_a_follow_up_never_changes_the_originals_conversation(session):
    *_, other = two_orders(session)
    session.save()
    session.reopen()
    session.document.run(other)
    copy = session.document.add("%followup --wait pay")
    assert "Nothing was sent" in session.document.run(copy).text
    assert session.document.run(copy, "%followup --wait pay now").answer == "B | pay now"


def test_a_crash_cell_is_not_repeated_once_it_is_saved_and_is_not_another_notebooks(session):
    cell = session.document.add('%crash run greeter "hi" --pause after_model')
    assert "already started" not in session.document.run(cell).text
    session.document.save()
    assert "already started" in session.document.run(cell).text
    session.kernel.until(lambda: session.started == 1)
    session.document = Document(session.kernel, f"other{session.number}.ipynb")
    session.restart()
    assert "already started" not in session.document.run(session.document.add(cell.source)).text


@pytest.mark.rule("recorded-work-is-not-repeated")
def test_a_job_for_each_order_names_its_run_in_every_magic_and_repeats_nothing(session):
    kernel = session.kernel
    job = ["%%turn clerk --wait --run {shop}-{order}\n{order}", "%%turn clerk --wait --run log-{shop}-{order}\nlog"]
    job += ["%followup --run {shop}-{order} --wait pay", "%followup --wait {order}", "%chat {shop}-{order}"]
    for started, order in enumerate((41, 42, 42)):
        session.restart()
        kernel.execute(f"del __vsc_ipynb_file__\n{order=}\n{started=}\nshop = 'shop{session.number}'")
        cells = [kernel.execute(source, allow_stdin=False) for source in job]
        assert [cell.text for cell in cells] == [""] * len(job)
        assert cells[-1].answer == f"{order} | pay | {order}"
    assert session.paid == ["41: pay", "42: pay"]
    assert "not found" in kernel.execute("%followup --run order-{order} pay", allow_stdin=False).text


def test_a_job_fails_if_its_try_holds_an_effect(session):
    name = f"job{session.number}"
    session.kernel.execute("del __vsc_ipynb_file__")
    for order in (41, 42):
        session.kernel.execute(f"{order=}")
        cell = session.kernel.execute("%%turn clerk --wait\npay {order}", allow_stdin=False, cellId=name)
    assert "An earlier try has already called pay" in cell.errors[0]
    assert session.paid == ["pay 41: pay 41"]


@pytest.fixture
def visitors(tmp_path, setup_cell):
    kernels = [Kernel(tmp_path, VOILA_BASE_URL="/", AGENTBOOK_VISITOR_RIGHT="run").start() for _ in range(2)]
    try:
        for kernel in kernels:
            assert not kernel.execute(setup_cell + AGENT, allow_stdin=False).errors
        yield kernels
    finally:
        for kernel in kernels:
            kernel.stop()
        embedded.down(Settings(dir=tmp_path / "store"), force=True)


@pytest.mark.rule("recorded-work-is-not-repeated")
def test_each_visitor_of_voila_has_conversations_of_their_own(visitors):
    pages = [
        ["%%turn clerk --wait -o run\nhi", "%followup --wait {who}"],
        ["%%turn clerk --wait --run desk\nhi", "%%turn clerk --wait --run desk -o run\n{who}"],
        ["%%turn clerk --wait --run chat -o run\nhi", "%followup --run chat --wait {who}"],
        ["run = book.start(clerk, 'hi', cell='own', conversation=True)\nrun.wait()", "run.follow_up(who);"],
    ]
    for who, kernel in zip(("ada", "ben"), visitors, strict=True):
        kernel.execute(f"who = {who!r}")
        for page in pages:
            assert [kernel.execute(source, allow_stdin=False).text for source in page] == ["", ""]
            assert kernel.value("run.wait()") == f"'hi | {who}'"
    assert visitors[0].value("len(book.runs())") == "8"


UNKNOWN_PAYMENT = """
import agentbook

@agentbook.workflow()
async def paying(run, order):
    def pay(order):
        raise TimeoutError("The bank did not respond.")

    return await run.step("card", pay, order, once="pay:{order}")

run = book.start(paying, 7)
run.wait()
"""


def test_a_visitor_cannot_resolve_an_effect_key_that_another_visitor_shares(visitors):
    for kernel in visitors:
        assert "RunHalted" in kernel.execute(UNKNOWN_PAYMENT, allow_stdin=False).errors[0]
    second = visitors[1]
    card = second.execute("run", allow_stdin=False).chat
    reply = ask(second, card, type="resolve", subject="card", outcome="did_not_happen")
    assert "another run shares this call's effect key" in str(reply)
    dashboard = second.execute("book", allow_stdin=False).dashboard
    ask(second, dashboard, type="snapshot")
    own = second.value("run.id").strip("'")
    reply = ask(second, dashboard, type="resolve", run=own, subject="card", outcome="did_not_happen")
    assert "another run shares this call's effect key" in str(reply)
    assert second.value("book.effects('pay:7')[0].state") == "'unknown'"
