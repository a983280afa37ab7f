"""What the code of a generated call (`state_histories.py`) uses to report its state, and to meet a fault.

The Python tool's process imports this module, so it imports little.
"""

import os
import signal
from pathlib import Path

DATA = ("df", "log", "count", "extra")
CODE = ("math", "scaled", "Box", "box")


def describe(variables, files):
    """Return a state as one line. Of functions, classes and modules it has only the names."""
    data = {name: described(variables[name]) for name in DATA if name in variables}
    return f"{data} {[name for name in CODE if name in variables]} {sorted(files.items())}"


def described(value):
    if hasattr(value, "dtypes"):
        return repr([value.to_dict("split"), [str(dtype) for dtype in value.dtypes]])
    return repr(value)


def files_in(folder):
    paths = [path for path in Path(folder).rglob("*") if path.is_file()]
    return {f"./{path.relative_to(folder).as_posix()}": path.read_bytes() for path in paths}


def observe(variables, folder, *, runs_code):
    """Return what a call sees when it starts. The Python tool also tries the functions and classes."""
    seen = describe(variables, files_in(folder))
    if runs_code and "scaled" in variables:
        seen += f" {variables['scaled'](2)} {variables['math'].floor(2.5)}"
    if runs_code and "box" in variables:
        seen += f" {variables['box'].total()} {isinstance(variables['box'], variables['Box'])}"
    return f"<{seen}>"


def halfway(folder, position):
    """Note that this process is inside a call, and signal the worker if the test has set that trap."""
    folder = Path(folder)
    (folder / f"process-{os.getpid()}").touch()
    wanted, point, name, worker = os.environ.get("TRAP", "- - - -").split()
    if wanted != position:
        return
    if point == "halfway":
        os.kill(int(worker), signal.Signals[name])
    else:
        (folder / f"{point}-{worker}").write_text(name)
