"""The bookkeeping steps of a `journaled` block, which the block, the views and the proofs all read. Pure.

A block may be edited between its executions, so its journal holds the calls of all its versions
(adapters/any_library/README.md).
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Iterable

from agentbook import codec
from agentbook.journal.fold import Facts
from agentbook.journal.records import Record, StepValue

SENT = "sent-"
"""The prefix of the step that identifies a turn's request."""

EDITED_PROMPT = "prompt#"
"""The prefix of the steps that hold the prompts of a block's later versions."""

ANSWER = "answer#"
"""The prefix of the steps that hold a block's answers, numbered from 1."""

UNUSED = "unused#"
"""The prefix of the steps that say which calls a block no longer makes, or makes again."""

_REQUEST = re.compile(r"(?P<first_try>(?P<scope>(.*/)?)model-(?P<turn>\d+)(r\d+)?)(·\d+)?")
_LEFT_BY_CALLER = "RequestLeft"


def answers_in(records: Iterable[Record]) -> list[StepValue]:
    """Return the answers of a block that has its own run, oldest first."""
    return [record for record in records if isinstance(record, StepValue) and _is_note(record, ANSWER)]


def _is_note(record: StepValue, prefix: str) -> bool:
    is_internal = record.role is not None and record.role.kind == "internal"
    return is_internal and record.name.rpartition("/")[2].startswith(prefix)


class UnusedCalls:
    """The recorded steps and questions that an edited block no longer reaches, at any point of its journal.

    A replay writes nothing, so a reader could not tell otherwise which version of the block has run.
    """

    def __init__(self, records: Iterable[Record] = ()) -> None:
        self._changes: defaultdict[str, list[tuple[int, bool]]] = defaultdict(list)
        for record in records:
            self.add(record)

    def add(self, record: Record) -> None:
        if not (isinstance(record, StepValue) and _is_note(record, UNUSED)):
            return
        changes = codec.plain(record.value)
        if not isinstance(changes, dict):
            return
        for name, is_unused in changes.items():
            self._changes[name].append((record.seq, is_unused is True))

    def includes(self, name: str, before: float = math.inf) -> bool:
        """Return True if a step or question was unused before this sequence; by default, if it is now."""
        for seq, is_unused in reversed(self._changes.get(name, [])):
            if seq < before:
                return is_unused
        return False


def is_failed_request(facts: Facts, name: str) -> bool:
    """Return True if a step is a try of a block's request that has ended with an error."""
    request = _REQUEST.fullmatch(name)
    step = facts.steps.get(name)
    if request is None or step is None or step.error is None or step.final_record or step.outcome_unknown:
        return False
    return f"{request['scope']}{SENT}{request['turn']}" in facts.steps


def reply_after(facts: Facts, name: str) -> StepValue | None:
    """Return the reply that a later try of a failed request has received."""
    request = _REQUEST.fullmatch(name)
    assert request is not None, "it is the step of a request"
    number = 1
    step = facts.steps.get(request["first_try"])
    while step is not None and step.value is None:
        number += 1
        step = facts.steps.get(f"{request['first_try']}·{number}")
    return step and step.value


def replays_failure(facts: Facts, name: str) -> bool:
    """Return True if a block gets a request's recorded error again, because an unsafe call or a question followed it.

    One that followed a successful retry does not count: it depends on the reply, and not on the error.
    """
    if not is_failed_request(facts, name):
        return False
    error = facts.steps[name].error
    assert error is not None, "it has failed"
    if error.error.type == _LEFT_BY_CALLER or error.seq not in facts.pinned_errors or error.seq in facts.retried:
        return False
    reply = reply_after(facts, name)
    if reply is None:
        return True
    starts = [*(step.marker for step in facts.steps.values() if step.marker), *facts.questions.values()]
    return any(error.seq < start.seq < reply.seq for start in starts)
