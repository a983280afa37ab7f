"""The time at a breakpoint does not count against a timeout, and the timeout applies again afterwards."""

from __future__ import annotations

import asyncio

from support.deadlines import NEVER

from agentbook.durable.calls.debugging import DebuggedTime


def test_a_timeout_stands_still_at_a_breakpoint_and_then_continues():
    asyncio.run(stop_twice_in_a_call())


async def stop_twice_in_a_call():
    debugged = DebuggedTime()
    async with debugged.timeout(NEVER) as limit:
        deadline = limit.when()
        with debugged.stopped():
            with debugged.stopped():
                await asyncio.sleep(0)
            await asyncio.sleep(0)
            assert limit.when() is None
        await asyncio.sleep(0)

        assert deadline <= (limit.when() or 0) <= asyncio.get_running_loop().time() + NEVER
