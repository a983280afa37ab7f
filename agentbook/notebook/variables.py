"""Insert notebook variables into the text of a magic, in place of ``{name}``."""

from __future__ import annotations

import ast
import builtins
import csv
import inspect
import re
from collections.abc import Iterator, Mapping, Set
from io import StringIO
from types import ModuleType
from typing import Any, cast

from IPython import display
from IPython.core.interactiveshell import InteractiveShell
from IPython.utils.text import DollarFormatter

from agentbook.base.errors import UsageError
from agentbook.base.lazy_names import resolved
from agentbook.base.notices import echo
from agentbook.book import Book
from agentbook.models.files import Attachment
from agentbook.models.messages import Image
from agentbook.models.plain_values import as_text, check_prompt, readable, without_attachments

Part = str | Attachment

_BRACES = re.compile(
    r"""
    \{\{\w+\}\}                        # a template's {{name}}
    | \\[A-Za-z]+ (?:\{[^{}]*\})+      # LaTeX's \frac{a}{b}
    | \^\{\w+\}                        # LaTeX's x^{n}
    | \{ (?P<name>[^\W\d]\w*) \}
    """,
    re.VERBOSE,
)
_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+(?=>)")


def expand(text: str, namespace: Mapping[str, object]) -> str | list[Part]:
    """Replace each ``{name}`` with that variable, as a model reads it. Inserted text is not expanded again.

    Returns:
        A string, or a list of strings and images if a variable holds an image.

    Raises:
        UsageError: A model cannot read a value, or the message is empty.

    Example:
        >>> expand('Refund {order}, and reply {"ok": true}.', {"order": 42})
        'Refund 42, and reply {"ok": true}.'
    """
    parts: list[Part] = []
    unknown: list[str] = []
    end = 0
    for match in _BRACES.finditer(text):
        name = match["name"]
        if name is None:
            continue
        value = resolved(namespace.get(name))
        if name not in namespace or _is_code(value):
            unknown.append(match[0])
            continue
        parts.append(text[end : match.start()])
        parts += _inserted(name, value)
        end = match.end()
    parts.append(text[end:])

    if unknown:
        names = ", ".join(dict.fromkeys(unknown))
        echo(f"No variable has a value for {names}, so that text stays as it is. If you intend that, pass --raw.")
    message = _joined(parts)
    if not message:
        raise UsageError(f"The message {text!r:.80} is empty once its variables are inserted. Give them a value.")
    if len(message) == 1 and isinstance(message[0], str):
        return message[0]
    return message


def expand_id(text: str, namespace: Mapping[str, object]) -> str:
    """Replace each ``{name}`` in a run's id with that variable. Other braces stay, and make the id invalid."""

    def inserted(match: re.Match[str]) -> str:
        name = match[1]
        value = resolved(namespace.get(name))
        return str(value) if name in namespace and not _is_code(value) else match[0]

    return re.sub(r"\{(\w+)\}", inserted, text)


def user_variables(shell: InteractiveShell) -> dict[str, object]:
    """Return the notebook's variables without IPython's own, such as ``In``, which holds the text of every cell."""
    namespace = cast("dict[str, object]", cast("Any", shell).user_ns)
    return {name: value for name, value in namespace.items() if not _is_ipythons(shell, name, value)}


def expand_line(shell: InteractiveShell, line: str, local_variables: Mapping[str, object]) -> str:
    """Replace ``$name`` and ``{expression}`` as IPython does, except those that use one of IPython's own names."""
    namespace = {**vars(builtins), **cast("Any", shell).user_ns, **local_variables}
    own = {name for name, value in namespace.items() if _is_ipythons(shell, name, value)}
    try:
        return _LineFormatter(own).vformat(line, [], namespace)
    except Exception:  # noqa: BLE001 - an expression may raise anything, and IPython then leaves the line as it is
        return line


class _LineFormatter(DollarFormatter):
    def __init__(self, excluded: Set[str]) -> None:
        self._excluded = excluded

    def parse(self, fmt_string: str) -> Iterator[tuple[Any, Any, Any, Any]]:
        for text, field, spec, conversion in super().parse(fmt_string):
            if field is None or self._excluded.isdisjoint(_names_in(field)):
                yield text, field, spec, conversion
                continue
            converted = f"{field}!{conversion}" if conversion else field
            written = f"{{{converted}:{spec}}}" if spec else f"{{{converted}}}"
            yield text + (written if text + written in fmt_string else f"${field}"), None, None, None


def _names_in(field: str) -> set[str]:
    try:
        return {node.id for node in ast.walk(ast.parse(field.strip())) if isinstance(node, ast.Name)}
    except SyntaxError:  # a slice, which the formatter has split at its colon
        return set(re.findall(r"\w+", field))


def _is_ipythons(shell: InteractiveShell, name: str, value: object) -> bool:
    """Return whether a variable is IPython's or Python's. As in ``%who``, an assignment makes it the user's."""
    if name.startswith("__") and name.endswith("__") and name.strip("_"):
        return True
    hidden = cast("dict[str, object]", cast("Any", shell).user_ns_hidden)
    return name in hidden and hidden[name] is value and not isinstance(value, Book)  # the extension hides `book`


def _is_code(value: object) -> bool:
    """Return whether a value is something like an import, which ``{date}`` or ``{time}`` names only by accident."""
    return isinstance(value, ModuleType | type | Book) or inspect.isroutine(value)


def _inserted(name: str, value: object) -> list[Part]:
    try:
        return _parts_of(value)
    except Exception as error:  # the value's own methods may raise anything
        raise UsageError(f"Cannot insert {{{name}}}: {error}") from error


def _parts_of(value: Any) -> list[Part]:
    if isinstance(value, str):
        return [as_text(readable(value))]
    if isinstance(value, Iterator):
        raise UsageError("Reading an iterator or a file would use it up. Assign its contents to a variable first.")
    if isinstance(value, display.Image):
        shown = cast("Any", value)
        value = shown.data or Image(url=shown.url)
    check_prompt(value)
    plain = readable(value)
    if isinstance(plain, Attachment):
        return [plain]
    if isinstance(plain, str):
        return [_ADDRESS.sub("", plain)]  # an address would make the value look changed after every restart

    attachments: list[Attachment] = []
    plain = without_attachments(plain, attachments)
    if isinstance(plain, list) and plain and hasattr(value, "columns"):
        return [_as_csv(cast("list[Any]", plain)), *attachments]
    return [as_text(cast("object", plain)), *attachments]


def _as_csv(rows: list[Any]) -> str:
    """Write a table on its own lines. CSV names each column once, so it takes far fewer tokens than JSON."""
    file = StringIO()
    writer = csv.writer(file, lineterminator="\n")
    writer.writerow(rows[0])
    for row in rows:
        if isinstance(row, str):  # the note on omitted rows
            file.write(f"{row}\n")
        else:
            writer.writerow(row.values())
    return f"\n{file.getvalue()}"


def _joined(parts: list[Part]) -> list[Part]:
    """Merge adjacent strings, and drop blank ones, which some providers reject."""
    merged: list[Part] = []
    for part in parts:
        if merged and isinstance(part, str) and isinstance(merged[-1], str):
            merged[-1] += part
        else:
            merged.append(part)
    return [part for part in merged if isinstance(part, Attachment) or part.strip()]
