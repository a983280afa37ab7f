"""Whether a doubtful error has only rejected an argument, so that a model may correct it without an approval.

The class of an error cannot tell: ``int(amount)`` before a payment and ``int(receipt["id"])`` after it both raise
`ValueError`. So this module reads the instruction at which each frame of the traceback has stopped.
"""

from __future__ import annotations

import dis
import re
from collections.abc import Iterator
from itertools import dropwhile
from types import TracebackType

from agentbook.durable.journal.error_origins import is_own
from agentbook.durable.journal.wrapped_errors import chain_of

_ACTS = re.compile("CALL|DELETE|SEND|YIELD|STORE_(?!FAST)")
"""Matches the instructions that may change something outside of their frame."""


def rejects_argument(error: BaseException, doubtful: BaseException, home: str) -> bool:
    """Return whether a function had done nothing before its error, or a database has rejected its SQL argument.

    Args:
        doubtful: the error in the chain of `error` that is in doubt.
        home: as for `is_own_raise`.
    """
    function = next((entry.tb_frame for entry in _entries(error) if is_own(entry.tb_frame, home)), None)
    if function is None:
        return False
    entries = list(dropwhile(lambda entry: entry.tb_frame is not function, _entries(doubtful)))
    is_first = bool(entries) and all(map(_has_done_nothing, entries))
    if not any(kind.__name__ == "DatabaseError" for kind in type(doubtful).__mro__):  # as the DB-API names it
        return is_first
    if is_first and _arguments_of_execute(entries[-1]):  # `executescript` and `executemany` may have done a part
        return True
    code = function.f_code
    arguments = [function.f_locals.get(name) for name in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]]
    statements = {_executed_statement(entry) for link in chain_of(error) for entry in _entries(link)}
    return any(isinstance(argument, str) and argument in statements for argument in arguments)


def _entries(error: BaseException) -> Iterator[TracebackType]:
    entry = error.__traceback__
    while entry is not None:
        yield entry
        entry = entry.tb_next


def _has_done_nothing(entry: TracebackType) -> bool:
    """Return whether a frame has stopped at the first instruction that could have had an effect, or earlier."""
    if entry.tb_frame.f_globals.get("__name__") == "_strptime":  # the implementation of `datetime.strptime`
        return True
    for instruction in dis.get_instructions(entry.tb_frame.f_code):
        if instruction.offset < entry.tb_lasti and _ACTS.match(instruction.opname):
            return False
        if instruction.opcode in dis.hasjump and instruction.jump_target <= entry.tb_lasti < instruction.offset:
            return False  # a loop or an exception handler may have run before
    return True


def _arguments_of_execute(entry: TracebackType) -> list[dis.Instruction]:
    """Return the instructions that follow ``….execute``, if a frame has stopped at a plain call of that method."""
    reached = [each for each in dis.get_instructions(entry.tb_frame.f_code) if each.offset <= entry.tb_lasti]
    methods = [index for index, each in enumerate(reached) if (each.opname, each.argval) == ("LOAD_ATTR", "execute")]
    following = [each for each in reached[methods[-1] + 1 :] if each.opname != "PUSH_NULL"] if methods else []
    return following if sum(each.opname.startswith("CALL") for each in following) == 1 else []


def _executed_statement(entry: TracebackType) -> str | None:
    """Return the value of ``sql`` if a frame has stopped at ``….execute(sql, …)``."""
    arguments = _arguments_of_execute(entry)
    if not arguments or not arguments[0].opname.startswith(("LOAD_FAST", "LOAD_DEREF")):
        return None
    variable = arguments[0].argrepr.partition(",")[0]  # one instruction may load two variables
    statement = entry.tb_frame.f_locals.get(variable)
    return statement if isinstance(statement, str) else None
