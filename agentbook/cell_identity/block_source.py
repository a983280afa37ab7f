"""Digests of the code around a `book.run` block. They ignore comments, layout and line numbers."""

from __future__ import annotations

import ast
import functools
import linecache
from collections.abc import Iterable
from types import CodeType
from typing import NamedTuple

from agentbook.base.ids import text_token


def short_digest(text: str) -> str:
    return text_token(text)[:12]


class BlockDigests(NamedTuple):
    """The digests of a block's `text`, of its `statements`, and of the other blocks and their statements."""

    text: str
    statements: frozenset[str]
    elsewhere: frozenset[str]


class BlockSource:
    """A parsed file or cell.

    Attributes:
        digest: of all its code.
        is_known: False if only that digest could be had.
    """

    def __init__(self, tree: ast.Module) -> None:
        self.digest = _digest(tree)
        self._statements = _statements_in(tree)
        self.is_known = bool(self._statements)
        self._calls: dict[int, str] = {}
        self._functions: dict[int, frozenset[str]] = {}
        self._blocks: dict[int, BlockDigests] = {}

    def statement_at(self, line: int) -> str:
        """Return the digest of the innermost statement that spans a line."""
        if line not in self._calls:
            spanning = [statement for statement in self._statements if _spans(statement, line)]
            self._calls[line] = _digest(spanning[-1]) if spanning else self._digest_of_line(line)
        return self._calls[line]

    def block_at(self, line: int) -> BlockDigests:
        """Return the digests of the block that starts at a line."""
        if line not in self._blocks:
            blocks = [statement for statement in self._statements if isinstance(statement, ast.AsyncWith)]
            spanning = [block for block in blocks if _spans(block, line)]
            own = spanning[-1] if spanning else None  # an `AsyncExitStack` may have entered it
            others = [block for block in blocks if block not in spanning and not (own and _spans(own, block.lineno))]
            text = self._digest_of_line(line) if own is None else _digest(own)
            self._blocks[line] = BlockDigests(text, _digests_in(spanning[-1:]), _digests_in(others))
        return self._blocks[line]

    def in_function_at(self, line: int) -> frozenset[str]:
        """Return the digests of the statements of the innermost coroutine function that spans a line."""
        if line not in self._functions:
            functions = (each for each in self._statements if isinstance(each, ast.AsyncFunctionDef))
            self._functions[line] = _digests_in([each for each in functions if _spans(each, line)][-1:])
        return self._functions[line]

    def _digest_of_line(self, line: int) -> str:
        return short_digest(f"{self.digest} {line}")

    @property
    def in_blocks(self) -> frozenset[str]:
        """The digests of all blocks and their statements."""
        return self.block_at(0).elsewhere


@functools.lru_cache(maxsize=256)
def parsed(text: str) -> BlockSource:
    """Parse a file or a cell. One that is not plain Python has no statements."""
    try:
        return BlockSource(ast.parse(text))
    except (SyntaxError, ValueError):
        return _opaque(text)


def _opaque(text: str) -> BlockSource:
    return BlockSource(ast.Module([ast.Expr(ast.Constant(text))], []))


def source_of(code: CodeType) -> BlockSource:
    """Return the source of a function, as it was when it was first asked for. The file may be edited while it runs."""
    return _source_of(code.co_filename, code)


@functools.lru_cache(maxsize=1024)
def _source_of(file: str, code: CodeType) -> BlockSource:
    """Code objects compare equal without their files, so the cache needs both."""
    linecache.checkcache(file)
    text = "".join(linecache.getlines(file))
    return parsed(text) if text else _opaque(repr(_compiled(code)))  # `exec` and `python -` keep no source


def _compiled(code: CodeType) -> object:
    constants = [_compiled(value) if isinstance(value, CodeType) else value for value in code.co_consts]
    ordered = [value for value in constants if not isinstance(value, frozenset)]  # its order differs in each process
    return code.co_code, code.co_names, ordered


def _statements_in(node: ast.AST) -> list[ast.stmt]:
    """Return the statements of a node, outer ones first."""
    return [child for child in ast.walk(node) if isinstance(child, ast.stmt) and hasattr(child, "lineno")]


def _digests_in(blocks: Iterable[ast.AST]) -> frozenset[str]:
    return frozenset(_digest(statement) for block in blocks for statement in _statements_in(block))


def _spans(statement: ast.stmt, line: int) -> bool:
    return statement.lineno <= line <= (statement.end_lineno or statement.lineno)


def _digest(node: ast.AST) -> str:
    return short_digest(ast.dump(node))
