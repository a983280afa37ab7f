"""An `Agent` sends a document or a recording as such, and never as text."""

import json
import re
from base64 import b64decode, b64encode

import pytest
from IPython.core.formatters import DisplayFormatter
from pydantic_ai import AudioUrl, BinaryContent, DocumentUrl, UploadedFile
from support.processes import wait_until
from support.providers.script import Answer, Call, Refusal
from support.providers.server import KEY

import agentbook
from agentbook import Agent, AgentbookWarning, File, ProviderModel, RecordedModel, RunHalted, UsageError, tool
from agentbook.testing import assert_replays

CHAT, RESPONSES = "openai-chat:gpt-test", "openai:gpt-6.1-terra"
ANTHROPIC, GOOGLE = "anthropic:claude-sonnet-5-5", "google:gemini-3.8-flash"

PDF_BYTES = b"%PDF-1.7\n" + b"\0\x80\x10" * 400
WAV_BYTES = b"RIFF\0\0\0\0WAVE" + b"\0\x81\x10" * 400
PDF_BASE64, WAV_BASE64 = b64encode(PDF_BYTES).decode(), b64encode(WAV_BYTES).decode()
PDF = BinaryContent(PDF_BYTES, media_type="application/pdf", identifier="<b>terms\u202e.pdf")
WAV = BinaryContent(WAV_BYTES, media_type="audio/x-wav")


def fields_with(text, value, name=None):
    """Return the names of the fields in a request's body whose values contain a text."""
    if isinstance(value, dict):
        return [found for key, item in value.items() for found in fields_with(text, item, key)]
    if isinstance(value, list):
        return [found for item in value for found in fields_with(text, item, name)]
    return [name] if text in str(value) else []


def wait_for_answer(run, text):
    wait_until(lambda: text in str(run.chat) or run.status == "halted")
    assert text in str(run.chat)


def returning(value):
    @tool(replay="unsafe")
    def order() -> object:
        """Place the order, and return its receipt."""
        return value

    return order


@pytest.mark.rule("files-as-such")
@pytest.mark.filterwarnings("ignore:.* is deprecated")
@pytest.mark.parametrize(
    ("model", "file", "base64", "field"),
    [
        (CHAT, PDF, PDF_BASE64, "file_data"),
        (RESPONSES, PDF_BYTES, PDF_BASE64, "file_data"),
        (ANTHROPIC, File(url=f"data:application/pdf;base64,{PDF_BASE64}"), PDF_BASE64, "data"),
        (ANTHROPIC, DocumentUrl("https://example.org/pdf/7", identifier="terms"), "example.org", "url"),
        (GOOGLE, WAV, WAV_BASE64, "data"),
        ("openai-chat:gpt-audio", WAV, WAV_BASE64, "data"),
    ],
    ids=["chat", "responses", "anthropic", "url", "google", "audio"],
)
def test_a_file_in_a_message_or_a_result_is_sent_as_such(book, provider, model, file, base64, field):
    provider.say(Answer("", (Call("order", {}),)), Answer("Read."), Answer("Read again."))
    agent = Agent("reader", model=model, tools=[returning({"receipt": file})])
    run = book.start(agent, ["Read this.", file], conversation=True)
    wait_for_answer(run, "Read.")
    run.follow_up(["And this.", file])
    wait_for_answer(run, "Read again.")
    assert [fields_with(base64, asked.body) for asked in provider.asked] == [[field] * count for count in (1, 2, 3)]


@pytest.mark.rule("files-as-such")
def test_a_file_that_the_model_cannot_read_is_refused_before_anything_is_stored(book, provider):
    agent = Agent("reader", model=ANTHROPIC)
    for file in (WAV, AudioUrl("https://example.org/call"), BinaryContent(bytes(99), media_type="application/zip")):
        with pytest.raises(UsageError, match=r"cannot read this type of file.*Use a model that can"):
            book.start(agent, {"question": "What is this?", "file": file})
    with pytest.raises(UsageError, match=r"File\.read"):
        book.start(agent, ["What is this?", UploadedFile("file-1", "anthropic")])
    assert len(book.runs()) == 0

    provider.say(Answer("Hello."))
    run = book.start(agent, "Hello.", conversation=True)
    for send in (run.follow_up, run.steer):
        with pytest.raises(UsageError, match="audio/wav"):
            send(["Listen.", WAV])


def test_a_run_whose_model_cannot_read_a_message_from_elsewhere_halts_until_it_is_withdrawn(book, new_book, provider):
    provider.say(Answer("I cannot hear it."))
    agent = Agent("listener", model=ANTHROPIC)
    run = book.start(agent, "Hello.", conversation=True, run_id="r")
    wait_for_answer(run, "I cannot hear it.")
    provider.say(Answer("Hello."), Answer("Then without it."))
    sent = new_book().get("r").follow_up(["Listen.", WAV])
    with pytest.raises(RunHalted, match=r"(?s)cannot read this type of file.*withdraw"):
        run.wait()
    assert provider.asked == []

    run.withdraw(sent.request_id)
    run.resume()
    run.follow_up("Never mind.")
    wait_for_answer(run, "Then without it.")


def test_a_fallback_reads_the_file_that_the_first_model_cannot(book, provider):
    provider.say(Answer("Heard."))
    agent = Agent("listener", model=ProviderModel(ANTHROPIC, fallback=[GOOGLE]))
    assert book.start(agent, ["Listen.", WAV]).wait() == "Heard."
    assert [fields_with(WAV_BASE64, asked.body) for asked in provider.asked] == [["data"]]


@pytest.mark.parametrize(("file", "refusals"), [(WAV, []), (PDF, [Refusal(413, "request too large")])])
def test_a_tools_file_that_cannot_be_sent_becomes_a_note_for_the_model(book, provider, file, refusals):
    provider.say(Answer("", (Call("order", {}),)), *refusals, lambda results: Answer(results[0]))
    run = book.start(Agent("clerk", model=CHAT, tools=[returning(["Ordered.", file])]), "Order.")
    assert "Ordered." in run.wait()
    assert "file not sent" in run.wait()


def test_a_text_file_is_sent_as_text_and_stored_without_its_secrets(book, provider, tmp_path):
    path = tmp_path / "keys.csv"
    path.write_text(f"name,key\nada,{KEY}\n", encoding="utf-8")
    provider.say(Answer("Read."))
    run = book.start(Agent("reader", model=ANTHROPIC), File.read(path))
    run.wait()
    assert "keys.csv, text/csv" in json.dumps(provider.asked[0].body)
    assert r"name,key\nada," in json.dumps(provider.asked[0].body)
    stored = re.findall(r'data:text/csv;base64,([^"]*)', run.export(tmp_path / "run.jsonl").read_text(encoding="utf-8"))
    assert {b64decode(data).decode().partition(":")[0] for data in stored} == {"name,key\nada,«redacted"}


@pytest.mark.parametrize("file", [PDF, PDF_BYTES, File(url=f"data:;base64,{PDF_BASE64}", name="terms.pdf")])
def test_a_run_with_files_replays_and_is_shown_without_their_content(book, provider, tmp_path, file):
    provider.say(Answer("", (Call("order", {}),)), Answer("Read."))
    prompt = ["Read these.", file, DocumentUrl("https://example.org/terms.pdf")]
    agent = Agent("reader", model=ANTHROPIC, tools=[returning(file)])
    run = book.start(agent, prompt)
    run.wait()
    assert_replays(run, agent)
    recorded = Agent("reader", model=RecordedModel(run.export(tmp_path / "run.jsonl")), tools=agent.tools)
    assert book.start(recorded, prompt).wait() == "Read."
    assert len(provider.asked) == 2

    views = [run.chat, run.timeline, run.graph(), agentbook.compare(run, run), run.calls()]
    shown = [str(DisplayFormatter().format(view)[0]) for view in views]
    shown += [tab.html for entry in run.chat.entries if entry.panel for tab in entry.panel.live()]
    assert [text[:80] for text in shown if PDF_BASE64[:40] in text] == []
    assert shown[0].count('class="ab-file"') >= 3
    assert not re.search("<b>terms|\u202e", DisplayFormatter().format(run.chat)[0]["text/html"])
    assert str(run.chat).count(", 1.2 kB") == 2


@pytest.mark.parametrize(
    ("name", "data", "advice"),
    [
        ("names.csv", bytes(range(256)), "binary data, not text"),
        ("all.zip", b"PK\3\4\0", "cannot read this type"),
        ("empty.pdf", b"", "is empty"),
        ("login.pdf", b"<html>", "not of that type"),
    ],
)
def test_a_file_that_no_model_can_read_is_refused_with_advice(book, provider, tmp_path, name, data, advice):
    (tmp_path / name).write_bytes(data)
    with pytest.raises(UsageError, match=advice):
        book.start(Agent("reader", model=RESPONSES), ["Read.", File.read(tmp_path / name)])


@pytest.mark.parametrize("route", ["File.read", "BinaryContent", "bytes", "tool"])
def test_a_guessed_encoding_is_named_to_the_model_and_the_user(book, provider, tmp_path, route):
    table = "supplier,article,price\nMüller,paper in boxes,12 €\nSmith,paper in boxes,12 £\n"
    data = table.encode("cp1252")
    (tmp_path / "prices.csv").write_bytes(data)
    attach = {
        "File.read": lambda: File.read(tmp_path / "prices.csv"),
        "BinaryContent": lambda: BinaryContent(data, media_type="text/csv"),
        "bytes": lambda: data,
    }
    agent = Agent("reader", model=CHAT, tools=[returning(data)])
    if route == "tool":
        provider.say(Answer("", (Call("order", {}),)), Answer("Read."))
        run = book.start(agent, "Order.")
        run.wait()
        assert "read as Windows-1252" in str(run.chat)
    else:
        provider.say(Answer("Read."))
        with pytest.warns(AgentbookWarning, match="reads it as Windows-1252") as warnings:
            book.start(agent, attach[route]()).wait()
        assert len(warnings) == 1
    notice, _, text = provider.asked[-1].body["messages"][-1]["content"].partition("\n")
    assert "not UTF-8, read as Windows-1252" in notice
    assert text == table


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_text_file_beside_a_text_is_not_sent_as_json(book, provider, encoding):
    provider.say(Answer("Read."))
    file = BinaryContent("name\nMüller".encode(encoding), media_type="text/csv")
    book.start(Agent("reader", model=CHAT), ["Read.", file]).wait()
    assert re.fullmatch(r"Read\.\n\nFile .*:\nname\nMüller", provider.asked[0].body["messages"][-1]["content"])
