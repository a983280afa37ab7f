"""Python 3.11 has no `typing.override`, so a renamed method would silently give a cell the behavior of a worker."""

import inspect

from agentbook.blocks import runtime


def test_each_private_method_of_the_cell_runtime_overrides_one():
    orphans = [
        f"{kind.__name__}.{name}"
        for _, kind in inspect.getmembers(runtime, inspect.isclass)
        if kind.__module__.startswith("agentbook.blocks.")
        for name, _ in inspect.getmembers(kind, inspect.isfunction)
        if name.startswith("_") and not hasattr(kind.__base__, name)
    ]
    assert orphans == []
