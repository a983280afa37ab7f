"""Locating an error in user code."""

from __future__ import annotations

import json
from pathlib import Path

import pandas as pd
import pytest

from agentbook.durable.journal.error_locations import place_in_user_code, without_library_frames
from agentbook.durable.journal.records import ErrorInfo
from agentbook.durable.journal.tool_results import error_info


def answer(text: str) -> object:
    return json.loads(text)


def test_innermost_user_frame_is_chosen_over_library_frames() -> None:
    with pytest.raises(json.JSONDecodeError) as caught:
        answer("{")
    line = answer.__code__.co_firstlineno + 1
    place = f"{Path(__file__).name}:{line}, in answer: return json.loads(text)"
    assert place_in_user_code(error_info(caught.value)) == place


@pytest.mark.parametrize(
    ("file", "place"),
    [
        ("/tmp/ipykernel_123/4567.py", "line 3, in answer: no()"),
        ("<ipython-input-4-0a1b>", "cell [4], line 3, in answer: no()"),
        ("<dynamic-code>", "line 3, in answer: no()"),
        ("billing.ipynb, cell 2", "billing.ipynb, cell 2:3, in answer: no()"),
        ("/srv/venv/lib/python3.12/site-packages/httpx/_client.py", None),
        ("pandas/_libs/parsers.pyx", None),
        (error_info.__code__.co_filename, None),
    ],
)
def test_cell_frames_have_no_path_and_library_frames_no_location(file: str, place: str | None) -> None:
    trace = f'Traceback (most recent call last):\n  File "{file}", line 3, in answer\n    no()\nValueError: no\n'
    assert place_in_user_code(ErrorInfo(type="ValueError", message="no", traceback=trace)) == place
    assert place_in_user_code(ErrorInfo(type="ValueError", message="no")) is None


def test_a_shortened_traceback_has_only_the_user_frames_and_the_error() -> None:
    with pytest.raises(KeyError) as caught:
        pd.DataFrame({"revenue": [1]})["costs"]
    short = without_library_frames(error_info(caught.value).traceback or "")
    _, frame, code, *rest = [line.strip() for line in short.splitlines() if line.strip(" ~^")]
    assert __file__ in frame
    assert code.endswith('["costs"]')
    assert rest == ["… library code …", "KeyError: 'costs'"]
