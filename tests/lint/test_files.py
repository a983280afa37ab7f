"""No file depends on one machine, registry or operating system."""

from __future__ import annotations

import re
import tomllib

import pytest
from lint.repository import texts

import agentbook

REGISTRIES = re.compile(
    r"(?:pypi|pythonhosted|npmjs|yarnpkg|jsdelivr|unpkg|esm|ghcr|docker)\.(?:org|com|net|io|sh)\b|deb\.debian\.org",
)
BY_NAME = re.compile(r"""(?<![\w./-])agentbook\[[\w{]|(pipx?3? install|uv add) (-\S+ )*\\?["']?agentbook(?![\w/-])""")
MACHINE_PATHS = re.compile(r"(?<![\w.~:/$}<-])/(?:work|root|home|Users)(?![\w.-])")


def matches(pattern: re.Pattern[str]) -> list[str]:
    """Where a pattern occurs, as file:line: line."""
    return [
        f"{name}:{number}: {line.strip()[:160]}"
        for name, text in texts().items()
        for number, line in enumerate(text.splitlines(), 1)
        if pattern.search(line)
    ]


def test_no_file_names_the_host_of_a_registry() -> None:
    assert matches(REGISTRIES) == []


def test_only_the_published_readme_installs_the_package_by_its_name() -> None:
    # Until the first release, that name finds nothing on PyPI, or a stranger's package.
    allowed = (
        "pyproject.toml",  # its extras include each other
        "hatch_build.py",
        "tests/packaging/test_distributions.py",
        "tests/support/wheel_reader.py",
    )
    assert [match for match in matches(BY_NAME) if not match.startswith(allowed)] == []


def test_no_file_holds_a_path_of_one_machine() -> None:
    assert matches(MACHINE_PATHS) == []


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("cd /{}/x", True),
        ('"/{}"', True),
        ("../{}/x", False),
        ("a/{}/x", False),
        ("http://{}/x", False),
        ("/{}er", False),
    ],
)
def test_a_machine_path_is_told_from_a_relative_one(text: str, found: bool) -> None:
    assert bool(MACHINE_PATHS.search(text.format("work"))) is found


NOT_EVERYWHERE = re.compile(
    r'(sys\.platform|platform\.system|(import|from) (fcntl|termios|pty|pwd|grp|resource|msvcrt)|"/(proc|dev|tmp)'
    r"|os\.(name|fork|register_at_fork|exec\w+|killpg|setsid|gete?[ug]id|uname|f?statvfs|waitpid|fchmod|p(read|write))"
    r"|os\.(O_CLOEXEC|O_DIRECTORY|O_NOFOLLOW|fdatasync|set_blocking|posix_\w+)|time\.(CLOCK_\w+|clock_gettime|tzset)"
    r"|signal\.(SIG(?!INT|TERM|_)\w+|pthread_\w+|alarm|setitimer)|select\.(e?poll|select)|socket\.AF_UNIX)\b"
)


def modules_with(pattern: re.Pattern[str]) -> set[str]:
    return {name for name, text in texts().items() if re.fullmatch(r"agentbook/.*\.py", name) and pattern.search(text)}


def test_one_file_holds_what_differs_between_systems() -> None:
    # The fork server runs only where `system.FORKS`, and only `system.shielded` starts the stand-in.
    programs = {"agentbook/base/fork_server.py", "agentbook/base/stand_in.py"}
    assert modules_with(NOT_EVERYWHERE) == {"agentbook/base/system.py", *programs}


def test_no_text_file_has_the_encoding_of_its_machine() -> None:
    assert modules_with(re.compile(r'(\.(read|write)_text\(|open\((.*, )?"[rwax]\+?"[,)])(?!.*utf-8)')) == set()


def test_the_newest_release_in_the_changelog_is_this_version() -> None:
    version = tomllib.loads(texts()["pyproject.toml"])["project"]["version"]
    newest = re.search(r"^## (?!Unreleased)(\S+)", texts()["CHANGELOG.md"], re.MULTILINE)
    assert newest
    assert newest[1] == version == agentbook.__version__
