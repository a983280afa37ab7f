"""The process that executes the model's code.

It is only a cache of loaded values. After each call it forgets whatever has changed, and the next call loads that from
its stored form. So a new process behaves as this one does.
"""

# pyright: basic, reportPrivateUsage=true

from __future__ import annotations

import ast
import builtins
import contextlib
import contextvars
import io
import linecache
import logging
import os
import pickle
import sys
import tempfile
import traceback
import types
from collections.abc import Collection, Generator
from importlib import import_module
from pathlib import Path
from typing import IO, Any, NamedTuple

from agentbook.agents.python_tool import displays, leftovers, pickling
from agentbook.agents.python_tool.messages import ClassWanted, Phase, Reply, Request, receive, send
from agentbook.agents.python_tool.pickling import CODE, EARLIER_CODE
from agentbook.base import system
from agentbook.base.codec import class_names
from agentbook.base.codec.scalars import escape_surrogates
from agentbook.base.errors import AgentbookError, ValueNotJournalable
from agentbook.base.state import folders
from agentbook.base.state.values import Packed, StoredValue, pack, pack_as_pickle, unpickle

_MOST_FRAMES = 8
_LONGEST_TEXT = 100_000
"""Far more than the worker keeps. The worker cuts a text after it has redacted it."""

_variables = vars(pickling.main)
_EMPTY = dict(_variables)

_user_classes = types.ModuleType("__main__")
"""Stands for ``__main__`` except while the code runs, because stored data names the classes of the user's."""


class _Loaded(NamedTuple):
    sha256: str
    value: object
    fingerprint: pickling.Fingerprint | None


class _Unloadable:
    """Stands for a stored value that cannot be loaded, so that the code can still replace or delete it."""

    def __init__(self, note: str) -> None:
        self._note = note

    def _refuse(self, *_: object, **__: object) -> Any:
        raise RuntimeError(self._note)

    __getattr__ = __call__ = __getitem__ = __bool__ = __eq__ = __repr__ = __reduce_ex__ = _refuse


class Interpreter:
    """Answers the worker's requests, one at a time."""

    def __init__(self, requests: IO[bytes], replies: IO[bytes], folder: Path, guard: int) -> None:
        self._guard = guard
        self._requests = requests
        self._replies = replies
        self._folder = folder
        self._objects: dict[str, bytes] = {}
        self._loaded: dict[str, _Loaded] = {}
        self._condition_at_start = leftovers.condition(self._guard)

    def serve(self) -> None:
        request, objects = receive(self._requests)
        assert isinstance(request, Request)
        self._objects.update(zip(request.sent, objects, strict=True))
        self._objects = {digest: self._objects[digest] for digest in request.digests}
        # In a new context, which holds the settings of decimal and numpy.
        reply, new_objects = contextvars.Context().run(self._answer, request)
        self._objects |= new_objects
        send(self._replies, reply, new_objects.values())

    def _answer(self, request: Request) -> tuple[Reply, dict[str, bytes]]:
        reply = Reply()
        modules = dict(sys.modules)
        checkout = Path(tempfile.mkdtemp(dir=self._folder)).resolve()
        with leftovers.working_in(checkout):
            packed = self._call(request, checkout, reply)
            if leftovers.forget_modules_of(checkout, modules):
                self._loaded.clear()  # a value may be an instance of one of their classes
            _variables.clear()
        system.remove_folder(checkout)
        try:
            leftovers.reset_libraries()
        except Exception:  # noqa: BLE001 - the code may have broken a library, which is no reason to lose its result
            reply.is_reusable = False
        reply.is_reusable &= leftovers.condition(self._guard) == self._condition_at_start
        reply.packed = {name: value.stored for name, value in packed.items()}
        return reply, {digest: data for value in packed.values() for digest, data in value.objects.items()}

    def _call(self, request: Request, checkout: Path, reply: Reply) -> dict[str, Packed]:
        """Fill in the reply, and return the changed values."""
        try:
            self._load(request.values, checkout, reply)
        except (AgentbookError, OSError) as error:  # such as two files whose names are equal on this system
            reply.error = type(error).__name__, _text(f"The run's files cannot be written: {error}")
        send(self._replies, Phase(type="started"))
        if reply.error is None:
            self._execute(request.code, reply)
        send(self._replies, Phase(type="finished"))
        try:
            return self._changes(request.values, checkout, reply)
        except (AgentbookError, OSError) as error:
            reply.error = type(error).__name__, _text(str(error))
            return {}

    def _load(self, values: dict[str, StoredValue], checkout: Path, reply: Reply) -> None:
        """Write the files, and give the code its variables."""
        files = {name: self._objects[stored.sha256] for name, stored in values.items() if stored.form == "file"}
        folders.write_files(files, checkout)
        _variables.update(_EMPTY, __builtins__=builtins)
        _forget_definitions()
        cached = self._loaded
        self._loaded = {name: cached[name] for name in values if _is_current(cached.get(name), values[name])}
        cached.clear()
        new: dict[str, object] = {}
        # Data comes first, so that a class in a variable has its stored attributes, and not those of the worker's.
        for name in sorted(values.keys() - files.keys() - self._loaded.keys(), key=lambda n: (values[n].form, n)):
            try:
                new[name] = unpickle(name, values[name], self._objects)
            except (Exception, SystemExit) as error:  # noqa: BLE001 - such as a library that this machine lacks
                note = _text(f"{name} is stored, but cannot be loaded here: {_reason(error)}")
                reply.notes.append(note)
                new[name] = _Unloadable(note)
        # Only now, because loading an instance sets the attributes of its class again.
        for name, value in new.items():
            self._loaded[name] = _Loaded(values[name].sha256, value, _fingerprint(value))
        _variables.update({name: self._loaded[name].value for name in sorted(self._loaded)})

    def load_class(self, name: str) -> None:
        """Make a class that stored data names available to the codec, if the worker has it or it can be imported."""
        module, _, qualname = name.partition(":")
        send(self._replies, ClassWanted(name=name))
        _, definitions = receive(self._requests)
        for definition in definitions:
            cls = pickle.loads(definition)  # noqa: S301 - the worker has just made it
            setattr(_user_classes, qualname.partition(".")[0], cls)
        if not definitions and module not in sys.modules:
            import_module(module)

    def _execute(self, code: str, reply: Reply) -> None:
        process = os.getpid()
        tree = ast.Module([], [])
        displays.shown.clear()
        displays.captions.clear()
        try:
            with _as_main():
                linecache.cache[CODE] = (len(code), None, code.splitlines(keepends=True), CODE)
                tree = ast.parse(code, CODE)
                value = _evaluate(tree)
                if value is not None:
                    reply.value = _text(displays.present(value))
                displays.show_open_figures()
        except BaseException as error:  # noqa: BLE001 - the model reads it
            reply.error = type(error).__name__, _text(_traceback(error))
            with contextlib.suppress(Exception):
                displays.show_open_figures()
        if os.getpid() != process:
            os._exit(0)  # the code has forked, and only one process may answer
        reply.shown = list(displays.shown)
        reply.captions = [(_text(text), caption) for text, caption in displays.captions]
        _note_submodules(tree)
        reply.is_reusable = not leftovers.patches_a_library(tree, _variables)

    def _changes(self, before: dict[str, StoredValue], checkout: Path, reply: Reply) -> dict[str, Packed]:
        """Forget the values that the code has changed, and serialize them unless it has failed."""
        variables = {name: value for name, value in _variables.items() if _is_variable(name)}
        deleted = [name for name in self._loaded if name not in _variables]
        self._loaded = {name: loaded for name, loaded in self._loaded.items() if _is_intact(loaded, name)}
        if reply.error is not None:
            return {}
        _flush_files(variables)
        files = folders.files(checkout)
        deleted += [name for name, stored in before.items() if stored.form == "file" and name not in files]
        packed = {name: pack(name, data, known=self._objects) for name, data in files.items()}
        for name in sorted(variables.keys() - self._loaded.keys()):
            try:
                packed[name] = _pack(name, variables[name], self._objects)
            except folders.ValueTooLarge:
                raise
            except Exception as error:  # noqa: BLE001 - a value's own code runs
                if name in before:
                    reply.notes.append(_text(f"{name} keeps its earlier value. The new one is lost: {_reason(error)}"))
                elif not displays.is_scaffolding(variables[name]):
                    reply.notes.append(_text(f"{name} is not kept for later calls: {_reason(error)}"))
        folders.check_names(packed)
        reply.deleted = deleted
        return {name: value for name, value in packed.items() if value.stored != before.get(name)}


def _is_variable(name: object) -> bool:
    if not isinstance(name, str) or name.startswith(folders.FILE):
        return False
    return not (name.startswith("__") and name.endswith("__"))


def _is_current(loaded: _Loaded | None, stored: StoredValue) -> bool:
    """Return True if a value from an earlier call can be used again. Definitions share state, such as their classes."""
    if loaded is None or loaded.fingerprint is None:
        return False
    return loaded.sha256 == stored.sha256 and not loaded.fingerprint.has_definitions


def _is_intact(loaded: _Loaded, name: str) -> bool:
    if name not in _variables or _variables[name] is not loaded.value:
        return False
    if type(loaded.value) is _Unloadable:
        return True
    return loaded.fingerprint is not None and _fingerprint(loaded.value) == loaded.fingerprint


def _fingerprint(value: object) -> pickling.Fingerprint | None:
    try:
        return pickling.fingerprint(value)
    except Exception:  # noqa: BLE001 - a value's own code runs. It then counts as changed
        return None


def _pack(name: str, value: object, known: Collection[str]) -> Packed:
    # Without this check, the codec would store an instance without its class.
    if pickling.fingerprint(value).has_own_classes:
        return pack_as_pickle(name, value, pickling.Pickler, known)
    return pack(name, value, pickling.Pickler, known)


def _flush_files(variables: dict[str, Any]) -> None:
    """Write the buffers of the files that the code has left open."""
    for value in variables.values():
        if issubclass(type(value), io.IOBase):
            with contextlib.suppress(OSError, ValueError):
                value.flush()


def _forget_definitions() -> None:
    pickling.forget_definitions()
    vars(_user_classes).clear()
    vars(_user_classes).update(_EMPTY)


@contextlib.contextmanager
def _as_main() -> Generator[None]:
    sys.modules["__main__"] = pickling.main
    try:
        yield
    finally:
        sys.modules["__main__"] = _user_classes


def _evaluate(tree: ast.Module) -> object:
    """Execute code, and return the value of its last statement if that is an expression."""
    statements = list(tree.body)
    last = statements.pop() if statements and isinstance(statements[-1], ast.Expr) else None
    exec(compile(ast.Module(statements, []), CODE, "exec", dont_inherit=True), _variables)  # noqa: S102
    if not isinstance(last, ast.Expr):
        return None
    return eval(compile(ast.Expression(last.value), CODE, "eval", dont_inherit=True), _variables)  # noqa: S307


def _note_submodules(tree: ast.AST) -> None:
    for node in ast.walk(tree):
        if not isinstance(node, ast.Import):
            continue
        for alias in node.names:
            package, dot, _ = alias.name.partition(".")
            if dot and alias.name in sys.modules:
                pickling.submodules[package].add(alias.name)


def _traceback(error: BaseException) -> str:
    """Format an error with the lines of the code and of the run's files, and without those of libraries."""
    here = sys.path[0] + os.sep
    frames = traceback.extract_tb(error.__traceback__)
    own = [frame for frame in frames if frame.filename.startswith((CODE, EARLIER_CODE, here))]
    lines = [*traceback.format_list(own[-_MOST_FRAMES:]), *traceback.format_exception_only(error)]
    if own:
        lines.insert(0, "Traceback (most recent call last):\n")
    return "".join(lines).replace(here, "").rstrip()


def _reason(error: BaseException) -> str:
    if isinstance(error, ValueNotJournalable):
        return error.reason
    return str(error) or type(error).__name__


def _text(text: str) -> str:
    """Return a text that a message can carry."""
    return str(escape_surrogates(text[:_LONGEST_TEXT]))


def main(guard: int, folder: str) -> None:
    # The code gets an empty standard input, and prints to the worker's file.
    requests = os.fdopen(os.dup(0), "rb")
    replies = os.fdopen(os.dup(1), "wb")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    sys.argv[:] = [""]
    for name in ("TMPDIR", "TEMP", "TMP"):
        os.environ[name] = folder
    tempfile.tempdir = folder
    os.environ["MPLBACKEND"] = displays.BACKEND
    # Only a slow first import logs this notice. In a result, it would make the next request differ from a recorded one.
    logging.getLogger("matplotlib.font_manager").addFilter(lambda log: "building the font cache" not in str(log.msg))
    builtins.__dict__["display"] = displays.display
    interpreter = Interpreter(requests, replies, Path(folder), guard)
    class_names.loaders.append(interpreter.load_class)
    sys.modules["__main__"] = sys.modules[class_names.NOTEBOOK] = _user_classes
    with contextlib.suppress(EOFError):
        while True:
            interpreter.serve()
    os._exit(0)  # without waiting for the code's threads
