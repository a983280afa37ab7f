"""The tutorial's scripted clerk reacts to what is typed."""

from __future__ import annotations

import asyncio

import pytest

from agentbook.crashlab.tutorial.shop import Clerk
from agentbook.models.messages import ModelRequest, ToolMessage, UserMessage


@pytest.mark.parametrize(
    ("message", "steer", "refunds"),
    [
        ("Refund my order.", "thanks", [(42, 60)]),
        ("Refund 41", "Only half!", [(41, 40)]),
        ("Refund order 42.", "sorry, I meant the cable", [(43, 12)]),
        ("Refund 10% of order 43", "", [(43, 1.2)]),
        ("Refund 20 dollars", "", [(42, 20)]),
        ("Refund $500", "", [(42, 60)]),
        ("They don't work. I want my money back.", "", [(42, 60)]),
        ("Refund order 42.", "Wait, don't refund it", []),
        ("Refund order 7.", "", []),
        ("Show my orders", "", []),
        ("What is the capital of France?", "", []),
    ],
)
def test_the_clerk_refunds_what_the_newest_message_asks_for(message, steer, refunds):
    messages = [
        UserMessage(content=message),
        ToolMessage(call_id="1", name="find_order", output="found"),
        UserMessage(content=steer, source="steer"),
    ]
    reply = asyncio.run(Clerk(delay=0).model.respond(ModelRequest(messages=messages)))
    assert reply.text
    assert [tuple(call.input.values()) for call in reply.tool_calls if call.name == "refund"] == refunds
