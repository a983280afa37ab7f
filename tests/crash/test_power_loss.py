"""A machine loses power: what was not synced is gone, and nothing that was acknowledged may be.

The store is on a file system of its own, in an image. What the kernel has not written to the image yet is what a power
cut loses: a copy of the image, taken while the server stands still, is the disk as the next start finds it.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
from contextlib import ExitStack

import pytest
from support.deadlines import DEADLINE

import agentbook
from agentbook import Agent, ScriptedModel, ToolCall, tool
from agentbook.base.settings import Settings
from agentbook.jetstream.client.refusals import PublishError
from agentbook.jetstream.client.streams import JOURNAL
from agentbook.jetstream.server import embedded

SIZE = 96 * 2**20


@pytest.fixture
def disk(tmp_path):
    """Mounts images: `disk(copy_of=None)` gives an image and the folder where it is mounted."""
    with ExitStack() as mounted:

        def mount(copy_of=None):
            number = len(list(tmp_path.glob("*.img")))
            image, folder = tmp_path / f"{number}.img", tmp_path / f"disk{number}"
            folder.mkdir()
            if copy_of is None:
                with image.open("wb") as file:
                    file.truncate(SIZE)
                subprocess.run(["mkfs.ext4", "-q", image], check=True)
            else:
                shutil.copyfile(copy_of, image)
            # Metadata too is written when it is synced, and not every five seconds.
            done = subprocess.run(["mount", "-o", "loop,commit=600", image, folder], capture_output=True, text=True)
            if done.returncode:
                pytest.skip(f"no root that may mount a file system image: {done.stderr.strip()}")
            mounted.callback(subprocess.run, ["umount", "-l", folder], check=True)
            return image, folder

        if os.geteuid() or shutil.which("mkfs.ext4") is None:
            pytest.skip("no root that may mount a file system image")
        yield mount


def settings(folder, durability):
    return Settings(dir=folder / "store", durability=durability, server_grace=2.0, ack_wait=1.0)


async def write_until_it_stands_still(connection, acknowledged):
    """Records of twenty steps, one after the other in each, while the server answers."""

    async def one(number):
        subject, tail = connection.names.journal(f"r{number}", "main"), 0
        while True:
            try:
                ack = await connection.publish(subject, b"x" * 300, expect=tail, timeout=DEADLINE)
            except PublishError:
                return
            tail = ack.seq
            acknowledged.append((subject, tail))

    await asyncio.gather(*(one(number) for number in range(20)))


def pays(paid):
    @tool(replay="unsafe")
    def pay() -> str:
        """Pay."""
        paid.append("paid")
        return "receipt"

    return Agent("payer", model=ScriptedModel([ToolCall("pay"), "done"]), tools=[pay])


@pytest.mark.rule("a-power-cut-loses-nothing")
@pytest.mark.parametrize("durability", ["disk", "process"])
def test_what_is_acknowledged_outlives_a_power_cut_if_the_server_syncs_always(disk, durability):
    image, folder = disk()
    acknowledged, paid = [], []
    with agentbook.open(settings=settings(folder, durability)) as book:
        assert book.start(pays(paid), "go", run_id="r").wait() == "done"
        writing = book.core.service.submit(write_until_it_stands_still(book.core.connection, acknowledged))
        while len(acknowledged) < 200:
            assert not writing.done()
        server = embedded.status(book.settings).server_pid
        os.kill(server, signal.SIGSTOP)
        known = list(acknowledged)
        _, after = disk(copy_of=image)
        os.kill(server, signal.SIGCONT)
        os.kill(server, signal.SIGKILL)

    with agentbook.open(settings=settings(after, durability)) as book:

        async def gone():
            return [
                seq
                for subject, seq in known
                if (stored := await book.core.connection.at(JOURNAL, seq)) is None or stored.subject != subject
            ]

        lost = book.core.service.call(gone)
        if durability == "process":
            # Its promise is smaller; and this is how the test would look if the other did not keep its own.
            assert lost, "nothing was lost: no power was cut"
            return
        assert lost == []
        assert book.start(pays(paid), "go", run_id="r").wait() == "done"
        assert paid == ["paid"]
        assert book.get("r").check()
