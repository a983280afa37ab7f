"""The pickles of functions and classes: which Python loads them, and what does not change them."""

import io
import pickle

import pytest

from agentbook.agents.python_tool import pickling


def pickled(value):
    file = io.BytesIO()
    pickling.Pickler(file, protocol=5).dump(value)
    return file.getvalue()


def test_a_function_of_another_python_is_refused(monkeypatch):
    stored = pickled(lambda number: 2 * number)
    assert pickle.loads(stored)(21) == 42

    monkeypatch.setattr(pickling, "_PYTHON", "3.99")
    with pytest.raises(ValueError, match=r"compiled by Python 3\.\d+, and this is Python 3\.99"):
        pickle.loads(stored)


def test_reading_the_annotations_of_a_class_does_not_change_its_pickle():
    class Plain:
        pass

    class Order:
        cents: int

    before = pickled([Plain, Order])
    assert b"cents" in before
    assert (Plain.__annotations__, Order.__annotations__) == ({}, {"cents": int})
    assert pickled([Plain, Order]) == before
