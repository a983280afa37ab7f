"""`RecordedState`: a run's variables and files at one position of its journal."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

from agentbook import views
from agentbook.base import codec, system
from agentbook.base.errors import UsageError
from agentbook.base.file_writing import FileKind, user_file
from agentbook.base.state import folders
from agentbook.base.state.values import Objects, StoredValue, Values, unpack, unpickle

_MOST_NAMED = 20


class RecordedState(Mapping[str, Any]):
    """A run's variables and files at one position, by name. Each lookup loads a new copy.

    A name that starts with ``./`` is a file, and its value is bytes. A lookup never loads a pickle: see `unpickle`.
    It displays as a table of names, kinds and sizes, for which no value is loaded.

    Example:
        >>> def cleaned(run):
        ...     return run.state["df"], run.state_at("2.1")["df"]
    """

    def __init__(
        self,
        values: Values,
        fetch: Callable[[Iterable[StoredValue]], Objects],
        *,
        is_trusted: bool,
        why_not_load: Callable[[Values], str | None] = lambda _: None,
    ) -> None:
        self._values = folders.without_internal(values)
        self._fetch = fetch
        self._is_trusted = is_trusted
        self._why_not_load = why_not_load

    def __getitem__(self, name: str) -> Any:
        stored = self._stored(name)
        with self._decoding():
            return unpack(name, stored, self._fetch([stored]))

    def _stored(self, name: str) -> StoredValue:
        if name in self._values:
            return self._values[name]
        as_file = f"{folders.FILE}{name}"
        if as_file in self._values:
            raise KeyError(f"The state has no variable {name!r}. The name of that file is {as_file!r}.")
        names = sorted(self, key=lambda other: other.startswith(folders.FILE))
        raise KeyError(f"The state has no {name!r}. It has {views.state.listed(names, _MOST_NAMED) or 'no names'}.")

    def _decoding(self) -> AbstractContextManager[object]:
        return nullcontext() if self._is_trusted else codec.untrusted()

    def __contains__(self, name: object) -> bool:
        return name in self._values

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __repr__(self) -> str:
        text, _ = views.state.display(self._values)
        return text

    def _repr_html_(self) -> str:
        _, html = views.state.display(self._values)
        return html

    def _ipython_key_completions_(self) -> list[str]:
        return list(self)

    def unpickle(self, name: str) -> Any:
        """Return a value that is stored as a pickle, such as a fitted model. **This can run any code of its author.**

        It needs the versions of Python and of the libraries that stored the value.

        Raises:
            UsageError: The pickle came with a copied or restored book, and you have not called `Book.trust`.
        """
        stored = self._stored(name)
        reason = stored.form == "pickle" and self._why_not_load({name: stored})
        if reason:
            raise UsageError(f"{reason} If you trust the book's author, call book.trust() first.")
        return unpickle(name, stored, self._fetch([stored]))

    def save(self, folder: str | os.PathLike[str]) -> Path:
        """Write the files to a new or empty folder, and return its path. Raises `UsageError` for any other folder."""
        path = Path(folder)
        is_empty_folder = path.is_dir() and not system.is_link(path.lstat()) and not any(path.iterdir())
        if os.path.lexists(path) and not is_empty_folder:
            raise UsageError(f"{path} is not an empty folder. Save to a new one, and compare or copy from there.")
        files = {name: stored for name, stored in self._values.items() if name.startswith(folders.FILE)}
        objects = self._fetch(files.values())
        path.mkdir(parents=True, exist_ok=True)
        folders.write_files({name: objects[stored.sha256] for name, stored in files.items()}, path, _save_file)
        return path


def _save_file(path: Path, data: bytes) -> None:
    with user_file(path, FileKind("this file of the run")) as file:
        file.write(data)
