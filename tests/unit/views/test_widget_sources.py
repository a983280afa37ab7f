"""Bundling: each widget is sent to the front end as a single module."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest
from support.prerequisites import require_node

from agentbook.base.errors import ConfigError
from agentbook.views.widget_sources import module

WIDGETS = Path(__file__).parents[3] / "widgets"
MODULES = sorted(path.name for path in WIDGETS.glob("*.js"))
ENTRIES = [name for name in MODULES if "export default" in (WIDGETS / name).read_text("utf-8")]


@pytest.mark.parametrize("name", ENTRIES)
def test_a_widget_is_one_module_that_imports_nothing(name: str) -> None:
    text = module(name)
    assert not re.search(r"^\s*import\b", text, re.MULTILINE)
    assert re.findall(r"^export \w+", text, re.MULTILINE) == ["export default"]


@pytest.mark.parametrize("name", sorted(set(ENTRIES) - {"loader.js"}))
def test_imported_modules_are_inlined_once(name: str) -> None:
    assert module(name).count("function make(") == 1


@pytest.mark.parametrize("name", ENTRIES)
def test_a_widget_is_sent_without_its_type_annotations(name: str) -> None:
    assert not re.search(r"@(param|type|template|returns)\b", module(name))


@pytest.mark.parametrize("name", ENTRIES)
def test_bundled_widget_is_valid_javascript(name: str, tmp_path: Path) -> None:
    """Two of its modules that declare one name would be refused."""
    require_node()
    file = tmp_path / "widget.mjs"
    file.write_text(module(name), "utf-8")
    checked = subprocess.run(["node", "--check", str(file)], capture_output=True, text=True)
    assert checked.returncode == 0, checked.stderr


def test_missing_module_error_says_what_to_do() -> None:
    with pytest.raises(ConfigError, match=r"nothing\.js is missing.*Reinstall"):
        module("nothing.js")


def test_the_javascript_tests_of_the_widgets_pass() -> None:
    require_node()
    done = subprocess.run(["npm", "test", "--silent"], cwd=WIDGETS, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
