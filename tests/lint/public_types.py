"""Static assertions about the public API. pyright checks this file; nothing executes it."""

from typing import assert_type

import agentbook


def a_run_exposes_the_public_book(run: agentbook.Run) -> None:
    assert_type(run.book, agentbook.Book)
    assert_type(run.book.get("order-42"), agentbook.Run)
