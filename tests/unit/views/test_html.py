"""The frame and the styles of static views."""

from __future__ import annotations

import re
from html.parser import HTMLParser

from support import views_stories as stories
from support.views_stories import Story

from agentbook.views.html import SCOPE, css, stylesheet
from agentbook.views.timeline.run_timeline import build

VOID = {"br", "img", "hr", "wbr"}


class Reader(HTMLParser):
    """Collects tags, attributes and text; fails on a tag that is closed in the wrong order."""

    def __init__(self, html: str) -> None:
        super().__init__()
        self.tags: set[str] = set()
        self.attributes: set[str] = set()
        self.titles: set[str] = set()
        self.open: list[str] = []
        self.words: list[str] = []
        self.feed(html)
        self.close()
        assert not self.open

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)
        self.attributes |= {name for name, _ in attrs}
        self.titles |= {value for name, value in attrs if name == "title" and value}
        if tag not in VOID:
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        if self.open[-1:] != ["style"]:
            self.words.append(data)

    @property
    def text(self) -> str:
        return " ".join(self.words)


def crash() -> str:
    return build(stories.killed_in_the_unsafe_tool().records).to_html()


def test_nothing_is_loaded_and_nothing_runs() -> None:
    reader = Reader(crash())
    assert reader.tags.isdisjoint({"script", "img", "link", "iframe", "object", "button", "a", "form", "input"})
    assert {name for name in reader.attributes if name.startswith("on") or name in ("src", "href", "style")} == set()
    assert "url(" not in stylesheet()
    assert "@import" not in stylesheet()


def test_every_rule_is_scoped() -> None:
    css = stylesheet().replace("@supports (color:rgb(from currentColor r g b)){", "")
    selectors = re.findall(r"(?:^|\})([^{}]+)\{", css)
    assert len(selectors) > 20
    assert all(f".{SCOPE}" in part for rule in selectors for part in re.split(r",(?![^(]*\))", rule))


def test_a_static_view_carries_the_style_it_uses_and_no_other() -> None:
    quiet = Story()
    stories.quiet_turn(quiet, 0)
    few = build(quiet.records).to_html()
    assert ".ab-bar-lost" not in few
    assert ".ab-bar-lost" in crash()
    assert len(few.partition("</style>")[0]) < len(stylesheet("timeline"))


def test_the_stylesheet_of_one_view_does_not_restyle_another():
    """All views on a page share one scope, so only the shared sheets may style a class that another sheet uses."""
    sheets = {name: css(name) for name in ("chat", "comparison", "graph", "lists", "timeline")}
    owners = {found: name for name, rules in sheets.items() for found in re.findall(r"(?:^|\})\.(ab-[\w-]+)\{", rules)}
    used = {(found, name) for name, rules in sheets.items() for found in re.findall(r"ab-[\w-]+", rules)}
    assert {(found, name) for found, name in used if owners.get(found, name) != name} == set()
