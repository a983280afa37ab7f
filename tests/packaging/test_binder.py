"""What Binder installs is enough: the first notebook runs where nothing else is."""

from __future__ import annotations

import os
import shutil
import subprocess
import sysconfig
import venv
from importlib.metadata import Distribution, distribution
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from support.distributions import ROOT, build

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded

BINDER = ROOT / "binder"


def wanted() -> list[Requirement]:
    """The lines of Binder's requirements; the project itself by its name."""
    lines = (BINDER / "requirements.txt").read_text().splitlines()
    given = [line for line in lines if line and not line.startswith("#")]
    return [Requirement(f"agentbook{line[1:]}" if line.startswith(".") else line) for line in given]


def closure(requirements: list[Requirement]) -> dict[str, Distribution]:
    """Every distribution that pip would install for them, as this environment has it."""
    found: dict[str, Distribution] = {}
    seen: set[tuple[str, str]] = set()
    while requirements:
        requirement = requirements.pop()
        installed = found.setdefault(requirement.name.lower().replace("_", "-"), distribution(requirement.name))
        for extra in ("", *requirement.extras):
            if (requirement.name, extra) not in seen:
                seen.add((requirement.name, extra))
                for each in map(Requirement, installed.requires or ()):
                    if each.marker is None or each.marker.evaluate({"extra": extra}):
                        requirements.append(each)
    return found


def link(installed: Distribution, site: Path) -> None:
    """Make a distribution seen in another environment: its packages, and its programs."""
    for file in installed.files or ():
        kept = file if file.parts[0] == ".." else Path(file.parts[0])
        if "__pycache__" in kept.parts:
            continue
        target = Path(os.path.normpath(site / kept))
        if not target.exists() and sysconfig.get_path("data") in os.path.normpath(installed.locate_file(kept)):
            target.parent.mkdir(parents=True, exist_ok=True)
            target.symlink_to(os.path.normpath(installed.locate_file(kept)))


@pytest.mark.nightly
def test_the_first_notebook_runs_in_an_environment_made_only_from_binders_files(tmp_path):
    folder = tmp_path / "venv"
    venv.create(folder, symlinks=True, with_pip=False)
    (site,) = folder.glob("lib/python*/site-packages")
    needed = closure(wanted())
    del needed["agentbook"]
    for installed in needed.values():
        link(installed, site)
    shutil.unpack_archive(build(ROOT, "wheel", tmp_path / "dist"), site, "zip")

    store = tmp_path / "store"
    isolated = {"PATH": f"{folder}/bin:/usr/bin:/bin", "HOME": str(tmp_path), "AGENTBOOK_DIR": str(store)}
    command = [folder / "bin" / "python", "-m", "nbconvert", "--to", "notebook", "--execute", "--output-dir", tmp_path]
    done = subprocess.run(
        [*command, ROOT / "notebooks" / "00_start_here.ipynb"],
        capture_output=True,
        text=True,
        env={**isolated, "AGENTBOOK_SERVER_GRACE": "1"},
        cwd=tmp_path,
    )
    embedded.down(Settings(dir=store), force=True)
    assert done.returncode == 0, done.stderr


def test_binder_has_a_python_that_the_project_supports():
    """Left out, Binder would take one that is too old. Its builder, repo2docker 2026.12, has none newer than 3.14."""
    version = (BINDER / "runtime.txt").read_text().strip().removeprefix("python-")
    assert version in SpecifierSet(distribution("agentbook").metadata["Requires-Python"])
