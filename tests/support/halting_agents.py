"""Agents and workflows that halt or wait, each for a different reason."""

from agentbook import Agent, ModelReply, ScriptedModel, ToolCall, tool, workflow
from agentbook.base.errors import OutcomeUnknown
from support.processes import wait_until


@tool(replay="unsafe", on_unknown="halt")
def charge() -> str:
    """Charge a card."""
    raise OutcomeUnknown("the bank does not answer")


@tool(replay="unsafe", approve=True)
def send() -> str:
    """Send a letter."""
    return "sent"


@tool(replay="safe")
def look() -> str:
    """Look something up."""
    return "found"


@workflow()
async def asks(run, _):
    return await run.ask("colour", "Which colour?", str)


def calling(function, **options):
    return Agent(function.name, model=ScriptedModel([ToolCall(function.name), "done"]), tools=[function], **options)


def start_with_bug(book, **agents):
    """Start runs that halt with a bug, fix the bug, and return the runs."""
    answers = {}

    async def model(request):
        return ModelReply(text=answers["order"])

    runs = [book.start(Agent(name, model=model), "hi", run_id=run) for run, name in agents.items()]
    wait_until(lambda: all(run.status == "halted" for run in runs))
    answers["order"] = "42"
    return runs
