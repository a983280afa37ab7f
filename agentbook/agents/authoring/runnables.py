"""What a run can execute: an agent, a handler or a workflow."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from agentbook.agents.authoring.agents import Agent, BaseAgent, SubAgent, WrappedAgent
from agentbook.agents.authoring.workflows import Handler, WorkflowFunction
from agentbook.base import codec
from agentbook.base.wrappers import try_wrap_foreign
from agentbook.durable.journal.redaction import Redactor
from agentbook.models import ProviderModel
from agentbook.models.api_keys import redact_environment
from agentbook.models.plain_values import check_prompt, files_in, of_stored

Runnable = BaseAgent | Handler[Any] | WorkflowFunction


def declared_in(namespace: Mapping[str, object]) -> dict[str, Runnable]:
    """Return the agents, handlers and workflows of a module or notebook, by variable name.

    A Pydantic AI agent resolves to its `PydanticAgent` wrapper if the namespace has exactly one.
    """
    values = dict(namespace)
    wrappers = {
        wrapper for name, wrapper in values.items() if isinstance(wrapper, WrappedAgent) and not name.startswith("_")
    }
    found: dict[str, Runnable] = {}
    for variable, value in values.items():
        made = [wrapper for wrapper in wrappers if wrapper.agent is value]
        what = made[0] if len(made) == 1 else try_wrap_foreign(value)
        if isinstance(what, BaseAgent | Handler | WorkflowFunction):
            found[variable] = cast("Runnable", what)
    return found


def check_message(what: object, content: object) -> None:
    """Raise `UsageError` if a message to an `Agent` has a file that its model cannot read."""
    if not isinstance(what, Agent) or isinstance(content, str):
        return
    check_prompt(content)
    if isinstance(what.model, ProviderModel):
        for file in files_in(of_stored(codec.encode(content, "input"))):
            what.model.check_file(file)


def prepare(what: Runnable, redactor: Redactor, *, sends: bool = True) -> None:
    """Call `BaseAgent.prepare` of an agent and its sub-agents. Unless it `sends` requests, spare it an SDK's import."""
    redact_environment(redactor)  # a cell may have set a key since the book was opened
    if not isinstance(what, BaseAgent):
        return
    if sends or not _is_known_without_sdk(what):
        what.prepare()
    for tool in what.tools:
        if isinstance(tool, SubAgent):
            prepare(tool.agent, redactor, sends=sends)


def can_spare_sdk(what: Runnable) -> bool:
    """Return whether `prepare` does less for an agent, or one of its sub-agents, if it sends nothing."""
    tools = what.tools if isinstance(what, BaseAgent) else ()
    return _is_known_without_sdk(what) or any(can_spare_sdk(tool.agent) for tool in tools if isinstance(tool, SubAgent))


def _is_known_without_sdk(what: Runnable) -> bool:
    return isinstance(what, Agent) and isinstance(what.model, ProviderModel) and what.model.is_known_without_client
