"""The timeline, tested through the widget's messages."""

from __future__ import annotations

from itertools import count

from support import widget_requests

numbers = count()

BLOCKS_AND_AWAITS = """
import time
print("blocked", flush=True)
while not (gates / "{gate}").exists():
    time.sleep(0.01)
for _ in range({iterations}):
    await asyncio.sleep(0)
"""


def start(kernel, gate):
    cell = kernel.execute(f"%%turn holder --run {gate}\n{gate}")
    assert not cell.errors, cell.errors[0]
    return cell


def ask(kernel, comm, **question):
    """Send a request as a view does, and wait for its reply."""
    request = f"view.{next(numbers)}"
    kernel.send(comm, {**question, "id": request})
    (answer,) = kernel.until(lambda: [each for each in kernel.told(comm) if each.get("id") == request])
    return answer


def completed(told):
    return any('data-position="3.0"' in each["html"] for each in told)


def test_the_slider_of_an_exported_run_equals_that_of_the_live_one(kernel):
    kernel.open_gate("exported")
    live = kernel.execute("%%turn holder --run exported --wait\nexported").widget
    loaded = kernel.execute("import agentbook\nagentbook.load(book.get('exported').export('run.jsonl'))").widget
    table = ask(kernel, loaded, type="table", record=3)
    assert "outcome unknown" in table["html"]
    assert table["html"] == ask(kernel, live, type="table", record=3)["html"]
    card = loaded.removesuffix("/timeline")
    assert "pay" in widget_requests.ask(kernel, card, type="panel", position=table["position"])["title"]
    for comm in (live, loaded):
        assert ask(kernel, comm, type="table", record="1; drop")["type"] == "error"


def test_nothing_is_sent_before_a_view_asks(kernel):
    cell = start(kernel, "unasked")
    kernel.open_gate("unasked")
    kernel.value("await book.get('unasked')")
    kernel.until(lambda: [each for each in kernel.heard if each.kind == "update_display_data"])
    assert kernel.told(cell.widget) == []


def test_two_views_of_a_run_both_receive_updates(kernel):
    first = start(kernel, "two-views").widget
    second = kernel.execute("%timeline two-views").widget
    assert first != second
    for comm in (first, second):
        ask(kernel, comm, type="snapshot")
    kernel.open_gate("two-views")
    for comm in (first, second):
        kernel.until(lambda comm=comm: completed(kernel.told(comm)))


def test_nonsense_from_a_front_end_breaks_nothing(kernel):
    kernel.open_gate("nonsense")
    cell = start(kernel, "nonsense")
    mark = len(kernel.heard)
    for content in ({}, {"type": "unheard-of", "id": 1}, {"type": None}, {"type": "snapshot"}):
        kernel.send(cell.widget, content)
    assert ask(kernel, cell.widget, type="snapshot")["type"] == "table"
    assert not [each for each in kernel.heard[mark:] if each.kind in ("stream", "error")]


def test_a_card_answers_an_unknown_message_with_an_error(kernel):
    card = kernel.execute("book.start(greeter, 'hi')").chat
    assert "Invalid message type 'unheard-of'" in widget_requests.ask(kernel, card, type="unheard-of")["message"]


def test_widget_is_followed_by_a_static_copy(kernel):
    cell = start(kernel, "static")
    widget, saved, *_ = cell.displays
    assert set(widget["data"]) == {"application/vnd.jupyter.widget-view+json", "text/html", "text/plain"}
    assert widget["data"]["text/html"].isspace()  # JupyterLab labels a folded output with this source
    assert widget["data"]["text/plain"] == ""
    assert set(saved["data"]) == {"text/html", "text/plain"}
    for text in saved["data"].values():
        assert "static" in text
        assert "running" in text
    kernel.open_gate("static")
    place = saved["transient"]["display_id"]
    (replaced,) = kernel.until(lambda: [each for each in kernel.heard if is_update(each, place)])
    for text in replaced.content["data"].values():
        assert "finished" in text
        assert "2.1" in text
        assert "<script" not in text


def is_update(heard, place):
    return heard.kind == "update_display_data" and heard.content["transient"]["display_id"] == place


def test_a_message_that_arrives_as_an_awaiting_cell_ends_does_not_take_the_next_cells_idle_message(kernel):
    widget = kernel.execute("%%turn greeter --wait\nidle").widget
    for iterations in range(8):  # of the event loop, between the arrival of the message and the end of the cell
        gate = f"idle-{iterations}"
        first = kernel.begin(BLOCKS_AND_AWAITS.format(gate=gate, iterations=iterations))
        second = kernel.begin("await asyncio.sleep(0.01)")
        kernel.until(lambda first=first: first.text)
        kernel.send(widget, {"type": "here"})
        kernel.open_gate(gate)
        kernel.execute("pass")
        assert second.has_ended, iterations
