"""The one place where a provider is asked: pydantic-ai's model, its settings and its connections."""

from __future__ import annotations

import asyncio
import inspect
import os
import re
from collections.abc import AsyncGenerator, Callable, Generator, Mapping
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext
from contextvars import Context
from functools import partial
from typing import Any, cast
from weakref import WeakKeyDictionary, finalize

from pydantic_ai import direct
from pydantic_ai import exceptions as told
from pydantic_ai.exceptions import UserError
from pydantic_ai.messages import PartDeltaEvent, PartStartEvent, TextPart, TextPartDelta
from pydantic_ai.models import Model, infer_model
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.providers import Provider, infer_provider
from pydantic_ai.settings import ModelSettings

from agentbook.errors import ConfigError, MissingExtra, ModelError
from agentbook.models.messages import ModelReply, ModelRequest
from agentbook.models.provider import SHORTEST, bare, keys, without_keys
from agentbook.models.provider_messages import messages_of, parameters_of, reply_of

_RENAMED = {"google-gla": "google", "google-vertex": "google-cloud"}
"""Providers that pydantic-ai called otherwise before its version 2."""

_IN_THE_EXTRA = ("[anthropic]", "[google]", "[openai]")

OLLAMA = "http://localhost:11434/v1"
"""Where ollama listens unless it is told otherwise."""

IDLE_SECONDS = 60.0
"""After which unused connections are closed."""

_PASSING = (
    told.ModelRateLimitError, told.ModelUnavailableError, told.ModelServerError, told.ModelConnectionError,
    told.ModelRequestTimeout, told.ModelEmptyResponseError,
)  # fmt: skip
"""What the same request may be spared a little later."""

_AGAIN = frozenset({408, 409, 425, 429})

_WHY: tuple[tuple[type[Exception], str], ...] = (
    (told.ModelRateLimitError, "its rate limit is reached"),
    (told.ModelQuotaExceededError, "the account has no quota or credit left"),
    (told.ModelOverloadedError, "it is overloaded"),
    (told.ModelUnavailableError, "it is not available now"),
    (told.ModelServerError, "its server failed"),
    (told.ModelRequestTimeout, "it took too long"),
    (told.ModelTimeoutError, "it took too long"),
    (told.ModelConnectionError, "the connection failed"),
    (told.ModelAuthenticationError, "it does not accept the key"),
    (told.ModelNotFoundError, "there is no such model"),
    (told.ModelContextWindowExceededError, "the conversation is longer than it can read"),
    (told.ModelRequestRejectedError, "it refuses the request"),
)

_ADVICE: dict[type[Exception] | None, str] = {
    told.ModelQuotaExceededError: "Add credit, or name another model.",
    told.ModelAuthenticationError: "Set another key, or name another model.",
    told.ModelNotFoundError: "Name another one.",
    told.ModelContextWindowExceededError: "Name a model that reads more.",
}
"""What to do where the same request would fail again. Why else it is refused, the provider says itself."""

_LONGEST = 500


class Client:
    """Asks one model.

    Attributes:
        streams: whether its answer can be read while it comes.
        keys: what its errors must not say.
    """

    def __init__(self, name: str, model: object, settings: Mapping[str, Any]) -> None:
        self.name = name
        self._given = model
        # Repeating a request is our business: each one that fails is shown.
        self._settings = cast(ModelSettings, {"max_retries": 0, **settings})
        self._connections: WeakKeyDictionary[asyncio.AbstractEventLoop, Connections] = WeakKeyDictionary()
        made = self._make()
        self.streams = not (isinstance(made, FunctionModel) and made.stream_function is None)
        self.keys = {**keys(), **own_key(made)}

    async def respond(self, request: ModelRequest) -> ModelReply:
        """One answer. Raises `ModelError`."""
        with failures(self.name, self.keys):
            async with self._here() as model:
                response = await direct.model_request(
                    model, messages_of(request),
                    model_settings=self._settings, model_request_parameters=parameters_of(request),
                )  # fmt: skip
            return reply_of(response, self.name)

    async def stream(self, request: ModelRequest) -> AsyncGenerator[str | ModelReply, None]:
        """Its text as it comes, and last the whole answer. Raises `ModelError`."""
        with failures(self.name, self.keys):
            async with (
                self._here() as model,
                direct.model_request_stream(
                    model, messages_of(request),
                    model_settings=self._settings, model_request_parameters=parameters_of(request),
                ) as answer,
            ):  # fmt: skip
                async for event in answer:
                    match event:
                        case PartStartEvent(part=TextPart(content=text)) if text:
                            yield text
                        case PartDeltaEvent(delta=TextPartDelta(content_delta=text)) if text:
                            yield text
                        case _:
                            pass
                response = answer.get()
            yield reply_of(response, self.name)

    def _here(self) -> Connections:
        """The model with connections of the running loop: they cannot be used on another one."""
        loop = asyncio.get_running_loop()
        if loop not in self._connections:
            self._connections[loop] = Connections(self._make())
        return self._connections[loop]

    def _make(self) -> Model:
        """The model of pydantic-ai, without the line end or byte order mark that a key from a file brings along.

        Raises:
            ConfigError: as `_named`; or its key cannot be sent, which its library would tell as a failed connection.
        """
        model = self._named()
        client: object = getattr(model.provider, "client", None)
        for name in ("api_key", "auth_token"):
            if isinstance(given := getattr(client, name, None), str):
                key = bare(given)
                if odd := re.search(r"[^ -~]", key):
                    raise ConfigError(
                        f"the API key of model {self.name} has {odd[0]!r} as character {odd.end()}, which no key has: "
                        "copy the key again, with nothing before or after it"
                    )
                if key != given:
                    setattr(client, name, key)
        return model

    def _named(self) -> Model:
        """The model of pydantic-ai.

        Raises:
            ConfigError: its key or its package is missing, or there is no such provider.
        """
        if not isinstance(self._given, str):
            return cast(Model, self._given)
        provider, _, name = self._given.partition(":")
        try:
            return infer_model(f"{_RENAMED.get(provider, provider)}:{name}", _provider)
        except UserError as error:
            if found := re.search(r"`([A-Z][A-Z0-9_]+)` environment variable", str(error)):
                raise ConfigError(
                    f"model {self.name} needs {found[1]}, which is not set: "
                    f"import os, getpass; os.environ[{found[1]!r}] = getpass.getpass()"
                ) from None
            raise ConfigError(f"model {self.name}: {error}") from None
        except ImportError as error:
            found = re.search(r"pip install \"?'?([\w\-\[\],]+)", str(error))
            if found is None:
                raise
            if found[1].endswith(_IN_THE_EXTRA):
                raise MissingExtra(f"model {self.name}", "models") from None
            raise ConfigError(f"model {self.name} needs another package: pip install '{found[1]}'") from None
        except ValueError:
            raise ConfigError(
                f"model {self.name}: there is no provider {provider!r}; it may be openai, anthropic, google, ollama, …"
            ) from None


def _provider(name: str) -> Provider[Any]:
    if name == "ollama" and not os.environ.get("OLLAMA_BASE_URL"):
        from pydantic_ai.providers.ollama import OllamaProvider

        return OllamaProvider(base_url=OLLAMA)
    return infer_provider(name)


def own_key(model: Model) -> dict[str, str]:
    client: object = getattr(model.provider, "client", None)
    key = getattr(client, "api_key", None)
    return {"API key": key} if isinstance(key, str) and len(key) >= SHORTEST else {}


def maker_of(model: Model) -> Callable[[], Model] | None:
    """Return what makes a model again, with connections of its own; None if that might be another model.

    So it is where it was given an HTTP client, which may be a proxy or a mock, and where its key cannot be read.
    """
    provider = model.provider
    if provider is None or not all(type(each).__module__.startswith("pydantic_ai.") for each in (model, provider)):
        return None
    # A provider keeps an HTTP client beside its library's only if it has made that itself.
    made_client = any(hasattr(each, "event_hooks") for each in vars(provider).values())
    given = {"api_key": getattr(provider.client, "api_key", None), "base_url": provider.base_url}
    if not made_client or not given["api_key"]:
        return None
    taken = {name: given[name] for name in given.keys() & inspect.signature(type(provider)).parameters}
    again = partial(cast(Any, type(model)), model.model_name, settings=model.settings, profile=model.profile)
    make = partial(_with_provider, again, partial(type(provider), **taken))
    try:
        return make if _address(make()) == _address(model) else None
    except (TypeError, UserError):  # it is made of other things, as a wrapper is
        return None


def _with_provider(model: Callable[..., Model], provider: Callable[[], object]) -> Model:
    return model(provider=provider())


def _address(model: Model) -> list[object]:
    client: object = getattr(model.provider, "client", None)
    sent: list[dict[str, object]] = [getattr(client, name, {}) for name in ("default_headers", "default_query")]
    texts = [item for each in sent for item in each.items() if isinstance(item[1], str)]
    return [model.model_id, model.base_url, getattr(client, "api_key", None), *texts]


_twins: dict[tuple[int, asyncio.AbstractEventLoop], Connections | None] = {}


def on_this_loop(model: Model) -> AbstractAsyncContextManager[Model]:
    """Return a user's model with connections of the running loop, if it can have them: its own may be another's."""
    key = id(model), asyncio.get_running_loop()
    if key not in _twins:
        make = maker_of(model)
        _twins[key] = None if make is None else Connections(make())
        finalize(model, _twins.pop, key)
    return _twins[key] or nullcontext(model)


class Connections:
    """A model that is entered while it is used, and for a while longer. For one event loop."""

    def __init__(self, model: Model) -> None:
        self._model = model
        self._users = 0
        self._used = 0
        self._open: asyncio.Future[None] | None = None
        self._supervisor: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Model:
        self._users += 1
        self._used += 1
        try:
            if self._open is None:
                self._open = asyncio.get_running_loop().create_future()
                # In a context of its own: it belongs to no run, whose code may be the first to ask.
                keeping = self._keep(self._open)
                self._supervisor = Context().run(asyncio.create_task, keeping, name="connections of a model")
            await asyncio.shield(self._open)
        except BaseException:
            self._users -= 1
            raise
        return self._model

    async def __aexit__(self, *_: object) -> None:
        self._users -= 1

    async def _keep(self, opened: asyncio.Future[None]) -> None:
        """Hold the model open. The loop's end cancels this, and so closes them."""
        try:
            async with self._model:
                opened.set_result(None)
                used = -1
                while self._users or used != self._used:
                    used = self._used
                    await asyncio.sleep(IDLE_SECONDS)
                self._open = None
        except Exception as error:
            self._open = None
            if opened.done():
                raise
            opened.set_exception(error)


@contextmanager
def failures(model: str, keys: Mapping[str, str]) -> Generator[None]:
    """Turn whatever a provider's library raises into a `ModelError`.

    Without its cause: the libraries' errors hold requests, with the key in a header.
    """
    try:
        yield
    except ModelError:
        raise
    except Exception as error:  # noqa: BLE001 - any of them may hold a key
        raise _failure(model, error, keys) from None


def _failure(model: str, error: Exception, keys: Mapping[str, str]) -> ModelError:
    status = error.status_code if isinstance(error, told.ModelHTTPError) else None
    kind, why = next((each for each in _WHY if isinstance(error, each[0])), (None, type(error).__name__))
    said = without_keys(" ".join(_said(error).split()), keys)[:_LONGEST]
    text = f"{model} gave no answer: {why}" + (f" ({status})" if status else "")
    text += f". {_ADVICE[kind]} It said" if kind in _ADVICE else ""
    return ModelError(
        text + (f": {said}" if said else ""),
        retriable=_may_pass(error, status),
        retry_after=error.retry_after if isinstance(error, told.ModelAPIError) else None,
        status=status,
    )


def _may_pass(error: Exception, status: int | None) -> bool:
    hint = error.provider_retry_hint if isinstance(error, told.ModelHTTPError) else None
    if hint is not None:
        return hint
    if isinstance(error, told.ModelQuotaExceededError):
        return False  # though its status may be that of a rate limit
    return isinstance(error, _PASSING) or (status is not None and (status in _AGAIN or status >= 500))


def _said(error: Exception) -> str:
    body = error.body if isinstance(error, told.ModelAPIError) else None
    for _ in range(2):
        if isinstance(body, dict):
            fields = cast("dict[str, object]", body)
            body = fields.get("message") or fields.get("error")
    return body if isinstance(body, str) else str(error)
