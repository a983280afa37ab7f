"""An agent that has already answered, and so holds open connections, still runs in a child process."""

from __future__ import annotations

import base64
import pickle
import sqlite3
import ssl
import subprocess
import sys
from contextlib import closing

import certifi
import pytest
from crash import used_agents
from support.providers.script import Answer

from agentbook import ConfigError
from agentbook.crashlab.pickling import pickled

MISSING = object()


@pytest.mark.sampled
@pytest.mark.parametrize("name", used_agents.AGENTS)
def test_an_agent_that_has_answered_answers_in_a_child_process(provider, tmp_path, name):
    provider.say(Answer("Oslo."))
    done = subprocess.run([sys.executable, used_agents.__file__, name], cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout.split() == ["Oslo.", "Oslo."], done.stderr
    assert len(provider.asked) == 2


def copy_of(value):
    return pickle.loads(base64.b64decode(pickled(value, "analyst")))


@pytest.mark.parametrize("in_memory", [True, False])
def test_a_database_file_is_shared_and_one_in_memory_is_copied(tmp_path, in_memory):
    with closing(sqlite3.connect(":memory:" if in_memory else tmp_path / "sales", isolation_level=None)) as original:
        original.row_factory = sqlite3.Row
        original.executescript("create table sales (revenue); insert into sales values (7)")
        with closing(copy_of(original)) as copy:
            assert copy.execute("select * from sales").fetchone()["revenue"] == 7
            copy.execute("delete from sales")
        assert len(original.execute("select * from sales").fetchall()) == int(in_memory)


def test_a_copied_client_verifies_servers_like_the_original():
    original = ssl.create_default_context(cafile=certifi.where())
    original.minimum_version = ssl.TLSVersion.TLSv1_3
    copy = copy_of(original)
    assert copy.check_hostname
    assert copy.minimum_version == ssl.TLSVersion.TLSv1_3
    assert set(copy.get_ca_certs(True)) == set(original.get_ca_certs(True))


def test_a_sentinel_of_a_module_keeps_its_identity():
    assert copy_of({"default": MISSING})["default"] is MISSING


def test_the_error_names_the_variable_that_cannot_be_copied(monkeypatch):
    rows = (row for row in "ab")
    monkeypatch.setattr(sys.modules["__main__"], "rows", rows, raising=False)
    with pytest.raises(ConfigError, match=r"Cannot send analyst .* in `rows`"):
        copy_of(lambda: next(rows))
