"""A published example of each library, changed by two lines, killed and resumed: ``make soak NAME=examples``.

The examples come from the libraries' source distributions in the folder ``PUBLISHED``, and from their docstrings. Each
runs as published against a local stand-in for the provider. Its changed copy is then killed after the first reply, and
must send the same requests, each once. With ``--real-model URL``, LangChain's example runs against that server instead.
"""

from __future__ import annotations

import argparse
import inspect
import os
import re
import sys
import tempfile
import textwrap
from contextlib import closing
from pathlib import Path

from langchain.agents import create_agent
from langgraph.prebuilt import create_react_agent
from support.agents.program import program
from support.library_loops import SLOW_IMPORTS
from support.processes import environment
from support.providers.script import Answer, Call
from support.providers.server import ModelServer

import agentbook
from agentbook.base import system
from agentbook.crashlab import fork_server
from agentbook.jetstream.server import embedded


def published(pattern: str) -> str:
    return max(Path(os.environ["PUBLISHED"]).glob(pattern)).read_text("utf-8")


def documented(function: object) -> str:
    blocks = re.findall(r"```python\n(.*?)```", inspect.getdoc(function), re.DOTALL)
    return textwrap.dedent(next(block for block in blocks if "check_weather" in block))


WEATHER = Call("check_weather", {"location": "sf"})
EXAMPLES = {
    # name: the code, the first line of the block, and the call that the model makes
    "openai": (published("openai-*/examples/demo.py"), "client = OpenAI()", None),
    "anthropic": (
        published("anthropic-*/examples/tools_runner.py"),
        "main()",
        Call("get_weather", {"location": "SF", "units": "c"}),
    ),
    "langchain": (documented(create_agent), "for chunk in", WEATHER),
    "langgraph": (documented(create_react_agent), "for chunk in", WEATHER),
    "agents-sdk": (
        published("openai_agents-*/examples/basic/tools.py"),
        "if __name__",
        Call("get_weather", {"city": "Tokyo"}),
    ),
}


def changed(code: str, first_line: str, run_id: str) -> str:
    before, _, rest = re.sub(r"(?m)^( *tools=)(\[\w+\])", r"\1journaled_tools(\2)", code).rpartition(f"\n{first_line}")
    block = f"with journaled({run_id!r}):\n{textwrap.indent(first_line + rest, '    ')}"
    return f"from agentbook import journaled, journaled_tools\n{before}\n{block}"


def execute(code: str, folder: Path, variables: dict[str, str], fault: str = "") -> None:
    arming = f"import agentbook.crashlab; (armed := agentbook.crashlab.crash({fault!r})).__enter__()\n" if fault else ""
    (file := folder / "example.py").write_text(arming + code, "utf-8")
    with program(file, environment=variables, output=folder / "printed") as child:
        assert child.wait(600) == (system.KILLED if fault else 0)


def against_stand_in(book: agentbook.Book, server: ModelServer, folder: Path, name: str) -> None:
    code, first_line, call = EXAMPLES[name]
    variables = {**environment(book.settings), **server.environment, "OPENAI_AGENTS_DISABLE_TRACING": "1"}
    script = [*([Answer(calls=(call,))] if call else []), Answer("It is sunny.")]
    server.say(*script)
    execute(code, folder, variables)
    expected = [each.body for each in server.asked]
    for fault in ("after_model", "after_result", "inside_tool") if call else ("after_model",):
        server.say(*script)
        for armed in (fault, "", ""):
            execute(changed(code, first_line, run_id := f"{name}-{fault}"), folder, variables, armed)
        sent = [each.body for each in server.asked]
        assert len(sent) == len(expected), (name, fault, sent)
        assert "Outcome unknown" in str(sent[-1]) if fault == "inside_tool" else sent == expected, (name, fault, sent)
        assert (book.get(run_id).wait(30), bool(book.get(run_id).check())) == ("It is sunny.", True)
        print(f"{name}, killed {fault}: {len(sent)} requests, as without a kill")


def against_real_model(book: agentbook.Book, url: str, folder: Path) -> None:
    code, first_line, _ = EXAMPLES["langchain"]
    variables = {**environment(book.settings), "ANTHROPIC_BASE_URL": url, "ANTHROPIC_API_KEY": "none"}
    for fault in ("after_result", "", ""):
        execute(changed(code, first_line, "real"), folder, variables, fault)
        print(f"{fault or 'resumed'}: {[call.kind for call in book.get('real').calls()]}")
    assert book.get("real").check()
    print(book.get("real").wait(30), book.get("real").timeline, sep="\n")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=list(EXAMPLES))
    parser.add_argument("--real-model", metavar="URL")
    given = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    fork_server.preload(*SLOW_IMPORTS)
    with tempfile.TemporaryDirectory() as made, closing(ModelServer()) as provider:
        settings = agentbook.Settings(dir=Path(made) / "store", ack_wait=1)
        try:
            with agentbook.open(settings=settings) as reader:
                if given.real_model:
                    against_real_model(reader, given.real_model, Path(made))
                for example in () if given.real_model else given.names:
                    against_stand_in(reader, provider, Path(made), example)
        finally:
            embedded.down(settings, force=True)
