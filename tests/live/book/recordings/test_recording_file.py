"""Several writers of one recording, such as workers, lose none of each other's lines."""

from agentbook.book.recordings.exchanges import BlockExchange, RecordingFile, read
from agentbook.models.model import BlockCall


def turn(run, length, text="Hi."):
    request = {"route": "POST /chat", "messages": [f"{run} {number}" for number in range(length)]}
    return BlockExchange(BlockCall(run, request, 0), {"reply": text})


def test_a_writer_keeps_what_another_has_written_meanwhile(tmp_path):
    path = tmp_path / "answers.jsonl"
    first, second = RecordingFile(path), RecordingFile(path)
    first.add(turn("a", 1))
    second.add(turn("b", 1))
    first.add(turn("a", 2))
    second.add(turn("b", 2))
    first.add(turn("a", 1, "Hello."))
    assert read(path) == [turn("a", 1, "Hello."), turn("b", 1), turn("a", 2), turn("b", 2)]
