"""How an agent of Pydantic AI goes from a notebook to a child process: it holds things that pickle refuses."""

# pyright: basic
from __future__ import annotations

import io
from contextvars import Context, ContextVar
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

import cloudpickle
from pydantic_ai.agent import AbstractAgent
from pydantic_ai.models import Model

from agentbook.book.starting import check_startable
from agentbook.models.provider_client import maker_of


def dumps(value: object) -> bytes:
    _Pickler(file := io.BytesIO()).dump(value)
    return file.getvalue()


class _Pickler(cloudpickle.Pickler):
    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, ContextVar):
            try:
                return partial(_variable, default=Context().run(obj.get)), (obj.name,)
            except LookupError:
                return _variable, (obj.name,)
        if isinstance(obj, WeakValueDictionary):
            return WeakValueDictionary, (dict(obj),)
        if isinstance(obj, Model) and (make := maker_of(obj)) is not None:
            return make, ()
        if isinstance(obj, AbstractAgent) and obj.name is None:
            obj.name = check_startable(obj).name  # as its first run would: the child has no variable to call it by
        return super().reducer_override(obj)


def _variable(name: str, **default: object) -> ContextVar[object]:
    return ContextVar(name, **default)
