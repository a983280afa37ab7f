# pyright: basic
"""`compare` for two tables of `Book.map`, or two reports of `Book.evaluate`. Their rows are matched by input."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from agentbook.base.errors import UsageError
from agentbook.base.ids import row_of, try_number
from agentbook.base.optional_libraries import loaded_class, require_pandas
from agentbook.book.batches.batch import EMPTY, scores_of
from agentbook.book.batches.rows import EXPORTS_ORIGINALS
from agentbook.models.messages import well_formed
from agentbook.views.batch.card import BatchCard
from agentbook.views.batch.results import BatchRow, Results, digest_of
from agentbook.views.words import joined, plural

if TYPE_CHECKING:
    import pandas as pd

_COLUMNS = ("input", "output", "status", "error", "run")


class BatchComparison:
    """The result of `compare` for two batches. It displays as a card in a notebook, and as text with ``print``.

    Attributes:
        summary: How many rows of the second batch have changed, are new, or are unchanged.
    """

    def __init__(self, results: Results, labels: Sequence[object], missing: int) -> None:
        self._results = results
        self._labels = labels
        self._card = BatchCard(results, is_comparison=True)
        only_before = f"{missing:,} only in the first" if missing else ""
        self.summary: str = joined(self._card.folded(results.rows), only_before)

    def __repr__(self) -> str:
        return self._card.to_bundle()["text/plain"]

    def _repr_html_(self) -> str:
        return self._card.to_bundle()["text/html"]

    def to_frame(self) -> pd.DataFrame:
        """Return the rows whose output, status, error or scores differ, with their index or the names of their cases.

        The columns are ``input``, and then ``output``, ``status``, ``error``, ``run`` and each score, preceded by its
        value in the first batch, such as ``output_before``.

        Raises:
            MissingExtra: pandas is not installed.
        """
        require_pandas("comparison.to_frame()")
        import pandas as pd

        labels = []
        records = []
        for label, row in zip(self._labels, self._results.rows, strict=True):
            if row.before is not None and row.differs:
                labels.append(label)
                records.append(_record(row, row.before))
        if not records:
            names = [f"{name}{suffix}" for name in _COLUMNS[1:] for suffix in ("_before", "")]
            return pd.DataFrame(columns=pd.Index(["input", *names]))
        return pd.DataFrame(records, index=pd.Index(labels), dtype=object).infer_objects()


def _record(row: BatchRow, before: BatchRow) -> dict[str, object]:
    record = {"input": row.input}
    for name in _COLUMNS[1:]:
        record[f"{name}_before"] = getattr(before, name)
        record[name] = getattr(row, name)
    earlier = {name: value for name, value, _ in before.scores}
    later = {name: value for name, value, _ in row.scores}
    for name in earlier | later:
        column = f"score_{name}" if name in _COLUMNS else name
        record[f"{column}_before"] = earlier.get(name)
        record[column] = later.get(name)
    return well_formed(record)


def kind_of(value: object) -> str | None:
    """Return ``table`` for a DataFrame and ``report`` for an EvaluationReport, without importing their libraries."""
    if isinstance(value, loaded_class("pandas", "DataFrame")):
        return "table"
    if isinstance(value, loaded_class("pydantic_evals.reporting", "EvaluationReport")):
        return "report"
    return None


def rows_of(batch: Any) -> list[BatchRow]:
    """Return the rows to export. Raises `UsageError` unless `batch` is a report, or a table with all its columns."""
    kind = kind_of(batch)
    if kind is None:
        raise UsageError(
            f"Invalid results of type {type(batch).__name__}: expected a table from book.map() or a report from "
            "book.evaluate(). For a run, use run.export()."
        )
    if kind == "report":
        return [row for _, _, row in _rows_of_report(batch)]
    dropped = [name for name in (*_COLUMNS, "tokens", "cost", "seconds") if name not in batch.columns]
    if dropped:
        raise UsageError(f"Cannot export a table without the columns {', '.join(dropped)}. {EXPORTS_ORIGINALS}")
    return [row for _, _, row in _rows_of_table(batch)]


def compare_batches(batches: Sequence[Any]) -> BatchComparison:
    """Compare the second of two tables or reports with the first. Raises as `compare`."""
    kinds = [kind_of(batch) or type(batch).__name__ for batch in batches]
    if kinds not in (["table"] * 2, ["report"] * 2):
        raise UsageError(
            "compare() takes two tables from book.map(), two reports from book.evaluate(), or only runs, but got: "
            f"{', '.join(kinds):.200}."
        )
    is_evaluation = kinds[0] == "report"
    read = _rows_of_report if is_evaluation else _rows_of_table
    earlier = {key: row for key, _, row in read(batches[0])}
    old_name, old_try = _name_of(batches[0], list(earlier.values()))
    rows: list[BatchRow] = []
    labels: list[object] = []
    for key, label, row in read(batches[1]):
        if key in earlier:
            row.compare_with(earlier.pop(key))
        rows.append(row)
        labels.append(label)
    if not any(row.before for row in rows):
        raise UsageError(
            "The two batches have no input in common, so no rows can be compared. Run both on the same inputs."
        )
    name, new_try = _name_of(batches[1], rows)
    if name == old_name and new_try != old_try:
        about = f"try {new_try} compared with try {old_try}"
    else:
        about = f"compared with {old_name}"
    results = Results(name, about, rows, is_evaluation=is_evaluation)
    results.finish()
    if earlier:
        results.tally.notes.append(f"Not shown: {plural(len(earlier), 'row')} that only the first batch has.")
    return BatchComparison(results, labels, len(earlier))


def _name_of(batch: Any, rows: Sequence[BatchRow]) -> tuple[str, int]:
    """Return a batch's name, and the highest try among its rows."""
    runs = [row.run for row in rows if row.run]
    name = batch.name if kind_of(batch) == "report" else row_of(min(runs, default="")).rpartition("-")[0]
    return name, max(map(try_number, runs), default=1)


def _rows_of_table(table: Any) -> Iterator[tuple[object, object, BatchRow]]:
    """Yield the key by which each row is matched, its label, and the row."""
    missing = [name for name in _COLUMNS if name not in table.columns]
    if missing:
        raise UsageError(
            f"Cannot read a DataFrame without the columns {', '.join(missing)}. Pass it as book.map() returned it; "
            "you may filter its rows."
        )
    repetitions = table["repetition"] if "repetition" in table.columns else [1] * len(table)
    columns = [table[name].tolist() for name in _COLUMNS]
    for label, repetition, value, output, status, error, run in zip(table.index, repetitions, *columns, strict=True):
        if status == EMPTY:
            continue
        # pandas may have turned None into NaN.
        row = BatchRow(str(run), value, repetition, status, output if status == "completed" else None)
        row.error = error if isinstance(error, str) else None
        # The end of the id is derived from the input as it was passed, before pandas has converted its type.
        yield row_of(row.run).rpartition("-")[2], label, row


def _rows_of_report(report: Any) -> Iterator[tuple[object, object, BatchRow]]:
    """Like `_rows_of_table`. Cases with equal inputs are matched in the order of their names."""
    rows: list[BatchRow] = []
    for case in report.cases:
        row = BatchRow(case.attributes.get("run", ""), case.inputs, 1, "completed", case.output, scores=scores_of(case))
        row.case = case.name
        row.expected = case.expected_output
        rows.append(row)
    for case in report.failures:
        error, _, ending = case.error_message.removeprefix("CaseNotCompleted: ").rpartition(" (run ")
        run, _, status = ending.removesuffix(")").partition(", ") if error else ("", "", "failed")
        row = BatchRow(run, case.inputs, 1, status, error=error or case.error_message)
        row.case = case.name
        row.expected = case.expected_output
        rows.append(row)
    seen = Counter[str]()
    keys: dict[int, tuple[str, int]] = {}
    for row in sorted(rows, key=lambda row: (len(row.case or ""), row.case)):
        digest = digest_of(row.input)
        seen[digest] += 1
        keys[id(row)] = digest, seen[digest]
    for row in rows:
        yield keys[id(row)], row.case, row
