"""Several writers of one recording, such as workers, lose none of each other's lines."""

import pytest
from support.full_disk import file_size_limit

from agentbook import AgentbookWarning
from agentbook.models.model import BlockCall
from agentbook.recordings.exchanges import BlockExchange, RecordingFile, read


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


@pytest.mark.rule("a-file-replaces-only-its-kind")
@pytest.mark.parametrize("lost", [turn("b", 1, "Long." * 999), turn("a", 1, "Long." * 999)], ids=["append", "rewrite"])
def test_a_full_disk_loses_one_answer_and_says_so(tmp_path, lost):
    path = tmp_path / "answers.jsonl"
    recording = RecordingFile(path)
    recording.add(turn("a", 1))
    with pytest.warns(AgentbookWarning, match=f"run {lost.run} is missing"), file_size_limit(1000):
        recording.add(lost)
    recording.add(turn("b", 2))
    assert read(path) == [turn("a", 1), turn("b", 2)]
    assert list(tmp_path.iterdir()) == [path]


def test_a_recording_grows_after_an_editor_has_removed_its_last_newline(tmp_path):
    path = tmp_path / "answers.jsonl"
    RecordingFile(path).add(turn("a", 1))
    path.write_bytes(path.read_bytes().rstrip())
    RecordingFile(path).add(turn("b", 1))
    assert read(path) == [turn("a", 1), turn("b", 1)]
