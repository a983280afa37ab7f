"""Add the replies of runs that have already finished to the recording that is being written."""

from __future__ import annotations

from functools import partial

from agentbook.agents.authoring import Handler, Runnable
from agentbook.base.ids import root_of
from agentbook.book import LoadedRun
from agentbook.book.runtime.loop_thread import call_on_user_loop
from agentbook.durable.journal.redaction import Redactor
from agentbook.recordings.replayer import differences


class ReusedRuns:
    """The runs whose replies a recording has received in this process."""

    def __init__(self) -> None:
        self._seen: set[str] = set()

    def note_reply(self, run: str) -> None:
        self._seen.add(root_of(run))

    def on_attach(self, run: LoadedRun, code: Runnable, redactor: Redactor) -> None:
        # A replay reports each reply again. That of a handler could repeat an effect that bypasses the journal.
        if run.id not in self._seen and not isinstance(code, Handler):
            self._seen.add(run.id)
            call_on_user_loop(partial(differences, run, code, strict=False, redactor=redactor))
