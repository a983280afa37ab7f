"""Foreign bytes are read in their encoding. agentbook's own files are read as editors save them, or refused."""

import json
import pickle
import random
import sys
import zlib

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

import agentbook
from agentbook import AgentbookError, JournalError, Settings, UsageError
from agentbook.base.settings import url_from_environment
from agentbook.base.state.folders import entries
from agentbook.base.text_decoding import decoded
from agentbook.book.proofs import keys
from agentbook.book.runtime.code_loading import load_source, tagged_cells
from agentbook.cell_identity.saved_cells import lines_of_text_file
from agentbook.crashlab.tutorial import fence
from agentbook.jetstream.client.login import login_options
from agentbook.models.model import BlockCall
from agentbook.recordings.exchanges import BlockExchange, RecordingFile, read

PRINTABLE = st.text(
    st.characters(exclude_categories=["Cc", "Cs"], exclude_characters="\ufeff", include_characters="\t\n")
)


@given(PRINTABLE, st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-32"]))
@example('<meta charset="windows-1251">Müller', "utf-8")
@example("8=FIX.4.4\x0135=D\x0149=CLIENT\x01", "utf-8")
@example("\x1b[31mfailed\x1b[0m", "utf-8")
def test_valid_unicode_is_never_misread(text, encoding):
    assert decoded(text.encode(encoding)) == (text, None)


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("José;São Paulo;12,50 €", "Windows-1252"),
        pytest.param("Smith,paper,12\n" * 30_000 + "Müller,paper,12 €", "Windows-1252", id="in the last row"),
        ("Łódź;Kraków;12 zł", "Windows-1250"),
        ("Иванов;Москва", "Windows-1251"),
        ("名前,価格\n山田,100", "CP932"),
        ("姓名,价格\n张三,100", "GB18030"),
        ("name,price\nMüller,12", "utf-16-le"),
    ],
)
def test_another_encoding_is_read_and_named(text, encoding):
    assert decoded(text.encode(encoding)) == (text, encoding)


def test_truncated_utf8_loses_only_its_last_character():
    assert decoded("Müller, 12 €".encode()[:-1]) == ("Müller, 12 \ufffd", None)


def test_binary_data_is_not_text():
    samples = [bytes(9), bytes(range(256)), zlib.compress(bytes(range(99))), pickle.dumps({"name": "Müller"})]
    samples += [random.Random(seed).randbytes(200) for seed in range(50)]
    assert [data for data in samples if decoded(data)] == []


KEY = keys.PrivateKey("shop", bytes(32))
SEED = "SUAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"
SOLUTION = """# ---- Level 1 ----
NAME = "Müller"
def level1(log, bank):
    paid = dict(log.read())
    for name in ("ada", "ben"):
        if name not in paid:
            paid[name] = bank.pay(name, 50)
            log.append(name, paid[name])
    return paid["ada"], paid["ben"]
"""
CELL = {"cell_type": "code", "metadata": {"tags": ["agentbook"]}, "source": SOLUTION}
NOTEBOOK = json.dumps({"cells": [CELL]}, indent=1, ensure_ascii=False)
EXCHANGE = BlockExchange(BlockCall("a", {"route": "POST /chat"}, 0), {"reply": "Müller"})
RECORDING = """{"agentbook recording":1}
{"run":"a","request":{"route":"POST /chat"},"outcome":{"reply":"Müller"}}
"""

EDITS = {
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "empty lines": lambda text: f"\n{text}\n ".replace("\n", "\n\n").encode(),
    "no last line end": lambda text: text.rstrip().encode(),
}


@pytest.fixture
def formats(tmp_path, monkeypatch, released_export):
    """Return the name, the text and the reader of each kind of file, and what the reader must return."""
    monkeypatch.delenv("AGENTBOOK_URL", raising=False)
    monkeypatch.delenv(keys.VARIABLE, raising=False)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr("agentbook.book.runtime.code_loading.served", [])
    monkeypatch.setattr("agentbook.book.runtime.code_loading.loaded_files", [])

    def url(path):
        monkeypatch.setenv("AGENTBOOK_URL_FILE", str(path))
        return url_from_environment()

    def key(path):
        settings = Settings(dir=tmp_path / "book")
        keys.create_key(settings).write_bytes(path.read_bytes())
        return keys.Keyring.load(settings).signer

    def jwt(path):
        return login_options(Settings(nats_credentials=path))["user_jwt_cb"]()

    def worker_file(path):
        namespace = load_source(str(path))
        del sys.modules[namespace["__name__"]]
        return namespace["NAME"]

    def passes(path):
        return bool(fence.grade(path)[0])

    def journal(path):
        return agentbook.load(path).journal()

    credentials = f"-----BEGIN NATS USER JWT-----\ney.J.x\n-----BEGIN USER NKEY SEED-----\n{SEED}\n"
    return {
        "recording": ("a.jsonl", RECORDING, read, [EXCHANGE]),
        "export": ("a.jsonl", released_export.read_text("utf-8"), journal, journal(released_export)),
        "worker's notebook": ("a.ipynb", NOTEBOOK, tagged_cells, {1: SOLUTION}),
        "worker's file": ("saved_code.py", SOLUTION, worker_file, "Müller"),
        "solution": ("a.py", SOLUTION, passes, True),
        "solution notebook": ("a.ipynb", NOTEBOOK, passes, True),
        "key": ("a.key", f"{KEY.encode()}\n", key, KEY),
        "credentials": ("a.creds", credentials, jwt, b"ey.J.x"),
        "URL": ("url", "nats://ada:pässword@host\n", url, "nats://ada:pässword@host"),
    }


@pytest.fixture
def released_export(request):
    return min((request.config.rootpath / "tests/released/0.1.0").rglob("*.jsonl"))


NOTEBOOKS = ["worker's notebook", "solution notebook"]
OTHER_FORMATS = ["recording", "export", "worker's file", "solution", "key", "credentials", "URL"]


@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("kind", NOTEBOOKS + OTHER_FORMATS)
def test_a_file_that_an_editor_has_saved_is_read_as_before(formats, tmp_path, kind, edit):
    name, text, reader, expected = formats[kind]
    (tmp_path / name).write_bytes(EDITS[edit](text))
    assert reader(tmp_path / name) == expected


@pytest.mark.parametrize(
    ("kind", "encoding"),
    [(kind, "utf-16") for kind in OTHER_FORMATS]
    + [(kind, "cp1252") for kind in (*NOTEBOOKS, "recording", "worker's file", "solution", "URL")],
)
def test_a_file_in_another_encoding_is_refused_with_that_cause(formats, tmp_path, kind, encoding):
    name, text, reader, _ = formats[kind]
    (tmp_path / name).write_text(text, encoding)
    with pytest.raises(AgentbookError, match="is not in UTF-8"):
        reader(tmp_path / name)


@pytest.mark.parametrize("edit", EDITS)
def test_a_truncated_export_is_refused_however_it_was_saved(tmp_path, request, edit):
    whole = min((request.config.rootpath / "tests/released/0.3.0").rglob("*.jsonl"))
    lines = whole.read_text("utf-8").splitlines(keepends=True)
    (tmp_path / "a.jsonl").write_bytes(EDITS[edit]("".join(lines[:-1])))
    with pytest.raises(JournalError, match="is truncated"):
        agentbook.load(tmp_path / "a.jsonl")


def test_a_file_that_ends_within_a_character_is_called_truncated(tmp_path):
    (tmp_path / "a.jsonl").write_bytes(RECORDING.encode().partition(b"\xbc")[0])
    with pytest.raises(JournalError, match="is truncated"):
        read(tmp_path / "a.jsonl")


@pytest.mark.parametrize("edit", EDITS)
def test_a_recording_that_an_editor_has_saved_still_grows(tmp_path, edit):
    (tmp_path / "a.jsonl").write_bytes(EDITS[edit](RECORDING))
    other = BlockExchange(BlockCall("b", {"route": "POST /chat"}, 0), {"reply": "Hi."})
    RecordingFile(tmp_path / "a.jsonl").add(other)
    assert read(tmp_path / "a.jsonl") == [EXCHANGE, other]


def test_a_recording_in_utf16_is_not_replaced(tmp_path):
    (tmp_path / "a.jsonl").write_text(RECORDING, "utf-16")
    with pytest.raises(UsageError, match="a recording in UTF-16"):
        RecordingFile(tmp_path / "a.jsonl")


def test_a_variable_or_key_that_was_read_from_a_file_may_have_its_mark(monkeypatch):
    monkeypatch.setenv("AGENTBOOK_URL", "\ufeffnats://host\r")
    assert url_from_environment() == "nats://host"
    assert keys.public_keys(f"\ufeff{KEY.public}\r\n") == [KEY.public]


def test_the_first_line_of_a_jupytext_notebook_has_no_mark(tmp_path):
    (tmp_path / "a.py").write_text("x = 1\n", "utf-8-sig", newline="\r\n")
    assert lines_of_text_file(tmp_path / "a.py") == {"x = 1"}


def test_a_books_keys_stay_out_of_a_runs_files_after_git_has_changed_line_ends(tmp_path):
    (tmp_path / "store/keys").mkdir(parents=True)
    (tmp_path / "store/keys/0001.key").write_text(KEY.encode(), "utf-8")
    (tmp_path / "store/.gitignore").write_bytes(b"*\r\n")
    assert [name for name, _ in entries(tmp_path, skips_private=True)] == []
