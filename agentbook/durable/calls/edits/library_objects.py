"""Reads the prompts, models and tools in another library's agent, without knowing the library or running its code.

Such an object mixes its definition with clients, ids and a growing history. Taking any of those for an edit would send
requests in an unedited notebook, so only attributes with the usual names of settings count.
"""

from __future__ import annotations

import functools
import re
import sys
import uuid
from collections.abc import Iterator, Mapping
from contextlib import suppress
from enum import Enum
from types import FunctionType, MethodType, ModuleType, NoneType
from typing import Any, cast

from agentbook.durable.calls.code_fingerprints import captured_values
from agentbook.durable.calls.edits.user_code import (
    attributes_of,
    behavior_of,
    is_agentbooks,
    is_ordinary,
    is_secret,
    is_users,
    is_written_by_user,
)

_PROMPT = re.compile(r"(\w+_)?(prompt|instruction|template|description)s?|system(_message)?|role|goal|backstory")
_OPTION = re.compile(
    r"(\w+_)?(model|llm)(_name|_id)?|(\w*_)?kwargs|(model_)?settings|generate_content_config|thinking(_\w+)?"
    r"|temperature|top_[pk]|seed|\w+_penalty|max_(\w+_)?tokens|max_(steps|turns|iter|iterations)|reasoning|(\w+_)?effort"
    r"|verbosity|tool_choice|parallel_tool_calls|expected_output|edges"
    r"|(\w+_)?response_format|output_(type|cls)|(output_|args_)?schema"
)
_TEXT = re.compile(r"content|text|parts|messages")
"""The attributes that hold a prompt's text. Anywhere else they hold a conversation."""

_PARTS = re.compile(
    r"(\w+_)?(tool|toolset|(sub)?agent|handoff|guardrail|middleware|callback|plugin|node|graph|task|fallback)s?"
    r"(_by_name)?|branches|middle|steps__"
)
"""The containers that hold parts of an agent. Any other may grow while the agent works."""

_STATE = re.compile(
    r"(client|session|memory|saver|checkpointer|store|cache|history|state|context|service|executor|monitor|logger"
    r"|usage|result|response|output)s?$",
    re.IGNORECASE,
)
"""The ends of the names of attributes and classes that are not entered."""

_CONVERSATION_ID = re.compile(r"(thread|session|conversation)(_id)?", re.IGNORECASE)
_UUID = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}")

_SCALARS = (str, int, float, bool, NoneType)
_SEQUENCES = (list, tuple, set, frozenset)
_MOST_OBJECTS = 10_000
_MOST_ITEMS = 500
_MOST_NESTED = 5


class LibraryObject:
    """What defines a library's object, and the objects that it holds.

    Attributes:
        settings: a line for each object with settings. It is a set, because a library may copy an object at first use.
        code: the user's functions, methods and classes, and agentbook's definitions.
    """

    def __init__(self, root: object) -> None:
        self.settings: set[str] = set()
        self.code: list[object] = []
        pending = [(root, True)]
        seen = {(id(root), True)}
        for value, is_public in pending:  # the list grows during the loop
            for name, held in self._visit(value, is_public):
                # Libraries fill private attributes at first use, so only the user's code counts there.
                stays_public = is_public and (not name.startswith("_") or name == "_metadata")
                if _may_enter(name, held) and (id(held), stays_public) not in seen and len(seen) < _MOST_OBJECTS:
                    seen.add((id(held), stays_public))
                    pending.append((held, stays_public))

    def _visit(self, value: Any, is_public: bool) -> list[tuple[str, object]]:
        """Note the settings or the code in a value, and return what it holds, by name."""
        kind = type(cast("object", value))
        if kind is MethodType and _is_of_users_object(value):
            self.code.append(value)
            return []
        if _is_users_function(value) or issubclass(kind, type) or behavior_of(value) is not None:
            self.code.append(value)
            return []
        if kind is MethodType:
            return [("", value.__func__), ("", value.__self__)]
        if issubclass(kind, (dict, *_SEQUENCES)):
            return [("", item) for item in _items(value)]
        if is_users(kind):
            self.code.append(kind)
        elif kind not in (FunctionType, functools.partial) and not is_of_library(kind):
            return []
        members = _members(value)
        settings = _settings(members, 0, is_prompt=kind.__name__.endswith("Template")) if is_public else ""
        if settings:
            self.settings.add(f"{kind.__name__}({settings})")
        return list(members.items())


@functools.lru_cache(maxsize=1024)
def is_of_library(kind: type) -> bool:
    """Return whether a class or one of its bases is from an installed package, and may be part of an agent."""
    if _STATE.search(kind.__name__) and not is_users(kind):
        return False
    packages = {str(base.__module__).partition(".")[0] for base in kind.__mro__ if not is_users(base)}
    return bool(packages - sys.stdlib_module_names - {"agentbook", "pydantic"})


def is_random_id(name: str, value: object) -> bool:
    """Return whether a variable or an entry holds a conversation's id, which each Run All draws again."""
    return type(value) in (str, uuid.UUID) and bool(_CONVERSATION_ID.fullmatch(name) and _UUID.search(str(value)))


def _is_users_function(value: object) -> bool:
    return type(value) is FunctionType and is_written_by_user(value)


def _is_of_users_object(method: MethodType) -> bool:
    return _is_users_function(method.__func__) and not is_of_library(type(method.__self__))


def _may_enter(name: str, value: object) -> bool:
    kind = type(value)
    if not is_ordinary(value) or kind in _SCALARS or issubclass(kind, ModuleType):
        return False
    if issubclass(kind, type):  # only the user's schemas count
        return bool(_OPTION.fullmatch(name)) and is_users(value)
    if issubclass(kind, (dict, *_SEQUENCES)):
        return not name or bool(_PARTS.fullmatch(name.lstrip("_")))
    return not _STATE.search(name)


def _members(value: Any) -> dict[str, object]:
    """Return an object's attributes, or what a function has captured."""
    kind = type(cast("object", value))
    if kind is functools.partial:
        return {"": value.func, "tools": value.args, **value.keywords}
    if kind is FunctionType:
        wrapped = {"": attributes_of(value).get("__wrapped__")}
        return wrapped if is_agentbooks(value) and wrapped[""] is not None else captured_values(value) | wrapped
    members = attributes_of(value)
    # CrewAI fills its inputs into a text, and keeps the template.
    with suppress(AttributeError):
        for name, held in object.__getattribute__(value, "__pydantic_private__").items():
            if name.startswith("_original_") and type(held) is str:
                members[name.removeprefix("_original_")] = held
    return members


def _items(container: Any) -> list[object]:
    kind = type(cast("object", container))
    base: Any = next(base for base in (dict, *_SEQUENCES) if issubclass(kind, base))
    if base.__len__(container) > _MOST_ITEMS:
        return []
    if issubclass(kind, dict):
        return list(dict[object, object].values(container))
    return list(base.__iter__(container))


def _settings(members: Mapping[str, object], depth: int, *, is_prompt: bool) -> str:
    found: list[str] = []
    for name, value in sorted(members.items()):
        if value is None or name.startswith("_") or (is_secret(name) and not name.startswith("max_")):
            continue
        if _PROMPT.fullmatch(name) or (is_prompt and _TEXT.fullmatch(name)):
            text = _setting(value, depth, is_prompt=True)
        elif _OPTION.fullmatch(name):
            text = _setting(value, depth, is_prompt=False)
        elif _PARTS.fullmatch(name):
            text = ",".join(sorted(_names_in(value)))
        else:
            continue
        if text:
            found.append(f"{name}={text}")
    if found and type(members.get("name")) is str:
        found.append(f"name={members['name']}")
    return " ".join(found)


def _setting(value: Any, depth: int, *, is_prompt: bool) -> str:
    kind = type(cast("object", value))
    if kind in _SCALARS:
        return repr(value)
    if depth > _MOST_NESTED or not is_ordinary(value) or issubclass(kind, type):
        return ""
    if issubclass(kind, Enum):
        return value.name
    if issubclass(kind, _SEQUENCES):
        texts = [_setting(item, depth + 1, is_prompt=is_prompt) for item in _items(value)]
        return ",".join(sorted(texts) if issubclass(kind, set | frozenset) else texts)
    if kind is dict:
        entries = {name: held for name, held in cast("dict[object, object]", value).items() if type(name) is str}
        return _settings(entries, depth + 1, is_prompt=is_prompt)
    if is_of_library(kind):
        return f"{kind.__name__}({_settings(_members(value), depth + 1, is_prompt=is_prompt)})"
    return ""


def _names_in(parts: object) -> Iterator[str]:
    """Yield the names of an agent's tools or sub-agents, which show that one has moved to another agent."""
    if type(parts) not in (dict, *_SEQUENCES):
        return
    for part in filter(is_ordinary, _items(parts)):
        name = part.__name__ if type(part) is FunctionType else attributes_of(part).get("name")
        if type(name) is str:
            yield name
