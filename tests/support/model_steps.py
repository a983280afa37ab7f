"""A step that counts as a model request, as the steps of an adapter do."""

from agentbook.durable.calls.step_roles import WithRole
from agentbook.durable.journal.records import Role


def model_step(function, model):
    """Mark `function`, which returns a dict with ``usage``, as a request to `model`."""
    role = Role(kind="model", name=model)
    return WithRole(function, role, read=lambda reply: {"usage": reply["usage"]}, sent=lambda *_: "A prompt.")
