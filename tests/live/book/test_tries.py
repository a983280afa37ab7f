"""After an edit, a start with ``cell=`` shows what the code does now, pays only for changes, and repeats no effect."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import planned_agents
from support.deadlines import DEADLINE
from support.planned_agents import (
    edited_mail,
    edited_read,
    gates,
    log,
    logged,
    planned_agent,
    planned_pydantic_agent,
)
from support.processes import wait_until

import agentbook
from agentbook import ConfigError, OperationRejected, RunStopped, ToolCall, UsageError, tool, workflow
from agentbook.base.edited_parts import EditedPart
from agentbook.base.ids import CELL_REQUEST
from agentbook.base.wrappers import wrap_foreign
from agentbook.book import tries
from agentbook.book.starting import Starter
from agentbook.testing import assert_replays

REPLY = "old"


@pytest.fixture
def book(new_book):
    planned_agents.reset()
    yield new_book()
    for gate in gates.values():
        gate.set()


@pytest.fixture(params=[planned_agent, planned_pydantic_agent], ids=["Agent", "Pydantic AI"])
def agent(request):
    return request.param


def answer(book, what, text="go", **options):
    return book.start(what, text, cell="ask", **options).wait(DEADLINE)


def held(run):
    items = run.pending(DEADLINE)
    assert len(items) == 1
    return items[0]


def snapshot(run):
    return run.book.core.snapshot_of(run.id)


def reuse(run) -> tries.TryReuse:
    return run.book.core.call(tries.reuse_of, snapshot(run), run.calls())


@pytest.mark.rule("a-cell-shows-current-code")
def test_a_fixed_read_runs_again_and_only_the_request_after_it_is_paid_for(book, agent):
    assert answer(book, agent("mail a", "read")) == "sent a; saw mail a"
    log.clear()

    fixed = book.start(agent("mail a", "read", read=edited_read), "go", cell="ask")

    assert fixed.wait(DEADLINE) == "sent a; saw the fix"
    assert log == ["read", "request"]
    assert fixed.id == "ask--try2"
    assert snapshot(fixed).as_try.changes == [EditedPart("tool", "read")]
    assert fixed.calls().find("mail").source == "ask#1.1"
    assert book.start(agent("mail a", "read", read=edited_read), "go", cell="ask").id == fixed.id
    assert not fixed.check().violations


def test_an_edit_of_a_constant_of_a_function_model_is_not_answered_with_its_old_reply(book, monkeypatch):
    async def scripted(request):
        return REPLY

    clerk = agentbook.Agent("clerk", model=scripted)
    assert answer(book, clerk) == "old"
    monkeypatch.setitem(globals(), "REPLY", "new")

    assert answer(book, clerk) == "new"


@pytest.mark.rule("a-cell-shows-current-code")
def test_an_undo_is_free_although_the_first_try_is_purged(book, agent):
    first = answer(book, agent("mail a", "read"))
    answer(book, agent("read", style="other"))
    book.purge("ask")
    answer(book, agent("mail a", style="third"))
    before = len(log)

    assert answer(book, agent("mail a", "read")) == first
    assert log[before:] == ["read"]


@pytest.mark.rule("a-try-repeats-no-effect")
def test_another_effect_asks_while_an_earlier_one_is_unmatched_even_after_a_try_without_effects(book, agent):
    answer(book, agent("mail a"))
    answer(book, agent())

    third = book.start(agent("mail b"), "go", cell="ask")

    assert 'An earlier try has already called mail(text="a").' in held(third).prompt
    assert logged("mail") == ["mail a"]
    third.approve(held(third).subject)
    assert third.wait(DEADLINE) == "sent b"
    assert reuse(third).other_effects == (("ask#1.1", 'mail(text="a")', "returned"),)


def test_an_effect_that_the_same_reply_asks_for_again_does_not_hold_a_new_one(book):
    answer(book, planned_agent("mail a"))

    assert answer(book, planned_agent("mail b + mail a")) == "sent b; sent a"


def test_each_earlier_effect_answers_one_equal_call(book):
    answer(book, planned_agent("mail a"))

    answer(book, planned_agent("mail a", "mail a"))
    answer(book, planned_agent("mail a", "mail a", style="other"))

    assert logged("mail") == ["mail a", "mail a"]


def test_a_dismissed_effect_holds_no_other_in_any_later_try(book):
    answer(book, planned_agent("mail a"))
    second = book.start(planned_agent(), "go", cell="ask")
    second.wait(DEADLINE)
    with pytest.raises(UsageError, match=r'ask#1\.1 is mail\(text="a"\)'):
        second.override("removed", "ask#9.9")

    second.override("removed", "ask#1.1")

    assert reuse(second).other_effects == ()
    assert answer(book, planned_agent("mail b", "mail a")) == "sent b; sent a"
    assert logged("mail") == ["mail a", "mail b"]


def test_an_undo_lists_the_safe_write_that_may_have_overwritten_a_reused_one(book):
    answer(book, planned_agent("mail a", replay="safe"))
    second = book.start(planned_agent("mail b", replay="safe"), "go", cell="ask")
    second.wait(DEADLINE)
    assert reuse(second).other_effects == ()

    undone = book.start(planned_agent("mail a", replay="safe"), "go", cell="ask")
    undone.wait(DEADLINE)

    assert reuse(undone).other_effects == (("ask--try2#1.1", 'mail(text="b")', "returned"),)


def searching_agent(*plan, search=planned_agents.read):
    return planned_agent(*plan, more=[tool(name="search", read_only=True, cache=True)(search)])


def test_a_cached_read_is_reused_only_after_the_same_effects_and_until_it_is_edited(book):
    answer(book, searching_agent("mail a", "search"))

    assert answer(book, searching_agent("mail a", "mail b", "search")) == "sent a; sent b; saw mail b"
    assert answer(book, searching_agent("search", "mail a", "mail b")) == "saw mail b; sent a; sent b"
    assert answer(book, searching_agent("mail b", "mail a", "search")) == "sent b; sent a; saw mail b"
    assert len(logged("read")) == 3
    edited = searching_agent("mail b", "mail a", "search", search=edited_read)
    assert answer(book, edited) == "sent b; sent a; saw the fix"


def test_an_edited_effect_keeps_its_result_and_one_that_had_failed_asks(book):
    answer(book, planned_agent("mail a", "mail bounce"))
    assert "bounced" in answer(book, planned_agent("mail a", "mail bounce", style="other"))

    fixed = book.start(planned_agent("mail a", "mail bounce", mail=edited_mail), "go", cell="ask")
    fixed.approve(held(fixed).subject)

    assert fixed.wait(DEADLINE) == "sent a; delivered bounce"
    assert reuse(fixed) == tries.TryReuse((), frozenset({"ask#1.1"}))
    later = planned_agent("mail a", "mail bounce", "mail c", mail=edited_mail)
    assert answer(book, later) == "sent a; delivered bounce; delivered c"
    assert logged("mail") == ["mail a", "mail bounce", "mail bounce", "mail c"]


def test_a_lookup_that_is_declared_read_only_later_runs_again_and_holds_nothing(book):
    def agent_with(lookup, *plan):
        return planned_agent(*plan, more=[lookup])

    answer(book, agent_with(tool(name="lookup", replay="unsafe")(planned_agents.read), "lookup x"))

    declared = tool(name="lookup", read_only=True)(edited_read)
    assert answer(book, agent_with(declared, "lookup y", "mail a")) == "saw the fix; sent a"
    assert answer(book, agent_with(declared, "mail a", "mail b")) == "sent a; sent b"


def dry_run(text: str) -> str:
    """Send a mail."""
    return f"would send {text}"


def test_a_stub_for_a_dry_run_neither_replaces_an_effect_nor_makes_it_forgotten(book):
    stubbed = planned_agent("mail a", mail=dry_run, replay="safe", read_only=True)
    answer(book, stubbed)

    assert answer(book, planned_agent("mail a")) == "sent a"
    assert answer(book, stubbed) == "would send a"
    assert "already called mail" in held(book.start(planned_agent("mail b"), "go", cell="ask")).prompt
    assert answer(book, planned_agent("mail a")) == "sent a"
    assert logged("mail") == ["mail a"]


def test_a_sub_agents_read_does_not_hide_an_effect_of_the_same_name(book):
    helper = planned_agent("mail x", mail=dry_run, replay="safe", read_only=True)

    for style in "123":
        answer(book, planned_agent("mail a", "helper x", helper=helper, style=style))

    assert logged("mail") == ["mail a"]


@pytest.mark.rule("a-try-repeats-no-effect")
def test_a_safe_tool_that_takes_its_key_is_an_effect(book):
    def charge(text: str, call: ToolCall) -> str:
        log.append(f"charge {text}")
        return call.key

    more = [tool(replay="safe")(charge)]
    key = answer(book, planned_agent("charge 9", more=more))

    assert answer(book, planned_agent("charge 9", more=more, style="other")) == key
    assert "already called charge" in held(book.start(planned_agent("charge 4", more=more), "go", cell="ask")).prompt
    assert logged("charge") == ["charge 9"]


@pytest.mark.rule("a-try-repeats-no-effect")
def test_a_denial_is_reused_and_makes_later_effects_ask(book, agent):
    first = book.start(agent("mail a", approve=True), "go", cell="ask")
    first.deny(held(first).subject, reason="not now")
    first.wait(DEADLINE)

    assert "not now" in answer(book, agent("mail a", style="other"))
    answer(book, agent())
    assert "was steered, stopped or refused" in held(book.start(agent("mail b"), "go", cell="ask")).prompt
    assert logged("mail") == []


def test_a_denial_that_no_worker_has_read_makes_later_effects_ask(book, new_book):
    with new_book() as closed:
        waiting = held(closed.start(planned_agent("mail a", approve=True), "go", cell="ask"))
    book.get("ask").deny(waiting.subject)

    second = book.start(planned_agent("mail a"), "other text", cell="ask")

    assert "was steered, stopped or refused" in held(second).prompt


def test_arguments_that_a_reviewer_changed_are_not_asked_for_again(book, agent):
    first = book.start(agent("mail a", approve=True), "go", cell="ask")
    first.approve(held(first).subject, arguments={"text": "polite"})
    noted = first.wait(DEADLINE)

    assert answer(book, agent("mail a", style="other", approve=True)) == noted
    assert logged("mail") == ["mail polite"]


@pytest.mark.rule("a-try-repeats-no-effect")
def test_a_steer_is_repeated_until_a_request_differs_and_its_veto_remains(book):
    gates["a"] = threading.Event()
    first = book.start(planned_agent("mail a", "mail b"), "go", cell="ask")
    wait_until(lambda: logged("mail"))
    first.steer("Do not send b.")
    gates["a"].set()
    assert first.wait(DEADLINE) == "as you say"
    log.clear()

    assert answer(book, planned_agent("mail a", "mail b", read=edited_read)) == "as you say"
    assert log == []
    third = book.start(planned_agent("mail a", "mail b", style="other"), "go", cell="ask")
    assert "was steered" in held(third).prompt
    assert logged("mail") == []


def gated_read(text: str) -> str:
    """Return the latest mail."""
    log.append("gated")
    assert gates["read"].wait(DEADLINE)
    return "saw nothing"


def test_a_stopped_try_does_not_continue_with_a_steer_of_an_earlier_one(book):
    first = book.start(planned_agent("read + mail a", approve=True), "go", cell="ask", conversation=True)
    asked = held(first)
    first.steer("be quick")
    first.approve(asked.subject)
    assert first.wait(DEADLINE) == "as you say"
    gates["read"] = threading.Event()
    second = book.start(planned_agent("read + mail a", read=gated_read), "go", cell="ask", conversation=True)
    wait_until(lambda: logged("gated"))

    second.stop()

    with pytest.raises(RunStopped):
        second.wait(DEADLINE)
    second.follow_up("read only")
    gates["read"].set()
    second.pending(DEADLINE)
    assert [item.mode for item in second.inputs()] == ["follow_up"]


def test_typed_follow_ups_are_repeated_and_an_old_try_takes_no_message(book, agent):
    first = book.start(agent("mail $"), "a", cell="ask", conversation=True)
    first.wait(DEADLINE)
    first.follow_up("b")
    assert first.wait(DEADLINE) == "sent b"
    log.clear()

    second = book.start(agent("mail $", read=edited_read), "a", cell="ask", conversation=True)

    assert book.get(second.id).wait(DEADLINE) == "sent b"
    assert second.wait(DEADLINE) == "sent a"
    assert log == []
    assert first.status == "completed"
    assert not first.check().violations
    with pytest.raises(OperationRejected, match="ask--try2"):
        first.follow_up("c")


def test_an_edited_follow_up_keeps_the_answers_before_it(book, agent):
    first = book.start(agent("mail $"), "a", cell="ask", conversation=True)
    for text in "bc":
        first.wait(DEADLINE)
        first.follow_up(text, request_id=CELL_REQUEST + text)
    first.wait(DEADLINE)
    log.clear()
    edited = wrap_foreign(agent("read", style="other"))
    code = tries.CurrentCode.of(edited)
    message = tries.TryMessage("d", f"{CELL_REQUEST}d", replaces=f"{CELL_REQUEST}c")
    core = book.core

    changes = core.service.call(tries.why_outdated, core, snapshot(first), code, message)
    run_id, as_try = core.service.call(tries.next_try, core, first.id, code, changes, message)
    Starter(core).start(edited, "a", run_id, None, None, {"conversation": True, "as_try": as_try}, detached=False)

    second = book.get(run_id)
    assert second.wait(DEADLINE) == "saw nothing"
    assert log == ["request", "read", "request"]
    assert [effect.label for effect in reuse(second).other_effects] == ['mail(text="c")']
    assert (
        core.service.call(tries.why_outdated, core, snapshot(second), code, tries.TryMessage("d", message.request_id))
        == []
    )
    assert core.service.call(tries.why_outdated, core, snapshot(second), code, tries.TryMessage("a")) == [
        EditedPart("setting", "instructions")
    ]


def test_run_it_again_executes_one_call_and_the_reads_after_it(book, agent):
    answer(book, agent("mail a", "read"))
    second = book.start(agent("mail b", "read"), "go", cell="ask")
    second.approve(held(second).subject)
    second.wait(DEADLINE)
    undone = book.start(agent("mail a", "read"), "go", cell="ask")
    undone.wait(DEADLINE)
    log.clear()

    again = book.get(Starter(book.core).start_again(undone.id, wrap_foreign(agent("mail a", "read")), "1.1"))

    assert again.wait(DEADLINE) == "sent a; saw mail a"
    assert log == ["mail a", "read"]
    later = book.start(agent("mail a", style="other"), "go", cell="ask")
    later.wait(DEADLINE)
    assert later.calls().find("mail").source == f"{again.id}#1.1"
    assert [effect.label for effect in reuse(later).other_effects] == ['mail(text="b")']
    with pytest.raises(UsageError, match="is an earlier try"):
        Starter(book.core).start_again(undone.id, wrap_foreign(agent()), "1.1")


@pytest.mark.rule("a-try-repeats-no-effect")
def test_a_running_try_is_replaced_after_its_unsafe_call_and_starts_no_other(book, caplog, monkeypatch):
    monkeypatch.setattr("agentbook.reuse.replacing._POLLS_BEFORE_NOTICE", 1)
    gates["a"] = threading.Event()
    first = book.start(planned_agent("mail a", "mail b"), "go", cell="ask")
    wait_until(lambda: logged("mail"))

    with ThreadPoolExecutor() as pool:
        second = pool.submit(book.start, planned_agent("mail a", "mail b", style="other"), "go", cell="ask")
        wait_until(lambda: second.done() or "Waiting for an unsafe call" in caplog.text)
        has_started = second.done()
        gates["a"].set()

    assert not has_started
    assert second.result().wait(DEADLINE) == "sent a; sent b"
    assert logged("mail") == ["mail a", "mail b"]
    assert not first.check().violations


def test_quick_reruns_send_each_mail_once(book):
    plan = [f"mail {number}" for number in range(6)]

    runs = [book.start(planned_agent(*plan, style=str(style)), "go", cell="ask") for style in range(8)]

    assert runs[-1].wait(DEADLINE) == "; ".join(f"sent {number}" for number in range(6))
    assert logged("mail") == plan
    assert not any(run.check().violations for run in runs)


def test_an_unknown_outcome_is_reused_and_runs_once_it_is_resolved_as_not_happened(book, agent):
    first = book.start(agent("mail timeout", on_unknown="halt"), "go", cell="ask")
    held(first)

    second = book.start(agent("mail timeout", mail=edited_mail, on_unknown="halt"), "other text", cell="ask")
    unknown = held(second)
    assert (unknown.kind, logged("mail")) == ("halt", ["mail timeout"])
    second.resolve(unknown.subject, did_not_happen=True)

    assert second.wait(DEADLINE) == "delivered timeout"
    assert answer(book, agent("mail timeout", "mail b", mail=edited_mail)) == "delivered timeout; delivered b"
    assert logged("mail") == ["mail timeout", "mail timeout", "mail b"]


def test_a_halted_try_first_resumes_with_the_fix(book):
    def limited(turns, **edits):
        made = planned_agent("read", "read", **edits)
        return agentbook.Agent(
            "clerk", model=made.model, tools=made.tools, instructions=made.instructions, max_iterations=turns
        )

    held(book.start(limited(1), "go", cell="ask"))

    resumed = book.start(limited(5, read=edited_read), "go", cell="ask")

    assert (resumed.id, resumed.wait(DEADLINE)) == ("ask", "saw nothing; saw the fix")
    assert answer(book, limited(5)) == "saw nothing; saw nothing"


def test_a_finished_effect_key_needs_no_approval(book, agent):
    answer(book, agent("mail a", once=lambda text: "letter"))

    answer(book, agent("mail b", once=lambda text: "letter"))

    assert logged("mail") == ["mail a"]
    assert reuse(book.get("ask--try2")).other_effects == ()


def test_an_effect_of_a_sub_agent_is_matched_for_the_whole_try(book):
    answer(book, planned_agent("helper x", helper=planned_agent("mail $")))

    edited = planned_agent("helper x", "mail y", helper=planned_agent("mail $", style="other"))
    assert answer(book, edited) == "sent x; sent y"
    assert answer(book, planned_agent("mail x", "mail y")) == "sent x; sent y"
    assert logged("mail") == ["mail x", "mail y"]


@pytest.mark.rule("a-try-repeats-no-effect")
def test_what_a_fork_has_done_for_real_is_not_done_again(book):
    first = book.start(planned_agent(), "go", cell="ask")
    first.wait(DEADLINE)
    first.fork(code=planned_agent("mail a"), live=["mail"]).wait(DEADLINE)

    assert answer(book, planned_agent("mail a")) == "sent a"
    assert logged("mail") == ["mail a"]


@pytest.mark.rule("a-try-repeats-no-effect")
def test_after_a_purge_of_the_newest_try_every_new_effect_asks(book):
    answer(book, planned_agent("mail a"))
    answer(book, planned_agent("mail a", "mail b"))
    book.purge("ask--try2")

    third = book.start(planned_agent("mail a", "mail b"), "go", cell="ask")

    assert 'May mail(text="b") run? (An earlier try was purged' in held(third).prompt
    assert logged("mail") == ["mail a", "mail b"]


def test_a_later_try_can_be_exported_and_replayed(book, tmp_path):
    answer(book, planned_agent("mail a", "read"))
    edited = planned_agent("mail a", "read", read=edited_read)
    answer(book, edited)

    assert_replays(book.get("ask--try2").export(tmp_path / "try.jsonl"), edited)


def test_bad_arguments_are_refused_and_end_no_try(book):
    @workflow()
    async def flow(run, text): ...

    waiting = book.start(planned_agent("mail a", approve=True), "go", cell="ask")
    held(waiting)

    with pytest.raises(ConfigError, match="either run_id="):
        book.start(planned_agent(), "go", cell="ask", run_id="ask")
    with pytest.raises(ConfigError, match="not a saga"):
        book.start(planned_agent(), "go", cell="ask", saga=True)
    with pytest.raises(ConfigError, match="needs a Python agent"):
        book.start(flow, "go", cell="ask")
    with pytest.raises(ConfigError, match="Pass cell='ask'"):
        book.start(planned_agent(), "go", cell="ask--try2")
    with pytest.raises(agentbook.ValueNotJournalable):
        book.start(planned_agent(), threading.Lock(), cell="ask")
    assert waiting.status == "waiting"
