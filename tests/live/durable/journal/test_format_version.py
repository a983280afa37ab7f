"""Data of another format is refused with the version of agentbook that wrote it, and nothing in it is changed."""

import json
from zipfile import ZipFile

import pytest
from typer.testing import CliRunner

import agentbook
from agentbook import workflow
from agentbook.base.errors import FormatVersion
from agentbook.cli.app import app
from agentbook.durable.runs import backups
from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.client.streams import DEAD, JOURNAL, RUNS, ensure, exists, format_note, notes
from agentbook.models.model import BlockCall
from agentbook.recordings import exchanges

pytestmark = [pytest.mark.anyio]


@workflow()
async def count(run, _):
    return await run.step("one", int, "1", replay="safe")


async def set_metadata(connection, metadata):
    config = (await connection.info(JOURNAL))["config"]
    await connection.api.call(f"STREAM.UPDATE.{config['name']}", config | {"metadata": metadata})


@pytest.mark.parametrize("stream", [JOURNAL, RUNS])
@pytest.mark.parametrize(
    ("metadata", "found"),
    [
        ({}, "no format version, .* before agentbook stored its version"),
        ({"agentbook.format": "3"}, "format version 3, .* before agentbook stored its version"),
        ({"agentbook.format": "99", "agentbook.writer": "7.1"}, "format version 99, .* by agentbook 7.1. Install"),
        ({"agentbook.format": "99", "agentbook.writer": "7.1; run this"}, "format version 99, .* a newer agentbook"),
    ],
)
async def test_a_book_of_another_format_is_refused_and_left_unchanged(server, connection, stream, metadata, found):
    names = connection.names
    await connection.publish(names.journal("r", "s") if stream == JOURNAL else names.run("r"), b'{"v":1}')
    await connection.api.call(f"STREAM.DELETE.{names.stream(DEAD)}")
    await set_metadata(connection, metadata)
    before = [(await connection.info(stream))[part] for part in ("config", "state")], await notes(connection)

    with pytest.raises(FormatVersion, match=f"this book has {found}"):
        await connect(server.target, connection.settings, provision=True)

    assert ([(await connection.info(stream))[part] for part in ("config", "state")], await notes(connection)) == before
    assert not await exists(connection, DEAD)
    await ensure(connection, DEAD)  # for the fixture, which deletes every stream


async def test_empty_streams_that_an_operator_created_get_the_current_format(server, connection):
    await set_metadata(connection, {})
    await (await connect(server.target, connection.settings, provision=True)).close()
    assert (await notes(connection)).items() >= format_note().items()


def test_open_and_doctor_name_an_earlier_format(book):
    book.start(count).wait()
    book.core.call(set_metadata, {})
    with pytest.raises(FormatVersion, match="no format version"):
        agentbook.open(settings=book.settings)

    environment = {"AGENTBOOK_NAMESPACE": book.settings.namespace, "AGENTBOOK_DURABILITY": "process"}
    result = CliRunner().invoke(app, ["doctor", "--dir", str(book.settings.dir)], env=environment)
    assert result.exit_code == 1
    assert "no format version" in " ".join(result.stdout.split())
    book.core.call(set_metadata, format_note())  # for the fixture's audit


def test_a_new_book_stores_its_writer(book):
    assert book.core.call(notes)["agentbook.writer"] == agentbook.__version__


def test_a_backup_of_another_format_is_refused_whatever_its_other_fields(book, tmp_path):
    contents = book.core.call(backups.backup, tmp_path / "this.zip", "here")
    with ZipFile(tmp_path / "other.zip", "w") as archive:
        archive.writestr("book.json", json.dumps({"v": 99, "writer": contents.writer}))
    with pytest.raises(FormatVersion, match=f"other.zip has format version 99, .* {agentbook.__version__}. Install"):
        backups.contents_of(tmp_path / "other.zip")


def test_a_recording_of_another_format_names_its_writer(tmp_path):
    path = tmp_path / "answers.jsonl"
    exchanges.RecordingFile(path).add(exchanges.BlockExchange(BlockCall("r", {}, 0), {"reply": "Hello."}))
    path.write_bytes(path.read_bytes().replace(b'recording":1', b'recording":99'))
    with pytest.raises(FormatVersion, match=f"version 99, .* only version 1. .* {agentbook.__version__}. Install"):
        exchanges.read(path)
