"""Seeded Pydantic AI agents that combine the library's features, and the caller that runs one to its answer.

An agent is deterministic: its model follows a script, and what a tool does follows from the script and its arguments.
Every model request and tool call is counted in the bank of the current process, outside the journal. Some of the
agent's rules read that bank, so a replay sees a world that the agent's own tools have changed.
"""

import asyncio
import dataclasses
import json
import random
import re
from dataclasses import dataclass, replace
from datetime import date, datetime, timedelta
from decimal import Decimal
from itertools import count

from pydantic import BaseModel
from pydantic_ai import (
    Agent,
    ApprovalRequired,
    BinaryContent,
    CallDeferred,
    DeferredToolRequests,
    FunctionToolset,
    ModelResponse,
    ModelRetry,
    NativeOutput,
    PromptedOutput,
    RequestUsage,
    RunContext,
    TextOutput,
    TextPart,
    Tool,
    ToolCallPart,
    ToolDenied,
    ToolFailed,
    ToolReturn,
    UnexpectedModelBehavior,
    WrapperToolset,
)
from pydantic_ai.capabilities import AbstractCapability, HandleDeferredToolCalls, ProcessHistory, Toolset
from pydantic_ai.exceptions import SkipToolExecution
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai.toolsets import DynamicToolset

from support.perturbed_programs import current

UNKNOWN = "Outcome unknown"
"""What a model reads about an interrupted unsafe call, without the cause and the advice."""


class Receipt(BaseModel):
    order: str
    amount: Decimal = Decimal("9.50")


@dataclass
class Parcel:
    order: str
    due: date = date(2030, 1, 2)


class Declined(Exception):
    """An error of a tool that only a hook turns into a result."""


RESULTS = {
    "text": lambda order: f"done {order}",
    "nothing": lambda order: None,
    "dict": lambda order: {"order": order, "lines": [1, 2.5, None]},
    "model": lambda order: Receipt(order=order),
    "dataclasses": lambda order: [Parcel(order)],
    "tuple": lambda order: (order, date(2030, 1, 2)),
    "image": lambda order: BinaryContent(b"\x89PNG" + order.encode(), media_type="image/png"),
    "rich": lambda order: ToolReturn(Receipt(order=order), content=f"About {order}.", metadata=Parcel(order)),
}
ERRORS = {"retry": ModelRetry, "failed": ToolFailed, "raises": Declined}

PLACES = ("agent", "toolset", "toolset with id", "dynamic", "dynamic with id", "capability", "run")
WRAPPERS = (None, None, "prefixed", "renamed", "prepared", "wrapped", "hidden once paid")
RULES = (None, None, None, "validated", "approval", "approval once paid", "asks", "deferred")
DELEGATIONS = ("inside the step", "with its own steps")
HOOKS = ("arguments", "masks", "skips", "request", "response", "retries reply", "after run")
PROCESSORS = (None, None, "trims", "redacts", "summarizes")
OUTPUTS = ("text", "text", "model", "union", "list", "prompted", "native", "function", "text function")
CALLERS = ("run", "run", "iter", "events", "stream")


@dataclass(frozen=True)
class ToolDesign:
    name: str
    safe: bool
    place: str
    wrapper: str | None
    rule: str | None
    result: str
    delegates: str | None
    sequential: bool

    @property
    def shown(self):
        """The name that the model uses."""
        return {"prefixed": f"my_{self.name}", "renamed": f"{self.name}_v2"}.get(self.wrapper, self.name)


@dataclass(frozen=True)
class CallDesign:
    """A call that the model requests. Its `fate` is ``done``, ``enqueues``, ``invalid`` or a key of `ERRORS`."""

    tool: ToolDesign
    order: str
    fate: str
    takes: int
    approved: bool

    @property
    def arguments(self):
        return {"order": self.order, "due": "never" if self.fate == "invalid" else "2030-01-02"}


class Design:
    """The features of the agent of a seed, and the script of its model."""

    def __init__(self, seed):
        rng, orders = random.Random(seed), count(1)
        self.tools = [self._tool(rng, f"tool{number}") for number in range(rng.randint(1, 3))]
        self.replies = [
            [self._call(rng, f"order{next(orders)}") for _ in range(rng.choice((1, 1, 2, 3)))]
            for _ in range(rng.randint(1, 2))
        ]
        self.hooks = sorted(rng.sample(HOOKS, rng.randrange(3)))
        self.processor, self.output, self.caller = rng.choice(PROCESSORS), rng.choice(OUTPUTS), rng.choice(CALLERS)
        self.validator = rng.choice((None, None, "changes", "retries"))
        self.settles = rng.choice(("handler", "caller"))
        self.built_in = rng.random() < 0.3

    def __str__(self):
        calls = [[(c.tool.name, c.order, c.fate, c.takes, c.approved) for c in calls] for calls in self.replies]
        rest = {name: value for name, value in vars(self).items() if name not in ("tools", "replies")}
        return "\n".join(map(str, [*self.tools, *calls, rest]))

    @staticmethod
    def _tool(rng, name):
        delegates = rng.choice(DELEGATIONS) if rng.random() < 0.25 else None
        safe = rng.random() < 0.3 or delegates == "with its own steps"
        place = rng.choice(("agent", "toolset with id") if delegates == "with its own steps" else PLACES)
        wrapper = None if place == "agent" else rng.choice(WRAPPERS[:-1] if safe else WRAPPERS)
        rule = None if safe else rng.choice(RULES)
        return ToolDesign(name, safe, place, wrapper, rule, rng.choice(sorted(RESULTS)), delegates, rng.random() < 0.15)

    def _call(self, rng, order):
        tool = rng.choice(self.tools)
        fate = rng.choice(("done",) * 8 + ("enqueues", *ERRORS) + ("invalid",) * 2 * tool.safe)
        return CallDesign(tool, order, fate, rng.randrange(3), rng.random() < 0.7)

    @property
    def calls(self):
        return {call.order: call for calls in self.replies for call in calls}


def comparable(value):
    """Return a value of Pydantic AI without its times and run ids. Other objects keep their types, by `repr`."""
    if isinstance(value, BinaryContent):
        return [value.media_type, repr(value.data)]
    if dataclasses.is_dataclass(value) and type(value).__module__.startswith("pydantic_ai."):
        names = {field.name for field in dataclasses.fields(value)} - {"run_id", "conversation_id"}
        fields = {name: getattr(value, name) for name in names}
        kept = {name: comparable(v) for name, v in fields.items() if not isinstance(v, datetime | timedelta | None)}
        return {"class": type(value).__name__, **kept}
    if type(value) is list:
        return [*map(comparable, value)]
    if type(value) is dict:
        return {str(key): comparable(each) for key, each in value.items()}
    if type(value) in (int, float):
        return float(value)  # a usage has the default 0 in a field of type float
    return re.sub(rf"{UNKNOWN}: .*? must be checked\.", UNKNOWN, repr(value))


def _effect(*what):
    process = current.get()
    process.bank.calls[what] += 1
    process.may_crash()


def _is_paid(order):
    return current.get().bank.calls.get(("unsafe", order), 0) > 0


def _scripted(name, parts_of):
    """Return a model whose reply in a turn is `parts_of(turn, mark, info)`. Each reply holds its mark."""

    async def reply(messages, info):
        replies = [each for each in messages if each.kind == "response"]
        turn = int(re.search(r"-turn(\d+)", repr(replies[-1].parts))[1]) + 1 if replies else 1
        await asyncio.sleep(1)
        mark = f"{name}-turn{turn}-"
        read = [messages, info.instructions, info.model_settings, info.function_tools, info.output_tools]
        _effect("request", mark, json.dumps(comparable(read), indent=0, sort_keys=True))
        return ModelResponse(parts_of(turn, mark, info), usage=RequestUsage(input_tokens=turn, output_tokens=5))

    async def stream(messages, info):
        for index, part in enumerate((await reply(messages, info)).parts):
            if isinstance(part, TextPart):
                yield part.content[:3]
                yield part.content[3:]
            else:
                yield {index: DeltaToolCall(part.tool_name, part.args_as_json_str(), tool_call_id=part.tool_call_id)}

    return FunctionModel(reply, stream_function=stream, model_name="scripted")


class GeneratedAgent:
    """The agent of a design, and its caller.

    Args:
        durable: returns the capabilities that make an agent durable, given True for the outermost one.
        interrupted: for a run without `Durable`, the unsafe calls that end as if a crash had interrupted them. Maps the
            order and the number of the function's invocation for it to whether the call takes effect first.
    """

    def __init__(self, design, durable, interrupted=()):
        self.design, self._durable, self._interrupted = design, durable, dict(interrupted)
        self._invocations = []
        self._places = {place: [] for place in ("tools", "toolsets", "capabilities", "run")}
        for tool in design.tools:
            self._add(tool)
        validated_late = {tool.shown for tool in design.tools if tool.place == "dynamic with id"}
        capabilities = [*self._places["capabilities"], _Hooks(design.hooks, validated_late)]
        if design.processor:
            capabilities.append(ProcessHistory(self._process_history))
        if design.settles == "handler":
            capabilities.append(HandleDeferredToolCalls(self._handle))
        outputs = self._outputs() + [DeferredToolRequests] * (design.settles == "caller")
        self.agent = Agent(
            _scripted("clerk", self._reply),
            name="clerk",
            instructions="Pay the orders.",
            retries=9,
            tools=self._places["tools"],
            toolsets=self._places["toolsets"],
            output_type=outputs,
            capabilities=capabilities + (durable(True) if design.built_in else []),
        )
        if design.validator:
            self.agent.output_validator(self._validate)

    async def answer(self):
        """Run the agent, and settle the calls that it returns. Return the output, the messages and the usage."""
        results = [await self._run("Pay.")]
        while isinstance(requests := results[-1][0], DeferredToolRequests):
            settled = await self._handle(None, requests)
            results.append(await self._run(None, message_history=results[-1][1], deferred_tool_results=settled))
        return comparable(results)

    async def _run(self, prompt, **options):
        caller, options["toolsets"] = self.design.caller, self._places["run"]
        options["capabilities"] = [] if self.design.built_in else self._durable(True)
        if caller == "stream":
            async with self.agent.run_stream(prompt, **options) as stream:
                try:
                    output = await stream.get_output()
                except UnexpectedModelBehavior as error:  # it cannot retry an interrupted output function
                    return [str(error)]
            return [output, stream.all_messages(), stream.usage]
        if caller == "iter":
            async with self.agent.iter(prompt, **options) as run:
                async for _ in run:
                    pass
            result = run.result
        else:
            result = await self.agent.run(
                prompt, event_stream_handler=_drain if caller == "events" else None, **options
            )
        return [result.output, result.all_messages(), result.usage]

    def _reply(self, turn, mark, info):
        if turn <= len(self.design.replies):
            return [
                ToolCallPart(call.tool.shown, call.arguments, mark + call.order)
                for call in self.design.replies[turn - 1]
            ]
        if info.output_tools:
            answer = {"response": [mark]} if self.design.output == "list" else {"order": mark}
            return [ToolCallPart(info.output_tools[-1].name, answer, mark)]
        return [TextPart(json.dumps({"order": mark}))]

    def _outputs(self):
        async def send(order: str) -> Parcel:
            """Send the answer."""
            await self._unsafe(re.search(r"clerk-turn\d+-", order)[0], 1, ModelRetry)
            return Parcel(order)

        return {
            "text": [str],
            "model": [Receipt],
            "union": [Receipt, Parcel],
            "list": [list[str]],
            "function": [send],
            "prompted": [PromptedOutput(Receipt)],
            "native": [NativeOutput(Parcel)],
            "text function": [TextOutput(send)],
        }[self.design.output]

    async def _validate(self, ctx: RunContext, output):
        retries = self.design.validator == "retries" and self.design.caller != "stream"  # `run_stream` cannot retry
        if retries and f"-turn{len(self.design.replies) + 1}-" in repr(output):
            raise ModelRetry("Check it again.")
        return output.upper() if isinstance(output, str) else output

    def _interrupt(self, order, error):
        self._invocations.append(order)
        if (took_effect := self._interrupted.get((order, self._invocations.count(order)))) is not None:
            if took_effect:
                _effect("unsafe", order)
            raise error(UNKNOWN)

    async def _unsafe(self, order, takes, error=None):
        if error is not None:
            self._interrupt(order, error)
        await asyncio.sleep(takes)
        _effect("unsafe", order)

    def _function(self, tool):
        async def function(ctx: RunContext, order: str, due: date):
            """Handle an order."""
            call = self.design.calls[order := order.lower()]
            self._interrupt(order, ToolFailed)
            if tool.rule == "asks" and not ctx.tool_call_approved:
                raise ApprovalRequired(metadata={"order": order})
            if tool.delegates:
                await self._delegate(ctx, order, has_steps=tool.delegates == "with its own steps")
            if tool.delegates != "with its own steps":
                await asyncio.sleep(call.takes)
                _effect(*(("safe", ctx.tool_call_id) if tool.safe else ("unsafe", order)))
            if call.fate in ERRORS:
                raise ERRORS[call.fate](f"{order} is declined")
            if tool.rule == "deferred":
                raise CallDeferred(metadata={"order": order})
            if call.fate == "enqueues":
                ctx.enqueue(f"Mind {order}.")
            return RESULTS[tool.result](order)

        return function

    async def _delegate(self, ctx, order, *, has_steps):
        """Ask another agent. One with steps of its own makes an unsafe call."""

        async def book(order: str) -> str:
            """Book an order."""
            await self._unsafe(order, 1, ToolFailed)
            return "booked"

        def reply(turn, mark, _):
            return [ToolCallPart("book", {"order": f"{order}00"}, mark) if turn == 1 and has_steps else TextPart(mark)]

        name = "helper" if has_steps else "nested"
        helper = Agent(_scripted(f"{name}-{ctx.tool_call_id.replace('turn', '')}", reply), name=name, tools=[book])
        await helper.run(f"Help with {order}.", usage=ctx.usage, capabilities=self._durable(False) * has_steps)

    def _add(self, design):
        orders = [call.order for call in self.design.calls.values() if call.tool is design]

        async def validate(ctx, order, due):
            if _is_paid(order.lower()):
                raise ModelRetry(f"{order} is paid already.")

        async def prepare(ctx, definitions):
            return [replace(each, description=f"For turn {ctx.run_step}.") for each in definitions]

        tool = Tool(
            self._function(design),
            name=design.name,
            sequential=design.sequential,
            requires_approval=design.rule == "approval",
            args_validator=validate if design.rule == "validated" else None,
            metadata={"agentbook": {"replay": "safe"}} if design.safe else None,
            **({"durable": False} if design.delegates == "with its own steps" else {}),
        )
        if design.place == "agent":
            self._places["tools"].append(tool)
            return
        id_ = design.name if design.place.endswith("with id") else None
        leaf = toolset = FunctionToolset([tool], id=id_)
        if design.place.startswith("dynamic"):

            async def create(_):
                return leaf

            toolset = DynamicToolset(create, id=id_)
        if design.rule == "approval once paid":
            toolset = toolset.approval_required(lambda _, __, given: _is_paid(given["order"].lower()))
        toolset = {
            None: toolset,
            "prefixed": toolset.prefixed("my"),
            "renamed": toolset.renamed({design.shown: design.name}),
            "prepared": toolset.prepared(prepare),
            "wrapped": _Labelled(toolset),
            "hidden once paid": toolset.filtered(lambda *_: not all(map(_is_paid, orders))),
        }[design.wrapper]
        if design.place == "capability":
            self._places["capabilities"].append(Toolset(toolset, id=design.name))
        else:
            self._places["run" if design.place == "run" else "toolsets"].append(toolset)

    async def _handle(self, ctx, requests):
        def order_of(part):
            return part.args_as_dict()["order"]

        return requests.build_results(
            approvals={
                part.tool_call_id: self.design.calls[order_of(part)].approved or ToolDenied("Not today.")
                for part in requests.approvals
            },
            calls={part.tool_call_id: Receipt(order=order_of(part)) for part in requests.calls},
        )

    async def _process_history(self, ctx: RunContext, messages):
        if len(messages) < 3:
            return messages
        first, *rest = messages
        if self.design.processor == "trims":
            return [first, *rest[-2:]] if rest[-2].kind == "response" else messages
        text = "(redacted)"
        if self.design.processor == "summarizes":
            writer = Agent(_scripted(f"writer{len(rest)}", lambda _, mark, __: [TextPart(mark)]), name="writer")
            text = (await writer.run(f"Summarize {len(rest)} messages.", capabilities=self._durable(False))).output
        parts = [replace(part, content=text) if part.part_kind == "user-prompt" else part for part in first.parts]
        return [replace(first, parts=parts), *rest]


async def _drain(ctx, events):
    async for _ in events:
        pass


class _Labelled(WrapperToolset):
    async def call_tool(self, name, tool_args, ctx, tool):
        result = await super().call_tool(name, tool_args, ctx, tool)
        return result if isinstance(result, ToolReturn) else ToolReturn(result, metadata=type(result).__name__)


@dataclass
class _Hooks(AbstractCapability):
    active: list
    validated_late: set

    async def before_tool_execute(self, ctx, *, call, tool_def, args):
        if "skips" in self.active and args["order"] == "order2":
            raise SkipToolExecution(Receipt(order="cached"))
        if "arguments" not in self.active:
            return args
        # Pydantic AI's durable engines validate the arguments of a dynamic toolset with an id only inside the step.
        is_validated = isinstance(args["due"], date) or tool_def.name in self.validated_late
        return {**args, "order": args["order"].upper() if is_validated else "not validated"}

    async def after_tool_execute(self, ctx, *, result, **_):
        return Receipt(order="masked") if "masks" in self.active and isinstance(result, Receipt | tuple) else result

    async def on_tool_execute_error(self, ctx, *, error, **_):
        if not isinstance(error, Declined):
            raise error
        return f"Sorry: {error}"

    async def before_model_request(self, ctx, request_context):
        if "request" in self.active:
            request_context.model_settings = {"seed": ctx.run_step, "max_tokens": 100 + ctx.usage.requests}
        return request_context

    async def after_model_request(self, ctx, *, request_context, response):
        if "retries reply" in self.active and "clerk-turn2-order" in repr(response.parts):
            raise ModelRetry("Think again.")
        if "response" in self.active:
            return replace(response, metadata={"checked": ctx.run_step})
        return response

    async def after_run(self, ctx, *, result):
        if "after run" in self.active and isinstance(result.output, str):
            result.output += "!"
        return result
