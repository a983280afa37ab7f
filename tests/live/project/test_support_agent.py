"""A copy of notebooks/support_agent does what docs/how-to/support-agent.md says."""

import re
import runpy
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.processes import environment

ROOT = Path(__file__).parents[3]
EXAMPLE = ROOT / "notebooks/support_agent"
PAGE = (ROOT / "docs/how-to/support-agent.md").read_text("utf-8")
PYTEST = ("-m", "pytest", "-qx", "--color=no")


@pytest.fixture
def copy(book, settings, tmp_path, monkeypatch):
    """Work in a copy of the example, whose processes use the test's book."""
    folder = shutil.copytree(EXAMPLE, tmp_path / "copy", ignore=shutil.ignore_patterns(".*", "*.db", "__pycache__"))
    monkeypatch.chdir(folder)
    for name, value in environment(settings).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    return folder


def python(*arguments, exit_code=0):
    done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True)
    assert done.returncode == exit_code, done.stdout + done.stderr
    return done.stdout


def test_the_page_quotes_the_files():
    quotes = re.findall(r"<!-- skip: from (\S+) -->\n```python\n(.*?)```", PAGE, re.DOTALL)
    assert quotes
    for name, code in quotes:
        assert code in (EXAMPLE / name).read_text("utf-8")


def test_its_own_tests_pass(copy):
    python(*PYTEST)


def test_its_crash_test_fails_if_the_refund_is_declared_safe(copy):
    source = copy / "support.py"
    source.write_text(re.sub(r"(?s)@tool\(\n.*?\n\)", '@tool(replay="safe")', source.read_text()))
    assert "[3400, 3400] == [3400]" in python(*PYTEST, "-k", "crash_after_the_payment", exit_code=1)


def test_its_notebook_shows_the_same_payments_in_a_second_kernel(copy):
    for _ in range(2):
        python(*PYTEST, "-p", "nbval.plugin", "--nbval", "--nbval-current-env", "support.ipynb")


@pytest.fixture
def bank(copy, monkeypatch):
    with runpy.run_path("bank.py")["Bank"]() as bank:
        monkeypatch.setenv("BANK_URL", bank.url)
        bank.start()
        yield bank
        bank.shutdown()


def test_a_worker_finishes_an_approved_ticket(bank, book):
    submit, approve = map(shlex.split, re.findall(r"(?m)^(?:python submit|agentbook approve).*", PAGE))
    with subprocess.Popen([sys.executable, "-m", "agentbook", "worker", "support.py"]) as worker:
        try:
            assert "is waiting" in python(*submit[1:])
            assert bank.paid(45) == []
            python("-m", *approve)
            assert "refunded $219.00" in book.get("ticket-5").wait()
        finally:
            worker.terminate()
    assert bank.paid(45) == [21900]


def test_without_a_worker_a_submitted_ticket_waits_for_one(bank, book):
    with subprocess.Popen([sys.executable, "submit.py", "t", "Hello."], stderr=subprocess.PIPE, text=True) as script:
        try:
            assert "No worker has answered" in script.stderr.readline()
        finally:
            script.kill()
    assert book.get("t").journal() == []
