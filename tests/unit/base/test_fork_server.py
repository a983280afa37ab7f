"""A forked child is observed by several threads, such as a cell and its card."""

import io
import os
import struct
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.deadlines import DEADLINE

from agentbook.base import system
from agentbook.base.fork_server import Forked

WAITERS = 8


def exit_codes(pool):
    reading, writing = os.pipe()
    child = Forked(io.BytesIO(), reading, os.getpid())
    started = threading.Barrier(WAITERS + 1, timeout=DEADLINE)

    def wait():
        started.wait()
        return child.wait(DEADLINE)

    waiters = [pool.submit(wait) for _ in range(WAITERS)]
    started.wait()
    os.write(writing, struct.pack("i", 3))
    os.close(writing)
    return [waiter.exception() or waiter.result() for waiter in waiters]


@pytest.mark.skipif(not system.FORKS, reason="this platform has no fork server")
def test_every_waiting_thread_gets_the_exit_code():
    with ThreadPoolExecutor(WAITERS) as pool:
        for _ in range(100):
            assert exit_codes(pool) == [3] * WAITERS
