"""Programs that users write every day. Each must do what it does as plain Python, so a new guard shows its price here.

No process crashes. Reads are declared safe, and effects keep the default, as the how-to pages ask.
"""

# ruff: noqa: BLE001, RET503 - the programs are written as users write them

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from urllib.error import URLError

from support.code_timeouts import LIMIT
from support.compose_runs import until
from support.deadlines import NEVER
from support.processes import wait_until

from agentbook import Failure, OutcomeUnknown

BRIEF = 0.02
"""Seconds of a timer that races with nothing: a sleep, or a timeout around a call that never returns."""


class World:
    """What the programs act on. `library` is agentbook or its plain counterpart."""

    def reset(self, library):
        self.library = library
        self.effects = []
        self.counts = Counter()
        self.callers = {}
        self.hanging = set()


@dataclass
class Program:
    """A workflow's function, with the answers to its questions, its retry policy and the option that it needs."""

    function: Callable
    answers: dict = field(default_factory=dict)
    attempts: int = 1
    needs: str | None = None


world = World()
PROGRAMS = {}


def program(**options):
    def add(function):
        PROGRAMS[function.__name__] = Program(function, **options)
        return function

    return add


def nth(what):
    world.counts[what] += 1
    return world.counts[what]


def do(what):
    world.effects.append(what)
    return f"ok {what}"


def mail(to, text):
    return do(f"mail {to}: {text}")


def refuse(what):
    raise ValueError(f"{what} was refused")


def read(value):
    return value


async def hang():
    world.hanging.add(asyncio.current_task())
    await asyncio.Event().wait()


async def do_after(what, earlier):
    """Stay in flight until an effect that starts with `earlier` has happened."""
    nth("in flight")
    await until(lambda: any(effect.startswith(earlier) for effect in world.effects))
    return do(what)


async def upload(name, after="reject"):
    """Upload one of three files. The bad one fails while the other two are in flight."""
    if name != "bad":
        return await do_after(f"upload {name}", after)
    await until(lambda: world.counts["in flight"] == 2)
    do("reject bad")
    raise ValueError("corrupt file")


@program(answers={"paid": True})
async def checkout(run, _):
    await run.step("reserve", do, "reserve")
    paid = await run.ask("paid", "Paid?", bool, timeout=NEVER)
    await run.step("status", do, "paid" if paid else "cancelled")
    await run.step("status", do, "dispatched")


@program(needs="repeat")
async def delivery_progress(run, _):
    for _ in range(3):
        await run.sleep("tick", BRIEF)
        await run.step("advance", do, "advance order 7", repeat=True)


@program(needs="repeat")
async def reminders_until_paid(run, _):
    for _ in range(3):
        if await run.step("paid", read, False, replay="safe"):
            return "paid"
        await run.step("remind", mail, "ada", "Invoice 7 is open.", repeat=True)
        await run.sleep("day", BRIEF)
    await run.step("escalate", mail, "staff", "Invoice 7")


@program(needs="repeat")
async def monthly_subscription(run, _):
    await run.step("welcome", mail, "ada", "Welcome")
    for _ in range(3):
        await run.sleep("month", BRIEF)
        await run.step("charge", do, "charge ada 900", repeat=True)


@program()
async def drip_campaign(run, _):
    for text in ("Welcome", "Tips", "Offer"):
        await run.step("send", mail, "ada", text)
        await run.sleep("gap", BRIEF)


@program(needs="repeat")
async def shopping_list(run, _):
    return [await run.step("order", do, f"order {item}", repeat=True) for item in ("apple", "pear", "apple")]


@program()
async def mail_in_a_lambda(run, _):
    for person in ("ada", "bob", "cy"):
        await run.step("send", lambda: mail(person, "News"))  # noqa: B023 - it is called in this iteration


@program()
async def paged_import(run, _):
    page = 0
    while rows := await run.step("page", lambda n: [n, n + 10] if n < 3 else [], page, replay="safe"):
        await run.step("insert", do, f"insert {rows}")
        page += 1
    return page


@program(needs="repeat")
async def drain_a_queue(run, _):
    def pop():
        job = nth("pop")
        return job if job <= 3 else None

    for _ in range(10):
        job = await run.step("pop", pop, repeat=True)
        if job is None:
            return "empty"
        await run.step("work", do, f"job {job}")


@program(needs="repeat")
async def health_monitor(run, _):
    last = "up"
    for _ in range(5):
        state = await run.step("probe", lambda: ["up", "down"][nth("probe") % 2], replay="safe")
        if state != last:
            await run.step("alert", mail, "ops", f"The site is {state}.", repeat=True)
        last = state
        await run.sleep("interval", BRIEF)


@program()
async def submit_and_poll(run, _):
    def status():
        n = nth("status")
        if n == 2:
            raise ConnectionError("unavailable")
        return "done" if n > 3 else "busy"

    await run.step("submit", do, "submit")
    while True:
        with contextlib.suppress(ConnectionError):
            if await run.step("status", status, replay="safe") == "done":
                break
        await run.sleep("interval", BRIEF)
    await run.step("notify", mail, "ada", "Done")


@program(attempts=4)
async def retry_policy(run, _):
    await run.step("withdraw", do, "withdraw")
    return await run.step("deposit", lambda: do("deposit") if nth("deposit") > 2 else refuse("deposit"))


@program()
async def dunning(run, _):
    for n in range(4):
        try:
            return await run.step(f"charge-{n}", lambda: do("charge") if nth("card") > 2 else refuse("card"))
        except ValueError:
            await run.step(f"warn-{n}", mail, "ada", "Your card was declined.")
            await run.sleep("day", BRIEF)


@program(attempts=3)
async def alert_and_raise_for_a_retry(run, _):
    try:
        data = await run.step("fetch", lambda: 5 if nth("fetch") > 1 else refuse("fetch"), replay="safe")
    except ValueError:
        await run.step("alert", mail, "ops", "The fetch failed.", replay="safe")
        raise
    return await run.step("store", do, f"store {data}")


@program()
async def second_provider(run, _):
    try:
        await run.step("sms", refuse, "sms")
    except ValueError:
        await run.step("mail", mail, "ada", "Code")
    await run.step("log", do, "log")


@program()
async def optional_notice_server_down(run, _):
    def post():
        raise URLError(ConnectionRefusedError())

    with contextlib.suppress(Exception):
        await run.step("chat", post)
    await run.step("ship", do, "ship")


@program(needs="on_unknown")
async def optional_notice_times_out(run, _):
    def post():
        raise TimeoutError("no response")

    with contextlib.suppress(Exception):
        await run.step("analytics", post, on_unknown="raise")
    await run.step("ship", do, "ship")


@program()
async def fan_out_and_sum(run, _):
    parts = await asyncio.gather(*(run.step("part", read, n, replay="safe") for n in range(5)))
    return await run.step("store", do, f"store {sum(parts)}")


@program()
async def fan_out_collects_errors(run, _):
    done = await asyncio.gather(*(run.step("upload", upload, n) for n in ("a", "bad", "c")), return_exceptions=True)
    await run.step("report", mail, "ops", f"{sum(isinstance(d, Exception) for d in done)} failed")


@program()
async def gather_fails_then_alert(run, _):
    try:
        await asyncio.gather(*(run.step(f"upload-{n}", upload, n, after="mail") for n in ("a", "bad", "c")))
    except ValueError:
        await run.step("alert", mail, "ops", "An upload failed.")


@program()
async def task_group_fails_then_alert(run, _):
    def copy(name):
        if name == "bad":
            wait_until(lambda: world.counts["in flight"])
            refuse(name)
        nth("in flight")
        wait_until(world.callers[name].cancelling)
        return do(f"copy {name}")

    async def one(name):
        world.callers[name] = asyncio.current_task()
        await run.step(f"copy-{name}", copy, name)

    try:
        async with asyncio.TaskGroup() as group:
            for name in ("a", "bad"):
                group.create_task(one(name))
    except* ValueError:
        await run.step("alert", mail, "ops", "A copy failed.")


@program()
async def parallel_fails_then_alert(run, _):
    try:
        await run.parallel(*(world.library.Task(f"upload-{n}", upload, n) for n in ("a", "bad", "c")))
    except* ValueError:
        await run.step("alert", mail, "ops", "An upload failed.")


@program()
async def batch_with_semaphore(run, _):
    slots = asyncio.Semaphore(3)

    async def one(n):
        async with slots:
            row = await run.step("load", read, n, replay="safe")
            await run.step("write", do, f"write {row}")
            await run.sleep("pace", BRIEF)

    await asyncio.gather(*map(one, range(8)))
    await run.step("report", mail, "ops", "Done")


@program()
async def sliding_window(run, _):
    async def one(n):
        if n % 3 == 0:
            return await run.step(f"record-{n}", do_after, f"record {n}", f"record {n + 2}")
        return await run.step(f"record-{n}", do, f"record {n}")

    active = set()
    for n in range(6):
        if len(active) == 2:
            _, active = await asyncio.wait(active, return_when=asyncio.FIRST_COMPLETED)
        active.add(asyncio.create_task(one(n)))
    await asyncio.wait(active)
    await run.step("report", mail, "ops", "Done")


@program()
async def fastest_quote(run, _):
    near = world.library.Task("near", read, "near", replay="safe")
    far = world.library.Task("far", hang, replay="safe")
    fastest = await run.first_completed("quote", near, far)
    return await run.step("buy", do, f"buy {fastest.value}")


@program()
async def slow_order_sends_an_apology(run, _):
    work = asyncio.ensure_future(run.step("process", do_after, "process", "mail"))
    timer = asyncio.ensure_future(run.sleep("threshold", BRIEF))
    await asyncio.wait([work, timer], return_when=asyncio.FIRST_COMPLETED)
    if not work.done():
        await run.step("apologize", mail, "ada", "It takes longer.")
    timer.cancel()
    return await work


@program()
async def read_times_out_then_alert(run, _):
    try:
        await run.step("query", hang, replay="safe", timeout=BRIEF)
    except TimeoutError:
        await run.step("alert", mail, "ops", "The query is slow.")


@program(needs="on_unknown")
async def effect_times_out_then_alert(run, _):
    try:
        await run.step("export", hang, timeout=BRIEF, on_unknown="raise")
    except (TimeoutError, OutcomeUnknown):
        await run.step("alert", mail, "ops", "The export timed out.")


@program()
async def deploy_deadline_then_rollback(run, _):
    async def is_healthy():
        if nth("probe") >= 3:
            await world.library.outlast_timeout()
        return False

    try:
        async with run.timeout("healthy", seconds=LIMIT):
            await run.step("deploy", do, "deploy")
            while not await run.step("probe", is_healthy, replay="safe"):
                await run.sleep("interval", BRIEF)
    except TimeoutError:
        await run.step("rollback", do, "rollback")


@program(answers={"director": True})
async def approval_escalates(run, _):
    for person, seconds in (("manager", BRIEF), ("director", NEVER)):
        await run.step("notify", mail, person, "Please approve.")
        with contextlib.suppress(TimeoutError):
            if await run.ask(person, "Approve?", bool, timeout=seconds):
                return await run.step("pay", do, "pay")


@program()
async def trip_saga_then_mail(run, _):
    try:
        async with run.saga() as saga:
            await saga.do("car", do, "car", undo=lambda _: do("cancel car"))
            await saga.do("hotel", refuse, "hotel", undo=lambda _: do("cancel hotel"))
    except Exception:
        await run.step("sorry", mail, "ada", "No trip.")


@program(needs="repeat")
async def lock_for_each_item(run, _):
    for item in ("a", "b"):
        await run.step("lock", do, "lock", repeat=True)
        try:
            await run.step("update", do, f"update {item}")
        finally:
            await run.step("unlock", do, "unlock", repeat=True)


async def clean_up_on_cancel(run, _):
    await run.step("create", do, "create machine")
    try:
        await run.step("train", hang, replay="safe")
    finally:
        await run.step("delete", do, "delete machine")


async def ship(run, item):
    await run.step("label", do, f"label {item}")
    if item == "bad":
        raise Failure("out of stock")
    if item == "slow":
        await run.step("carrier", hang, replay="safe")
    return item


@program()
async def children_then_mail(run, _):
    children = [await world.library.start(ship, n, run_id=f"ship-{n}") for n in "abc"]
    await run.step("mail", mail, "ada", str([await child for child in children]))


@program()
async def child_fails_then_alert(run, _):
    try:
        child = await world.library.start(ship, "bad", run_id="ship-bad")
        await child
    except Exception:
        await run.step("alert", mail, "ops", "Shipping failed.")


@program()
async def batch_skips_a_failed_child(run, _):
    for item in ("a", "bad", "c"):
        with contextlib.suppress(Exception):
            child = await world.library.start(ship, item, run_id=f"ship-{item}")
            await child


@program()
async def child_is_late_then_alert(run, _):
    child = await world.library.start(ship, "slow", run_id="ship-slow")
    await run.step("labelled", until, lambda: "label slow" in world.effects, replay="safe")
    try:
        async with run.timeout("promise", seconds=BRIEF):
            await child
    except TimeoutError:
        await run.step("alert", mail, "ops", "Shipping is late.")


@program()
async def detached_child(run, _):
    await world.library.start(ship, "a", run_id="ship-a", detached=True)
    await run.step("mail", mail, "ada", "Started")


REJECTED = None
"""In an agent's script: the provider rejects this request."""


def search(query: str) -> str:
    return "Nothing found."


def add_note(text: str) -> str:
    return do(f"note {text}")


def send(to: str) -> str:
    return refuse(to) if "@" not in to else mail(to, "Hello")


@program()
async def reading_agent_fails_then_mail(run, _):
    try:
        return await run.agent(
            "triage", world.library.agent("reader", [(search, {"query": "x"}), REJECTED]), "Ticket 7"
        )
    except Exception:
        await run.step("escalate", mail, "staff", "Ticket 7")


@program()
async def writing_agent_fails_then_mail(run, _):
    try:
        return await run.agent(
            "triage", world.library.agent("writer", [(add_note, {"text": "seen"}), REJECTED]), "Ticket 7"
        )
    except Exception:
        await run.step("escalate", mail, "staff", "Ticket 7")


@program()
async def agent_corrects_an_address(run, _):
    script = [(send, {"to": "ada"}), (send, {"to": "ada@example.com"}), (send, {"to": "bob@example.com"}), "Sent."]
    return await run.agent("send", world.library.agent("mailer", script), "Greet both.")


@program(needs="repeat")
async def agent_checks_inbox_hourly(run, _):
    clerk = world.library.agent("clerk", [(add_note, {"text": "checked"}), "Done."])
    for _ in range(3):
        await run.agent("check", clerk, "Check the inbox.", repeat=True)
        await run.sleep("hour", BRIEF)


@program()
async def writer_and_critic(run, _):
    text = "Topic"
    for _ in range(2):
        text += await run.agent("write", world.library.agent("author", [" draft"]), text)
        text += await run.agent("review", world.library.agent("critic", [" notes"]), text)
    return await run.step("publish", do, text)


@program()
async def agent_for_each_ticket(run, _):
    clerk = world.library.agent("noter", [(add_note, {"text": "seen"}), "Done."])
    await asyncio.gather(*(run.agent("ticket", clerk, f"Ticket {n}") for n in range(3)))
    await run.step("report", mail, "staff", "Done")
