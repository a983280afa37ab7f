"""Sets the clock of one running process, and of no other.

libfaketime does not reach nats-server, which has no C library. But every process asks for the time through a page that
the kernel lends it, the vDSO. The process gets a copy of that page whose `clock_gettime` adds some seconds.

The kernel's clock stays. A Python that was built without `sem_clockwait` passes the kernel wall-clock deadlines, so in
such a process a lock's timeout expires too early or too late. Do not use one in a test's script.
"""

import ctypes
import os
import platform
import signal
import struct
from pathlib import Path

from support.processes import wait_until

WORKS = (platform.system(), platform.machine()) == ("Linux", "x86_64")

_JUMP = b"\xe9"


def set_clock(pid: int, seconds: int) -> None:
    """Put the wall clock of a child so far ahead of the machine's; 0 makes it true again. Its monotonic one stays."""
    code = b"".join(
        (
            bytes.fromhex("b8e4000000 0f05"),  # the system call clock_gettime(edi, rsi)
            bytes.fromhex("85ff 7507"),  # unless edi is CLOCK_REALTIME, skip the next
            bytes.fromhex("488106") + struct.pack("<i", seconds),  # add to the seconds at rsi
            bytes.fromhex("c3"),  # return
        )
    )
    ours = ctypes.cast(ctypes.CDLL("linux-vdso.so.1")["__vdso_clock_gettime"], ctypes.c_void_p).value
    begin, end = _vdso(pid)
    entry, spare = begin + ours - _vdso(os.getpid())[0], end - len(code)
    was_stopped = _is_stopped(pid)
    os.kill(pid, signal.SIGSTOP)
    try:
        wait_until(lambda: _is_stopped(pid))
        with Path(f"/proc/{pid}/mem").open("r+b", buffering=0) as memory:
            os.pwrite(memory.fileno(), code, spare)
            os.pwrite(memory.fileno(), _JUMP + struct.pack("<i", spare - entry - 5), entry)
    finally:
        if not was_stopped:
            os.kill(pid, signal.SIGCONT)


def _vdso(pid: int) -> list[int]:
    (line,) = (line for line in Path(f"/proc/{pid}/maps").read_text().splitlines() if line.endswith("[vdso]"))
    return [int(address, 16) for address in line.split()[0].split("-")]


def _is_stopped(pid: int) -> bool:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"
