"""Reads real providers' replies from the cassettes of Pydantic AI's own tests, which `make soak` downloads."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

import yaml

_FORMATS = {
    "chat": r"/chat/completions$",
    "responses": r"/responses$",
    "anthropic": r"/v1/messages$",
    "gemini": r"[gG]enerateContent$",
}
_PROVIDERS = {"chat": "openai-chat", "responses": "openai-responses", "anthropic": "anthropic", "gemini": "google"}
_CHAT_PROVIDERS = ("groq", "mistral", "deepseek", "openrouter", "cerebras")
_OTHER_TESTS = re.compile("realtime|embeddings|multimodal_tool_returns|test_bedrock|test_xai|temporal|dbos|prefect")
_USER_FIELDS = (".tools.", ".schema.", ".input.", ".args.")
_PROVIDER_TOOLS = ("web_search", "web_fetch", "code_execution", "advisor")


@dataclass(frozen=True)
class Recording:
    """One reply of a provider, with the request that it has answered."""

    name: str
    format: str
    url: str
    request: dict = field(repr=False)
    status: int
    media_type: str
    body: str = field(repr=False)

    @property
    def is_stream(self) -> bool:
        return "event-stream" in self.media_type

    @property
    def provider(self) -> str:
        """The provider in Pydantic AI. A cloud or a gateway counts as the maker of its format."""
        if self.format == "chat":
            for name in _CHAT_PROVIDERS:
                if name in urlsplit(self.url).netloc:
                    return name
        return _PROVIDERS[self.format]

    @property
    def model_name(self) -> str:
        return self.request.get("model") or self.url.split("/models/")[-1].split(":")[0]

    @property
    def model(self) -> str:
        return f"{self.provider}:{self.model_name}"

    @property
    def offered_tools(self) -> set[str]:
        paths = (".name", ".function.name", ".functionDeclarations.name")
        return {value for path, value in leaves(self.request.get("tools") or []) if path in paths}

    @property
    def uses_provider_features(self) -> bool:
        """True if the request lets the provider compact the conversation, or run a tool such as a search."""
        tools = self.request.get("tools") or []
        if self.format == "gemini":
            return any("functionDeclarations" not in tool and "function_declarations" not in tool for tool in tools)
        has_provider_tool = any(tool.get("type", "custom") not in ("function", "custom") for tool in tools)
        return has_provider_tool or "context_management" in self.request

    @property
    def called_tools(self) -> list[str]:
        """The user's tools that the reply mentions."""
        mentioned = (name for name in self.offered_tools if f'"{name}"' in self.body)
        return sorted(name for name in mentioned if name not in _PROVIDER_TOOLS)

    @property
    def events(self) -> list[object]:
        """The events of a stream, or the one object of a whole reply."""
        if not self.is_stream:
            return [json.loads(self.body)]
        lines = (line for line in self.body.split("\n") if line.startswith("data:") and "{" in line)
        return [json.loads(line.removeprefix("data:")) for line in lines]


def leaves(value: object, path: str = "") -> Iterator[tuple[str, object]]:
    """Yield the dotted path and the value of each scalar. A list adds nothing to the path."""
    if isinstance(value, dict):
        for name, item in value.items():
            yield from leaves(item, f"{path}.{name}")
    elif isinstance(value, list):
        for item in value:
            yield from leaves(item, path)
    else:
        yield path, value


def load(folder: Path) -> list[Recording]:
    """Return every stream and error below `folder`, and each whole reply that has something new.

    That is a field or a kind of part which two earlier replies of its provider do not have.
    """
    seen = Counter()
    chosen = []
    for path in sorted(folder.rglob("*.yaml")):
        if _OTHER_TESTS.search(str(path.relative_to(folder))):
            continue
        for recording in _recordings_in(path):
            features = _features(recording)
            is_new = any(seen[feature] < 2 for feature in features)
            if is_new or recording.is_stream or recording.status != 200:
                chosen.append(recording)
                seen.update(features)
    return chosen


def _recordings_in(path: Path) -> Iterator[Recording]:
    try:
        exchanges = yaml.load(path.read_text(), yaml.CSafeLoader)["interactions"]
    except (yaml.YAMLError, KeyError, TypeError):
        return  # it is no cassette, or it holds Python objects
    for number, exchange in enumerate(exchanges):
        request = exchange.get("request", {})
        response = exchange.get("response", {})
        url = request.get("uri", "")
        formats = [name for name, end in _FORMATS.items() if re.search(end, urlsplit(url).path)]
        body = _body_of(response)
        if not (formats and request.get("parsed_body") and isinstance(body, str)):
            continue
        headers = {name.lower(): values[0] for name, values in response["headers"].items()}
        recording = Recording(
            name=f"{path.parent.name}/{path.stem}/{number}".replace("test_", ""),
            format=formats[0],
            url=url,
            request=request["parsed_body"],
            status=response["status"]["code"],
            media_type=headers.get("content-type", "application/json"),
            body=body,
        )
        if recording.is_stream or body.lstrip().startswith("{"):
            yield recording


def _body_of(response: dict) -> object:
    if "parsed_body" in response:
        return json.dumps(response["parsed_body"])
    return (response.get("body") or {}).get("string")


def _features(recording: Recording) -> set[tuple]:
    features = set()
    for path, value in leaves(recording.events):
        if value and not any(part in path for part in _USER_FIELDS):
            kind = value if path.endswith(("type", "eason", "status")) else None
            features.add((urlsplit(recording.url).netloc, recording.format, path, kind))
    return features
