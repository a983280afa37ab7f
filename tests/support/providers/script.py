"""What the server says: answers, and the ways in which a request goes wrong."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Call:
    """A model asks for a tool. An empty `id` is generated; with None, Gemini sends the call without one."""

    name: str
    input: dict
    id: str | None = ""


@dataclass(frozen=True)
class Search:
    """The provider searches the web. `pages` has the title of each address, and the answer's text cites the first."""

    query: str
    pages: dict[str, str]

    @property
    def cited(self) -> dict[str, str]:
        url, title = next(iter(self.pages.items()))
        return {"url": url, "title": title}


@dataclass(frozen=True)
class Code:
    """The provider executes Python code."""

    code: str
    printed: str


@dataclass(frozen=True)
class Answer:
    """What a model says once a conversation has come so far.

    Attributes:
        thinking: what it thinks before; its signature must come back with the next request.
        search: with `code`, what the provider does before the text. Chat completions and Ollama have neither.
        finish: why it ends, as chat completions say it.
        raw_input: stands for the arguments of its first call, as no JSON that a server should send.
        pace: seconds between two pieces.
        tokens: the input tokens that it reports, with no output tokens; by default the words of request and answer.
        usage: further fields of its `usage` object, in the format of the request.
    """

    text: str = ""
    calls: tuple[Call, ...] = ()
    thinking: str = ""
    finish: str = ""
    raw_input: str = ""
    pace: float = 0.0
    tokens: int = 0
    search: Search | None = None
    code: Code | None = None
    usage: dict = field(default_factory=dict, hash=False)

    @property
    def why(self) -> str:
        return self.finish or ("tool_calls" if self.calls else "stop")


@dataclass(frozen=True)
class Refusal:
    """A request that gets an error. Its message may hold ``{key}``, which a careless server repeats."""

    status: int
    message: str = "try again later"
    retry_after: float | None = None


@dataclass(frozen=True)
class Cut:
    """An answer that ends after so many events: with its connection, or as if it were whole."""

    answer: Answer
    after: int
    politely: bool = False


@dataclass(frozen=True)
class Held:
    """An answer that pauses after so many events until the test releases it, or the client disconnects.

    If `after` is a string, it pauses before each event that contains it.
    """

    answer: Answer
    after: int | str
    reached: threading.Event = field(default_factory=threading.Event)
    released: threading.Event = field(default_factory=threading.Event)


Item = Answer | Refusal | Cut | Held
