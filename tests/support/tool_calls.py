"""Tool calls for the tests that drive a `TurnJournal` directly."""

from agentbook.durable.calls.call_policy import TOOL
from agentbook.durable.calls.tool_call_types import PreparedCall


def prepared_call(call, replay, run, **options):
    return PreparedCall(call, TOOL.defaults._replace(replay=replay, **options), run)
