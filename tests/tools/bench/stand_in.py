"""The agents' scripted model behind OpenAI's Responses API, in a process of its own."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from support.providers.script import Answer, Call
from support.providers.server import ModelServer
from tools.bench import work


@contextmanager
def serving() -> Iterator[dict[str, str]]:
    """Start the process, and yield the environment variables that lead a client to it."""
    command = [sys.executable, "-m", "tools.bench.stand_in"]
    tests = Path(__file__).parents[2]
    with subprocess.Popen(command, cwd=tests, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield json.loads(process.stdout.readline())


class StandIn(ModelServer):
    def __init__(self) -> None:
        super().__init__(self._next_answer)
        # Otherwise, each reply would wait 40 ms for the client to acknowledge its headers.
        self._http.RequestHandlerClass.disable_nagle_algorithm = True

    def _next_answer(self, path: str, body: dict) -> Answer:
        self.asked.clear()  # a growing log would slow down the garbage collector
        prompt, *history = body["input"]
        turns = int(prompt["content"].split()[-1])
        page = len(history) // 2
        if page < turns - 1:
            return Answer(calls=(Call("read", {"page": page}),), tokens=1)
        return Answer(work.ANSWER, tokens=1)


if __name__ == "__main__":
    print(json.dumps(StandIn().environment), flush=True)
    sys.stdin.read()  # until the parent closes the pipe, or dies
