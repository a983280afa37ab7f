"""Generates the attempts and deliveries of a step, and plays them against `journal_model`."""

from hypothesis import strategies as st

from agentbook.base import codec
from support.journal_model import Ask, Desk

ANY_LENGTH = 10**6

# Few names and inputs, so that equal calls are common; each pair of inputs is equal or differs canonically.
INPUTS = [1, 1.0, True, {"a": 1, "b": [2]}, {"b": [2.0], "a": 1}, {"a": 1}, None]
asks = st.one_of(
    st.just(Ask()),
    st.builds(Ask, st.sampled_from(["charge", "charge", "search"]), st.sampled_from(INPUTS)),
)
declarations = st.fixed_dictionaries(
    {
        "charge": st.sampled_from(["unsafe", "unsafe", "unsafe", "safe", None]),
        "search": st.sampled_from(["safe", "safe", "safe", "unsafe", None]),
    }
)
deliveries = st.lists(st.tuples(st.integers(0, 14) | st.just(ANY_LENGTH), declarations), min_size=1, max_size=3)


def spelled(ask):
    return (ask.name, codec.canonical(ask.input))


def tales(calls):
    """Iterations of attempts; each attempt has its calls, its deliveries and how the last of them ends."""
    attempts = st.lists(
        st.tuples(calls, deliveries, st.sampled_from(["fail", "pause", "timeout"])), min_size=1, max_size=4
    )
    return st.lists(attempts, min_size=1, max_size=2)


ENDINGS = {"fail": Desk.fail, "pause": Desk.pause, "timeout": lambda desk: None}


def play(tale):
    """Run a scenario, and compare each delivery with the model call by call."""
    desk = Desk()
    for attempts_ in tale:
        for number, (calls, deliveries_, ending) in enumerate(attempts_, start=1):
            for dies_after, declared in deliveries_:
                if desk.deliver(number, calls, declared, dies_after, ENDINGS[ending]):
                    break
        last_calls, declared = attempts_[-1][0], attempts_[-1][1][0][1]
        desk.deliver(len(attempts_) + 1, last_calls, declared, ANY_LENGTH, lambda desk: desk.commit("continue"))
    return desk
