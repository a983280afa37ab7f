"""`/mcp`, with the official MCP client."""

from contextlib import asynccontextmanager

import httpx2
import pytest
from mcp import Client
from mcp.client.streamable_http import streamable_http_client
from support.deadlines import DEADLINE
from support.gateways import serving
from support.shop_agents import AGENTS, refunded

from agentbook import workflow

pytestmark = [pytest.mark.anyio]


@pytest.fixture(autouse=True)
def shop(gateway):
    gateway.book.register(*AGENTS)
    refunded.clear()


@asynccontextmanager
async def assistant(gateway, token=None, mode="auto", path="/mcp", **options):
    headers = {"Authorization": f"Bearer {token or gateway.token}"}
    async with (
        httpx2.AsyncClient(headers=headers, timeout=DEADLINE, trust_env=False, verify=False, **options) as http,
        Client(streamable_http_client(gateway.url + path, http_client=http), mode=mode) as client,
    ):
        yield client


async def twice(client, tool, **arguments):
    """Call a tool again, as an assistant does after a timeout."""
    for _ in range(2):
        result = await client.call_tool(tool, arguments)
        assert not result.is_error, result.content
    return result.structured_content


async def refusal(client, tool, **arguments):
    result = await client.call_tool(tool, arguments)
    assert result.is_error
    return result.content[0].text


@pytest.mark.parametrize(("agent", "mode"), [("ours", "legacy"), ("theirs", "auto")])
async def test_calls_that_are_repeated_at_another_gateway_do_nothing_twice(gateway, agent, mode):
    async def in_turns(request):
        ports.reverse()
        request.url = request.url.copy_with(port=ports[0])
        request.headers["Host"] = request.url.netloc.decode()

    with serving(gateway.book) as other:
        ports = [gateway.port, other.port]
        async with assistant(gateway, mode=mode, event_hooks={"request": [in_turns]}) as client:
            assert agent in await twice(client, "list_agents")
            run = await twice(client, "start_run", run_id=agent, agent=agent, input="Refund 42", conversation=True)
            (asked,) = run["pending"]
            sideways = {"run_id": agent, "subject": f"approve:{asked['subject']}", "value": True}
            assert "approve_call" in await refusal(client, "answer_question", **sideways)
            run = await twice(client, "approve_call", run_id=agent, subject=asked["subject"], approved=True)
            assert (run["output"], refunded) == ("That is settled.", [42])
            run = await twice(client, "send_message", run_id=agent, request_id="m1", text="Thanks")
            assert run["output"] == "Goodbye."
            assert "Not sent" in await refusal(client, "send_message", run_id=agent, request_id="m1", text="Other")
            assert (await twice(client, "cancel_run", run_id=agent))["status"] == "cancelled"


async def test_a_token_for_one_run_answers_under_its_name_and_sees_no_other(gateway):
    async with assistant(gateway) as client:
        assert "run_id" in await refusal(client, "start_run", agent="survey")
        assert "survey" in await refusal(client, "start_run", run_id="typo", agent="survy")
        for run in ("hers", "other"):
            await twice(client, "start_run", run_id=run, agent="survey", input="Ada")
    async with assistant(gateway, gateway.issue("ada", "talk", run="hers")) as client:
        assert not {"start_run", "cancel_run"} & {tool.name for tool in (await client.list_tools()).tools}
        assert [each["run_id"] for each in (await twice(client, "list_runs"))["runs"]] == ["hers"]
        (asked,) = (await twice(client, "list_pending"))["pending"]
        answer = {"subject": asked["subject"], "value": "[12345]"}  # a text that reads like JSON
        assert "only for run hers" in await refusal(client, "get_run", run_id="other")
        assert "only for run hers" in await refusal(client, "answer_question", run_id="other", **answer)
        run = await twice(client, "answer_question", run_id="hers", **answer)
    assert run["output"] == {"name": "Ada", "postcode": "[12345]"}
    assert [each.by for each in gateway.book.get("hers").inputs()] == ["ada"]


async def test_a_request_may_be_as_large_as_the_gateway_allows(gateway):
    async with assistant(gateway) as client:
        assert "survey" in await refusal(client, "start_run", run_id="large", agent="survy", input="a" * 5 * 2**20)


async def test_a_trailing_slash_and_a_number_sent_as_text_are_accepted(gateway):
    @workflow()
    async def double(run, number: int):
        return 2 * number

    gateway.book.register(double)
    async with assistant(gateway, path="/mcp/") as client:
        assert (await twice(client, "start_run", run_id="double", agent="double", input="5"))["output"] == 10
