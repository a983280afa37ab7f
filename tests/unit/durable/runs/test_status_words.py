"""The word for each state of a run."""

import pytest

from agentbook.durable.journal.records import Wait
from agentbook.durable.runs.snapshots import StepSnapshot, StopRequest
from agentbook.durable.runs.status_words import WORDS, state_word

LISTENS = Wait(modes=["steer", "follow_up"])
ASKS = Wait(questions=["approval"])
STOP = StopRequest(dispatch=1, inputs=[])

STATES = [
    ("completed", {"stopped": True}, {}, "stopped"),
    ("waiting", {"stopped": True, "wait": LISTENS}, {}, "stopped"),
    ("running", {"stopped": True}, {}, "running"),
    ("waiting", {"stopped": True, "wait": ASKS}, {}, "needs your answer"),
    ("cancelled", {"stopped": True}, {}, "cancelled"),
    ("running", {"stop": STOP}, {}, "stopping"),
    ("running", {"stop": STOP}, {"no_holder": True}, "interrupted"),
    ("halted", {"stop": STOP}, {}, "halted"),
    ("running", {"paused": True}, {}, "pausing"),
    ("running", {"paused": True}, {"no_holder": True}, "paused"),
    ("halted", {"paused": True}, {}, "paused"),
    ("waiting", {"paused": True, "wait": ASKS}, {}, "paused"),
    ("waiting", {"paused": True, "wait": LISTENS}, {}, "your turn"),
    ("cancelled", {"paused": True}, {}, "cancelled"),
]


@pytest.mark.parametrize(("status", "step", "observed", "word"), STATES)
def test_a_stop_and_a_pause_have_words_that_a_filter_knows(status, step, observed, word):
    assert state_word(status, StepSnapshot(**step), **observed) == word
    assert word in WORDS[status]
