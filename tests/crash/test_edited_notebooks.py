"""Whatever a user edits, runs, interrupts, approves, kills or purges, cells show the current code and repeat no effect.

`support/edited_notebooks.py` has the actions and the invariants. A failure lists the actions. ``SEED=…`` repeats it.
"""

import os
from dataclasses import replace

import pytest
from support import tiers
from support.edited_notebooks import ONLY_READS, PAYS_IF_ODD, REWORDING, SEES_ITS_PAYMENT, Source, User, UserOfVsCode
from support.kernels import Kernel

STEPS = 10 if tiers.EXHAUSTIVE or os.environ.get("EDITED_NOTEBOOKS") or os.environ.get("SEED") else 4
"""The number of random actions. `SEED` must repeat all those of a soak."""

COUNT = int(os.environ.get("EDITED_NOTEBOOKS") or tiers.times(15))
SEEDS = [int(os.environ["SEED"])] if os.environ.get("SEED") else range(COUNT)

OPENINGS = [
    (Source(), "run_all"),
    (ONLY_READS, "run_all"),
    (PAYS_IF_ODD, "change_data"),
    (Source(), "steer"),
    (Source(approve=True), "deny"),
    (Source(), "kill"),
    (SEES_ITS_PAYMENT, "run_all"),
    (REWORDING, "run_all"),
    (REWORDING, "interrupt"),
    (replace(REWORDING, pretends=True), "toggle_pretend"),
]
"""A steer, a denial, a stop or a kill must sometimes come first. Once all bills are paid, any payment asks anyway."""


@pytest.fixture
def open_notebook(reader, tmp_path):
    """Return a function that opens a notebook on the test's book, and returns its user."""
    settings = reader.settings
    kernel = Kernel(
        tmp_path,
        AGENTBOOK_DIR=str(settings.dir),
        AGENTBOOK_NAMESPACE=settings.namespace,
        JPY_SESSION_NAME=str(tmp_path / "shop.ipynb"),
    )
    (tmp_path / "shop.ipynb").touch()

    def opened(source, seed=0, kind=User):
        user = kind(reader, kernel, source, seed)
        user.open()
        return user

    yield opened
    kernel.stop()


def test_a_fresh_book_gives_the_answers_that_are_expected_after_edits(open_notebook):
    source = replace(Source(), rate=3, tax=1, item="milk", plan="helper price goods", helper_plan="fee price")

    first, second, *_ = open_notebook(source).run_all("--wait")

    assert first == "Dear A (Hi A (paid 1, 13), 13, paid 13)"
    assert second == f"Dear B (Hi B (paid 1, 13), 13, paid 13) after {first}"


@pytest.mark.nightly
def test_changed_data_an_outage_and_an_update_keep_the_invariants(open_notebook):
    user = open_notebook(PAYS_IF_ODD)
    user.change_data(database=1)  # the amounts become odd, so the payments must ask
    user.change_data(file=2)  # after the payments, the reads are kept
    user.change_data(is_down=True)
    user.edit(is_down=False, style="Hello")

    user.reread()

    user.check_journals()


@pytest.mark.rule("a-cell-shows-current-code", "a-try-repeats-no-effect")
def test_a_steer_an_edit_and_a_kill_between_two_tries_keep_the_invariants(open_notebook):
    user = open_notebook(Source(plan="price goods"))
    user.steer()
    user.edit(style="Hello")  # the steer is not repeated after another request

    user.kill("between tries")

    user.check_journals()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.sampled
def test_random_actions_keep_the_invariants(open_notebook, seed):
    source, first_action = OPENINGS[seed % len(OPENINGS)]
    user = open_notebook(source, seed, UserOfVsCode if seed % 2 else User)
    getattr(user, first_action)()

    user.act_at_random(STEPS)

    user.check_journals()
