"""The line of ``%steer`` and ``%followup``: options, and then the message as it was typed."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass, replace

from IPython.core.error import UsageError

_OPTION = re.compile(r"--[a-z]")
_RUN = re.compile(r"--run(?:=|\s+)(?!--)(\S+)")
_RUN_AT_END = re.compile(r"(?<!\S)--run(?:=|\s+)(\S+)$")


@dataclass(frozen=True, slots=True)
class MessageLine:
    """One reading of the line of a magic that sends a message.

    Attributes:
        magic: ``steer`` or ``followup``.
        known: the magic's options, apart from ``--run``. `flags` are those that the line has.
        run: the id or variable that names the run.
    """

    magic: str
    known: Collection[str]
    text: str
    flags: tuple[str, ...] = ()
    run: str | None = None

    @property
    def first_word(self) -> str:
        """The first word of the text, without quotes."""
        return next(iter(self.text.split()), "").strip("'\"")

    @property
    def starts_with_option(self) -> bool:
        return _OPTION.match(self.text) is not None

    def with_leading_options(self) -> MessageLine:
        """Move the known options from the start of the text."""
        line = replace(self, text=self.text.strip())
        while line.starts_with_option:
            word = line.text.split()[0]
            named = _RUN.match(line.text)
            if word in self.known:
                line = replace(line, flags=(*line.flags, word), text=line.text.removeprefix(word).lstrip())
            elif named and line.run is None:
                line = replace(line, run=named[1].strip("'\""), text=line.text[named.end() :].lstrip())
            else:
                break
        return line

    def with_first_word_as_run(self) -> MessageLine:
        """Take the first word as the run, and then the options after it."""
        rest = self.text.removeprefix(self.text.split()[0])
        return replace(self, run=self.first_word, text=rest).with_leading_options()

    def with_trailing_flags(self) -> MessageLine:
        """Move the known options without a value from the end of the text."""
        word = "".join(self.text.split()[-1:])
        if word not in self.known:
            return self
        rest = replace(self, text=self.text.removesuffix(word).rstrip()).with_trailing_flags()
        return replace(rest, flags=(*rest.flags, word))

    def with_trailing_options(self) -> MessageLine:
        """Move the known options from the end of the text, including ``--run``."""
        line = self.with_trailing_flags()
        named = _RUN_AT_END.search(line.text)
        if named is None or line.run is not None:
            return line
        return replace(line, run=named[1].strip("'\""), text=line.text[: named.start()].rstrip()).with_trailing_flags()

    def refuse_unknown_option(self) -> None:
        """Raise `UsageError` if the text starts with an option, which may be a mistyped one."""
        if not self.starts_with_option:
            return
        option = self.text.split()[0]
        if option.partition("=")[0] == "--run":
            raise UsageError(f"Name one run, as in: %{self.magic} --run NAME TEXT")
        raise UsageError(
            f"Unknown option {option}. Use one of: {', '.join(['--run NAME', *self.known])}. If the message starts "
            f"with that word, write it below %%{self.magic}."
        )

    def as_line(self) -> str:
        """Return the line magic that has only this reading."""
        return f"%{self._command} {self.text or 'TEXT'}"

    def as_cell(self) -> str:
        """Return the cell magic that sends this text."""
        return f"%%{self._command}\n{self.text}"

    @property
    def _command(self) -> str:
        run = () if self.run is None else ("--run", self.run)
        return " ".join([self.magic, *run, *self.flags])
