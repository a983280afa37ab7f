"""Checks of how a browser has laid out a view. Each takes a page or a locator, and returns a list of flaws."""

from __future__ import annotations

from playwright.sync_api import Locator, Page

LONGEST_TOKEN = 24
"""A longer text without a space, such as a digest or an address, may break if its box is too narrow for it."""

_BROKEN_WORDS = r"""(views, longest) => views.flatMap((view) => {
  // Scripts that are written without spaces may break anywhere.
  const UNSPACED = /[\p{sc=Han}\p{sc=Hira}\p{sc=Kana}\p{sc=Hang}\p{sc=Thai}]/u;
  const WORD = /\p{N}+([.,:]\p{N}+)+%?|[\p{L}\p{M}\p{N}_]+/gu;
  const broken = [];
  const texts = document.createTreeWalker(view, NodeFilter.SHOW_TEXT);
  while (texts.nextNode()) {
    const text = texts.currentNode;
    if (!text.parentElement.checkVisibility()) continue;
    for (const token of text.data.matchAll(/\S+/g)) {
      if (token[0].length > longest || UNSPACED.test(token[0])) continue;
      for (const word of token[0].matchAll(WORD)) {
        const range = new Range();
        range.setStart(text, token.index + word.index);
        range.setEnd(text, token.index + word.index + word[0].length);
        const boxes = [...range.getClientRects()].filter((box) => box.width > 0);
        if (boxes.some((box) => box.top > boxes[0].top + boxes[0].height / 2)) broken.push(word[0]);
      }
    }
  }
  return broken;
})"""

_OUT_OF_REACH = """(views) => views.flatMap((view) => [view, ...view.querySelectorAll("*")]).filter((node) => {
  const style = getComputedStyle(node);
  const isTooWide = node.clientWidth > 1 && node.scrollWidth > node.clientWidth + 1;
  if (!isTooWide || !node.checkVisibility() || style.overflowX === "visible") return false;
  if (style.textOverflow === "ellipsis" || node.matches("input, textarea")) return false;
  const takesFocus = node.matches('[tabindex="0"]') || node.querySelector('button, summary, [tabindex="0"]');
  return !(takesFocus && ["auto", "scroll"].includes(style.overflowX));
}).map((node) => `${node.localName}.${node.className}`)"""


def broken_words(view: Page | Locator) -> list[str]:
    """Return the visible words and numbers that are split over two lines."""
    return _located(view).evaluate_all(_BROKEN_WORDS, LONGEST_TOKEN)


def out_of_reach(view: Page | Locator) -> list[str]:
    """Return the elements that cut off their content at the side, and that a keyboard cannot scroll."""
    return _located(view).evaluate_all(_OUT_OF_REACH)


def _located(view: Page | Locator) -> Locator:
    found = view.locator("body") if isinstance(view, Page) else view
    assert found.count(), f"{view} matches nothing, so the check could not fail"
    return found
