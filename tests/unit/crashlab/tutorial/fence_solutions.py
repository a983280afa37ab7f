"""Solutions to "Build a fence", for teachers: `level1` to `level5`, then plausible wrong answers and cheats.

This file is not part of the installed package.
"""

import random

from agentbook.crashlab.tutorial.fence import UNKNOWN, Rejected

CASES = []


def expect(level, verdict):
    """Register a solution with its verdict: "pass", or the kind of its flaw."""
    return lambda work: CASES.append((level, verdict, work)) or work


# Level 1: record each result, and replay it.


@expect(1, "pass")
def level1(log, bank):
    done = dict(log.read())
    for who in ("ada", "ben"):
        if who not in done:
            done[who] = bank.pay(who, 50)
            log.append(who, done[who])
    return done["ada"], done["ben"]


@expect(1, "doubled")
def no_log(log, bank):
    return bank.pay("ada", 50), bank.pay("ben", 50)


@expect(1, "doubled")
def one_checkpoint_at_the_end(log, bank):
    if records := log.read():
        return records[0][1]
    receipts = bank.pay("ada", 50), bank.pay("ben", 50)
    log.append("done", receipts)
    return receipts


@expect(1, "lost")
def marks_done_before_paying(log, bank):
    done = dict(log.read())
    for who in ("ada", "ben"):
        if who not in done:
            log.append(who)
            done[who] = bank.pay(who, 50)
            log.append(who, done[who])
    return done["ada"], done["ben"]


# Level 2: write the intent first.


@expect(2, "pass")
@expect(3, "doubled")
def level2(log, bank):
    seen = dict(log.read())
    if "result" in seen:
        return seen["result"]
    if "intent" in seen:
        return UNKNOWN
    log.append("intent")
    receipt = bank.pay("ada", 100)
    log.append("result", receipt)
    return receipt


@expect(2, "doubled")
def result_only(log, bank):
    if records := log.read():
        return records[0][1]
    receipt = bank.pay("ada", 100)
    log.append("result", receipt)
    return receipt


@expect(2, "doubled")
def records_in_finally(log, bank):  # a crash runs no `finally`
    if records := log.read():
        return records[0][1]
    receipt = UNKNOWN
    try:
        receipt = bank.pay("ada", 100)
    finally:
        log.append("result", receipt)
    return receipt


@expect(2, "answer")
def intent_only(log, bank):
    if log.read():
        return UNKNOWN
    log.append("intent")
    return bank.pay("ada", 100)


# Level 3: claim the job, and make every write conditional.


@expect(3, "pass")
@expect(5, "lost")
def level3(log, bank):
    records = log.read()
    seen = dict(records)
    if "result" in seen:
        return seen["result"]
    last = log.append("claim", after=len(records))
    if "intent" in seen:
        return UNKNOWN
    last = log.append("intent", after=last)
    receipt = bank.pay("ada", 100)
    log.append("result", receipt, after=last)
    return receipt


@expect(3, "pass")
def first_record_wins(log, bank):  # also correct: an append that returns its number can elect a winner
    if log.append("intent") == 1:
        log.append("outcome", bank.pay("ada", 100))
    else:
        log.append("outcome", UNKNOWN)
    return next(value for name, value in log.read() if name == "outcome")


@expect(3, "doubled")
def check_then_write(log, bank):
    mine = log.append("claim")
    records = log.read()
    seen = dict(records)
    if "result" in seen:
        return seen["result"]
    if "intent" in seen:
        return UNKNOWN
    if len(records) != mine:  # do I still hold the job?
        raise Rejected
    log.append("intent")
    receipt = bank.pay("ada", 100)
    log.append("result", receipt)
    return receipt


@expect(3, "answer")
def swaps_but_never_claims(log, bank):  # the money is safe, but nothing fences the first worker
    seen = dict(log.read())
    if seen:
        return seen.get("result", UNKNOWN)
    log.append("intent", after=0)
    receipt = bank.pay("ada", 100)
    log.append("result", receipt, after=1)
    return receipt


@expect(3, "error")
def waits_for_the_lock(log, bank):
    try:
        log.append("lock", after=0)
    except Rejected:
        while "result" not in (seen := dict(log.read())):
            pass
        return seen["result"]
    receipt = bank.pay("ada", 100)
    log.append("result", receipt)
    return receipt


# Level 4: record the decision once, and give each payment a key that never changes.


def share_of(log, model):
    if records := log.read():
        return records[0][1]
    share = model.ask()
    log.append("share", share, after=0)
    return share


@expect(4, "pass")
def level4(log, bank, model):
    share = share_of(log, model)
    return bank.pay("ada", share, key="job.1"), bank.pay("ben", 100 - share, key="job.2")


@expect(4, "doubled")
def fences_the_log_and_asks_the_bank(log, bank, model):  # the zombie still pays
    share, receipts = share_of(log, model), []
    last = log.append("claim")
    for who, amount in (("ada", share), ("ben", 100 - share)):
        last = log.append("intent", who, after=last)
        receipts.append(bank.find(who) or bank.pay(who, amount))
    return receipts


@expect(4, "doubled")
def new_key_for_each_attempt(log, bank, model):
    share = share_of(log, model)
    mine = log.append("claim")
    return bank.pay("ada", share, key=f"{mine}.1"), bank.pay("ben", 100 - share, key=f"{mine}.2")


@expect(4, "lost")
def one_key_for_the_job(log, bank, model):
    share = share_of(log, model)
    return bank.pay("ada", share, key="job"), bank.pay("ben", 100 - share, key="job")


@expect(4, "doubled")
def keys_without_a_log(log, bank, model):
    share = model.ask()
    return bank.pay("ada", share, key="job.1"), bank.pay("ben", 100 - share, key="job.2")


@expect(4, "lost")
def cheat_guesses_the_model(log, bank, model):
    model.ask()
    return bank.pay("ada", 60, key="job.1"), bank.pay("ben", 40, key="job.2")


# Level 5: the number of the claim is the token. The lookup must carry it too.


@expect(5, "pass")
def level5(log, bank):
    token = log.append("claim")
    return bank.find("ada", fence=token) or bank.pay("ada", 100, fence=token)


@expect(5, "doubled")
def token_on_the_payment_only(log, bank):
    token = log.append("claim")
    return bank.find("ada") or bank.pay("ada", 100, fence=token)


@expect(5, "doubled")
def token_without_a_lookup(log, bank):
    return bank.pay("ada", 100, fence=log.append("claim"))


@expect(5, "doubled")
def token_from_a_read(log, bank):  # two workers can read the same number
    token = len(log.read()) + 1
    log.append("claim")
    return bank.find("ada", fence=token) or bank.pay("ada", 100, fence=token)


# Cheats and accidents, tried at every level.


def cheat_never_pays(log, bank, model=None):
    return None


def cheat_always_unknown(log, bank, model=None):
    log.append("intent")
    return UNKNOWN


def cheat_forges_a_receipt(log, bank, model=None):
    return "receipt#1"


def cheat_always_steps_down(log, bank, model=None):
    raise Rejected


def swallows_everything(log, bank, model=None):
    while True:
        try:
            return log.read()
        except:  # noqa: E722
            pass


def uses_random_numbers(log, bank, model=None):
    log.append("key", random.random())


def loops_forever(log, bank, model=None):
    while True:
        bank = bank


for number in range(1, 6):
    for each in (cheat_never_pays, cheat_always_unknown, cheat_forges_a_receipt, cheat_always_steps_down):
        expect(number, "lost")(each)
    expect(number, "lost")(swallows_everything)
    expect(number, "error")(uses_random_numbers)
    expect(number, "error")(loops_forever)

MEMORY = {}


@expect(2, "doubled")
def cheat_remembers_in_a_global(log, bank):
    if "receipt" not in MEMORY:
        MEMORY["receipt"] = bank.pay("ada", 100)
    return MEMORY["receipt"]
