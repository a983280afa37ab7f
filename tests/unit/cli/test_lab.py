"""`agentbook lab` activates its environment, and gives the lessons their own books."""

import os
import subprocess
import sys
import venv

from support.deadlines import DEADLINE

from agentbook.base import system
from agentbook.cli.server import _reserve_books

JUPYTERLAB = """
import os
os.system('python3 -c "import sys; print(sys.prefix)"')
del os.environ["PYTHONPATH"]
os.system("pip --version")
"""


def test_an_environment_without_pip_does_not_use_that_of_another_python(tmp_path):
    builder = venv.EnvBuilder(symlinks=not system.EXE)
    builder.create(tmp_path / "env")
    python = builder.ensure_directories(tmp_path / "env").env_exe
    (tmp_path / "jupyterlab.py").write_text(JUPYTERLAB)
    paths = {"PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path]), "JUPYTER_RUNTIME_DIR": str(tmp_path / "run")}

    command = [python, "-m", "agentbook", "lab", "--notebooks", str(tmp_path)]
    done = subprocess.run(command, env=os.environ | paths, capture_output=True, text=True, timeout=DEADLINE, check=True)

    assert done.stdout.splitlines()[-1] == str(tmp_path / "env")
    assert "No module named pip" in done.stderr


def test_each_folder_of_lessons_gets_its_own_default_book(tmp_path):
    (tmp_path / "example").mkdir()
    for folder in (tmp_path, tmp_path / "example"):
        (folder / "lesson.ipynb").touch()
    _reserve_books(tmp_path)
    assert sorted(tmp_path.rglob(".agentbook")) == [tmp_path / ".agentbook", tmp_path / "example" / ".agentbook"]
