"""What all magics share: their registration, and the lookup of runs and agents by name."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, cast

from IPython.core.error import UsageError
from IPython.core.magic import (
    Magics,
    line_magic,
    needs_local_scope,
    no_var_expand,
)

import agentbook
from agentbook.agents.authoring import BaseAgent
from agentbook.agents.authoring.runnables import declared_in
from agentbook.base.errors import AgentbookError, AnswerInDoubt, RunNotFound
from agentbook.base.ids import check_any_run_id, first_try, try_number
from agentbook.base.lazy_names import resolved
from agentbook.base.notices import echo
from agentbook.base.wrappers import not_an_agent, wrap_foreign
from agentbook.book import Run
from agentbook.cell_identity.origin import is_unattended, own_name
from agentbook.notebook.cell_requests import (
    CellRequest,
    last_run,
    newest_of,
)
from agentbook.notebook.magic_lines import Arguments
from agentbook.notebook.variables import Part, expand, expand_id, expand_line, user_variables

Method = Callable[..., object]


def magic(
    usage: str | None = None, *, hint: str = "", expands: bool = True, kind: Callable[..., Any] = line_magic
) -> Callable[[Method], Method]:
    """Register a method as a magic that shows an `AgentbookError` as one line, without a traceback.

    Args:
        usage: its `Arguments`, which the method receives parsed. None passes the line unparsed.
        hint: one more sentence for an error in the arguments.
        expands: whether ``$name`` and ``{name}`` in the line are replaced, as in IPython's magics.
        kind: IPython's decorator for a line magic, a cell magic, or both.
    """

    def register(method: Method) -> Method:
        @functools.wraps(method)
        def call(self: Magics, line: str, *text: str, local_ns: Mapping[str, object] | None = None) -> object:
            prefix = "%%" if text else "%"
            if expands:
                assert self.shell is not None
                line = expand_line(self.shell, line, local_ns or {})
            try:
                if usage is None:
                    return method(self, line, *text)
                args = Arguments(prefix + method.__name__, usage, hint=hint).read(line)
                return method(self, args, *text)
            except AgentbookError as error:
                if isinstance(error, AnswerInDoubt) and is_unattended():
                    raise  # IPython only prints its own error, so a job would fail without a message
                raise UsageError(str(error)) from None

        del call.__wrapped__  # Colab's IPython 7 would check each call against the method's signature
        return kind(needs_local_scope(no_var_expand(call)))

    return register


class AgentbookMagics(Magics):
    """The base of the magics: looks up runs and agents by name."""

    @property
    def user_namespace(self) -> dict[str, Any]:
        """The notebook's variables."""
        assert self.shell is not None
        return cast("dict[str, Any]", self.shell.user_ns)  # pyright: ignore[reportUnknownMemberType] - IPython leaves it untyped

    def expanded(self, text: str) -> str | list[Part]:
        """Return a message with the user's variables in place of their names."""
        assert self.shell is not None
        return expand(text, user_variables(self.shell))

    def expanded_id(self, text: str) -> str:
        """Return a run's id with the user's variables in place of their names."""
        assert self.shell is not None
        return expand_id(text, user_variables(self.shell))

    def viewed(self, text: str | None) -> Run:
        """Return the run to show. A conversation's id means its newest try, and a variable exactly its run."""
        run = self.handle(text)
        newest = newest_of(run)
        if text == first_try(run.id):
            return newest
        if newest.id != run.id and text != run.id:
            echo(f"`{text}` is try {try_number(run.id)} of its cell. The newest one is {newest.id}.")
        return run

    def handle(self, text: str | None) -> Run:
        """Return a run by its id or its variable; for None, the notebook's last run."""
        if text is None:
            return last_run(agentbook.current())
        named = self.user_namespace.get(text)
        if isinstance(named, Run):
            return named
        book = agentbook.current()
        text = self.expanded_id(text)
        for run_id in dict.fromkeys([own_name(check_any_run_id(text)), text]):
            if book.core.snapshot_of(run_id) is not None:
                return Run(book, run_id)
        raise RunNotFound(f"Run {text!r} not found in this book. List the runs with %runs.")

    def addressed(self, magic_name: str, text: str, word: str | None) -> tuple[CellRequest, Run]:
        """Return the request of a magic that writes, and its run, which `word` may name."""
        if word is None:
            request = CellRequest(agentbook.current(), magic_name, text)
            return request, request.address(None)
        named = self.handle(word)
        request = CellRequest(named.book, magic_name, text, self.expanded_id(word))
        return request, request.address(named)

    def assign[T](self, value: T, name: str | None) -> T:
        """Return a magic's value, after assigning it to the variable of `-o NAME`."""
        if name is not None:
            self.user_namespace[name] = value
        return value

    def agents(self) -> dict[str, BaseAgent]:
        """Return the notebook's agents by name."""
        return {
            value.name: value for value in declared_in(self.user_namespace).values() if isinstance(value, BaseAgent)
        }

    def agent_of(self, text: str) -> BaseAgent:
        """Return the newest agent with this name or in this variable."""
        if text in self.user_namespace:
            self.user_namespace[text] = resolved(self.user_namespace[text])  # as any use of a lazy import does
        named = declared_in(self.user_namespace).get(text)
        if isinstance(named, BaseAgent):
            return named
        agents = self.agents()
        if text in agents:
            return agents[text]
        known = ", ".join(sorted(agents)) or "none; run the cell that defines one"
        if text not in self.user_namespace:
            raise UsageError(f"Agent {text!r} not found in this notebook. Available agents: {known}")
        if named is not None:
            raise UsageError(f"`{text}` is a workflow or a handler, not an agent. Start it with book.start({text}).")
        value = wrap_foreign(self.user_namespace[text])  # raises if a Pydantic AI agent lacks an extra
        raise UsageError(not_an_agent(value, text, otherwise=f"Available agents: {known}"))


def make_default(run: Run) -> None:
    """Make a run the one that a magic without RUN refers to, unless it is a row of a batch."""
    snapshot = run.book.core.snapshot_of(run.id)
    if snapshot is not None and not snapshot.in_batch:
        run.book.last_run = run.id
