"""The embedded server trusts neither the contents of its folder, nor other local users, nor a port."""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import socket
import stat
import subprocess
from dataclasses import replace

import pytest
from support.deadlines import DEADLINE
from support.nats_servers import NatsServer
from support.prerequisites import require_bindfs, require_second_user
from support.processes import alive, python, suspend, wait_until
from support.reasons import raises_reason

import agentbook
from agentbook.base import system
from agentbook.base.errors import ConfigError, ServerError
from agentbook.base.settings import Settings
from agentbook.book.proofs.keys import Keyring, create_key, signing_key
from agentbook.cli.serve import _own_token
from agentbook.gateway import tokens
from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.server import copy_detection, embedded, nats_server
from agentbook.jetstream.server.credentials import CONTACT_FILE, Contact, new_certificate
from agentbook.jetstream.server.folder import Folder

pytestmark = pytest.mark.posix

STRANGER = 54321
THESIS = "Three years of work."


@agentbook.workflow()
async def note(run, text):
    return text


@pytest.fixture
def settings(tmp_path):
    settings = Settings(dir=tmp_path / "book", durability="process", server_grace=0.2)
    yield settings
    with contextlib.suppress(ServerError):  # no server runs in a folder that was refused
        embedded.down(settings, force=True)


@pytest.fixture
def thesis(tmp_path):
    """A file outside the book's folder. The test fails if anything in its folder changes."""
    path = tmp_path / "documents" / "thesis.txt"
    path.parent.mkdir(mode=0o755)
    path.write_text(THESIS)
    modes = path.stat().st_mode, path.parent.stat().st_mode
    yield path
    assert list(path.parent.iterdir()) == [path]
    assert path.read_text() == THESIS
    assert (path.stat().st_mode, path.parent.stat().st_mode) == modes


@pytest.fixture
def stranger(tmp_path):
    """Starts Python code as another user, in a folder in which everyone may create files."""
    require_second_user()
    tmp_path.chmod(0o1777)
    # The interpreter may be closed to that user, so the child imports its modules first.
    prelude = f"""
import encodings.idna, fcntl, os, pathlib, socket, ssl, sys
os.setgroups([]); os.setgid({STRANGER}); os.setuid({STRANGER}); os.umask(0)
"""
    with contextlib.ExitStack() as children:
        yield lambda code, *arguments: children.enter_context(python(prelude + code, *arguments, cwd=tmp_path))


def output_of(child):
    output = child.stdout.read()
    assert child.wait() == 0
    return output


def refusal(settings, text):
    with raises_reason(ServerError, "store_unavailable", match=text):
        embedded.acquire(settings)


def closed_book(settings):
    """Leave a book with one run in the folder, and return its last target."""
    with agentbook.open(settings=settings) as book:
        book.start(note, "private words", run_id="diary").wait()
    embedded.down(settings, force=True)
    return book.core.target


def unpack(source, destination, *, folders=0o755, files=0o644):
    """Move a folder as an archive or a repository does: new files with ordinary modes, and no original in sight."""
    shutil.copytree(source, destination)
    shutil.rmtree(source)
    for path in (destination, *destination.rglob("*")):
        path.chmod(folders if path.is_dir() else files)


PLANTS = {
    "link": lambda path, thesis: path.symlink_to(thesis),
    "link to a new file": lambda path, thesis: path.symlink_to(thesis.with_name("new")),
    "link to a folder": lambda path, thesis: path.symlink_to(thesis.parent),
    "hard link": lambda path, thesis: path.hardlink_to(thesis),
    "pipe": lambda path, _: os.mkfifo(path),
}


@pytest.mark.rule("the-folder-is-untrusted")
@pytest.mark.parametrize("plant", PLANTS)
def test_link_or_pipe_among_the_books_files_is_refused(settings, thesis, plant):
    in_store = ("jetstream", "jetstream/.keep", "jetstream/$G/streams/AGENT_JOURNAL/msgs/1.blk")
    for name in ("server.log", "supervisor.lock", "keeper.lock", "identity.json", *in_store):
        path = settings.dir / name
        path.parent.mkdir(parents=True)
        PLANTS[plant](path, thesis)
        assert embedded.status(settings) is None
        refusal(settings, f"{path.name} is a (link|hard link|pipe)")
        shutil.rmtree(settings.dir)


@pytest.mark.parametrize("plant", PLANTS)
def test_link_or_pipe_in_place_of_a_generated_file_is_not_followed(settings, thesis, plant):
    Folder(settings.dir).prepare()
    Folder(settings.dir).mark_store()
    (settings.dir / ".gitignore").unlink()
    server_files = ("server.conf", "server.pem", "server.url", "nats-server_1.ports")
    for name in (*server_files, "supervisor.json", CONTACT_FILE, "token", ".gitignore"):
        PLANTS[plant](settings.dir / name, thesis)
    with agentbook.open(settings=settings) as book:
        token, path = _own_token(book)
        assert path.read_text() == token


def test_folder_that_is_a_link_must_lead_to_a_book_or_an_empty_folder(settings, thesis, tmp_path):
    settings.dir.symlink_to(thesis.parent)
    refusal(settings, "holds other files")
    settings.dir.unlink()
    (tmp_path / "disk").mkdir()
    settings.dir.symlink_to(tmp_path / "disk")
    embedded.acquire(settings).release()
    (tmp_path / "disk" / "notes.txt").touch()
    embedded.acquire(settings).release()


def test_state_file_chooses_neither_password_nor_port_nor_settings(settings, thesis):
    Folder(settings.dir).prepare()
    Folder(settings.dir).mark_store()
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    password = f'known" }}\npid_file: "{thesis}"\n#'
    (settings.dir / "supervisor.json").write_text(json.dumps({"port": port, "password": password}))
    assert "known" not in closed_book(settings).password


def test_malformed_identity_is_replaced(tmp_path):
    folder = Folder(tmp_path)
    folder.mark_store()
    valid = {"id": "0" * 16, "path": "/", "host": socket.gethostname(), "birth": 1, "copy": None}
    values = (None, 7, [], [1, 2], ["a.>", "b"], {}, "", "\0", "\ud800", "~nobody-at-all", "x" * 5000)
    texts = [json.dumps(valid | {name: value}) for name in valid for value in values]
    for text in ("", "[" * 50_000, "1" * 5000, " " * 1_000_000, "[]", *texts):
        folder.identity_file.write_text(text)
        copy_detection.recognise(folder)
        assert len(copy_detection.folder_id(folder)) == 16
        assert copy_detection.folder_id(folder) != valid["id"]
        copy = copy_detection.copy_in(folder)
        assert copy is None or (copy.id.isalnum() and copy.what.isprintable())


def test_name_of_a_corrupt_consumer_cannot_lead_out_of_the_store(tmp_path):
    folder = Folder(tmp_path / "book")
    (folder.store / "$G/streams").mkdir(parents=True)
    outside = tmp_path / "obs" / "recordings"
    outside.mkdir(parents=True)
    folder.remove_consumer("../../../..", "recordings")
    assert outside.exists()


def test_planted_pid_gets_no_signal(settings, tmp_path, monkeypatch):
    monkeypatch.setattr(nats_server, "_READY", 0.3)
    monkeypatch.setattr(nats_server, "_ORPHAN_EXIT_SECONDS", 0)
    folder = Folder(settings.dir)
    folder.prepare()
    unrelated = NatsServer(tmp_path / "unrelated").start()
    lock = system.lock(folder.store_lock_file)
    try:
        for pid in (unrelated.pid, "1x", "9" * 30):
            (settings.dir / f"nats-server_{pid}.ports").touch()
        with pytest.raises(ServerError, match="in use by another server"):
            embedded.down(settings)
        assert alive(unrelated.pid)
    finally:
        os.close(lock)
        unrelated.kill()


def test_contact_counts_only_if_it_is_private_and_was_made_for_this_folder(settings, tmp_path):
    folder, origin = Folder(settings.dir), Folder(tmp_path / "origin")
    for each in (folder, origin):
        each.prepare()
        os.close(each.lock())
    Contact.create(origin, 1, 1).save(folder.path)
    assert Contact.find(folder) is None
    own = Contact.create(folder, 1, 1)
    own.save(folder.path)
    assert Contact.find(folder) == own
    (folder.path / CONTACT_FILE).chmod(0o644)
    assert Contact.find(folder) is None


def test_copy_made_of_hard_links_does_not_join_the_originals_server(settings, tmp_path):
    lease = embedded.acquire(settings)
    try:
        shutil.copytree(settings.dir, tmp_path / "copy", copy_function=os.link)
        refusal(settings.replace(dir=tmp_path / "copy"), "is a hard link")
    finally:
        lease.release()


def test_program_on_the_supervisors_port_cannot_answer_in_its_place(settings):
    folder = Folder(settings.dir)
    folder.prepare()
    echo = """
import socket
listener = socket.create_server(("127.0.0.1", 0))
print(listener.getsockname()[1], flush=True)
client, _ = listener.accept()
request = client.makefile("rb").readline()
client.sendall(request)
print(request)
"""
    lock = folder.lock()
    try:
        with python(echo) as impostor:
            contact = Contact.create(folder, 1, int(impostor.stdout.readline()))
            contact.save(folder.path)
            assert embedded.status(settings) is None
            assert contact.key not in output_of(impostor)
    finally:
        os.close(lock)


def test_unpacked_folder_opens_without_the_secrets_that_came_with_it(settings, tmp_path):
    sent = settings.replace(dir=tmp_path / "sent")
    with agentbook.open(settings=sent) as book:
        known_token, _ = _own_token(book)
    known_key = signing_key(sent)
    closed_book(sent)
    with agentbook.open(settings=sent) as book:
        assert _own_token(book)[0] == known_token
    embedded.down(sent, force=True)
    unpack(sent.dir, settings.dir)

    with agentbook.open(settings=settings) as book:
        assert book.get("diary").wait() == "private words"
        assert book.core.call(tokens.verify, known_token) is None
        assert _own_token(book)[0] != known_token
    assert Keyring.load(settings) == (None, [known_key.public])
    assert signing_key(settings) != known_key


def test_owners_token_is_revoked_once_others_could_read_it(book):
    exposed, path = _own_token(book)
    path.chmod(0o644)
    assert _own_token(book)[0] != exposed
    assert book.core.call(tokens.verify, exposed) is None


@pytest.mark.parametrize("name", ["keys", "keys/0001-0.key"])
def test_signing_keys_are_neither_read_nor_written_through_a_link(settings, thesis, tmp_path, name):
    key = create_key(settings.replace(dir=tmp_path / "other"))
    path = settings.dir / name
    path.parent.mkdir(parents=True)
    path.symlink_to(key if path.suffix else key.parent)
    with pytest.raises(ConfigError, match="is a link"):
        Keyring.load(settings)
    shutil.rmtree(settings.dir)
    settings.dir.mkdir()
    (settings.dir / "keys").symlink_to(thesis.parent)
    with pytest.raises(ServerError, match="is a link"):
        create_key(settings)


def test_folder_with_the_users_own_files_stays_readable(settings):
    settings.dir.mkdir()
    settings.dir.chmod(0o775)
    (settings.dir / "latest").symlink_to("report.txt")
    embedded.acquire(settings).release()
    assert stat.S_IMODE(settings.dir.stat().st_mode) == 0o755
    assert stat.S_IMODE(Folder(settings.dir).store.stat().st_mode) == 0o700


def test_folder_that_all_users_share_is_refused(settings):
    settings.dir.mkdir()
    settings.dir.chmod(0o1777)
    refusal(settings, "shared by all users")


@pytest.mark.rule("the-folder-is-untrusted")
@pytest.mark.parametrize(
    "attack", ["os.mkdir('book')", "os.mkdir('theirs'); os.symlink('theirs', 'book')", "os.symlink('empty', 'book')"]
)
def test_folder_that_another_user_made_first_is_refused(settings, stranger, tmp_path, attack):
    (tmp_path / "empty").mkdir()
    output_of(stranger(attack))
    refusal(settings, f"another user .uid {STRANGER}")
    for command in (embedded.status, embedded.down, create_key):
        with pytest.raises(ServerError, match="another user"):
            command(settings)
    assert list(settings.dir.iterdir()) == []


@pytest.mark.parametrize("attack", ["os.mkdir('book/jetstream')", "open('book/server.log', 'w')"])
def test_what_another_user_left_in_a_writable_folder_is_refused(settings, stranger, attack):
    settings.dir.mkdir()
    settings.dir.chmod(0o777)
    output_of(stranger(attack))
    refusal(settings, "belongs to another user")


def test_key_that_another_user_left_is_refused(settings, stranger):
    key = create_key(settings)
    os.chown(key, STRANGER, STRANGER)
    with pytest.raises(ConfigError, match="belongs to another user"):
        Keyring.load(settings)


READ_EVERYTHING = """
for folder, _, files in os.walk(sys.argv[1]):
    for name in files:
        path = pathlib.Path(folder, name)
        if os.access(path, os.R_OK):
            print(name, path.read_bytes())
"""


def test_unpacked_folder_is_closed_to_other_users_when_it_is_opened(settings, stranger, tmp_path):
    closed_book(settings.replace(dir=tmp_path / "sent"))
    unpack(tmp_path / "sent", settings.dir, folders=0o777, files=0o666)
    assert "private words" in output_of(stranger(READ_EVERYTHING, "book"))
    with agentbook.open(settings=settings):
        assert output_of(stranger(READ_EVERYTHING, "book")) == ""


IMPOSTOR = """
port, greeting, behaviour = int(sys.argv[1]), sys.argv[2].encode(), sys.argv[3]
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("impostor.pem")
listener = socket.create_server(("127.0.0.1", port))
print(flush=True)
heard = b""
for _ in range(6):
    client, _ = listener.accept()
    try:
        client.sendall(greeting)
        if behaviour == "tls":
            client = context.wrap_socket(client, server_side=True)
        heard += client.recv(65536)
        if behaviour == "plain":
            client.sendall(b"PONG\\r\\n")
            heard += client.recv(65536)
    except OSError:
        pass
    client.close()
print(heard)
"""


SILENT = """
listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
print(flush=True)
clients = []
while True:
    clients.append(listener.accept())
"""


@pytest.mark.rule("a-port-is-untrusted")
def test_book_tells_nothing_to_another_user_on_its_servers_port_and_recovers(settings, stranger, tmp_path):
    (tmp_path / "impostor.pem").write_text(new_certificate().pem)
    (tmp_path / "impostor.pem").chmod(0o644)
    with agentbook.open(settings=settings) as book:
        target = book.core.target
        address = ("127.0.0.1", int(target.url.rpartition(":")[2]))
        with socket.create_connection(address, DEADLINE) as probe, probe.makefile("r", newline="") as lines:
            genuine = lines.readline()
        supervisor, server = target.lease.supervisor_pid, target.lease.server_pid()
        suspend(supervisor)
        try:
            system.kill(server)
            wait_until(lambda: not book.core.connection.connected and _is_free(address))
            imitations = [
                (genuine, "tls"),
                (genuine, "plain"),
                ('INFO {"max_payload":1,"auth_required":true}\r\n', "plain"),
                ("no INFO\r\n", "plain"),
            ]
            for greeting, behaviour in imitations:
                heard = output_of(stranger(IMPOSTOR, str(address[1]), greeting, behaviour))
                assert target.password not in heard
                assert "CONNECT" not in heard
                assert book.core.connection.max_payload > 1
            silent = stranger(SILENT, str(address[1]))
            silent.stdout.readline()
        finally:
            os.kill(supervisor, signal.SIGCONT)
        assert book.start(note, "private words").wait() == "private words"


def _is_free(address):
    with contextlib.suppress(OSError), socket.create_server(address):
        return True
    return False


def test_server_with_another_certificate_is_refused_although_it_would_accept_the_password(settings, tmp_path):
    target = closed_book(settings)
    other = settings.replace(dir=tmp_path / "other")
    lease = embedded.acquire(other)
    try:
        misdirected = replace(lease.target, fingerprint=target.fingerprint, lease=None)
        with pytest.raises(ServerError, match="is not responding"):
            asyncio.run(connect(misdirected, settings))
    finally:
        lease.release()
        embedded.down(other, force=True)


@pytest.mark.parametrize(
    "options",
    [
        f"--perms=a+rwx --chmod-ignore --force-user={STRANGER + 1}",  # a Windows drive under WSL
        "--perms=u+rwx,go-rwx --chmod-ignore",  # Google Drive in Colab
        "--perms=a+rx --chmod-deny",  # FAT
        f"--force-user={STRANGER + 1}",  # a share with one owner
    ],
)
def test_book_on_a_mount_without_modes_keeps_its_secrets_elsewhere(settings, stranger, tmp_path, monkeypatch, options):
    require_bindfs()
    for name in ("home", "disk", "mount"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    settings = settings.replace(dir=tmp_path / "mount" / "book")
    subprocess.run(["bindfs", *options.split(), tmp_path / "disk", tmp_path / "mount"], check=True)
    try:
        closed_book(settings)
        with agentbook.open(settings=settings) as book:
            assert book.get("diary").wait() == "private words"
            token, _ = _own_token(book)
            on_disk = b"".join(path.read_bytes() for path in (tmp_path / "disk").rglob("*") if path.is_file())
            for secret in (token, book.core.target.password, Contact.find(Folder(settings.dir)).key, "PRIVATE KEY"):
                assert secret.encode() not in on_disk
            assert output_of(stranger(READ_EVERYTHING, "home")) == ""
            assert signing_key(settings) == signing_key(settings)
    finally:
        embedded.down(settings, force=True)
        subprocess.run(["umount", "--lazy", tmp_path / "mount"], check=True)
