"""The files of the repository, their prose and their headings."""

from __future__ import annotations

import io
import json
import re
import subprocess
import tokenize
from collections import Counter
from collections.abc import Iterator
from functools import cache
from os.path import normpath
from pathlib import Path, PurePosixPath

import pytest

ROOT = Path(__file__).parents[2]
ROOTS = ("", "agentbook", "tests", "docs")
FREE_TO_NAME = {"CHANGELOG.md", "tests/lint/test_links.py"}
"""They name what is no more, and what never was."""

LINK = re.compile(r"\]\(([^)#\s:]*)(?:#([^)\s]+))?\)")


@cache
def files() -> list[Path]:
    """What is, or is about to be, committed."""
    if not (ROOT / ".git").exists():
        pytest.skip("not a git checkout")
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout
    return [Path(name) for name in sorted({*listed.split("\0")} - {""}) if (ROOT / name).is_file()]


@cache
def texts() -> dict[str, str]:
    """Each text file's content, by its name."""
    found: dict[str, str] = {}
    for path in files():
        try:
            found[path.as_posix()] = (ROOT / path).read_text("utf-8")
        except UnicodeDecodeError:
            continue
    return found


def prose(name: str, text: str) -> str:
    """What people read in a file, each word on its line: docstrings and comments, or a document without its code."""
    if name.endswith(".py"):
        return _of_python(text)
    if name.endswith(".ipynb"):
        return "\n".join(_of_notebook(text))
    if name.endswith(".md"):
        return re.sub(r"^```.*?^```", lambda code: "\n" * code[0].count("\n"), text, flags=re.MULTILINE | re.DOTALL)
    if name.endswith((".js", ".css", ".toml", ".yml", "Makefile")):
        comments = (re.search(r"(?:^|\s)(?://|/\*|#)\s(.*)", line) for line in text.splitlines())
        return "\n".join(comment[1] if comment else "" for comment in comments)
    return ""


def _of_python(text: str) -> str:
    lines = [""] * (text.count("\n") + 2)
    before = tokenize.NEWLINE
    for token in tokenize.generate_tokens(io.StringIO(text).readline):
        begins = before in (tokenize.NEWLINE, tokenize.INDENT, tokenize.DEDENT)
        if token.type == tokenize.COMMENT or (token.type == tokenize.STRING and begins):
            for number, line in enumerate(token.string.splitlines(), token.start[0] - 1):
                lines[number] = line.strip("# ")
        if token.type not in (tokenize.COMMENT, tokenize.NL):
            before = token.type
    return "\n".join(lines)


def _of_notebook(text: str) -> Iterator[str]:
    reads = False
    for line in text.splitlines():
        if '"cell_type":' in line:
            reads = '"markdown"' in line
        written = re.fullmatch(r'\s*("(?:[^"\\]|\\.)*"),?', line)
        yield json.loads(written[1]).rstrip("\n") if reads and written else ""


@cache
def read() -> dict[str, str]:
    """The prose of every file."""
    return {name: prose(name, text) for name, text in texts().items() if name not in FREE_TO_NAME}


def found(source: str, target: str) -> str | None:
    """The file that a source means; None if there is none."""
    known = texts()
    for folder in (str(PurePosixPath(source).parent), *ROOTS):
        if (path := normpath(f"{folder}/{target}" if folder else target)) in known:
            return path
    return None


@cache
def headings(document: str) -> dict[str, str]:
    """The headings of a document, by the anchors that GitHub gives them."""
    anchors: dict[str, str] = {}
    seen: Counter[str] = Counter()
    for title in re.findall(r"^#+ (.+?)\s*$", read()[document], re.MULTILINE):
        plain = re.sub(r"\[([^]]*)\]\([^)]*\)|[`*]", r"\1", title)
        anchor = re.sub(r"[^\w\- ]", "", plain.lower()).replace(" ", "-")
        anchors[f"{anchor}-{seen[anchor]}" if seen[anchor] else anchor] = plain
        seen[anchor] += 1
    return anchors
