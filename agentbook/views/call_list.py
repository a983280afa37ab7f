"""What `run.calls()` returns: the calls of a run as a list that displays as a table."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, overload

from agentbook.base.errors import UsageError
from agentbook.base.optional_libraries import require_pandas
from agentbook.history.calls import Call
from agentbook.views import call_rows, html, words
from agentbook.views.timeline import html as timeline_html
from agentbook.views.timeline import text as timeline_text
from agentbook.views.timeline.table import of_calls
from agentbook.views.untrusted_text import visible

if TYPE_CHECKING:
    import pandas as pd


class CallList(Sequence[Call]):
    """The calls of a run in the order of their first records. Those of a sub-agent follow the call that started it.

    Example:
        >>> calls = run.calls()
        >>> calls["2.1"].input
        {'order': 42}
        >>> [call.name for call in calls if call.kind == "tool"]
        ['lookup', 'refund']
    """

    def __init__(self, run: str, calls: Sequence[Call]) -> None:
        self._run = run
        self._calls = calls

    @overload
    def __getitem__(self, index: int | str) -> Call: ...

    @overload
    def __getitem__(self, index: slice) -> CallList: ...

    def __getitem__(self, index: int | str | slice) -> Call | CallList:
        if isinstance(index, slice):
            return CallList(self._run, self._calls[index])
        if isinstance(index, str | float):
            return self.find(index)
        return self._calls[index]

    def __len__(self) -> int:
        return len(self._calls)

    def __repr__(self) -> str:
        title = f"{visible(self._run)} · {words.plural(len(self), 'call')}"
        if not self:
            return title
        return f"{title}\n{timeline_text.render(of_calls(self._calls))}"

    def _repr_html_(self) -> str:
        return html.figure(f"Calls of {visible(self._run)}", timeline_html.render(of_calls(self._calls)), "timeline")

    def find(self, which: str | int | Call) -> Call:
        """Return the one call with this position, key or name. An integer is an index of this list, such as -1.

        Raises:
            UsageError: no call matches, or several do.
        """
        if isinstance(which, Call):
            which = which.position
        if isinstance(which, int) and -len(self) <= which < len(self):
            return self._calls[which]
        if not isinstance(which, str):
            # A float cannot be converted, because 2.1 equals 2.10.
            example = which if isinstance(which, float) else "2.1"
            raise UsageError(f'Invalid position {which!r:.40}: expected a string such as "{example}". See run.calls().')
        found = [call for call in self if call.position == which]
        found = found or [call for call in self if which in (call.key, call.step)]
        found = found or [call for call in self if call.name == which]
        if len(found) == 1:
            return found[0]
        if not found:
            raise UsageError(f"Run {self._run} has no call {which!r}. List its calls with run.calls().")
        raise UsageError(f"{which!r} matches several calls. Use the position of one:\n{CallList(self._run, found)}")

    def to_frame(self) -> pd.DataFrame:
        """Return a DataFrame with one row for each call, indexed by `position`.

        The columns are the attributes of `Call`, with `error` as a string and `parent` as a position, and the `tokens`
        and `cost` that a model reported. `tool` is the name of a tool or step, without the number of a repetition.

        Raises:
            MissingExtra: pandas is not installed.
        """
        require_pandas("calls.to_frame()")
        rows = [call_rows.row_of(call, values=True) for call in self]
        table = call_rows.frame_of(rows, call_rows.columns(values=True))
        return table.set_index("position", drop=False).rename_axis(None)
