"""Find the credentials in a request, in a model's settings, in a reply or in an error (operations/secrets.md). Pure.

A credential is recognized by the name of its field, header or query parameter, at any depth. JSON Schemas and the
content of messages are data, whatever their fields are called, and are never changed.
"""

from __future__ import annotations

import base64
import functools
import hashlib
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, cast
from urllib.parse import unquote, unquote_plus, urlsplit

_CREDENTIAL = re.compile(
    r"(^|_)([a-z]*api_?key|authorization|auth|credentials?|cookie|pass(word|wd|phrase)|pwd|secret|connection_string"
    r"|(access|account|private|secret|subscription|virtual)_?key"
    r"|(access|api|auth[a-z]*|bearer|oauth|refresh|security|session)_?token)(_string|_value|_header|_json|_?\d)?$"
)
_GROUP = re.compile(r"(^|_)(auth|authentication|authorization|credentials?|cookies|secrets|api_keys?)(_config)?$")
"""The names of objects and lists whose strings are all credentials, except the `_DESCRIPTIVE` ones."""

_DESCRIPTIVE = re.compile(
    r"(^|_)(type|kind|scheme|method|mode|in|location|name|username|user|email|id|scopes?|audience|region|version"
    r"|url|uri|endpoint|header|description|title)$"
)
_AMBIGUOUS = re.compile(r"(^|_)((key|token|sig|signature)$|(auth|secret|password|credentials?)_(?!.*(id|name|arn)$))")
"""Names that hold a credential only if the value looks like one, and the name is not that of an `_IDENTIFIER`."""

_IDENTIFIER = re.compile(
    r"(^|_)(cache|idempotency|request|page|next|continuation|cursor|resume|sync|partition|routing|sort|primary|row"
    r"|object|file|s3|public|thought|stop|eos|bos|pad)_"
)
_ORDINARY_HEADER = re.compile(
    r"(^|_)(id|version|beta|type|accept|agent|traceparent|baggage|title|referer|tenant|organization|project|user"
    r"|region|name|model|date|cache|idempotency)(_|$)"
)
_CONTENT = re.compile(
    r"messages?|contents?|content_block|inputs|prompt|system|instructions|system_instruction|documents?|chat_history"
    r"|arguments|args|(input_)?examples"
)
"""The fields that hold what a user or a model has written."""

_CALL_DATA = ("input", "args", "arguments", "response", "output")
"""The fields of a message that hold the arguments or the result of a tool call."""

_KEY = re.compile(r".{16,}|(?=.*\d)(?=.*[A-Za-z]).{8,}", re.DOTALL)
"""Anything else is a placeholder for a local server, such as "ollama", whose redaction would damage replies."""

_TOKEN = re.compile(r"[\w.+/=~:-]+")
_RANDOM = re.compile(r"(?=.*\d)(?=.*[A-Za-z])[\w.+/=~:-]{16,}(?<!\.[a-z]{3})")
"""A value that is neither a word nor the name of a file."""

_SHORTEST_KEY = 16  # in the URL of an MCP server
_SCHEME = re.compile(r"(bearer|basic|token|key|api-?key) +(\S+)", re.IGNORECASE)
_URL = re.compile(r"([a-z][a-z0-9+.-]*://)(?:([^/?#\s]*)@)?([^?#\s]*)(?:\?([^#\s]*))?(#\S*)?", re.IGNORECASE)
_QUOTED_LOGIN = re.compile(r'(?<=://)[^/?#\s"\\\ud800-\udfff]+(?=@)')
_QUOTED_PARAMETER = re.compile(r"(?<=[?&])[\w.-]+=[\w.+/=~:%!$*@|-]+(?<![.:])")
"""It needs no scheme or host before it, because urllib3 quotes only the path and the query."""

_LABEL = re.compile(r"[A-Za-z][\w.-]{0,39}", re.ASCII)


class CredentialFinder:
    """Removes credentials from the parts of one request or reply, and collects them.

    Args:
        guesses: also take ``key``, ``token`` and the like for credentials if their values look like one. That is right
            in a request to a provider. In a reply, or for another service, they are often ordinary data.
        keeps_headers: keep the ordinary headers in a body. They identify a request, but are never stored.

    Attributes:
        secrets: the credentials that are long enough to be redacted, each with the name for its placeholder.

    Example:
        >>> finder = CredentialFinder()
        >>> finder.body({"sources": [{"index": "faq", "auth": {"type": "key", "key": "s3cr3t-k3y"}}]})
        {'sources': [{'index': 'faq', 'auth': {'type': 'key'}}]}
        >>> finder.secrets
        {'s3cr3t-k3y': 'key'}
    """

    def __init__(self, *, guesses: bool = True, keeps_headers: bool = True) -> None:
        self.secrets: dict[str, str] = {}
        self._guesses = guesses
        self._keeps_headers = keeps_headers

    def body(self, value: Any) -> Any:
        """Return plain JSON without its credentials. `value` is not changed."""
        for holder, name in _server_fields(value):
            self._note_address(name, holder[name])
        return self._walk(value, in_group=False, guesses=self._guesses)

    def fields(self, fields: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
        """Return the headers of a request or response, or the fields of a form, that are not credentials."""
        return [(name, value) for name, value in fields if not self._takes(name, value, guesses=self._guesses)]

    def url(self, url: str) -> str:
        """Return the URL of a request without its user, its password and the credentials in its query."""
        return self._url(url, guesses=self._guesses, is_target=True)

    def _walk(self, value: Any, *, in_group: bool, guesses: bool) -> Any:
        if isinstance(value, str):
            return self._url(value, guesses=guesses)
        if isinstance(value, list):
            items = cast("list[Any]", value)
            if items and isinstance(items[0], int | float):  # an embedding
                return items
            return [self._walk(item, in_group=in_group, guesses=guesses) for item in items]
        if not isinstance(value, dict):
            return value
        fields = cast("dict[str, Any]", value)
        if _is_schema(fields):
            return fields
        if "key" in fields and "value" in fields:  # a filter, whose key names an attribute
            guesses = False
        kept: dict[str, Any] = {}
        for name, item in fields.items():
            self._add_field(kept, name, item, in_group=in_group, guesses=guesses)
        return kept

    def _add_field(self, kept: dict[str, Any], name: str, item: Any, *, in_group: bool, guesses: bool) -> None:
        """Add what is left of a field to `kept`."""
        words = _words(name)
        is_secret = in_group and not _DESCRIPTIVE.search(words)
        if words.endswith("schema"):
            kept[name] = item
        elif _CONTENT.fullmatch(words) or (words == "input" and not isinstance(item, dict)):
            self._note_attachments(item)
            kept[name] = item
        elif words.endswith("headers"):
            ordinary = self._headers(item)
            if self._keeps_headers:
                kept[name] = ordinary
        elif isinstance(item, str):
            if is_secret:
                self._note(name, item)
            elif not self._takes(name, item, guesses=guesses):
                kept[name] = self._url(item, guesses=guesses)
        elif isinstance(item, int) and not isinstance(item, bool) and names_credential(name):
            self._note(name, str(item))
        elif (is_secret or _GROUP.search(words)) and _are_strings(item):
            for secret in cast("list[str]", item):
                self._note(name, secret)
        else:
            is_group = is_secret or bool(_GROUP.search(words))
            kept[name] = self._walk(item, in_group=is_group, guesses=guesses and words != "metadata")

    def _headers(self, headers: Any) -> Any:
        """Return the ordinary headers in a body: an object, a list of pairs, or a list of names with their values."""
        if isinstance(headers, dict):
            named = cast("dict[str, Any]", headers)
            return {name: value for name, value in named.items() if not self._takes_header(name, value)}
        if not isinstance(headers, list):
            return headers
        kept: list[Any] = []
        for header in cast("list[object]", headers):
            match header:
                case [str(name), str(value)] | {"name": str(name), "value": str(value)}:
                    if not self._takes_header(name, value):
                        kept.append(header)
                case _:
                    kept.append(header)
        return kept

    def _takes_header(self, name: str, value: object) -> bool:
        """Like `_takes`. A header in a body is there to get into another service, which may call it anything."""
        if not isinstance(value, str):
            return False
        if _RANDOM.fullmatch(value) and not _ORDINARY_HEADER.search(_words(name)):
            self._note(name, value)
            return True
        return self._takes(name, value, guesses=True)

    def _takes(self, name: str, value: str, *, guesses: bool) -> bool:
        """Return True if a field is a credential, and collect it."""
        is_credential = names_credential(name) or (guesses and _looks_like_credential(name, value))
        if is_credential:
            self._note(name, value)
        return is_credential

    def _url(self, text: str, *, guesses: bool, is_target: bool = False) -> str:
        found = _URL.fullmatch(text)
        if found is None:
            return text
        scheme, login, place, query, fragment = found.groups("")
        user, has_password, password = login.partition(":")
        self._note("password", unquote(password))
        if not (has_password and password) and _RANDOM.fullmatch(user):
            self._note("token", unquote(user))
        parameters = query.split("&")
        kept = [item for item in parameters if not self._takes_parameter(item, guesses=guesses, is_target=is_target)]
        if not login and kept == parameters:
            return text
        return scheme + place + (f"?{'&'.join(kept)}" if any(kept) else "") + fragment

    def _takes_parameter(self, parameter: str, *, guesses: bool, is_target: bool) -> bool:
        name, _, value = map(unquote_plus, parameter.partition("="))
        # Google and Azure Functions take their keys as `key` and `code`, and a local server accepts any value.
        if guesses and is_target and name.lower() in ("key", "code", "token"):
            self._note(name, value)
            return True
        return self._takes(name, value, guesses=guesses)

    def _note_attachments(self, content: Any) -> None:
        """Collect the credentials in the URLs of a message's images and files. Its text and its calls are not read."""
        if isinstance(content, list):
            for part in cast("list[Any]", content):
                self._note_attachments(part)
        elif isinstance(content, dict):
            for name, item in cast("dict[str, Any]", content).items():
                if isinstance(item, str):
                    if name.lower().endswith(("url", "uri")):
                        self._note_attachment(item)
                elif name not in _CALL_DATA:
                    self._note_attachments(item)

    def _note_attachment(self, url: str) -> None:
        self._url(url, guesses=False)
        if self._guesses:
            # Not `key`, which may be the name of the file.
            for name, value in re.findall(r"(?i)[?&]([\w-]*(?:sig|signature|token))=([^&#\s]+)", url):
                self._takes(name, unquote_plus(value), guesses=True)

    def _note_address(self, name: str, text: str) -> None:
        """Collect the parts of an MCP server's URL that are long enough to be its key. An error may quote them."""
        found = _URL.fullmatch(text)
        if found is None:
            return
        _, _, place, query, _ = found.groups("")
        if len(place.partition("/")[2]) >= _SHORTEST_KEY:
            self._note(name, place)  # with the host, because a path alone may be ordinary text, such as a repository
        random_words = filter(_RANDOM.fullmatch, re.findall(r"[A-Za-z0-9]+", text))
        for part in (query, *random_words):
            if len(part) >= _SHORTEST_KEY:
                self._note(name, part)

    def _note(self, name: str, value: str) -> None:
        value = value.strip()
        words = _words(name)
        with_scheme = _SCHEME.fullmatch(value)
        if with_scheme is None and words.endswith("authorization"):
            with_scheme = re.fullmatch(r"(\S+) +(\S+)", value)
        if with_scheme:
            scheme, value = with_scheme.groups()
            if scheme.lower() == "basic":
                with suppress(ValueError):
                    self._note("password", base64.b64decode(value).decode().partition(":")[2])
        if words.endswith("cookie"):
            for cookie in filter(_RANDOM.fullmatch, re.findall(r"=([^;\s]+)", value)):
                self.secrets.setdefault(cookie, "cookie")
        if _KEY.fullmatch(value) and not value.startswith("«redacted"):
            # The name is shown wherever the secret was, and a stranger may have chosen it.
            is_showable = _LABEL.fullmatch(name) and value not in name
            self.secrets.setdefault(value, name if is_showable else "credential")


def credentials_in_urls(text: str) -> dict[str, str]:
    """Return the credentials of the URLs that a text quotes, each with the name for its placeholder.

    A value that may be ordinary data is returned together with its context, so it is redacted only in the URL.

    Example:
        >>> credentials_in_urls("GET /?api_key=s3cr3t-k3y&key=order-1234 through http://ada:sesame@proxy failed.")
        {'s3cr3t-k3y': 'api_key', 'ada:sesame': 'login', 'key=order-1234': 'key'}
    """
    certain = CredentialFinder(guesses=False)
    with_context: dict[str, str] = {}
    for login in _QUOTED_LOGIN.findall(text):
        certain.url(f"https://{login}@host")
        if ":" in login:
            with_context[login] = "login"
    for parameter in _QUOTED_PARAMETER.findall(text):
        url = f"https://host?{parameter}"
        if certain.url(url) == url:
            guessed = CredentialFinder()
            guessed.url(url)
            for name in guessed.secrets.values():
                with_context[parameter] = name
    return certain.secrets | with_context


def without_url_credentials(text: str) -> str:
    """Replace the credentials of the URLs in a log message or a span with placeholders, in one pass over the text."""

    def replace(part: str, in_url: str) -> str:
        names = list(credentials_in_urls(in_url).values())
        return f"«redacted: {names[0]}»" if names else part

    text = _QUOTED_LOGIN.sub(lambda login: replace(login[0], f"://{login[0]}@"), text)
    return _QUOTED_PARAMETER.sub(lambda parameter: replace(parameter[0], f"?{parameter[0]}"), text)


def server_address(url: str) -> str:
    """Return the part of a base URL that identifies a server and may be stored: no user, password or query.

    Gateways route by path, but a path may also hold a key. So any path but an API version is replaced by its digest.
    """
    parts = urlsplit(url)
    path = parts.path.rstrip("/")
    if not re.fullmatch(r"(/v\d(alpha|beta)?)?", path):
        path = f"/…{hashlib.sha256(path.encode()).hexdigest()[:8]}"
    return parts.netloc.rpartition("@")[2].lower() + path


def hide_servers(value: Any) -> bool:
    """Replace the URL, headers and token of each remote MCP server in plain JSON. Return True if there was any.

    Such a URL often grants access to the server, and agentbook cannot tell which URLs are public.
    """
    fields = list(_server_fields(value))
    for holder, name in fields:
        holder[name] = f"«redacted: {name}»"
    return bool(fields)


def _server_fields(value: Any, *, in_server: bool = False) -> Iterator[tuple[dict[str, Any], str]]:
    """Yield the object and the name of each string that gives access to a remote MCP server."""
    if isinstance(value, list) and value and not isinstance(value[0], int | float):  # not an embedding
        for item in cast("list[Any]", value):
            yield from _server_fields(item, in_server=in_server)
    if not isinstance(value, dict):
        return
    fields = cast("dict[str, Any]", value)
    if _is_schema(fields):
        return
    in_server = in_server or fields.get("type", fields.get("kind")) in ("mcp", "mcp_server")
    for name, item in fields.items():
        words = _words(name)
        if in_server and isinstance(item, str) and (words.endswith("url") or names_credential(name)):
            yield fields, name
        elif in_server and isinstance(item, dict) and words.endswith("headers"):
            headers = cast("dict[str, Any]", item)
            yield from ((headers, header) for header in headers if isinstance(headers[header], str))
        elif not _CONTENT.fullmatch(words) and words != "input":
            yield from _server_fields(item, in_server=in_server or words == "mcp_servers")


def names_credential(name: str) -> bool:
    """Return True if a field or header of this name holds a credential, whatever its value."""
    return _CREDENTIAL.search(_words(name)) is not None


def _looks_like_credential(name: str, value: str) -> bool:
    if value.lower().startswith("bearer ") and _KEY.fullmatch(value[7:]) and _TOKEN.fullmatch(value[7:]):
        return True
    words = _words(name)
    if not _AMBIGUOUS.search(words) or _IDENTIFIER.search(words):
        return False
    if words.endswith("token"):
        return bool(_KEY.fullmatch(value) and _TOKEN.fullmatch(value))
    return bool(_RANDOM.fullmatch(value))


def _is_schema(fields: Mapping[str, Any]) -> bool:
    """Return True for the JSON Schema of an object. Gemini writes its types in upper case."""
    if "$schema" in fields or "$defs" in fields or fields.get("type") in ("object", "OBJECT"):
        return True
    properties = fields.get("properties")
    if not isinstance(properties, dict) or not properties:
        return False
    return all(isinstance(item, dict | bool) for item in cast("dict[str, Any]", properties).values())


def _are_strings(value: Any) -> bool:
    items = cast("list[Any]", value) if isinstance(value, list) else []
    return bool(items) and all(isinstance(item, str) for item in items)


@functools.lru_cache(maxsize=1024)
def _words(name: str) -> str:
    """Return a name in snake case, so that ``X-Api-Key`` and ``xApiKey`` are both ``x_api_key``."""
    separated = re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", name)
    return re.sub(r"[\W_]+", "_", separated).strip("_").lower()
