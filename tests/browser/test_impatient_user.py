"""One short seed of `make soak NAME=impatient`."""

import pytest
from soak.impatient.user import play


@pytest.mark.nightly
def test_an_impatient_user_meets_no_hang_no_lost_answer_and_no_repeated_effect(browser, lab):
    play(browser, lab, seed=3069, actions=10)
