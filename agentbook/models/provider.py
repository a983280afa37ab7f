"""`ProviderModel`: a model of a provider, by its name or as a model of pydantic-ai."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, cast

from agentbook.errors import ConfigError, MissingExtra
from agentbook.models.messages import ModelReply, ModelRequest
from agentbook.runs.limits_and_retries import RetryPolicy

if TYPE_CHECKING:
    from agentbook.models.provider_client import Client

DEFAULT_RETRY = RetryPolicy(max_attempts=6, delay=1.0, max_delay=60.0, jitter=0.5)
"""How a request is repeated that failed for a reason that may pass: over half a minute, or as long as it is told."""

_ENDINGS = ("_API_KEY", "_AUTH_TOKEN", "_ACCESS_TOKEN")

SHORTEST = 16
"""Characters of the shortest key. Shorter ones are words, like the ``ollama`` that a local server is given."""


class ProviderModel:
    """A model of a provider. `Agent(model="openai:gpt-5")` makes one; make it yourself to say more.

    Its answer is shown while it comes, and recorded once it is whole. A request that fails for a reason that may pass
    (a rate limit, an error of the server, a lost connection) is made again after a pause, or another model is asked;
    the timeline shows each.

    Args:
        model: ``provider:name``, or any model of pydantic-ai. The key is read from the provider's usual variable,
            ``OPENAI_API_KEY`` for example, and never written anywhere.
        fallback: models that are asked, one after the other, when this one gives no answer.
        settings: what pydantic-ai calls model settings: ``{"temperature": 0, "max_tokens": 2000}``.
        retry: how often a request is made, and the pause between two; a provider that names its own pause is given
            it, unless that is more than `max_delay`.
        timeout: seconds that one request may take; None leaves it to the provider.
        stream: False if the provider does not let this model's answer be read while it comes.

    Raises:
        ConfigError: `model` is no such name and no such model.

    Example:
        >>> from agentbook import ProviderModel
        >>> ProviderModel("anthropic:claude-sonnet-4-5", fallback=["openai:gpt-5"], settings={"max_tokens": 4000})
        ProviderModel('anthropic:claude-sonnet-4-5')
    """

    def __init__(
        self,
        model: object,
        *,
        fallback: Sequence[object] = (),
        settings: Mapping[str, Any] | None = None,
        retry: RetryPolicy = DEFAULT_RETRY,
        timeout: float | None = None,
        stream: bool = True,
    ) -> None:
        if isinstance(fallback, str):
            raise ConfigError(f"fallback is a list: fallback=[{fallback!r}]")
        if timeout is not None and timeout <= 0:
            raise ConfigError(f"timeout is a positive number of seconds, not {timeout}")
        self.name = name_of(model)
        self.retry = retry
        self.settings = {**(settings or {})}
        if timeout is not None:
            self.settings["request_timeout"] = timeout
        self.fallback = tuple(
            each if isinstance(each, ProviderModel) else ProviderModel(each, settings=settings, retry=retry,
                                                                       timeout=timeout, stream=stream)
            for each in fallback
        )  # fmt: skip
        self._model = model
        self._streams = stream
        self._client: Client | None = None

    def check(self) -> None:
        """Make sure that this model can be asked, before a run is started with it or goes on.

        Raises:
            MissingExtra: pydantic-ai is not installed.
            ConfigError: its key is missing, or there is no such provider.
        """
        if self._client is not None and not keys().items() <= self._client.keys.items():
            self._client = None  # somebody has set another key since
        self._connected()
        for each in self.fallback:
            each.check()

    def secrets(self) -> dict[str, str]:
        """What must never be written: the keys of this model and its fallbacks, by the names of their variables."""
        found = keys() if self._client is None else {**keys(), **self._client.keys}
        for each in self.fallback:
            found |= each.secrets()
        return found

    async def respond(self, request: ModelRequest) -> ModelReply:
        """Answer one request.

        Raises:
            ModelError: there is no answer.
        """
        return await (await self._ready()).respond(request)

    async def stream(self, request: ModelRequest) -> AsyncGenerator[str | ModelReply, None]:
        """The same, and its text before it, as it comes. Raises as `respond`."""
        client = await self._ready()
        if not (self._streams and client.streams):
            yield await client.respond(request)
            return
        async with aclosing(client.stream(request)) as pieces:
            async for piece in pieces:
                yield piece

    async def _ready(self) -> Client:
        # In a thread: loading a provider's library takes a second or more, and other runs use this loop.
        return self._client or await asyncio.to_thread(self._connected)

    def _connected(self) -> Client:
        if self._client is None:
            try:
                from agentbook.models.provider_client import Client
            except ModuleNotFoundError as missing:
                if (missing.name or "").partition(".")[0] != "pydantic_ai":
                    raise
                raise MissingExtra(f"model {self.name}", "models") from None
            self._client = Client(self.name, self._model, self.settings)
        return self._client

    def __repr__(self) -> str:
        return f"ProviderModel({self.name!r})"


def is_provided(model: object) -> bool:
    """True for ``provider:name`` and for a model of pydantic-ai; nothing is loaded to find out."""
    return isinstance(model, str) or any(
        base.__name__ == "Model" and base.__module__ == "pydantic_ai.models" for base in type(model).__mro__
    )


def name_of(model: object) -> str:
    """What records call a model: ``provider:name``, the same in every process.

    Raises:
        ConfigError: it is no such name and no model of pydantic-ai.
    """
    if not is_provided(model):
        raise ConfigError(f"{model!r:.100} is neither 'provider:name' nor a model of pydantic-ai")
    if not isinstance(model, str):
        return str(cast(Any, model).model_id)
    provider, _, name = model.partition(":")
    if not provider or not name:
        raise ConfigError(f"model {model!r}: write 'provider:name', for example 'openai:gpt-5' or 'ollama:llama3.2'")
    return model


def keys() -> dict[str, str]:
    found = {name: bare(text) for name, text in os.environ.items() if name.endswith(_ENDINGS)}
    return {name: text for name, text in found.items() if len(text) >= SHORTEST}


def bare(key: str) -> str:
    return key.removeprefix("\ufeff").strip()


def without_keys(text: str, known: Mapping[str, str]) -> str:
    for name, key in known.items():
        text = text.replace(key, f"«redacted: {name}»")
    return text
