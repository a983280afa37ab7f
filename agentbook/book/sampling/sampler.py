"""Sends one recorded model request again, unchanged or with parts left out, as a workflow of safe steps.

The workflow has a model and the tools' definitions, but no tool. `sample_counts.py` counts the replies.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from agentbook.agents.authoring import Agent, BaseAgent, SubAgent, WorkflowFunction
from agentbook.base import codec
from agentbook.base.errors import ConfigError, ModelError, UsageError
from agentbook.base.usage import read_usage
from agentbook.durable.calls.named.step_functions import Task
from agentbook.durable.calls.named.workflow_context import WorkflowContext
from agentbook.durable.calls.step_roles import model_step
from agentbook.durable.journal.model_requests import without_credentials
from agentbook.history.calls import Call
from agentbook.history.model_requests import Request, serialized
from agentbook.models import Model, ModelReply, ModelRequest, ProviderModel, ToolMessage, as_model
from agentbook.models.messages import TruncatedReply
from agentbook.models.model import answering, ask
from agentbook.models.plain_values import Sent
from agentbook.models.provider import is_provided
from agentbook.views import words

_LARGE = {"requests": 250, "tokens": 1_000_000, "cost": 1}
"""An experiment that exceeds one of these estimates needs a confirmation."""

_IN_FLIGHT = 8
_SENTENCE_END = re.compile(r"((?<!\b\d\.)(?<!\b\w\.\w\.)(?:(?<=[.!?])|(?<=[.!?][\"')”]))\s+|(?<=[。！？])\s*|\s*\n\s*)")
_DATE = re.compile(r"-\d{4}-?\d\d-?\d\d$")


class Variant(NamedTuple):
    """A request, and the part that it lacks. `is_group` is True if that is all sentences, or all results."""

    without: str
    request: ModelRequest
    is_group: bool = False


def unchanged(recorded: Request) -> Variant:
    """Return a recorded request in the form that an agent passes to `ask`, with serialized values."""
    request = ModelRequest(
        system=recorded.system,
        messages=list(map(serialized, recorded.messages)),
        output=recorded.output,
        tools=recorded.declared_tools or recorded.tools,
        removed_replies=recorded.removed_replies,
    )
    return Variant("", request)


def ablations(request: ModelRequest) -> Iterator[Variant]:
    """Yield the request without each sentence of the instructions, each tool result, and all of either kind."""
    pieces = _SENTENCE_END.split(request.system)
    spaced = list(zip(pieces[::2], [*pieces[1::2], ""], strict=True))
    sentences = list(dict.fromkeys(text for text, _ in spaced if re.search(r"\w", text)))
    for sentence in sentences:
        system = "".join(text + space for text, space in spaced if text != sentence).strip()
        yield Variant(sentence, request.model_copy(update={"system": system}))
    if len(sentences) > 1:
        yield Variant("all instructions", request.model_copy(update={"system": ""}), is_group=True)

    def without(results: Iterable[int]) -> ModelRequest:
        messages = list(request.messages)
        for index in results:  # replaced, because providers reject a tool call that has no result
            messages[index] = messages[index].model_copy(
                update={"output": "(omitted)", "error": None, "interrupted": None}
            )
        return request.model_copy(update={"messages": messages})

    results = {
        index: message.name for index, message in enumerate(request.messages) if isinstance(message, ToolMessage)
    }
    for number, (index, name) in enumerate(results.items(), 1):
        yield Variant(f"tool result {number} ({name})", without([index]))
    if len(results) > 1:
        yield Variant("all tool results", without(results), is_group=True)


def decision_at(calls: Sequence[Call], point: Call) -> tuple[Call, Request]:
    """Return the model call at `point`, or the one that requested that tool call, and its request."""
    earlier = calls[: calls.index(point) + 1] if point.kind in ("model", "tool") else ()
    call = next((other for other in reversed(earlier) if other.kind == "model" and other.run == point.run), None)
    request = None if call is None else call.request
    if call is None or request is None:
        raise UsageError(
            f"Cannot sample {point!r}: no model request is recorded for it. Pass a model call that has a `request`, "
            "or a tool call that it made."
        )
    native = sorted(request.settings.keys() & {"native_tools", "output_schema"})
    if native:
        raise UsageError(f"Cannot sample {call!r}: its {native[0]} cannot be sent again. Use run.fork(at=…) instead.")
    return call, request


def model_for(request: Request, chosen: Any, name: str, known: Iterable[object]) -> Model:
    """Return the `chosen` model, or else the one that received the request, from the known agent called `name`."""
    if chosen is not None:
        return ProviderModel(chosen, settings=request.settings) if is_provided(chosen) else as_model(chosen)
    agents = [agent for agent in known if isinstance(agent, BaseAgent)]
    for agent in agents:  # it grows as it is read
        agents += [tool.agent for tool in agent.tools if isinstance(tool, SubAgent)]
    # A provider may report a dated version of the requested model, and may omit its own name.
    recorded = {request.model, _DATE.sub("", request.model)}
    found: dict[str, Model] = {}
    for agent in agents:
        if agent.name != name:
            continue
        for model in agent.models(request.settings):
            names = {model.name, model.name.partition(":")[2]}
            if recorded & names and _settings(model) == request.settings:
                found[_probe(model).code] = model
    if len(found) != 1:
        how_many = "more than one" if found else "no"
        raise UsageError(
            f"Cannot tell which model to sample: this process has {how_many} agent `{name}` "
            f"with the model {request.model!r} and the recorded settings. Pass the model: model=…"
        )
    return found.popitem()[1]


def _probe(model: Model) -> Agent:
    return Agent("sample", model=model)


def _settings(model: Model) -> dict[str, Any]:
    return without_credentials(getattr(model, "settings", None) or {})


class Sampler(NamedTuple):
    """A decision that is ready to be sampled.

    Attributes:
        point: The call that the user named. `call` is the model call behind it.
        execute: Takes a plan and the number of an attempt, and returns the id and the result of their run.
    """

    point: Call
    call: Call
    unchanged: Variant
    model: Model
    execute: Callable[[Sampling, int], tuple[str, Any]]

    def replies(
        self, variants: Sequence[Variant], n: int, proceed: Callable[[list[ModelReply]], bool] = lambda _: True
    ) -> tuple[str, list[list[ModelReply]]]:
        """Return the id of a run, and its replies to the unchanged request and, if it proceeded, to each variant."""
        plan = Sampling(self.call, self.model, [self.unchanged, *variants], n, proceed)
        attempt = 0
        while True:
            attempt += 1
            run, stored = self.execute(plan, attempt)
            replies = [list(map(ModelReply.model_validate, samples)) for samples in stored]
            if len(replies) > len(variants) or not proceed(replies[0]):  # or else it stopped for another decision
                return run, replies


class Sampling:
    """`n` requests for each variant. The first variant goes first, and `proceed` decides from its replies on the rest.

    Attributes:
        agent: An agent without tools, which checks the model's key and identifies its code.
        digest: Identifies the original call, the model, the variants and `n`.
    """

    def __init__(
        self,
        call: Call,
        model: Model,
        variants: Sequence[Variant],
        n: int,
        proceed: Callable[[list[ModelReply]], bool],
    ) -> None:
        if type(n) is not int or n < 1:
            raise ConfigError(f"Invalid n={n!r}: expected a number of samples, at least 1.")
        if answering(model) is not model:
            raise UsageError("Cannot sample from a recording, which has one reply per request. Use the live model.")
        self.call = call
        self.model = model
        self.variants = variants
        self.n = n
        self.proceed = proceed
        self.agent = _probe(model)
        requests = [codec.encode(variant.request.model_dump()) for variant in variants]
        self.digest = codec.digest([call.run, call.key, self.agent.code, _settings(model), n, requests])[:16]

    def estimate(self, *, confirm: bool) -> str:
        """Describe the cost, based on the recorded call's usage. Raise UsageError if it is large and unconfirmed."""
        requests = self.n * len(self.variants)
        usage = read_usage(self.call.usage)
        total = {"requests": requests, "tokens": (usage.tokens or 0) * requests, "cost": (usage.cost or 0) * requests}
        tokens = f"about {total['tokens']:,.0f} tokens" if usage.tokens else "tokens unknown"
        decimals = 2 if total["cost"] >= 0.1 else 4
        cost = f"cost about {total['cost']:,.{decimals}f}" if usage.cost else "cost unknown"
        text = f"{words.plural(requests, 'request')} to {self.model.name} · {tokens} · {cost}"
        if not confirm and any(total[name] > limit for name, limit in _LARGE.items()):
            raise UsageError(f"This needs {text}. Nothing was sent. Pass confirm=True to send them, or a smaller n.")
        return text

    def workflow(self) -> WorkflowFunction:
        """Return a workflow whose result has a list of replies for each variant that it has sampled."""
        digest = self.digest  # captured, so that no worker mistakes another sampling's workflow for this one

        async def sample(run: WorkflowContext, _: object) -> list[list[Any]]:
            first = await self._draw(run, range(1), digest)
            try:
                proceed = self.proceed(list(map(ModelReply.model_validate, first[0])))
            except Exception:  # noqa: BLE001 - user code; the caller raises this when it counts, and loses no reply
                proceed = True
            if not proceed:
                return first
            return first + await self._draw(run, range(1, len(self.variants)), digest)

        return WorkflowFunction("agentbook-sample", sample)

    async def _draw(self, run: WorkflowContext, variants: range, digest: str) -> list[list[Any]]:
        self._slots = run._runtime.journal.services.slots  # pyright: ignore[reportPrivateUsage] - hidden from users
        step = model_step(self._ask, self.model.name, sent=self._sent)
        # The variants alternate, so that a model which drifts over time affects all of them alike.
        tasks: list[Task] = []
        for number in range(1, self.n + 1):
            tasks += [Task(f"sample-{variant}.{number}", step, variant, digest, replay="safe") for variant in variants]
        replies = await run.parallel(*tasks, limit=_IN_FLIGHT) if tasks else []
        return [replies[start :: len(variants)] for start in range(len(variants))]

    def _sent(self, variant: int, _: str) -> Sent:
        return Sent(self.variants[variant].request, getattr(self.model, "settings", None))

    async def _ask(self, variant: int, seed: str) -> object:
        """Send one request, with the model's retries. Fallbacks are not used, because they would mix two models."""
        retry = getattr(self.model, "retry", None)
        attempt = 0
        while True:
            try:
                async with self._slots.held(self.model.name):
                    reply = await ask(self.model, self.variants[variant].request, lambda _: None)
            except TruncatedReply as error:
                reply = error.reply
            except ModelError as error:
                attempt += 1
                if not retry or not error.retriable or attempt >= retry.max_attempts:
                    raise
                await asyncio.sleep(retry.pause(attempt, f"{seed}.{variant}.{attempt}", error.retry_after))
                continue
            return reply.model_dump(exclude={"provider"})
