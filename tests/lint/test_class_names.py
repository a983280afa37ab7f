"""A search for a class's name finds one class."""

from __future__ import annotations

import re
from collections import Counter

from lint.repository import texts


def test_no_two_classes_of_the_package_have_one_name() -> None:
    modules = [text for name, text in texts().items() if re.fullmatch(r"agentbook/.*\.py", name)]
    counts = Counter(re.findall(r"^class (\w+)", "\n".join(modules), re.MULTILINE))
    assert [name for name, count in counts.items() if count > 1] == []
