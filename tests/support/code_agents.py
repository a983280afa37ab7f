"""A planned agent (`planned_agents.py`) with a tool that says it runs code, and needs an approval."""

from pathlib import Path

from agentbook import Tool, ToolCall
from support.planned_agents import log, planned_agent, planned_pydantic_agent


class CodeTool(Tool):
    runs_code = True

    def __reduce__(self):
        return code_tool, (self.policy.approve,)


def _count(counter: Path) -> None:
    with counter.open("a") as file:
        file.write("x")


async def code(text: str) -> str:
    """Run code."""
    log.append(f"code {text}")
    ToolCall.state["ran"] = [*ToolCall.state.get("ran", ()), text]
    if Path(text).is_absolute():  # other processes count their executions in that file
        _count(Path(text))
    return f"ran {text}"


def code_tool(approve=True):
    return CodeTool(code, replay="safe", read_only=True, state=True, approve=approve)


def coder(*plan: str, approve=True, mail_approves=False, **options):
    return planned_agent(*plan, more=[code_tool(approve)], approve=mail_approves, **options)


def pydantic_coder(*plan: str, approve=True, mail_approves=False):
    return planned_pydantic_agent(*plan, more=[code_tool(approve)], approve=mail_approves)
