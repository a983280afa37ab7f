"""References lead somewhere: whatever a document, a docstring, a comment or a notebook names is there.

A file is named from the folder of whoever names it, from the repository's, or from the package, tests or docs:
``internals/journal.md`` in a docstring is `docs/internals/journal.md`. A heading follows the name, in parentheses:
``(internals/journal.md, Append)``.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from os.path import normpath
from pathlib import PurePosixPath

import pytest
from lint.repository import LINK, ROOT, found, headings, read, texts

NAME = re.compile(r"(?<![\w./:*<>{}$%~-])(?:\.\./|[\w.-]+/)*[\w-]+\.(?:md|py|js|css|ipynb)(?![\w/*({-]|\.\w)")
HEADING = re.compile(r"([\w./-]+\.md),\s([^():;.]+?)\s*(?=[):;])")
STATION = re.compile(r"^\| `(\S+\.(?:py|js))` \| `([\w.]+)` \|", re.MULTILINE)

CLASS, FUNCTION = ast.ClassDef, ast.FunctionDef | ast.AsyncFunctionDef


def means(source: str, target: str) -> bool:
    """Return whether a name refers to a file here. A bare `billing.py` in a docstring or a guide is the user's file."""
    is_guide = source == "README.md" or source.startswith("docs/")
    return "/" in target or target.endswith(".md") or (source.endswith(".md") and not is_guide)


def is_heading(document: str, named: str) -> bool:
    """True if a document has that heading; two of them may be named with an "and" between them."""
    known = {title.lower() for title in headings(document).values()}
    said = " ".join(re.sub(r'[`"]', "", named).lower().split())
    return said in known or all(part in known for part in re.split(r" and |, ", said))


def places(pattern: re.Pattern[str]) -> Iterator[tuple[str, str, re.Match[str]]]:
    """Each match in what people read: its file, its place as file:line, and the match."""
    for name, text in read().items():
        for match in pattern.finditer(text):
            yield name, f"{name}:{text.count(chr(10), 0, match.start()) + 1}", match


def test_every_file_that_is_named_exists() -> None:
    named = ((name, at, match[0]) for name, at, match in places(NAME))
    lost = [f"{at}: {target}" for name, at, target in named if means(name, target) and found(name, target) is None]
    assert not lost, "\n".join(lost)


def test_every_heading_that_is_named_exists() -> None:
    lost = [
        f"{at}: {document} has no heading {match[2]!r}"
        for name, at, match in places(HEADING)
        if (document := found(name, match[1])) is not None and not is_heading(document, match[2])
    ]
    assert not lost, "\n".join(lost)


def test_every_relative_link_leads_to_a_file_and_to_a_heading_of_it() -> None:
    lost: list[str] = []
    for name, at, match in places(LINK):
        if name.endswith((".md", ".ipynb")):
            path = normpath(f"{PurePosixPath(name).parent}/{match[1]}") if match[1] else name
            there = (ROOT / path).exists() and (not match[2] or match[2] in headings(path))
            lost += [] if there else [f"{at}: {match[0][2:-1]}"]
    assert not lost, "\n".join(lost)


def test_every_station_of_a_walkthrough_is_a_function_of_its_file() -> None:
    stations = STATION.findall(texts()["docs/internals/walkthroughs.md"])
    assert len(stations) > 20
    assert [f"{file}: {function}" for file, function in stations if function not in functions(file)] == []


def functions(file: str) -> set[str]:
    """The names of a file's functions, those of a class as ``Class.method``."""
    text = texts()[file]
    if file.endswith(".py"):
        parts = [(node.name, node) for node in ast.parse(text).body if isinstance(node, CLASS | FUNCTION)]
        inner = {f"{name}.{each.name}" for name, node in parts for each in node.body if isinstance(each, FUNCTION)}
        return inner | {name for name, node in parts if isinstance(node, FUNCTION)}
    names: set[str] = set()
    owner = ""
    for line in text.splitlines():
        if began := re.match(r"(?:export )?class (\w+)", line):
            owner = began[1]
        elif method := re.match(r"  (?:async )?(\w+)\(.*\) \{$", line):
            names.add(f"{owner}.{method[1]}")
    return names


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("see internals/journal.md, Append", ["internals/journal.md"]),
        ("`../README.md`.", ["../README.md"]),
        ("https://example.org/a/b.md and *.py", []),
        ("run.json of tests/x.json", []),
    ],
)
def test_a_file_that_is_named_is_told_from_an_address_and_a_pattern(text: str, named: list[str]) -> None:
    assert NAME.findall(text) == named
