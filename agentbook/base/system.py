"""File and process operations that differ between Linux, macOS and Windows. No other module checks the platform.

The supervisor imports this module and must start quickly, so `ctypes` and `psutil` are imported lazily.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import os
import select
import shlex
import signal
import stat
import subprocess
import sys
import sysconfig
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, NamedTuple, NoReturn

if sys.platform == "win32":
    import _winapi
    import msvcrt
else:
    import fcntl
    import termios


EXE = ".exe" if sys.platform == "win32" else ""

KILLED = -9
"""The return code of a killed child process."""

FORKS = sys.platform == "linux"
"""Whether a forked child can run arbitrary code. On macOS, system libraries may crash after a fork."""

HAS_DEVICE_NAMES = sys.platform == "win32"
"""Whether a name such as ``nul``, ``a:b`` or ``a.`` opens a device, a stream or a file of another name."""

HAS_MODES = sys.platform != "win32"
"""Whether a file's owner and mode say who can open it. On Windows, every file appears to belong to `user_id`."""

EVENT_LOOP = "ProactorEventLoop" if sys.platform == "win32" else "SelectorEventLoop"
"""The name of the asyncio event loop class that supports subprocesses."""

STOP_SIGNALS = (signal.SIGINT, signal.SIGBREAK if sys.platform == "win32" else signal.SIGTERM)
"""The signals that request a graceful shutdown. Windows cannot catch SIGTERM, so programs send Ctrl-Break."""

SHELL_ESCAPE = "" if sys.platform == "win32" else "\\"
"""The escape character in a command line. On Windows, a backslash is a path separator."""

INTERRUPT_SECONDS = 0.1 if sys.platform == "win32" else None
"""The longest lock wait that keeps a thread responsive to Ctrl-C. None where Ctrl-C interrupts any wait."""

JSON_LEVELS = 90 if sys.platform == "win32" else 128
"""The maximum nesting depth of a value in a record. pydantic's limit is 99 levels on Windows and 200 elsewhere."""

_WATCH_MS = 5000
_REMOVAL_ATTEMPTS = 5
_DETACHED = "AGENTBOOK_DETACHED"
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_FILE_SHARE_READ = 1
_CREATE_NEW = 1
_OPEN_ALWAYS = 4
_SHARING_VIOLATION = 32
_OWN_TOKEN = -4
_TOKEN_USER = 1
_AT_FDCWD = -100
_STATX_BTIME = 0x800
_THREAD_QUERY_INFORMATION = 0x40
_THREAD_SUSPEND_COUNT = 35
_JOB_EXTENDED_LIMITS = 9
_JOB_KILL_ON_CLOSE = 0x2000
_JOB_SILENT_BREAKAWAY = 0x1000


def variable_check(name: str) -> Callable[[], bool]:
    """Return a function that tells whether an environment variable is set, for code that asks once per record.

    A miss in `os.environ` raises and catches two exceptions, which adds up to a few percent of a step.
    """
    data: Mapping[object, object] | None = getattr(os.environ, "_data", None)
    if data is None:
        return lambda: name in os.environ
    key = name.upper() if sys.platform == "win32" else os.fsencode(name)
    return functools.partial(data.__contains__, key)


def lock(path: Path, *, shared: bool = False) -> int | None:
    """Lock a file and return its descriptor, or None if another process holds the lock.

    The lock is held until this process, and every child that inherited it from `start_child`, closes the descriptor. A
    `shared` lock needs an existing file, which may be read-only.
    """
    if sys.platform == "win32":
        # Deny write sharing instead of locking a byte range, which children would not inherit and which blocks backups.
        try:
            if shared:
                return _create_file(path, _winapi.GENERIC_READ, _winapi.OPEN_EXISTING)
            return _create_file(path, _winapi.GENERIC_WRITE, _OPEN_ALWAYS)
        except OSError as error:
            if error.winerror == _SHARING_VIOLATION:
                return None
            raise
    if shared:
        descriptor = open_plain(path, os.O_RDONLY)
        operation = fcntl.LOCK_SH
    else:
        descriptor = open_plain(path, os.O_RDWR | os.O_CREAT)
        operation = fcntl.LOCK_EX
    try:
        fcntl.flock(descriptor, operation | fcntl.LOCK_NB)
    except OSError as error:
        os.close(descriptor)
        if isinstance(error, BlockingIOError):
            return None
        raise
    return descriptor


def locked(path: Path) -> bool:
    """Return whether a process holds the file's `lock`. An unreadable file counts as unlocked."""
    try:
        descriptor = lock(path, shared=True)
    except OSError:
        return False
    if descriptor is not None:
        os.close(descriptor)
    return descriptor is None


@contextlib.contextmanager
def temporary_lock(path: Path) -> Generator[None]:
    """Wait for a file's `lock`, and remove the file afterwards. Use it for a short write in a folder of the user's."""
    while True:
        descriptor = lock(path)
        if descriptor is None:
            time.sleep(0.005)
        elif os.fstat(descriptor).st_nlink:
            break
        else:
            os.close(descriptor)  # its holder has just removed it
    try:
        yield
    finally:
        if sys.platform == "win32":
            os.close(descriptor)
            with contextlib.suppress(OSError):  # the next holder has opened it
                path.unlink()
        else:
            path.unlink(missing_ok=True)
            os.close(descriptor)


def create_private(path: Path) -> int:
    """Open a new file for writing that only this user can read, regardless of the folder's permissions."""
    path.unlink(missing_ok=True)  # A leftover would keep its permissions, and a link would be followed.
    if sys.platform == "win32":
        return _create_file(path, _winapi.GENERIC_WRITE, _CREATE_NEW, _for_this_user_only())
    return open_plain(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)


def open_plain(path: str | Path, flags: int) -> int:
    """Like `os.open`, but neither follow a link nor wait for a pipe. A new file gets mode 600."""
    if sys.platform != "win32":
        flags |= os.O_NOFOLLOW | os.O_NONBLOCK
    return os.open(path, flags, 0o600)


def read_at(file: IO[bytes], offset: int, count: int) -> bytes:
    """Read from a `tempfile.TemporaryFile` without moving its position, which a child that writes to it shares."""
    if sys.platform != "win32":
        return os.pread(file.fileno(), count, offset)
    with os.fdopen(os.open(file.name, os.O_RDONLY | os.O_BINARY | os.O_TEMPORARY), "rb") as reader:
        reader.seek(offset)
        return reader.read(count)


def is_link(found: os.stat_result) -> bool:
    """Return whether an `lstat` describes a symbolic link or, on Windows, a junction."""
    if sys.platform == "win32" and found.st_reparse_tag == stat.IO_REPARSE_TAG_MOUNT_POINT:
        return True
    return stat.S_ISLNK(found.st_mode)


def user_id() -> int:
    return 0 if sys.platform == "win32" else os.geteuid()


def is_private(found: os.stat_result) -> bool:
    """Return whether only this user can open an entry. On Windows, ask only about entries in `user_folders`."""
    if sys.platform == "win32":
        return True
    return found.st_uid == user_id() and not found.st_mode & (stat.S_IRWXG | stat.S_IRWXO)


def keeps_modes(descriptor: int) -> bool:
    """Return whether a file's mode can be changed, by trying it. The file ends with mode 600 if so."""
    if sys.platform == "win32":
        return False
    for mode in (0o640, 0o600):
        with contextlib.suppress(OSError):  # Some file systems refuse the change, and others ignore it.
            os.fchmod(descriptor, mode)
        if stat.S_IMODE(os.fstat(descriptor).st_mode) != mode:
            return False
    return True


def user_folders(name: str) -> Iterator[Path]:
    """Yield the paths at which this user may keep a private folder of the given name, best first."""
    state = "AppData/Local" if sys.platform == "win32" else ".local/state"
    with contextlib.suppress(RuntimeError):  # The user has no home folder.
        yield Path.home() / state / "agentbook" / name
    if sys.platform != "win32":
        yield Path(f"/tmp/agentbook-{user_id()}-{name}")  # noqa: S108 - callers check `is_private`


def replace(draft: Path, path: Path) -> None:
    """Replace `path` atomically. On Windows, retry while a reader or virus scanner has either file open."""
    end = time.monotonic() + 2.0
    while sys.platform == "win32" and time.monotonic() < end:
        with contextlib.suppress(PermissionError):
            draft.replace(path)
            return
        time.sleep(0.005)
    draft.replace(path)


def sync(path: Path) -> None:
    """Send a file or a folder's entries to the drive. On macOS, the server's next sync flushes the drive's cache."""
    if sys.platform == "win32" and path.is_dir():
        return
    descriptor = open_plain(path, os.O_RDWR if sys.platform == "win32" else os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def birth(path: Path) -> int | None:
    """Return a file identity that survives renames and remounts, and that no copy shares.

    Return None if the file is missing or the file system provides no such identity.
    """
    if sys.platform != "linux":
        if not path.exists():
            return None
        return path.stat().st_ino or None
    # Linux reuses the inodes of deleted files, so use the creation time, which cannot be set.
    import ctypes

    found = (ctypes.c_uint32 * 64)()  # struct statx: word 0 is the mask of valid fields; stx_btime is at byte 80
    statx = getattr(ctypes.CDLL(None), "statx", None)
    if statx is None or statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, found) or not found[0] & _STATX_BTIME:
        return None
    seconds = ctypes.c_int64.from_buffer(found, 80).value
    nanoseconds = seconds * 10**9 + found[22]  # tv_nsec, at byte 88
    return nanoseconds or None


def after_fork(in_child: Callable[[], object]) -> None:
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=in_child)


def loop_for_a_thread[T](new_loop: Callable[[], T]) -> T:
    """Create an event loop for another thread. On Windows, a new loop would steal the main thread's Ctrl-C."""
    if sys.platform != "win32" or threading.current_thread() is not threading.main_thread():
        return new_loop()
    before = signal.set_wakeup_fd(-1)
    try:
        return new_loop()
    finally:
        signal.set_wakeup_fd(before)


def interpreter(environment: Mapping[str, str]) -> tuple[str, dict[str, str]]:
    """Return the executable and environment for starting this interpreter directly, so that `Popen.pid` is its pid.

    On Windows, a virtual environment's python.exe is only a launcher that starts a second process.
    """
    real = getattr(sys, "_base_executable", sys.executable)
    if sys.platform == "win32" and real != sys.executable:
        return real, {**environment, "__PYVENV_LAUNCHER__": sys.executable}
    return sys.executable, dict(environment)


def activate_environment(folder: Path) -> None:
    """Make ``python`` and ``pip`` mean this interpreter in the commands that this process starts.

    `folder` gets a script for each such command that no virtual environment supplies, such as ``python3`` on Windows
    and ``pip`` after ``uv venv``. Otherwise the shell would find that of another Python.
    """
    scripts = sysconfig.get_path("scripts")
    is_virtual = sys.prefix != sys.base_prefix
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    for name, arguments in {"python": "", "python3": "", "pip": "-Pm pip", "pip3": "-Pm pip"}.items():
        if is_virtual and Path(scripts, name + EXE).exists():
            continue
        if sys.platform == "win32":
            (folder / f"{name}.bat").write_bytes(f'@"{sys.executable}" {arguments} %*\n'.encode("oem", "replace"))
        else:
            (folder / name).write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} {arguments} "$@"\n', "utf-8")
            (folder / name).chmod(0o700)
    os.environ["PATH"] = os.pathsep.join([str(folder), scripts, *os.get_exec_path()])
    if is_virtual:
        os.environ["VIRTUAL_ENV"] = sys.prefix  # `uv pip install` reads it


def run_in_shell(command: str) -> int:
    """Run a command line in the user's shell, and return its exit status."""
    shell = None if sys.platform == "win32" else os.environ.get("SHELL")
    return subprocess.call(command, shell=True, executable=shell)  # noqa: S602 - the caller vouches for the command


def detach() -> None:
    """Daemonize, so that the parent does not wait for this process and a kernel's shutdown does not kill it."""
    if sys.platform != "win32":
        if os.fork():
            os._exit(0)
        os.setsid()
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    elif os.environ.pop(_DETACHED, None) is None:  # Windows cannot fork, so start a copy that finds this variable.
        python, variables = interpreter({**os.environ, _DETACHED: "1"})
        respawn = functools.partial(subprocess.Popen, [python, *sys.orig_argv[1:]], stdout=1, stderr=2, env=variables)
        detached = subprocess.DETACHED_PROCESS | subprocess.CREATE_NEW_PROCESS_GROUP
        try:
            respawn(creationflags=detached | subprocess.CREATE_BREAKAWAY_FROM_JOB)
        except PermissionError:  # The parent's job object forbids breakaway.
            respawn(creationflags=detached)
        os._exit(0)
    os.chdir("/")  # A working directory cannot be unmounted or, on Windows, deleted.


def start_child(command: Sequence[str], *, locks: Sequence[int] = (), **options: Any) -> subprocess.Popen[bytes]:
    """Start a child that does not receive Ctrl-C and exits with this process. On Linux, call it while single-threaded.

    The automatic exit is best-effort: macOS does not support it, and elsewhere the parent may die before it is set up.

    Args:
        locks: Descriptors from `lock`, which the child holds for its whole lifetime.
    """
    if sys.platform == "win32":
        handles = [msvcrt.get_osfhandle(descriptor) for descriptor in locks]
        for handle in handles:
            os.set_handle_inheritable(handle, True)
        inherited = subprocess.STARTUPINFO(lpAttributeList={"handle_list": handles})
        return _JobChild(command, startupinfo=inherited, creationflags=subprocess.CREATE_NO_WINDOW, **options)
    if sys.platform == "linux":
        import ctypes

        options["preexec_fn"] = functools.partial(ctypes.CDLL(None).prctl, _PR_SET_PDEATHSIG, signal.SIGTERM)
    # A stand-in would hide the pid that the caller signals. A Python child keeps the interrupt blocked instead.
    with _kernel_interrupt_blocked():
        child: subprocess.Popen[Any] = subprocess.Popen(command, start_new_session=True, pass_fds=locks, **options)  # noqa: S603 - the caller vouches for the command
    return child


def start_apart(command: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
    """Start a child that does not receive Ctrl-C or a kernel's interrupt, and that can outlive this process.

    In a kernel, the result is a stand-in for the program: see `shielded`.
    """
    if sys.platform == "win32":
        options["creationflags"] = subprocess.CREATE_NO_WINDOW | subprocess.CREATE_NEW_PROCESS_GROUP
    with shielded(command) as arguments:
        child: subprocess.Popen[Any] = subprocess.Popen(arguments, start_new_session=True, **options)  # noqa: S603 - the caller vouches for the command
    return child


def run_apart(
    command: Sequence[str], *, timeout: float, stdin: bytes = b"", env: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[bytes]:
    """Like `subprocess.run` with captured output, for a child as from `start_apart`."""
    pipe = subprocess.PIPE
    with start_apart(command, stdin=pipe, stdout=pipe, stderr=pipe, env=env) as child:
        try:
            stdout, stderr = child.communicate(stdin, timeout)
        except BaseException:
            child.kill()
            raise
    return subprocess.CompletedProcess(command, child.returncode, stdout, stderr)


def request_exit(child: subprocess.Popen[bytes]) -> None:
    """Send SIGTERM to a child, where it can handle that."""
    if sys.platform != "win32":
        child.terminate()


def is_kernel() -> bool:
    # A script, or pytest, may have loaded ipykernel without being a kernel.
    kernels = sys.modules.get("ipykernel.kernelapp")
    return kernels is not None and kernels.IPKernelApp.initialized()


@contextlib.contextmanager
def shielded(command: Sequence[str]) -> Generator[list[str]]:
    """Yield a command whose program a kernel's interrupt cannot reach. Start it in the block, in a new session.

    VS Code sends SIGINT to every descendant of a kernel, except on Windows. Ignoring or blocking the signal is not
    enough, because programs such as Node.js and nats-server undo that. So the program runs outside the process tree,
    behind `stand_in.py`. Other processes keep ordinary children: a container may have no process that reaps orphans.
    """
    if sys.platform == "win32" or not is_kernel():
        yield [*command]
        return
    with _kernel_interrupt_blocked():
        yield [sys.executable, "-IS", str(Path(__file__).with_name("stand_in.py")), *command]


class _InterruptBlocks(threading.local):
    count = 0
    """A thread's open `_kernel_interrupt_blocked` blocks. Those of different tasks can end in any order."""


_interrupt_blocks = _InterruptBlocks()


@contextlib.contextmanager
def _kernel_interrupt_blocked() -> Generator[None]:
    """Block SIGINT in this thread of a kernel. A child inherits that, so it is safe from its first instruction."""
    if sys.platform == "win32" or not is_kernel():
        yield
        return
    _interrupt_blocks.count += 1
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
        yield
    finally:
        _interrupt_blocks.count -= 1
        if not _interrupt_blocks.count:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])


class ProcessTree:
    """A child and all that it starts. Create it in a process that has no other children, while single-threaded.

    On macOS, a descendant escapes if it starts a session of its own.

    Args:
        command: Starts the child, which inherits the standard streams.
        main: Where `FORKS`, the child is a fork that calls this function instead. It must not return.

    Attributes:
        root: The child, as from `start_child`.
    """

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], main: Callable[[], NoReturn]) -> None:
        import ctypes

        import psutil

        options: dict[str, Any] = {"stdin": 0, "stdout": 1, "stderr": 2, "env": environment}
        if sys.platform == "win32":
            self._job = _new_job(_JOB_KILL_ON_CLOSE)
            self.root = subprocess.Popen(command, **options)  # noqa: S603 - the caller vouches for the command
            ctypes.windll.kernel32.AssignProcessToJobObject(self._job, ctypes.c_void_p(vars(self.root)["_handle"]))
        elif FORKS:
            prctl = ctypes.CDLL(None).prctl
            prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # orphans become children of this process
            pid = os.fork()
            if not pid:
                os.setsid()
                prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
                main()
            self.root = psutil.Process(pid)
        else:
            self.root = start_child(command, **options)

    def kill(self) -> None:
        """Kill what is left of the tree, after `root` has exited."""
        if sys.platform == "win32":
            import ctypes

            ctypes.windll.kernel32.TerminateJobObject(self._job, 1)
            return
        with contextlib.suppress(OSError):
            os.killpg(self.root.pid, signal.SIGKILL)
        with contextlib.suppress(OSError):  # such as a program that runs as another user
            while child_pids(os.getpid()):
                for pid in child_pids(os.getpid()):
                    kill(pid)
                    os.waitpid(pid, 0)


def child_pids(*parents: int) -> list[int]:
    """Return the ids of the direct children of some processes."""
    if sys.platform == "linux" and Path("/proc/thread-self/children").exists():  # psutil would read every process
        found: list[int] = []
        for parent in parents:
            with contextlib.suppress(OSError):  # The process or one of its threads has exited.
                for listing in Path(f"/proc/{parent}/task").glob("*/children"):
                    found += map(int, listing.read_bytes().split())
        return found
    import psutil

    found = []
    for parent in parents:
        with contextlib.suppress(psutil.Error):
            found += [child.pid for child in psutil.Process(parent).children()]
    return found


def memory_size() -> int:
    """Return the bytes of memory of this machine, or the lower limit of this container."""
    import psutil

    size = psutil.virtual_memory().total
    with contextlib.suppress(OSError, ValueError):  # no control group, or "max"
        size = min(size, int(Path("/sys/fs/cgroup/memory.max").read_bytes()))
    return size


def memory_of(pid: int) -> int:
    """Return the bytes that a process has in memory, on Linux without mapped files. 0 if it has exited."""
    import psutil

    try:
        used = psutil.Process(pid).memory_info()
    except psutil.Error:
        return 0
    return used.rss - getattr(used, "shared", 0)


def remove_folder(folder: Path) -> None:
    """Remove a temporary folder as far as possible, also the read-only files and folders in it."""
    import shutil

    for attempt in range(_REMOVAL_ATTEMPTS):
        shutil.rmtree(folder, ignore_errors=True)
        if not folder.exists():
            return
        for parent, folders, files in os.walk(folder):
            for path in [Path(parent), *(Path(parent, name) for name in folders + files)]:
                with contextlib.suppress(OSError):
                    if not path.is_symlink():
                        path.chmod(stat.S_IRWXU)
        time.sleep(0.02 * attempt)  # On Windows, a killed process takes a moment to release its files.


if sys.platform == "win32":

    def _create_file(path: Path, access: int, how: int, attributes: object = None) -> int:
        """Open a file, sharing only read access. `_winapi` is avoided because it can corrupt non-ASCII names."""
        import ctypes

        create = ctypes.WinDLL("kernel32", use_last_error=True).CreateFileW
        create.restype = ctypes.c_ssize_t
        rights = ctypes.c_uint32(access | _winapi.GENERIC_READ)
        handle = create(str(path), rights, _FILE_SHARE_READ, attributes, how, 0, None)
        if handle == -1:
            raise ctypes.WinError(ctypes.get_last_error())
        return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)

    @functools.cache
    def _for_this_user_only() -> object:
        """Build SECURITY_ATTRIBUTES for this user's SID. In an elevated terminal, the file's owner would be a group."""
        import ctypes
        from ctypes import byref, c_void_p

        api = ctypes.windll.advapi32
        user = (c_void_p * 32)()
        size = ctypes.c_uint32()
        name = ctypes.c_wchar_p()
        rights = c_void_p()
        parse = api.ConvertStringSecurityDescriptorToSecurityDescriptorW
        if not (
            api.GetTokenInformation(c_void_p(_OWN_TOKEN), _TOKEN_USER, user, ctypes.sizeof(user), byref(size))
            and api.ConvertSidToStringSidW(c_void_p(user[0]), byref(name))
            and parse(f"D:P(A;;FA;;;{name.value})", 1, byref(rights), None)
        ):
            raise ctypes.WinError()
        return (c_void_p * 3)(3 * ctypes.sizeof(rights), rights, None)

    def _is_thread_suspended(thread: int) -> bool:
        import ctypes

        handle = ctypes.c_void_p(ctypes.windll.kernel32.OpenThread(_THREAD_QUERY_INFORMATION, False, thread))
        count = ctypes.c_uint32()  # Stays 0 if the thread has exited.
        ctypes.windll.ntdll.NtQueryInformationThread(handle, _THREAD_SUSPEND_COUNT, ctypes.byref(count), 4, None)
        ctypes.windll.kernel32.CloseHandle(handle)
        return count.value > 0

    class _JobChild(subprocess.Popen[bytes]):
        """A child in this process's job object, which reports `KILLED` when killed, as on other platforms."""

        def __init__(self, command: Sequence[str], **options: Any) -> None:
            import ctypes

            super().__init__(command, **options)
            ctypes.windll.kernel32.AssignProcessToJobObject(
                _job_of_this_process(), ctypes.c_void_p(vars(self)["_handle"])
            )

        def __setattr__(self, name: str, value: object) -> None:
            if name == "returncode" and value == -KILLED:
                value = KILLED
            super().__setattr__(name, value)

        def kill(self) -> None:
            with contextlib.suppress(PermissionError):  # already exited
                _winapi.TerminateProcess(vars(self)["_handle"], -KILLED)

    @functools.cache
    def _job_of_this_process() -> object:
        """Create a job object that stays open until this process exits, at which point Windows kills its members."""
        return _new_job(_JOB_KILL_ON_CLOSE | _JOB_SILENT_BREAKAWAY)  # A supervisor started by a child survives.

    def _new_job(flags: int) -> object:
        import ctypes

        kernel = ctypes.WinDLL("kernel32")
        kernel.CreateJobObjectW.restype = ctypes.c_void_p
        job = ctypes.c_void_p(kernel.CreateJobObjectW(None, None))
        limits = (ctypes.c_uint32 * 36)()  # JOBOBJECT_EXTENDED_LIMIT_INFORMATION; the fifth word is LimitFlags
        limits[4] = flags
        kernel.SetInformationJobObject(job, _JOB_EXTENDED_LIMITS, limits, ctypes.sizeof(limits))
        return job


def kill(pid: int) -> None:
    os.kill(pid, -KILLED)  # 9 is SIGKILL. Windows has no such signal, and uses the number as the exit code.


def suspend_self() -> None:
    """Suspend this process, as SIGSTOP does, until another process resumes it."""
    if sys.platform == "win32":
        import psutil

        psutil.Process().suspend()
    else:
        # Signal this thread. With a process-wide signal, it would keep running until another thread received it.
        signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)


def is_suspended(pid: int) -> bool:
    import psutil

    try:
        if sys.platform == "win32":  # Windows suspends threads, not processes.
            return {_is_thread_suspended(thread.id) for thread in psutil.Process(pid).threads()} == {True}
        return psutil.Process(pid).status() == psutil.STATUS_STOPPED
    except psutil.Error:
        return False  # The process is exiting.


def end_with_stdin() -> None:
    """Arrange for this process to be killed soon after its stdin pipe is closed, even if it is suspended."""
    if sys.platform == "win32":
        return  # The job object from `start_child` already kills it with its parent.
    read_end, write_end = os.pipe()
    watched = os.getpid()
    if os.fork():
        os.close(read_end)
        return
    # This fork is the watcher. It ignores the SIGTERM that VS Code sends to a kernel's descendants, because a
    # suspended process does not act on that signal and must still be killed.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    os.close(write_end)
    poller = select.poll()
    poller.register(0, select.POLLHUP)
    poller.register(read_end, select.POLLHUP)  # hangs up when the watched process exits
    while not poller.poll(_WATCH_MS):
        pass  # On macOS, a poll that was woken by data misses the hang-up, so poll again.
    poller.unregister(0)
    if not poller.poll(_WATCH_MS):  # stdin is closed, and the process has not exited by itself
        kill(watched)
    os._exit(0)


def has_keyboard() -> bool:
    """Return whether a user can see standard error and type into standard input. A background job cannot read."""
    try:
        if not (sys.stdin.isatty() and sys.stderr.isatty()):
            return False
        return sys.platform == "win32" or os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except (AttributeError, OSError, ValueError):  # no stream, a closed one, or another session's terminal
        return False


def read_typed() -> str:
    """Return what the user has entered in the terminal, without waiting. Raises `EOFError` after Ctrl-D."""
    if sys.platform == "win32":
        if not msvcrt.kbhit():
            return ""
        return msvcrt.getwche().replace("\r", "\n")
    readable, _, _ = select.select([sys.stdin], [], [], 0)
    if not readable:
        return ""
    typed = os.read(sys.stdin.fileno(), 4096)
    if not typed:
        raise EOFError
    return typed.decode(errors="replace")


def discard_typed() -> None:
    if sys.platform == "win32":
        while msvcrt.kbhit():
            msvcrt.getwch()
    else:
        termios.tcflush(sys.stdin, termios.TCIFLUSH)


def exec_program(command: Sequence[str]) -> NoReturn:
    """Replace this process with `command`, which takes over the terminal, Ctrl-C and the exit code."""
    if sys.platform == "win32":  # `exec` on Windows would return to the prompt immediately.
        signal.signal(signal.SIGINT, lambda *_: None)
        sys.exit(subprocess.call(command))  # noqa: S603 - the caller vouches for the command
    os.execv(command[0], [*command])  # noqa: S606


_RARE_GC_THRESHOLD = 20_000
"""A threshold for the garbage collector that is higher than the number of objects that the runs in flight hold."""


def collect_garbage_rarely() -> None:
    """Raise the garbage collector's threshold for good. Use this only in agentbook's own processes."""
    gc.set_threshold(_RARE_GC_THRESHOLD)


@contextlib.contextmanager
def collecting_garbage_rarely() -> Generator[None]:
    """Raise the garbage collector's threshold during the block, unless it is higher already or collection is off."""
    before = gc.get_threshold()[0]
    is_raised = 0 < before < _RARE_GC_THRESHOLD
    if is_raised:
        collect_garbage_rarely()
    try:
        yield
    finally:
        if is_raised and gc.get_threshold()[0] == _RARE_GC_THRESHOLD:  # otherwise the user has set it since
            gc.set_threshold(before)


def is_root() -> bool:
    return sys.platform != "win32" and os.geteuid() == 0


def jupyter_pid() -> int:
    """Return the pid of the process that started this kernel. Raises KeyError or ValueError if it is unknown."""
    parent = int(os.environ["JPY_PARENT_PID"])
    if sys.platform == "win32":  # On Windows the variable holds a handle.
        import ctypes

        return ctypes.windll.kernel32.GetProcessId(ctypes.c_void_p(parent))
    return parent


def shell_variable(name: str, value: str) -> str:
    """Return the command prefix that sets an environment variable, for PowerShell on Windows or a POSIX shell."""
    if sys.platform == "win32":
        return "$env:{}='{}'; ".format(name, value.replace("'", "''"))
    return f"{name}={shlex.quote(value)} "


class Program(NamedTuple):
    pid: int
    arguments: list[str]
    folder: Path
    files: list[str]


def running(name: str) -> list[Program] | None:
    """List the visible processes of a program. Return None if the system does not expose any processes."""
    if sys.platform == "linux":  # Avoid psutil, whose import would delay every server start.
        return _running_in_proc(name)
    import psutil

    found: list[Program] = []
    processes = list(psutil.process_iter())
    for candidate in processes:
        with contextlib.suppress(psutil.Error, OSError):
            try:
                program = candidate.name()
            except OSError:  # Wine does not report process names.
                program = Path(*candidate.cmdline()[:1]).name
            if program.startswith(name):
                # On Windows, listing open files scans all processes and takes seconds.
                files = [] if sys.platform == "win32" else [file.path for file in candidate.open_files()]
                found.append(Program(candidate.pid, candidate.cmdline(), Path(candidate.cwd()), files))
    return found if processes else None


def _running_in_proc(name: str) -> list[Program] | None:
    processes = list(Path("/proc").glob("[0-9]*"))
    if not processes:
        return None
    found: list[Program] = []
    for process in processes:
        with contextlib.suppress(OSError):  # The process has exited or belongs to another user.
            if (process / "comm").read_bytes().startswith(name.encode()):
                arguments = os.fsdecode((process / "cmdline").read_bytes()).split("\0")
                folder = (process / "cwd").readlink()
                found.append(Program(int(process.name), arguments, folder, list(_open_files(process))))
    return found


def _open_files(process: Path) -> Iterator[str]:
    for descriptor in (process / "fd").iterdir():
        # Skip a descriptor that was closed after the listing.
        with contextlib.suppress(FileNotFoundError):
            yield str(descriptor.readlink())
