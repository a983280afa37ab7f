"""The model interface, and provider-neutral messages, requests and replies.

This package is internal. Import public names from `agentbook`.
"""

from __future__ import annotations

from agentbook.models.files import File
from agentbook.models.messages import (
    AssistantMessage,
    Image,
    Message,
    ModelReply,
    ModelRequest,
    ToolMessage,
    ToolRequest,
    ToolSpec,
    UserMessage,
)
from agentbook.models.model import Model, as_model
from agentbook.models.plain_values import Sent
from agentbook.models.provider import ProviderModel
from agentbook.models.scripted import ScriptedModel

__all__ = [
    "AssistantMessage",
    "File",
    "Image",
    "Message",
    "Model",
    "ModelReply",
    "ModelRequest",
    "ProviderModel",
    "ScriptedModel",
    "Sent",
    "ToolMessage",
    "ToolRequest",
    "ToolSpec",
    "UserMessage",
    "as_model",
]
