"""Each rule that the guarantees page names with ``<!-- rule: ID -->`` has a test with that `rule` marker."""

import re

from lint.check_files import texts

PAGE = "docs/concepts/guarantees.md"
RULE = re.compile(r"<!-- rule: (\S+) -->")
MARKER = re.compile(r"^ *@pytest\.mark\.rule\(([^)]*)\)", re.MULTILINE)


def test_every_guarantee_names_a_rule_that_has_a_test():
    page = texts()[PAGE]
    section = page.partition("\n## Guarantees\n")[2].partition("\n## ")[0]
    guarantees = section.split("\n- ")[1:]
    assert guarantees
    assert [guarantee for guarantee in guarantees if not RULE.search(guarantee)] == []

    tests = "\n".join(text for name, text in texts().items() if "/test_" in name)
    tested = re.findall(r'"([^"]+)"', " ".join(MARKER.findall(tests)))
    assert set(RULE.findall(page)) - set(tested) == set()
