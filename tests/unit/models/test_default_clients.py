"""What agentbook says about a client without its SDK is what the SDK says."""

import os

import pytest

from agentbook.models.default_clients import PROVIDERS, default_server
from agentbook.models.provider_client import Client


@pytest.fixture(autouse=True)
def only_keys(monkeypatch):
    for name in [name for name in os.environ if name.startswith(("OPENAI_", "OLLAMA_", "ANTHROPIC_", "GOOGLE_"))]:
        monkeypatch.delenv(name)
    for prefix, _, _ in PROVIDERS.values():
        monkeypatch.setenv(f"{prefix}API_KEY", "a-key-that-is-long-enough")


@pytest.mark.parametrize("address", [None, "http://gateway.test:81/team/v1"])
@pytest.mark.parametrize("provider", PROVIDERS)
def test_the_server_and_the_secrets_are_those_of_the_client(monkeypatch, provider, address):
    if address:
        monkeypatch.setenv(PROVIDERS[provider][1], address)
    name = f"{provider}:model"
    client = Client(name, name, {})
    assert default_server(name) == client.server
    assert all("a-key-that-is-long-enough" in secret for secret in client.secrets)


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("OPENAI_CUSTOM_HEADERS", "X-Token: secret"),
        ("OPENAI_BASE_URL", "https://user:secret@gateway.test/v1"),
        ("OPENAI_BASE_URL", "https://gateway.test/v1?key=secret"),
    ],
)
def test_only_the_sdk_knows_a_client_that_may_have_other_secrets(monkeypatch, variable, value):
    assert default_server("openai:model") == "api.openai.com/v1"
    monkeypatch.setenv(variable, value)
    assert default_server("openai:model") is None
