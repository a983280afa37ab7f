"""Answers the calls of a run from earlier runs: those of a fork's original, or of a cell's earlier tries.

The worker does not import this package. It is given an `EarlierRuns` (earlier_runs.py), so start reading there.

- A fork copies its original's calls (forks.py, copying.py, originals.py).
- A try reuses the calls that its edits have not affected (tries.py, try_ledger.py, call_code.py, rereading.py,
  earlier_effects.py), once the previous try has been ended (replacing.py).
- A check and `assert_replays` execute a run again in memory (check.py, dry_run.py, scratch_book.py).
- A check that cannot tell whether an answer still holds asks the user (reviews.py, unwrapped.py).
- None of them reuses a reply that a retry has discarded (retried_turns.py).

The commands that start a fork or a try are in `agentbook.book`.

This package is internal. Import public names from `agentbook`.
"""
