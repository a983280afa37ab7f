"""A book or a backup of another format is refused, and nothing in it is changed."""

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
from agentbook.jetstream.client.streams import DEAD, FORMAT_NOTE, JOURNAL, RUNS, ensure, exists, notes

pytestmark = [pytest.mark.anyio]


@workflow()
async def count(run, _):
    return await run.step("one", int, "1", replay="safe")


async def set_metadata(connection, metadata):
    config = (await connection.info(JOURNAL))["config"]
    await connection.api.call(f"STREAM.UPDATE.{config['name']}", config | {"metadata": metadata})


@pytest.mark.parametrize("stream", [JOURNAL, RUNS])
@pytest.mark.parametrize(
    ("metadata", "found"), [({}, "2 or earlier"), ({"agentbook.format": "3"}, "3"), ({"agentbook.format": "99"}, "99")]
)
async def test_a_book_of_another_format_is_refused_and_left_unchanged(server, connection, stream, metadata, found):
    names = connection.names
    await connection.publish(names.journal("r", "s") if stream == JOURNAL else names.run("r"), b'{"v":1}')
    await connection.api.call(f"STREAM.DELETE.{names.stream(DEAD)}")
    await set_metadata(connection, metadata)
    before = [(await connection.info(stream))[part] for part in ("config", "state")], await notes(connection)

    with pytest.raises(FormatVersion, match=f"this book has format version {found},.* start a new book"):
        await connect(server.target, connection.settings, provision=True)

    assert ([(await connection.info(stream))[part] for part in ("config", "state")], await notes(connection)) == before
    assert not await exists(connection, DEAD)
    await ensure(connection, DEAD)  # for the fixture, which deletes every stream


async def test_empty_streams_that_an_operator_created_get_the_current_format(server, connection):
    await set_metadata(connection, {})
    await (await connect(server.target, connection.settings, provision=True)).close()
    assert (await notes(connection)).items() >= FORMAT_NOTE.items()


def test_open_and_doctor_name_an_earlier_format(book):
    book.start(count).wait()
    book.core.service.call(set_metadata, book.core.connection, {})
    with pytest.raises(FormatVersion, match="format version 2 or earlier"):
        agentbook.open(settings=book.settings)

    environment = {"AGENTBOOK_NAMESPACE": book.settings.namespace, "AGENTBOOK_DURABILITY": "process"}
    result = CliRunner().invoke(app, ["doctor", "--dir", str(book.settings.dir)], env=environment)
    assert result.exit_code == 1
    assert "format version 2 or earlier" in " ".join(result.stdout.split())
    book.core.service.call(set_metadata, book.core.connection, FORMAT_NOTE)  # for the fixture's audit


def test_a_backup_of_an_earlier_format_is_refused(book, tmp_path):
    contents = book.core.service.call(backups.backup, book.core.connection, tmp_path / "new.zip", "here")
    with ZipFile(tmp_path / "old.zip", "w") as archive:
        archive.writestr("book.json", json.dumps(contents.model_dump(mode="json") | {"v": 1}))
    with pytest.raises(FormatVersion, match=r"old\.zip has format version 1,"):
        backups.contents_of(tmp_path / "old.zip")
