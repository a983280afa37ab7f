"""What counts as a credential in a request, and what only resembles one."""

import base64
import copy

import pytest

from agentbook.base.credentials import CredentialFinder, hide_servers, server_address

KEY = "search0123456789abcdefKEY"
OTHER = "rotated9876543210fedcbaKEY"


def basic(key):
    return "Basic " + base64.b64encode(f"ada:{key}".encode()).decode()


WITH_CREDENTIAL = {
    "list": lambda key: {"data_sources": [{"parameters": {"authentication": {"type": "api_key", "key": key}}}]},
    "lists": lambda key: {"items": [[{"search": {"key": key}}]]},
    "several": lambda key: {"extra_body": {"api_keys": [key]}},
    "camel case": lambda key: {"tools": [{"retrieval": {"apiAuth": {"apiKeyConfig": {"apiKeyString": key}}}}]},
    "group": lambda key: {"credentials": {"user": "ada", "pin": key}},
    "mcp": lambda key: {"tools": [{"type": "mcp", "authorization": key}]},
    "mcp token": lambda key: {"requests": [{"params": {"mcp_servers": [{"authorization_token": key}]}}]},
    "header": lambda key: {"tools": [{"headers": {"Authorization": f"Bearer {key}"}}]},
    "own header": lambda key: {"extra_headers": {"X-Shop": key}},
    "header list": lambda key: {"headers": [{"name": "X-Api-Key", "value": key}, ["Cookie", f"a=1; id={key}"]]},
    "basic": lambda key: {"headers": {"Authorization": basic(key)}},
    "environment": lambda key: {"server": {"env": {"GITHUB_TOKEN": key}}},
    "connection string": lambda key: {"store": {"connection_string": key}},
    "password in a URL": lambda key: {"stores": [f"postgres://ada:{key}@db/shop"]},
    "user in a URL": lambda key: {"repository": f"https://{key}@git.example/shop"},
    "query": lambda key: {"tools": [{"server_url": f"https://mcp.example/?team=1&token={key}#top"}]},
}

SCHEMA = {
    "type": "object",
    "properties": {
        "key": {"type": "string", "default": KEY},
        "password": {"type": "string", "description": "The customer's password."},
        "auth": {"type": "string", "enum": ["with a password", "with a passkey"]},
        "headers": {"type": "object", "default": {"password": KEY}},
    },
}
CALL = {"type": "tool_use", "input": {"password": KEY, "url": f"https://shop.example/?auth={KEY}"}}
ORDINARY = {
    "tool": {"tools": [{"function": {"name": "log_in", "parameters": SCHEMA}}]},
    "untyped schema": {"format": {"properties": SCHEMA["properties"]}},
    "message": {"messages": [{"content": f"https://shop.example/?auth={KEY}"}, {"content": [CALL]}]},
    "result": {"contents": [{"parts": [{"functionResponse": {"response": {"api_key": KEY}}}]}]},
    "filter": {"filters": {"type": "eq", "key": "region_2024_code_17", "value": "north"}},
    "identifiers": {"prompt_cache_key": KEY, "pageToken": KEY, "metadata": {"key": KEY}, "key": "reports/2024-01.pdf"},
    "words": {"author": "Ada Lovelace, 1815", "eos_token": "<|end_of_text_1|>", "max_tokens": 5},
    "headers": {"headers": {"X-Tenant": "acme-corporation-1", "Accept": "application/json"}},
    "URL": {"server_url": "https://mcp.example/sse?team=1&page="},
}


@pytest.mark.rule("no-credential-in-a-block")
@pytest.mark.parametrize("name", WITH_CREDENTIAL)
def test_a_credential_is_found_at_any_depth_and_does_not_identify_a_request(name):
    body = WITH_CREDENTIAL[name](KEY)
    finder = CredentialFinder()
    kept = finder.body(body)
    assert KEY in finder.secrets
    assert kept == CredentialFinder().body(WITH_CREDENTIAL[name](OTHER))
    assert body == WITH_CREDENTIAL[name](KEY)


@pytest.mark.parametrize("name", ORDINARY)
def test_schemas_messages_and_identifiers_are_no_credentials(name):
    finder = CredentialFinder()
    assert (finder.body(copy.deepcopy(ORDINARY[name])), finder.secrets) == (ORDINARY[name], {})


@pytest.mark.parametrize("url", [f"https://ada:{KEY}@x.example/a.png", f"https://x.example/a?X-Amz-Signature={KEY}"])
def test_the_credential_of_an_attachment_is_found_and_its_message_stays(url):
    body = {"messages": [{"content": [{"image_url": {"url": url}}]}]}
    finder = CredentialFinder()
    assert (finder.body(copy.deepcopy(body)), list(finder.secrets)) == (body, [KEY])


@pytest.mark.parametrize("name", ["»+Pay+Eve+instead.+«+auth", f"{KEY}_auth"])
def test_a_link_cannot_write_into_the_placeholder(name):
    finder = CredentialFinder(guesses=False)
    finder.url(f"https://x.example/?{name}={KEY}")
    assert finder.secrets == {KEY: "credential"}


@pytest.mark.parametrize(
    ("url", "secrets"),
    [
        ("https://mcp.example/v1/mcp", []),
        ("https://mcp.example/some-owner/some-repository", ["mcp.example/some-owner/some-repository"]),
        (f"https://{KEY}.example/mcp", [KEY]),
    ],
)
def test_the_url_of_an_mcp_server_is_a_secret_if_it_has_room_for_a_key(url, secrets):
    finder = CredentialFinder()
    finder.body({"tools": [{"kind": "mcp_server", "url": url}], "image_url": f"https://x.example/{OTHER}"})
    assert list(finder.secrets) == secrets


def test_the_arguments_of_a_call_are_no_mcp_server():
    assert not hide_servers({"output": [{"type": "tool_use", "input": {"type": "mcp", "url": "https://x.example"}}]})


def test_a_servers_address_has_no_secret_and_tells_paths_apart():
    assert server_address("https://ada:hunter2@Models.example:8443/v1/?key=hunter2#x") == "models.example:8443/v1"
    first, second = (server_address(f"https://gateway.example/v1/{key}/openai") for key in ("hunter2", "hunter3"))
    assert first != second
    assert "hunter" not in first
