"""A kernel with the versions that Colab brings (`colab.txt`), into which agentbook is installed while it runs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import nbformat
import pytest
from support.distributions import ROOT, build
from support.kernels import WIDGET, Kernel

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded


def installed(folder: Path) -> set[str]:
    return {each.stem for each in folder.glob("lib/python3.13/site-packages/*.dist-info")}


@pytest.fixture(scope="module")
def colab(tmp_path_factory):
    """The kernel after ``%pip install``, and the distributions before and after it."""
    if not (base := os.environ.get("AGENTBOOK_COLAB_PYTHON")):
        pytest.skip("no Python for Colab: set AGENTBOOK_COLAB_PYTHON to a Python 3.13")
    folder = tmp_path_factory.mktemp("colab")
    venv, quickly = folder / "venv", ["--quiet", "--no-compile", "--disable-pip-version-check"]
    python = str(venv / "bin" / "python")
    subprocess.run([base, "-m", "venv", "--without-pip", venv], check=True)
    wanted = ["pip", "-r", Path(__file__).with_name("colab.txt")]
    subprocess.run([sys.executable, "-m", "uv", "pip", "install", "--quiet", "--python", python, *wanted], check=True)
    before = installed(venv)
    kernel = Kernel(folder, python).start()
    try:
        kernel.execute(f"import chardet, sys; sys.path.remove({str(ROOT)!r})")
        kernel.execute(f"%pip install {' '.join(quickly)} '{build(ROOT, 'wheel', folder / 'dist')}[notebook]'")
        kernel.execute("%load_ext agentbook")
        yield kernel, before, installed(venv)
    finally:
        kernel.stop()
        embedded.down(Settings(dir=folder / "store"), force=True)


def test_pip_install_replaces_only_colabs_chardet_and_adds_no_front_end(colab):
    _, before, after = colab
    added = {each.partition("-")[0] for each in after - before}
    assert before - after == {"chardet-5.2.0"}
    assert "agentbook" in added
    assert "jupyterlab" not in added


def test_a_notebook_runs_without_a_restart_and_its_widgets_answer(colab):
    kernel, _, _ = colab
    cells = nbformat.read(ROOT / "notebooks" / "10_replay.ipynb", as_version=4).cells
    widgets = []
    for source in [cell.source for cell in cells if cell.cell_type == "code"]:
        cell = kernel.execute(source)
        assert kernel.reply(cell.message, 0)["status"] == "ok", (source, cell.errors, cell.text)
        widgets += [each["data"][WIDGET]["model_id"] for each in cell.displays if WIDGET in each["data"]]
    kernel.send(widgets[0], {"type": "snapshot", "id": "view"})
    assert kernel.until(lambda: [each for each in kernel.told(widgets[0]) if each["type"] == "snapshot"])


def test_only_a_guess_of_an_encoding_asks_for_a_restart(colab):
    kernel, _, _ = colab
    kernel.execute("from agentbook.base.text_decoding import decoded")
    assert "'12 €'" in kernel.value("decoded('12 €'.encode())")
    cell = kernel.execute("decoded('12 €'.encode('cp1252'))")
    assert "Restart the kernel" in kernel.reply(cell.message, 0)["evalue"]


def test_the_tab_key_completes_our_magics(colab):
    kernel, _, _ = colab
    assert "'after_intent'" in kernel.value("get_ipython().complete('after_in', '%crash after_in', 15)[1]")
