"""Two agents that trim their history: they remember the first message, and the two before the current one.

A message is the path of a ledger, a word and any further lines. Each agent pays for the word, which adds a line to the
ledger. It answers with the words that it remembers, and with the result of that payment.
"""

from pathlib import Path

import pydantic_ai
from pydantic_ai.capabilities import ProcessHistory
from pydantic_ai.models.function import FunctionModel

from agentbook import FunctionAgent, journaled_tools


def pay(ledger: str, word: str) -> str:
    """Pay for a word."""
    with Path(ledger).open("a", encoding="utf-8") as file:
        file.write(f"{word}\n")
    return "paid"


def _answer(texts, result):
    return " ".join([*(text.splitlines()[1] for text in texts), result])


def _trimmed(messages):
    starts = [index for index, message in enumerate(messages) if message.parts[0].part_kind == "user-prompt"]
    return messages if len(starts) <= 4 else messages[: starts[1]] + messages[starts[-3] :]


def _model(messages, _):
    last = messages[-1].parts[0]
    if last.part_kind == "user-prompt":
        ledger, word, *_ = last.content.splitlines()
        return pydantic_ai.ModelResponse([pydantic_ai.ToolCallPart("pay", {"ledger": ledger, "word": word})])
    texts = [message.parts[0].content for message in messages if message.parts[0].part_kind == "user-prompt"]
    return pydantic_ai.ModelResponse([pydantic_ai.TextPart(_answer(texts, last.content))])


def _function(message, history):
    history.append(message)
    del history[1:-3]
    (journaled_pay,) = journaled_tools([pay])
    return _answer(history, journaled_pay(*message.splitlines()[:2]))


with_pydantic_ai = pydantic_ai.Agent(
    FunctionModel(_model), name="forgetful", tools=[pay], capabilities=[ProcessHistory(_trimmed)]
)
with_function = FunctionAgent(_function, name="forgetful")
