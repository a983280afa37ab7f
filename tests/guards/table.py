"""The mutations of `make guards`: the fence, claims, events, the restart limit, replay, the gate, tries and state.

Each entry quotes source text, and must follow when that text changes. So other rules have only `pytest.mark.rule`.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Guard:
    """A piece of code that enforces one rule.

    Attributes:
        name: The rule.
        file: The module, relative to `agentbook`.
        code: The guard's text, which occurs exactly once in that module.
        without: The text that replaces it in the mutation.
        test: The id of a test that must then fail, relative to `tests`.
    """

    name: str
    file: str
    code: str
    without: str
    test: str


GUARDS = (
    Guard(
        "fence: every append names the expected tail",
        "durable/journal/fenced_writer.py",
        "                    expect=self.tail,\n",
        "",
        "live/durable/journal/test_append.py::test_fenced_error_names_the_new_holder_time_and_record",
    ),
    Guard(
        "fence: a fenced writer stays fenced",
        "durable/journal/fenced_writer.py",
        "        if self.ended_by is not None:\n            raise self.ended_by\n",
        "",
        "live/durable/journal/test_append.py::test_externally_ended_writer_cannot_append_under_the_newest_claim",
    ),
    Guard(
        "fence: the tail is read before a model call",
        "durable/calls/positional/model_calls.py",
        "if use is None:\n            await self._writer.confirm_held()\n",
        "pass\n",
        "live/durable/journal/test_handle.py::test_a_fenced_holder_does_not_spend_a_model_call",
    ),
    Guard(
        "fence: the tail is read before a safe call runs again",
        "durable/calls/positional/tool_calls.py",
        "                    await self.writer.confirm_held()\n",
        "                    pass\n",
        "live/durable/journal/test_handle.py::test_fenced_holder_does_not_rerun_a_safe_call",
    ),
    Guard(
        "fence: the tail is read before a safe step runs",
        "durable/calls/named/steps.py",
        "await self._running.unless_cancelled(self.writer.confirm_held())",
        "pass",
        "live/durable/calls/test_steps.py::test_a_fenced_holder_starts_no_step",
    ),
    Guard(
        "fence: a sub-agent checks its ancestors' tails before a model call",
        "durable/journal/fenced_writer.py",
        "        if self.parent is not None:\n            await self.parent.confirm_held()\n",
        "",
        "live/agents/worker/test_sub_agents.py::test_a_sub_agent_under_a_claimed_root_claims_nothing_and_asks_no_model[claimed]",
    ),
    Guard(
        "fence: a sub-agent checks its ancestors' tails before its claim",
        "durable/calls/positional/claiming.py",
        "            await parent.confirm_tail()\n",
        "            pass\n",
        "live/agents/worker/test_sub_agents.py::test_a_sub_agent_under_a_claimed_root_claims_nothing_and_asks_no_model[later]",
    ),
    Guard(
        "claim: each delivery has a new claim identity",
        "durable/calls/positional/claiming.py",
        "claim_id = new_claim_id()",
        'claim_id = f"{place.run:<8.8}".replace(" ", "0")',
        "live/durable/journal/test_open.py::test_same_delivery_can_claim_again",
    ),
    Guard(
        "claim: a writer recognizes its record after a lost acknowledgement",
        "durable/journal/fenced_writer.py",
        "        if (tail.claim, tail.n) == (self.claim, pending.n):\n            return tail.seq\n",
        "",
        "live/durable/journal/test_append.py::test_lost_ack_of_any_append_is_recovered_without_duplicates",
    ),
    Guard(
        "claim: a record's identity includes its claim",
        "durable/journal/fenced_writer.py",
        "        if (tail.claim, tail.n) == (self.claim, pending.n):\n",
        "        if tail.n == pending.n:\n",
        "live/durable/journal/test_append.py::test_one_of_many_racing_writers_wins",
    ),
    Guard(
        "claim: a late delivery is stale",
        "durable/calls/positional/claiming.py",
        "    if newest > (place.iteration, place.attempt) or holder.dispatch > request.dispatch:\n",
        "    if False:\n",
        "live/durable/journal/test_open.py::test_a_late_delivery_is_stale_and_writes_nothing[attempt]",
    ),
    Guard(
        "claim: a committed turn cannot be claimed",
        "durable/calls/positional/claiming.py",
        "    if fold.last_commit is not None and fold.last_commit.iteration >= place.iteration:\n",
        "    if False:\n",
        "live/durable/journal/test_open.py::test_advancing_commit_of_any_attempt_ends_the_turn",
    ),
    Guard(
        "claim: a pause ends its dispatch",
        "durable/calls/positional/claiming.py",
        "    if isinstance(closed, Pause) and holder.dispatch == request.dispatch:\n",
        "    if False:\n",
        "live/durable/journal/test_open.py::test_pause_ends_its_dispatch_and_the_next_dispatch_can_claim",
    ),
    Guard(
        "claim: an expired delivery does not fence its successor",
        "durable/calls/positional/claiming.py",
        "        and holder.delivery > request.delivery\n",
        "        and False\n",
        "live/durable/journal/test_open.py::test_expired_delivery_does_not_fence_a_later_delivery",
    ),
    Guard(
        "claim: the loser of a race decides again",
        "durable/calls/positional/claiming.py",
        "                raise await writer.fenced_signal() from None\n            continue\n",
        "                raise await writer.fenced_signal() from None\n",
        "live/durable/journal/test_open.py::test_claim_that_loses_the_race_rereads_and_decides_again",
    ),
    Guard(
        "event: one older than the newest accepted event is dropped",
        "durable/runs/transitions.py",
        "        if step.accepted_seq is not None and event.journal_seq < step.accepted_seq:\n",
        "        if False:\n",
        "unit/durable/runs/test_transitions.py::test_rejected_events_are_dropped_with_a_reason",
    ),
    Guard(
        "event: one of another turn is dropped",
        "durable/runs/transitions.py",
        "    if event.iteration != step.iteration:\n",
        "    if False:\n",
        "unit/durable/runs/test_transitions.py::test_rejected_events_are_dropped_with_a_reason",
    ),
    Guard(
        "event: a duplicate counts once",
        "durable/runs/transitions.py",
        "    if _accepted_before(step, event):\n",
        "    if False:\n",
        "unit/durable/runs/test_transitions.py::test_duplicate_event_is_ensured_again_even_if_it_ended_the_run",
    ),
    Guard(
        "event: one without an identity is dropped",
        "durable/runs/transitions.py",
        "    elif not legacy:\n",
        "    elif False:\n",
        "unit/durable/runs/test_limits_and_retries.py::test_event_without_identity_counts_only_in_legacy_mode",
    ),
    Guard(
        "event: an ended run accepts none",
        "durable/runs/transitions.py",
        '    if run.ended:\n        return "run_ended"\n',
        "",
        "unit/durable/runs/test_transitions.py::test_nothing_leaves_a_terminal_status",
    ),
    Guard(
        "event: a snapshot is replaced by compare-and-swap",
        "durable/runs/storage.py",
        "what=what, expect=expect, ttl=ttl, headers=",
        "what=what, expect=expect and None, ttl=ttl, headers=",
        "live/durable/runs/test_control.py::test_one_of_five_concurrent_cancels_wins",
    ),
    Guard(
        "restart limit: consecutive claims without progress fail the attempt",
        "durable/calls/positional/claiming.py",
        "    if limit is None or row < max(limit, 2):\n",
        "    if True:\n",
        "live/durable/journal/test_open.py::test_five_consecutive_claims_fail_the_attempt_by_default",
    ),
    Guard(
        "replay: an interrupted unsafe call does not run again",
        "durable/journal/replay_by_position.py",
        '    if recorded.intent.replay == "safe" and declared == "safe":\n',
        "    if True:\n",
        "live/durable/journal/test_handle.py::test_started_unsafe_call_is_never_started_again",
    ),
    Guard(
        "replay: an interrupted safe call runs again",
        "durable/journal/replay_by_position.py",
        '    if recorded.intent.replay == "safe" and declared == "safe":\n',
        "    if False:\n",
        "live/durable/journal/test_handle.py::test_interrupted_batch_reruns_the_safe_call_and_leaves_the_unsafe_one_unknown",
    ),
    Guard(
        "replay: a call that started as unsafe stays unsafe",
        "durable/journal/replay_by_position.py",
        '    if recorded.intent.replay == "safe" and declared == "safe":\n',
        '    if declared == "safe":\n',
        "unit/durable/journal/test_replay.py::test_intent_without_a_result_reruns_only_if_it_was_and_is_safe",
    ),
    Guard(
        "replay: a recorded result is returned",
        "durable/journal/replay_by_position.py",
        "    if recorded.result is not None:\n        return Recorded(recorded.result)\n",
        "    if recorded.result is not None and False:\n        return Recorded(recorded.result)\n",
        "live/durable/journal/test_handle.py::test_interrupted_batch_reruns_the_safe_call_and_leaves_the_unsafe_one_unknown",
    ),
    Guard(
        "replay: another call at a recorded position is a mismatch",
        "durable/journal/replay_by_position.py",
        "    if isinstance(recorded, ModelResponse) or not _matches(past.intent_of(recorded), name, value):\n",
        "    if isinstance(recorded, ModelResponse):\n",
        "unit/durable/journal/test_replay.py::test_changed_call_raises_a_mismatch_with_its_position_and_old_calls_still_replay",
    ),
    Guard(
        "replay: a turn may not omit a recorded call",
        "durable/journal/replay_by_position.py",
        "    if missing:\n",
        "    if False:\n",
        "live/agents/worker/test_worker.py::test_a_handler_that_skips_a_recorded_call_halts",
    ),
    Guard(
        "replay: an unsafe result of an earlier attempt is reused",
        "durable/journal/replay_by_position.py",
        "            if call.result is not None and call.result.seq not in reused and _matches(",
        "            if False and _matches(",
        "live/durable/journal/test_open.py::test_new_attempt_reuses_each_unsafe_result_once",
    ),
    Guard(
        "replay: an unsafe result of an earlier attempt is reused only once",
        "durable/journal/replay_by_position.py",
        "            if call.result is not None and call.result.seq not in reused and _matches(",
        "            if call.result is not None and _matches(",
        "unit/durable/journal/test_replay.py::test_unsafe_result_is_reused_once_at_any_position",
    ),
    Guard(
        "replay: a recorded step does not run again",
        "durable/calls/named/steps.py",
        "        return recorded_outcome(record, call)\n",
        "        return None\n",
        "live/durable/calls/test_steps.py::test_a_recorded_step_is_returned_and_its_function_is_not_called",
    ),
    Guard(
        "replay: the intent of an unsafe step precedes its function",
        "durable/calls/named/steps.py",
        "await self.write_intent()",
        "pass",
        "live/durable/calls/test_steps.py::test_a_process_that_dies_leaves_the_step_unknown",
    ),
    Guard(
        "replay: an interrupted unsafe step halts the run",
        "durable/calls/call_path.py",
        "if self.was_interrupted():",
        "if False:",
        "live/durable/calls/test_steps.py::test_an_open_intent_halts_a_step_that_is_now_declared_safe",
    ),
    Guard(
        "replay: a pinned error is raised again",
        "durable/calls/named/step_tasks.py",
        "        return StepOutcome(error=recorded_error(record), seq=record.seq, at=record.at)\n",
        "        return None\n",
        "live/durable/calls/test_plain_python.py::test_a_new_try_does_not_repeat_a_step_whose_error_is_pinned",
    ),
    Guard(
        "replay: results arrive in the order of the journal",
        "durable/calls/replay/code_execution.py",
        "        if self.alone and (self._cell is None or self._cell.all_known or not self.order.has_earlier(seq)):\n",
        "        if True:\n",
        "live/durable/calls/test_plain_python.py::test_a_race_in_a_cell_has_the_same_winner_in_every_rerun",
    ),
    Guard(
        "gate: a tool that requires an approval does not start without one",
        "durable/calls/gate.py",
        "    if approval is not None and not call.approved:\n",
        "    if False:\n",
        "unit/durable/calls/test_gate.py::test_a_tool_that_requires_an_approval_is_executed_only_with_one",
    ),
    Guard(
        "gate: a halt holds although the code catches it",
        "durable/calls/positional/turn_journal.py",
        "if isinstance(decision.reason, JournalError) and",
        "if False and",
        "live/durable/calls/test_gate.py::test_a_halt_holds_although_the_code_catches_it",
    ),
    Guard(
        "gate: a call that cannot wait for its approval does not start",
        "durable/calls/positional/turn_journal.py",
        "        if isinstance(decision, gate.AskApproval):\n",
        "        if False:\n",
        "live/durable/calls/test_gate.py::test_a_model_request_that_would_need_an_approval_is_not_sent",
    ),
    Guard(
        "gate: no unsafe call starts while a recorded one is unmatched",
        "durable/calls/gate.py",
        "    if replay.unmatched is not None:\n",
        "    if False:\n",
        "live/durable/calls/test_plain_python.py::test_an_override_applies_to_all_later_replays",
    ),
    Guard(
        "keys: a reservation names the entry that it replaces",
        "durable/journal/effect_ledger.py",
        "data, expect=expect)",
        "data)",
        "live/durable/calls/test_effect_keys.py::test_parallel_tasks_share_a_key",
    ),
    Guard(
        "keys: an unknown outcome does not free a key",
        "durable/calls/effect_keys.py",
        "state.status in FREE or",
        'state.status in (*FREE, "unknown") or',
        "live/durable/calls/test_effect_keys.py::test_a_call_does_not_run_while_the_owners_outcome_is_unknown",
    ),
    Guard(
        "keys: a resolution applies only to the attempt that the duplicate saw",
        "book/commands/effects.py",
        " and _is_same_attempt(state, intent)",
        "",
        "live/durable/calls/test_effect_keys.py::test_a_stale_resolution_does_not_free_a_later_attempt",
    ),
    Guard(
        "keys: a reservation is void only once its holder is fenced",
        "durable/journal/effect_ledger.py",
        """await writer.append_claim(KeyRevoked(), what="the revocation of an effect key")""",
        """await _settle(connection, state, "not_started")""",
        "live/durable/calls/test_effect_keys.py::test_a_revoked_reservation_fences_a_holder_that_was_only_stalled",
    ),
    Guard(
        "continue: the task stays while its dispatch has a later turn",
        "agents/worker/task_delivery.py",
        " or now.snapshot.step.iteration > turn.iteration",
        "",
        "live/agents/worker/test_continuing.py::test_a_holder_that_finds_a_later_turn_of_its_dispatch_leaves_the_task",
    ),
    Guard(
        "continue: the task stays while a commit's writer may continue",
        "agents/worker/task_delivery.py",
        "return committed_by_other or ",
        "return ",
        "live/agents/worker/test_continuing.py::test_publishing_the_event_of_another_holder_leaves_the_task",
    ),
    Guard(
        "continue: a redelivery takes its turn from the snapshot",
        "agents/worker/task_delivery.py",
        "        if has_continued:\n",
        "        if False:\n",
        "live/agents/worker/test_continuing.py::test_a_holder_that_finds_a_later_turn_of_its_dispatch_leaves_the_task",
    ),
    Guard(
        "continue: a successor publishes a missing event",
        "durable/runs/dispatching.py",
        "        await publish_event(connection, event, run.trace, applied=True)\n",
        "        pass\n",
        "live/agents/worker/test_continuing.py::test_a_redelivery_resumes_a_later_turn_of_its_dispatch_and_loses_no_event[after_save]",
    ),
    Guard(
        "continue: a changed snapshot ends the holder's turns",
        "agents/worker/continuation.py",
        "    return saved\n",
        "    return saved or Versioned(following, current.seq)\n",
        "live/agents/worker/test_continuing.py::test_a_limit_that_is_set_between_turns_halts_the_run",
    ),
    Guard(
        "continue: the holder settles the inputs of its commit",
        "agents/worker/continuation.py",
        "        await settle_committed(self._loops.user, following)\n",
        "",
        "live/agents/worker/test_continuing.py::test_a_steer_between_turns_is_read_by_the_next_turn_and_settled",
    ),
    Guard(
        "continue: a live holder keeps its run between turns",
        "durable/runs/liveness.py",
        "holder.dispatch == step.dispatch",
        "False",
        "live/agents/worker/test_continuing.py::test_a_resume_between_turns_leaves_the_run_to_its_holder[after_commit]",
    ),
    Guard(
        "continue: a draining worker starts no turn",
        "agents/worker/worker.py",
        "if self._drained or run.type",
        "if run.type",
        "live/agents/worker/test_continuing.py::test_a_worker_that_takes_no_more_tasks_releases_the_run_after_its_turn[drain]",
    ),
    Guard(
        "continue: a full worker shares its slots",
        "agents/worker/worker.py",
        "if has_used_slice and ",
        "if False and ",
        "live/agents/worker/test_continuing.py::test_a_long_run_lets_a_queued_run_have_the_only_slot",
    ),
    Guard(
        "continue: replaced code starts no turn",
        "agents/worker/worker.py",
        "return self.known.is_current(code, run)",
        "return True",
        "live/agents/worker/test_continuing.py::test_the_next_turn_uses_the_agent_that_has_replaced_the_first",
    ),
    Guard(
        "tries: another effect asks while one is unmatched",
        "agents/worker/tries.py",
        "        if labels:\n",
        "        if False:\n",
        "live/book/test_tries.py::test_another_effect_asks_while_an_earlier_one_is_unmatched_even_after_a_try_without_effects[Agent]",
    ),
    Guard(
        "tries: a ledger inherits the previous one",
        "agents/worker/try_ledger.py",
        "self._entries = dict(previous.by_source)",
        "self._entries = {}",
        "live/book/test_tries.py::test_an_undo_is_free_although_the_first_try_is_purged[Agent]",
    ),
    Guard(
        "tries: an edited read runs again",
        "agents/worker/tries.py",
        "return bool(code.edits(earlier.made_by))",
        "return False",
        "live/book/test_tries.py::test_a_fixed_read_runs_again_and_only_the_request_after_it_is_paid_for[Agent]",
    ),
    Guard(
        "tries: a veto outlives its try",
        "agents/worker/try_ledger.py",
        "self.veto = previous.veto",
        "self.veto = None",
        "live/book/test_tries.py::test_a_denial_is_reused_and_makes_later_effects_ask[Agent]",
    ),
    Guard(
        "tries: a try is replaced after its unsafe call",
        "durable/runs/replacing.py",
        "if not is_in_flight or ",
        "if True or ",
        "live/book/test_tries.py::test_a_running_try_is_replaced_after_its_unsafe_call_and_starts_no_other",
    ),
    Guard(
        "state: a call equals only calls that start from an equal state",
        "agents/worker/originals.py",
        "tool_input if starts_from is None else [tool_input, starts_from]",
        "tool_input",
        "crash/test_state_histories.py::test_a_short_plan_has_its_states_after_a_fault_at_every_call",
    ),
    Guard(
        "state: calls that use it run one at a time",
        "durable/calls/positional/tool_batch.py",
        "None if prepared.policy.state else position",
        "position",
        "crash/test_state_histories.py::test_a_short_plan_has_its_states_after_a_fault_at_every_call",
    ),
    Guard(
        "state: a memo keeps it",
        "durable/journal/fold_cache.py",
        "None if fold.run_state == NO_STATE else",
        "None if True else",
        "crash/test_state_histories.py::test_a_short_plan_has_its_states_after_a_fault_at_every_call",
    ),
)
