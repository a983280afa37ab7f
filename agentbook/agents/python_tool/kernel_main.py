"""A run's kernel: the process that executes the model's code, and keeps its variables between the calls.

After each call it sends what has changed, for the journal. It loads only what it lacks: everything when it is new, and
otherwise what another tool has changed.
"""

# pyright: basic, reportPrivateUsage=true

from __future__ import annotations

import ast
import contextlib
import io
import logging
import os
import pickle
import site
import sys
import tempfile
import traceback
import types
import warnings
from collections.abc import Collection, Generator, Iterator
from importlib import import_module
from pathlib import Path
from typing import IO, Any, NoReturn

from agentbook.agents.python_tool import displays, pickling
from agentbook.agents.python_tool.messages import ClassWanted, CodeRequest, Manifest, Phase, Ready, Reply, receive, send
from agentbook.agents.python_tool.shell import RunFiles, Shell
from agentbook.base import system
from agentbook.base.codec import class_names
from agentbook.base.codec.scalars import escape_surrogates
from agentbook.base.errors import AgentbookError, ValueNotJournalable
from agentbook.base.state import folders, links
from agentbook.base.state.values import (
    Objects,
    Packed,
    StoredValue,
    links_among,
    pack,
    pack_as_pickle,
    unpack_links,
    unpickle,
)

# These imports take half a second, which the fork server or a kernel that waits for its first code can spare.
try:
    import numpy.random
    import pandas as pd
except ImportError:
    pd = None

_LONGEST_TEXT = 100_000
"""Far more than the worker keeps. The worker cuts a text after it has redacted it."""

_PRINTED_COLUMNS = 100

_variables = vars(pickling.main)

_user_classes = types.ModuleType("__main__")
"""Stands for ``__main__`` except while the code runs, because stored data names the classes of the user's."""


class Kernel:
    """Answers the worker's requests, one at a time."""

    def __init__(self, requests: IO[bytes], replies: IO[bytes], folder: Path) -> None:
        self._requests = requests
        self._replies = replies
        self._work = folder.resolve() / "work"
        self._work.mkdir()
        os.chdir(self._work)
        self._shell = Shell.start(self._work, folder)
        self._modules = RunFiles(self._work)
        sys.meta_path.append(self._modules)
        self._environment: dict[str, str] = {}
        self._stored: dict[str, StoredValue] = {}
        # Of the variables that are stored and loaded.
        self._fingerprints: dict[str, pickling.ValueFingerprint | None] = {}
        self._too_large: set[str] = set()

    def serve(self) -> None:
        request, objects = receive(self._requests)
        assert isinstance(request, CodeRequest)
        reply = Reply()
        try:
            self._load(request, dict(zip(request.sent, objects, strict=True)), reply)
        except (AgentbookError, OSError) as error:  # such as two files whose names are equal on this system
            reply.error = type(error).__name__, _text(f"The run's variables and files cannot be loaded: {error}")
        objects.clear()
        has_loaded = reply.error is None
        send(self._replies, Phase(type="started"))
        if has_loaded:
            self._execute(request.code, reply)
        send(self._replies, Phase(type="finished"))
        packed: dict[str, Packed] = {}
        try:
            if has_loaded:
                packed = self._changes(set(request.known), reply)
        except (AgentbookError, OSError) as error:
            reply.error = type(error).__name__, _text(str(error))
        new = {digest: data for value in packed.values() for digest, data in value.objects.items()}
        send(self._replies, reply, new.values())

    def _load(self, request: CodeRequest, objects: Objects, reply: Reply) -> None:
        """Take over the variables and files that differ from this kernel's."""
        for name in self._environment.keys() - request.environment.keys():  # a sub-agent's tool has named it
            os.environ.pop(name, None)
        os.environ.update(request.environment.items() - self._environment.items())
        self._environment = request.environment
        self._modules.imported = set(request.modules)
        values = request.values
        for name in (self._stored.keys() - values.keys()) | set(request.to_load):
            _variables.pop(name, None)
            self._fingerprints.pop(name, None)
            if name.startswith(folders.FILE) and name not in values:
                (self._work / name).unlink(missing_ok=True)
        files = {name: objects[values[name].sha256] for name in request.to_load if name.startswith(folders.FILE)}
        folders.write_files({name: files[name] for name in files.keys() - self._stored.keys()}, self._work, _create)
        self._overwrite({name: files[name] for name in files.keys() & self._stored.keys()})
        self._stored = values
        for name in request.folders:
            folders.check_name(folders.FILE + name)
            with contextlib.suppress(OSError):  # another tool has put a file there
                (self._work / name).mkdir(parents=True)
        loaded: dict[str, object] = {}
        names = set(request.to_load) - files.keys() - folders.INTERNAL
        # Data comes first, so that a class in a variable has its stored attributes, and not those of the worker's.
        for name in sorted(names, key=lambda name: (values[name].form, name)):
            try:
                loaded[name] = unpickle(name, values[name], objects)
            except (Exception, SystemExit) as error:  # noqa: BLE001 - such as a library that this machine lacks
                reply.notes.append(_text(f"{name} is stored, but cannot be loaded here: {_reason(error)}"))
        if request.modules:
            self._overwrite(files)  # a module of the run may have written to them while it was imported
        _variables.update(sorted(loaded.items()))
        if folders.LINKS in request.to_load:
            links.join(_variables, unpack_links(values, objects))
        # Only now, because loading an instance sets the attributes of its class again.
        self._fingerprints |= {name: _fingerprint(_variables[name]) for name in loaded}

    def _overwrite(self, files: dict[str, bytes]) -> None:
        """Write in place, because the code may have a file open."""
        folders.write_files(files, self._work, Path.write_bytes)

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
        displays.shown.clear()
        displays.captions.clear()
        displays.hidden.clear()
        with _as_main():
            value, error = self._shell.execute(code)
            if os.getpid() != process:
                os._exit(0)  # the code has forked, and only one process may answer
            try:
                displays.show_open_figures()
            except Exception as failure:  # noqa: BLE001 - such as a title that is invalid TeX
                error = error or failure
        reply.value = _text(value)
        if error is not None:
            reply.error = type(error).__name__, _text(self._shell.worded(error))
        reply.shown = list(displays.shown)
        reply.has_hidden_output = bool(displays.hidden)
        reply.captions = [(_text(text), caption) for text, caption in displays.captions]
        with contextlib.suppress(SyntaxError, ValueError, RecursionError):
            _note_submodules(ast.parse(self._shell.transform_cell(code)))

    def _changes(self, known: Collection[str], reply: Reply) -> dict[str, Packed]:
        """Serialize what the code has changed, even if it has failed. What cannot be stored lives on only here."""
        manifest = Manifest(modules=sorted(self._modules.imported))
        variables = dict(sorted(self._own_variables()))
        _flush_files(variables)
        before = self._fingerprints
        self._fingerprints = {}
        packed: dict[str, Packed] = {}
        present = set[str]()
        for name, value in [*variables.items(), *self._files(manifest)]:
            try:
                folders.check_name(name)
                if name in variables:
                    packed |= self._variable_if_changed(name, value, before.get(name), known)
                else:
                    packed[name] = _pack_file(name, value, known)
                present.add(name)
            except Exception as error:  # noqa: BLE001 - a value's own code runs
                self._note_unstored(name, error, reply)
                manifest.unstored.append(_text(name))
        self._too_large.intersection_update(manifest.unstored)
        # A variable that could not be loaded stays stored, until the code assigns to it.
        not_loaded = {name for name in self._stored.keys() - before.keys() - variables.keys() if _is_variable(name)}
        values = {name: stored for name, stored in self._stored.items() if name in present or name in not_loaded}
        values |= {name: value.stored for name, value in packed.items()}
        folders.check_names(values)
        if len(self._fingerprints) > 1:
            packed |= links_among({name: variables[name] for name in self._fingerprints}, values)
            values |= {name: value.stored for name, value in packed.items()}
        packed = {name: value for name, value in packed.items() if value.stored != self._stored.get(name)}
        reply.packed = {name: value.stored for name, value in packed.items()}
        reply.deleted = sorted(self._stored.keys() - values.keys() - {folders.KERNEL})
        reply.manifest = manifest
        self._stored = values
        return packed

    def _own_variables(self) -> Iterator[tuple[str, object]]:
        """Yield the variables of the code, without those that IPython adds, such as ``Out``."""
        hidden = self._shell.user_ns_hidden
        for name, value in list(_variables.items()):
            if _is_variable(name) and not (name in hidden and hidden[name] is value):
                yield name, value

    def _files(self, manifest: Manifest) -> Iterator[tuple[str, Path]]:
        """Yield what the working directory holds, and note its empty folders."""
        if not self._work.is_dir():
            return
        for name, path in folders.entries(self._work):
            if folders.is_storable_folder(path) and _is_valid(name):
                manifest.folders.append(name.removeprefix(folders.FILE))
            elif path.name != "__pycache__":
                yield name, path

    def _variable_if_changed(
        self, name: str, value: object, before: pickling.ValueFingerprint | None, known: Collection[str]
    ) -> dict[str, Packed]:
        if name in self._too_large:
            pack(name, value, pickling.Pickler, known)  # this fails at the limit, while a fingerprint reads everything
        fingerprint = pickling.fingerprint(value)
        packed: dict[str, Packed] = {}
        if fingerprint != before:
            # The codec would store an instance without its class.
            packer = pack_as_pickle if fingerprint.has_own_classes else pack
            packed[name] = packer(name, value, pickling.Pickler, known)
        self._fingerprints[name] = fingerprint
        return packed

    def _note_unstored(self, name: str, error: Exception, reply: Reply) -> None:
        """Tell the model about a value that one would expect to be stored, unlike a connection or a generator."""
        is_newly_large = isinstance(error, folders.ValueTooLarge) and name not in self._too_large
        if is_newly_large:
            self._too_large.add(name)
        if is_newly_large or name in self._stored:
            reply.notes.append(_text(f"{name} can be used, but is not saved, so a restart loses it: {_reason(error)}"))


def _is_variable(name: object) -> bool:
    if not isinstance(name, str) or name.startswith(folders.FILE) or name == "_exit_code":
        return False
    return not (name.startswith("__") and name.endswith("__"))


def _is_valid(name: str) -> bool:
    try:
        folders.check_name(name)
    except ValueNotJournalable:
        return False
    return True


def _fingerprint(value: object) -> pickling.ValueFingerprint | None:
    try:
        return pickling.fingerprint(value)
    except Exception:  # noqa: BLE001 - a value's own code runs. It then counts as changed
        return None


def _create(path: Path, data: bytes) -> None:
    """Create a file, also where another tool has removed the files of a folder."""
    for folder, _, _ in os.walk(path, topdown=False):
        Path(folder).rmdir()
    with path.open("xb") as file:
        file.write(data)


def _pack_file(name: str, path: Any, known: Collection[str]) -> Packed:
    if not folders.is_storable_file(path):
        raise ValueNotJournalable(name, "it is not a plain file")
    folders.check_size(name, path.stat().st_size)
    return pack(name, path.read_bytes(), known=known)


def _flush_files(variables: dict[str, Any]) -> None:
    """Write the buffers of the files that the code has left open."""
    for value in variables.values():
        if issubclass(type(value), io.IOBase):
            with contextlib.suppress(Exception):  # it is closed, or its own code fails
                value.flush()


@contextlib.contextmanager
def _as_main() -> Generator[None]:
    sys.modules["__main__"] = pickling.main
    try:
        yield
    finally:
        sys.modules["__main__"] = _user_classes


def _note_submodules(tree: ast.AST) -> None:
    for node in ast.walk(tree):
        if not isinstance(node, ast.Import):
            continue
        for alias in node.names:
            package, dot, _ = alias.name.partition(".")
            if dot and alias.name in sys.modules:
                pickling.submodules[package].add(alias.name)


def _reason(error: BaseException) -> str:
    if isinstance(error, ValueNotJournalable):
        return error.reason
    return str(error) or type(error).__name__


def _text(text: str) -> str:
    """Return a text that a message can carry."""
    return str(escape_surrogates(text[:_LONGEST_TEXT]))


def _set_up_libraries() -> None:
    os.environ["MPLBACKEND"] = displays.BACKEND
    warnings.filterwarnings("ignore", ".* is non-interactive, and thus cannot be shown|To exit: use")
    # Only a slow first import logs this notice. In a result, it would make the next request differ from a recorded one.
    logging.getLogger("matplotlib.font_manager").addFilter(lambda log: "building the font cache" not in str(log.msg))
    if pd is not None:
        numpy.random.seed()
        pd.set_option("display.max_columns", _PRINTED_COLUMNS, "display.width", int(os.environ["COLUMNS"]))


def main(folder: str) -> NoReturn:
    # The code gets an empty standard input, and prints to the worker's file.
    requests = os.fdopen(os.dup(0), "rb")
    replies = os.fdopen(os.dup(1), "wb")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    try:
        sys.argv[:] = [""]
        for name in ("TMPDIR", "TEMP", "TMP"):
            os.environ[name] = folder
        tempfile.tempdir = folder
        system.activate_environment(Path(folder, "commands"))
        if site.ENABLE_USER_SITE and site.getusersitepackages() not in sys.path:
            sys.path.append(site.getusersitepackages())  # pip may create it
        _set_up_libraries()
        kernel = Kernel(requests, replies, Path(folder))
        class_names.loaders.append(kernel.load_class)
        sys.modules["__main__"] = sys.modules[class_names.NOTEBOOK] = _user_classes
        send(replies, Ready(pid=os.getpid()))
        while True:
            kernel.serve()
    except EOFError:
        os._exit(0)  # without waiting for the code's threads
    except BaseException:  # noqa: BLE001 - a fork must not continue with its parent's code
        traceback.print_exc()
        os._exit(1)
