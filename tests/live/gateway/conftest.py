"""One book and one gateway for all tests of a file."""

import os

import pytest
from support.gateways import serving

import agentbook
from agentbook.base.settings import Settings


@pytest.fixture(scope="module")
def gateway(server):
    """A `gateways.Gateway`. At the end every run in its book is audited."""
    from agentbook.testing import audit  # not before the plugin of that name is loaded

    namespace = f"test{os.urandom(4).hex()}"
    settings = Settings(dir=server.dir, durability="process", server_grace=2.0, namespace=namespace)
    with agentbook.open(settings=settings) as book, serving(book) as served:
        yield served
    audit(settings)
