"""The reference is whole: every public name has a page, and no link leads nowhere."""

from __future__ import annotations

import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote

import pytest
from distributions import ROOT

import agentbook

pytestmark = pytest.mark.timeout(240)  # it is one process that computes: slow where others do too


class Links(HTMLParser):
    """A page's anchors, and where its links lead."""

    def __init__(self, page: Path) -> None:
        super().__init__()
        self.ids: set[str] = set()
        self.links: list[str] = []
        self.feed(page.read_text("utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        given = dict(attrs)
        self.ids.add(given.get("id") or "")
        if tag == "a" and (link := given.get("href")) and "://" not in link:
            self.links.append(unquote(link))


@pytest.fixture(scope="module")
def pages(tmp_path_factory):
    folder = tmp_path_factory.mktemp("reference")
    # A process of its own: it changes what the modules say they export.
    subprocess.run([sys.executable, ROOT / "tests" / "reference.py", folder], check=True)
    return {page: Links(page) for page in folder.rglob("*.html")}


def test_every_public_name_is_explained(pages):
    (page,) = (found for page, found in pages.items() if page.name == "agentbook.html")
    assert {*agentbook.__all__, "open"} - page.ids == set()


def test_no_link_leads_nowhere(pages):
    broken = []
    for page, found in pages.items():
        for link in found.links:
            path, _, anchor = link.partition("#")
            target = (page.parent / path).resolve() if path else page
            if target not in pages or (anchor and anchor not in pages[target].ids):
                broken.append(f"{page.name}: {link}")
    assert broken == []


def test_of_a_journal_only_what_handlers_use_is_shown(pages):
    shown = {each for found in pages.values() for each in found.ids if each.startswith("Journal.") and "-" not in each}
    assert shown == {"Journal.model", "Journal.position", "Journal.tool"}
