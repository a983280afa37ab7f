"""A planned agent (`planned_agents.py`) whose tools keep a list of notes in the run's state."""

from agentbook import ToolCall, tool
from agentbook.jetstream.client.shared_objects import SharedObjects
from agentbook.jetstream.client.streams import PAYLOADS
from support.deadlines import DEADLINE
from support.planned_agents import gates, log, planned_agent


@tool(state_only=True)
def note(text: str, *, call: ToolCall) -> str:
    """Add a note."""
    log.append(f"note {text}")
    call.state.setdefault("notes", []).append(text)
    gate = gates.get(text)
    if gate is not None:
        assert gate.wait(DEADLINE)
    if text == "bad":
        raise ValueError("no good")
    return "noted"


@tool(state_only=True)
def recall(text: str) -> str:
    """Return the notes."""
    log.append("recall")
    return " ".join(ToolCall.state.get("notes", ()))


def note_taker(*plan: str, more=(), **options):
    return planned_agent(*plan, more=[note, recall, *more], **options)


def stored_digests(book) -> set[str]:
    """Return the digests of the objects that the book stores for the states of all its runs."""
    return book.core.service.call(SharedObjects(book.core.connection).digests)


def stored_bytes(book) -> int:
    """Return the size of the book's object store."""
    return book.core.service.call(book.core.connection.info, PAYLOADS)["state"]["bytes"]
