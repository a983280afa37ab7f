"""The fixtures of `agentbook.testing` as a user gets them. Other modules get the server of tests/conftest.py."""

import pytest

from agentbook import Agent, ScriptedModel
from agentbook.testing import agentbook_server  # noqa: F401 - overrides the fixture of that name in this module

pytestmark = pytest.mark.live


def test_book_is_open_on_the_sessions_server(book, request):
    assert book.start(Agent("greeter", model=ScriptedModel(["hello"])), "hi").wait() == "hello"
    assert book.settings.dir == request.getfixturevalue("agentbook_server").dir
    assert "_shared_server" not in request.fixturenames
