"""The documentation site builds without warnings, covers the public API and has no broken link."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from playwright.sync_api import expect
from support.deadlines import DEADLINE
from support.distributions import ROOT
from support.jupyter_lab import chromium

import agentbook

# The build executes the guides, so it is slow. test_site_sources.py has the checks that need no build.
pytestmark = [pytest.mark.timeout(900)]


class Page(HTMLParser):
    """The anchors of an HTML page, and the local addresses that it refers to."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.ids: set[str] = set()
        self.links: set[str] = set()
        self.feed(path.read_text("utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = dict(attrs)
        self.ids.add(attributes.get("id") or "")
        if (link := attributes.get("href") or attributes.get("src")) and not urlsplit(link).scheme:
            self.links.add(link)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site").resolve() / "html"
    options = ["--conf-dir", "docs", "--doctree-dir", folder.parent / "doctrees", "--fail-on-warning", "--quiet"]
    subprocess.run([sys.executable, "-m", "sphinx", *options, ".", folder], cwd=ROOT, check=True)
    return folder


@pytest.fixture(scope="module")
def pages(site):
    return {path: Page(path) for path in site.rglob("*.html") if "_static" not in path.parts}


def anchors(pages, prefix):
    return {anchor.removeprefix(prefix) for page in pages.values() for anchor in page.ids if anchor.startswith(prefix)}


def test_every_public_name_is_in_the_reference(pages):
    assert set(dir(agentbook)) - anchors(pages, "agentbook.") == set()


def test_the_reference_shows_only_the_journal_methods_that_handlers_use(pages):
    assert anchors(pages, "agentbook.Journal.") == {"model", "position", "tool"}


def test_no_link_is_broken(site, pages):
    broken = []
    for path, page in pages.items():
        for link in page.links:
            address = urlsplit(link)
            target = (path.parent / unquote(address.path)).resolve() if address.path else path
            has_anchor = address.fragment and site / "_static/runs" not in target.parents  # a card reads its own
            if not target.exists() or (has_anchor and unquote(address.fragment) not in pages[target].ids):
                broken.append(f"{path.name}: {link}")
    assert broken == []


@pytest.mark.parametrize(
    ("page", "words"),
    [
        ("steering", "read at turn 2"),
        ("edit-loop", "Group before you compare.</ins>"),
        ("human-in-the-loop", "May pay(cents=25000) run?"),  # a later block approves the call
    ],
)
def test_a_guide_shows_the_card_as_its_block_left_it(site, page, words):
    assert words not in (ROOT / f"docs/how-to/{page}.md").read_text("utf-8")
    assert words in (site / f"docs/how-to/{page}.html").read_text("utf-8")


def test_each_answer_to_a_crash_opens_at_the_last_record_before_the_takeover(site):
    predictions = ["outcome unknown", "runs again", "outcome unknown"]
    with chromium() as browser:
        page = browser.new_page()
        page.set_default_timeout(DEADLINE * 1000)
        page.goto((site / "docs/tutorial/predict.html").as_uri())
        for answer, prediction in zip(page.locator("details.answer").all(), predictions, strict=True):
            answer.get_by_text("Show the answer").click()
            card = answer.frame_locator("iframe")
            expect(card.locator("[aria-current]")).to_contain_text(prediction, timeout=DEADLINE * 1000)
            assert "process 2" not in card.get_by_role("table").inner_text()
            card.get_by_role("slider").press("ArrowRight")
            assert card.get_by_role("slider").get_attribute("aria-valuetext").endswith("claim")


def test_llms_txt_links_to_every_guide(site):
    links = re.findall(r"^- \[.*?\]\((.*?)\)", (site / "llms.txt").read_text("utf-8"), re.MULTILINE)
    assert [link for link in links if not (site / link).exists()] == []
    guides = {f"_sources/{path.relative_to(ROOT).as_posix()}" for path in ROOT.glob("docs/*/*.md")}
    assert {guide for guide in guides - set(links) if not guide.endswith("/index.md")} == set()


@pytest.mark.parametrize(
    ("term", "page"),
    [
        ("deterministic", "concepts/replay"),
        ("idempotency key", "how-to/effect-keys"),
        ("fencing token", "concepts/fencing"),
        ("human in the loop", "how-to/human-in-the-loop"),
        ("retry", "how-to/retries"),
        ("timeout", "how-to/retries"),
        ("compensation", "how-to/sagas"),
        ("deploy", "operations/deploy"),
        ("streaming", "how-to/web-server"),
    ],
)
def test_the_search_ranks_the_page_for_a_term_first(site, term, page):
    """Sphinx gives its highest score to a main index entry that equals the query."""
    index = json.loads((site / "searchindex.js").read_text("utf-8").removeprefix("Search.setIndex(").removesuffix(")"))
    assert [index["docnames"][number] for number, _, is_main in index["indexentries"][term] if is_main] == [
        f"docs/{page}"
    ]
