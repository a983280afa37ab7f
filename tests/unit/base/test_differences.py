"""How a request that was not replayed is compared with the recorded ones."""

import pytest

from agentbook.base.differences import first_difference


def asking(*texts, **settings):
    return {"messages": [{"content": text} for text in texts], **settings}


@pytest.mark.parametrize(
    ("recorded", "new", "line"),
    [
        (asking("Hi.", temperature=0.2), asking("Hi.", temperature=0.7), "temperature: 0.2 → 0.7"),
        (asking("a", "b", seed=1), asking("a", "c", seed=2), "messages[1].content: 'b' → 'c'"),
        (asking("a"), asking("a", "b"), 'messages[1]: nothing → {"content": "b"}'),
        (asking(seed=None), asking(), "seed: null → nothing"),
        (asking(seed=1), asking(seed="1"), "seed: 1 → '1'"),
        ({"a\nb": "x\n"}, {"a\nb": "\x1b"}, r"['a\nb']: 'x\n' → '\x1b'"),
        (
            asking("x" * 99 + " at 10:41 " + "y" * 99),
            asking("x" * 99 + " at 10:42 " + "y" * 99),
            f"messages[0].content: '…xxxx at 10:41 {'y' * 26}…' → '…xxxx at 10:42 {'y' * 26}…'",
        ),
    ],
)
def test_the_first_difference_is_one_line_with_its_path_and_both_values(recorded, new, line):
    assert str(first_difference([recorded], new)) == line


def test_the_nearest_request_differs_in_the_fewest_fields_and_then_in_the_shortest_text():
    recorded = [
        asking("Rate row 2 on Sunday.", seed=1),
        asking("Rate row 1 on Monday."),
        asking("Rate row 2 on Monday."),
    ]
    assert first_difference(recorded, asking("Rate row 2 on Sunday.")).path == ("seed",)
    assert first_difference(recorded[1:], asking("Rate row 2 on Sunday.")).recorded == "Rate row 2 on Monday."


def test_there_is_no_difference_from_an_equal_request_or_from_none():
    assert first_difference([{"a": 2}, {"b": 2, "a": 1}], {"a": 1, "b": 2}) is None
    assert first_difference([], {"a": 1}) is None
