"""`agentbook lab` activates its environment."""

import os
import subprocess
import sys
import venv

from support.deadlines import DEADLINE

from agentbook.base import system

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
