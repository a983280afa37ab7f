"""What the traceback of a call's error shows: whose code has raised it, and whether a client had sent a request before.

The user's code is recognized by its package and not by its path, so that a checkout behaves like an installed copy.
"""

from __future__ import annotations

import dis
import functools
import re
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from operator import attrgetter
from types import FrameType
from typing import Any

_own_packages: ContextVar[frozenset[str]] = ContextVar("own_packages", default=frozenset({"__main__"}))
"""The script or notebook, and the packages of the workflows, handlers and blocks around the current code."""

_CALLERS = ("agentbook", "asyncio", "concurrent", "contextlib")
"""The packages between the code of a run and the function of its call."""

_MISFIT = re.compile(r"\(\) (got an unexpected keyword|got multiple values|missing \d+ required|takes .* given)")


def _may_have_sent(retries: Any) -> bool:
    """Return whether one of urllib3's earlier tries has got further than connecting."""
    return any(type(earlier.error).__name__ not in _NO_CONNECTION for earlier in retries.history)


_NO_CONNECTION = ("NewConnectionError", "NameResolutionError", "ConnectTimeoutError")

_EARLIER_REQUESTS: dict[tuple[str, str], Callable[[Any], object]] = {
    ("", "retries_taken"): bool,  # the SDKs of OpenAI and Anthropic, and others from the same generator
    ("backoff", "tries"): lambda tries: tries > 1,
    ("botocore", "attempts"): lambda attempts: attempts > 1,
    ("httpx", "history"): bool,  # redirects
    ("httpx2", "history"): bool,
    ("requests", "hist"): bool,
    ("stripe", "num_retries"): bool,
    ("tenacity", "retry_state"): lambda state: state.attempt_number > 1,
    ("urllib3", "retries"): _may_have_sent,
}
"""The local variables in which clients count their own requests, by package and name. "" stands for any package."""


def declare_own(function: object) -> None:
    """Count the package of a workflow or a handler as the user's code, for the rest of the current task."""
    _own_packages.set(_own_packages.get() | {package_of(function)})


def declare_caller_own() -> None:
    """Count the package that is calling agentbook as the user's code, for the rest of the current task."""
    frames = (frame for frame, _ in traceback.walk_stack(None))
    packages = (package for package in map(_package_in, frames) if package not in _CALLERS)
    _own_packages.set(_own_packages.get() | {next(packages, "__main__")})


def package_of(function: object) -> str:
    return home_of(function).partition(".")[0]


def home_of(function: object) -> str:
    """Return the name of the module that defines a function, a method or a callable object, or ""."""
    while isinstance(function, functools.partial):
        function = function.func  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType] - of any function
    module = getattr(function, "__module__", None)
    return module if isinstance(module, str) else ""


def is_own_raise(error: BaseException, home: str) -> bool:
    """Return whether a ``raise`` statement in the user's code has raised an error.

    Args:
        home: a module or package that is the user's too: the package of a tool, or the module of a step's function.
            Not the whole package of that function, which may be a library's.
    """
    last = error.__traceback__
    if last is None or isinstance(error, AssertionError):  # an assertion often checks the reply to the effect
        return False
    while last.tb_next is not None:
        last = last.tb_next
    instruction = dis.opname[last.tb_frame.f_code.co_code[last.tb_lasti]]
    return instruction == "RAISE_VARARGS" and is_own(last.tb_frame, home)


def is_own(frame: FrameType, home: str) -> bool:
    """Return whether a frame executes the user's code. `home` is as for `is_own_raise`."""
    module = str(frame.f_globals.get("__name__", ""))
    package = _package_in(frame)
    if module == "__main__" or package in _own_packages.get():
        return True
    is_at_home = bool(home) and (module == home or module.startswith(f"{home}."))
    return is_at_home and package != "agentbook" and package not in sys.stdlib_module_names


def is_before_function(error: BaseException) -> bool:
    """Return whether an error has passed no frame of a call's function. A built-in function has no frames."""
    return all(_package_in(frame) in _CALLERS for frame in _frames(error))


def is_misfit(error: BaseException) -> bool:
    """Return whether the arguments of a call do not fit its function, which has therefore not started."""
    return type(error) is TypeError and _MISFIT.search(str(error)) is not None and is_before_function(error)


def follows_other_request(error: BaseException) -> bool:
    """Return whether a client has raised an error after its own retry, or after a redirect."""
    with suppress(AttributeError, TypeError):  # only requests and httpx have these
        if any(earlier.status_code in (302, 303) for earlier in attrgetter("response.history")(error)):
            return True
    for frame in _frames(error):
        package = _package_in(frame)
        for (client, name), has_sent in _EARLIER_REQUESTS.items():
            if client in ("", package) and name in frame.f_locals:
                with suppress(AttributeError, TypeError):  # another function of that client has such a variable
                    if has_sent(frame.f_locals[name]):
                        return True
    return False


def _frames(error: BaseException) -> Iterator[FrameType]:
    return (frame for frame, _ in traceback.walk_tb(error.__traceback__))


def _package_in(frame: FrameType) -> str:
    return str(frame.f_globals.get("__package__") or frame.f_globals.get("__name__", "")).partition(".")[0]
