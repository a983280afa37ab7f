"""What a built sdist and wheel hold: the package, the widgets and the notebooks, and nothing that develops them."""

from __future__ import annotations

import re
import runpy
import tarfile
import zipfile
from email.message import Message
from email.parser import Parser
from pathlib import Path

import pytest
from support.distributions import ROOT, build


def files_of(wheel: Path) -> set[str]:
    """The files a wheel installs, without its metadata."""
    names = zipfile.ZipFile(wheel).namelist()
    return {name for name in names if ".dist-info/" not in name}


def metadata_of(wheel: Path) -> Message:
    with zipfile.ZipFile(wheel) as archive:
        (name,) = (name for name in archive.namelist() if name.endswith(".dist-info/METADATA"))
        return Parser().parsestr(archive.read(name).decode())


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(ROOT, "wheel", tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module")
def sdist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(ROOT, "sdist", tmp_path_factory.mktemp("sdist"), repository="Ada/agents")


def shipped(folder: str, *patterns: str) -> set[str]:
    """The names of the files that are shipped of a folder."""
    return {
        path.relative_to(ROOT / folder).as_posix() for pattern in patterns for path in (ROOT / folder).glob(pattern)
    }


WIDGETS = shipped("widgets", "*.js", "*.css", "*.html")
NOTEBOOKS = shipped(
    "notebooks", "*.ipynb", "*.jsonl", "*.csv", "*.svg", "support_agent/*.py", "support_agent/*.ipynb", "*/pytest.ini"
)
SOURCES = (".py", ".md", ".toml")


def test_the_wheel_holds_the_package_the_widgets_and_the_notebooks(wheel: Path) -> None:
    # Docstrings refer to the documents beside them.
    package = {str(path.relative_to(ROOT)) for path in (ROOT / "agentbook").rglob("*") if path.suffix in SOURCES}
    widgets = {f"agentbook/_widgets/{name}" for name in WIDGETS}
    notebooks = {f"agentbook/_notebooks/{name}" for name in NOTEBOOKS}
    assert {"timeline.js", "timeline.css"} <= WIDGETS
    assert "00_start_here.ipynb" in NOTEBOOKS
    assert files_of(wheel) == package | widgets | notebooks | {"agentbook/py.typed", "agentbook/gateway/worker.mjs"}


def test_the_wheel_carries_the_licence_the_readme_and_its_extras(wheel: Path) -> None:
    archive = zipfile.ZipFile(wheel)
    (folder,) = {name.split("/")[0] for name in archive.namelist() if ".dist-info/" in name}
    metadata = metadata_of(wheel)
    assert f"{folder}/licenses/LICENSE" in archive.namelist()
    assert metadata["License-Expression"] == "Apache-2.0"
    assert metadata.get_payload() == (ROOT / "README.md").read_text("utf-8")
    assert metadata["Project-URL"] is None
    assert set(metadata.get_all("Provides-Extra", [])) >= {"lab", "notebook", "test"}
    assert "agentbook = agentbook.cli:main" in archive.read(f"{folder}/entry_points.txt").decode()


def test_the_sdist_holds_no_tests_and_no_development_files(sdist: Path) -> None:
    with tarfile.open(sdist) as archive:
        names = {name.split("/", 1)[1] for name in archive.getnames()}
    ours = {name for name in names if not name.startswith("agentbook/")}
    assert ours == {
        ".gitignore",
        "LICENSE",
        "PKG-INFO",
        "README.md",
        "hatch_build.py",
        "pyproject.toml",
        *(f"widgets/{name}" for name in WIDGETS),
        *(f"notebooks/{name}" for name in NOTEBOOKS),
    }


def test_a_wheel_from_the_sdist_is_the_wheel_from_the_tree(wheel: Path, sdist: Path, tmp_path: Path) -> None:
    with tarfile.open(sdist) as archive:
        archive.extractall(tmp_path, filter="data")
    (unpacked,) = tmp_path.iterdir()
    rebuilt = build(unpacked, "wheel", tmp_path / "dist")
    assert files_of(rebuilt) == files_of(wheel)
    # Only the sdist's build was told the repository.
    metadata = metadata_of(rebuilt)
    assert "Documentation, https://ada.github.io/agents/" in metadata.get_all("Project-URL")
    readme = metadata.get_payload()
    assert 'pip install "agentbook[' in readme
    assert re.findall(r"""(?:\]\(|src="|href=")(?!https://|#)\S+""", readme) == []


@pytest.mark.parametrize(
    ("written", "published"),
    [
        ("[a](docs/how-to/evaluate.md#rows)", "[a](https://ada.github.io/agents/docs/how-to/evaluate.html#rows)"),
        ("[a](notebooks/01_data_analyst.ipynb)", "[a](https://ada.github.io/agents/notebooks/01_data_analyst.html)"),
        ("[a](LICENSE)", "[a](https://github.com/Ada/agents/blob/v1.2/LICENSE)"),
        ('<img src=".github/a.gif">', '<img src="https://raw.githubusercontent.com/Ada/agents/v1.2/.github/a.gif">'),
        ("[a](#b) [c](https://example.org)", "[a](#b) [c](https://example.org)"),
        ("```ipython\ntools[0](order)\n```", "```python\ntools[0](order)\n```"),
        ("Run this<!-- clone --> in a clone<!-- /clone -->.", "Run this."),
    ],
)
def test_the_published_readme_needs_no_clone(written: str, published: str) -> None:
    hook = runpy.run_path(str(ROOT / "hatch_build.py"))
    assert hook["published_readme"](written, hook["Addresses"]("Ada", "agents", "v1.2")) == published
