"""A file of a run's state is written under its own name inside its folder, or not at all."""

import pytest

from agentbook import UsageError
from agentbook.base import system
from agentbook.base.errors import ValueNotJournalable
from agentbook.base.state.folders import write_files


@pytest.mark.parametrize("name", ["nul", "a/COM1.txt", "aux .c", "pandas.py::$DATA", "pandas.py.", "pandas.py "])
def test_a_name_that_windows_takes_for_something_else_is_refused_there(tmp_path, monkeypatch, name):
    monkeypatch.setattr(system, "HAS_DEVICE_NAMES", True)
    with pytest.raises(UsageError, match="on Windows"):
        write_files({"./console.txt": b"", f"./{name}": b""}, tmp_path)
    assert not any(tmp_path.iterdir())


@pytest.mark.skipif(system.HAS_DEVICE_NAMES, reason="Windows refuses these names")
def test_other_systems_keep_such_names(tmp_path):
    write_files({"./aux.tex": b"", "./log 12:30.txt": b""}, tmp_path)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["aux.tex", "log 12:30.txt"]


def test_a_name_is_not_both_a_file_and_a_folder(tmp_path):
    with pytest.raises(ValueNotJournalable, match="cannot also be a folder"):
        write_files({"./a/b/c": b"", "./a": b""}, tmp_path)
    assert not any(tmp_path.iterdir())


def test_a_variable_is_not_written_as_a_file(tmp_path):
    with pytest.raises(UsageError, match="is a variable"):
        write_files({str(tmp_path / "outside"): b""}, tmp_path / "run")


def test_a_file_never_replaces_another_such_as_one_whose_name_differs_only_in_case(tmp_path):
    (tmp_path / "a").write_bytes(b"first")
    with pytest.raises(UsageError, match="have one name"):
        write_files({"./a": b"second"}, tmp_path)
    assert (tmp_path / "a").read_bytes() == b"first"
