"""Where each library keeps the state that a tool may change (internals/any-library.md, Contexts).

The rest of a library's context, such as its usage and its callbacks, changes all the time, and is not watched.
Only the public names of these libraries are used.
"""

# pyright: basic, reportPrivateUsage=true

from __future__ import annotations

import dataclasses
import inspect
import sys
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from importlib import import_module
from typing import Any

from agentbook import Tool
from agentbook.adapters.api import ContextStore, with_note

_CONTEXT_PACKAGES = ("agents", "google.adk", "langchain", "langchain_core", "langgraph", "workflows")
"""The last is LlamaIndex's."""

_NAMED_TOOLS = (
    "agents.tool.FunctionTool",
    "anthropic.lib.tools.BetaAsyncFunctionTool",
    "anthropic.lib.tools.BetaFunctionTool",
    "google.adk.tools.base_tool.BaseTool",
    "langchain_core.tools.BaseTool",
    "smolagents.Tool",
)

_ADK_SUSPENSIONS = ("requested_tool_confirmations", "requested_auth_configs")

_GRAPH_RESULTS = frozenset({"langchain_core.ToolMessage", "langgraph.Command"})
_SDK_RESULTS = frozenset({"agents.ToolOutputText", "agents.ToolOutputImage", "agents.ToolOutputFileContent"})


def classes_of(value: object) -> list[str]:
    """Return a value's classes as ``package.Class``, most specific first, so that no library has to be imported."""
    return [f"{kind.__module__.partition('.')[0]}.{kind.__name__}" for kind in type(value).__mro__]


def is_instance(value: object, path: str) -> bool:
    """Return True if a value has the class ``module.Class``, or a subclass. This imports no library."""
    module, _, name = path.rpartition(".")
    kind = getattr(sys.modules.get(module), name, None)
    return isinstance(kind, type) and kind in type(value).__mro__


def is_function(value: object) -> bool:
    """Return True for a function or a method. `inspect.isroutine` would accept any object that has ``__get__``."""
    return inspect.isfunction(value) or inspect.ismethod(value)


def name_of_tool(tool: Any) -> str | None:
    """Return the name under which the model sees a function or a tool of a known library, or else None."""
    if is_instance(tool, "llama_index.core.tools.AsyncBaseTool"):
        return tool.metadata.get_name()
    if is_instance(tool, "crewai.tools.BaseTool"):
        return import_module("crewai.utilities.string_utils").sanitize_tool_name(tool.name)
    if isinstance(tool, Tool) or any(is_instance(tool, path) for path in _NAMED_TOOLS):
        return tool.name
    return tool.__name__ if is_function(tool) else None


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
    if "langgraph.runtime" not in sys.modules:
        return {}
    try:
        runtime = sys.modules["langgraph.runtime"].get_runtime()
    except (KeyError, RuntimeError):  # outside of a graph
        return {}
    if runtime is None:
        return {}
    roots: dict[str, object] = {"context": runtime.context}
    store = runtime.store
    if "langgraph.InMemoryStore" in classes_of(store):  # any other store keeps its items
        roots["store"] = ContextStore(partial(_items_in, store), lambda key, value: store.put(*key, value))
    if "deepagents.backends" in sys.modules:
        roots["files"] = _files_in(sys.modules["deepagents.backends"].StateBackend())
    return roots


def _items_in(store: Any) -> dict[object, object]:
    return {(item.namespace, item.key): item.value for item in store.search((), limit=sys.maxsize)}


def _files_in(backend: Any) -> ContextStore:
    """Return the files that deepagents keeps in a graph's state. In a graph without them, this store is unreadable."""

    def read() -> dict[str, object]:
        files = backend.download_files([match["path"] for match in backend.glob("{*,.*}").matches])
        # As strings, because secrets are not found in bytes.
        return {file.path: file.content.decode(errors="surrogateescape") for file in files}

    return ContextStore(read, lambda path, text: backend.upload_files([(path, text.encode(errors="surrogateescape"))]))


def _llama_index_roots(context: Any) -> dict[str, object]:
    store = context.store
    if "workflows.InMemoryStateStore" not in classes_of(store):  # any other store keeps its state
        return {}

    def read() -> dict[str, object]:
        state = _at_once(store.get_state())
        entries = state.items() if "workflows.DictState" in classes_of(state) else state
        return {key: value for key, value in entries if key != "memory"}  # the agent's own history

    return {"store": ContextStore(read, lambda key, value: _at_once(store.set(key, value)))}


def _at_once(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Return the result of an async method of a store in memory, which has nothing to wait for."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    coroutine.close()
    raise BlockingIOError("Another task has locked the store.")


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
    roots["artifacts"] = _adk_artifacts(context)
    roots["actions"] = ContextStore(read_actions, partial(setattr, context.actions))
    return roots


def _adk_artifacts(context: Any) -> ContextStore:
    service: Any = None
    if hasattr(context, "get_invocation_context"):
        service = context.get_invocation_context().artifact_service
    session = context.session

    def read_sessions() -> Mapping[str, object]:
        return dict.fromkeys(context.actions.artifact_delta, session.id)

    def check_session(name: str, saved_in: str) -> None:
        if saved_in != session.id:
            raise FileNotFoundError(name)

    if "google.InMemoryArtifactService" not in classes_of(service):  # at best, it has them for their own session
        return ContextStore(read_sessions, check_session)

    def read() -> dict[object, object]:
        owner = {"app_name": session.app_name, "user_id": session.user_id, "session_id": session.id}
        parts = {}
        for name in _at_once(context.list_artifacts()):
            for version in _at_once(service.list_versions(**owner, filename=name)):
                parts[name, version] = _at_once(context.load_artifact(name, version))
        return parts

    return ContextStore(read, lambda key, part: _at_once(context.save_artifact(key[0], part)))


def asks_to_suspend(arguments: Mapping[str, Any]) -> bool:
    """Return True if a tool of Google ADK has asked for a confirmation or a credential, and will be called again."""
    contexts = [argument for argument in arguments.values() if _is_from(argument, "google.adk")]
    actions = [context.actions for context in contexts if hasattr(context, "actions")]
    return any(getattr(action, name, None) for action in actions for name in _ADK_SUSPENSIONS)


def for_present_call(output: Any, arguments: Mapping[str, Any]) -> object:
    """Give the `ToolMessage` in a recorded result the id of the present call. After an edit, a call has a new id."""
    ids = [argument.tool_call_id for argument in arguments.values() if "langgraph.ToolRuntime" in classes_of(argument)]
    id_ = arguments.get("tool_call_id") or next(iter(ids), None)
    if not isinstance(id_, str):
        return output
    return _with_message(output, lambda _: {"tool_call_id": id_})


def noted_output(output: Any, note: str) -> object:
    """Return a tool's result with a note for the model. A result that its library interprets keeps its form."""
    if "llama_index.ToolOutput" in classes_of(output):
        block = import_module("llama_index.core.llms").TextBlock(text=note)
        return output.model_copy(update={"blocks": [block, *output.blocks]})
    if type(output) is tuple and len(output) == 2:  # LangChain's content and artifact
        return noted_output(output[0], note), output[1]
    parts = output if isinstance(output, list) and output else [output]
    if all(_GRAPH_RESULTS.intersection(classes_of(part)) for part in parts):
        noted = [_with_message(part, lambda old: {"content": _noted_content(old.content, note)}) for part in parts]
        return noted if parts is output else noted[0]
    if all(_SDK_RESULTS.intersection(classes_of(part)) for part in parts):
        return [import_module("agents").ToolOutputText(text=note), *parts]
    if parts is output and all(isinstance(part, dict) and "type" in part for part in parts):
        return _noted_content(parts, note)
    return with_note(output, note) or {"reviewer_note": note, "result": output}


def _noted_content(content: str | list[Any], note: str) -> object:
    """Put a note before a text, or before the content blocks of LangChain or Anthropic."""
    if isinstance(content, str):
        return with_note(content, note)
    return [{"type": "text", "text": note}, *content]


def _with_message(output: Any, changes: Callable[[Any], dict[str, object]]) -> object:
    """Return a `ToolMessage` with changed fields, also within a `Command`. Return any other output as it is."""
    classes = classes_of(output)
    if "langchain_core.ToolMessage" in classes:
        return output.model_copy(update=changes(output))
    if "langgraph.Command" in classes and isinstance(output.update, dict):
        messages = output.update.get("messages")
        if isinstance(messages, list) and messages:
            messages = [*messages[:-1], _with_message(messages[-1], changes)]
            return dataclasses.replace(output, update=output.update | {"messages": messages})
    return output
