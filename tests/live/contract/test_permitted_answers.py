"""Every kind of pending item, with each answer that it permits, through every front end.

A situation brings a run to one item. The mails that `planned_agents.log` counts are the effects.
"""

import asyncio
import json
import re
import shlex
import socket
import tempfile
import threading
from collections import Counter
from collections.abc import Callable
from itertools import cycle
from pathlib import Path
from typing import NamedTuple, get_args

import pytest
from support import planned_agents
from support.code_agents import coder
from support.code_timeouts import LIMIT, outlast_timeout
from support.commands import run_agentbook
from support.gateways import environment_of, serving
from support.planned_agents import logged, mail, planned_agent, planned_model, planned_pydantic_agent
from support.processes import wait_until

import agentbook
from agentbook import Agent, AgentbookError, Budget, OperationRejected, Run, RunHalted, workflow
from agentbook.base.effect_markers import Effects, attribute
from agentbook.book.waiting import prompts
from agentbook.cell_identity.origin import acting_for
from agentbook.durable.runs import control, storage
from agentbook.durable.runs.pending_items import AnswerName, WaitingKind
from agentbook.durable.runs.snapshots import Origin
from agentbook.live_views.book_follower import LiveRuns
from agentbook.live_views.chat_actions import act
from agentbook.live_views.presenters import RunViews
from agentbook.views.chat.buttons import message_for
from agentbook.views.dashboard import RunQuery

pytestmark = pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")


@pytest.fixture
def book(new_book):
    planned_agents.reset()
    return new_book()


def asking(run, kind):
    wait_until(lambda: any(item.kind == kind for item in run.pending()))
    return run


def approval(book):
    return book.start(planned_agent("mail a", approve=True), "go")


def approval_of_code(book):
    return book.start(coder("code x", "mail a"), "go")


def other_book(book):
    with tempfile.TemporaryDirectory() as folder:
        notebook = Path(folder, "clone.ipynb")
        notebook.write_text(attribute([Effects("other:work", 1, "stamp", Counter(mail=1))]))
        with acting_for(Origin(notebook=str(notebook), host=socket.gethostname())):
            return book.start(planned_agent("mail a"), "go")


def reworded(book, agent=planned_agent):
    book.start(agent("mail a"), "go", cell="ask").wait()
    return book.start(agent("mail b"), "go", cell="ask")


def reworded_in_a_library(book):
    return reworded(book, planned_pydantic_agent)


def reworded_after_an_error(book):
    book.start(planned_agent("mail bounce"), "go", cell="ask").wait()
    return book.start(planned_agent("mail b"), "go", cell="ask")


def fork(book):
    original = book.start(planned_agent("mail a"), "go")
    original.wait()
    return original.fork(code=planned_agent("mail b"))


def repetition(book):
    return asking(book.start(planned_agent("mail timeout", "mail b"), "go"), "approval")


def repetition_of_what_happened(book):
    run = repetition(book)
    run.resolve("1.1", value="sent")
    return run


def repetition_of_what_did_not_happen(book):
    run = repetition(book)
    run.resolve("1.1", did_not_happen=True)
    return run


def halt(book):
    def mail_once(text: str) -> str:
        return mail("b" if logged("mail") else "timeout")

    return book.start(planned_agent("mail a", mail=mail_once, on_unknown="halt"), "go")


def halt_after_a_return(book):
    def mail_unstorable(text: str) -> object:
        mail(text)
        return threading.Lock()

    return book.start(planned_agent("mail a", mail=mail_unstorable, on_unknown="halt"), "go")


def unknown(book):
    run = book.start(planned_agent("mail timeout"), "go")
    run.wait()
    return run


def unknown_in_an_earlier_try(book):
    book.start(planned_agent("mail timeout"), "go", cell="ask").wait()
    run = book.start(planned_agent("mail timeout", style="Be brief."), "go", cell="ask")
    run.wait()
    return run


def question(book):
    @workflow()
    async def survey(run, _):
        return await run.step("mail", mail, str(await run.ask("count", "How many?", int)))

    return book.start(survey, None)


def budget(book):
    return book.start(planned_agent("read", "mail a"), "go", budget=Budget(max_model_calls=1))


def limit(book):
    agent = planned_agent("read", "mail a")
    return book.start(
        Agent("clerk", model=planned_model, tools=agent.tools, instructions=agent.instructions, max_iterations=1), "go"
    )


def failing_model(book, failing_message):
    """Start a conversation whose model raises once, at this message."""
    failures = [failing_message]

    async def model(request):
        if request.messages[-1].role == "user" and request.messages[-1].content in failures:
            raise KeyError(failures.pop())
        return await planned_model(request)

    agent = planned_agent("mail $")
    return book.start(
        Agent("clerk", model=model, tools=agent.tools, instructions=agent.instructions), "go", conversation=True
    )


def error(book):
    return failing_model(book, "go")


def error_at_a_follow_up(book):
    run = failing_model(book, "more")
    run.wait()
    run.follow_up("more")
    return run


def error_in_doubt(book):
    def mail_with_a_typo(text: str) -> str:
        sent = mail(text)
        return sent if len(logged("mail")) > 1 else {}[sent]

    return book.start(planned_pydantic_agent("mail a", mail=mail_with_a_typo), "go")


def renamed_step(book):
    names = []

    @workflow()
    async def checkout(run, _):
        if not names:
            await run.step("mail", mail, "a")
            raise KeyError("a bug")
        await run.step(names[0], mail, "b")

    run = asking(book.start(checkout, None), "error")
    names.append("send")
    run.resume()
    with pytest.raises(RunHalted):
        run.wait()
    return run


def fallback(book):
    async def slow_mail():
        await outlast_timeout()
        return mail("a")

    @workflow()
    async def checkout(run, _):
        try:
            async with asyncio.timeout(LIMIT):
                await asyncio.gather(run.step("mail", slow_mail))
        except TimeoutError:
            await run.step("letter", mail, "b")

    return book.start(checkout, None)


def paused(book):
    gate = planned_agents.gates["a"] = threading.Event()
    run = book.start(planned_agent("mail a", "mail b"), "go", conversation=True)
    wait_until(lambda: logged("mail"))
    book.core.call(control.pause, run.id)
    gate.set()
    return run


def suspended(book):
    run = asking(question(book), "question")
    as_copy = {"suspended": "a copy"}
    book.core.call(storage.change, run.id, lambda now: now.model_copy(update=as_copy))
    return run


def busy_key(book):
    planned_agents.gates["a"] = threading.Event()
    agent = planned_agent("mail a", once="mail:{text}")
    book.start(agent, "go")
    wait_until(lambda: logged("mail"))
    return book.start(agent, "go")


def unreadable(book):
    run = asking(question(book), "question")
    connection = book.core.connection
    journal = connection.names.journal(run.id, run.journal()[-1].step)
    book.core.service.call(connection.publish, journal, b'{"v": 99}')
    return run


class Situation(NamedTuple):
    """A pending item.

    Attributes:
        answers: the permitted answers in their order, each with the number of mails that then follow.
        repeating: those that must say that they may repeat an effect.
    """

    reach: Callable[..., Run]
    kind: WaitingKind
    answers: dict[AnswerName, int]
    default: AnswerName | None = None
    repeating: tuple[AnswerName, ...] = ()


ROUTINE = {"approve": 1, "deny": 0, "edit_arguments": 1, "pretend": 0}
RISKY = {"deny": 0, "approve": 1, "edit_arguments": 1, "pretend": 0}
RUNNING = ("approve", "edit_arguments")
OUTCOMES = {"happened": 0, "did_not_happen": 0, "failed": 0}

SITUATIONS = [
    Situation(approval, "approval", ROUTINE, "approve"),
    Situation(
        approval_of_code,
        "approval",
        {"approve": 1, "deny": 1, "approve_for_run": 1, "edit_arguments": 1, "pretend": 1},
        "approve",
    ),
    Situation(reworded, "approval", {"keep": 0, **RISKY}, "keep", RUNNING),
    Situation(reworded_in_a_library, "approval", {"keep": 0, **RISKY}, "keep", RUNNING),
    Situation(reworded_after_an_error, "approval", RISKY, None, RUNNING),
    Situation(
        fork, "approval", {"pretend": 0, "deny": 0, "approve": 1, "edit_arguments": 1, "cancel": 0}, "pretend", RUNNING
    ),
    Situation(other_book, "approval", {"deny": 0, "allow_effects": 1, **RISKY}, None, ("allow_effects", *RUNNING)),
    Situation(repetition, "approval", RISKY, None, RUNNING),
    Situation(repetition_of_what_happened, "approval", RISKY, None, RUNNING),
    Situation(repetition_of_what_did_not_happen, "approval", ROUTINE, "approve"),
    Situation(halt, "halt", {**OUTCOMES, "did_not_happen": 1}, None, ("did_not_happen",)),
    Situation(halt_after_a_return, "halt", {"happened": 0}),
    Situation(unknown, "unknown", OUTCOMES),
    Situation(unknown_in_an_earlier_try, "unknown", OUTCOMES),
    Situation(question, "question", {"answer": 1}, "answer"),
    Situation(budget, "budget", {"raise": 1, "fail": 0}, "raise"),
    Situation(limit, "limit", {"raise": 1, "fail": 0}, "raise"),
    Situation(error, "error", {"resume": 1, "retry": 1}, "resume"),
    Situation(error_at_a_follow_up, "error", {"resume": 1, "withdraw_and_resume": 0, "retry": 1}, "resume"),
    Situation(error_in_doubt, "error", {"resume": 0, "retry": 1}, None, ("retry",)),
    Situation(renamed_step, "error", {"renamed": 0, "added": 1, "removed": 1, "resume": 0}, None, ("added", "removed")),
    Situation(fallback, "error", {"resume": 0, "added": 1}, None, ("added",)),
    Situation(paused, "paused", {"resume": 1, "stop": 0}, "resume"),
    Situation(suspended, "suspended", {"resume": 0, "cancel": 0}, None, ("resume",)),
]


def reached(book, situation):
    run = asking(situation.reach(book), situation.kind)
    return run, next(item for item in run.pending() if item.kind == situation.kind)


# The front ends. Each gives an answer as the item describes it, with the value 9 wherever the user types one.

ARGUMENTS = {"text": "9"}


def by_card(run, item, answer):
    message = {**message_for(answer.name), "subject": item.subject, "since": item.since}
    run.book.core.service.call(act, run, {**message, "text": "9", "changes": {"text": "9"}})


def by_python(run, item, answer):
    code = answer.code.replace("arguments=…", f"arguments={ARGUMENTS}")
    code = re.sub(r"(reason|error)=…", r"\1='9'", code).replace("…", "9")
    exec(code, {"book": run.book})


def by_shell(run, item, answer):
    for command in answer.command.split(" && "):
        typed = {"JSON": json.dumps(ARGUMENTS), **dict.fromkeys(("VALUE", "TEXT", "N"), "9")}
        words = [typed.get(word, word) for word in shlex.split(command)]
        done = run_agentbook(*words[1:], env=environment_of(run.book))
        assert done.returncode == 0, done.stderr


def by_http(run, item, answer):
    with serving(run.book) as gateway:
        pending = gateway.http.get("/pending").json()["pending"]
        (listed,) = (each for each in pending if each["subject"] in (item.subject, item.original))
        assert [each["name"] for each in listed["answers"]] == [each.name for each in item.answers]
        (request,) = (each for each in listed["answers"] if each["name"] == answer.name)
        if request["path"] is None:
            message = {**message_for(answer.name), "id": "1", "subject": item.subject, "since": item.since}
            gateway.http.post(f"/page/runs/{run.id}/messages", json=message).raise_for_status()
            return
        seen = {"revision": gateway.http.get(f"/runs/{item.run}").json()["revision"]}
        typed = {
            "answer": {"value": 9},
            "edit_arguments": {"arguments": ARGUMENTS},
            "raise": {item.subject: 9, **seen},
            **dict.fromkeys(("did_not_happen", "resume", "retry"), seen),
        }
        response = gateway.http.post(request["path"], json=request["body"] | typed.get(answer.name, {}))
        assert response.is_success, response.text


def by_prompt(run, item, answer):
    line = "9"
    if item.kind == "approval":
        choices = re.sub(r" \(.*?\)", "", prompts.typed_answers(item)).split(", ")
        line = dict(zip(item.answers, choices, strict=True))[answer]
        line = line.replace("JSON", json.dumps(ARGUMENTS)).replace("RESULT", "9").replace("[REASON]", "9")
    assert run.book.core.service.call(prompts.submit_line, run.book.core, item, line)


THROUGH_ALL = ((reworded, "keep"), (other_book, "allow_effects"), (error_in_doubt, "retry"))
"""The answers for which each front end has code of its own."""


def cases():
    """Give each answer through one front end, in rotation."""
    everywhere = [by_card, by_python, by_shell, by_http, by_prompt]
    rotation = cycle(everywhere)
    for situation in SITUATIONS:
        usable = everywhere if situation.kind in ("approval", "question") else everywhere[:-1]
        for name in situation.answers:
            chosen = [next(front_end for front_end in rotation if front_end in usable)]
            for front_end in usable if (situation.reach, name) in THROUGH_ALL else chosen:
                yield pytest.param(
                    situation, name, front_end, id=f"{situation.reach.__name__}-{name}-{front_end.__name__}"
                )


def is_settled(run, answered):
    """Return True once a run has dealt with the answer to an item, and has nothing more to do by itself."""
    items = run.pending(0)
    if any(
        (item.kind, item.subject, item.since) == (answered.kind, answered.subject, answered.since) for item in items
    ):
        return False
    info = run.info
    is_blocked = any(item.kind != "unknown" for item in items)
    return is_blocked or bool(info.ended) or info.status_text in ("your turn", "stopped")


@pytest.mark.sampled
@pytest.mark.rule("no-default-repeats")
@pytest.mark.parametrize(("situation", "name", "front_end"), list(cases()))
def test_each_permitted_answer_settles_its_item_and_has_only_the_expected_effects(book, situation, name, front_end):
    run, item = reached(book, situation)
    (answer,) = (answer for answer in item.answers if answer.name == name)
    before = len(logged("mail"))

    front_end(run, item, answer)

    wait_until(lambda: is_settled(run, item))
    assert len(logged("mail")) - before == situation.answers[name]


def buttons_in_views(run, item):
    """Yield an item's buttons in the live card, which the web page shares, in the dashboard and in `Run.chat`."""

    async def read():
        card, runs = RunViews(run.book, run.id), LiveRuns(run.book)
        try:
            await card.read_now()
            dashboard = await runs.dashboard(10, RunQuery())
        finally:
            card.close()
            runs.close()
        return card.chat.chat.asks, [ask for line in dashboard.lines for ask in line.asks]

    for asks in (*run.book.core.service.call(read), run.chat.asks):
        (ask,) = (ask for ask in asks if ask.subject in (item.subject, item.original))
        yield ask.buttons


def other_answers_in_python(run, item):
    """Return the methods that name the item that they answer. The others control the whole run, at any time."""
    call = item.subject
    return {
        "approve": lambda: run.approve(call),
        "approve_for_run": lambda: run.approve(call, for_run=True),
        "edit_arguments": lambda: run.approve(call, arguments=ARGUMENTS),
        "pretend": lambda: run.approve(call, value=9),
        "allow_effects": lambda: run.allow_effects(call),
        "keep": lambda: run.keep(call),
        "deny": lambda: run.deny(call),
        "answer": lambda: run.answer(call, 9),
        "happened": lambda: run.resolve(call, value=9),
        "did_not_happen": lambda: run.resolve(call, did_not_happen=True),
        "failed": lambda: run.resolve(call, error="9"),
        "renamed": lambda: run.override("renamed", "mail", "letter"),
        "removed": lambda: run.override("removed", "mail"),
    }


@pytest.mark.rule("no-default-repeats")
@pytest.mark.parametrize("situation", SITUATIONS, ids=lambda situation: situation.reach.__name__)
def test_every_view_offers_the_permitted_answers_and_any_other_is_refused(book, situation):
    run, item = reached(book, situation)
    expected = [(name, name == situation.default, name in situation.repeating) for name in situation.answers]

    assert [(answer.name, answer.is_default, answer.may_repeat) for answer in item.answers] == expected
    assert situation.default not in situation.repeating
    for buttons in buttons_in_views(run, item):
        assert [(button.answer, button.is_default, button.may_repeat) for button in buttons] == expected
        for button in buttons:
            words = f"{button.label} {button.form and button.form.note}"
            assert ("may repeat an effect" in words) == button.may_repeat
    listed = run_agentbook("pending", env=environment_of(book)).stdout
    assert [answer.name for answer in item.answers if f"# {answer}\n" not in listed] == []

    before = run.journal(), logged("mail"), run.pending()
    in_python = other_answers_in_python(run, item)
    for name in get_args(AnswerName):
        if name in situation.answers:
            continue
        with pytest.raises(OperationRejected, match="Permitted answers"):
            book.core.service.call(act, run, {**message_for(name), "subject": item.subject, "text": "9"})
        if name in in_python:
            with pytest.raises(AgentbookError):
                in_python[name]()
    assert (run.journal(), logged("mail"), run.pending()) == before


def test_a_new_limit_that_is_no_number_is_refused(book):
    run = asking(budget(book), "budget")
    with pytest.raises(AgentbookError, match=r"'more'\. Expected a whole number"):
        book.core.service.call(act, run, {"type": "raise", "subject": "max_model_calls", "text": "more"})


@pytest.mark.parametrize(("line", "mails"), [("approve", ["mail a"]), ("deny too much", [])])
def test_the_prompt_takes_an_answer_by_its_name_and_no_conditional_approval(book, line, mails):
    run, item = reached(book, SITUATIONS[0])
    assert not book.core.service.call(prompts.submit_line, book.core, item, "yes, but only half")
    assert book.core.service.call(prompts.submit_line, book.core, item, line)
    run.wait()
    assert logged("mail") == mails


def test_an_approval_says_that_the_call_which_it_may_repeat_is_still_executing(book):
    gate = planned_agents.gates["a"] = threading.Event()
    run = asking(book.start(planned_agent("mail a", "mail b", timeout=0.05), "go"), "approval")
    (item,) = run.pending()
    gate.set()
    assert "is still executing it" in item.text


WITHOUT_ANSWERS = {"key": busy_key, "unreadable": unreadable}


def only_pending_item(book, kind):
    """Wait for the item. A run that waits for a key is not listed in the moments in which it asks for it again."""
    items = []

    def is_listed():
        items[:] = book.pending()
        return [item.kind for item in items] == [kind]

    wait_until(is_listed)
    return items[0]


@pytest.mark.parametrize("kind", WITHOUT_ANSWERS)
def test_an_item_without_answers_refuses_each(settings, kind):
    planned_agents.reset()
    with agentbook.open(settings=settings) as book:  # the fixture `book` would report the damage
        run = WITHOUT_ANSWERS[kind](book)
        item = only_pending_item(book, kind)

        assert item.answers == ()
        for answer in other_answers_in_python(run, item).values():
            with pytest.raises(AgentbookError):
                answer()
        assert only_pending_item(book, kind) == item
        for gate in planned_agents.gates.values():
            gate.set()


def test_the_table_has_every_answer_and_every_kind():
    assert {name for situation in SITUATIONS for name in situation.answers} == set(get_args(AnswerName))
    assert {*WITHOUT_ANSWERS, *(situation.kind for situation in SITUATIONS)} == set(get_args(WaitingKind))
