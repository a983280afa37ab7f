"""Code that asks at the keyboard, as a tool may after its `%%turn` cell has ended, is told of approvals."""

import getpass
import io

import pytest

from agentbook.durable.journal.tool_results import error_info


@pytest.mark.filterwarnings("ignore::getpass.GetPassWarning")
@pytest.mark.parametrize("read", [input, getpass.fallback_getpass])  # `getpass` itself would open the terminal
def test_a_prompt_without_a_keyboard_names_approvals(read, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO())
    with pytest.raises(EOFError) as raised:
        read("Sure?")
    assert "approve=" in error_info(raised.value).message


def test_the_end_of_a_file_gets_no_advice():
    assert error_info(EOFError("Ran out of input")).message == "Ran out of input"
