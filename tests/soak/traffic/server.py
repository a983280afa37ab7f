"""A stand-in that sends one recorded reply, and answers every later request with a short text."""

from __future__ import annotations

import json
from http.server import BaseHTTPRequestHandler

from soak.traffic.recordings import Recording
from support.providers.gemini import read
from support.providers.script import Answer
from support.providers.server import ModelServer

FILLER = "Fine."


class RecordedServer(ModelServer):
    """Replays a recording under its provider's real host name.

    Attributes:
        requests: the bodies of the requests that have been answered since `play`.
    """

    def __init__(self) -> None:
        super().__init__(keeps_alive=False)
        self.play(None)

    def play(self, recording: Recording | None, *, cut_at: int | None = None, politely: bool = False) -> None:
        """Answer the next request with `recording`. If that is a whole reply, refuse streams from now on.

        Args:
            cut_at: send only so many bytes of it.
            politely: announce only those bytes, as a gateway does whose upstream connection has dropped.
        """
        self.requests: list[dict] = []
        self._next = recording
        self._refuses_streams = recording is not None and not recording.is_stream
        self._cut_at = cut_at
        self._politely = politely

    def _answer(self, http: BaseHTTPRequestHandler) -> None:
        sent = json.loads(http.rfile.read(int(http.headers["Content-Length"])))
        wire, body = read(_standard_path(http.path), sent)
        if body.get("stream") and self._refuses_streams:
            return _send(http, 400, "application/json", json.dumps(wire.error(400, "no streams")).encode())
        self.requests.append(sent)
        recording = self._next
        self._next = None
        if recording is None:
            return _send(http, 200, *_filler(wire, body, len(self.requests)))
        whole = recording.body.encode()
        data = whole[: self._cut_at]
        return _send(http, recording.status, recording.media_type, data, None if self._politely else len(whole))


def _standard_path(path: str) -> str:
    return "/v1/chat/completions" if path.endswith("/chat/completions") else path


def _filler(wire: type, body: dict, number: int) -> tuple[str, bytes]:
    answer = Answer(FILLER)
    if body.get("stream"):
        return "text/event-stream", "".join(wire.events(body, answer, number)).encode()
    reply = {**wire.whole(body, answer, number), "provider": "stand-in"}  # OpenRouter's client needs the provider
    return "application/json", json.dumps(reply).encode()


def _send(http: BaseHTTPRequestHandler, status: int, media_type: str, data: bytes, length: int | None = None) -> None:
    http.send_response(status)
    http.send_header("Content-Type", media_type)
    http.send_header("Content-Length", str(length or len(data)))
    http.end_headers()
    http.wfile.write(data)
