"""The pickles of functions and classes: which Python loads them, and what does not change them."""

import io
import pickle
import sys
from dataclasses import dataclass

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


@pytest.mark.skipif(sys.version_info < (3, 14), reason="Python 3.13 evaluates an annotation where it is defined.")
def test_the_models_code_is_stored_although_an_annotation_names_nothing():
    names = vars(pickling.main)
    exec("class Order:\n    lines: List[int]\ndef total(order: Order) -> Number:\n    return 7", names)
    stored = pickled([names.pop("Order"), names.pop("total")])
    order, total = pickle.loads(stored)
    assert b"List[int]" in stored
    assert total(order()) == 7


@pytest.mark.skipif(sys.version_info < (3, 14), reason="Python 3.13 evaluates an annotation where it is defined.")
def test_a_dataclass_that_names_itself_is_stored_without_the_other_variables():
    names = {"__name__": "__main__", "dataclass": dataclass, "other": "another variable"}
    exec("@dataclass\nclass Part:\n    parts: list[Part]", names)
    assert b"another variable" not in pickled(names["Part"])
