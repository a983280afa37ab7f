"""An approved call does not start with a default that has changed since its approval was requested."""

from contextlib import closing

import pydantic_ai
import pytest
from pydantic import create_model
from pydantic_ai.models.function import FunctionModel
from support.deadlines import DEADLINE
from support.library_loops import Setup, openai_loop
from support.library_shop import calls
from support.providers.script import Answer
from support.providers.server import ModelServer

from agentbook import Agent, FunctionAgent, PydanticAgent, RunHalted, ScriptedModel, ToolCall, journaled_tools, tool

pytestmark = [
    pytest.mark.rule("a-deploy-drops-no-approved-call"),
    pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning"),  # the code changes on purpose
]


def of_agent(refund, _, arguments=None):
    model = ScriptedModel([ToolCall("refund", arguments or {"order": 7}), "Done."])
    return Agent("shop", model=model, tools=[tool(replay="unsafe", approve=True)(refund)])


def of_pydantic_ai(refund, _):
    async def reply(messages, _):
        if len(messages) == 1:
            return pydantic_ai.ModelResponse([pydantic_ai.ToolCallPart("refund", {"order": 7})])
        return pydantic_ai.ModelResponse([pydantic_ai.TextPart("Done.")])

    tools = [pydantic_ai.Tool(refund, requires_approval=True)]
    return PydanticAgent(pydantic_ai.Agent(FunctionModel(reply), name="shop", tools=tools))


def of_loop(refund, url):
    tools = journaled_tools([refund], approve=["refund"])
    return FunctionAgent(lambda question: openai_loop(question, Setup(tools, url)), name="shop")


class Shop:
    """Deploys versions of an agent whose refund has another default."""

    def __init__(self, new_book, url):
        self.new_book, self.url = new_book, url
        self.book = None
        self.paid = []

    def refund(self, default):
        def refund(order: int, cents: int = default) -> str:
            """Pay an order back."""
            self.paid.append(cents)
            return "Paid."

        return refund

    def deploy(self, agent):
        if self.book is not None:
            self.book.close()
        self.book = self.new_book()
        self.book.register(agent)

    def approve_after_deploy(self, old, new, **options):
        self.deploy(old)
        (self.item,) = self.book.start(old, "Pay.", run_id="r").pending(DEADLINE)
        self.deploy(new)
        run = self.book.get("r")
        run.approve(self.item.subject, **options)
        return run


@pytest.fixture
def shop(new_book):
    with closing(ModelServer()) as server:
        server.say(calls(("refund", {"order": 7})), Answer("Done."))
        yield Shop(new_book, server.url)


@pytest.mark.parametrize("route", [of_agent, of_pydantic_ai, of_loop])
def test_a_changed_default_halts_the_approved_call_until_the_code_is_restored(shop, route):
    old, new = (route(shop.refund(cents), shop.url) for cents in (5, 5000))
    with pytest.raises(RunHalted, match="default"):
        shop.approve_after_deploy(old, new).wait()
    assert shop.paid == []
    shop.deploy(old)
    shop.book.get("r").resume()
    assert (shop.book.get("r").wait(), shop.paid) == ("Done.", [5])


@pytest.mark.parametrize("route", [of_agent, of_loop])
def test_a_default_does_not_matter_if_the_approver_has_given_that_argument(shop, route):
    old, new = (route(shop.refund(cents), shop.url) for cents in (5, 5000))
    assert shop.approve_after_deploy(old, new, arguments={"cents": 9}).wait() == "Done."
    assert shop.paid == [9]


def test_the_model_continues_without_a_call_that_is_given_up(shop):
    def version(cents):
        line = create_model("Line", order=int, cents=(int, cents))

        def refund(lines: list[line] | None) -> str:
            """Pay orders back."""
            shop.paid += lines
            return "Paid."

        return of_agent(refund, shop.url, {"lines": [{"order": 7}]})

    run = shop.approve_after_deploy(version(5), version(5000))
    with pytest.raises(RunHalted, match=r"another default for lines\[0\].cents"):
        run.wait()
    run.override("removed", shop.item.subject)
    assert (run.wait(), shop.paid) == ("Done.", [])
