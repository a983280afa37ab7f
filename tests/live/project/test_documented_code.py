"""The code in the documentation runs, and the names that it mentions exist (CONTRIBUTING.md, Documentation)."""

from __future__ import annotations

import ast
import asyncio
import builtins
import inspect
import linecache
import os
import re
import subprocess
import sys
import textwrap
import typing
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from types import ModuleType

import pytest
import typer
from support.documented_code import BLOCK, ROOT, blocks, text
from support.kernels import Kernel
from support.processes import environment, naming, wait_until
from support.providers.script import Answer, Call

import agentbook
from agentbook import crashlab
from agentbook.book.blocks.run_blocks import BlockContext
from agentbook.cli.app import app as command_line
from agentbook.jetstream.server import embedded
from agentbook.notebook.magics import MAGICS

DOCUMENTS = [path.relative_to(ROOT) for path in (ROOT / "docs").rglob("*.md")]
PAGES = ["README.md", *sorted(path.as_posix() for path in DOCUMENTS if "node_modules" not in path.parts)]
USER_PAGES = [page for page in PAGES if not page.startswith(("docs/contributing/", "docs/internals/"))]
PYDANTIC_AI = "docs/how-to/pydantic-ai.md"
"""Its `ipython` blocks need the harness, so `tests/soak/libraries/test_harness.py` runs them."""
LIBRARY_CONVERSATIONS = "docs/how-to/library-conversations.md"
"""`tests/soak/libraries/test_conversations.py` runs each of its sections, in the environment of that library."""
ANY_LIBRARY = "docs/how-to/any-library.md"
"""It skips the blocks that need another library. `make soak NAME=libraries` installs those, and runs every block."""
CONVERSATION = (Answer(calls=(Call("refund", {"order": 42}),)), Answer("Order 42 is refunded."), Answer("On Monday."))


def expected_prints(code: str) -> list[str]:
    return re.findall(r"^ *#> (.*)", code, re.MULTILINE)


def has_untested_cells(page: str) -> bool:
    """The site's build runs the cells of a page that shows an output, but does not check what they print."""
    cells = blocks(page, "ipython")
    runs_in_the_site_build = "<!-- show" in text(page)
    return any(expected_prints(cell.code) or not runs_in_the_site_build for cell in cells)


def execute(page: str, module: ModuleType, capsys: pytest.CaptureFixture[str]) -> None:
    """Execute the Python blocks of a page in `module`, and compare what each prints with its ``#>`` lines."""
    for number, block in enumerate(blocks(page, "python"), 1):
        name = f"<{page}, block {number}>"
        linecache.cache[name] = (len(block.code), None, block.code.splitlines(keepends=True), name)
        code = compile(block.code, name, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
        if block.directive == "file":
            Path(block.argument).write_text(block.code, "utf-8")
        elif not block.directive:
            if inspect.iscoroutine(pending := eval(code, vars(module))):
                asyncio.run(pending)
            assert capsys.readouterr().out.splitlines() == expected_prints(block.code), name


@pytest.fixture
def main(new_book, settings, provider, tmp_path, monkeypatch):
    """An empty ``__main__`` in an empty folder, in which `agentbook.open` uses the test's server and namespace."""
    for name, value in environment(settings).items():
        if name.startswith("AGENTBOOK_"):
            monkeypatch.setenv(name, value)
    module = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", module)
    monkeypatch.chdir(tmp_path)
    provider.say(*CONVERSATION)
    open_book = agentbook.open
    with ExitStack() as books:
        monkeypatch.setattr(agentbook, "open", lambda **options: books.enter_context(open_book(**options)))
        yield module
    # A page that passes its own `Settings` ignores the variables, and starts a server in its folder.
    embedded.down(agentbook.Settings(dir=tmp_path / ".agentbook"), force=True)
    wait_until(lambda: naming(tmp_path / ".agentbook") == [])


@pytest.mark.rule("documented-code-runs")
@pytest.mark.parametrize(
    "page", [page for page in PAGES if blocks(page, "python") and page not in (PYDANTIC_AI, LIBRARY_CONVERSATIONS)]
)
def test_the_python_of_a_page_prints_what_the_page_says(page, main, new_book, capsys):
    execute(page, main, capsys)
    for name, function in vars(main).items():
        if name.startswith("test_"):
            function(new_book())


@pytest.mark.skipif(not os.environ.get("AGENTBOOK_LIBRARIES"), reason="runs in `make soak NAME=libraries`")
def test_the_page_of_other_libraries_prints_what_it_says_and_a_replay_sends_nothing(settings, provider, tmp_path):
    code = "\n".join(block.code for block in blocks(ANY_LIBRARY, "python"))
    variables = {name: value for name, value in environment(settings).items() if name not in provider.environment}
    variables |= provider.real_hosts
    for is_replay in (False, True):
        provider.say(*CONVERSATION)
        printed = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, env=variables, text=True)
        assert (printed.splitlines(), not provider.asked) == (expected_prints(code), is_replay)


@pytest.mark.skipif(not os.environ.get("AGENTBOOK_LIBRARIES"), reason="runs in `make soak NAME=libraries`")
@pytest.mark.parametrize(("page", "function"), [(ANY_LIBRARY, "ask_sdk"), (LIBRARY_CONVERSATIONS, "ask")])
def test_the_example_of_the_agents_sdk_works_between_plain_calls(page, function, settings, provider, tmp_path):
    """A plain call leaves an open connection of the kernel's event loop in the SDK's global client."""
    setup, *examples = (block.code for block in blocks(page, "python"))
    [example] = [code.partition("print(")[0] for code in examples if "from agents import" in code]
    plain = "print((await Runner.run(agent, 'Hello.')).final_output)"
    started = f"print(book.start(agentbook.FunctionAgent({function}), 'Hello.', cell='hello').wait())"
    provider.say(Answer("Welcome."))
    variables = {"AGENTBOOK_DIR": str(settings.dir), "AGENTBOOK_NAMESPACE": settings.namespace, **provider.environment}
    kernel = Kernel(tmp_path, **variables).start()
    try:
        assert kernel.execute(f"%load_ext agentbook\nbook = %agentbook up\n{setup}{example}").errors == []
        for code in (plain, started, plain):
            cell = kernel.execute(code)
            assert (cell.errors, "Welcome." in cell.text) == ([], True)
    finally:
        kernel.stop()
    assert len(provider.asked) == 3


def test_the_pydantic_ai_agent_answers_in_a_script_a_book_and_a_web_service(settings, provider, tmp_path):
    """The page runs in its own process, because its agent and its implicit book stay open until the process exits."""
    module, *examples = blocks(PYDANTIC_AI, "python")
    (tmp_path / module.argument).write_text(module.code, "utf-8")
    client = "from starlette.testclient import TestClient\nprint(TestClient(app).post('/refunds/42').json())"
    command = [sys.executable, "-c", "\n".join([*(example.code for example in examples), client])]
    provider.say(*CONVERSATION)
    printed = subprocess.check_output(command, cwd=tmp_path, env=environment(settings), text=True)
    assert printed == "Order 42 is refunded.\n" * 3
    assert provider.replies() == [0, 1] * 4


def test_the_documented_agent_loop_resumes_after_a_kill_and_reads_a_follow_up(book, tmp_path):
    def note(what):
        with (tmp_path / "done").open("a") as done:
            print(what, file=done)

    async def call_model(history):
        note("model")
        if tool := {1: "search", 3: "refund"}.get(len(history)):
            return {"tool": tool, "input": {}}
        return {"answer": " ".join(each.get("user") or each["result"] for each in history[4:] if "answer" not in each)}

    names = {"__name__": "__main__"}
    [loop] = blocks("docs/how-to/workflows.md", "python", section="Write your own agent loop")
    exec(loop.code.partition("print(book.start(")[0], names)
    names.update(call_model=call_model, run_tool=lambda call: note(call.name))
    assistant = names["assistant"]
    with crashlab.holder(assistant, start="r", input="Hi.", fault="inside_tool:refund") as process:
        assert process.wait() == -9
    book.get("r").follow_up("Thanks.")
    book.register(assistant)
    assert book.attach("r").wait() == "It may or may not have happened. Thanks."
    assert (tmp_path / "done").read_text().split() == ["model", "search", "model", "refund", "model", "model"]


@pytest.mark.parametrize("page", [page for page in PAGES if has_untested_cells(page) and page != PYDANTIC_AI])
def test_the_cells_of_a_page_run_in_a_kernel(page, settings, tmp_path):
    kernel = Kernel(tmp_path, AGENTBOOK_DIR=str(settings.dir), AGENTBOOK_NAMESPACE=settings.namespace).start()
    try:
        for block in blocks(page, "ipython"):
            cell = kernel.execute(block.code)
            assert cell.errors == []
            assert "UsageError" not in cell.text
            if expected := expected_prints(block.code):
                assert cell.text.splitlines() == expected
    finally:
        kernel.stop()


def mentions(pattern: str, *languages: str) -> list[tuple[str, typing.Any]]:
    """Find `pattern` at the start of inline code, and of lines in blocks of these languages."""
    found = []
    for page in USER_PAGES:
        code = re.findall(r"`([^`\n]+)`", BLOCK.sub("", text(page)))
        for language in languages:
            code += [line for block in blocks(page, language) for line in textwrap.dedent(block.code).splitlines()]
        found += [(page, match.groups()) for line in code if (match := re.match(pattern, line))]
    assert found
    return found


def command_options(group: typing.Any) -> dict[str, set[str]]:
    """Return the options of every command in a group, by the words that name the command."""
    found = {}
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            found |= {f"{name} {member}": options for member, options in command_options(command).items()}
        else:
            found[name] = {option for each in command.params for option in (*each.opts, *each.secondary_opts)}
    return found


def is_command(arguments: str, commands: dict[str, set[str]]) -> bool:
    used = set(re.findall(r"(?<!\S)--[\w-]+", arguments))
    return any(re.match(rf"{name}(?![\w-])", arguments) and used <= options for name, options in commands.items())


def test_every_command_and_option_that_a_page_mentions_exists():
    commands = command_options(typer.main.get_command(command_line))
    used = mentions(r"(?:venv/bin/)?agentbook (.+)", "sh")
    assert [(page, arguments) for page, (arguments,) in used if not is_command(arguments, commands)] == []


def strings_in(path: Path) -> Iterator[str]:
    """Yield the strings of a module, and the commands that it builds with ``shell_command`` or ``shlex.join``."""
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        match node:
            case ast.Constant(str(string)):
                yield string
            case ast.JoinedStr(parts):
                yield "".join(str(part.value) if isinstance(part, ast.Constant) else "X" for part in parts)
            case ast.Call(ast.Name("shell_command"), [ast.Constant(command), *_]):
                yield f"`agentbook {command}`"
            case ast.List([ast.Constant("agentbook"), *words]):
                yield f"`agentbook {' '.join(str(word.value) for word in words if isinstance(word, ast.Constant))}`"


def test_every_command_and_option_that_a_message_mentions_exists():
    commands = command_options(typer.main.get_command(command_line))
    words = "|".join({word for name in commands for word in name.split()})
    # Outside backticks, only one of the commands' words tells a command from a sentence about agentbook.
    mention = re.compile(rf"(?:`agentbook (?=[a-z])|(?<![%\w.])agentbook (?=(?:{words})\b))([^`;\n]+?)(?=[`;\n]|\. |$)")
    used = {
        (path.name, arguments)
        for path in (ROOT / "agentbook").rglob("*.py")
        for string in strings_in(path)
        for arguments in mention.findall(string)
    }
    assert ("pending_items.py", "control override") in used
    assert [(name, arguments) for name, arguments in sorted(used) if not is_command(arguments, commands)] == []


def test_every_magic_that_a_page_mentions_exists():
    magics = {name for owner in MAGICS for names in owner.magics.values() for name in names}
    magics |= {"autoreload", "debug", "load_ext", "pip"}
    assert [(page, name) for page, (name,) in mentions(r"%%?(\w+)", "text", "ipython") if name not in magics] == []


def test_every_variable_that_a_page_mentions_is_a_setting():
    known = {"URL", "URL_FILE", "MODELS", "KEY", *map(str.upper, agentbook.Settings.model_fields)}
    known |= {"HOOK", "WEBHOOK_SECRET", "WEBHOOK_URL"}
    assert [(page, name) for page, (name,) in mentions(r"AGENTBOOK_(\w+)") if name not in known] == []


def test_every_method_that_a_page_mentions_exists():
    owners = {
        "agentbook": [agentbook],
        "book": [agentbook.Book],
        "call": [agentbook.ToolCall, agentbook.Call],
        "crashlab": [crashlab],
        "ctx": [agentbook.TaskContext],
        "run": [agentbook.Run, agentbook.WorkflowContext, BlockContext],
    }
    used = mentions(rf"(?:await |with |async with )?({'|'.join(owners)})\.(\w+)(?:\(|$)")
    missing = [
        f"{page}: {variable}.{name}"
        for page, (variable, name) in used
        if not any(name in dir(owner) or f"self.{name}" in inspect.getsource(owner) for owner in owners[variable])
    ]
    assert missing == []


def test_every_class_that_a_page_mentions_is_public():
    elsewhere = {
        "BdbQuit",
        "Command",
        "Counter",
        "DataFrame",
        "Decimal",
        "Enum",
        "Field",
        "Literal",
        "NaT",
        "Path",
        "PurePosixPath",
        "SecretStr",
        "Series",
        "Axes",
        "BinaryContent",
        "Figure",
        "HasMatchingSpan",
        "DeferredToolRequests",
        "ModelRetry",
        "ToolFailed",
        "StreamEvent",
        "TaskGroup",
        "ToolReturn",
        "TypedDict",
        "ZoneInfo",
        "ConcurrencyLimitedModel",
        "Dockerfile",
        "Host",
        "ImportString",
        "TimeoutStopSec",
        "SetToolMetadata",
        "Authorization",
        "Origin",
        "EventSource",
        "BrowserAuth",
        "ClientCredentialsAuth",
        "ApprovalRequired",
        "CallDeferred",
        "UsageLimits",
        "FallbackModel",
        "FunctionModel",
        "FunctionToolset",
        "ToolCallPart",
        "ValidationError",
        "BaseTool",
        "ToolStrategy",
        "ToolNode",
        "Runner",
        "FunctionTool",
        "QueryEngineTool",
        "RetrieverTool",
        "ToolCallingAgent",
        "CodeAgent",
        "Crew",
        "Invoice",
        "CompactOnRequest",
        "Planning",
        "PruneToolResults",
        "RelevanceCompaction",
        "Skills",
        "SubAgents",
        "SummarizingCompaction",
        "ToolOutputLimits",
        "StateBackend",
        "LlmAgent",
        "LoopAgent",
        "AgentTool",
        "InMemoryStore",
        "InMemoryArtifactService",
        "RunContextWrapper",
        "FilesystemMiddleware",
        "InputGuardrailTripwireTriggered",
        "RunInputQueue",
        "TaskStep",
        "Context",
        "DocumentUrl",
        "AudioUrl",
        "VideoUrl",
    }
    known = {*dir(agentbook), *dir(builtins), *elsewhere}
    assert [(page, name) for page, (name,) in mentions(r"([A-Z][a-z]\w+)(?:[(.]|$)") if name not in known] == []


def test_no_two_pages_start_a_run_with_the_same_id():
    """A reader follows several pages in one folder, where a second use of an id is refused."""
    starts = re.compile(r'(?:run_id=|cell=|Durable\(|journaled\(|book\.run\()"([^"]+)"')
    scripts = {page: "".join(block.code for block in blocks(page, "python")) for page in USER_PAGES}
    del scripts["docs/how-to/test.md"]  # its book is temporary
    ids = [run_id for code in scripts.values() for run_id in set(starts.findall(code))]
    assert [run_id for run_id in ids if ids.count(run_id) > 1] == []
