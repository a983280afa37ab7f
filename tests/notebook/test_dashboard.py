"""The dashboard, tested through the widget's messages."""

from __future__ import annotations

from itertools import count

import pytest

numbers = count()


@pytest.fixture(scope="module")
def shown(kernel):
    """The dashboard's widget."""
    cell = kernel.execute("%agentbook")
    assert not cell.errors, cell.errors[0]
    return cell


def ask(kernel, comm, **question):
    """Send a request as a view does, and wait for its reply."""
    request = f"view.{next(numbers)}"
    kernel.send(comm, {**question, "id": request})
    (answer,) = kernel.until(lambda: [each for each in kernel.told(comm) if each.get("id") == request])
    return answer


def line(kernel, comm, run):
    """Return the latest pushed line of a run."""
    told = [each for each in kernel.told(comm) if each["type"] == "runs"]
    found = [line for each in told for line in each["lines"] if line["run"] == run]
    return found[-1] if found else None


def line_with_status(kernel, comm, run, status):
    found = line(kernel, comm, run)
    return found if found is not None and found["status"] == status else None


def test_runs_appear_and_change_by_deltas(kernel, shown):
    ask(kernel, shown.dashboard, type="snapshot")
    kernel.execute("%%turn holder --run dash -o run\ndash")
    begun = kernel.until(lambda: line_with_status(kernel, shown.dashboard, "dash", "running"))
    assert begun["agent"] == "holder"
    kernel.open_gate("dash")
    ended = kernel.until(lambda: line_with_status(kernel, shown.dashboard, "dash", "completed"))
    kernel.until(lambda: line(kernel, shown.dashboard, "dash")["turns"] == 3)
    assert ended["status_label"] == "✓ finished"
    kernel.until(lambda: line(kernel, shown.dashboard, "dash")["answer"])
    snapshot = ask(kernel, shown.dashboard, type="snapshot")["dashboard"]
    assert [each for each in snapshot["lines"] if each["run"] == "dash"] == [line(kernel, shown.dashboard, "dash")]


def test_token_counts_include_sub_agents(kernel, shown):
    ask(kernel, shown.dashboard, type="snapshot")
    cell = kernel.execute(
        "from agentbook import ModelReply, sub_agent\n"
        "async def spends(request):\n"
        "    return ModelReply(text='x', usage={'input_tokens': 1000, 'output_tokens': 20})\n"
        "async def delegates(request):\n"
        "    used = {'input_tokens': 5, 'output_tokens': 1}\n"
        "    if len(request.messages) > 1:\n"
        "        return ModelReply(text='done', usage=used)\n"
        "    return ModelReply(tool_calls=[{'id': 'c', 'name': 'below', 'input': {'input': 'x'}}], usage=used)\n"
        "under = Agent('under', model=spends)\n"
        "over = Agent('above', model=delegates, tools=[sub_agent('below', 'Ask it.', under)])\n"
        "run = book.start(over, 'hi', run_id='spent')\nawait run"
    )
    assert not cell.errors, cell.errors[0]
    total = int(kernel.value("int(run.costs().total.input + run.costs().total.output)"))
    assert total == 1032
    kernel.until(lambda: (line(kernel, shown.dashboard, "spent") or {}).get("tokens") == total)


def test_more_runs_than_a_page_holds_are_counted_and_shown_when_asked_for(kernel, shown):
    before = ask(kernel, shown.dashboard, type="snapshot")["dashboard"]
    cell = kernel.execute("for n in range(40):\n    book.start(greeter, 'hi', run_id=f'many-{n}')")
    assert not cell.errors, cell.errors[0]
    kernel.until(lambda: more(kernel, shown.dashboard) >= 40 + len(before["lines"]) - 25)
    snapshot = ask(kernel, shown.dashboard, type="snapshot")["dashboard"]
    assert len(snapshot["lines"]) == 25
    kernel.send(shown.dashboard, {"type": "more", "id": "view.more"})
    kernel.until(lambda: more(kernel, shown.dashboard) == 0)


def more(kernel, comm):
    return next((each["more"] for each in reversed(kernel.told(comm)) if each["type"] == "runs"), 0)


def test_a_run_that_is_chosen_opens_its_card_once(kernel, shown):
    kernel.open_gate("opened")
    kernel.execute("%%turn holder --run opened --wait\nopened")
    ask(kernel, shown.dashboard, type="snapshot")
    answer = ask(kernel, shown.dashboard, type="open", run="opened")
    card, *_ = kernel.until(lambda: [each for each in kernel.told(answer["model"]) if each["type"] == "snapshot"])
    assert card["chat"]["head"]["run"] == "opened"
    assert ask(kernel, shown.dashboard, type="open", run="opened")["model"] == answer["model"]
    assert "'nothing' not found" in ask(kernel, shown.dashboard, type="open", run="nothing")["message"]
