# pyright: basic
"""Run a program outside the parent's process tree, and stand in for it. `system.shielded` starts this file as a script.

The parent sees an ordinary child. The program gets the stand-in's descriptors, environment and process group, and the
stand-in exits with the program's code. The program gets SIGTERM if the stand-in is terminated or killed.

    parent ── stand-in ┄ two pipes ┄ keeper (an orphan) ── program

The stand-in and the keeper inherit a blocked SIGINT. To start quickly, this file imports nothing of agentbook.
"""

import contextlib
import os
import signal
import sys
import threading

_CANNOT_RUN = 127
_SIGNALED = 128


def main(command: list[str]) -> int:
    # The first byte on this pipe starts the program. A second byte, or the end of the pipe, terminates it.
    orders, to_keeper = os.pipe()
    from_keeper, report = os.pipe()
    signal.signal(signal.SIGTERM, lambda *_: os.write(to_keeper, b"."))
    middle = os.fork()
    if not middle:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a signal to the whole group also reaches the program
        os.close(to_keeper)
        if not os.fork():
            os.write(report, bytes([_keep(command, orders)]))
        os._exit(0)
    os.close(report)
    os.waitpid(middle, 0)  # from now on, the keeper is no descendant
    os.write(to_keeper, b".")
    code = os.read(from_keeper, 1)
    return code[0] if code else _SIGNALED + signal.SIGKILL


def _keep(command: list[str], orders: int) -> int:
    """Run the program, and return its exit code as a shell does."""
    if not os.read(orders, 1):
        return _CANNOT_RUN
    ignored = (signal.SIGTERM, signal.SIGPIPE, signal.SIGXFSZ)  # Python ignores the last two
    try:
        pid = os.posix_spawnp(command[0], command, os.environ, setsigmask=(), setsigdef=ignored)
    except OSError as error:
        os.write(2, os.fsencode(f"{error}\n"))
        return _CANNOT_RUN
    threading.Thread(target=_terminate_on_order, args=(pid, orders), daemon=True).start()
    _, status = os.waitpid(pid, 0)
    code = os.waitstatus_to_exitcode(status)
    return code if code >= 0 else _SIGNALED - code


def _terminate_on_order(pid: int, orders: int) -> None:
    os.read(orders, 1)
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)


if __name__ == "__main__":
    os._exit(main(sys.argv[1:]))
