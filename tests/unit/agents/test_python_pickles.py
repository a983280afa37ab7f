"""A stored function is loaded only by the version of Python that has compiled it."""

import io
import pickle

import pytest

from agentbook.agents.python_tool import pickling


def test_a_function_of_another_python_is_refused(monkeypatch):
    file = io.BytesIO()
    pickling.Pickler(file, protocol=5).dump(lambda number: 2 * number)
    assert pickle.loads(file.getvalue())(21) == 42

    monkeypatch.setattr(pickling, "_PYTHON", "3.99")
    with pytest.raises(ValueError, match=r"compiled by Python 3\.\d+, and this is Python 3\.99"):
        pickle.loads(file.getvalue())
