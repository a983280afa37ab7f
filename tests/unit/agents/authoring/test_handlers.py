"""Invalid handler declarations are refused."""

import asyncio

import pytest

from agentbook import handler
from agentbook.base.errors import ConfigError


@pytest.mark.parametrize(
    ("declare", "said"),
    [
        (lambda: handler(lambda ctx: None), r'Write @handler\("name"\)'),
        (lambda: handler("x")(lambda ctx: None), "decorate an async function of one argument"),
        (lambda: handler("x")(asyncio.wait_for), "decorate an async function of one argument"),
        (lambda: handler("two words"), "handler"),
        (lambda: handler("x", timeout=-1), "Handler x: timeout must be a positive number"),
    ],
)
def test_an_invalid_handler_is_rejected_at_declaration(declare, said):
    with pytest.raises(ConfigError, match=said):
        declare()
