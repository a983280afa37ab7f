"""Reads what `mcp_tools` is told about a server: a command, a URL, or an entry of a client's configuration.

An entry often holds secrets, so no error quotes its values.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from typing import Any, Literal, NamedTuple, cast

from pydantic import AliasChoices, BaseModel, Field, ValidationError

from agentbook.base.errors import ConfigError

_URL_KEYS = ("url", "serverUrl", "httpUrl")
_SCHEMES = ("http://", "https://")
_EXPECTED = 'a command as a list, a URL, or one entry such as {"command": "npx", "args": […]} or {"url": …}'


class ServerEntry(NamedTuple):
    """Where a server is. Either `command` or `url` is empty."""

    command: tuple[str, ...] = ()
    url: str = ""
    cwd: str | None = None
    env: Mapping[str, str] = {}
    headers: Mapping[str, str] = {}


class _ClientEntry(BaseModel, extra="allow", coerce_numbers_to_str=True):
    """An entry as desktop clients and editors write it."""

    command: str = ""
    args: list[str] = []
    env: dict[str, str] = {}
    cwd: str | None = None
    url: str = Field("", validation_alias=AliasChoices(*_URL_KEYS))
    headers: dict[str, str] = {}
    type: Literal["stdio", "http", "streamable-http", "streamable_http", "streamableHttp"] | None = Field(
        None, validation_alias=AliasChoices("type", "transport")
    )
    name: str = ""
    description: str = ""


def read_server(server: object) -> ServerEntry:
    """Read the first argument of `mcp_tools`, or raise `ConfigError`."""
    if isinstance(server, Mapping):
        return _read_entry(cast("Mapping[str, Any]", server))
    if isinstance(server, str):
        return _read_url(server)
    if not isinstance(server, Iterable):
        raise ConfigError(f"Invalid server of type {type(server).__name__}: expected {_EXPECTED}.")
    words = list(cast("Iterable[Any]", server))
    if not words or not all(isinstance(word, str | os.PathLike) for word in words):
        raise ConfigError(f"Invalid server: the list is empty, or holds more than strings. Expected {_EXPECTED}.")
    return ServerEntry(command=tuple(map(os.fspath, words)))


def _read_url(text: str) -> ServerEntry:
    if text.startswith(_SCHEMES):
        return ServerEntry(url=text)
    if text.lstrip().startswith(("{", '"')) or text.endswith(".json"):
        raise ConfigError(f"Invalid server: read the JSON with json.loads() first. Expected {_EXPECTED}.")
    raise ConfigError(f"{text!r} is not an HTTP URL. Pass a command as a list: mcp_tools({text.split()!r})")


def _read_entry(fields: Mapping[str, Any]) -> ServerEntry:
    inner = _paths_of_entries(fields)
    if inner and not _is_entry(fields):
        calls = " or ".join(f"mcp_tools(config{path})" for path in inner)
        raise ConfigError(f"This is a configuration of MCP servers. Pass one server's entry: {calls}.")
    try:
        entry = _ClientEntry.model_validate(dict(fields))
    except ValidationError as error:
        faults = (f"{'.'.join(map(str, fault['loc']))}: {fault['msg']}" for fault in error.errors())
        raise ConfigError(f"Invalid MCP server entry: {'; '.join(faults)}.") from None
    if bool(entry.command) == bool(entry.url):
        raise ConfigError('Invalid MCP server entry: expected either "command" or "url".')
    if entry.url and not entry.url.startswith(_SCHEMES):
        raise ConfigError('Invalid MCP server entry: its "url" must start with http:// or https://.')
    _refuse_client_features(entry)
    command = (entry.command, *entry.args) if entry.command else ()
    return ServerEntry(command, entry.url, entry.cwd, entry.env, entry.headers)


def _refuse_client_features(entry: _ClientEntry) -> None:
    """Refuse what only the entry's own client would apply. To ignore a key such as ``disabledTools`` is not safe."""
    unknown = [key for key, value in (entry.model_extra or {}).items() if value]
    if unknown:
        raise ConfigError(
            f"mcp_tools does not apply {', '.join(unknown)} of an MCP server entry. Remove that from the entry, and "
            "use arguments such as only=, approve=, timeout= and env= instead."
        )
    texts = {"url": entry.url, **entry.env, **entry.headers}
    unexpanded = [name for name, text in texts.items() if "${" in text]
    if unexpanded:
        raise ConfigError(
            f"The MCP server entry has a placeholder ${{…}} in {', '.join(unexpanded)}, which mcp_tools does not "
            "expand. Put the value there, for example from os.environ."
        )


def _is_entry(fields: Mapping[str, Any]) -> bool:
    return any(isinstance(fields.get(key), str) for key in ("command", *_URL_KEYS))


def _paths_of_entries(fields: Mapping[str, Any]) -> list[str]:
    """Return the subscripts that lead to each entry within a configuration, such as ``['mcpServers']['shop']``."""
    paths: list[str] = []
    for key, value in fields.items():
        if isinstance(value, Mapping):
            nested = cast("Mapping[str, Any]", value)
            below = [""] if _is_entry(nested) else _paths_of_entries(nested)
            paths += [f"[{key!r}]{path}" for path in below]
    return paths
