"""Summarizes a function's bytecode, so that equal code has an equal digest wherever it was compiled.

The compiler's output also depends on the rest of the module: on its imports, on ``from __future__ import annotations``
and on line breaks. A cell is compiled one statement at a time, so it differs in these from the same text in a file.
"""

from __future__ import annotations

import bisect
import dis
import hashlib
import inspect
import re
import weakref
from collections.abc import Iterator
from types import CodeType
from typing import Any, NamedTuple, cast

from agentbook.base.optional_libraries import as_written

_IGNORED = frozenset({"NOP", "EXTENDED_ARG", "NOT_TAKEN", "PUSH_NULL"})
_SYNONYMS = {"LOAD_FAST_BORROW": "LOAD_FAST", "LOAD_FAST_CHECK": "LOAD_FAST"}
_PAIR = re.compile(r"(\w+_FAST(?:_BORROW)?)_(\w+_FAST(?:_BORROW)?)")
"""Two instructions of one line that the compiler has merged."""

_HAS_ANNOTATIONS = 0x04
_HAS_CLOSURE = 0x08
_KIND = inspect.CO_VARARGS | inspect.CO_VARKEYWORDS | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR


class Compiled(NamedTuple):
    """A summary of the bytecode of a function and its nested functions.

    Attributes:
        digest: of the instructions. Comments, docstrings, line numbers and file names do not change it.
        globals: the global names that it reads, sorted.
        assigned: the globals and closure variables that it assigns. `attributes` are the attributes that it assigns.
    """

    digest: str
    globals: list[str]
    assigned: frozenset[str]
    attributes: frozenset[str]


class _Operation(NamedTuple):
    offset: int
    name: str
    argument: Any
    is_jump: bool = False


_compiled: dict[int, Compiled] = {}
"""A cache of `Compiled` by the id of a code object, because hashing the object itself would dominate a lookup."""


def compiled(code: CodeType) -> Compiled:
    known = _compiled.get(id(code))
    if known is None:
        known = _compiled[id(code)] = _summary(code)
        weakref.finalize(code, _compiled.pop, id(code)).atexit = False
    return known


def _summary(code: CodeType) -> Compiled:
    operations = list(_operations(code))

    def arguments_of(*names: str) -> set[str]:
        return {op.argument for op in operations if op.name in names}

    used = arguments_of("LOAD_GLOBAL")
    assigned = arguments_of("STORE_GLOBAL", "STORE_DEREF")
    attributes = arguments_of("STORE_ATTR")
    offsets = [op.offset for op in operations]  # they depend on the layout of lines, so positions replace them
    handlers = _handlers(code, offsets)
    parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    texts = [f"{parameters!a} {code.co_flags & _KIND}"]
    for position, op in enumerate(operations):
        argument: object = op.argument
        if isinstance(argument, CodeType):
            inner = compiled(argument)
            argument = inner.digest
            used.update(inner.globals)
            assigned |= inner.assigned
            attributes |= inner.attributes
        elif op.name in ("LOAD_GLOBAL", "STORE_GLOBAL", "LOAD_NAME"):
            argument = as_written(op.argument)
        elif op.is_jump:
            argument = bisect.bisect_left(offsets, op.argument)
        elif isinstance(argument, frozenset):
            argument = sorted(map(ascii, cast("frozenset[object]", argument)))  # its order differs between processes
        texts.append(f"{op.name} {argument!a} {handlers.get(position)}")
    digest = hashlib.sha256("\n".join(texts).encode()).hexdigest()
    return Compiled(digest, sorted(used), frozenset(assigned), frozenset(attributes))


def _handlers(code: CodeType, offsets: list[int]) -> dict[int, int]:
    """Return the position of each operation's exception handler. No instruction shows where a ``try`` starts."""
    handlers: dict[int, int] = {}
    for entry in cast("Any", dis.Bytecode(code)).exception_entries:
        start, end, target = (bisect.bisect_left(offsets, at) for at in (entry.start, entry.end, entry.target))
        handlers.update(dict.fromkeys(range(start, end), target))
    return handlers


def _operations(code: CodeType) -> Iterator[_Operation]:
    """Yield a function's instructions in a form that does not depend on the module around it."""
    instructions = list(dis.get_instructions(code))
    annotations = dict(_annotations(instructions))
    skip_to = 0
    for index, op in enumerate(instructions):
        if index < skip_to or op.opname in _IGNORED:
            continue
        pair = _PAIR.fullmatch(op.opname)
        if index in annotations:
            skip_to = annotations[index]
            yield _Operation(op.offset, "ANNOTATION", _words(instructions[index:skip_to]))
        elif pair:
            for name, variable in zip(pair.groups(), op.argval, strict=True):
                yield _Operation(op.offset, _SYNONYMS.get(name, name), variable)
        elif isinstance(op.argval, CodeType) and op.argval.co_name == "__annotate__":  # since Python 3.14
            yield _Operation(op.offset, "ANNOTATION", _words(list(dis.get_instructions(op.argval))))
        elif not _is_line_number(instructions, index):
            yield _Operation(op.offset, _SYNONYMS.get(op.opname, op.opname), op.argval, op.opcode in dis.hasjrel)


def _is_line_number(instructions: list[dis.Instruction], index: int) -> bool:
    """Return whether an instruction loads the first line of a class, which Python stores in the class."""
    following = instructions[index + 1 : index + 2]
    return any(op.opname == "STORE_NAME" and op.argval == "__firstlineno__" for op in following)


def _annotations(instructions: list[dis.Instruction]) -> Iterator[tuple[int, int]]:
    """Yield the start and end of the instructions that compute the annotations of each nested function and field."""
    for index, op in enumerate(instructions):
        if op.opname == "LOAD_NAME" and op.argval == "__annotations__":
            yield _start_of_value(instructions, index), index
        elif op.opname == "MAKE_FUNCTION":
            flags = 0
            for later in instructions[index + 1 : index + 5]:  # each flag has an instruction
                if later.opname != "SET_FUNCTION_ATTRIBUTE":
                    break
                flags |= later.arg or 0
            if flags & _HAS_ANNOTATIONS:
                end = _start_of_value(instructions, index)  # of the function's code
                if flags & _HAS_CLOSURE:
                    end = _start_of_value(instructions, end)
                yield _start_of_value(instructions, end), end


def _start_of_value(instructions: list[dis.Instruction], end: int) -> int:
    """Return the index of the first of the instructions before `end` that leave one value on the stack."""
    pushed = 0
    for index in reversed(range(end)):
        pushed += dis.stack_effect(instructions[index].opcode, instructions[index].arg)
        if pushed >= 1:
            return index
    return end


def _words(instructions: list[dis.Instruction]) -> list[str]:
    """Return the names and literals of an annotation, which are the same whether it is evaluated or quoted."""
    words: set[str] = set()
    for op in instructions:
        if op.opname.startswith("LOAD_") and not isinstance(op.argval, CodeType):
            words.update(re.findall(r"\w+", str(op.argval).replace("...", "Ellipsis")))
    return sorted(words)
