"""Executing a magic again sends nothing, and each cell of a conversation shows its own exchange."""

from __future__ import annotations

import re

import pytest
from support.widget_requests import answers, chat

AGENTS = """
from agentbook import ModelError

async def echo(request):
    heard = [message.content for message in request.messages if message.role == "user"]
    note("model", "echo", "")
    if heard[-1] == "fail":
        raise ModelError("refused")
    if str(heard[-1]).startswith("gate-") and request.messages[-1].role == "user":
        return ToolCall("hold", {"gate": heard[-1]})
    return "+".join(map(str, heard))

talker = Agent("talker", model=echo, tools=[hold])
"""


@pytest.fixture(scope="module", autouse=True)
def _agents(kernel):
    assert not kernel.execute(AGENTS).errors


@pytest.fixture
def cell(kernel, request):
    """Executes code in the test's cell with this number."""

    def execute(number, code):
        executed = kernel.execute(code, cellId=f"{request.node.name}-{number}")
        assert not executed.errors, executed.errors[0]
        assert "UsageError" not in executed.text
        return executed

    return execute


def heard(kernel, run="run"):
    return kernel.value(f"{run}.wait()").strip("'")


@pytest.mark.rule("recorded-work-is-not-repeated")
@pytest.mark.parametrize("magic", ["%followup {}yes", "%steer {}yes", "%%followup run {}\nyes"])
def test_each_cell_sends_its_message_once_until_again(kernel, cell, magic):
    cell(0, "%%turn talker --wait -o run\nhi")
    for number in (1, 2, 1, 2):
        cell(number, magic.format(""))
    assert heard(kernel) == "hi+yes+yes"
    cell(1, magic.format("--again "))
    cell(1, magic.format(""))
    assert heard(kernel) == "hi+yes+yes+yes"


def test_the_journal_prevents_a_repeat_when_the_request_id_and_the_receipt_are_gone(kernel, cell):
    cell(0, "%%turn talker --wait -o run\nhi")
    cell(1, "%followup --wait pay")
    cell(2, "book.core.service.call(book.core.connection.purge, 'AGENT_INPUTS', f'input.{run.id}.>')")
    cell(2, "book.core.service.call(book.core.connection.blobs.remove, '$cells/')")
    assert kernel.value("run.inputs()") == "[]"
    assert cell(1, "%followup --wait pay").answer == heard(kernel) == "hi+pay"


def test_a_loop_sends_each_of_its_messages_once(kernel, cell):
    cell(0, "%%turn talker --wait -o run\nhi")
    for _ in range(2):
        cell(1, "for order in (1, 1, 2):\n    %followup {order}")
    assert heard(kernel) == "hi+1+1+2"


def test_front_ends_without_stable_ids_send_once_too(kernel, cell):
    cell(0, "%%turn talker --wait -o run\nhi")
    for number in (1, 2, 1, 2):
        kernel.execute("%followup code", cellId=f"vscode-notebook-cell:/n.ipynb#W{number}")
        kernel.execute("%followup classic")
    assert heard(kernel) == "hi+code+classic+code"


def test_queued_cells_each_get_their_own_answer_live(kernel, cell):
    first = cell(0, "%%turn talker -o run\ngate-page")
    kernel.until(lambda: "hold" in str(chat(kernel, first.chat, "running")["entries"]))
    steer = cell(1, "%steer briefly")
    second = cell(2, "%followup two")
    third = cell(3, "%%followup\nthree")
    assert "not read yet" in steer.card
    kernel.open_gate("gate-page")
    kernel.until(lambda: "+three" in str(kernel.told(third.chat)))
    shown = [chat(kernel, executed.chat, "completed") for executed in (first, steer, second, third)]
    expected = [["gate-page+briefly"], [], ["gate-page+briefly+two"], ["gate-page+briefly+two+three"]]
    assert [answers(exchange) for exchange in shown] == expected
    assert [exchange["box"].get("mode") for exchange in shown] == [None, None, None, "follow_up"]
    assert "three" not in str(kernel.told(second.chat))
    kernel.until(lambda: "read at turn 2" in steer.card)


@pytest.mark.parametrize("name", ["", "--run run"])
def test_a_rerun_stays_with_its_conversation_and_follows_a_new_try(kernel, cell, name):
    followup = f"%followup {name} --wait more"
    cell(0, "%%turn talker --wait -o run\nada")
    cell(1, followup)
    cell(2, "%%turn talker --wait -o run\nben")
    assert cell(1, followup).answer == "ada+more"
    cell(0, "%%turn talker --wait -o run\ncarla")
    cell(2, "%%turn talker --wait -o run\nben")
    assert cell(1, followup).answer == "carla+more"
    assert heard(kernel) == "ben"
    cell(3, "%compare -o compared")
    assert re.search("ada.*carla", kernel.value("str(compared)"))


def test_the_message_of_a_purged_run_goes_to_no_other(kernel, cell, request):
    cell(0, "%%turn talker --wait -o run\nada")
    cell(1, "%followup --wait pay")
    cell(2, "book.purge(run.id)")
    cell(3, "%%turn talker --wait -o run\nben")
    assert "purged" in cell(1, "%followup --keep pay").card
    assert "Run the first cell" in kernel.execute("%followup pay", cellId=f"{request.node.name}-1").text
    assert heard(kernel) == "ben"


def test_a_row_of_a_batch_is_never_the_default_run(cell):
    cell(0, "%%turn talker --wait\nhi")
    cell(1, "book.map(talker, ['row'], name='rows');")
    assert cell(2, "%followup --wait one").answer == "hi+one"
    cell(3, "book.last_run = None  # as after a restart")
    assert cell(4, "%followup --wait two").answer == "hi+one+two"


@pytest.mark.parametrize(
    ("opening", "later"), [("%%turn talker", "%%followup"), ("%%turn talker --run edited",) * 2], ids=["own", "named"]
)
def test_an_edited_message_starts_a_try_in_which_the_page_continues(kernel, cell, ledger, opening, later):
    def run_all(second, third="three"):
        texts = [f"{opening} --wait -o run\none", f"{later} --wait\n{second}", f"{later} --wait\n{third}"]
        before = ledger.count("echo")
        answered = [cell(number, text).answer for number, text in enumerate(texts)]
        assert answered == ["one", f"one+{second}", heard(kernel)]
        return answered[-1], ledger.count("echo") - before

    run_all("two")
    assert run_all("TWO") == ("one+TWO+three", 2)
    assert run_all("TWO", "3") == ("one+TWO+3", 1)
    assert run_all("two") == run_all("two") == ("one+two+three", 0)
    assert kernel.value("run.id[-4:]") == "'try4'"


def test_an_edited_message_that_is_still_queued_keeps_its_place(kernel, cell):
    cell(0, "%%turn talker -o run\ngate-queue")
    for second in ("two", "TWO", "two", "2"):
        cell(1, f"%followup {second}")
        cell(2, "%followup three")
    kernel.open_gate("gate-queue")
    assert heard(kernel) == "gate-queue+2+three"
    assert kernel.value("'--try' in run.id") == "False"


def test_the_next_cell_recovers_a_try_that_has_crashed_before_its_edited_message(kernel, cell):
    for number, text in enumerate(("one", "two", "three")):
        cell(number, f"%%turn talker --run early --wait\n{text}")
    cell(4, "%crash after_claim")
    assert "was killed" in cell(2, "%%turn talker --run early --wait\nTHREE").text
    assert cell(3, "%followup --run early --wait four").answer == "one+two+THREE+four"


def test_under_nbclient_an_edited_cell_is_known_by_its_place(kernel, setup_cell):
    for first, second in (("one", "two"), ("one", "TWO"), ("ONE", "TWO")):
        kernel.stop()
        kernel.start().execute(setup_cell + AGENTS)
        for code in (f"%%turn talker --run job -o run\n{first}", f"%followup {second}", "%followup --wait three"):
            kernel.execute(code, allow_stdin=False)
        assert heard(kernel) == f"{first}+{second}+three"


def test_a_steer_or_a_cancellation_is_not_applied_to_the_next_try(kernel, cell):
    for text in ("one", "two"):
        cell(0, f"%%turn talker --conversation --wait -o run\n{text}")
        steered = cell(1, "%steer briefly")
        answer = heard(kernel)
        cancelled = cell(2, "%cancel")
    assert (answer, kernel.value("run.status")) == ("two", "'waiting'")
    assert "add --again" in steered.text
    assert "add --again" in cancelled.text


@pytest.mark.parametrize(("options", "forks"), [("", 2), ("--live hold", 1)])
def test_a_new_try_is_forked_again_unless_the_fork_has_real_effects(kernel, cell, options, forks):
    ids = set()
    for text in ("one", "two"):
        cell(0, f"%%turn talker --wait\n{text}")
        cell(1, f"%fork --wait -o fork {options}")
        ids.add(kernel.value("fork.id"))
    assert len(ids) == forks


def test_an_edited_message_to_a_fork_is_sent_only_with_again(kernel, cell):
    cell(0, "%%turn talker --wait\nhi")
    cell(1, "%fork --wait --input ho -o run")
    cell(2, "%followup --wait two")
    assert "add --again" in cell(2, "%followup --wait TWO").text
    assert cell(2, "%followup --wait --again TWO").answer == "ho+two+TWO"


def test_ipythons_own_names_are_not_expanded(kernel, cell):
    own = "{In} {Out} {_} {__} {_i} {_i1} {_ih} {_oh} {_dh} {exit} {get_ipython} {__name__} {__doc__}"
    cell(0, "_order = 7\n'a result'")
    cell(1, f"%%turn talker --wait -o run\n{own} {{_order}}")
    cell(2, "%followup --wait {In} {_order}")
    assert heard(kernel) == f"{own} 7+{{In}} 7"
    assert "'{In[-1]}-7-$_i-{__name__}'" in kernel.execute("%chat {In[-1]}-$_order-$_i-{__name__}").text
    assert "'8'" in kernel.execute("def show(number):\n    %chat $number\nshow(8)").text


def test_a_message_with_an_image_is_recognized_again(kernel, cell):
    cell(0, "from agentbook import Image\nphoto = Image(url='https://example.org/a.png')")
    for _ in range(2):
        cells = [cell(1, "%%turn talker --wait --run photo -o run\nsee {photo}"), cell(2, "%followup --wait {photo}")]
    assert all("recorded result" in executed.card for executed in cells)
    assert kernel.value("len(run.inputs())") == "1"


def test_a_fork_cell_keeps_its_fork_and_its_original(kernel, cell):
    cell(0, "%%turn talker --wait -o run\nhi")
    forks = []
    for options in ("a", "a", "a --again", "a", "b"):
        cell(1, f"%fork --wait -o fork --input {options}")
        forks.append(kernel.value("fork.id"))
        assert kernel.value("dict(fork.info.labels)['fork'] == run.id") == "True"
    assert [forks.index(fork) for fork in forks] == [0, 0, 2, 2, 4]


def test_a_follow_up_waits_until_a_fork_has_copied_the_earlier_messages(cell):
    cell(0, "%%turn talker --wait\nhi")
    cell(1, "%followup --wait a\n%followup --wait b\n%followup --wait c")
    assert cell(2, "%fork --at -1\n%followup --wait new").answer == "hi+a+b+c+new"


def test_resume_and_cancel_act_once_and_on_their_own_run(kernel, cell, ledger):
    def requests_after(number, code):
        cell(number, code)
        kernel.execute("halted.wait()")
        return ledger.count("echo")

    first = requests_after(0, "%%turn talker -o halted\nfail")
    assert [requests_after(1, code) - first for code in ("%resume", "%resume", "%resume --again")] == [1, 1, 2]
    assert [requests_after(2, "%resume --all") - first for _ in range(2)] == [3, 3]
    cell(3, "%cancel")
    cell(4, "%%turn talker --conversation --wait -o run\nhi")
    cell(3, "%cancel")
    assert kernel.value("halted.status, run.status") == "('cancelled', 'waiting')"
