"""Compares the crash prediction and the origins of calls with what a recovery with unchanged code really did."""

import math

from agentbook.base.ids import root_of, subject_of
from agentbook.history.crash_prediction import predict
from agentbook.history.run_history import History
from agentbook.history.story import call_tree

# None: the process has not met the call, as when the run halts before it.
_ORIGINS = {
    "not visited again": {None, "interrupted"},  # a new attempt closes the safe calls that the last one left open
    "from the journal": {"from the journal", "resolved"},
    "runs again": {"ran again", "ran", None},
    "continues": {"continued", "from the journal", "ran"},
    "outcome unknown": {"outcome unknown"},
    "reconciler decides": {"ran again", "resolved", "outcome unknown"},
    "key decides": {"ran", "ran again", "already done", "outcome unknown", "started", None},
}


def disagreements(run, journals, crashed_at, charges):
    """Yield each call for which the prediction, the origin in the second process and the payments do not agree.

    Args:
        crashed_at: the sequence of the last message before the crash.
        charges: as `Process.charges`.
    """
    journals = [journal for journal in journals if root_of(journal[0].run) == run]
    end = min((_end_of_recovery(journal, crashed_at) for journal in journals), default=0)
    histories = {journal[0].run: History([each for each in journal if each.seq < end]) for journal in journals}
    if run not in histories or len(histories[run].processes) < 2:
        return
    call_tree(histories[run], histories.get)
    charged = {subject_of(key, run) for key, seq in charges if seq < end}
    for call, (fate, reason) in predict(histories[run], crashed_at, histories.get).items():
        origin = call.origins.get(2)
        recorded = [event.kind for event in call.events if event.seq > crashed_at]
        was_charged = call.key in charged  # never with an effect key, whose calls share one idempotency key
        is_conditional = reason.startswith("if ")  # the new attempt's call has a position of its own
        is_executed = origin in ("ran", "ran again")
        rules = [
            origin in _ORIGINS[fate] or (is_conditional and origin is None),
            is_executed or "unknown" in recorded or not was_charged,
            not recorded or origin not in (None, "from the journal"),
            origin != "already done" or "unknown" not in recorded,
        ]
        if not all(rules):
            yield f"{call.position}: predicted {fate!r} ({reason}), but {origin=}, {recorded=} and {was_charged=}"


def _end_of_recovery(journal, crashed_at):
    """Return the sequence at which the user steps in or a turn is tried again. No prediction reaches beyond it."""
    claimed = set()
    for record in journal:
        if record.seq <= crashed_at:
            continue
        if record.kind == "resolution" and record.by == "user":
            return record.seq
        if record.kind == "claim" and not record.in_place:
            if record.iteration in claimed:
                return record.seq
            claimed.add(record.iteration)
    return math.inf
