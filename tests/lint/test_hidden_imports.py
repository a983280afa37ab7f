"""import-linter sees only import statements, so no package imports another one by a string."""

import re
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "agentbook"
BY_A_STRING = re.compile(r"""(?:import_module|__import__)\(\s*f?["']agentbook\.(\w+)""")


def test_a_string_imports_only_from_its_own_package():
    hidden = [
        f"{path.relative_to(PACKAGE)} imports {package}"
        for path in PACKAGE.glob("*/**/*.py")
        for package in BY_A_STRING.findall(path.read_text("utf-8"))
        if package != path.relative_to(PACKAGE).parts[0]
    ]
    assert not hidden
