"""The layout of a halt's message, and the advice that several halts share.

A message has at most five lines of about 120 characters: what happened, and then the most likely way on, as a command
with the run's id. The run's card and `agentbook pending` offer the other ways.

Lists and logs show only the first line of a stored cause. So that line also holds the details, each after `DETAIL`.
"""

from __future__ import annotations

from typing import Literal

Known = Literal["not_executed", "key_changed", "returned"]
"""What is known about a call that must be resolved.

``not_executed``: it has the effect key of another call, whose outcome is unknown. ``key_changed``: likewise, but that
key has been settled since, so the call can only ask for it again. ``returned``: its effect has happened, but its result
is not stored.
"""

EXPIRED_DEADLINE = (
    "The deadline of run.timeout is recorded, so it stays expired. Catch the TimeoutError.\n"
    "Or, if no unsafe call or question has followed the error, rename the timeout to give it a new deadline."
)

AGENT_OF_FIRST_RELEASE = (
    "agentbook 0.1.0 has recorded an agent without an id in this run. This version cannot continue that agent, and a "
    "new start would repeat its effects. Finish the run with version 0.1.0 and the old code."
)
PRUNE_COMMAND = "agentbook control purge --older-than 30d --notebooks"
NEW_ID_REPEATS = "A new run id repeats every call, including unsafe ones."
DETAIL = " · "

WithoutMessages = Literal["stop"] | list[str]
"""How a halted conversation continues without messages: by a stop, or by withdrawing the inputs with these ids."""

_LINES = 5
_WIDTH = 120


def handle_code(run: str) -> str:
    """Return the expression for a run's handle. The commands for a sub-agent go to its root."""
    root = run.partition("~")[0]
    return f"book.get({root!r})"


def how_to_resume(run: str, *, in_notebook: bool) -> str:
    """Say how an ordinary run gets its fixed code, as an imperative clause."""
    resume = f"call {handle_code(run)}.resume()"
    if in_notebook:
        return f"{resume} in a cell"
    return f"{resume}, or rerun its script with the same run_id"


def how_to_drop_messages(run: str, without: WithoutMessages) -> str:
    """Say on a line of its own how a conversation continues without the messages that may have halted it."""
    command = ".stop()"
    if without != "stop":
        command = "".join(f".withdraw({request_id!r}), " for request_id in without) + "then resume"
    return f"\nOr continue the conversation without {dropped_messages(without)}: {handle_code(run)}{command}"


def dropped_messages(without: WithoutMessages) -> str:
    if without == "stop" or len(without) == 1:
        return "this message"
    return f"these {len(without)} messages"


def halt_message(run: str, cause: str) -> str:
    """Lay out a cause that ends with its advice. The middle of a long error message is left out."""
    lines = f"Run {run} is halted: {cause}".split("\n")
    # The diff of `NotRecorded` is all that a failed test shows, because the test's book is gone.
    if len(lines) > _LINES and not cause.startswith(("NotRecorded:", "EffectNotRecorded:")):
        lines[1:-3] = [f"… (the whole message: {handle_code(run)}.info.cause)"]
    for split in (_split_detail, _split_sentence):
        index = 0
        while index < len(lines) < _LINES:
            lines[index : index + 1] = split(lines[index])
            index += 1
    return "\n".join(lines)


def _split_detail(line: str) -> list[str]:
    return line.split(DETAIL, 1)


def _split_sentence(line: str) -> list[str]:
    """Break a line that is too long after the last sentence or clause that fits, or else after the first."""
    end = max(line.rfind(mark, 0, _WIDTH + 1) for mark in (". ", "; "))
    if end < 0:
        end = line.find(". ")
    if len(line) <= _WIDTH or end < 0:
        return [line]
    return [line[: end + 1], line[end + 2 :]]


def what_happened(known: Known | None) -> str:
    if known is None:
        return "may or may not have happened"
    return "has happened" if known == "returned" else "was not executed"


def describe_unknown(name: str, cause: str, known: Known | None) -> str:
    """Say on one line what is known about a call that must be resolved."""
    reason = " ".join(cause.split())
    separator = DETAIL if known else ": "  # the advice is then shorter, which leaves a line for the reason
    return f"{' '.join(name.split())} {what_happened(known)}{separator}{reason}".removesuffix(separator)


def how_to_declare(error_type: str) -> str:
    """Say how an error becomes a known failure, as a clause."""
    return f"if every {error_type} means that nothing has happened, declare failed_on={error_type} for later calls"


def how_to_resolve(run: str, subject: str, key: str, known: Known | None) -> str:
    """Say in at most three lines how to record the outcome of a call. The last line has room for another sentence."""
    command = f"{handle_code(run)}.resolve({subject!r}, value=…)"
    otherwise = "If not, and it has ended, pass did_not_happen=True instead, which executes it."
    if known == "returned":
        return f"Supply a result: {command}."
    if known == "not_executed":
        return f"If its work is done: {command}\n{otherwise}"
    return f"Ask the service that it called. Its idempotency key is {key}\nIf it happened: {command}\n{otherwise}"


def how_to_raise_limit(run: str, name: str, limit: float, reached: float | None) -> str:
    """Say how a run continues past a limit. `reached` is None if its models report no usage."""
    if reached is None:  # a higher budget could not be enforced either
        advice = f"Limit its calls instead: {handle_code(run)}.resume({name}=float('inf'), max_model_calls=…)"
    else:
        doubled = 2 * max(limit, reached) or 1
        suggestion = round(doubled) if doubled >= 1 else f"{doubled:.2g}"
        advice = f"To continue, raise the limit: {handle_code(run)}.resume({name}={suggestion})"
    return f"{advice}\nTo end the run, call .fail() instead. `agentbook pending` shows the shell commands."
