"""The tutorial's shop: a clerk that needs no API key, and a bank that counts its refunds.

The clerk is an ordinary `Agent`. Its model is a script that looks for a few words in the conversation.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from agentbook.agents.authoring import Agent, tool
from agentbook.book import Book
from agentbook.crashlab.processes import another_empty_book, temporary_file
from agentbook.durable.calls.tool_call_types import ToolCall
from agentbook.durable.journal.records import Replay
from agentbook.models.messages import Message, ModelRequest, ToolMessage
from agentbook.models.model import ModelLike
from agentbook.models.scripted import words
from agentbook.views.html import figure
from agentbook.views.words import plural

if TYPE_CHECKING:
    from PIL.Image import Image


@dataclass(frozen=True, slots=True)
class _Order:
    item: str
    dollars: int


_ORDERS = {41: _Order("keyboard", 80), 42: _Order("headphones", 60), 43: _Order("cable", 12)}
_USUAL_ORDER = 42

_INSTRUCTIONS = "You are the clerk of an online shop. Look up an order before you refund it. Answer briefly."
_HELP = (
    "I'm a script, not a language model, so I understand only a few things. "
    "Try “Refund order 41”, “Refund half of order 43” or “Show my orders”."
)

_ORDER_NUMBER = re.compile(r"(?:order |#|refund |of )(\d{1,9})\b(?!\.\d| ?%| dollar)")
_DOLLARS = re.compile(r"(?<=\$)\d+(?:\.\d+)?|\d+(?:\.\d+)?(?= dollar)")
_PERCENT = re.compile(r"\d+(?:\.\d+)?(?= ?%)")
_REFUSAL = re.compile(r"\b(don.?t|do not|no) (\w+ ){0,2}(refund|pay)|\b(stop|cancel|never mind)\b|^(no|don.?t)\W*$")
_REFUND = re.compile(r"\b(refund|money back|in full)\b")
_CHART = re.compile(r"\b(orders?|chart|plot)\b")


class Bank:
    """Counts refunds in a temporary file, so it outlives a killed process and knows nothing about the journal.

    Args:
        deduplicates: Whether the bank ignores a payment whose idempotency key it has seen before.
    """

    def __init__(self, *, deduplicates: bool = False) -> None:
        self._deduplicates = deduplicates
        self._ledger = temporary_file(self)

    def __repr__(self) -> str:
        return f"Bank: {self.summary}"

    def _repr_html_(self) -> str:
        return figure("Bank", f'<div class="ab-head">Bank: <b>{self.summary}</b></div>')

    @property
    def refunds(self) -> int:
        """The number of payments."""
        return len(self._payments())

    @property
    def summary(self) -> str:
        """The number of payments and their total, such as ``1 refund, $60``."""
        amounts = [float(dollars) for _, dollars in self._payments()]
        return f"{plural(len(amounts), 'refund')}, {_money(sum(amounts))}"

    def pay(self, dollars: float, key: str) -> None:
        """Pay an amount, with the call's idempotency key."""
        is_repeat = any(key == earlier for earlier, _ in self._payments())
        if is_repeat and self._deduplicates:
            return
        with self._ledger.open("a", encoding="utf-8") as ledger:
            ledger.write(f"{key} {dollars}\n")

    def _payments(self) -> list[list[str]]:
        return [line.rsplit(" ", 1) for line in self._ledger.read_text("utf-8").splitlines()]


class Clerk(Agent):
    """An agent that looks up an order, draws a chart and pays a refund.

    Args:
        name: The agent's name.
        model: A model to use instead of the script.
        replay: How its tool ``refund`` is declared. See `tool`.
        once: The effect key of ``refund``, such as ``refund:{order}``.
        bank: The bank that pays. Defaults to a new one.
        delay: Seconds per streamed word. The wait for a reply and for a payment scale with it.
    """

    def __init__(
        self,
        name: str = "clerk",
        *,
        model: ModelLike | None = None,
        replay: Replay = "unsafe",
        once: str | None = None,
        bank: Bank | None = None,
        delay: float = 0.06,
    ) -> None:
        payer = bank or Bank()

        @tool(replay=replay, once=once)
        async def refund(order: int, dollars: float, *, call: ToolCall) -> str:
            """Pay back all or part of the price of an order."""
            payer.pay(dollars, call.key)
            await asyncio.sleep(10 * delay)
            return f"paid {_money(dollars)}"

        async def scripted(request: ModelRequest) -> AsyncGenerator[str | list[ToolCall]]:
            text, calls = _reply(request.messages)
            await asyncio.sleep(15 * delay)  # time for the card to appear, or for a replay to be seen
            for word in words(text):
                await asyncio.sleep(delay)
                yield word
            if calls:
                yield calls

        tools = [find_order, plot_orders, refund]
        # One tool at a time, so that a crash in the refund always finds the chart recorded.
        super().__init__(name, model=model or scripted, tools=tools, instructions=_INSTRUCTIONS, max_concurrency=1)
        self.bank = payer


def open_shop(
    *, model: ModelLike | None = None, replay: Replay = "unsafe", once: str | None = None
) -> tuple[Book, Clerk]:
    """Return an empty temporary book, which the magics then use, and a `Clerk` with these options and a new bank."""
    clerk = Clerk(model=model, replay=replay, once=once)
    return another_empty_book(), clerk


@tool(read_only=True)
def find_order(order: int) -> str:
    """Look up the item and the price of an order."""
    found = _ORDERS.get(order)
    if found is None:
        return "not found"
    return f"{found.item}, {_money(found.dollars)}"


@tool(read_only=True)
def plot_orders(order: int, dollars: float = 0, *, call: ToolCall) -> str:
    """Show the customer a chart of all orders, and mark the amount to refund for one of them."""
    call.show(_chart(order, dollars))
    return "shown"


def _chart(marked: int, dollars: float) -> Image:
    # Not matplotlib, whose first import scans the machine's fonts and can take longer than the whole run.
    from PIL import Image, ImageDraw, ImageFont

    row_height = 24
    left = 116
    pixels_per_dollar = 4
    picture = Image.new("RGB", (500, row_height * len(_ORDERS) + 4), "white")
    draw = ImageDraw.Draw(picture)
    font = ImageFont.load_default(13)
    for row, (number, order) in enumerate(_ORDERS.items()):
        top = row * row_height + 6
        bottom = top + 16
        right = left + order.dollars * pixels_per_dollar
        draw.text((8, top), f"{number}  {order.item}", "#1b1f24", font)
        draw.rectangle((left, top, right, bottom), "#d5dce6")
        draw.text((right + 6, top), _money(order.dollars), "#1b1f24", font)
        if number == marked and dollars > 0:
            end = min(right, left + dollars * pixels_per_dollar)
            draw.rectangle((left, top, end, bottom), "#1a56b8")
    return picture


def _money(dollars: float) -> str:
    return f"${dollars:.2f}".removesuffix(".00")


def _reply(messages: Sequence[Message]) -> tuple[str, list[ToolCall]]:
    """Return the script's next text and tool calls. They depend only on the conversation, so any process agrees."""
    exchange = _since_last_answer(messages)
    results = {message.name: message for message in exchange if message.role == "tool"}
    texts = _typed(exchange)
    if "refund" in results:
        report = _report(results["refund"])
        if exchange[-1].role == "user":
            report += " Your last message arrived too late to change that."
        return report, []

    number = _order_in(_typed(messages))
    if number not in _ORDERS:
        return f"I can't find order {number}. Your orders are 41, 42 and 43.", []
    order = _ORDERS[number]
    dollars = _amount_in(texts, order.dollars)
    if dollars is None:
        if "plot_orders" in results:
            return "Shall I refund one? Say “Refund order 41”, for example.", []
        if any(map(_CHART.search, texts)):
            return "Here are your orders.", [ToolCall("plot_orders", {"order": number})]
        return _HELP, []
    if dollars == 0:
        return "All right, I won't pay anything now.", []
    if "find_order" not in results:
        text = f"Let me look up order {number}."
        if len(exchange) == len(messages):
            text = f"Hello! I'm a scripted clerk, so I need no API key. {text}"
        return text, [ToolCall("find_order", {"order": number})]

    share = "all of it" if dollars == order.dollars else f"{_money(dollars)}, as you asked"
    calls = [ToolCall(name, {"order": number, "dollars": dollars}) for name in ("plot_orders", "refund")]
    return f"You paid {_money(order.dollars)} for the {order.item}. I'll refund {share}.", calls


def _since_last_answer(messages: Sequence[Message]) -> Sequence[Message]:
    start = 0
    for after, message in enumerate(messages, 1):
        is_answer = message.role == "assistant" and not message.tool_calls
        is_stop = message.role == "user" and message.source == "stop"
        if is_answer or is_stop:
            start = after
    return messages[start:]


def _typed(messages: Sequence[Message]) -> list[str]:
    sent = [message for message in messages if message.role == "user"]
    return [str(message.content).lower() for message in sent if message.source not in ("note", "stop")]


def _order_in(texts: Sequence[str]) -> int:
    for text in reversed(texts):
        named = _ORDER_NUMBER.search(text)
        if named:
            return int(named[1])
        for number, order in _ORDERS.items():
            if order.item in text:
                return number
    return _USUAL_ORDER


def _amount_in(texts: Sequence[str], price: int) -> float | None:
    """Return the amount that the newest message about a refund asks for, or None if there is no such message."""
    for text in reversed(texts):
        wanted = _amount(text, price)
        if wanted is None:
            continue
        dollars = round(min(wanted, price), 2)
        return int(dollars) if dollars == int(dollars) else dollars
    return None


def _amount(text: str, price: int) -> float | None:
    if re.search(r"\bhalf\b", text):
        return price / 2
    percent = _PERCENT.search(text)
    if percent:
        return price * float(percent[0]) / 100
    dollars = _DOLLARS.search(text)
    if dollars:
        return float(dollars[0])
    if _REFUSAL.search(text):
        return 0
    return price if _REFUND.search(text) else None


def _report(refund: ToolMessage) -> str:
    if refund.interrupted:
        return "The refund may already have gone through, so I did not repeat it. A colleague will check."
    if refund.error:
        return f"I did not pay this refund. {refund.error.message}"
    return f"Your refund is on its way: the bank has **{refund.output}**."
