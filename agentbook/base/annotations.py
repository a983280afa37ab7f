"""Read the annotations of the user's functions and classes, even if one of them names nothing.

Since Python 3.14, an annotation is evaluated only when it is read (PEP 649). Correct code may therefore name a class
that only type checkers import, and the functions of `inspect` then raise `NameError`.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, ForwardRef

if sys.version_info >= (3, 14):
    from annotationlib import Format

    _AS_FORWARD_REFERENCES: dict[str, Any] = {"annotation_format": Format.FORWARDREF}
    _AS_STRINGS: dict[str, Any] = {"format": Format.STRING}
else:
    _AS_FORWARD_REFERENCES: dict[str, Any] = {}
    _AS_STRINGS: dict[str, Any] = {}


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Do as `inspect.signature`, but return an annotation that names nothing as a `typing.ForwardRef`."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, **_AS_FORWARD_REFERENCES)


def annotations_of(definition: Callable[..., object]) -> dict[str, Any]:
    """Return the annotations of a function or a class. If one names nothing, return all as strings (PEP 563)."""
    try:
        return inspect.get_annotations(definition)
    except NameError:
        return inspect.get_annotations(definition, **_AS_STRINGS)


def reduce_forward_reference(reference: ForwardRef) -> object:
    """Pickle a forward reference as its text. One in a dataclass's field would bring all the globals of its class."""
    return partial(ForwardRef, module=reference.__forward_module__), (reference.__forward_arg__,)
