"""The documentation site builds without warnings, covers the public API, has no broken link, and grades a fence.

The build executes the guides, so it is slow. test_site_sources.py has the checks that need no build.
"""

from __future__ import annotations

import inspect
import json
import re
import runpy
import shutil
import subprocess
import sys
import threading
from functools import partial
from html.parser import HTMLParser
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit
from zipfile import ZipFile

import pytest
from playwright.sync_api import expect
from support.deadlines import BROWSER_DEADLINE_MS
from support.distributions import ROOT
from support.jupyter_lab import chromium
from support.prerequisites import require_site_modules
from support.tiers import EXHAUSTIVE
from unit.crashlab.tutorial import fence_solutions

import agentbook
from agentbook.crashlab.tutorial import fence

expect.set_options(timeout=BROWSER_DEADLINE_MS)

FENCE = "docs/tutorial/build-a-fence.html"
FOR_TEACHERS = {
    "docs/teaching/README.md": b"Common mistakes and hints",  # a heading, which the search index would have too
    "docs/teaching/quiz-answers.md": b"No journal can prevent it",
    "tests/unit/crashlab/tutorial/fence_solutions.py": b"token_on_the_payment_only",
}
"""A phrase of each file that students must not get, by which a copy is recognized."""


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
    require_site_modules()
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


def test_the_readme_on_pypi_links_to_pages_and_headings_of_the_site(site, pages):
    hook = runpy.run_path(str(ROOT / "hatch_build.py"))
    release = hook["Addresses"]("ada", "agents", "v1")
    readme = hook["published_readme"]((ROOT / "README.md").read_text("utf-8"), release)
    links = re.findall(rf"{release.site}([^#)]+)#?([^)]*)", readme)
    assert links
    ids = {path.relative_to(site).as_posix(): {"", *page.ids} for path, page in pages.items()}
    assert [(name, anchor) for name, anchor in links if anchor not in ids.get(name, ())] == []


@pytest.mark.parametrize(
    ("page", "words"),
    [
        ("steering", "read at turn 2"),
        ("notebooks", "Be brief.</ins>"),
        ("human-in-the-loop", "May pay(cents=25000) run?"),  # a later block approves the call
    ],
)
def test_a_guide_shows_the_card_as_its_block_left_it(site, page, words):
    assert words not in (ROOT / f"docs/how-to/{page}.md").read_text("utf-8")
    assert words in (site / f"docs/how-to/{page}.html").read_text("utf-8")


def test_each_answer_to_a_crash_opens_at_the_last_record_before_the_takeover(site, browser):
    predictions = ["outcome unknown", "runs again", "outcome unknown"]
    with browser.new_page() as page:
        page.set_default_timeout(BROWSER_DEADLINE_MS)
        page.goto((site / "docs/tutorial/predict.html").as_uri())
        for answer, prediction in zip(page.locator("details.answer").all(), predictions, strict=True):
            answer.get_by_text("Show the answer").click()
            card = answer.frame_locator("iframe")
            expect(card.locator("[aria-current]")).to_contain_text(prediction)
            assert "process 2" not in card.get_by_role("table").inner_text()
            card.get_by_role("slider").press("ArrowRight")
            assert card.get_by_role("slider").get_attribute("aria-valuetext").endswith("claim")


def files_in(folder):
    """Yield the name and the content of every file in a folder, and of every file in its archives."""
    for path in folder.rglob("*"):
        if path.suffix == ".zip":
            with ZipFile(path) as archive:
                yield from ((f"{path}/{name}", archive.read(name)) for name in archive.namelist())
        elif path.is_file():
            yield str(path), path.read_bytes()


def copies_for_teachers(folder):
    phrases = FOR_TEACHERS.values()
    return [name for name, content in files_in(folder) if any(phrase in content for phrase in phrases)]


def test_the_site_serves_no_solution_and_no_page_for_teachers(site):
    assert copies_for_teachers(site) == []


def test_neither_the_lab_nor_binder_serves_a_solution_or_a_page_for_teachers(tmp_path):
    assert copies_for_teachers(ROOT / "notebooks") == []
    for name in FOR_TEACHERS:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    assert len(copies_for_teachers(tmp_path)) == len(FOR_TEACHERS)
    # The script's Jupyter commands would change this user's settings.
    subprocess.run(["sh", "-c", 'jupyter() { :; }; . "$0"', ROOT / "binder/postBuild"], cwd=tmp_path, check=True)
    assert copies_for_teachers(tmp_path) == []


def test_an_output_that_answers_a_question_is_folded(tab):
    tab.goto("notebooks/11_unknown_outcomes.html")
    expect(tab.get_by_text("ben has paid 1x")).to_be_visible()
    expect(tab.get_by_text("carla has paid 2x")).to_have_count(1)
    expect(tab.get_by_text("carla has paid 2x")).to_be_hidden()


def test_the_navigation_lists_the_exercise_once(tab):
    tab.goto(FENCE)
    expect(tab.locator(".bd-docs-nav a", has_text="Build a fence")).to_have_count(1)


def test_llms_txt_links_to_every_guide(site):
    links = re.findall(r"^- \[.*?\]\((.*?)\)", (site / "llms.txt").read_text("utf-8"), re.MULTILINE)
    assert [link for link in links if not (site / link).exists()] == []
    guides = {f"_sources/{path.relative_to(ROOT).as_posix()}" for path in ROOT.glob("docs/*/*.md")}
    guides -= {f"_sources/{name}" for name in FOR_TEACHERS}
    assert {guide for guide in guides - set(links) if not guide.endswith("/index.md")} == set()


def search_index(site):
    return json.loads((site / "searchindex.js").read_text("utf-8").removeprefix("Search.setIndex(").removesuffix(")"))


def test_the_search_finds_neither_the_internals_nor_the_test_reports(site):
    index = search_index(site)
    numbers = set()
    for entry in [*index["terms"].values(), *index["titleterms"].values()]:
        numbers.update(entry if isinstance(entry, list) else [entry])
    found = {index["docnames"][number] for number in numbers}
    assert "docs/concepts/replay" in found
    assert {"docs/internals/journal", "tests/crash/README"} <= set(index["docnames"])
    assert {name for name in found if name.startswith(("docs/internals/", "tests/"))} == set()


@pytest.mark.parametrize(
    ("term", "page"),
    [
        ("deterministic", "concepts/replay"),
        ("idempotency key", "how-to/effect-keys"),
        ("fencing token", "concepts/fencing"),
        ("human in the loop", "how-to/human-in-the-loop"),
        ("retry", "how-to/retries"),
        ("timeout", "how-to/retries"),
        ("compensation", "how-to/workflows"),
        ("deploy", "operations/deploy"),
        ("streaming", "how-to/serve"),
    ],
)
def test_the_search_ranks_the_page_for_a_term_first(site, term, page):
    """Sphinx gives its highest score to a main index entry that equals the query."""
    index = search_index(site)
    assert [index["docnames"][number] for number, _, is_main in index["indexentries"][term] if is_main] == [
        f"docs/{page}"
    ]


@pytest.fixture(scope="module")
def site_url(site):
    """The site's address, which has a path, as on GitHub Pages."""
    handler = partial(SimpleHTTPRequestHandler, directory=site.parent)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}/{site.name}/"
        server.shutdown()


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


@pytest.fixture
def tab(browser, site, site_url):
    """A browser's tab, in which neither a page nor its worker may request anything from outside the site."""
    requested = []
    with browser.new_page(base_url=site_url, reduced_motion="reduce") as tab:
        tab.set_default_timeout(BROWSER_DEADLINE_MS)
        tab.context.on("request", lambda request: requested.append(request.url))
        yield tab
    assert [url for url in requested if not url.startswith((site_url, site.as_uri()))] == []


class FenceLevel:
    def __init__(self, tab, number):
        self.box = tab.locator(f'.fence-level[data-level="{number}"]')
        self.editor = self.box.get_by_role("textbox")

    def write(self, source):
        self.editor.press("ControlOrMeta+a")
        self.box.page.keyboard.insert_text(source)

    def button(self, name):
        return self.box.get_by_role("button", name=name, exact=True)

    def check(self, source=None):
        """Check the code, and return the text of the result."""
        if source is not None:
            self.write(source)
        self.editor.press("Shift+Enter")
        self.button("Check").wait_for()
        return self.box.locator("> [aria-live]").inner_text()


def solution(number, work):
    """Return a reference solution as a reader would enter it."""
    helper = inspect.getsource(fence_solutions.share_of)
    signature_and_body = inspect.getsource(work).partition(f"def {work.__name__}")[2]
    return f"import random\nMEMORY = {{}}\n{helper}\ndef level{number}{signature_and_body}"


def test_each_starter_of_the_fence_page_gets_the_counterexample_of_the_notebook_also_on_a_phone(tab):
    tab.goto(FENCE)
    for grade in fence.grade(ROOT / "notebooks/13_build_a_fence.ipynb"):
        level = FenceLevel(tab, grade.level)
        assert "FAILED: ada is paid twice" in level.check()
        diagram = level.box.get_by_role("img")
        expect(diagram).not_to_have_js_property("naturalWidth", 0)
        assert diagram.get_attribute("alt") == repr(grade).partition("The shortest schedule:\n")[2]

    tab.set_viewport_size({"width": 360, "height": 740})
    level = FenceLevel(tab, 5)
    expect(level.box.get_by_role("img")).to_be_hidden()
    schedule = level.box.get_by_role("table")
    for text in ("worker A", "receipt#1", "worker B", "receipt#2"):
        box = schedule.get_by_text(text).first.bounding_box()
        assert 0 <= box["x"] < box["x"] + box["width"] <= 360, text


@pytest.mark.skipif(not EXHAUSTIVE, reason="runs in `make soak NAME=exhaustive`")
def test_the_fence_page_gives_each_reference_solution_its_verdict(tab):
    tab.goto(FENCE)
    for number, verdict, work in fence_solutions.CASES:
        source = solution(number, work)
        namespace = {"UNKNOWN": fence.UNKNOWN, "Rejected": fence.Rejected}
        exec(source, namespace)
        grade = fence.check(number, namespace[f"level{number}"])
        # The line at which a loop is stopped depends on the version of Python.
        summary = repr(grade).splitlines()[0].partition(" around line")[0]
        shown = FenceLevel(tab, number).check(source)
        assert summary in shown, work.__name__
        assert ("PASSED" in shown) == (verdict == "pass"), work.__name__


@pytest.mark.skipif(not EXHAUSTIVE, reason="runs in `make soak NAME=exhaustive`")
def test_the_fence_page_explains_broken_code_and_recovers(tab):
    tab.goto(FENCE)
    level = FenceLevel(tab, 1)
    assert "syntax error in line 2" in level.check("def level1(log, bank):\n    return 1 1")
    assert "level1 is not defined" in level.check("def other(): pass")
    assert "endless loop around line 2" in level.check("def level1(log, bank):\n    while True: pass")
    level.write("import itertools\ntotal = sum(itertools.count())")  # the grader cannot interrupt a loop in C
    level.button("Check").click()
    level.button("Stop").click()
    expect(level.box).to_contain_text("Stopped.")
    assert "Your code has stopped Python" in level.check("import os\ndef level1(log, bank): os._exit(1)")
    assert "PASSED" in level.check(solution(1, fence_solutions.level1))


def test_the_downloaded_file_gets_the_grades_that_the_fence_page_shows(tab, tmp_path):
    sources = {
        1: "def level1(log, bank:",  # must not spoil the other levels
        2: "AMOUNT: int = 100\n" + solution(2, fence_solutions.level2).replace(", 100)", ", AMOUNT)"),
        3: "AMOUNT = 7\n# ---- Level 2 ----\ndef level3(log, bank):\n    return level2(log, bank)",
        4: "def level4(log, bank, model):\n    raise Rejected(UNKNOWN)",
    }
    tab.goto(FENCE)
    levels = [FenceLevel(tab, number) for number in range(1, 6)]
    shown = [level.check(sources.get(number)) for number, level in enumerate(levels, 1)]
    with tab.expect_download() as download:
        levels[0].button("Download").click()
    file = tmp_path / download.value.suggested_filename
    download.value.save_as(file)
    grades = fence.grade(file)
    assert [grade.flaw and grade.flaw.kind for grade in grades] == ["error", None, "error", "lost", "doubled"]
    assert [repr(grade).splitlines()[0] for grade in grades] == [text.strip().splitlines()[0] for text in shown]


def test_the_fence_page_tries_a_failed_download_again_and_shows_prints_and_errors_as_text(tab):
    tab.context.route("**/*.wasm", lambda route: route.abort())
    tab.goto(FENCE)
    level = FenceLevel(tab, 1)
    assert "Python did not load" in level.check()
    tab.context.unroute("**/*.wasm")

    source = "def level1(log, bank):\n    print('<hr>', log.append('<hr>'))\n    raise ValueError('<hr>')"
    assert "ValueError in line 3: <hr>" in level.check(source)
    assert level.box.locator(".fence-printed").inner_text() == "Worker A starts, and prints:\n<hr> 1"
    assert level.box.locator("hr").count() == 0


def test_the_fence_page_keeps_code_across_a_reload_and_can_undo_a_reset(tab):
    tab.goto(FENCE)
    level = FenceLevel(tab, 2)
    level.editor.press("ControlOrMeta+a")
    tab.keyboard.type("half = 1 / 2")  # the slash is also a shortcut of the site
    tab.reload()
    assert level.editor.inner_text() == "half = 1 / 2"
    level.editor.focus()
    for key in ("Escape", "Tab", "Tab", "Enter"):  # past Check, to Reset
        tab.keyboard.press(key)
    expect(level.editor).to_contain_text("def level2")
    tab.keyboard.press("ControlOrMeta+z")
    expect(level.editor).to_have_text("half = 1 / 2")


def test_the_fence_page_says_how_to_serve_it_when_opened_as_a_file(tab, site):
    tab.goto((site / FENCE).as_uri())
    assert "python3 -m http.server" in FenceLevel(tab, 1).check()
