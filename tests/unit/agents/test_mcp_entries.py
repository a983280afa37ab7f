"""What `mcp_tools` accepts as a server."""

import pytest

from agentbook import ConfigError
from agentbook.agents.mcp.entries import ServerEntry, read_server

SECRET = "hunter2"
SHOP = {"command": "npx", "args": ["shop"], "env": {"TOKEN": SECRET}}


def test_an_entry_is_read_as_clients_write_it():
    copied = {**SHOP, "type": "stdio", "cwd": "here", "disabled": False, "autoApprove": []}
    assert read_server(copied) == ServerEntry(("npx", "shop"), cwd="here", env={"TOKEN": SECRET})
    remote = {"serverUrl": "http://127.0.0.1/mcp", "headers": {"X-Shop": 7}}
    assert read_server(remote) == ServerEntry(url="http://127.0.0.1/mcp", headers={"X-Shop": "7"})


@pytest.mark.parametrize(
    ("server", "cause"),
    [
        ({"mcpServers": {"shop": SHOP}}, "mcp_tools(config['mcpServers']['shop'])"),
        ({"command": SHOP}, "mcp_tools(config['command'])"),
        ([SHOP], "one entry"),
        (str(SHOP), "json.loads"),
        ({"env": SHOP["env"]}, 'either "command" or "url"'),
        ({**SHOP, "args": SECRET}, "args: Input should be a valid list"),
        ({**SHOP, "disabledTools": ["pay"]}, "does not apply disabledTools"),
        ({**SHOP, "env": {"TOKEN": "${input:token}"}}, "placeholder ${…} in TOKEN"),
        ({"url": "http://127.0.0.1/sse", "type": "sse"}, "type: Input should be 'stdio', 'http'"),
    ],
)
def test_anything_else_is_refused_with_its_cause_and_without_its_secrets(server, cause):
    with pytest.raises(ConfigError) as caught:
        read_server(server)
    assert cause in str(caught.value)
    assert SECRET not in str(caught.value)
