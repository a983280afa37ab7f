"""Journals identify a class by its module. One of agentbook's own classes is found even after it has moved."""

from agentbook import Budget
from agentbook.base.codec import decode, encode


def test_library_class_is_stored_under_its_module_name() -> None:
    fields = {"max_tokens": None, "max_cost": 0.5, "max_model_calls": 40}
    stored = {"$type": "dataclass", "class": "agentbook.durable.runs.budgets:Budget", "fields": fields}
    assert encode(Budget(max_cost=0.5, max_model_calls=40)) == stored
    assert decode(stored) == Budget(max_cost=0.5, max_model_calls=40)


def test_library_class_is_restored_after_it_has_moved_to_another_module() -> None:
    stored = encode(Budget(max_cost=0.5)) | {"class": "agentbook.durable.limits:Budget"}
    assert decode(stored) == Budget(max_cost=0.5)
