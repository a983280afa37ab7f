"""Seeded programs that pay orders, each in two versions, and the bank that counts their payments.

The second version is *perturbed*: it differs from the first in ways that real code differs between two executions.
Where a program would pay twice as plain Python, it declares an effect key, or ``repeat=True`` for installments, or its
steps are equal. The bank knows nothing of the journal, so any other payment is a fault of the library.

There are two forms. A *script* is Python source that uses named steps. A *plan* lists the tool calls that a model
requests, reply by reply.
"""

import asyncio
import contextvars
import random
import threading
from collections import defaultdict
from dataclasses import dataclass, field
from functools import lru_cache, partial
from itertools import count, cycle

from agentbook.base.errors import AlreadyDone, Failure, OutcomeUnknown, RunFailed, RunHalted, SagaAborted
from agentbook.durable.calls.reconcilers import did_not_happen, happened

TASK_ORDER, TICKS, THREADS, CLOCK, GLOBAL = "task order", "extra ticks", "threads", "another clock", "changed global"
REORDER, RENAME, MUTATE = "reordered list", "renamed step", "mutated argument"
WRAPPED, ASKS_AGAIN = "wrapped time-out", "model asks again"

OF_SCRIPTS = (TASK_ORDER, TICKS, THREADS, CLOCK, GLOBAL, REORDER, RENAME, MUTATE, WRAPPED)
OF_PLANS = (*OF_SCRIPTS, ASKS_AGAIN, ASKS_AGAIN, ASKS_AGAIN)

UNKNOWN_OUTCOME, NEW_TRY, LATE_VALUE = "an unknown outcome", "a new try", "a payment that outlasted its time-out"
PERTURBED, ALREADY_DONE = "a perturbation", "a duplicate with other arguments"
EQUAL_STEP = "a duplicate without an effect key"

KEY, REPEAT, RAISE = "once=", "repeat=True", 'on_unknown="raise"'
CHILD_RUNS = PAYING_CHILD, FAILING_CHILD, HALTING_CHILD, LATE_CHILD = "pays", "fails", "halts", "is late"

FEATURES = (KEY, PAYING_CHILD, RAISE, FAILING_CHILD, LATE_CHILD, REPEAT, HALTING_CHILD)
"""The optional constructs of a program. They have their own random numbers, so a seed without them stays the same."""


class PaymentFailed(Exception):
    """The payment provider reported a failure."""


@dataclass
class Bank:
    """The oracle: what really happened, across all processes of a run.

    Attributes:
        payments: the number of payments for each order.
        installments: the number of payments that are due, for each order that is paid with ``repeat=True``.
        approvals: the number of calls that the user approved for each order.
        receipts: the receipt of each payment, by idempotency key.
        calls: how often each service was called.
        pending: the number of payments that the program has requested and that have not returned yet.
        declined: True once a payment was declined.
        events: what has occurred that justifies a halt, such as `UNKNOWN_OUTCOME` or `NEW_TRY`.
        wrong_values: results and errors that the program received, and that contradict what happened.
        reached: the `FEATURES` that have made a difference, such as a key that has stopped a payment.
    """

    payments: dict = field(default_factory=partial(defaultdict, int))
    installments: dict = field(default_factory=dict)
    approvals: dict = field(default_factory=partial(defaultdict, int))
    receipts: dict = field(default_factory=dict)
    calls: dict = field(default_factory=partial(defaultdict, int))
    pending: int = 0
    declined: bool = False
    events: set = field(default_factory=set)
    wrong_values: list = field(default_factory=list)
    reached: set = field(default_factory=set)

    def after_crash(self):
        """Return a copy of the bank as it is if the process dies now."""
        copies = {name: value.copy() for name, value in vars(self).items() if not isinstance(value, int)}
        bank = Bank(**copies, declined=self.declined)
        if self.pending:
            bank.events.add(UNKNOWN_OUTCOME)
        return bank

    def paid_twice(self):
        """Return the orders with more payments than are due, or than the user approved."""
        allowed = {order: self.installments.get(order, 1) + self.approvals[order] for order in self.payments}
        return sorted(order for order, payments in self.payments.items() if payments > allowed[order])

    def expect(self, is_true, value):
        """Note that the program has received `value`, which is wrong unless `is_true`."""
        if not is_true:
            self.wrong_values.append(value)


current = contextvars.ContextVar("current")
"""The process that runs the program. See `program_hosts.Process`."""

_request = contextvars.ContextVar("request")
"""What the function of a step needs besides its arguments. In a closure, it would count as one of them."""


async def charge(key, order, by="card", takes=1, declines=0, wraps=None, **_):
    """Pay for an order. This is the unsafe effect of every program.

    Args:
        takes: seconds until the provider responds.
        declines: how many requests the provider declines first.
        wraps: how the client hides a time-out after the money has moved; None if there is no time-out.
    """
    process = current.get()
    bank = process.bank
    process.charges.append((key, len(process.world.stored)))
    process.may_crash()
    await asyncio.sleep(takes / 2)
    bank.calls[order, by] += 1
    if bank.calls[order, by] <= declines:
        bank.declined = True
        raise PaymentFailed(f"{by} declined for {order}")
    bank.payments[order] += 1
    if order in bank.installments:
        bank.expect(key not in bank.receipts, f"one idempotency key for two installments of {order}")
    bank.receipts[key] = receipt = f"{order} paid by {by}"
    process.may_crash()
    await asyncio.sleep(takes / 2)
    if wraps:
        bank.events.add(UNKNOWN_OUTCOME)
        _raise_wrapped_timeout(wraps)
    return receipt


def _raise_wrapped_timeout(how):
    failure = PaymentFailed("the provider did not respond")
    try:
        raise TimeoutError
    except TimeoutError as timeout:
        if how == "group":
            raise failure from ExceptionGroup("all requests failed", [ValueError(), timeout])
        raise failure from (timeout if how == "cause" else None)


async def reconcile(_, key):
    """Look a payment up by its idempotency key."""
    receipt = current.get().bank.receipts.get(key)
    return did_not_happen if receipt is None else happened(receipt)


async def quote(what, takes):
    """Return a price that changes with every call. This is the safe effect of every program."""
    calls = current.get().bank.calls
    await asyncio.sleep(takes)
    calls[what] += 1
    return [what, calls[what]]


async def refund(_):
    await asyncio.sleep(1)


async def pay(step, name, *, fee=0, reconciled=False, wraps=None, key_of=None, twice=False, **details):
    """Pay through `run.step` or `saga.do`. The step's function gets `details` as an argument, `fee` by its closure.

    Args:
        key_of: the `key` method of the run, if that is a child run.
        twice: whether the program has an equal step.
        details: the arguments of `charge`, and the step's options.
    """
    process = current.get()
    if twice:
        process.bank.events.add(EQUAL_STEP)
    options = {name: details.pop(name) for name in ("undo", "once", "repeat", "on_unknown") if name in details}
    if reconciled:
        options["reconcile"] = reconcile
    process.bank.calls[details["order"], "requested"] += 1
    _request.set((name, wraps, key_of or process.key))

    async def function(details):
        name, wraps, key_of = _request.get()
        return await charge(key_of(name), **details, fee=fee, wraps=wraps)

    process.bank.pending += 1
    try:
        receipt = await step(name, function, details, **options)
    except AlreadyDone:
        process.bank.reached.add(KEY)
        process.bank.events.add(ALREADY_DONE)
        receipt = f"{details['order']} was already paid"
    except OutcomeUnknown:
        process.bank.reached.add(RAISE)
        process.bank.expect(UNKNOWN_OUTCOME in process.bank.events, f"OutcomeUnknown for {details}")
        raise
    finally:
        process.bank.pending -= 1
        if not process.sees_timers and asyncio.current_task().cancelling():
            process.bank.events.add(LATE_VALUE)
    if receipt.split()[0] != details["order"] or not process.bank.payments[details["order"]]:
        process.bank.wrong_values.append(f"{receipt!r} for {details}")
    return receipt


def installments(order, number):
    """Yield once for each installment of an order, and then check that all were paid."""
    bank = current.get().bank
    bank.installments[order] = number
    yield from range(number)
    bank.reached.add(REPEAT)
    bank.expect(bank.payments[order] == number, f"{number} receipts for {bank.payments[order]} payments of {order}")


async def child_program(run, payment):
    """Pay in a child run. A declined payment fails or halts that run."""
    details = dict(payment)
    fate = details.pop("fate")
    if delay := details.pop("after", 0):
        await run.sleep("delay", delay)
    try:
        return await pay(run.step, "pay", key_of=run.key, **details)
    except PaymentFailed as error:
        if fate == FAILING_CHILD:
            raise Failure(str(error)) from error
        raise


async def child_pays(patience=None, **payment):
    """Start a child run and await it. Return False if it fails, halts, or takes longer than `patience` seconds."""
    process, order = current.get(), payment["order"]
    bank = process.bank
    child = await process.start_child(f"child-{order}", payment)
    try:
        async with asyncio.timeout(patience):
            receipt = await child
    except (RunFailed, RunHalted, TimeoutError) as error:
        fate = {RunFailed: FAILING_CHILD, RunHalted: HALTING_CHILD, TimeoutError: LATE_CHILD}[type(error)]
        bank.reached.add(fate)
        bank.expect(fate == payment["fate"], f"{error!r} from a child run that {payment['fate']}")
        return False
    bank.reached.add(PAYING_CHILD)
    bank.expect(receipt.split()[0] == order and bank.payments[order], f"{receipt!r} from the child run of {order}")
    if PERTURBED not in bank.events:  # otherwise the recorded time-out may belong to another task now
        bank.expect(not bank.calls[order, "voucher"], f"{receipt!r} from a child run, after its fallback")
    return True


async def look(step, name, what, takes):
    """Get a price through a safe step."""
    found, price = await step(name, quote, what, takes, replay="safe")
    if found != what:
        current.get().bank.wrong_values.append(f"the price of {found} for {what}")
    return price


async def ticks(number):
    for _ in range(number):
        await asyncio.sleep(0)


async def thread(seconds):
    """Wait for a real thread, like `asyncio.to_thread`, but for a simulated time so that a seed is reproducible."""
    loop = asyncio.get_running_loop()
    done = loop.create_future()

    def run():
        worker = threading.Thread(target=loop.call_soon_threadsafe, args=(lambda: done.done() or done.set_result(0),))
        worker.start()
        worker.join()

    contextvars.Context().run(loop.call_later, seconds, run)  # in an empty context: it is not a timer of the program
    await done


def unpaid(orders, paid):
    """Return the orders that a time-out has left unpaid, as far as the program knows."""
    bank, rest = current.get().bank, [order for order in orders if order not in paid]
    if any(bank.calls[order, "requested"] for order in rest):
        bank.events.add(LATE_VALUE)
    return rest


@lru_cache(maxsize=2)
def compiled(source):
    """Return the function that a script defines."""
    names = (asyncio, pay, look, refund, ticks, thread, unpaid, installments, child_pays)
    namespace = {each.__name__: each for each in (*names, PaymentFailed, SagaAborted, OutcomeUnknown)}
    exec(compile(source, "<program>", "exec"), namespace)
    return namespace["program"]


class Perturbations:
    """Decides where a version of a program is perturbed. It does not use the random numbers of the program's shape."""

    def __init__(self, seed, kinds):
        self.kinds, self._seed = kinds, seed

    def at(self, kind, place):
        """Return a random generator if this kind of perturbation applies at a place, otherwise None."""
        if kind not in self.kinds:
            return None
        rng = random.Random(f"{self._seed} {kind} {place}")
        return rng if rng.random() < 0.6 else None

    def order(self, kind, place, items):
        """Return `items`, rotated if this kind of perturbation applies at a place."""
        rng = self.at(kind, place)
        first = rng.randrange(1, len(items)) if rng and len(items) > 1 else 0
        return [*items[first:], *items[:first]]

    def details(self, order):
        """Return the perturbed arguments of the payments for an order."""
        changes = {GLOBAL: ("fee", 2), CLOCK: ("date", "tomorrow"), MUTATE: ("receipt", "filled in")}
        details = dict(change for kind, change in changes.items() if self.at(kind, order))
        if rng := self.at(WRAPPED, order):
            details["wraps"] = rng.choice(("cause", "suppressed", "group"))
        return details


def _indented(lines):
    return [f"    {line}" for line in lines]


def _catching(error, body, handler=("pass",)):
    return ["try:", *_indented(body), f"except {error}:", *_indented(handler)]


class Script:
    """Generates the source of a program that uses named steps.

    Args:
        features: the `FEATURES` that the program may use.
        without: constructs that the host cannot run: ``saga``, ``new try``, and ``branch names`` (alternative
            payments for one order whose steps have different names, although no failed step separates them).
    """

    def __init__(self, seed, perturbations=(), features=(), without=()):
        self._rng, self._perturbed, self._without = random.Random(seed), Perturbations(seed, perturbations), without
        self._numbers = count(1)
        # In turn, so that a few seeds cover all features.
        self._features = cycle(features[(seed + number) % len(features)] for number in range(len(features)))
        self._feature_rng = random.Random(f"{seed} features") if features else None
        self._reconciled = self._rng.random() < 0.5
        body = [line for _ in range(self._rng.randint(1, 2)) for line in self._block(2)]
        self.source = "\n".join(["async def program(run):", *_indented(body)])

    def _block(self, depth):
        simple = [self._payment, self._priced_payment, self._loop, self._cards, self._retry, self._duplicate]
        simple += [self._branch, self._sleep, self._race, self._first_quote, self._timeout]
        simple += [self._saga] * ("saga" not in self._without) + [self._uncaught] * ("new try" not in self._without)
        nested = [self._sequence, self._concurrent, self._concurrent, self._limited]
        if self._rng.random() < 0.3 * depth:
            return self._rng.choice(nested)(depth - 1)
        if self._feature_rng and self._feature_rng.random() < 0.35:
            return self._feature(next(self._features))
        return self._rng.choice(simple)()

    def _feature(self, feature):
        if feature in CHILD_RUNS:
            return self._child(feature)
        if feature == REPEAT:
            return self._installments()
        if feature == RAISE:
            return self._caught_unknown()
        return self._rng.choice((self._shared_key, self._shared_key, self._keyed_timeout))()

    def _new(self, prefix):
        return f"{prefix}{next(self._numbers)}"

    def _delay(self):
        """Return the lines that delay the next call in the perturbed version."""
        place, lines = self._new("delay"), []
        if rng := self._perturbed.at(TICKS, place):
            lines.append(f"await ticks({rng.choice((1, 3, 20, 200))})")
        if rng := self._perturbed.at(THREADS, place):
            lines.append(f"await thread({rng.choice((0.001, 0.1, 2))})")
        return lines

    def _pay(self, order, name=None, *, step="run.step", takes=None, **source):
        """Return the lines of one payment. The values of `source` are Python expressions."""
        name = name or f"pay {order}"
        name += " v2" if self._perturbed.at(RENAME, name) else ""
        values = {"order": order, "takes": self._rng.randrange(4) if takes is None else takes}
        values |= self._perturbed.details(order) | ({"reconciled": True} if self._reconciled else {})
        arguments = ", ".join(
            f"{key}={value}" for key, value in ({k: repr(v) for k, v in values.items()} | source).items()
        )
        return [*self._delay(), f"await pay({step}, {'f' * ('{' in name)}{name!r}, {arguments})"]

    def _look(self, target=""):
        what, takes = self._new("item"), self._rng.randrange(5)
        name = self._rng.choice(("quote", f"quote {what}"))
        if rng := self._perturbed.at(CLOCK, what):
            takes = rng.randrange(5)
        return [*self._delay(), f"{target}await look(run.step, {name!r}, {what!r}, takes={takes})"]

    def _tasks(self, bodies):
        """Return the definitions of a coroutine function for each body, and the calls in their starting order."""
        names = [self._new("task") for _ in bodies]
        lines = [
            line
            for name, body in zip(names, bodies, strict=True)
            for line in (f"async def {name}():", *_indented(body))
        ]
        return lines, [f"{name}()" for name in self._perturbed.order(TASK_ORDER, names[0], names)]

    def _together(self, bodies):
        lines, calls = self._tasks(bodies)
        if self._rng.random() < 0.6:
            return [*lines, f"await asyncio.gather({', '.join(calls)})"]
        group = self._new("group")
        return [
            *lines,
            f"async with asyncio.TaskGroup() as {group}:",
            *(f"    {group}.create_task({c})" for c in calls),
        ]

    def _alternative(self, order, by):
        """Return the step name for one of several ways to pay for an order."""
        return f"pay {order} by {by}" if self._rng.random() < 0.5 and "branch names" not in self._without else None

    def _sequence(self, depth):
        return [*self._block(depth), *self._block(depth)]

    def _concurrent(self, depth):
        return self._together([self._block(depth) for _ in range(self._rng.randint(2, 3))])

    def _limited(self, depth):
        guard, kind = self._new("guard"), self._rng.choice(("Lock()", "Semaphore(2)"))
        bodies = [self._look() if self._rng.random() < 0.5 else [] for _ in range(3)]
        bodies = [[*before, f"async with {guard}:", *_indented(self._block(depth // 2))] for before in bodies]
        return [f"{guard} = asyncio.{kind}", *self._together(bodies)]

    def _payment(self):
        return self._pay(self._new("order"))

    def _priced_payment(self):
        return [*self._look("price = "), *self._pay(self._new("order"), price="price")]

    def _uncaught(self):
        """Return a payment whose failure stops the program, so that the run needs a new try."""
        return self._pay(self._new("order"), declines=1)

    def _sleep(self):
        return [f"await run.sleep({self._new('pause')!r}, {self._rng.choice((1, 3))})", *self._payment()]

    def _duplicate(self):
        """Return one payment that is requested twice, like an event that is delivered twice. One in two has a key."""
        order = self._new("order")
        declared = {"once": repr(order)} if order[-1] in "13579" else {"twice": True}
        first, second = self._pay(order, takes=2, **declared), self._pay(order, takes=2, **declared)
        return [*first, *second] if self._rng.random() < 0.5 else self._together([first, second])

    def _loop(self):
        orders = [self._new("order") for _ in range(3)]
        numbered = self._rng.random() < 0.5
        listed = self._perturbed.order(REORDER, orders[0], orders)
        name = f"batch {orders[0]}"
        return [
            line
            for n, order in enumerate(listed)
            for line in self._pay(order, f"{name} #{n}" if numbered else name, takes=1)
        ]

    def _cards(self):
        """Return "try each card until one pays". The first card would pay at a second request."""
        order = self._new("order")
        cards = self._perturbed.order(REORDER, order, [("visa", self._rng.choice((1, 9))), ("amex", 0)])
        name = f"pay {order}" + self._rng.choice(("", " by {card}"))
        payment = [*self._pay(order, name, by="card", declines="declines"), "break"]
        attempt = _catching("PaymentFailed", payment)
        return [f"for card, declines in {cards}:", *_indented(attempt)]

    def _retry(self):
        payment = [*self._pay(self._new("order"), declines=self._rng.randrange(3)), "break"]
        return ["for _ in range(3):", *_indented(_catching("PaymentFailed", payment))]

    def _branch(self):
        """Return a payment whose method depends on a global or on the clock."""
        order = self._new("order")
        by = (
            "invoice"
            if self._perturbed.at(GLOBAL, f"if {order}") or self._perturbed.at(CLOCK, f"if {order}")
            else "card"
        )
        return self._pay(order, self._alternative(order, by), by=repr(by))

    def _race(self):
        """Return tasks of which the first to get a price pays."""
        order, winners, bodies = self._new("order"), self._new("winners"), []
        for by in ("post", "courier", "drone")[: self._rng.randint(2, 3)]:
            payment = [f"{winners}.append({by!r})", *self._pay(order, self._alternative(order, by), by=repr(by))]
            bodies.append([*self._look(), *self._delay(), f"if not {winners}:", *_indented(payment)])
        return [f"{winners} = []", *self._together(bodies)]

    def _first_quote(self):
        """Return a payment to the first of two tasks that finishes."""
        order, tasks = self._new("order"), self._new("tasks")
        lines, calls = self._tasks([[*self._look(), *self._delay(), f"return {by!r}"] for by in ("post", "courier")])
        return [
            *lines,
            f"{tasks} = [asyncio.create_task(each) for each in ({', '.join(calls)})]",
            f"done, _ = await asyncio.wait({tasks}, return_when=asyncio.FIRST_COMPLETED)",
            *self._pay(order, by=f"next(each for each in {tasks} if each in done).result()"),
            f"await asyncio.gather(*{tasks})",
        ]

    def _timeout(self):
        """Return payments under a time-out, and a voucher for each order that was not paid in time.

        In another task, a payment counts only if it returns before the time-out: plain Python would have cancelled it.
        """
        limit, paid, rest = self._new("limit"), self._new("paid"), self._new("rest")
        orders = [self._new("order") for _ in range(self._rng.randint(1, 2))]
        direct = len(orders) == 1 and self._rng.random() < 0.6
        bodies, vouchers = [], [f"{rest} = unpaid({orders}, {paid})"]
        for order in orders:
            confirm = [f"{paid}.append({order!r})"]
            if not direct:
                confirm = [f"if not {limit}.expired():", *_indented(confirm), f"unpaid([{order!r}], {paid})"]
            bodies.append([*(self._look() if self._rng.random() < 0.5 else []), *self._pay(order), *confirm])
            voucher = self._pay(order, self._alternative(order, "voucher"), by="'voucher'")
            vouchers += [f"if {order!r} in {rest}:", *_indented(voucher)]
        inner = bodies[0] if direct else self._together(bodies)
        if not direct and self._rng.random() < 0.3:
            inner = self._together([inner])
        timed = [f"async with asyncio.timeout({self._rng.choice((0.5, 1.5, 2.5, 9))}) as {limit}:", *_indented(inner)]
        return [f"{paid} = []", "try:", *_indented(timed), "except TimeoutError:", *_indented(vouchers)]

    def _shared_key(self):
        """Return two steps that pay the same order, with equal or different arguments. The first may be declined."""
        order = self._new("order")
        declines = self._rng.choice((0, 0, 1))
        bodies = []
        for name, by in ((f"pay {order}", "card"), (f"collect {order}", self._rng.choice(("card", "invoice")))):
            payment = self._pay(order, name, takes=3, by=repr(by), declines=declines, once=repr(order))
            bodies.append(_catching("PaymentFailed", payment))
        return [*bodies[0], *bodies[1]] if self._rng.random() < 0.5 else self._together(bodies)

    def _keyed_timeout(self):
        """Return a payment that continues after its caller has stopped waiting, and a fallback with the same key."""
        order, task = self._new("order"), self._new("payment")
        lines, [call] = self._tasks([self._pay(order, once=repr(order))])
        return [
            *lines,
            f"{task} = asyncio.create_task({call})",
            f"await asyncio.wait([{task}], timeout=1.5)",
            *self._voucher(order, once=repr(order)),
            f"await {task}",
        ]

    def _voucher(self, order, **options):
        return self._pay(order, f"voucher for {order}", by="'voucher'", **options)

    def _installments(self):
        """Return equal payments that must all be made, with or without a sleep between them."""
        order = self._new("order")
        payment = self._pay(order, repeat=True)
        if self._rng.random() < 0.4:
            payment.append(f"await run.sleep(f'{self._new('pause')} {{month}}', 1)")
        return [f"for month in installments({order!r}, {self._rng.randint(2, 3)}):", *_indented(payment)]

    def _caught_unknown(self):
        """Return a payment whose unknown outcome is ignored, or followed by the same step or by a keyed fallback."""
        order, reaction = self._new("order"), self._rng.choice(("ignore", "same step", "fallback"))
        options = {"on_unknown": "'raise'"} | ({"once": repr(order)} if reaction == "fallback" else {})
        payment = self._pay(order, f"attempt {order}", wraps=self._rng.choice((None, "'cause'")), **options)
        if reaction == "ignore":
            return _catching("OutcomeUnknown", payment)
        second = payment if reaction == "same step" else self._voucher(order, **options)
        return _catching("OutcomeUnknown", payment, _catching("OutcomeUnknown", second))

    def _child(self, fate):
        """Return a child run that pays an order, and a fallback. Only a late child would pay twice without a key."""
        order = self._new("order")
        is_keyed = fate == LATE_CHILD or self._rng.random() < 0.3
        key = {"once": repr(order)} if is_keyed else {}
        source = {"order": repr(order), "fate": repr(fate), "reconciled": self._reconciled, **key}
        if fate == LATE_CHILD:
            source |= {"patience": 1.5, "takes": 3, "after": self._rng.choice((0, 2))}
        elif fate != PAYING_CHILD:
            source["declines"] = 1
        arguments = ", ".join(f"{name}={value}" for name, value in source.items())
        return [*self._delay(), f"if not await child_pays({arguments}):", *_indented(self._voucher(order, **key))]

    def _saga(self):
        saga = self._new("saga")
        declines = [0, self._rng.choice((0, 0, 1)), self._rng.choice((0, 1))]
        steps = [self._pay(self._new("order"), step=f"{saga}.do", undo="refund", declines=each) for each in declines]
        body = (
            [*self._together(steps[:2]), *steps[2]]
            if self._rng.random() < 0.4
            else [line for each in steps for line in each]
        )
        return [
            "try:",
            f"    async with run.saga({saga!r}) as {saga}:",
            *_indented(_indented(body)),
            "except SagaAborted:",
            "    pass",
        ]


class Plan:
    """Generates the behavior of a model that pays orders through tools, and of the code around it.

    Attributes:
        replies: the calls that the model requests together, each a tool's name and input.
        tool: the name of the tool that pays.
        options: the options of that tool.
        once: the template of that tool's effect key, or None. With a key, the model also requests duplicates.
        asks_again: whether the model repeats a call whose outcome is unknown.
        limit: how many calls run at once; None for all.
    """

    def __init__(self, seed, perturbations=(), features=()):
        rng, numbers = random.Random(seed), count(1)
        self._perturbed = perturbed = Perturbations(seed, perturbations)
        self.tool = "pay_v2" if perturbed.at(RENAME, "tool") else "pay"
        self.options = rng.choice(({}, {}, {}, {"on_unknown": "refuse"}, {"on_unknown": "halt"}))
        self.asks_again = ASKS_AGAIN in perturbations
        self.limit = rng.choice((None, None, 1, 2))
        self.once = "pay:{order}" if KEY in features and seed % 3 == 1 else None
        replies = []
        for number in range(rng.randint(1, 3)):
            payments = [
                {"order": f"order{next(numbers)}", "takes": rng.randrange(4), "declines": rng.choice((0, 0, 0, 1))}
                for _ in range(rng.randint(1, 3))
            ]
            calls = [(self.tool, payment) for payment in payments]
            if self.once:
                earlier = f"order{rng.randint(1, number + 1)}"
                other_arguments = {"order": earlier, "takes": 4 + number, "declines": 0}
                calls.append((self.tool, rng.choice((payments[0], other_arguments))))
            if rng.random() < 0.4:
                calls.append(("stock", {"item": f"item{number}"}))
            replies.append(perturbed.order(TASK_ORDER, number, calls))
        self.replies = perturbed.order(REORDER, "replies", replies)

    @property
    def source(self):
        lines = [f"tool {self.tool}, options {self.options}, once={self.once!r}, at most {self.limit} calls at once"]
        lines += [f"reply: {[(name, self._worded(given)) for name, given in calls]}" for calls in self.replies]
        orders = [given["order"] for calls in self.replies for _, given in calls if "order" in given]
        return "\n".join([*lines, *(f"code adds to {o}: {added}" for o in orders if (added := self.added(o)))])

    def _worded(self, given):
        return given | ({"note": "reworded"} if self._perturbed.at(MUTATE, given.get("order")) else {})

    def added(self, order):
        """Return the arguments that the code around the model adds to a payment."""
        return {name: value for name, value in self._perturbed.details(order).items() if name != "receipt"}

    async def delay(self, place):
        """Delay a call in the perturbed version."""
        if rng := self._perturbed.at(TICKS, place):
            await ticks(rng.choice((1, 20, 200)))
        if rng := self._perturbed.at(THREADS, place):
            await thread(rng.choice((0.001, 0.3)))

    def reply(self, results, only=None, *, repeats_unknown=True):
        """Return the calls that the model requests next; an empty list if it has finished.

        Args:
            results: for each earlier call in the conversation, its input and its outcome: ``done``, ``failed``,
                ``unknown`` or ``refused``.
            only: the orders to pay; None for all.
            repeats_unknown: False if this model never repeats a call whose outcome is unknown.
        """
        repeats = ("failed", "unknown") if self.asks_again and repeats_unknown else ("failed",)

        def is_due(given):
            if only is not None and given.get("order") not in only:
                return False
            past = [outcome for other, outcome in results if given.items() <= other.items()]
            return not past or (past[-1] in repeats and len(past) < 3)

        due = ([(name, self._worded(given)) for name, given in calls if is_due(given)] for calls in self.replies)
        return next(filter(None, due), [])
