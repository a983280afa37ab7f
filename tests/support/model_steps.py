"""A step that counts as a model request, as the steps of an adapter do."""

from agentbook.base.codec import Encoded
from agentbook.durable.calls.step_roles import WithRole
from agentbook.durable.journal.records import Role


def model_step(function, model):
    """Mark `function`, which returns a dict with ``usage``, as a request to `model`."""
    role = Role(kind="model", name=model)
    return WithRole(function, role, read=_usage_of, sent=lambda *_: "A prompt.")


def _usage_of(reply):
    is_copy = isinstance(reply, Encoded)
    return {} if is_copy else {"usage": reply["usage"]}
