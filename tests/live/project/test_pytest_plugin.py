"""The fixtures of `agentbook.testing` as a user gets them. Other modules get the server of tests/conftest.py."""

import pytest

import agentbook
from agentbook import Agent, ScriptedModel, testing
from agentbook.crashlab.pytest_plugin import agentbook_server  # noqa: F401 - overrides the fixture of that name in this module
from agentbook.jetstream.client.streams import JOURNAL


def test_book_is_open_on_the_sessions_server(book, request):
    assert book.start(Agent("greeter", model=ScriptedModel(["hello"])), "hi").wait() == "hello"
    assert book.settings.dir == request.getfixturevalue("agentbook_server").dir
    assert "_shared_server" not in request.fixturenames


@pytest.mark.rule("the-audit-finds-broken-histories")
def test_audit_names_the_run_whose_journal_repeats_a_record(settings):
    with agentbook.open(settings=settings) as book:
        greeter = Agent("greeter", model=ScriptedModel(["hello"]))
        for run_id in ("sound", "damaged"):
            book.start(greeter, "hi", run_id=run_id).wait()
        subject = book.core.connection.names.journal("damaged", "agent")
        record = book.core.service.call(book.core.connection.last, JOURNAL, subject)
        book.core.service.call(book.core.connection.publish, subject, record.data)
    with pytest.raises(AssertionError, match="run damaged") as failure:
        testing.audit(settings)
    assert "run sound" not in str(failure.value)
