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


def blocks(page: str, language: str, section: str | None = None) -> list[Block]:
    """Return the blocks of a page, or only those below the second-level heading `section`."""
    source = text(page)
    if section is not None:
        source = source.split(f"\n## {section}\n")[1].partition("\n## ")[0]
    return [block for block in map(Block._make, BLOCK.findall(source)) if block.language == language]


def edited(code: str, old: str, new: str) -> str:
    """Replace a text that must be there, so that a test notices when its example changes."""
    assert old in code, f"The example no longer contains {old!r}:\n{code}"
    return code.replace(old, new)
