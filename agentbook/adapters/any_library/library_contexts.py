"""Where each library keeps the state that a tool may change (internals/any-library.md, Contexts).

The rest of a library's context, such as its usage and its callbacks, changes all the time, and is not watched.
"""

# pyright: basic, reportPrivateUsage=true

from __future__ import annotations

import dataclasses
import inspect
import sys
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import Any
from urllib.parse import unquote

from agentbook.adapters.api import ContextStore

_CONTEXT_PACKAGES = ("agents", "google.adk", "langchain", "langchain_core", "langgraph", "workflows")
"""The last is LlamaIndex's."""

_ADK_SUSPENSIONS = ("requested_tool_confirmations", "requested_auth_configs")


def classes_of(value: object) -> list[str]:
    """Return a value's classes as ``package.Class``, most specific first, so that no library has to be imported."""
    return [f"{kind.__module__.partition('.')[0]}.{kind.__name__}" for kind in type(value).__mro__]


def name_of_tool(tool: Any) -> str | None:
    """Return the name under which the model sees a tool of any library. Return None for any other value."""
    classes = classes_of(tool)
    if "llama_index.BaseTool" in classes:
        return tool.metadata.get_name()
    if "crewai.BaseTool" in classes:
        return import_module("crewai.utilities.string_utils").sanitize_tool_name(tool.name)
    if inspect.isroutine(tool):
        return getattr(tool, "name", None) or tool.__name__
    return getattr(tool, "name", None) if any(kind.endswith("Tool") for kind in classes) else None


def is_injected(value: object) -> bool:
    """Return True for a library's context object, which holds the state of the whole run."""
    return any(_is_from(value, package) for package in _CONTEXT_PACKAGES)


def _is_from(value: object, package: str) -> bool:
    return f"{type(value).__module__}.".startswith(f"{package}.")


def roots_of(arguments: Mapping[str, Any]) -> dict[str, object]:
    """Return the objects that a call with these arguments may change, by the names under which a user knows them."""
    roots = _graph_roots()
    for name, argument in arguments.items():
        if _is_from(argument, "google.adk"):
            roots |= _adk_roots(argument)
        elif "workflows.Context" in classes_of(argument):
            roots |= _llama_index_roots(argument)
        elif isinstance(argument, dict) and {"callbacks", "configurable"} <= argument.keys():  # LangChain's
            configurable = argument["configurable"].items()
            roots |= {f"config[{key!r}]": value for key, value in configurable if not key.startswith("__")}
        elif is_injected(argument):
            roots |= {part: getattr(argument, part) for part in ("context", "state") if hasattr(argument, part)}
        else:
            roots[name] = argument
    return roots


def _graph_roots() -> dict[str, object]:
    """Return what any code in a node of LangGraph can reach without an argument."""
    if "langgraph.config" not in sys.modules:
        return {}
    try:
        configurable = sys.modules["langgraph.config"].get_config().get("configurable", {})
    except RuntimeError:  # outside of a graph
        return {}
    runtime = configurable.get("__pregel_runtime")
    roots: dict[str, object] = {"context": getattr(runtime, "context", None)}
    send: Any = configurable.get("__pregel_send")
    if hasattr(send, "__self__"):  # the state backend of deepagents adds its files to the writes of the node
        roots["writes"] = ContextStore(partial(_by_channel, send.__self__), lambda key, value: send([(key[0], value)]))
    store: Any = getattr(runtime, "store", None)
    if "langgraph.InMemoryStore" in classes_of(store):  # any other store keeps its items
        roots["store"] = ContextStore(partial(_items_in, store), lambda key, value: store.put(*key, value))
    return roots


def _by_channel(writes: Any) -> dict[object, object]:
    counts = Counter[str]()
    values = {}
    for channel, value in list(writes):
        if not channel.startswith("__"):
            values[channel, counts[channel]] = value
            counts[channel] += 1
    return values


def _items_in(store: Any) -> dict[object, object]:
    namespaces = list(store._data.items())
    return {(namespace, key): item.value for namespace, items in namespaces for key, item in list(items.items())}


def _llama_index_roots(context: Any) -> dict[str, object]:
    try:
        storage = context.store._memory_storage
    except (AttributeError, RuntimeError):  # only a store in memory loses its state
        return {}

    def read() -> dict[str, object]:
        state = storage.load_sync().data  # each write replaces it with a copy
        entries = vars(state) | getattr(state, "_data", {})
        return {key: value for key, value in entries.items() if key != "memory"}  # the agent's own history

    return {"store": ContextStore(read, lambda key, value: setattr(storage.load_sync().data, key, value))}


def _adk_roots(context: Any) -> dict[str, object]:
    if not hasattr(getattr(context, "state", None), "to_dict"):
        return {}
    state = ContextStore(context.state.to_dict, context.state.__setitem__)
    if not hasattr(context, "actions"):
        return {"state": state}

    def read_actions() -> dict[str, object]:
        others = ("state_delta", *_ADK_SUSPENSIONS)
        return {name: value for name, value in vars(context.actions).items() if name not in others}

    roots: dict[str, object] = {"state": dataclasses.replace(state, assigned=lambda: context.actions.state_delta)}
    with suppress(AttributeError):
        roots["artifacts"] = _adk_artifacts(context)
    roots["actions"] = ContextStore(read_actions, partial(setattr, context.actions))
    return roots


def _adk_artifacts(context: Any) -> ContextStore:
    owner = context
    while hasattr(owner._invocation_context.artifact_service, "tool_context"):  # within an `AgentTool`
        owner = owner._invocation_context.artifact_service.tool_context
    service = owner._invocation_context.artifact_service
    session = owner.session

    def read_sessions() -> dict[str, object]:
        return {name: session.id for name in context.actions.artifact_delta if not name.startswith("user:")}

    def check_session(name: str, saved_in: str) -> None:
        if saved_in != session.id:
            raise FileNotFoundError(name)

    if "google.InMemoryArtifactService" not in classes_of(service):  # it still has them, but only for their session
        return ContextStore(read_sessions, check_session)

    def read() -> dict[object, object]:
        parts = {}
        for path, versions in list(service.artifacts.items()):
            app, user, scope, name = path.split("/", 3)
            if (unquote(app), unquote(user)) == (session.app_name, session.user_id) and (
                unquote(scope) == session.id or name.startswith("user:")
            ):
                parts |= {(name, version): entry.data for version, entry in enumerate(versions)}
        return parts

    def save(key: tuple[str, int], part: object) -> None:
        with suppress(StopIteration):
            context.save_artifact(key[0], part).send(None)  # in memory, this coroutine never waits

    return ContextStore(read, save)


def asks_to_suspend(arguments: Mapping[str, Any]) -> bool:
    """Return True if a tool of Google ADK has asked for a confirmation or a credential, and will be called again."""
    contexts = [argument for argument in arguments.values() if _is_from(argument, "google.adk")]
    actions = [context.actions for context in contexts if hasattr(context, "actions")]
    return any(getattr(action, name, None) for action in actions for name in _ADK_SUSPENSIONS)


def for_present_call(output: Any, arguments: Mapping[str, Any]) -> object:
    """Give the `ToolMessage` in a recorded result the id of the present call. After an edit, a call has a new id."""
    ids = [argument.tool_call_id for argument in arguments.values() if "langgraph.ToolRuntime" in classes_of(argument)]
    id_ = arguments.get("tool_call_id") or next(iter(ids), None)
    return _with_id(output, id_) if isinstance(id_, str) else output


def _with_id(output: Any, id_: str) -> object:
    classes = classes_of(output)
    if "langchain_core.ToolMessage" in classes:
        return output.model_copy(update={"tool_call_id": id_})
    if "langgraph.Command" in classes and isinstance(output.update, dict):
        messages = output.update.get("messages")
        if isinstance(messages, list) and messages:
            messages = [*messages[:-1], _with_id(messages[-1], id_)]
            return dataclasses.replace(output, update=output.update | {"messages": messages})
    return output
