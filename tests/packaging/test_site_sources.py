"""Checks of the documentation site that need no build. test_site.py builds it."""

import re
import runpy

from support.distributions import ROOT

import agentbook


def test_the_generated_reference_has_every_page_and_every_public_name():
    pages = runpy.run_path(str(ROOT / "docs/_ext/generated.py"))["PAGES"]
    texts = {name: "\n".join(page()) for name, page in pages.items()}
    assert [name for name, text in texts.items() if not text] == []
    found = re.findall(r"^\.\. (?:auto\w+|py:\w+):: (?:agentbook\.)?(\w+)", "\n".join(texts.values()), re.MULTILINE)
    assert set(dir(agentbook)) - set(found) == set()


def test_every_how_to_guide_is_in_the_table_of_contents():
    listed = (ROOT / "docs/how-to/index.md").read_text("utf-8").splitlines()
    assert {path.stem for path in ROOT.glob("docs/how-to/*.md")} - set(listed) == {"index"}
