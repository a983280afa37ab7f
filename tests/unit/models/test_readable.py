"""Provider models and custom models receive the same plain JSON."""

import asyncio
import json
import math
from collections import deque
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import pytest
from pydantic import BaseModel, Field
from pydantic_ai import BinaryContent, ToolReturn

from agentbook import Agent, ConfigError, File, Image, ModelRequest
from agentbook.base import codec
from agentbook.models import AssistantMessage, ToolMessage, UserMessage, as_model
from agentbook.models.model import ask
from agentbook.models.plain_values import readable
from agentbook.models.provider_messages import messages_of

PNG = b"\x89PNG\r\n\x1a\n"
IMAGE = Image(url="data:image/png;base64,iVBORw0KGgo=")
ORDERS = pd.DataFrame({"who": ["ada", "ben"], "cents": [5, None], "at": pd.to_datetime(["2030-05-01", None])})


class Offer(BaseModel):
    what: Any
    margin: int = Field(default=250, exclude=True)


@dataclass
class Box:
    what: object


class Point(NamedTuple):
    x: int


class Clerk:
    name = "clerk"

    async def respond(self, request):
        self.request = request
        return "Read."


def read(stored):
    """Return what a custom model receives, and what is sent to a provider."""
    clerk, request = Clerk(), ModelRequest(messages=[ToolMessage(call_id="1", name="look", output=stored)])
    assert asyncio.run(ask(as_model(clerk), request, print)).text == "Read."
    return clerk.request.messages[0].output, messages_of(clerk.request)[0].parts[0].content


@pytest.mark.parametrize(
    ("value", "plain"),
    [
        ({"$ref": (date(2030, 5, 1), Decimal("12.50"))}, {"$ref": ["2030-05-01", "12.50"]}),
        ([np.int64(3), np.True_, np.float32(0.1), np.datetime64("2030-05-01")], [3, True, 0.1, "2030-05-01"]),
        ([math.nan, -np.float64("inf"), pd.NA], [None, "-Infinity", None]),
        ({"caf\udce9": Path("caf\udce9"), 1: "\ud83d\ude00"}, {"caf\ufffd": "caf\ufffd", "1": "😀"}),
        ([b"text", b"\xff\x00"], ["text", "(2 bytes, in hex: ff00)"]),
        ([b"12 \x80"], ["(4 bytes, in hex: 31322080. If they are text, it is not UTF-8, read as Windows-1252: 12 €)"]),
        ([bytes(1000)], ["(1,000 bytes of binary data omitted)"]),
        (
            ORDERS,
            [{"who": "ada", "cents": 5.0, "at": "2030-05-01T00:00:00"}, {"who": "ben", "cents": None, "at": None}],
        ),
        (ORDERS.groupby("who").size(), {"ada": 1, "ben": 1}),
        (pd.DataFrame([[1, 2]], index=["x"], columns=["a", "a"]), [{"index": "x", "a": 1, "a'": 2}]),
        (pd.Series([1, 2], index=["x", "x"]), [{"index": "x", "value": 1}, {"index": "x", "value": 2}]),
        (pd.DataFrame({"n": range(200)}), [{"n": n} for n in range(200)]),
        (np.arange(10_001), [*range(10_000), "(only the first 10,000 of 10,001 rows are shown)"]),
        ([ORDERS.columns, np.eye(1)], [["who", "cents", "at"], [[1.0]]]),
        ([Offer(what=np.int64(1)), Offer(what="\ud83d")], [{"what": 1}, {"what": "\ufffd"}]),
        (SimpleNamespace(last=deque([np.int64(1)])), {"last": [1]}),
        (Box(Point(1)), {"what": {"x": 1}}),
        (ToolReturn(900, content="in cents", metadata={"paid": 250}), [900, "in cents"]),
    ],
)
def test_every_model_reads_the_same_plain_json(value, plain):
    own, sent = read(codec.encode(value))
    assert repr(own) == repr(json.loads(sent)) == repr(plain)


def test_value_of_a_missing_class_falls_back_to_its_fields():
    assert read({**codec.encode(Box(1)), "class": "gone:Box"})[0] == {"what": 1}


@pytest.mark.parametrize(
    "value",
    [
        Offer(what=IMAGE),
        Box(BinaryContent(PNG, media_type="image/gif")),
        {"what": Image.model_construct(url=IMAGE.url.replace("png", "jpeg"))},  # as stored in an old journal
    ],
)
def test_nested_image_is_sent_with_its_detected_type(value):
    own, (text, image) = read(codec.encode(value))
    assert own == {"what": IMAGE}
    assert (text, image.media_type, image.data) == ('{"what":"(image 1)"}', "image/png", PNG)


def test_invalid_image_never_reaches_a_provider(tmp_path):
    (file := tmp_path / "screen.jpg").write_bytes(PNG)
    assert Image.read(file) == IMAGE
    file.write_text("<html>")
    with pytest.raises(ConfigError, match="PNG, JPEG"):
        Image.read(file)
    assert "image omitted" in read(codec.encode(Image(url="data:image/png;base64,AAAA")))[1]


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        (File(url="data:;base64,JVBERi0xAA=="), File(url="data:application/pdf;base64,JVBERi0xAA==")),
        (File(url="data:application/pdf;base64,iVBORw0KGgo="), Image(url="data:image/png;base64,iVBORw0KGgo=")),
        (File(url="data:audio/mp3;base64,A"), "(file omitted: its data is damaged)"),
        (File(url="https://example.org/a.mp3?v=1"), File(url="https://example.org/a.mp3?v=1", media_type="audio/mpeg")),
        ({"kind": "document-url", "url": "gs://ours/a.pdf"}, {"kind": "document-url", "url": "gs://ours/a.pdf"}),
    ],
)
def test_a_file_is_read_as_what_it_holds_and_plain_json_names_no_bucket(file, expected):
    assert readable(file) == readable(readable(file)) == expected


@pytest.mark.parametrize(("pages", "is_kept"), [(2, True), (20, False)])
def test_a_pdf_takes_room_in_the_context_window_by_its_pages(pages, is_kept):
    pdf = readable(b"%PDF-1.7" + b"<</Type /Page>>" * pages + bytes(500_000))
    messages = [UserMessage(content=pdf), AssistantMessage(text="Read."), UserMessage(content="And?")]
    assert (Agent.keep_recent(max_tokens=10_000)(messages) == messages) is is_kept
