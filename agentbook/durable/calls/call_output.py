"""What a tool or step prints and displays. It is stored with the call's outcome, for the user and never for a model."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Mapping
from typing import Any, Self

from pydantic import JsonValue
from pydantic_core import to_json

from agentbook.base import codec
from agentbook.base.errors import ValueNotJournalable
from agentbook.durable.calls.call_previews import PreviewPort
from agentbook.durable.calls.scopes import Scope
from agentbook.durable.journal.redaction import Redactor

log = logging.getLogger(__name__)

MAX_CHARACTERS = 20_000
"""The limit of a call's printed text. The end is kept."""

MAX_BYTES = 8_000_000
MAX_VALUES = 20

_OVERWRITTEN = re.compile(r"^[^\n]*\r(?=[^\r\n])", re.MULTILINE)
_COLOURS = re.compile(r"\x1b\[[0-9;]*m")


def without_overwritten(text: str) -> str:
    """Remove what a carriage return has overwritten, as when a progress bar redraws its line."""
    return _OVERWRITTEN.sub("", text)


class CallOutput(Scope):
    """Collects the output of one execution of a call, inside a ``with`` block.

    Attributes:
        is_shown: True if the output is displayed as well as recorded.
        on_end: functions to call before this call ends, while they can still add output.
        report: the call's fields of `CallReport`, by name, other than its text and its displayed values.
    """

    __slots__ = (
        "_bytes",
        "_call",
        "_displayed",
        "_omitted",
        "_open",
        "_previews",
        "_redactor",
        "_text",
        "_values",
        "is_shown",
        "on_end",
        "report",
    )

    def __init__(
        self, redactor: Redactor, previews: PreviewPort | None = None, call: int | str = "", *, is_shown: bool = False
    ) -> None:
        self._previews = previews
        self._call = call
        self.is_shown = is_shown
        self.report: dict[str, Any] = {}
        self.on_end: list[Callable[[], None]] = []
        self._redactor = redactor
        self._text = ""
        self._values: list[JsonValue] = []
        self._displayed: list[object] = []
        self._bytes = self._omitted = 0
        self._open = True

    def __enter__(self) -> Self:
        self.enter()
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        for end in self.on_end:
            try:
                end()
            except Exception:  # a display must never replace the call's outcome
                log.exception("Could not collect the output of a call")
        self._open = False
        self._displayed.clear()
        if self._previews is not None:
            self._previews.end(self._call)
        self._previews = None
        self.leave()

    @staticmethod
    def current() -> CallOutput | None:
        """Return the output of the innermost running call. A task that has outlived its call gets None."""
        output = CallOutput.innermost()
        return output if output is not None and output._open else None

    @property
    def is_open(self) -> bool:
        """True until the call ends."""
        return self._open

    def write(self, text: str) -> None:
        self.preview(text)
        self.keep(text)

    def preview(self, text: str) -> None:
        """Show printed text to those who watch the run, without storing it."""
        previews = self._previews  # any thread may print
        if previews is not None and text:
            previews.show(self._call, "printed", _COLOURS.sub("", text))

    def announce(self) -> None:
        """Tell those who watch the run that the call is running, by a preview without text."""
        if self._previews is not None:
            self._previews.show(self._call, "printed", "")

    def keep(self, text: str) -> None:
        """Store printed text, without a preview."""
        self._text += text
        if "\r" in text:
            self._text = without_overwritten(self._text)
        if len(self._text) > 2 * MAX_CHARACTERS:
            self._truncate()

    def add(self, value: object, fallback: Callable[[object], object] = repr) -> None:
        """Add a displayed value. If it is not serializable, add what `fallback` returns for it."""
        if len(self._values) >= MAX_VALUES:
            self._omitted += 1
            return
        try:
            stored = codec.encode(value)
        except ValueNotJournalable:
            stored = codec.encode(fallback(value))
        if isinstance(stored, dict) and self.has_displayed(value) and stored in self._values:
            return  # unchanged, as in `call.show(figure)` followed by `plt.show()`
        self._displayed.append(value)
        size = len(to_json(stored))
        if self._bytes + size > MAX_BYTES:
            self._omitted += 1
        else:
            self._bytes += size
            self._values.append(stored)

    def has_displayed(self, value: object) -> bool:
        return any(value is displayed for displayed in self._displayed)

    def restore(self, report: Mapping[str, Any]) -> None:
        """Add the stored report of another call, which is already serialized and within the limits."""
        self.report.update(report)
        self._text += self.report.pop("printed", "")
        self._values += self.report.pop("shown", [])

    def fields(self, result: JsonValue = None) -> dict[str, Any]:
        """Return the fields for the call's last record. Displayed objects that `result` also holds are left out."""
        fields = {name: value for name, value in self.report.items() if value}
        if self._text:
            self._text = _COLOURS.sub("", self._text).replace("\r\n", "\n")
            self._truncate()
            fields["printed"] = self._text.encode("utf-8", "backslashreplace").decode()
        returned = to_json(result) if self._values else b""
        values = [value for value in self._values if not isinstance(value, dict) or to_json(value) not in returned]
        if self._omitted:
            limits = f"a call keeps up to {MAX_VALUES} values and {MAX_BYTES // 1_000_000} MB"
            values.append(f"({self._omitted:,} more not stored: {limits})")
        if values:
            fields["shown"] = values
        return fields

    def _truncate(self) -> None:
        if len(self._text) > MAX_CHARACTERS:
            # Redact first, because a partial secret would not be recognized.
            self._text = f"(earlier output omitted)\n…{self._redactor.text(self._text)[-MAX_CHARACTERS:]}"
