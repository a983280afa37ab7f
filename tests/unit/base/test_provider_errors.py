"""The sentence in a provider's error."""

import pytest

from agentbook.base.provider_errors import message_in


def routed(raw):
    return {"error": {"code": 429, "message": "Provider returned error", "metadata": {"raw": raw}}}


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"type": "error", "error": {"message": "Too\n long."}}, "Too long."),
        ([{"error": {"message": "No such model."}}], "No such model."),
        (routed("The model is busy."), "Provider returned error: The model is busy."),
        (
            routed('{"error": {"message": "The image is too large."}}'),
            "Provider returned error: The image is too large.",
        ),
        (routed({"detail": "no"}), 'Provider returned error: {"detail": "no"}'),
        ({"error": {"code": 500}}, ""),
    ],
)
def test_the_message_includes_the_explanation_that_a_router_passes_on(body, message):
    assert message_in(body) == message
