"""`RecordedState`: a run's variables and files at one position of its journal."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

from agentbook.base import codec
from agentbook.base.errors import UsageError
from agentbook.base.state import folders
from agentbook.base.state.values import Objects, StoredValue, unpack, unpickle
from agentbook.durable.journal.state_fold import Values


class RecordedState(Mapping[str, Any]):
    """A run's variables and files at one position, by name. Each lookup loads a new copy.

    A name that starts with ``./`` is a file, and its value is bytes. A lookup never loads a pickle: see `unpickle`.

    Example:
        >>> def cleaned(run):
        ...     return run.state["df"], run.state_at("2.1")["df"]
    """

    def __init__(self, values: Values, fetch: Callable[[Iterable[StoredValue]], Objects], *, is_trusted: bool) -> None:
        self._values = values
        self._fetch = fetch
        self._is_trusted = is_trusted

    def __getitem__(self, name: str) -> Any:
        stored = self._values[name]
        with self._decoding():
            return unpack(name, stored, self._fetch([stored]))

    def _decoding(self) -> AbstractContextManager[None]:
        return nullcontext() if self._is_trusted else codec.untrusted()

    def __contains__(self, name: object) -> bool:
        return name in self._values

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __repr__(self) -> str:
        return f"<RecordedState: {', '.join(map(ascii, self)) or 'empty'}>"

    def unpickle(self, name: str) -> Any:
        """Return a value that is stored as a pickle, such as a fitted model. **This can run any code of its author.**

        It needs the versions of Python and of the libraries that stored the value.
        """
        stored = self._values[name]
        return unpickle(name, stored, self._fetch([stored]))

    def save(self, folder: str | os.PathLike[str]) -> Path:
        """Write the files to a new or empty folder, and return its path. Raises `UsageError` for any other folder."""
        path = Path(folder)
        if path.exists() and not (path.is_dir() and not any(path.iterdir())):
            raise UsageError(f"{path} is not an empty folder. Save to a new one, and compare or copy from there.")
        files = {name: stored for name, stored in self._values.items() if name.startswith(folders.FILE)}
        objects = self._fetch(files.values())
        path.mkdir(parents=True, exist_ok=True)
        folders.write_files({name: objects[stored.sha256] for name, stored in files.items()}, path)
        return path
