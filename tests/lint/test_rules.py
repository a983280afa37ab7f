"""Each guarantee links to an example, and each ``<!-- rule: ID -->`` in the guide has a test with that marker."""

import re

from lint.repository import LINK, found, headings, texts

PAGE = "docs/concepts/guarantees.md"
RULE = re.compile(r"<!-- rule: (\S+) -->")
EXECUTED = re.compile("#> |```ipython")
MARKER = re.compile(r"pytest\.mark\.rule\(([^)]*)\)")
NIGHTLY_MARKS = re.compile(r"(?m)(^@.*\n)*^@pytest\.mark\.nightly\n(^@.*\n)*")


def guarantees():
    items = [section.partition("\n## ")[0] for section in re.split(r"\n### \d+\. ", texts()[PAGE])[1:]]
    assert items
    return items


def linked_section(guarantee):
    """Return the text behind a guarantee's first link, up to the next heading."""
    target, anchor = LINK.search(guarantee).groups()
    page = found(PAGE, target)
    text = texts()[page]
    if anchor:
        text = text.partition(f"# {headings(page)[anchor]}\n")[2]
    return text.partition("\n##")[0]


def test_every_guarantee_names_a_rule():
    assert [guarantee for guarantee in guarantees() if not RULE.search(guarantee)] == []


def test_every_guarantee_has_an_example_and_links_to_one_that_is_executed():
    assert [guarantee for guarantee in guarantees() if "\nFor example, " not in guarantee] == []
    assert [guarantee for guarantee in guarantees() if not EXECUTED.search(linked_section(guarantee))] == []


def test_every_rule_that_a_page_names_has_a_test_that_is_not_nightly():
    pages = "\n".join(text for name, text in texts().items() if name.startswith("docs/"))
    tests = "\n".join(text for name, text in texts().items() if "/test_" in name and "/soak/" not in name)
    tested = re.findall(r'"([^"]+)"', " ".join(MARKER.findall(NIGHTLY_MARKS.sub("", tests))))
    assert set(RULE.findall(pages)) - set(tested) == set()
