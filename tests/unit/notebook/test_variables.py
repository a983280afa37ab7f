"""``{name}`` in the text of a magic."""

import datetime
import itertools

import pandas as pd
import PIL.Image
import pytest
from IPython import display
from matplotlib.figure import Figure

from agentbook import Image
from agentbook.base.errors import UsageError
from agentbook.notebook.variables import expand


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("5 € for {secret} \\1", "5 € for {secret} \\1"),
        (4.5, "4.5"),
        ({"due": datetime.date(2030, 5, 1)}, '{"due":"2030-05-01"}'),
        (object(), "<object object>"),
        (pd.DataFrame({"city": ["Bonn, DE", None], "sold": [1, 2]}), '\ncity,sold\n"Bonn, DE",1\n,2\n'),
    ],
)
def test_a_value_is_inserted_once(value, text):
    assert expand('{"a": {größe}}', {"größe": value, "secret": "hidden"}) == f'{{"a": {text}}}'


@pytest.mark.parametrize("text", ['{"a": 1}', "{} { a } {0} {", "{{a}}", "{a.real} {a + 1} $a", r"\frac{a}{a} x^{a}"])
def test_other_braces_stay(text, capsys):
    assert expand(text, {"a": 1}) == text
    assert not capsys.readouterr().out


def test_a_name_without_a_value_stays_and_is_reported(capsys):
    assert expand("/users/{id}/{date}", {"date": datetime.date}) == "/users/{id}/{date}"
    assert "{id}, {date}" in capsys.readouterr().out


def test_a_long_table_says_that_rows_are_omitted():
    text = expand("{table}", {"table": pd.DataFrame({"n": range(10_001)})})
    assert text.endswith("9999\n(only the first 10,000 of 10,001 rows are shown)\n")


def test_images_keep_their_place_in_the_text():
    photo = PIL.Image.new("RGB", (2, 2))
    namespace = {"photo": photo, "figure": Figure((1, 1)), "shown": display.Image(photo._repr_png_()), "n": 2}
    message = expand("Compare {n}: {photo} {figure} with {shown}", namespace)
    assert [type(part) for part in message] == [str, Image, Image, str, Image]
    assert message[0] == "Compare 2: "
    assert message == expand("Compare {n}: {photo} {figure} with {shown}", namespace)


@pytest.mark.parametrize("value", [itertools.count(), b"%PDF" + bytes(100), " "], ids=["iterator", "file", "blank"])
def test_a_value_that_no_model_can_read_is_refused(value):
    with pytest.raises(UsageError, match=r"\{value\}"):
        expand("{value}", {"value": value})
