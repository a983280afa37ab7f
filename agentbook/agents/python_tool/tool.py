"""`python_tool`: declares the tool, and tells the model which variables and files it has."""

from __future__ import annotations

import keyword
from collections.abc import Awaitable, Callable, Mapping, Sequence
from importlib.util import find_spec
from typing import Any

from agentbook.agents.authoring.reloading import note_variables
from agentbook.agents.authoring.tools import Tool, tool
from agentbook.base.annotations import signature_of
from agentbook.base.errors import ConfigError, MissingExtra
from agentbook.base.ids import listed_names
from agentbook.base.state import folders
from agentbook.base.state.values import Pickler, StoredValue, outline
from agentbook.durable.calls.call_policy import OPTIONS, TOOL, Approve, CallPolicy
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.jetstream.client.connection import Connection

_DESCRIPTION = """\
Run Python code as a cell of a Jupyter notebook, and import what it needs. All calls share one kernel and one working \
directory.
You get what the code prints, and the value of its last expression.
The user also sees matplotlib figures, and a table that is the last expression or is passed to display()."""

_MOST_LISTED = 50
_LISTING_CHARACTERS = 8_000

_RESERVED = frozenset(signature_of(tool).parameters) - {"function"}
"""The options of other tools. As a keyword, such a name may be meant as an option or as a variable."""


def python_tool(
    values: Mapping[str, object] | None = None,
    /,
    *,
    approve: Approve = True,
    timeout: float | None = 60.0,
    env: Sequence[str] = (),
    **variables: object,
) -> Tool[..., object]:
    """Return a tool named ``python``, which executes the model's code on the run's variables and files.

    Each run has its own kernel, in which the calls behave as the cells of a notebook. It starts with a copy of the
    variables, so your own objects never change. Read the outcome from `Run.state`.

    A call that times out, crashes or is stopped changes nothing. The kernel then restarts, as it does in a fork or on
    another worker: the variables and files are restored, and the model is told that anything else is lost.

    **This is no sandbox.** The code runs in a child process with your permissions. What it does outside its variables
    and its working directory is not rolled back, and may be repeated after a crash, in a try or in a fork.

    Args:
        values: Files from `agentbook.files`, and variables that are named like an option, such as ``{"name": "Ada"}``.
        approve: As for `tool`. By default, each piece of code waits for an approval.
        timeout: The seconds after which the code is stopped, not counting the time to load its variables.
        env: The names of environment variables that the code needs. It gets only these, and basic ones such as
            ``PATH``. The code can print their values, so name a credential in `Settings.secrets` too.
        variables: The variables with which each new run starts.

    Raises:
        ConfigError: An option or the name of a variable is invalid.
        MissingExtra: IPython or cloudpickle is not installed.

    Example:
        >>> from agentbook import Agent, ScriptedModel, ToolCall, python_tool
        >>> model = ScriptedModel([ToolCall("python", {"code": "total = sum(prices)"}), "Done."])
        >>> analyst = Agent("analyst", model=model, tools=[python_tool(prices=[3, 4], approve=False)])
        >>> run = book.start(analyst, "Add up the prices.")
        >>> run.wait(), run.state["total"]
        ('Done.', 7)
    """
    if find_spec("cloudpickle") is None or find_spec("IPython") is None:
        raise MissingExtra("python_tool", "notebook")
    _check_mapping(values)
    for name in sorted(variables.keys() & _RESERVED):
        raise ConfigError(
            f"python_tool has no option {name}=. For a variable of that name, write python_tool({{{name!r}: …}})."
        )
    initial = {**(values or {}), **variables}
    for name in initial:
        _check_name(name)
    note_variables(initial)
    policy = CallPolicy(replay="safe", read_only=True, state=True, approve=approve, timeout=timeout)
    return PythonTool(initial, policy, _checked_env(env))


def _checked_env(env: object) -> tuple[str, ...]:
    advice = "For a variable named env, write python_tool({'env': …})."
    try:
        names = listed_names("env", env)
    except ConfigError as error:
        raise ConfigError(f"{error} {advice}") from None
    if not all(name and "=" not in name for name in names):
        raise ConfigError(f"Invalid env=: expected only the names of environment variables. {advice}")
    return names


def _check_mapping(values: object) -> None:
    if values is not None and not isinstance(values, Mapping):
        raise ConfigError(
            f"python_tool: give the {type(values).__name__} a name, as in python_tool(df=df). For a file or a folder, "
            "write python_tool(agentbook.files(path))."
        )


def _check_name(name: object) -> None:
    if isinstance(name, str) and name.startswith(folders.FILE):
        return
    if not isinstance(name, str) or not name.isidentifier() or keyword.iskeyword(name) or name.startswith("__"):
        raise ConfigError(
            f"python_tool: invalid name {name!r:.80}. Expected a Python variable such as 'df', or a file such as "
            "'./data.csv'."
        )


class PythonTool(Tool[..., object]):
    """The tool that `python_tool` returns.

    Its function applies the timeout itself, once the variables are loaded. So `policy` has none, or each route would
    apply it too, from the start of the call.
    """

    runs_code = True

    def __init__(self, variables: Mapping[str, object], policy: CallPolicy, env: Sequence[str]) -> None:
        self._variables = variables
        self._env = env
        outlines = {name: outline(value) for name, value in variables.items()}
        description = _described({name: (value["kind"], value.get("columns", "")) for name, value in outlines.items()})
        super().__init__(_function(policy.timeout, env), description=description, **policy.as_tool_options())

    def _set_policy(self, policy: CallPolicy) -> None:
        policy.checked(TOOL, f"Tool {self.name}")
        if not policy.state:
            raise ConfigError(f"Tool {self.name} works on the run's variables and files, so it needs state=True.")
        super()._set_policy(policy._replace(timeout=None))
        self._options = policy
        self.function = _function(policy.timeout, self._env)

    def __getattr__(self, option: str) -> Any:
        if option == "timeout":
            return self._options.timeout
        return super().__getattr__(option)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in OPTIONS:
            self._set_policy(self._options._replace(**{name: value}))
        else:
            super().__setattr__(name, value)

    def with_options(self, **options: Any) -> Tool[..., object]:
        return super().with_options(**{"timeout": self._options.timeout, **options})

    def _copy(self, policy: CallPolicy) -> PythonTool:
        return PythonTool(self._variables, policy, self._env)

    def __reduce__(self) -> tuple[object, ...]:
        return PythonTool, (self._variables, self._options, self._env)

    @property
    def initial_values(self) -> Mapping[str, object]:
        return self._variables

    @property
    def pickler(self) -> Pickler:
        from agentbook.agents.python_tool import pickling

        return pickling.Pickler

    def description_for(self, initial: Mapping[str, StoredValue]) -> str:
        values = folders.without_internal(initial)
        return _described({name: (stored.kind, stored.columns) for name, stored in values.items()})

    def warm_up(self, writer: Writer) -> None:
        connection = writer.connection
        if type(connection) is not Connection:
            return  # a check or a dry run has a scratch book, and executes no code of the model's
        from agentbook.agents.python_tool.kernel_pool import KernelPool

        connection.loop.call_soon_threadsafe(
            lambda: KernelPool.of(connection).warm_up(writer.place.run, writer.redactor)
        )

    @property
    def is_plain_function(self) -> bool:
        return True

    @property
    def made_of(self) -> dict[str, object]:
        """Leaves out the variables, which belong to a run. A worker may define the same agent with other values."""
        code = [self.policy.approve, self.policy.reconcile, self.policy.compensate, self.policy.once]
        return {"name": [self.name, self.policy.replay, *sorted(self._env)], "description": _DESCRIPTION, "code": code}


def _function(seconds: float | None, env: Sequence[str]) -> Callable[[str], Awaitable[str]]:
    async def python(code: str) -> str:
        from agentbook.agents.python_tool.execution import execute

        return await execute(code, seconds, env)

    return python


def _described(outlines: Mapping[str, tuple[str, str]]) -> str:
    """Return the description, given each name's kind and columns. It has no sizes: corrected data keeps the request."""
    names = sorted(outlines)
    variables: list[str] = []
    room = _LISTING_CHARACTERS
    for name in names:
        if name.startswith(folders.FILE):
            continue
        kind, columns = outlines[name]
        if 0 < len(columns) <= room:
            kind += f" with the columns {columns}"
            room -= len(columns)
        variables.append(f"{name}: {kind}")
    files = [name.removeprefix(folders.FILE) for name in names if name.startswith(folders.FILE)]
    sections = [_DESCRIPTION, *_section("variables", variables), *_section("files", files)]
    return "\n".join(sections)


def _section(title: str, entries: list[str]) -> list[str]:
    if not entries:
        return []
    lines = [f"The {title} at the start:", *(f"- {entry}" for entry in entries[:_MOST_LISTED])]
    if len(entries) > _MOST_LISTED:
        lines.append("- and others")
    return lines
