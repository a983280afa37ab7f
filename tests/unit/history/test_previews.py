"""Pieces of previews: whose are shown, and whose came too late."""

from support.views_stories import Story

from agentbook.durable.journal.records import ErrorInfo, FailedRequest
from agentbook.history.previews import Listener, Preview


def piece(holder, position=0, *, iteration=0, attempt=1, at=0, claim="c"):
    return Preview(
        run="r",
        step="agent",
        iteration=iteration,
        attempt=attempt,
        position=position,
        claim=claim,
        holder=(holder, 1, 1),
        at=at,
        text="x",
    )


def told(*records):
    listener = Listener()
    for record in records:
        listener.recorded(record)
    return listener


def test_a_piece_comes_back_from_its_bytes():
    assert Preview.decode(piece(3).encode()) == piece(3)


def test_what_is_no_piece_is_none():
    assert Preview.decode(b"{}") is None
    assert Preview.decode(b"\xff") is None


def test_a_piece_of_the_newest_claim_is_shown():
    story = Story()
    claim = story.claim("kernel 1", "a")
    assert told(claim).accepts(piece(claim.seq))


def test_a_late_piece_of_a_holder_that_was_taken_over_is_not_shown():
    story = Story()
    first, second = story.claim("kernel 1", "a"), story.claim("kernel 2", "b")
    listener = told(first)
    assert listener.accepts(piece(first.seq))
    listener.recorded(second)
    assert not listener.accepts(piece(first.seq, at=1))
    assert listener.accepts(piece(second.seq))


def test_a_piece_that_outruns_its_claim_fences_the_older_ones():
    listener = told(Story().claim("kernel 1", "a"))
    assert listener.accepts(piece(9))
    assert not listener.accepts(piece(1, at=4))


def test_the_text_of_a_request_that_broke_off_gives_way_to_that_of_the_next_one():
    story = Story()
    claim = story.claim("kernel 1", "a")
    listener = told(claim)
    first = piece(claim.seq)
    assert listener.accepts(first)
    error = ErrorInfo(type="ModelError", message="broke off")
    failed = story.add(FailedRequest(position=0, model="m", error=error, retriable=True, ms=1))
    listener.recorded(failed)
    assert not listener.accepts(first)
    assert listener.accepts(first.model_copy(update={"after": failed.seq}))


def test_what_is_recorded_is_not_shown_again():
    story = Story()
    claim = story.claim("kernel 1", "a")
    listener = told(claim, story.model(0))
    assert not listener.accepts(piece(claim.seq, 0))
    assert listener.accepts(piece(claim.seq, 1))


def test_nothing_is_shown_of_a_claim_whose_turn_has_ended():
    story = Story()
    claim = story.claim("kernel 1", "a")
    listener = told(claim, story.commit())
    assert not listener.accepts(piece(claim.seq, 1))
    assert listener.accepts(piece(story.turn(1).claim("kernel 1", "b").seq, iteration=1))


def test_holders_without_a_journal_are_told_apart_by_their_dispatch():
    def of(dispatch, delivery):
        return piece(0, claim="").model_copy(update={"holder": (0, dispatch, delivery)})

    listener = Listener()
    assert listener.accepts(of(1, 1))
    assert listener.accepts(of(1, 2))
    assert not listener.accepts(of(1, 1))
    assert listener.accepts(of(2, 1))
