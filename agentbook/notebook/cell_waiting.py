"""``--wait``: a cell shows its card until its message is answered."""

from __future__ import annotations

import asyncio

from IPython.core.error import UsageError

from agentbook.agents.worker.tries import EARLIER_TRY
from agentbook.base.errors import AgentbookError
from agentbook.base.notices import echo
from agentbook.book import Run
from agentbook.book.run import snapshot_of
from agentbook.book.runtime.loop_thread import detached, interrupted, waiting_for_book
from agentbook.notebook.cell_messages import answer_to, has_moved_on
from agentbook.notebook.cell_requests import is_unattended
from agentbook.notebook.laboratory import laboratory
from agentbook.notebook.widgets import RunCard, settle
from agentbook.views.untrusted_text import sentence

_SHOWN_SECONDS = 5.0
_TICK_SECONDS = 0.1
_PROMPT = 2000  # characters


async def _fault_report(run: Run) -> str | None:
    while laboratory.watches(run):
        report = await asyncio.to_thread(laboratory.wait_for_fault, run, 0)
        if report is not None:
            return report
        await asyncio.sleep(_TICK_SECONDS)
    return None


async def _fail_if_a_try_asks(run: Run) -> None:
    """Wait until a try has stopped, and raise if it holds back an effect. No user would see its question."""
    as_try = snapshot_of(run).as_try
    if as_try is None or as_try.ledger is None:
        return
    while run.info.status == "running":  # noqa: ASYNC110 - another process may execute the run
        await asyncio.sleep(_TICK_SECONDS)
    for held in await asyncio.to_thread(run.pending, 0):
        if EARLIER_TRY in held.prompt:
            raise UsageError(
                f"Run {run.id} waits for an approval: {sentence(held.prompt, _PROMPT)}\n"
                "Answer it (`agentbook pending`), and execute the notebook again. If this is other work, give it its "
                "own run, as in --run order-{order}."
            )


async def shown_until_it_ends(card: RunCard, *, waits: bool = True) -> object:
    """Show a card until its message is answered, and return the answer. With ``%crash``, return after the crash."""
    run = card.run
    shown = card.show()
    if not waits:
        return None
    # What a later cell has done to the run must not block or fail this cell in the next Run All.
    is_rerun = card.found != "new" and not laboratory.watches(run)
    if card.message is not None and is_rerun and has_moved_on(run, card.message):
        return answer_to(run, card.message)
    if run.status == "cancelled":
        return None
    try:
        with waiting_for_book():
            report = await _fault_report(run)
        if report is not None:
            echo(report)
            if run.status in ("running", "rolling_back"):
                await asyncio.wait([asyncio.wrap_future(shown)], timeout=_SHOWN_SECONDS)
                return None
        if is_unattended():
            with waiting_for_book():
                await _fail_if_a_try_asks(run)
        latest_answer = await run
        if card.message is None:
            return latest_answer
        return answer_to(run, card.message, latest_answer)
    except AgentbookError as error:
        raise UsageError(str(error)) from None
    except (asyncio.CancelledError, KeyboardInterrupt):
        # Only the stop button cancels a cell, and it may have been pressed before `await run` started.
        raise interrupted(detached(run.id)) from None
    finally:
        if run.info.status not in ("running", "rolling_back"):
            # Update the output before the cell ends: tools that execute notebooks drop later updates.
            await asyncio.wait([asyncio.wrap_future(shown)], timeout=_SHOWN_SECONDS)
            await asyncio.wait([asyncio.wrap_future(settle(run))], timeout=_SHOWN_SECONDS)
