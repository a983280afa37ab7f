"""The ``generated`` directive, which writes the reference pages from the code.

``.. generated:: cli`` inserts the reStructuredText that the function `cli` yields.
"""

from __future__ import annotations

import inspect
import re
import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, get_args, get_type_hints

import typer
from docutils import nodes
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective
from sphinx.util.typing import stringify_annotation

import agentbook
from agentbook import crashlab, gateway, hooks
from agentbook.book import Input, LoadedRun, RunInfo, RunResult
from agentbook.book.blocks.run_blocks import BlockContext
from agentbook.book.proofs.verification import Proof
from agentbook.book.reading.recorded_state import RecordedState
from agentbook.cli.app import app as command_line
from agentbook.crashlab import pytest_plugin
from agentbook.crashlab.tutorial import fence
from agentbook.durable.calls.call_state import CallState
from agentbook.durable.calls.named.saga import Saga
from agentbook.durable.calls.tool_call_types import ToolOutcome
from agentbook.durable.journal.records import CallReport, Envelope, Record
from agentbook.durable.runs.pending_items import EarlierVersion, PermittedAnswer, Waiting
from agentbook.history.model_requests import Request
from agentbook.history.reply_formats import ProviderCall, Source
from agentbook.notebook.magics import MAGICS
from agentbook.views.events import StreamEvent

SECTIONS = {
    "Books and runs": ("book", "history", "proofs"),
    "Agents, tools and workflows": ("authoring", "mcp"),
    "Inside a run": ("durable", "worker"),
    "Models": ("models", "recordings"),
    "Agents of other libraries": ("adapters",),
    "Policies and clocks": ("runs", "clock"),
}
"""The sections of the API page, with the packages whose public names they list. The rest is listed under "Other"."""

RETURNED = (
    CallState,
    BlockContext,
    Input,
    LoadedRun,
    Proof,
    RecordedState,
    Request,
    ProviderCall,
    Source,
    RunInfo,
    RunResult,
    Saga,
    StreamEvent,
    ToolOutcome,
    Waiting,
    PermittedAnswer,
    EarlierVersion,
)
"""Classes that public methods return, and that users never import."""

PUBLIC_MEMBERS = {
    "Agent": "",
    "Budget": "",
    "CallState": "checkout",
    "Durable": "key",
    "FunctionAgent": "",
    "MemoryWaker": "",
    "PydanticAgent": "",
    "RecordedState": "save unpickle",
    "Tool": "",
}
"""Classes whose other members are only for the worker. Any class not listed here shows all documented members."""

NOT_CONSTRUCTED = {"Book", "Call", "Journal", "Run", "TaskContext", "WorkflowContext"}


def heading(title: str, underline: str = "-") -> str:
    return f"{title}\n{underline * len(title)}"


def literal(text: str) -> str:
    return f".. code-block:: text\n\n{textwrap.indent(text, '   ')}"


def plain(text: str) -> str:
    """Convert help text or Markdown with inline code to reStructuredText on one line."""
    parts = re.split(r"`+", " ".join(text.split()))
    return "".join(
        f"\\ ``{part.strip()}``\\ " if number % 2 else re.sub(r"([*|_\\])", r"\\\1", part)
        for number, part in enumerate(parts)
    ).removesuffix("\\ ")


def table(header: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    lines = ["   * - " + "\n     - ".join(row) for row in (header, *rows)]
    return "\n".join([".. list-table::", "   :header-rows: 1", "", *lines]) if len(lines) > 1 else ""


def attributes(documented: type) -> tuple[str, dict[str, str]]:
    """Split a docstring into its description and the entries of its ``Attributes`` section."""
    description, _, section = inspect.cleandoc(documented.__doc__ or "").partition("\nAttributes:\n")
    entries = re.findall(r"^    (\w+): (.*(?:\n {8}.*)*)", section, re.MULTILINE)
    return description, {name: " ".join(text.split()) for name, text in entries}


def autodoc(module: str, name: str, value: object) -> str:
    if not isinstance(value, type):
        if inspect.isroutine(value):
            return f".. autofunction:: {module}.{name}"
        return f".. py:data:: {name}\n   :module: {module}\n\n{textwrap.indent(inspect.getdoc(value) or '', '   ')}"
    if issubclass(value, BaseException):
        return f".. autoexception:: {module}.{name}()\n   :show-inheritance:"
    directive = f".. autoclass:: {module}.{name}{'()' if name in NOT_CONSTRUCTED or value in RETURNED else ''}"
    members = PUBLIC_MEMBERS.get(name)
    if members is not None:
        return f"{directive}\n   :members: {', '.join(members.split())}" if members else directive
    hidden = ["model_config", "model_post_init"]
    options = (":members:", ":inherited-members: BaseModel", f":exclude-members: {', '.join(hidden)}")
    return "\n   ".join([directive, *options])


def public_names() -> dict[str, Any]:
    return {name: getattr(agentbook, name) for name in sorted(dir(agentbook), key=str.lower)}


def is_exception(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, BaseException)


def api() -> Iterator[str]:
    sections: dict[str, list[str]] = {title: [] for title in (*SECTIONS, "Other")}
    for name, value in public_names().items():
        if not is_exception(value) and value is not agentbook.Settings:
            package = value.__module__.split(".")[1]
            title = next((title for title, packages in SECTIONS.items() if package in packages), "Other")
            sections[title].append(autodoc("agentbook", name, value))
    sections["Returned objects"] = [autodoc(value.__module__, value.__name__, value) for value in RETURNED]
    sections["agentbook.gateway"] = [".. autofunction:: agentbook.gateway.app"]
    sections["agentbook.hooks"] = [autodoc(hooks.__name__, name, getattr(hooks, name)) for name in hooks.__all__]
    for title, entries in sections.items():
        if entries:
            yield from (heading(title), *entries)


def testing() -> Iterator[str]:
    yield heading("agentbook.testing")
    yield ".. autofunction:: agentbook.testing.assert_replays"
    yield heading("pytest fixtures")
    fixtures = {name: value for name, value in vars(pytest_plugin).items() if "Fixture" in type(value).__name__}
    yield table(("Fixture", "Description"), ((f"``{name}``", plain(value.__doc__)) for name, value in fixtures.items()))
    yield heading("agentbook.crashlab")
    for name in crashlab.__all__:
        yield autodoc("agentbook.crashlab", name, getattr(crashlab, name))
    yield heading("agentbook.crashlab.tutorial")
    yield ".. autofunction:: agentbook.crashlab.tutorial.quiz"
    for name in ("check", "grade", "Grade", "Rejected"):
        yield autodoc("agentbook.crashlab.tutorial.fence", name, getattr(fence, name))
    yield heading("Failpoints")
    failpoints = crashlab.failpoints().items()
    yield table(("Failpoint", "State at that point"), ((f"``{name}``", plain(text)) for name, text in failpoints))


def errors() -> Iterator[str]:
    exceptions = {value: name for name, value in public_names().items() if is_exception(value)}

    def tree(parent: type | None, indent: str) -> Iterator[str]:
        for value, name in exceptions.items():
            if next((base for base in value.__mro__[1:] if base in exceptions), None) is parent:
                yield f"{indent}- :exc:`~agentbook.{name}`"
                yield from tree(value, indent + "  ")

    yield from (heading("Hierarchy"), *tree(None, ""), heading("Classes"))
    for value, name in exceptions.items():
        yield autodoc("agentbook", name, value)


def settings() -> Iterator[str]:
    yield ".. py:class:: Settings\n   :module: agentbook"
    descriptions = attributes(agentbook.Settings)[1]
    types = get_type_hints(agentbook.Settings)
    for name, value in agentbook.Settings():
        default = str(value) if isinstance(value, Path) else value
        kind = stringify_annotation(types[name], "smart")
        yield f"   .. py:attribute:: {name}\n      :type: {kind}\n      :value: {default!r}"
        yield f"      ``AGENTBOOK_{name.upper()}``: {descriptions[name]}"


def magics() -> Iterator[str]:
    methods = {
        prefix + name: getattr(owner, name)
        for owner in MAGICS
        for kind, prefix in (("cell", "%%"), ("line", "%"))
        for name in owner.magics[kind]
    }
    for name, method in sorted(methods.items()):
        if name.startswith("%%") and name[1:] in methods:
            continue  # the line magic's help covers both forms
        yield heading(name)
        for paragraph in (inspect.getdoc(method) or "").split("\n\n"):
            # An option list has two columns, separated by at least two spaces. Indented lines continue a row.
            rows = re.findall(r"^(\S.*?)  +(\S.*(?:\n +.*)*)", textwrap.dedent(paragraph), re.MULTILINE)
            yield table(("Argument", "Description"), ((f"``{key}``", plain(text)) for key, text in rows)) or paragraph


def cli() -> Iterator[str]:
    def describe(parameter: Any) -> tuple[str, str]:
        is_option = parameter.param_type_name == "option"
        name = ", ".join([*parameter.opts, *parameter.secondary_opts]) if is_option else parameter.name.upper()
        has_default = isinstance(parameter.default, str | int | float) and parameter.default not in ("", False)
        default = f" Default: ``{parameter.default}``." if has_default else ""
        return f"``{name}``", plain(parameter.help or "") + default

    def walk(path: str, group: Any) -> Iterator[str]:
        for name, command in sorted(group.commands.items()):
            if hasattr(command, "commands"):
                yield from walk(f"{path} {name}", command)
                continue
            yield heading(f"{path} {name}")
            yield literal(" ".join([path, name, *command.collect_usage_pieces(typer.Context(command))]))
            yield from map(plain, inspect.cleandoc(command.help or "").split("\n\n"))
            yield table(("Parameter", "Description"), (describe(each) for each in command.params if not each.hidden))

    yield from walk("agentbook", typer.main.get_command(command_line))


def records() -> Iterator[str]:
    def describe(title: str, model: Any, inherited: Iterable[str]) -> Iterator[str]:
        description, descriptions = attributes(model)
        if issubclass(model, CallReport):
            descriptions |= attributes(CallReport)[1]
        rows = [
            (f"``{field.alias or name}``", f"``{type_name(field.annotation)}``", descriptions.get(name, ""))
            for name, field in model.model_fields.items()
            if name not in inherited and not field.exclude
        ]
        header = ("Field", "Type", "Description")[: 3 if descriptions else 2]
        yield from (heading(title), description, table(header, (row[: len(header)] for row in rows)))

    def type_name(annotation: object) -> str:
        return re.sub(r"(?:\w+\.)+(?=[A-Z])", "", inspect.formatannotation(annotation))

    yield from describe("Common fields", Envelope, ())
    for model in get_args(Record):
        yield from describe(model.model_fields["kind"].default, model, Envelope.model_fields)


def http() -> Iterator[str]:
    specification = gateway.app(None).openapi()  # the schema does not depend on a book

    def fields(schema: dict[str, Any]) -> Iterator[tuple[str, str, str]]:
        if "$ref" in schema:
            schema = specification["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
        for name, field in schema.get("properties", {}).items():
            place = "body, required" if name in schema.get("required", ()) else "body"
            yield f"``{name}``", place, plain(field.get("description", ""))

    operations = [
        (f"{method.upper()} {path}", operation)
        for path, methods in specification["paths"].items()
        for method, operation in methods.items()
    ]

    def responses(operation: dict[str, Any]) -> set[tuple[str, str]]:
        return {(code, response["description"]) for code, response in operation["responses"].items()}

    counts = Counter(response for _, operation in operations for response in responses(operation))
    common = {response for response, count in counts.items() if count > len(operations) / 2}

    def statuses(rows: Iterable[tuple[str, str]]) -> str:
        return table(("Status", "Meaning"), ((code, plain(text)) for code, text in sorted(rows)))

    yield from (heading("Common responses"), statuses(common))
    tags = {tag["name"]: tag["description"] for tag in specification["tags"]}
    for tag in dict.fromkeys([*tags, *(operation.get("tags", ["other"])[0] for _, operation in operations)]):
        yield from (heading(tag[:1].upper() + tag[1:]), plain(tags.get(tag, "")))
        for title, operation in operations:
            if operation.get("tags", ["other"])[0] != tag:
                continue
            yield heading(title, "~")
            yield from map(plain, operation.get("description", operation["summary"]).split("\n\n"))
            body = operation.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema", {})
            parameters = [
                (f"``{each['name']}``", each["in"], plain(each.get("description", "")))
                for each in operation.get("parameters", ())
                if each["in"] != "path"
            ]
            yield table(("Parameter", "In", "Description"), [*parameters, *fields(body)])
            yield statuses(responses(operation) - common)


PAGES = {page.__name__: page for page in (api, cli, errors, http, magics, records, settings, testing)}


class Generated(SphinxDirective):
    required_arguments = 1

    def run(self) -> list[nodes.Node]:
        self.env.note_reread()  # any change in the package may change the page
        return self.parse_text_to_nodes("\n\n".join(PAGES[self.arguments[0]]()), allow_section_headings=True)


def setup(app: Sphinx) -> dict[str, bool]:
    app.add_directive("generated", Generated)
    return {"parallel_read_safe": True}
