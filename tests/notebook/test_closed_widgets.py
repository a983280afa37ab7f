"""A widget whose comm has closed sends nothing more, and releases what only it has followed."""

from __future__ import annotations

import pytest
from support.widget_requests import ask, chat

FOLLOWERS = """
import asyncio

async def follower_names():
    return [task.get_name() for task in asyncio.all_tasks()]

def follows(name):
    return f"view {name}" in book.core.service.call(follower_names)
"""


@pytest.fixture(scope="module", autouse=True)
def _followers(kernel):
    assert not kernel.execute(FOLLOWERS).errors


@pytest.mark.rule("a-closed-card-is-released")
def test_a_closed_card_stops_sending_and_the_last_one_ends_the_follower(kernel):
    closed = kernel.execute("run = book.start(greeter, 'One', run_id='shared', conversation=True)\nrun").chat
    kept = kernel.execute("run.wait()\nrun").chat
    chat(kernel, closed, "waiting")
    kernel.close_comm(closed)
    ask(kernel, kept, type="snapshot")
    kernel.execute("run.follow_up('Second message')")
    kernel.until(lambda: "Second message" in str(kernel.told(kept)))
    assert "Second message" not in str(kernel.told(closed))

    kernel.close_comm(kept)
    kernel.until(lambda: kernel.value("follows('shared')") == "False")
    assert "Second message" in str(ask(kernel, kernel.execute("run").chat, type="snapshot"))


def test_a_closed_dashboard_releases_the_cards_of_its_rows(kernel):
    kernel.execute("book.start(greeter, 'One', run_id='row', conversation=True).wait()")
    dashboard = kernel.execute("book").dashboard
    ask(kernel, dashboard, type="snapshot")
    chat(kernel, ask(kernel, dashboard, type="open", run="row")["model"], "waiting")
    assert kernel.value("follows('row'), follows('of the runs')") == "(True, True)"

    kernel.close_comm(dashboard)
    kernel.until(lambda: kernel.value("follows('row'), follows('of the runs')") == "(False, False)")
    assert "row" in str(ask(kernel, kernel.execute("book").dashboard, type="snapshot"))
