"""The word for each state of a run."""

import pytest

from agentbook.durable.journal.records import Wait
from agentbook.durable.runs.snapshots import StepSnapshot, StopRequest
from agentbook.durable.runs.status_words import WORDS, state_word

LISTENS = Wait(modes=["steer", "follow_up"])
ASKS = Wait(questions=["approval"])
STOP = StopRequest(dispatch=1, inputs=[])
NOON = "2026-01-01T12:00:00Z"

STATES = [
    ("completed", {"stopped": True}, {}, "stopped"),
    ("waiting", {"stopped": True, "wait": LISTENS}, {}, "stopped"),
    ("running", {"stopped": True}, {}, "running"),
    ("waiting", {"stopped": True, "wait": ASKS}, {}, "needs your answer"),
    ("cancelled", {"stopped": True}, {}, "cancelled"),
    ("running", {"stop": STOP}, {}, "stopping"),
    ("running", {"stop": STOP}, {"no_holder": True}, "interrupted"),
    ("halted", {"stop": STOP}, {}, "halted"),
    ("running", {"paused_at": NOON}, {}, "pausing"),
    ("running", {"paused_at": NOON}, {"no_holder": True}, "paused"),
    ("halted", {"paused_at": NOON}, {}, "paused"),
    ("waiting", {"paused_at": NOON, "wait": ASKS}, {}, "paused"),
    ("waiting", {"paused_at": NOON, "wait": LISTENS}, {}, "your turn"),
    ("cancelled", {"paused_at": NOON}, {}, "cancelled"),
]


@pytest.mark.parametrize(("status", "step", "observed", "word"), STATES)
def test_a_stop_and_a_pause_have_words_that_a_filter_knows(status, step, observed, word):
    assert state_word(status, StepSnapshot(**step), **observed) == word
    assert word in WORDS[status]
