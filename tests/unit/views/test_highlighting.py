import pytest
from bs4 import BeautifulSoup

from agentbook.views.highlighting import highlighted, language_of

HOSTILE = 'if x < 1:\n\tprint("</pre><script>alert(1)</script>")  # &amp;\n\n'


@pytest.mark.parametrize("language", ["python", "SQL", "sh", "json", "yaml", "js", "mermaid", None])
def test_the_text_of_a_listing_is_exactly_the_code(language):
    page = BeautifulSoup(highlighted(HOSTILE, language), "html.parser")

    assert page.get_text() == HOSTILE
    assert {tag.name for tag in page.find_all()} <= {"pre", "span"}


def test_code_has_colors_unless_it_is_too_long_for_a_lexer():
    assert '<span class="ab-keyword">SELECT</span>' in highlighted("SELECT 1", "sql")
    assert "<span" not in highlighted("SELECT 1\n" * 2_000, "sql")
    assert "<span" not in highlighted("SELECT 1, " * 100, "sql")


@pytest.mark.parametrize(
    ("name", "text", "language"),
    [
        ("query", "select * from orders", "sql"),
        ("text", "SELECT 1", "sql"),
        ("body", "Select a plan from the list.", None),
        ("query", "rain in Seattle", None),
        ("shell_command", "ls", "bash"),
        ("code", "x = 1\ny = 2", "python"),
        ("code", "SPRING24", None),
        ("content", "import os\nos.getcwd()", "python"),
    ],
)
def test_the_name_or_the_start_of_a_string_tells_its_language(name, text, language):
    assert language_of(name, text) == language
