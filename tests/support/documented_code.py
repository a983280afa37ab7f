"""Reads the code blocks of a page of the documentation."""

import re
import typing
from pathlib import Path

ROOT = Path(__file__).parents[2]

BLOCK = re.compile(r"(?:^<!-- (file|skip): (.*?) -->\n)?^ *```(\w+)\n((?s:.*?))^ *```", re.MULTILINE)


class Block(typing.NamedTuple):
    directive: str
    argument: str
    language: str
    code: str


def text(page: str) -> str:
    return (ROOT / page).read_text("utf-8")


def blocks(page: str, language: str) -> list[Block]:
    return [block for block in map(Block._make, BLOCK.findall(text(page))) if block.language == language]
