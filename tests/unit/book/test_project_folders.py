"""Which layouts of folders would give a project a second book."""

import os
import sys
import sysconfig
from pathlib import Path
from types import ModuleType

import pytest

import agentbook
from agentbook.base.errors import ConfigError
from agentbook.base.settings import Settings
from agentbook.book import second_book
from agentbook.book.second_book import other_book, with_checked_folder

pytestmark = pytest.mark.rule("no-second-default-book")

SHOP = "shop/.agentbook"


@pytest.fixture
def lay_out(tmp_path, monkeypatch):
    """Creates entries in a home folder, and pretends that `script` was started in `working`."""
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.delenv("AGENTBOOK_DIR", raising=False)
    monkeypatch.setattr(second_book, "loaded_files", [])  # other tests load files into this process

    def create(books, working, script=None, folders=()):
        for folder in (*books, *folders, working):
            (tmp_path / folder).mkdir(parents=True, exist_ok=True)
        for book in books:
            (tmp_path / book / "supervisor.json").touch()
        main = ModuleType("__main__")
        if script is not None:
            (tmp_path / script).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / script).touch()
            main.__file__ = str(tmp_path / script)
        monkeypatch.setitem(sys.modules, "__main__", main)
        monkeypatch.chdir(tmp_path / working)

    return create


# The books, the working directory, the script, further folders, and the book for which the default is refused.
LAYOUTS = {
    "a subfolder": ([SHOP], "shop/a/b", None, [], SHOP),
    "the root of a repository": ([SHOP], "shop/a", None, ["shop/.git"], SHOP),
    "past a folder without a book": ([SHOP], "shop/a/b", None, ["shop/a/.agentbook"], SHOP),
    "cron": ([SHOP], "", "shop/pay.py", [], SHOP),
    "cron, with a book at home": ([SHOP, ".agentbook"], "", "shop/pay.py", [], SHOP),
    "a script without a suffix": ([SHOP], "", "shop/bin/pay", [], SHOP),
    "python -m": ([SHOP], "", "shop/src/billing/__main__.py", [], SHOP),
    "a script from above": (["shop/jobs/.agentbook"], "shop", "shop/jobs/pay.py", [], "shop/jobs/.agentbook"),
    "a script in a subfolder": ([SHOP], "shop", "shop/jobs/pay.py", [], None),
    "a nested repository": ([SHOP], "shop/a", None, ["shop/a/.git"], None),
    "a nested project": ([SHOP], "shop/a/b", None, ["shop/a/pyproject.toml"], None),
    "a sibling": ([SHOP], "bakery", "bakery/pay.py", [], None),
    "a book at home": ([".agentbook"], "shop", "shop/pay.py", [], None),
    "a chosen folder": ([SHOP], "shop/a", "shop/a/pay.py", ["shop/a/.agentbook"], None),
    "an installed module": ([SHOP], "tmp", "shop/.venv/lib/site-packages/pytest/__main__.py", [], None),
}


@pytest.mark.parametrize("name", LAYOUTS)
def test_default_folder_is_refused_only_if_the_project_has_another_book(lay_out, tmp_path, name):
    *layout, expected = LAYOUTS[name]
    lay_out(*layout)
    assert other_book(Settings()) == (expected and tmp_path / expected)


def test_installed_program_does_not_belong_to_the_project_of_its_environment(lay_out, tmp_path, monkeypatch):
    lay_out([SHOP], "tmp", "shop/.venv/bin/pytest")
    monkeypatch.setattr(sysconfig, "get_path", lambda _: str(tmp_path / "shop/.venv/bin"))
    assert other_book(Settings()) is None


@pytest.mark.skipif(os.name == "nt", reason="needs symbolic links and the sticky bit")
def test_link_to_a_script_is_followed_and_a_shared_folder_is_no_project(lay_out, tmp_path):
    lay_out([SHOP, "tmp/.agentbook"], "tmp/job", "bin/pay.py")
    (tmp_path / "tmp").chmod(0o1777)
    assert other_book(Settings()) is None
    (tmp_path / "bin/pay.py").unlink()
    (tmp_path / "shop/pay.py").touch()
    (tmp_path / "bin/pay.py").symlink_to(tmp_path / "shop/pay.py")
    assert other_book(Settings()) == tmp_path / SHOP


def test_named_folder_is_refused_if_it_misses_the_book_of_that_name(lay_out, tmp_path, monkeypatch):
    lay_out([SHOP, "shop/store"], "", "shop/pay.py")
    assert other_book(Settings(dir="store")) == tmp_path / "shop/store"
    assert other_book(Settings(dir="shop")) == tmp_path / SHOP
    for chosen in (".agentbook", "new", tmp_path / "store", SHOP):
        assert other_book(Settings(dir=chosen)) is None
    monkeypatch.setenv("AGENTBOOK_DIR", "store")
    assert other_book(Settings().with_environment()) == tmp_path / "shop/store"


def test_script_is_told_both_choices_and_nothing_is_created(lay_out, tmp_path):
    lay_out([SHOP], "", "shop/pay.py")
    with pytest.raises(ConfigError, match="AGENTBOOK_DIR") as refusal:
        agentbook.open()
    for choice in (SHOP, ".agentbook"):
        assert f'dir="{(tmp_path / choice).as_posix()}"' in str(refusal.value)
    assert not Path(".agentbook").exists()


def test_folder_of_a_book_does_not_follow_the_working_directory(lay_out, tmp_path):
    lay_out([], "shop")
    assert with_checked_folder(Settings()).dir == tmp_path / SHOP
