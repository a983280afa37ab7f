"""What Linux, macOS and Windows do differently with files and processes. No other module asks which system this is.

The supervisor imports it and must start quickly, so `ctypes` and `psutil` are imported where they are needed.
"""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

if sys.platform == "win32":
    import _winapi
    import msvcrt
else:
    import fcntl

EXE = ".exe" if sys.platform == "win32" else ""
"""How the file name of a program ends."""

_KILL = 9
_DETACHED = "AGENTBOOK_DETACHED"
_PR_SET_PDEATHSIG = 1
_FILE_SHARE_READ, _OPEN_ALWAYS, _SHARING_VIOLATION = 1, 4, 32
_JOB_EXTENDED_LIMITS, _JOB_KILL_ON_CLOSE, _JOB_SILENT_BREAKAWAY = 9, 0x2000, 0x1000


def lock(path: Path, *, shared: bool = False) -> int | None:
    """Lock a file, and return its descriptor; None if another process has the lock.

    The lock lasts until the descriptor is closed: here, and in each child that `start_child` gave it to.

    Args:
        shared: take a reader's lock, for which the file must exist, and need not be writable.
    """
    if sys.platform == "win32":
        # Opened so that nobody else can write. A lock on its bytes would not pass to a child, and would stop a backup.
        access, how = (_winapi.GENERIC_READ, _winapi.OPEN_EXISTING) if shared else (_winapi.GENERIC_WRITE, _OPEN_ALWAYS)
        try:
            handle = _winapi.CreateFile(str(path), access | _winapi.GENERIC_READ, _FILE_SHARE_READ, 0, how, 0, 0)
        except OSError as error:
            if error.winerror == _SHARING_VIOLATION:
                return None
            raise
        return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)
    descriptor = os.open(path, os.O_RDONLY if shared else os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except OSError as error:
        os.close(descriptor)
        if isinstance(error, BlockingIOError):
            return None
        raise
    return descriptor


def locked(path: Path) -> bool:
    """Tell whether a process has a file's `lock`. False also if the file cannot be read."""
    try:
        descriptor = lock(path, shared=True)
    except OSError:
        return False
    if descriptor is not None:
        os.close(descriptor)
    return descriptor is None


def replace(draft: Path, path: Path) -> None:
    """Put a file in the place of another. Windows refuses while a reader or a virus scanner has one of them open."""
    end = time.monotonic() + 2.0
    while sys.platform == "win32" and time.monotonic() < end:
        with contextlib.suppress(PermissionError):
            draft.replace(path)
            return
        time.sleep(0.005)
    draft.replace(path)


def listens(unix_socket: str) -> bool:
    """Tell whether a process listens at a Unix socket."""
    if sys.platform == "win32":
        return False
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(1.0)
        return probe.connect_ex(unix_socket) == 0


def after_fork(in_child: Callable[[], object]) -> None:
    """Have a function called in each forked child of this process."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=in_child)


def interpreter(environment: Mapping[str, str]) -> tuple[str, dict[str, str]]:
    """Return the program and the variables with which a child is this Python, and has the process id that Popen tells.

    On Windows the python.exe of a virtual environment only launches the real one, as another process.
    """
    if sys.platform == "win32" and (real := getattr(sys, "_base_executable", sys.executable)) != sys.executable:
        return real, {**environment, "__PYVENV_LAUNCHER__": sys.executable}
    return sys.executable, dict(environment)


def detach() -> None:
    """Go on as nobody's child: the starter waits for nothing, and a kernel that ends its children spares this one."""
    if sys.platform != "win32":
        if os.fork():
            os._exit(0)
        os.setsid()
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    elif os.environ.pop(_DETACHED, None) is None:
        python, variables = interpreter({**os.environ, _DETACHED: "1"})
        again = functools.partial(subprocess.Popen, [python, *sys.orig_argv[1:]], stdout=1, stderr=2, env=variables)
        alone = subprocess.DETACHED_PROCESS | subprocess.CREATE_NEW_PROCESS_GROUP
        try:
            again(creationflags=alone | subprocess.CREATE_BREAKAWAY_FROM_JOB)
        except PermissionError:  # The starter's job object lets nobody leave.
            again(creationflags=alone)
        os._exit(0)
    os.chdir("/")  # A process's current folder can be neither unmounted nor, on Windows, deleted.


def start_child(command: Sequence[str], *, locks: Sequence[int] = (), **options: Any) -> subprocess.Popen[bytes]:
    """Start a process that no Ctrl-C reaches, and that ends with this one. Except on Windows, only from a sole thread.

    Nothing may rely on that end: macOS has no means for it, and elsewhere a kill can come before it is arranged.

    Args:
        locks: descriptors from `lock`, which the child holds too, from its first moment to its last.
        options: as for `subprocess.Popen`.
    """
    if sys.platform == "win32":
        handles = [msvcrt.get_osfhandle(descriptor) for descriptor in locks]
        for handle in handles:
            os.set_handle_inheritable(handle, True)
        options["startupinfo"] = subprocess.STARTUPINFO(lpAttributeList={"handle_list": handles})
        options["creationflags"] = subprocess.CREATE_NO_WINDOW
    else:
        options.update(start_new_session=True, pass_fds=locks)
    if sys.platform == "linux":
        import ctypes

        options["preexec_fn"] = functools.partial(ctypes.CDLL(None).prctl, _PR_SET_PDEATHSIG, signal.SIGTERM)
    child = subprocess.Popen(command, text=False, **options)  # noqa: S603 - the caller answers for the command
    if sys.platform == "win32":
        import ctypes

        ctypes.windll.kernel32.AssignProcessToJobObject(_job(), ctypes.c_void_p(vars(child)["_handle"]))
    return child


if sys.platform == "win32":

    @functools.cache
    def _job() -> object:
        """Make a job object that is never closed: Windows does that when this process ends, and ends those in it."""
        import ctypes

        kernel = ctypes.WinDLL("kernel32")
        kernel.CreateJobObjectW.restype = ctypes.c_void_p
        job = ctypes.c_void_p(kernel.CreateJobObjectW(None, None))
        limits = (ctypes.c_uint32 * 36)()  # JOBOBJECT_EXTENDED_LIMIT_INFORMATION; the fifth word is LimitFlags
        limits[4] = _JOB_KILL_ON_CLOSE | _JOB_SILENT_BREAKAWAY  # A supervisor that a child starts lives on.
        kernel.SetInformationJobObject(job, _JOB_EXTENDED_LIMITS, limits, ctypes.sizeof(limits))
        return job


def kill(pid: int) -> None:
    """End a process at once, as SIGKILL does: it flushes and closes nothing."""
    os.kill(pid, _KILL)


class Program(NamedTuple):
    """A running program: its process id, command line, current folder and open files."""

    pid: int
    arguments: list[str]
    folder: Path
    files: list[str]


def running(name: str) -> list[Program] | None:
    """List the processes of a program that this user may look at; None if the system tells of no processes."""
    found: list[Program] = []
    if sys.platform == "linux":  # Without psutil, whose import would delay each start of a server.
        processes = list(Path("/proc").glob("[0-9]*"))
        for process in processes:
            with contextlib.suppress(OSError):  # It has ended, or belongs to another user.
                if (process / "comm").read_bytes().startswith(name.encode()):
                    arguments = os.fsdecode((process / "cmdline").read_bytes()).split("\0")
                    found.append(Program(int(process.name), arguments, (process / "cwd").readlink(), [*_open(process)]))
        return found if processes else None
    import psutil

    for each in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if each.name().startswith(name):
                # Windows finds open files by a search through those of all processes, which takes seconds.
                files = [] if sys.platform == "win32" else [file.path for file in each.open_files()]
                found.append(Program(each.pid, each.cmdline(), Path(each.cwd()), files))
    return found


def _open(process: Path) -> Iterator[str]:
    for descriptor in (process / "fd").iterdir():
        # One that was closed since the listing says nothing of the others.
        with contextlib.suppress(FileNotFoundError):
            yield str(descriptor.readlink())
