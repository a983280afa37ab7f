"""Find where a request differs from the nearest recorded one, to tell the user why it was not replayed. Pure.

Both sides are plain JSON. Redact them first: an excerpt may cut a secret in two, and no redactor finds a half.
"""

from __future__ import annotations

import json
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from enum import Enum
from itertools import zip_longest
from typing import NamedTuple, cast

Path = tuple[str | int, ...]

_CONTEXT = 12
"""The characters that an excerpt shows before the first one that differs."""

_WIDTH = 40


class _Absent(Enum):
    ABSENT = "nothing"


ABSENT = _Absent.ABSENT
"""The value of a field or an item that only the other side has."""


class Difference(NamedTuple):
    """A field with two values. Its string is one line, such as ``temperature: 0.2 → 0.7``."""

    path: Path
    recorded: object
    new: object

    @property
    def field(self) -> str:
        """The path, as in ``messages[0].content``."""
        keys = (f".{key[:_WIDTH]}" if isinstance(key, str) and key.isidentifier() else _index(key) for key in self.path)
        return "".join(keys).removeprefix(".")

    def __str__(self) -> str:
        start = max(0, common_prefix_length(_text(self.recorded), _text(self.new)) - _CONTEXT)
        return f"{self.field}: {_excerpt(self.recorded, start)} → {_excerpt(self.new, start)}"


def differences(recorded: object, new: object, path: Path = ()) -> Iterator[Difference]:
    """Yield the innermost fields that differ, in the order of `new`. The order of an object's keys does not count."""
    if isinstance(recorded, dict) and isinstance(new, dict):
        before = cast("dict[str, object]", recorded)
        after = cast("dict[str, object]", new)
        for name in after | before:
            yield from differences(before.get(name, ABSENT), after.get(name, ABSENT), (*path, name))
    elif isinstance(recorded, list) and isinstance(new, list):
        pairs = zip_longest(cast("list[object]", recorded), cast("list[object]", new), fillvalue=ABSENT)
        for index, pair in enumerate(pairs):
            yield from differences(*pair, (*path, index))
    else:
        difference = Difference(path, cast("object", recorded), new)
        if difference.recorded != difference.new:
            yield difference


def first_difference(recorded: Iterable[object], new: object) -> Difference | None:
    """Return the first field in which `new` differs from the nearest of `recorded`; None if that is equal or missing.

    The nearest differs in the fewest fields, and then in the shortest text. Of equally near ones, the first is taken.
    """
    compared = (list(differences(candidate, new)) for candidate in recorded)
    nearest = min(compared, key=_distance, default=None)
    return nearest[0] if nearest else None


def _distance(found: list[Difference]) -> tuple[int, int]:
    return len(found), sum(map(_changed_length, found))


def _changed_length(difference: Difference) -> int:
    """Count the characters between the common start and the common end of two values."""
    before = _text(difference.recorded)
    after = _text(difference.new)
    start = common_prefix_length(before, after)
    end = common_prefix_length(before[start:][::-1], after[start:][::-1])
    return max(len(before), len(after)) - start - end


def common_prefix_length(first: str, second: str) -> int:
    """Return the number of leading characters that two strings share."""
    return bisect_left(range(len(first)), True, key=lambda index: not second.startswith(first[: index + 1]))


def _index(key: str | int) -> str:
    return f"[{_excerpt(key, 0)}]"


def _text(value: object) -> str:
    if value is ABSENT:
        return ""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=repr)


def _excerpt(value: object, start: int) -> str:
    if value is ABSENT:
        return ABSENT.value
    text = _text(value)
    if len(text) <= _WIDTH:
        start = 0
    shown = text[start : start + _WIDTH]
    if start:
        shown = f"…{shown}"
    if start + _WIDTH < len(text):
        shown += "…"
    return repr(shown) if isinstance(value, str) else shown
