"""The frame parser dispatches every message exactly once, however the input is chunked."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from agentbook.jetstream.client.messages import Message, decode_headers, encode_headers
from agentbook.jetstream.client.transport import Frames

TAKEN, OTHERS = 1, 2


def message(sid: int, payload: bytes, headers: dict[str, str], reply: str) -> bytes:
    to = f"inbox.{sid} {sid} {reply}".rstrip()
    if not headers:
        return f"MSG {to} {len(payload)}\r\n".encode() + payload + b"\r\n"
    block = encode_headers(headers)
    return f"HMSG {to} {len(block)} {len(block) + len(payload)}\r\n".encode() + block + payload + b"\r\n"


frames = st.one_of(
    st.sampled_from([b"PING\r\n", b"PONG\r\n", b"+OK\r\n", b"-ERR 'Stale Connection'\r\n", b'INFO {"a":1}\r\n']),
    st.builds(
        message,
        st.sampled_from([TAKEN, OTHERS]),
        st.binary(max_size=40) | st.sampled_from([b"\r\nMSG inbox.1 1 5\r\n", b"PING\r\n"]),
        st.dictionaries(st.sampled_from(["Nats-Sequence", "Status-Of", "X"]), st.text("ab :é", max_size=9), max_size=2),
        st.sampled_from(["", "answers.here"]),
    ),
)


@given(st.lists(frames, max_size=8), st.lists(st.integers(1, 60), max_size=30))
def test_frames_are_reassembled_across_any_chunk_boundary(sent: list[bytes], cuts: list[int]) -> None:
    whole, cut = _arrive(sent), b"".join(sent)
    pieces, at = [], 0
    for size in cuts:
        pieces.append(cut[at : at + size])
        at += size
    assert _arrive([*pieces, cut[at:]]) == whole
    taken, rest = whole
    assert len(taken) == sum(b"inbox.1 1" in frame.split(b"\r\n")[0] for frame in sent)
    assert rest == b"".join(frame for frame in sent if b"inbox.1 1" not in frame.split(b"\r\n")[0])


def test_inline_status_and_headers_are_read_together() -> None:
    headers = decode_headers(b"NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: 12\r\n\r\n")
    assert headers == {"Status": "100", "Description": "Idle Heartbeat", "Nats-Last-Consumer": "12"}


def test_line_break_in_a_value_cannot_inject_a_header() -> None:
    assert decode_headers(encode_headers({"Name": "a\r\nOther: b"})) == {"Name": "aOther: b"}


def _arrive(pieces: list[bytes]) -> tuple[list[tuple[object, ...]], bytes]:
    taken: list[Message] = []
    rest = bytearray()
    reader = Frames({TAKEN: taken.append}, rest.extend, Counter())
    for piece in pieces:
        reader.feed(piece)
    return [(each.subject, each.data, each.reply, each.block) for each in taken], bytes(rest)
